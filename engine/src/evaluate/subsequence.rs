//! Finds the longest common subsequence of two values.
//!
//! Let `L(i, j)` be its length for the first `i` bytes of the first value and the first `j` of the second. Along a row
//! of that table, `L` rises by 0 or 1, so one bit holds a cell, and one addition computes 64 cells (Crochemore,
//! Iliopoulos, Pinzon and Reid, 2001). The largest table that the limit on work allows takes about 32 MiB.

use super::{Evaluation, Outcome, View};
use crate::command::{Match, Reply, SubsequenceOutput, SubsequenceQuery, work};
use crate::error::Fault;

pub(super) fn evaluate<V: View>(evaluation: &Evaluation<'_, V>, query: &SubsequenceQuery) -> Result<Outcome, Fault> {
    let (first, second) = (evaluation.value(&query.keys[0])?, evaluation.value(&query.keys[1])?);
    if let Err(error) = evaluation.budget.spend(work::of_subsequence([first.len(), second.len()])) {
        return Ok(Outcome::fail(error));
    }
    let mut matches = matches(first, second);
    let len = matches.iter().map(|it| it.len).sum();
    Ok(Outcome::read(match query.output {
        SubsequenceOutput::Bytes => {
            Reply::Bytes(matches.iter().rev().flat_map(|it| &first[it.starts[0]..][..it.len]).copied().collect())
        }
        SubsequenceOutput::Length => Reply::Integer(len as i64),
        SubsequenceOutput::Matches { min_len } => {
            matches.retain(|it| it.len as u64 >= min_len);
            matches.shrink_to_fit();
            Reply::Matches { matches, len }
        }
    }))
}

/// Returns the parts of the subsequence, the last one first.
fn matches(first: &[u8], second: &[u8]) -> Vec<Match> {
    let words = second.len().div_ceil(64);
    let table = table(first, second, words);
    let mut matches: Vec<Match> = Vec::new();
    let (mut i, mut j) = (first.len(), second.len());
    while i > 0 && j > 0 {
        if first[i - 1] == second[j - 1] {
            let starts = [i - 1, j - 1];
            match matches.last_mut() {
                Some(last) if last.starts == [i, j] => *last = Match { starts, len: last.len + 1 },
                _ => matches.push(Match { starts, len: 1 }),
            }
            [i, j] = starts;
        } else if table[i * words + (j - 1) / 64] & (1 << ((j - 1) % 64)) == 0 {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    matches
}

/// Returns the rows from 0 to `first.len()`, each of `words` words. Bit `j` of row `i` is set if `L(i, j + 1)` equals
/// `L(i, j)`.
fn table(first: &[u8], second: &[u8], words: usize) -> Vec<u64> {
    // For each byte, the positions at which `second` has it.
    let mut positions = vec![0_u64; 256 * words];
    for (j, byte) in second.iter().enumerate() {
        positions[usize::from(*byte) * words + j / 64] |= 1 << (j % 64);
    }
    let mut table = vec![u64::MAX; (first.len() + 1) * words];
    for (i, byte) in first.iter().enumerate() {
        let (above, row) = table[i * words..][..2 * words].split_at_mut(words);
        let mut carry = 0;
        for ((word, above), equal) in row.iter_mut().zip(&*above).zip(&positions[usize::from(*byte) * words..]) {
            let sum = u128::from(*above) + u128::from(above & equal) + carry;
            *word = sum as u64 | (above & !equal);
            carry = sum >> 64;
        }
    }
    table
}
