//! Entry points for fuzzing and golden tests, which feed untrusted input to the transport without sockets.
//!
//! Handshake messages are passed without their frames, because no fuzzer would guess a checksum.

use super::agreement::{Agreement, Rejection, admit, check_address};
use super::frame::{self, FrameDecoder, FrameError};
use super::handshake::{Answer, Hello, Purpose, Terms};
use super::negotiation::{read_answer, read_hello};
use crate::paxos::{ReplicaId, SessionNumber};
use crate::types::wire::WireVersions;
use bytes::Bytes;
use std::collections::BTreeMap;

const MAX_BODY_LEN: usize = 4096;

fn replica(number: u8) -> ReplicaId {
    match ReplicaId::new(number) {
        Some(replica) => replica,
        None => unreachable!("{number} is a replica's number"),
    }
}

/// Wraps `body` in a frame.
pub fn frame(body: &[u8]) -> Vec<u8> {
    [&frame::head(&[body])[..], body].concat()
}

fn decode<'d>(pieces: impl Iterator<Item = &'d [u8]>) -> (Vec<Bytes>, Option<FrameError>) {
    let (mut decoder, mut bodies) = (FrameDecoder::new(MAX_BODY_LEN), Vec::new());
    for mut piece in pieces {
        loop {
            assert!(decoder.missing() > 0, "the next frame always needs more bytes");
            match decoder.decode(&mut piece) {
                Ok(Some(body)) => bodies.push(body),
                Ok(None) => break,
                Err(error) => return (bodies, Some(error)),
            }
        }
    }
    (bodies, None)
}

/// Checks that a stream decodes identically whole and in pieces, and that its bodies re-encode to the same bytes. The
/// first byte of `data` is the piece length.
pub fn frames(data: &[u8]) {
    let Some((&step, bytes)) = data.split_first() else { return };
    let whole = decode(std::iter::once(bytes));
    assert_eq!(whole, decode(bytes.chunks(usize::from(step).max(1))));
    let again: Vec<u8> = whole.0.iter().flat_map(|body| frame(body)).collect();
    assert!(bytes.starts_with(&again), "there is one encoding of a body");
}

/// Returns the hello and the welcome of a valid handshake between replicas that support `versions`.
pub fn conversation(versions: WireVersions) -> [Vec<u8>; 2] {
    let hello = Hello {
        purpose: Purpose::Control,
        from: replica(2),
        to: replica(1),
        incarnation: 300,
        session: SessionNumber::new(1 << 50),
        agreement: Some(agreement().claim()),
    };
    let terms = Terms { incarnation: 7, session: SessionNumber::new((1 << 50) + 1) };
    [hello.encode(versions), Answer::Welcome(versions, terms).encode()]
}

/// Encodes a refusal with the given text.
pub fn refusal(text: &str) -> Vec<u8> {
    Answer::Refusal(text.to_owned()).encode()
}

/// Returns whether replicas that support `versions` accept these two messages as a valid handshake.
pub fn is_taken(hello: &[u8], welcome: &[u8], versions: WireVersions) -> bool {
    read_hello(hello, versions).is_ok() && read_answer(welcome, versions).is_ok()
}

fn agreement() -> Agreement {
    Agreement::new(b"agreement", "a description")
}

/// Feeds a message to both ends of a handshake.
pub fn handshake(message: &[u8]) {
    let answer = read_answer(message, WireVersions::OWN);
    let applicant = match read_hello(message, WireVersions::OWN) {
        Ok(applicant) => applicant,
        Err(failure) => return drop(failure.refusal(replica(1))),
    };
    assert!(answer.is_err(), "no message is both a hello and a welcome");
    let peers = BTreeMap::from([(replica(2), ()), (replica(3), ())]);
    for number in [1, 2] {
        let refused = check_address(&applicant, replica(number))
            .and_then(|()| admit(&applicant, replica(number), Some(&agreement()), &peers));
        if let Err(Rejection(text)) = refused {
            let Some(Answer::Refusal(told)) = Answer::decode(&refusal(&text)) else { unreachable!("it is a refusal") };
            assert_eq!(told, text, "a refusal fits the limit and is printable");
        }
    }
}
