//! Read access to the state, as evaluation needs it.

use super::{CommandError, Order, Range, Versioned};
use crate::error::Fault;
use crate::key::{Key, Space, ValueType};
use crate::position::Revision;
use bytes::Bytes;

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

impl Stored<'_> {
    /// Returns whether the version is unexpired at `now_ms`.
    pub fn is_visible_at(&self, now_ms: u64) -> bool {
        self.expires_at_ms == 0 || self.expires_at_ms > now_ms
    }

    /// Returns the version if its value has this type.
    ///
    /// # Errors
    /// [`CommandError::WrongType`] if it has another.
    #[inline]
    pub fn of_type(self, value_type: ValueType) -> Result<Self, CommandError> {
        if self.value_type == value_type { Ok(self) } else { Err(CommandError::WrongType) }
    }

    /// Parses the value as a decimal 64-bit integer, as Redis does: an optional minus, and no plus, spaces or leading
    /// zeros.
    pub(super) fn to_integer(self) -> Option<i64> {
        // `i64::MIN` has 20 characters. Reject longer values early, since they may be megabytes long.
        let text = Some(self.value).filter(|text| text.len() <= 20)?;
        let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
        // The round trip rejects "+1", "-0" and "007".
        (number.to_string().as_bytes() == text).then_some(number)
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

/// Tells a range iteration whether to continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Walk {
    /// Continue with the next entry.
    On,
    /// End the iteration.
    Stop,
}

/// Read access to the state. A view includes expired keys; evaluation hides them. Its errors are storage faults.
pub trait View {
    /// Returns a key's version, even if it has expired.
    fn stored(&self, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault>;

    /// Visits the keys of a range of one space in `order`.
    fn walk(
        &self,
        space: Space,
        range: &Range,
        order: Order,
        visit: &mut dyn FnMut(&[u8], Stored<'_>) -> Walk,
    ) -> Result<(), Fault>;

    /// Visits about `limit` keys of one space from `cursor`, in a stable, implementation-defined order, or fewer if it
    /// passes many records of other spaces. Returns the next cursor, or 0 at the end.
    ///
    /// A full scan, from cursor 0 back to 0, visits every key that exists throughout the scan.
    fn scan(
        &self,
        space: Space,
        cursor: u64,
        limit: usize,
        visit: &mut dyn FnMut(&[u8], Stored<'_>),
    ) -> Result<u64, Fault>;

    /// Maps a random number to a random cursor for [`View::scan`]. If this can be nonzero, the cursors of a scan must
    /// ascend.
    fn random_cursor(&self, _seed: u64) -> u64 {
        0
    }

    /// Returns the number of keys in a space, including expired keys that have not been swept.
    fn count(&self, space: Space) -> Result<u64, Fault>;
}
