//! An in-memory state: the simplest [`View`] that effects can be applied to.

use crate::command::{Command, Order, Pattern, Range, Reply, Versioned};
use crate::command::{Context, Effect, Outcome, Stored, View, Walk, evaluate};
use crate::error::Fault;
use crate::key::{Key, Space, ValueType};
use bytes::Bytes;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// Keys and their versions in a map.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MapState {
    entries: BTreeMap<Vec<u8>, Versioned>,
}

impl MapState {
    /// Creates an empty state.
    pub fn new() -> MapState {
        MapState::default()
    }

    /// Returns all keys and their versions, including expired ones.
    pub fn entries(&self) -> &BTreeMap<Vec<u8>, Versioned> {
        &self.entries
    }

    /// Evaluates a command without applying its effects.
    pub fn evaluate(&self, command: &Command, context: Context) -> Outcome {
        match evaluate(command, self, context) {
            Ok(outcome) => outcome,
            Err(fault) => unreachable!("a map has no faults: {fault}"),
        }
    }

    /// Applies an effect of a command.
    ///
    /// # Panics
    /// Panics if the effect deletes a key that does not exist, which `evaluate` must never produce.
    pub fn apply(&mut self, effect: Effect, context: Context) {
        match effect {
            Effect::Put { key, value, expires_at_ms, .. } => {
                self.entries.insert(key.name.to_vec(), Versioned { value, revision: context.revision, expires_at_ms });
            }
            Effect::Delete { key } => {
                assert!(self.entries.remove(key.name.as_ref()).is_some(), "deleted a key that does not exist: {key:?}");
            }
            Effect::Flush => self.entries.clear(),
        }
    }

    /// Executes a command.
    pub fn execute(&mut self, command: &Command, context: Context) -> Reply {
        let outcome = self.evaluate(command, context);
        for effect in outcome.effects {
            self.apply(effect, context);
        }
        outcome.reply
    }
}

fn stored(version: &Versioned) -> Stored<'_> {
    Stored {
        value_type: ValueType::String,
        value: &version.value,
        revision: version.revision,
        expires_at_ms: version.expires_at_ms,
    }
}

impl View for MapState {
    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        Ok(self.entries.get(key.name).map(stored))
    }

    fn walk(
        &self,
        _: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        for (key, version) in order.arrange(self.entries.iter()).filter(|(key, _)| range.contains(key)) {
            if visit(key, stored(version)) == Walk::Stop {
                break;
            }
        }
        Ok(())
    }

    /// Scans in hash order; a cursor is the hash of the next key. Inserts and deletes do not change this order, as the
    /// scan guarantee requires.
    fn scan(
        &self,
        _: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault> {
        let mut hashed: Vec<(u64, &Vec<u8>, &Versioned)> =
            self.entries.iter().map(|(key, version)| (xxh3_64(key), key, version)).collect();
        hashed.sort_by_key(|(hash, ..)| *hash);
        let from = hashed.partition_point(|(hash, ..)| *hash < cursor);
        let mut last = None;
        for (visited, (hash, key, version)) in hashed[from..].iter().enumerate() {
            // Keys with the same hash stay in one step, because the cursor cannot distinguish them.
            if visited >= limit && last != Some(hash) {
                return Ok(*hash);
            }
            visit(key, stored(version));
            last = Some(hash);
        }
        Ok(0)
    }

    fn random_cursor(&self, seed: u64) -> u64 {
        seed
    }

    fn count(&self, _: Space) -> Result<u64, Fault> {
        Ok(self.entries.len() as u64)
    }
}

/// Runs a full scan with `limit` keys per step and returns the keys. `execute` may run other commands as well.
///
/// # Panics
/// Panics if a step's reply is not [`Reply::Scanned`], or if the scan has not ended after 10,000 steps.
pub fn scan_all(limit: u32, pattern: Option<Pattern>, mut execute: impl FnMut(&Command) -> Reply) -> Vec<Bytes> {
    let (mut all, mut next) = (Vec::new(), 0);
    for _ in 0..10_000 {
        let reply = execute(&Command::Scan { cursor: next, limit, pattern: pattern.clone() });
        let Reply::Scanned { keys, cursor } = reply else {
            panic!("expected a scan reply, got {reply:?}");
        };
        all.extend(keys);
        if cursor == 0 {
            return all;
        }
        next = cursor;
    }
    panic!("the scan does not end");
}
