//! The cluster secret, and the proofs with which replicas authenticate.
//!
//! The secret is never sent. A proof is an HMAC-SHA256, keyed with the secret, over the prover's role and the handshake
//! transcript, which includes both nonces. It cannot be replayed in another handshake or reflected by the other end.

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use std::fmt;

/// Random bytes contributed by each end of a handshake, and never reused.
pub(super) type Nonce = [u8; 32];
/// An HMAC-SHA256 tag.
pub(super) type Proof = [u8; 32];

/// The secret shared by all replicas of a cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Minimum length in bytes. An eavesdropper can test guessed secrets against a recorded handshake.
    pub const MIN_LEN: usize = 16;

    /// Creates a secret, or returns `None` if it is shorter than [`Secret::MIN_LEN`].
    pub fn new(bytes: impl Into<Vec<u8>>) -> Option<Secret> {
        let bytes = bytes.into();
        (bytes.len() >= Secret::MIN_LEN).then_some(Secret(bytes))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The prover's role. One end's proof is invalid for the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Prover {
    Dialer,
    Acceptor,
}

/// Computes the proof over the transcript `said`. Without a secret, any party can compute it.
pub(super) fn prove(secret: Option<&Secret>, prover: Prover, said: &[&[u8]]) -> Proof {
    state(secret, prover, said).finalize().into_bytes().into()
}

/// Verifies a proof in constant time.
pub(super) fn is_proven(secret: Option<&Secret>, prover: Prover, said: &[&[u8]], proof: &Proof) -> bool {
    state(secret, prover, said).verify_slice(proof).is_ok()
}

fn state(secret: Option<&Secret>, prover: Prover, said: &[&[u8]]) -> Hmac<Sha256> {
    let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(secret.map_or(&[], |secret| &secret.0)) else {
        unreachable!("HMAC accepts keys of any length")
    };
    mac.update(match prover {
        Prover::Dialer => b"skink transport dialer  ",
        Prover::Acceptor => b"skink transport acceptor",
    });
    // Prefix each part with its length, so that different transcripts never produce the same bytes.
    for part in said {
        mac.update(&(part.len() as u64).to_le_bytes());
        mac.update(part);
    }
    mac
}

#[cfg(test)]
mod tests {
    use super::{Prover, Secret, is_proven, prove};

    #[test]
    fn proof_binds_secret_role_and_transcript() {
        let secret = |text: &str| Secret::new(text).unwrap();
        let (ours, other) = (secret("a secret of ours"), secret("a secret of them"));
        let proof = prove(Some(&ours), Prover::Dialer, &[b"ab", b"c"]);
        assert!(is_proven(Some(&ours), Prover::Dialer, &[b"ab", b"c"], &proof));
        assert!(!is_proven(Some(&other), Prover::Dialer, &[b"ab", b"c"], &proof));
        assert!(!is_proven(None, Prover::Dialer, &[b"ab", b"c"], &proof));
        assert!(!is_proven(Some(&ours), Prover::Acceptor, &[b"ab", b"c"], &proof));
        assert!(!is_proven(Some(&ours), Prover::Dialer, &[b"a", b"bc"], &proof));
    }

    #[test]
    fn secret_has_minimum_length_and_is_redacted() {
        assert_eq!(Secret::new("fifteen bytes.."), None);
        let secret = Secret::new("sixteen bytes...").unwrap();
        assert!(!format!("{secret:?}").contains("sixteen"));
    }
}
