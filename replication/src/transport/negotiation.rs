//! Both sides of the handshake, as state machines without IO.
//!
//! ```text
//! dialer                                        acceptor
//!   hello: from, to, purpose, nonce         ->
//!                                           <-  challenge: nonce
//!   claim: incarnation, fingerprint, proof  ->  verifies the proof, checks admission
//!   verifies the proof                      <-  welcome: incarnation, session, proof
//! ```
//!
//! The acceptor proves second, so an attacker who connects gets nothing to test guessed secrets against. Both proofs
//! cover the whole transcript, which prevents tampering, and a nonce from each end, which prevents replay. The
//! transcript includes each end's supported versions; the newest common one is used from then on.

use super::handshake::{Answer, Claim, Hello, Terms};
use super::secret::{Nonce, Prover, Secret, is_proven, prove};
use crate::paxos::ReplicaId;
use crate::wire::{WireVersion, WireVersions};
use thiserror::Error;

/// Why a handshake failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum Failure {
    /// The peer violates the protocol: it is a different service, or is broken.
    #[error("it does not speak the replication protocol: check the address")]
    Garbage,
    /// No common version.
    #[error("the peer supports {other} of the replication protocol, and this replica {own}: {}", own.advice(*other))]
    Versions {
        /// The versions that this end supports.
        own: WireVersions,
        /// The versions that the peer supports.
        other: WireVersions,
    },
    /// The proof is wrong.
    #[error("it does not know the secret that this replica has: give all replicas of the cluster the same one")]
    Secret,
    /// The other end refused.
    #[error("it refused: {0}")]
    Refused(String),
}

impl Failure {
    /// Returns the refusal to send to the peer, if one would be useful.
    pub(super) fn refusal(&self, own: ReplicaId) -> Option<Answer> {
        match self {
            Failure::Garbage | Failure::Refused(_) => None,
            Failure::Versions { own: ours, other } => Some(Answer::Refusal(format!(
                "replica {own} supports {ours} of the replication protocol, and the dialing replica {other}: {}",
                ours.advice(*other)
            ))),
            Failure::Secret => Some(Answer::Refusal(format!(
                "replica {own} has a different secret: give all replicas of the cluster the same one"
            ))),
        }
    }
}

/// Returns the newest version that both ends support.
fn agree(own: WireVersions, other: WireVersions) -> Result<WireVersion, Failure> {
    own.common(other).ok_or(Failure::Versions { own, other })
}

/// The dialing side of a handshake.
#[derive(Debug)]
pub(super) struct Dialer {
    versions: WireVersions,
    hello: Vec<u8>,
    claim: Claim,
    /// The challenge and the claim as they were sent, and the negotiated version.
    said: Option<(Vec<u8>, Vec<u8>, WireVersion)>,
}

/// The dialer's next step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DialerStep {
    /// Send this message and wait for the reply.
    Say(Vec<u8>),
    /// The acceptor is authenticated and has admitted this end, with the given terms and version.
    Done(Terms, WireVersion),
}

impl Dialer {
    /// Starts a handshake and returns its first message.
    pub(super) fn new(hello: &Hello, claim: Claim, versions: WireVersions) -> (Dialer, Vec<u8>) {
        let hello = hello.encode(versions);
        (Dialer { versions, hello: hello.clone(), claim, said: None }, hello)
    }

    /// Handles a message from the acceptor.
    pub(super) fn receive(&mut self, message: &[u8], secret: Option<&Secret>) -> Result<DialerStep, Failure> {
        match (Answer::decode(message).ok_or(Failure::Garbage)?, &self.said) {
            (Answer::Refusal(text), _) => Err(Failure::Refused(text)),
            (Answer::Challenge(versions, _), None) => {
                let version = agree(self.versions, versions)?;
                let claim = self.claim.encode();
                let proof = prove(secret, Prover::Dialer, &[&self.hello, message, &claim]);
                let answer = Claim::message(&claim, &proof);
                self.said = Some((message.to_vec(), claim, version));
                Ok(DialerStep::Say(answer))
            }
            (Answer::Welcome(proof, terms), Some((challenge, claim, version))) => {
                let said: [&[u8]; 4] = [&self.hello, challenge, claim, &terms.encode()];
                let is_proven = is_proven(secret, Prover::Acceptor, &said, &proof);
                if is_proven { Ok(DialerStep::Done(terms, *version)) } else { Err(Failure::Secret) }
            }
            _ => Err(Failure::Garbage),
        }
    }
}

/// The accepting side of a handshake.
#[derive(Debug)]
pub(super) enum Acceptor {
    /// Waiting for the hello.
    Waiting,
    /// Waiting for the claim, after sending the challenge.
    Challenged {
        /// The hello.
        hello: Hello,
        /// The negotiated version.
        version: WireVersion,
        /// The hello and the challenge as they were sent.
        said: [Vec<u8>; 2],
    },
}

