//! Read access to the state, as evaluation needs it. A key's *version* is its record: its type, value, revision and
//! expiry. An expired key keeps its version until a *sweep* or a write removes it.

use super::tree::{FieldExpiry, Head, Loan};
use crate::command::ownership::Ownership;
use crate::command::range::{Order, Range};
use crate::command::reply::{CommandError, Entry, Versioned};
use crate::command::settings::EvaluationSettings;
use crate::command::sizes::HIGHEST_MAX_VALUE_LEN;
use crate::error::Fault;
use crate::key::{Key, Space, ValueType, record_len};
use crate::position::Revision;
use bytes::Bytes;
use std::sync::Arc;

/// A key's current version, borrowed from the state.
#[derive(Debug, Clone, Copy)]
pub struct Stored<'a> {
    /// The value's type.
    pub value_type: ValueType,
    /// The value.
    pub value: &'a [u8],
    /// The revision of the command that wrote it.
    pub revision: Revision,
    /// The expiry time in milliseconds since the Unix epoch, or 0 for none.
    pub expires_at_ms: u64,
}

impl<'a> Stored<'a> {
    /// Returns whether the version is unexpired at `now_ms`. A hash also expires with its last field.
    #[inline]
    pub fn is_visible_at(&self, now_ms: u64) -> bool {
        (self.expires_at_ms == 0 || self.expires_at_ms > now_ms) && !self.field_expiry().has_ended(now_ms)
    }

    /// Returns when its fields expire, if it is a hash.
    #[inline]
    pub fn field_expiry(&self) -> FieldExpiry {
        FieldExpiry::of(self.value_type, self.value)
    }

    /// Returns whether the key is unchanged since `revision` at `now_ms`. The expiry of a field is a change, although
    /// the key gets a new revision only when that field is swept.
    pub(in crate::command) fn has_revision(&self, revision: Revision, now_ms: u64) -> bool {
        self.revision == revision && !self.field_expiry().has_begun(now_ms)
    }

    /// Returns the version if its value has this type.
    ///
    /// # Errors
    /// [`CommandError::WrongType`] if it has another.
    #[inline]
    pub fn of_type(self, value_type: ValueType) -> Result<Self, CommandError> {
        if self.value_type == value_type { Ok(self) } else { Err(CommandError::WrongType(self.value_type.shown())) }
    }

    /// Like [`Stored::of_type`], for a string that is plain or chunked.
    #[inline]
    pub(in crate::command) fn of_string(self) -> Result<Self, CommandError> {
        if self.value_type == ValueType::ChunkedString { Ok(self) } else { self.of_type(ValueType::String) }
    }

    /// Returns the bytes of a string, even if it is chunked, or of a collection's head.
    #[inline]
    pub fn value_len(self) -> usize {
        match self.value_type {
            ValueType::ChunkedString => {
                Head::of(self).map_or(0, |head| head.data_len.min(HIGHEST_MAX_VALUE_LEN as u64) as usize)
            }
            _ => self.value.len(),
        }
    }

    /// Returns the bytes of a key with this version: those of its record, and of the entries in its nodes.
    pub fn size(self, key: &[u8]) -> u64 {
        let in_nodes = self.collection().filter(|head| head.tree.is_some()).map_or(0, |head| head.data_len);
        record_len(key.len(), self.value_len()).saturating_add(in_nodes)
    }

    /// Returns the head, unless this is a string of either form or is malformed.
    pub fn collection(self) -> Option<Head<'a>> {
        Head::of(self).filter(|_| self.value_type != ValueType::ChunkedString)
    }

    /// Returns the entry of a range read. It has the value only if that is wanted and a plain string. The size of a hash
    /// includes expired fields that have not been swept.
    pub fn to_entry(self, key: &[u8], with_value: bool) -> Entry {
        let size = self.collection().map_or(self.value_len() as u64, |head| head.elements);
        let value = if with_value && self.value_type == ValueType::String { self.value } else { &[] };
        let version = Stored { value, ..self }.to_versioned();
        Entry { key: Bytes::copy_from_slice(key), version, value_type: self.value_type.shown(), size }
    }

    /// Returns an owned copy.
    pub fn to_versioned(self) -> Versioned {
        Versioned {
            value: Bytes::copy_from_slice(self.value),
            revision: self.revision,
            expires_at_ms: self.expires_at_ms,
        }
    }
}

