//! The handshake messages and their encoding.
//!
//! Each message is the body of one frame. The dialer sends two and the acceptor sends two:
//!
//! ```text
//! hello      "SKINKREP", newest version (2 bytes), oldest supported version (2), postcard of `Hello`
//! challenge  1, newest version (2), oldest version (2), nonce (32)
//! claim      proof (32), postcard of `Claim`
//! welcome    2, proof (32), postcard of `Terms`
//! refusal    0, text                                       in place of a challenge or a welcome
//! ```
//!
//! The prefixes of hello, challenge and refusal are fixed for all future versions, so any two replicas can report a
//! version mismatch. A hello uses its sender's oldest supported version, because the acceptor's versions are not known
//! yet; messages after the challenge use the negotiated version. The cluster fingerprint is sent only with or after the
//! dialer's proof of the secret, so an unauthenticated peer learns only the versions.

use super::event::Channel;
use super::secret::{Nonce, Proof};
use crate::encoding::extend;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::wire::WireVersions;
use serde::{Deserialize, Serialize};

const MAGIC: [u8; 8] = *b"SKINKREP";
/// Maximum handshake message length, in bytes.
pub(super) const MAX_MESSAGE_LEN: usize = 2048;
/// Maximum length of a refusal's text, in bytes.
pub(super) const MAX_TEXT_LEN: usize = 1024;
/// Maximum length of a fingerprint's description, in bytes. One refusal quotes two of them.
pub(super) const MAX_DESCRIPTION_LEN: usize = 384;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// A session's first connection, for control messages.
    Control,
    /// A session's second connection, for heartbeats.
    Heartbeat,
    /// A session's third connection, for payloads.
    Payload,
    /// One discovery exchange.
    Discovery,
}

impl Purpose {
    /// Returns the session channel that the connection carries, if any.
    pub(super) fn channel(self) -> Option<Channel> {
        match self {
            Purpose::Control => Some(Channel::Control),
            Purpose::Heartbeat => Some(Channel::Heartbeat),
            Purpose::Payload => Some(Channel::Payload),
            Purpose::Discovery => None,
        }
    }
}

/// The first handshake message: the dialer, its target and the connection's purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) purpose: Purpose,
    /// The dialing replica.
    pub(super) from: ReplicaId,
    /// The replica that the dialer expects to reach.
    pub(super) to: ReplicaId,
    pub(super) nonce: Nonce,
}

/// The cluster fingerprint as sent on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AgreementClaim {
    pub(super) hash: [u8; 32],
    pub(super) description: String,
}

/// The dialer's description of itself, sent with its proof.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claim {
    /// Identifies the dialer's data directory.
    pub(super) incarnation: u64,
    /// For a control connection, the lowest acceptable session number; for the others, the session's number.
    pub(super) session: SessionNumber,
    /// None for discovery.
    pub(super) agreement: Option<AgreementClaim>,
}

/// The acceptor's description of itself, sent with its proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Terms {
    /// Identifies the acceptor's data directory.
    pub(super) incarnation: u64,
    /// The session's number.
    pub(super) session: SessionNumber,
}

/// A message from the acceptor to the dialer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    Refusal(String),
    Challenge(WireVersions, Nonce),
    Welcome(Proof, Terms),
}

const REFUSAL: u8 = 0;
const CHALLENGE: u8 = 1;
const WELCOME: u8 = 2;

impl Hello {
    pub(super) fn encode(&self, versions: WireVersions) -> Vec<u8> {
        extend([&MAGIC[..], &versions.encode()].concat(), self)
    }

    /// Decodes the dialer's supported versions and its hello. The hello is `None` if it cannot be parsed, as with an
    /// unknown version.
    pub(super) fn decode(message: &[u8]) -> Option<(WireVersions, Option<Hello>)> {
        let (magic, rest) = message.split_first_chunk()?;
        let (versions, fields) = rest.split_first_chunk()?;
        (*magic == MAGIC).then(|| (WireVersions::decode(*versions), exact(fields)))
    }
}

impl Claim {
    /// Encodes the bytes that the proof covers.
    pub(super) fn encode(&self) -> Vec<u8> {
        extend(Vec::new(), self)
    }

    pub(super) fn message(claim: &[u8], proof: &Proof) -> Vec<u8> {
        [proof, claim].concat()
    }

