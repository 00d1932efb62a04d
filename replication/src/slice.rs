//! Liveness slicing: which old commands leave no trace in the state behind the last of them (`docs/decisions/0035-slicing.md`).
//!
//! ```text
//! oldest                                              newest
//! SET a    INCR a    SET b    INCR b    SET a    <--  looked at from here
//! dead     dead      live     live      live          a is written over before anything needs it; b is read
//! ```
//!
//! A command is *dead* if every key that it may write is written over later, with no live command in between that touches that key.
//! Keys are compared whole: digests collide.

use crate::header::KeyDigests;
use hashbrown::HashTable;
use rustc_hash::FxHashSet;
use skink_engine::command::{Access, Command, Footprint};
use skink_engine::evaluate::{Context, overwritten_keys};
use skink_engine::key::KeyHash;

/// Keys that are remembered, and their bytes, at most. What is written over beyond that counts as live.
const MAX_KEYS: usize = 1 << 19;
const MAX_KEY_BYTES: usize = 32 << 20;
/// Digests, about, of which it is counted how often they come.
const SAMPLE: usize = 4096;

/// Whether batches with these keys touch each of them so many times on average, about. Only then can many of their commands be dead.
pub(crate) fn repeat<'a>(batches: impl Iterator<Item = &'a KeyDigests> + Clone, times: usize) -> bool {
    let all: usize = batches.clone().map(KeyDigests::len).sum();
    let one_in = (all / SAMPLE).next_power_of_two();
    let sample = batches.flat_map(KeyDigests::iter).filter(|digest| (*digest as usize).is_multiple_of(one_in));
    let different = sample.collect::<FxHashSet<u32>>().len() * one_in;
    all > 0 && different * times <= all
}

/// A key in [`Slicer::bytes`].
struct Overwritten {
    start: u32,
    len: u16,
    /// Its digest, so that the table grows without a look at keys.
    hash: u32,
}

/// Goes through commands from the newest to the oldest.
pub(crate) struct Slicer {
    /// The keys whose present versions nothing needs, at the place that it has come to.
    overwritten: HashTable<Overwritten>,
    bytes: Vec<u8>,
    /// Of the keys' hashes.
    seed: u64,
}

impl Slicer {
    /// One that has seen nothing, for keys that are hashed with this seed.
    pub(crate) fn new(seed: u64) -> Slicer {
        Slicer { overwritten: HashTable::new(), bytes: Vec::new(), seed }
    }

    /// Whether the command before those that it has seen is live. `context` is that in which it is executed.
    pub(crate) fn is_live(&mut self, command: &Command, context: Context) -> bool {
        let mut is_live = false;
        let footprint = command.footprint(&mut |key, access| {
            is_live |= access == Access::Write && !self.is_overwritten(key);
        });
        if footprint == Footprint::Everything && !command.is_read_only() {
            self.overwritten.clear();
            self.bytes.clear();
            return true;
        }
        if is_live {
            match overwritten_keys(command, context) {
                Some(keys) => keys.for_each(|key| self.overwrite(&key)),
                None => drop(command.footprint(&mut |key, _| self.need(key))),
            }
        }
        is_live
    }

    fn hash(&self, key: &[u8]) -> u32 {
        KeyHash::of(key, self.seed).digest()
    }

    fn is_overwritten(&self, key: &[u8]) -> bool {
        self.overwritten.find(spread(self.hash(key)), |it| it.key(&self.bytes) == key).is_some()
    }

    fn overwrite(&mut self, key: &[u8]) {
        let has_room = self.overwritten.len() < MAX_KEYS && self.bytes.len() < MAX_KEY_BYTES;
        if let (true, Ok(len)) = (has_room && !self.is_overwritten(key), u16::try_from(key.len())) {
            let new = Overwritten { start: self.bytes.len() as u32, len, hash: self.hash(key) };
            self.bytes.extend_from_slice(key);
            self.overwritten.insert_unique(spread(new.hash), new, |it| spread(it.hash));
        }
    }

    fn need(&mut self, key: &[u8]) {
        let hash = spread(self.hash(key));
        if let Ok(entry) = self.overwritten.find_entry(hash, |it| it.key(&self.bytes) == key) {
            entry.remove();
        }
    }
}

