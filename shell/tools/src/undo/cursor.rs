//! Reads the keys of one database in order, from all shards of a pinned state. It can skip ahead.

use crate::dump::Value;
use crate::export::ExportError;
use crate::export::source::{Row, Source, Stored};
use skink_commands::key::{Space, ValueType};
use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

/// The position in one shard.
#[derive(Default)]
struct Position {
    rows: VecDeque<Row>,
    /// The last key that has been fetched.
    after: Option<Vec<u8>>,
    is_finished: bool,
}

pub struct Cursor<'s> {
    source: &'s mut Source,
    database: Space,
    shards: Vec<Position>,
}

/// A key as one state has it.
pub struct Version {
    shard: usize,
    pub row: Row,
}

impl<'s> Cursor<'s> {
    pub fn new(source: &'s mut Source, database: Space) -> Cursor<'s> {
        let shards = (0..source.shard_count()).map(|_| Position::default()).collect();
        Cursor { source, database, shards }
    }

    /// Skips the keys before `first`, and returns the next one.
    pub fn seek(&mut self, first: &[u8]) -> Result<Option<&[u8]>, ExportError> {
        for (shard, position) in self.shards.iter_mut().enumerate() {
            loop {
                while position.rows.pop_front_if(|row| row.key[..] < *first).is_some() {}
                if !position.rows.is_empty() || position.is_finished {
                    break;
                }
                let after = position.after.take().max(shortly_before(first));
                position.rows = self.source.page(shard, self.database, after.as_deref())?.into();
                position.after = position.rows.back().map(|row| row.key.clone());
                position.is_finished = position.rows.is_empty();
            }
        }
        Ok(self.shards.iter().filter_map(|position| Some(&position.rows.front()?.key[..])).min())
    }

    /// Takes a key if it is the one that `seek` has just returned.
    pub fn take(&mut self, key: &[u8]) -> Option<Version> {
        // The points of two shards can both have a slot that has moved between them.
        let take = |(shard, position): (usize, &mut Position)| {
            position.rows.pop_front_if(|row| row.key == key).map(|row| Version { shard, row })
        };
        self.shards.iter_mut().enumerate().filter_map(take).reduce(|first, _| first)
    }

    /// Passes on a version's value: a string as it is, and a collection in parts.
    pub fn read(
        &mut self,
        Version { shard, row }: &Version,
        write: &mut dyn FnMut(Value) -> Result<(), ExportError>,
    ) -> Result<(), ExportError> {
        self.source.read_value((*shard, self.database), &row.key, row.value.clone(), write)
    }

    /// Returns a hash of a collection. Only the order of a list's elements matters, since other orders follow from them
    /// or from how they are stored.
    fn digest(&mut self, version: &Version, hasher: &RandomState) -> Result<u64, ExportError> {
        let (mut sum, mut index) = (0_u64, 0_u64);
        self.read(version, &mut |value| {
            let Value::Part(part) = value else { return Ok(()) };
            for element in &part.elements {
                index += u64::from(part.value_type == ValueType::List);
                sum = sum.wrapping_add(hasher.hash_one((index, element)));
            }
            Ok(())
        })?;
        Ok(sum)
    }
}

/// Returns whether two versions have the same value and expiry, as they have after an undo.
pub fn are_equal(a: (&mut Cursor<'_>, &Version), b: (&mut Cursor<'_>, &Version)) -> Result<bool, ExportError> {
    let ((a_cursor, a), (b_cursor, b), hasher) = (a, b, RandomState::new());
    Ok(match (&a.row.value, &b.row.value) {
        _ if a.row.expires_at_ms != b.row.expires_at_ms => false,
        (Stored::String(a), Stored::String(b)) => a == b,
        (Stored::Collection(one, _), Stored::Collection(other, _)) => {
            (one.value_type, one.size) == (other.value_type, other.size)
                && (a.row.revision == b.row.revision || a_cursor.digest(a, &hasher)? == b_cursor.digest(b, &hasher)?)
        }
        _ => false,
    })
}

/// Returns a key before this one with few others in between, unless it is the first possible key.
fn shortly_before(key: &[u8]) -> Option<Vec<u8>> {
    let (last, start) = key.split_last()?;
    Some([start, last.checked_sub(1).map(|byte| [byte, 0xff]).as_slice().as_flattened()].concat())
}
