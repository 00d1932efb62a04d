//! A connection's bounded queue of outgoing frames.

use super::frame;
use bytes::{Buf, Bytes};
use std::collections::VecDeque;

/// An empty buffer with a larger capacity is freed.
const KEPT_CAPACITY: usize = 2 << 20;
/// Size in bytes from which copying a body costs more than a separate write. A full batch's payload is larger.
const SHARED_LEN: usize = 128 << 10;

/// Frames waiting to be written.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// Written before `bytes`: large shared bodies and the data that preceded each. No piece is empty.
    pieces: VecDeque<Bytes>,
    pieces_len: usize,
    bytes: Vec<u8>,
    /// The offset of the first unwritten byte in `bytes`.
    start: usize,
}

impl Output {
    /// Queues a frame whose body is the concatenation of `parts`.
    pub(super) fn push(&mut self, parts: &[&[u8]]) {
        self.copy(&frame::head(parts), parts);
    }

    /// Like `push` with two parts, but shares `second` instead of copying it if it is large.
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

    /// Returns whether a large body is still at least partly queued. Compares buffer identity, not contents.
    pub(super) fn holds(&self, body: &Bytes) -> bool {
        body.len() >= SHARED_LEN && self.pieces.iter().any(|piece| piece.as_ptr_range().end == body.as_ptr_range().end)
    }

    fn copy(&mut self, head: &[u8], parts: &[&[u8]]) {
        let len = head.len() + parts.iter().map(|part| part.len()).sum::<usize>();
        // Reclaim the written prefix instead of growing, if it is at least as large as the data to move.
        if self.bytes.len() + len > self.bytes.capacity() && 2 * self.start >= self.bytes.len() {
            self.bytes.drain(..self.start);
            self.start = 0;
        }
        self.bytes.reserve(len);
        self.bytes.extend_from_slice(head);
        parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
    }

    /// Returns the number of queued bytes.
    pub(super) fn len(&self) -> usize {
        self.pieces_len + self.bytes.len() - self.start
    }

    /// Returns whether nothing is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the next contiguous queued bytes, at most `max`.
    pub(super) fn front(&self, max: usize) -> &[u8] {
        let front = self.pieces.front().map_or(&self.bytes[self.start..], |piece| piece);
        &front[..max.min(front.len())]
    }

    /// Marks `len` bytes returned by [`Output::front`] as written.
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
    fn frames_are_written_in_order() {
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
    fn large_body_is_shared_and_stays_in_order() {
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
    fn buffer_that_never_empties_stays_small() {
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
    fn large_buffer_is_freed_when_empty() {
        let mut output = Output::default();
        output.push(&[&vec![0; 2 * KEPT_CAPACITY]]);
        output.advance(output.len());
        assert!(output.is_empty() && output.bytes.capacity() == 0);
    }
}
