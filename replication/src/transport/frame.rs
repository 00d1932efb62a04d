//! Framing: splits a byte stream into message bodies.
//!
//! | offset | bytes | field | |
//! | --- | --- | --- | --- |
//! | 0 | 4 | body_len | little-endian, like all integers |
//! | 4 | 4 | crc | CRC-32 over `body_len` and the body |
//! | 8 | | body | |
//!
//! The checksum covers the length, so a stream of zeros does not decode as empty frames. A claimed length does not
//! determine an allocation: the buffer grows as bytes arrive, and a length over the limit ends the stream.

use bytes::Bytes;
use thiserror::Error;

/// Length of a frame header, in bytes.
pub(super) const HEAD_LEN: usize = 8;
/// Initial buffer size for a body that arrives in pieces. It fits the payload of a full batch of short commands.
const FIRST_PIECE: usize = 320 << 10;
/// Growth factor of that buffer. It is large because each step copies to fresh pages, and untouched pages use no
/// memory.
const GROWTH: usize = 8;

/// Why the input is not a valid frame.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(super) enum FrameError {
    /// The body exceeds the length limit.
    #[error("a frame of {len} bytes exceeds the limit of {max}")]
    TooLong {
        /// The claimed body length.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// The frame is corrupt, or belongs to another protocol.
    #[error("frame checksum mismatch")]
    Checksum,
}

fn checksum<'a>(len: [u8; 4], parts: impl Iterator<Item = &'a [u8]>) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&len);
    parts.for_each(|part| hasher.update(part));
    hasher.finalize()
}

/// Returns the header of a frame whose body is the concatenation of `parts`.
///
/// # Panics
/// If the body is 4 GiB or longer, which no limit allows.
pub(super) fn head(parts: &[&[u8]]) -> [u8; HEAD_LEN] {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let Ok(len) = u32::try_from(len) else { panic!("a body of {len} bytes: limits are below 4 GiB") };
    let len = len.to_le_bytes();
    let crc = checksum(len, parts.iter().copied()).to_le_bytes();
    [len[0], len[1], len[2], len[3], crc[0], crc[1], crc[2], crc[3]]
}

/// An incremental frame decoder.
#[derive(Debug)]
pub(super) struct FrameDecoder {
    max_body_len: usize,
    head: [u8; HEAD_LEN],
    head_len: usize,
    body: Vec<u8>,
}

impl FrameDecoder {
    /// Creates a decoder for bodies of up to `max_body_len` bytes.
    pub(super) fn new(max_body_len: usize) -> FrameDecoder {
        FrameDecoder { max_body_len, head: [0; HEAD_LEN], head_len: 0, body: Vec::new() }
    }

    /// Returns the next body once it is complete, and advances `input` past the consumed bytes. After an error, the
    /// stream is unusable.
    pub(super) fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Bytes>, FrameError> {
        let missing = HEAD_LEN - self.head_len;
        if missing > 0 {
            let (taken, rest) = input.split_at(missing.min(input.len()));
            self.head[self.head_len..self.head_len + taken.len()].copy_from_slice(taken);
            self.head_len += taken.len();
            *input = rest;
        }
        let Some(len) = self.body_len() else { return Ok(None) };
        if len > self.max_body_len {
            return Err(FrameError::TooLong { len, max: self.max_body_len });
        }
        let (taken, rest) = input.split_at((len - self.body.len()).min(input.len()));
        *input = rest;
        let body = if taken.len() == len {
            Bytes::copy_from_slice(taken)
        } else {
            self.grow(len, taken.len());
            self.body.extend_from_slice(taken);
            if self.body.len() < len {
                return Ok(None);
            }
            Bytes::from(std::mem::take(&mut self.body))
        };
        self.head_len = 0;
        let [l0, l1, l2, l3, c0, c1, c2, c3] = self.head;
        if checksum([l0, l1, l2, l3], std::iter::once(&body[..])) != u32::from_le_bytes([c0, c1, c2, c3]) {
            return Err(FrameError::Checksum);
        }
        Ok(Some(body))
    }

    /// Returns how many more bytes are known to belong to the current frame. Reading at most that many never reads past
    /// the frame.
    pub(super) fn missing(&self) -> usize {
        self.body_len().map_or(HEAD_LEN - self.head_len, |len| len - self.body.len())
    }

    /// Returns whether a frame with a body longer than `len` bytes has been partly received.
    pub(super) fn is_within(&self, len: usize) -> bool {
        self.body_len().is_some_and(|body_len| body_len > len)
    }

    /// Returns whether the current frame's header begins like a TLS alert or handshake record (RFC 8446, section 5.1).
    pub(super) fn begins_like_tls(&self) -> bool {
        matches!(self.head[..self.head_len], [0x15 | 0x16, 0x03, ..])
    }

    /// Sets the body length limit for subsequent frames.
    pub(super) fn set_max_body_len(&mut self, max_body_len: usize) {
        self.max_body_len = max_body_len;
    }