/// The acceptor's next step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AcceptorStep {
    /// Send this message and wait for the reply.
    Say(Vec<u8>),
    /// The dialer is authenticated: decide whether to admit it.
    Decide(Applicant),
}

/// A replica that proved that it knows the secret.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Applicant {
    pub(super) hello: Hello,
    pub(super) claim: Claim,
    /// The negotiated version.
    pub(super) version: WireVersion,
    said: [Vec<u8>; 3],
}

impl Acceptor {
    /// Handles a message from the dialer. `nonce` is called only if a challenge is needed.
    pub(super) fn receive(
        &mut self,
        message: &[u8],
        own: WireVersions,
        secret: Option<&Secret>,
        nonce: impl FnOnce() -> Nonce,
    ) -> Result<AcceptorStep, Failure> {
        match std::mem::replace(self, Acceptor::Waiting) {
            Acceptor::Waiting => {
                let (versions, hello) = Hello::decode(message).ok_or(Failure::Garbage)?;
                let version = agree(own, versions)?;
                let hello = hello.ok_or(Failure::Garbage)?;
                let challenge = Answer::Challenge(own, nonce()).encode();
                *self = Acceptor::Challenged { hello, version, said: [message.to_vec(), challenge.clone()] };
                Ok(AcceptorStep::Say(challenge))
            }
            Acceptor::Challenged { hello, version, said: [first, challenge] } => {
                let (proof, claim) = Claim::split(message).ok_or(Failure::Garbage)?;
                if !is_proven(secret, Prover::Dialer, &[&first, &challenge, claim], proof) {
                    return Err(Failure::Secret);
                }
                let said = [first, challenge, claim.to_vec()];
                let claim = Claim::decode(claim).ok_or(Failure::Garbage)?;
                Ok(AcceptorStep::Decide(Applicant { hello, claim, version, said }))
            }
        }
    }
}

impl Applicant {
    /// Returns the final message, which admits the dialer.
    pub(super) fn welcome(&self, terms: Terms, secret: Option<&Secret>) -> Vec<u8> {
        let [hello, challenge, claim] = &self.said;
        let proof = prove(secret, Prover::Acceptor, &[hello, challenge, claim, &terms.encode()]);
        Answer::Welcome(proof, terms).encode()
    }
}
#[cfg(test)]
pub(super) mod tests {
    use super::{Acceptor, AcceptorStep, Applicant, Dialer, DialerStep, Failure};
    use crate::paxos::{ReplicaId, SessionNumber};
    use crate::transport::handshake::{AgreementClaim, Answer, Claim, Hello, Purpose, Terms};
    use crate::transport::secret::Secret;
    use crate::wire::{WireVersion, WireVersions};

    fn replica(number: u8) -> ReplicaId {
        ReplicaId::new(number).unwrap()
    }

    fn secret(text: &str) -> Option<Secret> {
        Some(Secret::new(text).unwrap())
    }

    fn terms() -> Terms {
        Terms { incarnation: 5, session: SessionNumber::new(77) }
    }

    fn dialer(nonce: u8) -> (Dialer, Vec<u8>) {
        let hello = Hello { purpose: Purpose::Control, from: replica(2), to: replica(1), nonce: [nonce; 32] };
        let claim = Claim { incarnation: 9, session: SessionNumber::new(70), agreement: None };
        Dialer::new(&hello, claim, WireVersions::OWN)
    }