impl Overwritten {
    fn key<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        &bytes[self.start as usize..][..usize::from(self.len)]
    }
}

/// The table takes a place from the low bits, and a tag from the high ones.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

#[cfg(test)]
mod tests {
    use super::{Access, Command, Context, KeyDigests, KeyHash, MAX_KEYS, Slicer, repeat};
    use proptest::prelude::*;
    use skink_engine::command::{Put, PutMode};
    use skink_engine::position::Revision;
    use skink_engine::testing::model::Model;
    use skink_engine::testing::strategies::{history, key, value};
    use std::collections::HashMap;

    const CONTEXT: Context = Context { revision: Revision::ZERO, now_ms: 1, max_value_len: 4 };

    fn set(key: &str, value: &'static str) -> Command {
        Command::Put(Put::new(PutMode::Upsert, key.to_owned(), value))
    }

    fn live(commands: &[Command]) -> Vec<bool> {
        let mut slicer = Slicer::new(1);
        let mut live: Vec<bool> = commands.iter().rev().map(|command| slicer.is_live(command, CONTEXT)).collect();
        live.reverse();
        live
    }

    #[test]
    fn what_is_written_over_is_dead_unless_something_live_has_read_it() {
        let increment = |key: &'static str| Command::Increment { key: key.into(), by: 1 };
        let commands = [set("a", "1"), increment("a"), set("b", "1"), increment("b"), set("a", "2"), Command::Count];
        assert_eq!(live(&commands), [false, false, true, true, true, false]);
    }

    #[test]
    fn a_write_that_fails_writes_over_nothing() {
        assert_eq!(live(&[set("a", "1"), set("a", "too long")]), [true, true]);
    }

    #[test]
    fn keys_with_one_digest_do_not_write_over_each_other() {
        let mut seen = HashMap::new();
        let twins = (0_u32..)
            .map(|number| number.to_string())
            .find_map(|key| Some([seen.insert(KeyHash::of(key.as_bytes(), 1).digest(), key.clone())?, key]));
        assert_eq!(live(&twins.unwrap().map(|key| set(&key, "1"))), [true, true]);
    }

    #[test]
    fn keys_beyond_the_bound_count_as_live() {
        let mut slicer = Slicer::new(1);
        let mut is_live = |number: usize| slicer.is_live(&set(&number.to_string(), "1"), CONTEXT);
        assert!((0..=MAX_KEYS).all(&mut is_live));
        assert_eq!([is_live(MAX_KEYS - 1), is_live(MAX_KEYS)], [false, true]);
    }

    #[test]
    fn headers_tell_whether_keys_come_again_and_again() {
        for batches in [40, 20_000] {
            let come_again = |keys: u32| {
                let digest = |number: u32| ((number % keys).wrapping_mul(0x9e37_79b1), Access::Write);
                let all: Vec<_> = (0..batches).map(|at| KeyDigests::new((50 * at..50 * at + 50).map(digest))).collect();
                repeat(all.iter(), 4)
            };
            assert_eq!([come_again(10 * batches), come_again(25 * batches)], [true, false]);
        }
        assert!(!repeat([].iter(), 4));
    }

    proptest! {
        /// Any commands, among so many plain puts that much is dead.
        #[test]
        fn live_commands_alone_leave_the_same_state(
            mut steps in history(1..=120),
            puts in prop::collection::vec(prop::option::of((key(), value())), 120),
        ) {
            for (step, (key, value)) in steps.iter_mut().zip(puts).filter_map(|(step, put)| Some((step, put?))) {
                step.command = Command::Put(Put::new(PutMode::Upsert, key, value));
            }
            let mut slicer = Slicer::new(1);
            let live: Vec<_> = steps.iter().rev().filter(|step| slicer.is_live(&step.command, step.context)).collect();
            let (mut whole, mut sliced) = (Model::new(), Model::new());
            steps.iter().for_each(|step| drop(whole.execute(&step.command, step.context)));
            live.iter().rev().for_each(|step| drop(sliced.execute(&step.command, step.context)));
            prop_assert_eq!(whole.entries(), sliced.entries());
        }
    }
}
