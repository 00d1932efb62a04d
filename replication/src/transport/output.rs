//! What a connection has yet to send: frames in a row, bounded.

use super::frame;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;

/// An empty buffer that is larger is given back.
const KEPT_CAPACITY: usize = 2 << 20;
/// Bytes from which on a copy takes longer than a write of their own. The payload of a full batch has more.
const SHARED_LEN: usize = 128 << 10;

/// Frames that wait to be written.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// These go first: long bodies, and what was before each. None is empty.
    pieces: VecDeque<Bytes>,
    pieces_len: usize,
    bytes: Vec<u8>,
    /// What is before was written.
    start: usize,
}

impl Output {
    /// Adds a frame whose body is these parts, in a row.
    pub(super) fn push(&mut self, parts: &[&[u8]]) {
        self.copy(&frame::head(parts), parts);
    }

    /// The same, of two parts; the second one is not copied if it is long.
    pub(super) fn push_shared(&mut self, first: &[u8], second: &Bytes) {
        if second.len() < SHARED_LEN {
            return self.push(&[first, second]);
        }
        self.copy(&frame::head(&[first, second]), &[first]);
        let before = Bytes::copy_from_slice(&self.bytes[self.start..]);
        self.pieces_len += before.len() + second.len();
        self.pieces.extend([before, second.clone()]);
        self.empty_buffer();
    }

    /// Whether a long body waits, in part at least: this very one, not one that is equal.
    pub(super) fn holds(&self, body: &Bytes) -> bool {
        body.len() >= SHARED_LEN && self.pieces.iter().any(|piece| piece.as_ptr_range().end == body.as_ptr_range().end)
    }

    fn copy(&mut self, head: &[u8], parts: &[&[u8]]) {
        let len = head.len() + parts.iter().map(|part| part.len()).sum::<usize>();
        // Rather than grow, take the room of what was written: it is at least as much as is moved.
        if self.bytes.len() + len > self.bytes.capacity() && 2 * self.start >= self.bytes.len() {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        self.bytes.reserve(len);
        self.bytes.extend_from_slice(head);
        parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
    }

    /// Bytes that wait.
    pub(super) fn len(&self) -> usize {
        self.pieces_len + self.bytes.len() - self.start
    }

    /// Whether nothing waits.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The next of them, at most so many.
    pub(super) fn front(&self, max: usize) -> &[u8] {
        let front = self.pieces.front().map_or(&self.bytes[self.start..], |piece| piece);
        &front[..max.min(front.len())]
    }

    /// So many of [those](Output::front) were written.
    pub(super) fn advance(&mut self, len: usize) {
        if let Some(piece) = self.pieces.front_mut() {
            piece.advance(len);
            self.pieces_len -= len;
            self.pieces.pop_front_if(|piece| piece.is_empty());
            return;
        }
        self.start += len;
        if self.is_empty() {
            self.empty_buffer();
        }
    }

    fn empty_buffer(&mut self) {
        self.start = 0;
        self.bytes.clear();
        if self.bytes.capacity() > KEPT_CAPACITY {
            self.bytes = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Bytes, KEPT_CAPACITY, Output, SHARED_LEN};
    use crate::transport::frame::FrameDecoder;

    #[test]
    fn frames_leave_in_their_order() {
        let mut output = Output::default();
        output.push(&[b"he", b"", b"llo"]);
        output.push(&[]);
        let mut decoder = FrameDecoder::new(100);
        let mut bodies = Vec::new();
        while !output.is_empty() {
            let piece = output.front(3).to_vec();
            output.advance(piece.len());
            let mut piece = &piece[..];
            while let Some(body) = decoder.decode(&mut piece).unwrap() {
                bodies.push(body);
            }
        }
        assert_eq!(bodies, [&b"hello"[..], b""]);
    }

    #[test]
    fn a_long_body_is_not_copied_and_keeps_its_place() {
        let (mut output, long) = (Output::default(), Bytes::from(vec![7; SHARED_LEN]));
        let mut written = Vec::new();
        let mut write = |output: &mut Output, most| {
            let len = output.front(most).len();
            written.extend_from_slice(output.front(most));
            output.advance(len);
        };
        output.push(&[b"before"]);
        write(&mut output, 3);
        output.push_shared(b"a", &long);
        output.push_shared(b"", &long);
        output.push_shared(b"af", &"ter".into());
        assert!(output.bytes.capacity() < 1000 && output.len() == 4 * 8 + 6 - 3 + 1 + 2 * SHARED_LEN + 5);
        assert!(!output.holds(&Bytes::from(long.to_vec())));
        while !output.is_empty() {
            assert_eq!(output.holds(&long), output.len() > 8 + 5, "until the last of it is written");
            write(&mut output, 100_000);
        }
        let (mut decoder, mut rest) = (FrameDecoder::new(2 * SHARED_LEN), &written[..]);
        let bodies: Vec<Bytes> = std::iter::from_fn(|| decoder.decode(&mut rest).unwrap()).collect();
        assert!(bodies == [&b"before"[..], &[b"a", &long[..]].concat(), &long, b"after"]);
    }

    #[test]
    fn a_buffer_that_never_empties_stays_small() {
        let mut output = Output::default();
        output.push(&[&[0; 1000]]);
        for _ in 0..10_000 {
            output.push(&[&[0; 1000]]);
            output.advance(1008);
        }
        assert_eq!(output.len(), 1008);
        assert!(output.bytes.capacity() < 10_000);
    }

    #[test]
    fn a_large_buffer_is_given_back() {
        let mut output = Output::default();
        output.push(&[&vec![0; 2 * KEPT_CAPACITY]]);
        output.advance(output.len());
        assert!(output.is_empty() && output.bytes.capacity() == 0);
    }
}
