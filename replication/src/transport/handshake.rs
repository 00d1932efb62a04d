//! The handshake messages and their encoding.
//!
//! Each message is the body of one frame. Each end sends one:
//!
//! ```text
//! hello      "SKINKREP", newest version (2 bytes), oldest supported version (2), postcard of `Hello`
//! welcome    1, newest version (2), oldest version (2), postcard of `Terms`
//! refusal    0, text                                       in place of a welcome
//! ```
//!
//! The prefixes of all three are fixed for all future versions, so any two replicas can report a version mismatch. A
//! hello uses its sender's oldest supported version, because the acceptor's versions are not known yet; later messages
//! use the negotiated version.

use super::event::Channel;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::types::encoding::extend;
use crate::types::wire::WireVersions;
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
    /// A session's connection for control messages.
    Control,
    /// A session's connection for heartbeats.
    Heartbeat,
    /// A session's connection for payloads.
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) purpose: Purpose,
    /// The dialing replica.
    pub(super) from: ReplicaId,
    /// The replica that the dialer expects to reach.
    pub(super) to: ReplicaId,
    /// Identifies the dialer's data directory.
    pub(super) incarnation: u64,
    /// The lowest acceptable session number; the same on all connections of a session.
    pub(super) session: SessionNumber,
    /// None for discovery.
    pub(super) agreement: Option<AgreementClaim>,
}

/// The cluster fingerprint as sent on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AgreementClaim {
    pub(super) hash: [u8; 32],
    pub(super) description: String,
}

/// The acceptor's description of itself.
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
    Welcome(WireVersions, Terms),
}

const REFUSAL: u8 = 0;
const WELCOME: u8 = 1;

impl Hello {
    pub(super) fn encode(&self, versions: WireVersions) -> Vec<u8> {
        extend([&MAGIC[..], &versions.encode()].concat(), self)
    }

    /// Decodes the dialer's supported versions and its hello. The hello is `None` if it cannot be parsed, as with an
    /// unknown version.
    pub(super) fn decode(message: &[u8]) -> Option<(WireVersions, Option<Hello>)> {
        let (magic, rest) = message.split_first_chunk()?;
        let (versions, fields) = rest.split_first_chunk()?;
        let hello = exact(fields).filter(|hello: &Hello| {
            hello.agreement.as_ref().is_none_or(|agreement| agreement.description.len() <= MAX_DESCRIPTION_LEN)
        });
        (*magic == MAGIC).then(|| (WireVersions::decode(*versions), hello))
    }
}

impl Answer {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Answer::Refusal(text) => [&[REFUSAL][..], readable(text, MAX_TEXT_LEN).as_bytes()].concat(),
            Answer::Welcome(versions, terms) => extend([&[WELCOME][..], &versions.encode()].concat(), terms),
        }
    }

    pub(super) fn decode(message: &[u8]) -> Option<Answer> {
        let (kind, rest) = message.split_first()?;
        match *kind {
            REFUSAL => Some(Answer::Refusal(readable(&String::from_utf8_lossy(rest), MAX_TEXT_LEN))),
            WELCOME => {
                let (versions, terms) = rest.split_first_chunk()?;
                Some(Answer::Welcome(WireVersions::decode(*versions), exact(terms)?))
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
        AgreementClaim, Answer, Hello, MAX_DESCRIPTION_LEN, MAX_MESSAGE_LEN, MAX_TEXT_LEN, Purpose, Terms, WireVersions,
    };
    use crate::paxos::{ReplicaId, SessionNumber};
    use proptest::prelude::*;

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn hello(description_len: usize) -> Hello {
        Hello {
            purpose: Purpose::Payload,
            from: replica(2),
            to: replica(15),
            incarnation: u64::MAX,
            session: SessionNumber::new(u64::MAX),
            agreement: Some(AgreementClaim { hash: [9; 32], description: "d".repeat(description_len) }),
        }
    }

    #[test]
    fn messages_round_trip_within_length_limit() {
        let message = hello(MAX_DESCRIPTION_LEN).encode(WireVersions::OWN);
        assert!(message.len() <= MAX_MESSAGE_LEN);
        assert!(message.len() < 0x300, "a frame of that length could begin like a TLS record");
        assert_eq!(Hello::decode(&message), Some((WireVersions::OWN, Some(hello(MAX_DESCRIPTION_LEN)))));
        for answer in [
            Answer::Refusal("no".into()),
            Answer::Welcome(WireVersions::new(3, 7), Terms { incarnation: 300, session: SessionNumber::new(1 << 50) }),
        ] {
            assert_eq!(Answer::decode(&answer.encode()), Some(answer));
        }
    }

    #[test]
    fn unknown_hello_still_reveals_its_versions() {
        let versions = WireVersions::new(8, 9);
        let message = [&hello(0).encode(versions)[..12], b"other fields"].concat();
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
        let too_long = hello(MAX_DESCRIPTION_LEN + 1).encode(WireVersions::OWN);
        assert_eq!(Hello::decode(&too_long), Some((WireVersions::OWN, None)));
    }

    proptest! {
        #[test]
        fn decoding_garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Hello::decode(&bytes);
            if let Some(answer) = Answer::decode(&bytes) {
                prop_assert_eq!(Answer::decode(&answer.encode()), Some(answer));
            }
        }
    }
}
