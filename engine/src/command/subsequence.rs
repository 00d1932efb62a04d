//! The query for the longest common subsequence of two values (`LCS`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Asks for the longest common subsequence of two values. A missing key is an empty value.
///
/// Among equally long ones, it is the one found by going back from the ends of both values: take equal bytes, otherwise
/// skip a byte of the second value unless that shortens the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubsequenceQuery {
    /// The keys of the two values.
    pub keys: [Bytes; 2],
    /// What to reply with.
    pub output: SubsequenceOutput,
}

/// The reply that a [`SubsequenceQuery`] asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubsequenceOutput {
    /// The subsequence: [`Reply::Bytes`](super::Reply::Bytes).
    Bytes,
    /// Its length in bytes: [`Reply::Integer`](super::Reply::Integer).
    Length,
    /// Its positions: [`Reply::Matches`](super::Reply::Matches).
    Matches {
        /// Matches of fewer bytes are left out.
        min_len: u64,
    },
}

/// A part of a common subsequence that is contiguous in both values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Match {
    /// Its byte offset in each value.
    pub starts: [usize; 2],
    /// Its length in bytes, at least 1.
    pub len: usize,
}
