//! A hash of everything observable in a run, to show that a refactoring changes no behaviour.
//!
//! It covers the time of every event, the bytes on the wire, disk writes and syncs, the kinds of replies and the state
//! digests. It covers no identifier and no message text, so renaming, moving and rewording leave it unchanged.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

/// The running hash. Values are comparable between builds made with the same Rust toolchain.
#[derive(Default)]
pub struct TraceHash(DefaultHasher);

impl TraceHash {
    pub fn add(&mut self, value: impl Hash) {
        value.hash(&mut self.0);
    }

    pub fn finish(&self) -> u64 {
        self.0.finish()
    }
}

/// Writes the hashes of these seeds to a new baseline file, or compares them with an existing one.
///
/// # Panics
/// A hash differs from the baseline.
pub fn record_or_compare(baseline: &Path, hashes: impl Iterator<Item = (u64, u64)>) {
    let mut lines = String::new();
    hashes.for_each(|(seed, hash)| writeln!(lines, "{seed} {hash:016x}").unwrap());
    if !baseline.exists() {
        std::fs::write(baseline, lines).unwrap();
        return println!("recorded {}", baseline.display());
    }
    let recorded = std::fs::read_to_string(baseline).unwrap();
    let changed: Vec<&str> = lines.lines().filter(|line| !recorded.lines().any(|old| old == *line)).collect();
    assert!(changed.is_empty(), "these seeds differ from {}: {changed:#?}", baseline.display());
    println!("all hashes match {}", baseline.display());
}