/// The bytes of the longest decimal integer, which is `i64::MIN`.
pub(in crate::command) const MAX_INTEGER_LEN: usize = 20;

/// Parses a decimal 64-bit integer, as Redis does: an optional minus, and no plus, spaces or leading zeros.
pub(in crate::command) fn parse_integer(text: &[u8]) -> Option<i64> {
    // Reject long values early, since they may be megabytes long.
    let is_canonical =
        text.len() <= MAX_INTEGER_LEN && matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    std::str::from_utf8(is_canonical.then_some(text)?).ok()?.parse().ok()
}

/// Tells a range iteration whether to continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Walk {
    /// Continue with the next entry.
    On,
    /// End the iteration.
    Stop,
}

/// Read access to single keys of the state. It includes expired keys, which evaluation hides. Its errors are faults.
pub trait View {
    /// Returns the state's settings.
    fn settings(&self) -> EvaluationSettings;

    /// Returns the state's ownership, if it is a shard's.
    fn shard(&self) -> Option<Arc<Ownership>>;

    /// Records that a command has looked for a key that has expired. This does not affect the state.
    fn note_expired(&self, _key: Key<'_>) {}

    /// Records that a command treats a field with this expiry time as absent. This does not affect the state.
    fn note_expired_field(&self, _expires_at_ms: u64) {}

    /// Returns a key's version, even if it has expired.
    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault>;

    /// Returns a key's resident tree, if the command may use that in place of its records.
    fn loan(&self, _key: Key<'_>) -> Option<&Loan<'_>> {
        None
    }

    /// Visits a key's version if it has one. Unlike [`View::stored`], this can reach nodes and anchors, which are
    /// outside the footprint.
    fn fetch(&self, key: Key<'_>, visit: &mut dyn FnMut(Stored<'_>)) -> Result<(), Fault> {
        self.stored(key).map(|stored| stored.into_iter().for_each(visit))
    }

    /// Returns whether a key has a version. It may be a node or an anchor.
    fn contains(&self, key: Key<'_>) -> Result<bool, Fault> {
        if key.space.is_database() {
            return Ok(self.stored(key)?.is_some());
        }
        let mut is_found = false;
        self.fetch(key, &mut |_| is_found = true).map(|()| is_found)
    }

    /// Returns the access to ranges, if the view has all keys and not only those that one command names.
    fn ranges(&self) -> Option<&dyn RangeView> {
        None
    }
}

/// Read access to all keys of the state.
pub trait RangeView {
    /// Visits the keys of a range of one space in `order`.
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault>;

    /// Like [`RangeView::walk`], in any order. A version need have its value only if that says when fields expire.
    fn walk_names(
        &self,
        space: Space,
        range: &Range,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault> {
        self.walk(space, range, Order::Ascending, visit)
    }

    /// Visits about `limit` keys of one space from `cursor`, in a stable, implementation-defined order, or fewer if it
    /// passes many records of other spaces or the keys are long. Returns the next cursor, or 0 at the end.
    ///
    /// A full scan, from cursor 0 back to 0, visits every key that exists throughout the scan.
    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault>;

    /// Maps a random number to a random cursor for [`RangeView::scan`]. If this can be nonzero, the cursors of a scan must
    /// ascend.
    fn random_cursor(&self, _seed: u64) -> u64 {
        0
    }

    /// Returns the number of keys in a space, including expired keys that have not been swept.
    fn count(&self, space: Space) -> Result<u64, Fault>;
}

/// Returns the access to ranges that a command on the whole keyspace has.
pub(in crate::command) fn all_keys(view: &dyn View) -> &dyn RangeView {
    view.ranges().expect("a command whose footprint is everything gets a view of everything")
}
