//! Reads one database of a pinned cut as a client would see it, and counts the bytes.

use crate::redis::{self, Request};
use bytes::Bytes;
use skink_engine::command::{Item, Order, Range, ReadTime, Reply, Stored, View, Walk};
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::slot::Slot;
use skink_engine::key::{Key, Space, ValueType};

/// The most bytes that one `SHOW QUEUES` reads, apart from its last read. Clients choose the sizes of jobs and names.
const MAX_BYTES: usize = 256 << 20;
/// What each key or element adds to those bytes, so that there are at most a million.
const OVERHEAD: usize = 256;

pub(super) struct Reader<'a> {
    cut: &'a PinnedCut,
    pub(super) now_ms: u64,
    pub(super) database: Space,
    bytes: usize,
}

impl Reader<'_> {
    /// Evaluates expiry at `now_ms`.
    pub(super) fn new(cut: &PinnedCut, now_ms: u64) -> Reader<'_> {
        Reader { cut, now_ms, database: Space::DEFAULT, bytes: 0 }
    }

    /// Returns whether it has read too much. It then finds no more keys or elements.
    pub(super) fn is_exhausted(&self) -> bool {
        self.bytes > MAX_BYTES
    }

    /// Returns the number of elements, which is 0 for a key of another type, or `None` for a key of another shard.
    pub(super) fn size(&self, key: &[u8], value_type: ValueType) -> Result<Option<u64>, Fault> {
        let ownership = self.cut.ownership();
        if ownership.is_shard() && !ownership.owns(Slot::of(key)) {
            return Ok(None);
        }
        let is_counted = |stored: &Stored<'_>| stored.value_type == value_type && stored.is_visible_at(self.now_ms);
        let stored = self.cut.stored(Key::new(self.database, key))?.filter(is_counted);
        Ok(Some(stored.map_or(0, |stored| stored.to_entry(&[], false).size)))
    }

    /// Returns the first keys of a range. They may have expired, or belong to another shard.
    pub(super) fn keys(&mut self, range: &Range, limit: usize) -> Result<Vec<Bytes>, Fault> {
        let mut keys = Vec::new();
        if !self.is_exhausted() {
            self.cut.walk(self.database, range, Order::Ascending, &mut |key, _| {
                keys.push(Bytes::copy_from_slice(key));
                self.bytes += key.len() + OVERHEAD;
                if keys.len() < limit { Walk::On } else { Walk::Stop }
            })?;
        }
        Ok(keys)
    }

    /// Returns the strings and scores in the reply to a read-only Redis command, and none if the command fails.
    pub(super) fn call(&mut self, words: &[&[u8]]) -> Result<Vec<Bytes>, Fault> {
        let mut strings = Vec::new();
        if !self.is_exhausted()
            && let Ok(Request::Execute { mut command, .. }) =
                redis::parse(words.iter().copied().map(Bytes::copy_from_slice).collect())
        {
            command.database = self.database;
            let reply = self.cut.read_local(&command, ReadTime::at(self.now_ms))?;
            flatten(reply.expect("no expiry is uncertain at a settled time"), &mut strings);
        }
        self.bytes += OVERHEAD + strings.iter().map(|string| string.len() + OVERHEAD).sum::<usize>();
        Ok(strings)
    }

    /// Returns all members of a set, or about `limit` if it has more.
    pub(super) fn members(&mut self, set: &[u8], limit: usize) -> Result<Vec<Bytes>, Fault> {
        let (mut members, mut cursor) = (Vec::new(), Bytes::from("0"));
        loop {
            let mut reply = self.call(&[b"SSCAN", set, &cursor, b"COUNT", b"100"])?.into_iter();
            cursor = reply.next().unwrap_or("0".into());
            members.extend(reply);
            if cursor == "0" || members.len() >= limit {
                return Ok(members);
            }
        }
    }
}

fn flatten(reply: Reply, strings: &mut Vec<Bytes>) {
    match reply {
        Reply::Bytes(bytes) => strings.push(bytes),
        Reply::Array(replies) => replies.into_iter().for_each(|reply| flatten(reply, strings)),
        Reply::Sequence(sequence) => strings.extend(sequence.items().filter_map(|item| match item {
            Item::Bytes(bytes) | Item::Decimal(bytes) => Some(Bytes::copy_from_slice(bytes)),
            Item::Double(score) => Some(score.to_string().into()),
            _ => None,
        })),
        _ => {}
    }
}