    fn body_len(&self) -> Option<usize> {
        let [l0, l1, l2, l3, ..] = self.head;
        (self.head_len == HEAD_LEN).then_some(u32::from_le_bytes([l0, l1, l2, l3]) as usize)
    }

    /// Reserves space for `more` bytes of a body of `len` bytes. Beyond the initial size, the capacity is at most
    /// [`GROWTH`] times the bytes received, and ends at exactly `len`.
    fn grow(&mut self, len: usize, more: usize) {
        let needed = self.body.len() + more;
        if needed > self.body.capacity() {
            let capacity = needed.max(GROWTH * self.body.len()).max(FIRST_PIECE).min(len);
            self.body.reserve_exact(capacity - self.body.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FIRST_PIECE, FrameDecoder, FrameError, GROWTH, HEAD_LEN, head};
    use bytes::Bytes;
    use proptest::prelude::*;

    fn frame(body: &[u8]) -> Vec<u8> {
        [&head(&[body])[..], body].concat()
    }

    /// Decodes all bodies in `bytes`, fed to the decoder in pieces that end at `cuts`.
    fn decode(bytes: &[u8], mut cuts: Vec<usize>) -> (Vec<Bytes>, Option<FrameError>) {
        let (mut decoder, mut bodies, mut start) = (FrameDecoder::new(1 << 20), Vec::new(), 0);
        cuts.push(bytes.len());
        cuts.sort_unstable();
        for cut in cuts {
            let mut piece = &bytes[start..cut];
            start = cut;
            loop {
                match decoder.decode(&mut piece) {
                    Ok(Some(body)) => bodies.push(body),
                    Ok(None) => break,
                    Err(error) => return (bodies, Some(error)),
                }
            }
            assert!(piece.is_empty(), "the decoder buffers a partial frame");
        }
        (bodies, None)
    }

    proptest! {
        #[test]
        fn bodies_decode_under_any_fragmentation(
            bodies in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..20),
            cuts in proptest::collection::vec(any::<proptest::sample::Index>(), 0..30),
        ) {
            let bytes = bodies.iter().map(|body| frame(body)).collect::<Vec<_>>().concat();
            let cuts = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
            let (found, error) = decode(&bytes, cuts);
            prop_assert_eq!(error, None);
            prop_assert_eq!(found, bodies);
        }

        #[test]
        fn garbage_decodes_identically_under_any_fragmentation(
            bytes in proptest::collection::vec(any::<u8>(), 0..300),
            cuts in proptest::collection::vec(any::<proptest::sample::Index>(), 0..30),
        ) {
            let cuts = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
            prop_assert_eq!(decode(&bytes, cuts), decode(&bytes, Vec::new()));
        }

        #[test]
        fn flipped_bit_is_detected(
            body in proptest::collection::vec(any::<u8>(), 0..100),
            bit in any::<proptest::sample::Index>(),
        ) {
            let mut bytes = frame(&body);
            let bit = bit.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            // An increased length makes the decoder wait for more bytes; any other flip is an error.
            let (found, error) = decode(&bytes, Vec::new());
            prop_assert!(found.is_empty() && (error.is_some() || bit < 32), "{:?} {:?}", found, error);
        }
    }

    #[test]
    fn claimed_length_does_not_drive_allocation() {
        let mut decoder = FrameDecoder::new(1 << 30);
        let bytes = [&(1_u32 << 30).to_le_bytes()[..], &[0; 4], b"body"].concat();
        assert_eq!(decoder.decode(&mut &bytes[..]), Ok(None));
        assert!(decoder.body.capacity() <= FIRST_PIECE);
        for _ in 0..10 {
            assert_eq!(decoder.decode(&mut &[7; 50_000][..]), Ok(None));
        }
        assert!(decoder.body.capacity() <= GROWTH * decoder.body.len());
    }

    #[test]
    fn fragmented_body_gets_exact_buffer() {
        let body = vec![7; 3 * FIRST_PIECE + 1];
        let bytes = frame(&body);
        let mut decoder = FrameDecoder::new(body.len());
        for piece in bytes[..bytes.len() - 1].chunks(1000) {
            assert_eq!(decoder.decode(&mut &piece[..]), Ok(None));
        }
        assert_eq!((decoder.body.capacity(), decoder.missing()), (body.len(), 1));
        assert_eq!(decoder.decode(&mut &bytes[bytes.len() - 1..]).unwrap().unwrap(), body);
        assert_eq!(decoder.missing(), HEAD_LEN);
    }

    #[test]
    fn zeros_and_long_frames_are_refused() {
        assert_eq!(decode(&[0; 16], Vec::new()), (Vec::new(), Some(FrameError::Checksum)));
        let error = FrameError::TooLong { len: (1 << 20) + 1, max: 1 << 20 };
        assert_eq!(decode(&frame(&vec![0; (1 << 20) + 1])[..HEAD_LEN], Vec::new()), (Vec::new(), Some(error)));
    }
}
