//! The cost of commands that compute on values, where neither the command's size nor its reply's bounds the time.
//!
//! Work is a count, not a time, so every replica refuses the same commands. One unit takes well under a nanosecond.
//!
//! | Command | Units |
//! | --- | --- |
//! | Counting, finding or combining bits | 1 per byte of the range or the operands |
//! | Adding to a float | 32,768 if the stored number has 24 bytes or more |
//! | Bit fields | 256 per field |
//! | Longest common subsequence | The product of the lengths, each taken as at least 256 |

use super::{BitCommand, Command};

/// The most work that a command or a whole transaction may do, or the maximum value length if that is larger
/// ([`CommandError::TooMuchWork`](super::CommandError::TooMuchWork)).
pub const MAX_WORK: u64 = 1 << 28;

/// Returns the work of accessing this many bit fields.
pub(crate) fn of_fields(count: usize) -> u64 {
    256 * count as u64
}

/// Returns the work of parsing a stored float of this many bytes. Rounding many digits with a large exponent can take
/// tens of microseconds; shorter numbers are bounded by the number of commands.
pub(crate) fn of_float(len: usize) -> u64 {
    if len < 24 { 0 } else { 1 << 15 }
}

/// Returns the work of comparing values of these lengths. The minimum covers the table with a row for each of the 256
/// bytes, and the rounding of rows to words.
pub(crate) fn of_subsequence(lens: [usize; 2]) -> u64 {
    let [first, second] = lens.map(|len| len.max(256) as u64);
    first.saturating_mul(second)
}

impl Command {
    /// Estimates the command's work, up to [`MAX_WORK`]. The estimate also exceeds the bytes of any reply that is
    /// computed. `len_of` returns a key's current value length.
    pub fn work(&self, len_of: &impl Fn(&[u8]) -> usize) -> u64 {
        let work = match self {
            Command::Bits(BitCommand::Fields { fields, .. }) => of_fields(fields.len()),
            Command::Bits(command) => {
                command.read_keys().iter().map(|key| len_of(key) as u64).fold(0, u64::saturating_add)
            }
            Command::Subsequence(query) => of_subsequence(query.keys.each_ref().map(|key| len_of(key))),
            Command::Transaction(transaction) => transaction.commands.iter().map(|it| it.work(len_of)).sum(),
            _ => 0,
        };
        work.min(MAX_WORK)
    }
}
