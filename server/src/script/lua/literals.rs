//! Static copies of the short string literals of scripts.
//!
//! Most arguments of a script's commands are literals: the names of commands, options and fields. With a static copy,
//! such an argument needs no buffer and no atomic reference count.
//!
//! The table has a fixed size, and each slot keeps the first literal that hashes to it. Other arguments are copied.

use bytes::Bytes;
use rustc_hash::FxHasher;
use std::hash::Hasher;
use std::sync::OnceLock;

const MAX_LEN: usize = 24;
/// A job queue library has a few hundred literals, so about one in twenty finds its slot taken.
const SLOTS: usize = 4096;

static LITERALS: [OnceLock<Box<[u8]>>; SLOTS] = [const { OnceLock::new() }; SLOTS];

/// Keeps a copy of a literal, if it is short and its slot is free.
pub(super) fn add(literal: &[u8]) {
    if let Some(slot) = slot(literal) {
        slot.get_or_init(|| literal.into());
    }
}

/// Returns the static copy of `bytes`, if there is one.
#[inline]
pub(super) fn find(bytes: &[u8]) -> Option<Bytes> {
    slot(bytes)?.get().filter(|literal| ***literal == *bytes).map(|literal| Bytes::from_static(literal))
}

#[inline]
fn slot(bytes: &[u8]) -> Option<&'static OnceLock<Box<[u8]>>> {
    (bytes.len() <= MAX_LEN).then(|| {
        let mut hasher = FxHasher::default();
        hasher.write(bytes);
        &LITERALS[hasher.finish() as usize % SLOTS]
    })
}

#[cfg(test)]
mod tests {
    use super::{SLOTS, add, find};

    #[test]
    fn a_full_table_returns_only_equal_literals() {
        let literals: Vec<_> = (0..4 * SLOTS).map(|number| number.to_string()).collect();
        literals.iter().for_each(|literal| add(literal.as_bytes()));
        let found = literals.iter().filter_map(|literal| Some((literal, find(literal.as_bytes())?)));
        assert!((1..=SLOTS).contains(&found.inspect(|(literal, copy)| assert_eq!(copy, *literal)).count()));
    }
}
