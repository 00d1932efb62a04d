//! Frames: a head of 40 bytes, then the body.
//!
//! | offset | bytes | field | |
//! | --- | --- | --- | --- |
//! | 0 | 4 | head_crc | CRC-32 over bytes 4..40 |
//! | 4 | 1 | kind | [`FrameKind`] |
//! | 5 | 1 | flags | 1: the last frame of its write |
//! | 6 | 2 | overlap | the blocks before its write that were not durable when that was submitted |
//! | 8 | 4 | body_len | |
//! | 12 | 4 | body_crc | CRC-32 over the body |
//! | 16 | 4 | epoch | of the file; stale frames in a recycled file have a different one |
//! | 20 | 4 | nonce | of the process that wrote the frame |
//! | 24 | 8 | position | where this frame starts |
//! | 32 | 8 | write_start | where its write starts |
//!
//! Integers are little-endian. Frames start at multiples of 8; after the last frame of a write the rest of its
//! block is zero, and the next write starts with the next block.

use crate::env::BLOCK;
use crate::position::LogPosition;

/// Length of a frame's head.
pub const HEAD_LEN: usize = 40;
/// Maximum size of a frame excluding its body, in bytes.
pub const MAX_FRAME_OVERHEAD: usize = HEAD_LEN + 8;

/// The type of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameKind {
    /// A batch's payload. Scans skip its body.
    Payload,
    /// The ordering layer's persistent state changes from one cycle, as one atomic unit.
    Ordering,
    /// Marks the end of this file; the WAL continues in the next one.
    End,
    /// Proves that all earlier frames are durable. Written when the WAL goes idle, so that corruption of the last real
    /// writes can be distinguished from torn ones. Its body means nothing: after a crash, it spans the dropped writes.
    Seal,
}

impl FrameKind {
    /// Returns whether the frame holds data, rather than marking a place in the WAL.
    pub(super) fn is_record(self) -> bool {
        matches!(self, FrameKind::Payload | FrameKind::Ordering)
    }

    fn code(self) -> u8 {
        match self {
            FrameKind::Payload => 1,
            FrameKind::Ordering => 2,
            FrameKind::End => 3,
            FrameKind::Seal => 4,
        }
    }

    fn from_code(code: u8) -> Option<FrameKind> {
        Some(match code {
            1 => FrameKind::Payload,
            2 => FrameKind::Ordering,
            3 => FrameKind::End,
            4 => FrameKind::Seal,
            _ => return None,
        })
    }
}

/// A frame's head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHead {
    /// Frame type.
    pub kind: FrameKind,
    /// Whether this is the last frame of its write.
    pub is_last: bool,
    /// The blocks before its write that were still in flight when that was submitted.
    pub overlap: u16,
    /// Body length in bytes.
    pub body_len: u32,
    /// CRC-32 of the body.
    pub body_crc: u32,
    /// The file's epoch.
    pub epoch: u32,
    /// Identifies the writing process.
    pub nonce: u32,
    /// Start of the frame.
    pub position: LogPosition,
    /// Start of the write that contains the frame.
    pub write_start: LogPosition,
}

impl FrameHead {
    /// Encodes the head.
    pub fn encode(&self) -> [u8; HEAD_LEN] {
        let mut bytes = [0; HEAD_LEN];
        bytes[4] = self.kind.code();
        bytes[5] = u8::from(self.is_last);
        bytes[6..8].copy_from_slice(&self.overlap.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.body_len.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.body_crc.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.nonce.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.position.get().to_le_bytes());
        bytes[32..40].copy_from_slice(&self.write_start.get().to_le_bytes());
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[..4].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a head. Returns `None` if it is invalid.
    pub fn decode(bytes: &[u8; HEAD_LEN]) -> Option<FrameHead> {
        let u32_at = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        if crc32fast::hash(&bytes[4..]) != u32_at(0) || bytes[5] > 1 {
            return None;
        }
        Some(FrameHead {
            kind: FrameKind::from_code(bytes[4])?,
            is_last: bytes[5] == 1,
            overlap: u16::from_le_bytes([bytes[6], bytes[7]]),
            body_len: u32_at(8),
            body_crc: u32_at(12),
            epoch: u32_at(16),
            nonce: u32_at(20),
            position: LogPosition::new(u64_at(24)),
            write_start: LogPosition::new(u64_at(32)),
        })
    }

    /// Returns the frame's total length, padded to 8 bytes.
    pub fn len(&self) -> u64 {
        frame_len(self.body_len as usize)
    }

    /// Returns the position below which the WAL was durable when this frame's write was submitted.
    pub fn proves(&self) -> LogPosition {
        LogPosition::new(self.write_start.get().saturating_sub(u64::from(self.overlap) * BLOCK as u64))
    }
}

/// Changes the head at the start of `frames`, which this process has encoded, and returns it.
pub(super) fn edit_head(frames: &mut [u8], edit: impl FnOnce(&mut FrameHead)) -> FrameHead {
    let Some(mut head) = frames.first_chunk().and_then(FrameHead::decode) else { unreachable!("a frame starts here") };
    edit(&mut head);
    frames[..HEAD_LEN].copy_from_slice(&head.encode());
    head
}

/// Returns the padded length of a frame with a body of `body_len` bytes.
pub fn frame_len(body_len: usize) -> u64 {
    ((HEAD_LEN + body_len) as u64).next_multiple_of(8)
}

/// Returns whether `bytes` are whole writes from `start` on, with valid checksums.
pub(super) fn are_whole_writes(bytes: &[u8], start: LogPosition) -> bool {
    let mut at = 0;
    while let Some(head) = bytes.get(at..).and_then(<[u8]>::first_chunk).and_then(FrameHead::decode) {
        let is_intact = |body| head.kind == FrameKind::Seal || crc32fast::hash(body) == head.body_crc;
        let body = bytes[at + HEAD_LEN..].get(..head.body_len as usize);
        if head.position != start.plus(at as u64) || !body.is_some_and(is_intact) {
            break;
        }
        at += head.len() as usize;
        if head.is_last {
            at = at.next_multiple_of(BLOCK);
            if at == bytes.len() {
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::{FrameHead, FrameKind};
    use crate::position::LogPosition;

    #[test]
    fn layout_matches_version_1() {
        let head = FrameHead {
            kind: FrameKind::Ordering,
            is_last: true,
            overlap: 0,
            body_len: 5,
            body_crc: 6,
            epoch: 7,
            nonce: 8,
            position: LogPosition::new(9),
            write_start: LogPosition::new(10),
        };
        let bytes = head.encode();
        assert_eq!(&bytes[4..24], [2, 1, 0, 0, 5, 0, 0, 0, 6, 0, 0, 0, 7, 0, 0, 0, 8, 0, 0, 0]);
        assert_eq!((bytes[24], bytes[32]), (9, 10));
        assert_eq!(FrameHead::decode(&bytes), Some(head));
        let overlapping = FrameHead { overlap: 0x0102, ..head };
        assert_eq!(overlapping.encode()[6..8], [2, 1]);
        assert_eq!(FrameHead::decode(&overlapping.encode()), Some(overlapping));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(FrameHead::decode(&damaged), None);
        }
    }
}