    fn said(step: Result<AcceptorStep, Failure>) -> Vec<u8> {
        match step {
            Ok(AcceptorStep::Say(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    fn answered(step: Result<DialerStep, Failure>) -> Vec<u8> {
        match step {
            Ok(DialerStep::Say(message)) => message,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the acceptor's view of a dialer with these parameters.
    pub(in crate::transport) fn applicant(from: u8, to: u8, agreement: Option<AgreementClaim>) -> Applicant {
        let hello = Hello { purpose: Purpose::Control, from: replica(from), to: replica(to), nonce: [1; 32] };
        let claim = Claim { incarnation: 9, session: SessionNumber::new(70), agreement };
        let (mut dialer, hello) = Dialer::new(&hello, claim, WireVersions::OWN);
        let mut acceptor = Acceptor::Waiting;
        let challenge = said(acceptor.receive(&hello, WireVersions::OWN, None, || [2; 32]));
        let claim = answered(dialer.receive(&challenge, None));
        match acceptor.receive(&claim, WireVersions::OWN, None, || [3; 32]) {
            Ok(AcceptorStep::Decide(applicant)) => applicant,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn both_ends_authenticate() {
        let secret = secret("the secret of all");
        let (mut dialer, hello) = dialer(1);
        let mut acceptor = Acceptor::Waiting;
        let challenge = said(acceptor.receive(&hello, WireVersions::OWN, secret.as_ref(), || [2; 32]));
        let claim = answered(dialer.receive(&challenge, secret.as_ref()));
        let step = acceptor.receive(&claim, WireVersions::OWN, secret.as_ref(), || [3; 32]);
        let Ok(AcceptorStep::Decide(applicant)) = step else { panic!("{step:?}") };
        assert_eq!((applicant.hello.from, applicant.claim.incarnation), (replica(2), 9));
        let welcome = applicant.welcome(terms(), secret.as_ref());
        assert_eq!(dialer.receive(&welcome, secret.as_ref()), Ok(DialerStep::Done(terms(), WireVersion::NEWEST)));
    }

    #[test]
    fn both_ends_reject_wrong_secret() {
        let (ours, theirs) = (secret("the secret of all"), secret("another secret..."));
        let (mut dialer, hello) = dialer(1);
        let mut acceptor = Acceptor::Waiting;
        let challenge = said(acceptor.receive(&hello, WireVersions::OWN, ours.as_ref(), || [2; 32]));
        let claim = answered(dialer.receive(&challenge, theirs.as_ref()));
        assert_eq!(acceptor.receive(&claim, WireVersions::OWN, ours.as_ref(), || [3; 32]), Err(Failure::Secret));
        // An acceptor that admits every dialer cannot pass for a replica.
        let mut impostor = Acceptor::Challenged {
            hello: Hello::decode(&hello).unwrap().1.unwrap(),
            version: WireVersion::NEWEST,
            said: [hello, challenge],
        };
        let step = impostor.receive(&claim, WireVersions::OWN, theirs.as_ref(), || [3; 32]);
        let Ok(AcceptorStep::Decide(applicant)) = step else { panic!("{step:?}") };
        let welcome = applicant.welcome(terms(), None);
        assert_eq!(dialer.receive(&welcome, theirs.as_ref()), Err(Failure::Secret));
    }

    #[test]
    fn replayed_messages_are_rejected() {
        let secret = secret("the secret of all");
        let (mut dialer_one, hello) = dialer(1);
        let mut acceptor = Acceptor::Waiting;
        let challenge = said(acceptor.receive(&hello, WireVersions::OWN, secret.as_ref(), || [2; 32]));
        let claim = answered(dialer_one.receive(&challenge, secret.as_ref()));
        let Ok(AcceptorStep::Decide(applicant)) =
            acceptor.receive(&claim, WireVersions::OWN, secret.as_ref(), || [3; 32])
        else {
            panic!("the claim is valid")
        };
        let welcome = applicant.welcome(terms(), secret.as_ref());
        // Replay to an acceptor with a different nonce.
        let mut acceptor = Acceptor::Waiting;
        said(acceptor.receive(&hello, WireVersions::OWN, secret.as_ref(), || [4; 32]));
        assert_eq!(acceptor.receive(&claim, WireVersions::OWN, secret.as_ref(), || [5; 32]), Err(Failure::Secret));
        // Replay to a dialer with a different nonce.
        let (mut dialer_two, _) = dialer(6);
        answered(dialer_two.receive(&challenge, secret.as_ref()));
        assert_eq!(dialer_two.receive(&welcome, secret.as_ref()), Err(Failure::Secret));
    }

    #[test]
    fn tampered_messages_are_rejected() {
        let secret = secret("the secret of all");
        let (_, hello) = dialer(1);
        // Alter the target replica, the purpose, a bit of the nonce, and the newest version (to a later one).
        for (place, bits) in [(hello.len() - 33, 2), (hello.len() - 35, 2), (hello.len() - 1, 2), (8, 4)] {
            let (mut dialer, mut altered) = dialer(1);
            altered[place] ^= bits;
            let mut acceptor = Acceptor::Waiting;
            let challenge = said(acceptor.receive(&altered, WireVersions::OWN, secret.as_ref(), || [2; 32]));
            let claim = answered(dialer.receive(&challenge, secret.as_ref()));
            assert_eq!(
                acceptor.receive(&claim, WireVersions::OWN, secret.as_ref(), || [3; 32]),
                Err(Failure::Secret),
                "{place}"
            );
        }
        for place in 0..2 {
            let (mut dialer, hello) = dialer(1);
            let mut acceptor = Acceptor::Waiting;
            let challenge = said(acceptor.receive(&hello, WireVersions::OWN, secret.as_ref(), || [2; 32]));
            let mut claim = answered(dialer.receive(&challenge, secret.as_ref()));
            // Alter the incarnation and the session.
            claim[32 + place] ^= 1;
            assert_eq!(
                acceptor.receive(&claim, WireVersions::OWN, secret.as_ref(), || [3; 32]),
                Err(Failure::Secret),
                "{place}"
            );
        }
    }

    #[test]
    fn out_of_order_messages_are_rejected() {
        let (mut dialer, hello) = dialer(1);
        let challenge = said(Acceptor::Waiting.receive(&hello, WireVersions::OWN, None, || [2; 32]));
        let welcome = Answer::Welcome([0; 32], terms()).encode();
        assert_eq!(dialer.receive(&welcome, None), Err(Failure::Garbage), "before a challenge");
        answered(dialer.receive(&challenge, None));
        assert_eq!(dialer.receive(&challenge, None), Err(Failure::Garbage), "twice");
        assert_eq!(dialer.receive(&hello, None), Err(Failure::Garbage), "a hello from another dialer");
        let mut acceptor = Acceptor::Waiting;
        assert_eq!(acceptor.receive(&challenge, WireVersions::OWN, None, || [2; 32]), Err(Failure::Garbage));
        assert_eq!(
            acceptor.receive(&hello[..hello.len() - 1], WireVersions::OWN, None, || [2; 32]),
            Err(Failure::Garbage)
        );
        said(acceptor.receive(&hello, WireVersions::OWN, None, || [2; 32]));
        assert_eq!(acceptor.receive(b"short", WireVersions::OWN, None, || [2; 32]), Err(Failure::Garbage));
    }

    /// Runs a handshake between ends with these supported versions. Returns the version that each end chose.
    fn spoken(dialing: WireVersions, accepting: WireVersions) -> Result<(WireVersion, WireVersion), Failure> {
        let hello = Hello { purpose: Purpose::Control, from: replica(2), to: replica(1), nonce: [1; 32] };
        let claim = Claim { incarnation: 9, session: SessionNumber::new(70), agreement: None };
        let (mut dialer, hello) = Dialer::new(&hello, claim, dialing);
        let mut acceptor = Acceptor::Waiting;
        let challenge = said(Ok(acceptor.receive(&hello, accepting, None, || [2; 32])?));
        let claim = answered(dialer.receive(&challenge, None));
        let step = acceptor.receive(&claim, accepting, None, || [3; 32])?;
        let AcceptorStep::Decide(applicant) = step else { panic!("{step:?}") };
        match dialer.receive(&applicant.welcome(terms(), None), None)? {
            DialerStep::Done(_, version) => Ok((version, applicant.version)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn both_ends_choose_newest_common_version() {
        let [one, two, both] = [(1, 1), (2, 2), (1, 2)].map(|(oldest, newest)| WireVersions::new(oldest, newest));
        let [first, second] = [1, 2].map(WireVersion::new);
        assert_eq!(spoken(both, one), Ok((first, first)), "the newer end dials");
        assert_eq!(spoken(one, both), Ok((first, first)), "the older one does");
        assert_eq!(spoken(both, both), Ok((second, second)));
        assert_eq!(spoken(both, two), Ok((second, second)));
        assert_eq!(spoken(one, two), Err(Failure::Versions { own: two, other: one }));
    }

    #[test]
    fn refusals_and_version_mismatches_are_reported() {
        let (own, other) = (WireVersions::OWN, WireVersions::new(8, 9));
        let (mut dialer, hello) = dialer(1);
        let refusal = Answer::Refusal("no".into()).encode();
        assert_eq!(dialer.receive(&refusal, None), Err(Failure::Refused("no".into())));
        let challenge = Answer::Challenge(other, [0; 32]).encode();
        assert_eq!(dialer.receive(&challenge, None), Err(Failure::Versions { own, other }));
        let hello = [&hello[..8], &[9, 0, 8, 0], &hello[12..]].concat();
        let failure = Acceptor::Waiting.receive(&hello, own, None, || [2; 32]).unwrap_err();
        assert_eq!(failure, Failure::Versions { own, other });
        let text = "the peer supports versions 8 to 9 of the replication protocol, and this replica version 3: \
                    upgrade the older one to a release that supports version 8; an upgrade cannot skip a release";
        assert_eq!(failure.to_string(), text);
        let Some(Answer::Refusal(text)) = failure.refusal(replica(1)) else { panic!("expected a refusal") };
        let told = "replica 1 supports version 3 of the replication protocol, and the dialing replica versions 8 to \
                    9: upgrade the older one to a release that supports version 8; an upgrade cannot skip a release";
        assert_eq!(text, told);
        assert_eq!(Failure::Garbage.refusal(replica(1)), None, "a non-replica gets no refusal");
    }
}
