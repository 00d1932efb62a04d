//! Commands that treat a value as an array of bits. Bit 0 is the most significant bit of the first byte, and a missing
//! key is an empty array.

use super::Access;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// An operation on the bits of values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitCommand {
    /// Reads and writes integers at bit offsets (`BITFIELD`, `GETBIT`, `SETBIT`). Replies with
    /// [`Reply::Integers`](super::Reply::Integers), one per field.
    ///
    /// The value is first padded with zeros to hold every field that may be written. The key keeps its expiry, and its
    /// revision too unless the value grew or a field changed.
    Fields {
        /// The key.
        key: Bytes,
        /// The fields, which are processed in order and may overlap.
        fields: Vec<Field>,
    },
    /// Counts the ones in a range (`BITCOUNT`).
    Count {
        /// The key.
        key: Bytes,
        /// The range.
        range: BitRange,
    },
    /// Replies with the offset of the first such bit in a range, or -1 (`BITPOS`). Zeros follow a range without an end,
    /// and fill a missing key whatever the range.
    Find {
        /// The key.
        key: Bytes,
        /// The bit to look for.
        bit: bool,
        /// The range.
        range: BitRange,
    },
    /// Combines values, padded with zeros to the longest (`BITOP`). Replies with the result's length in bytes.
    Combine {
        /// How to combine them.
        operator: BitOperator,
        /// The key that receives the result, without an expiry. An empty result deletes it.
        destination: Bytes,
        /// The keys of the operands.
        sources: Vec<Bytes>,
    },
}

/// A range of a value. Both positions are inclusive, and negative ones count from the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BitRange {
    /// The first position.
    pub start: i64,
    /// The last position, or `None` for the end of the value.
    pub end: Option<i64>,
    /// What the positions count.
    pub unit: BitUnit,
}

impl BitRange {
    /// The whole value.
    pub const ALL: BitRange = BitRange { start: 0, end: None, unit: BitUnit::Byte };

    /// Returns whether both positions count from the end and are in the wrong order. [`BitCommand::Count`] then counts
    /// nothing, even if both would be clamped to the first position.
    pub fn is_inverted_from_end(&self) -> bool {
        self.end.is_some_and(|end| end < self.start && self.start < 0)
    }
}

/// The unit of the positions in a [`BitRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitUnit {
    /// Bytes.
    Byte,
    /// Bits.
    Bit,
}

/// The operator of [`BitCommand::Combine`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BitOperator {
    /// Sets the bits that all operands have.
    And,
    /// Sets the bits that any operand has.
    Or,
    /// Sets the bits that an odd number of operands have.
    Xor,
    /// Sets the bits that no operand has.
    Not,
}

/// An access to one integer within a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// The integer's type.
    pub encoding: FieldEncoding,
    /// The offset of its most significant bit.
    pub offset: u32,
    /// What to do with it.
    pub action: FieldAction,
}

/// The type of a [`Field`]: 1 to 64 bits in two's complement, or 1 to 63 bits without a sign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(bool, u8)")]
pub struct FieldEncoding {
    is_signed: bool,
    width: u8,
}

impl FieldEncoding {
    /// A single bit.
    pub const BIT: FieldEncoding = FieldEncoding { is_signed: false, width: 1 };

    /// Creates a type of `width` bits. Returns `None` if the width is 0 or its values do not fit an `i64`.
    pub fn new(is_signed: bool, width: u8) -> Option<FieldEncoding> {
        (1..=63 + u8::from(is_signed)).contains(&width).then_some(FieldEncoding { is_signed, width })
    }

    /// Returns whether the type has negative values.
    pub fn is_signed(self) -> bool {
        self.is_signed
    }

    /// Returns the number of bits.
    pub fn width(self) -> u32 {
        self.width.into()
    }
}

impl TryFrom<(bool, u8)> for FieldEncoding {
    type Error = &'static str;

    fn try_from((is_signed, width): (bool, u8)) -> Result<FieldEncoding, &'static str> {
        FieldEncoding::new(is_signed, width).ok_or("invalid width of a bit field")
    }
}

/// What happens to a [`Field`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldAction {
    /// Replies with the integer.
    Get,
    /// Replaces the integer and replies with the old one. An unsigned field takes the number as a `u64`.
    Set(i64, Overflow),
    /// Adds to the integer and replies with the new one.
    Increment(i64, Overflow),
}

/// What a write does if the number does not fit its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Overflow {
    /// Keeps the low bits.
    Wrap,
    /// Writes the nearest number that fits.
    Saturate,
    /// Leaves the field unchanged, and replies with `None`.
    Fail,
}

impl Field {
    /// Returns the bytes that a value needs for all writes among `fields`, which is 0 if there is no write.
    pub(crate) fn written_len(fields: &[Field]) -> u64 {
        let writes = fields.iter().filter(|field| field.action != FieldAction::Get);
        writes.map(|field| (u64::from(field.offset) + u64::from(field.encoding.width)).div_ceil(8)).max().unwrap_or(0)
    }
}

impl BitCommand {
    /// Returns the key that the command may write.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            BitCommand::Fields { key, fields } => (Field::written_len(fields) > 0).then_some(key),
            BitCommand::Count { .. } | BitCommand::Find { .. } => None,
            BitCommand::Combine { destination, .. } => Some(destination),
        }
    }

    /// Returns the keys whose values the command reads.
    pub fn read_keys(&self) -> &[Bytes] {
        match self {
            BitCommand::Fields { key, .. } | BitCommand::Count { key, .. } | BitCommand::Find { key, .. } => {
                std::slice::from_ref(key)
            }
            BitCommand::Combine { sources, .. } => sources,
        }
    }

    pub(super) fn footprint<'a>(&'a self, visit: &mut dyn FnMut(&'a Bytes, Access)) {
        match (self, self.written_key()) {
            (BitCommand::Fields { .. }, Some(key)) => visit(key, Access::Write),
            (_, written) => {
                written.into_iter().for_each(|key| visit(key, Access::Write));
                self.read_keys().iter().for_each(|key| visit(key, Access::Read));
            }
        }
    }

    /// Returns the part of [`Command::size`](super::Command::size) that varies. A field takes up to 19 bytes.
    pub(super) fn size(&self) -> usize {
        self.read_keys().iter().map(|key| key.len() + 12).sum::<usize>()
            + match self {
                BitCommand::Fields { fields, .. } => 20 * fields.len(),
                BitCommand::Count { .. } | BitCommand::Find { .. } => 0,
                BitCommand::Combine { destination, .. } => destination.len(),
            }
    }

    /// Returns the length of the value that the command may write. `len_of` returns a key's current value length.
    pub(super) fn written_len(&self, len_of: &impl Fn(&[u8]) -> usize) -> u64 {
        let longest = || self.read_keys().iter().map(|key| len_of(key) as u64).max().unwrap_or(0);
        match self {
            _ if self.written_key().is_none() => 0,
            BitCommand::Fields { fields, .. } => Field::written_len(fields).max(longest()),
            _ => longest(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FieldEncoding;

    #[test]
    fn decoding_rejects_invalid_widths() {
        for (bytes, is_valid) in [([0, 0], false), ([0, 63], true), ([0, 64], false), ([1, 64], true), ([1, 65], false)]
        {
            let decoded = postcard::from_bytes::<FieldEncoding>(&bytes).ok();
            assert_eq!(decoded.map(|it| postcard::to_stdvec(&it).unwrap()), is_valid.then(|| bytes.to_vec()));
        }
    }
}