    /// Splits a claim message into the proof and the bytes that it covers.
    pub(super) fn split(message: &[u8]) -> Option<(&Proof, &[u8])> {
        message.split_first_chunk()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Claim> {
        exact(bytes).filter(|claim: &Claim| {
            claim.agreement.as_ref().is_none_or(|agreement| agreement.description.len() <= MAX_DESCRIPTION_LEN)
        })
    }
}

impl Terms {
    /// Encodes the bytes that the proof covers.
    pub(super) fn encode(&self) -> Vec<u8> {
        extend(Vec::new(), self)
    }
}

impl Answer {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Answer::Refusal(text) => [&[REFUSAL][..], readable(text, MAX_TEXT_LEN).as_bytes()].concat(),
            Answer::Challenge(versions, nonce) => [&[CHALLENGE][..], &versions.encode(), nonce].concat(),
            Answer::Welcome(proof, terms) => [&[WELCOME][..], proof, &terms.encode()].concat(),
        }
    }

    pub(super) fn decode(message: &[u8]) -> Option<Answer> {
        let (kind, rest) = message.split_first()?;
        match *kind {
            REFUSAL => Some(Answer::Refusal(readable(&String::from_utf8_lossy(rest), MAX_TEXT_LEN))),
            CHALLENGE => {
                let (versions, nonce) = rest.split_first_chunk()?;
                // A later version may append fields.
                Some(Answer::Challenge(WireVersions::decode(*versions), *nonce.first_chunk()?))
            }
            WELCOME => {
                let (proof, terms) = rest.split_first_chunk()?;
                Some(Answer::Welcome(*proof, exact(terms)?))
            }
            _ => None,
        }
    }
}

/// Sanitizes text for logging: replaces control characters with spaces and truncates it to `max_len` bytes.
pub(super) fn readable(text: &str, max_len: usize) -> String {
    let mut readable: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    readable.truncate(readable.floor_char_boundary(max_len));
    readable
}

fn exact<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        AgreementClaim, Answer, Claim, Hello, MAX_DESCRIPTION_LEN, MAX_MESSAGE_LEN, MAX_TEXT_LEN, Purpose, Terms,
        WireVersions,
    };
    use crate::paxos::{ReplicaId, SessionNumber};
    use proptest::prelude::*;

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    #[test]
    fn messages_round_trip_within_length_limit() {
        let hello = Hello { purpose: Purpose::Payload, from: replica(2), to: replica(15), nonce: [7; 32] };
        let message = hello.encode(WireVersions::OWN);
        assert_eq!(Hello::decode(&message), Some((WireVersions::OWN, Some(hello))));
        let agreement = AgreementClaim { hash: [9; 32], description: "d".repeat(MAX_DESCRIPTION_LEN) };
        let claim = Claim { incarnation: u64::MAX, session: SessionNumber::new(u64::MAX), agreement: Some(agreement) };
        let message = Claim::message(&claim.encode(), &[3; 32]);
        assert!(message.len() <= MAX_MESSAGE_LEN);
        let (proof, bytes) = Claim::split(&message).unwrap();
        assert_eq!((proof, Claim::decode(bytes)), (&[3; 32], Some(claim)));
        for answer in [
            Answer::Refusal("no".into()),
            Answer::Challenge(WireVersions::new(3, 7), [5; 32]),
            Answer::Welcome([1; 32], Terms { incarnation: 300, session: SessionNumber::new(1 << 50) }),
        ] {
            assert_eq!(Answer::decode(&answer.encode()), Some(answer));
        }
    }

    #[test]
    fn unknown_hello_still_reveals_its_versions() {
        let versions = WireVersions::new(8, 9);
        let hello = Hello { purpose: Purpose::Control, from: replica(1), to: replica(2), nonce: [0; 32] };
        let message = [&hello.encode(versions)[..12], b"other fields"].concat();
        assert_eq!(Hello::decode(&message), Some((versions, None)));
        assert_eq!(Hello::decode(b"GET / HTTP/1.1\r\n\r\n"), None);
    }

    #[test]
    fn texts_are_truncated_and_single_line() {
        let long = Answer::Refusal(format!("a\nb\u{1b}[1m{}", "\u{e9}".repeat(MAX_TEXT_LEN)));
        let Some(Answer::Refusal(text)) = Answer::decode(&long.encode()) else { panic!("a refusal") };
        assert!(text.starts_with("a b [1m\u{e9}") && text.len() <= MAX_TEXT_LEN && text.len() >= MAX_TEXT_LEN - 1);
        let hostile = [&[0][..], &[0xff; 5000]].concat();
        let Some(Answer::Refusal(text)) = Answer::decode(&hostile) else { panic!("a refusal") };
        assert!(text.len() <= MAX_TEXT_LEN);
        let agreement = AgreementClaim { hash: [9; 32], description: "d".repeat(MAX_DESCRIPTION_LEN + 1) };
        let claim = Claim { incarnation: 1, session: SessionNumber::new(1), agreement: Some(agreement) };
        assert_eq!(Claim::decode(&claim.encode()), None);
    }

    proptest! {
        #[test]
        fn decoding_garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = (Hello::decode(&bytes), Claim::decode(&bytes));
            if let Some(answer) = Answer::decode(&bytes) {
                prop_assert_eq!(Answer::decode(&answer.encode()), Some(answer));
            }
        }
    }
}
