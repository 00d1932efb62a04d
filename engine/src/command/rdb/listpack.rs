//! Listpacks: the strings into which Redis packs the elements of small collections, and the nodes of lists and streams.
//!
//! A listpack has its length (4 bytes), the number of its items (2 bytes), the items, and 0xFF. Each item is followed by
//! its own length, for reading backwards. All numbers are little-endian.
//!
//! | first byte | item |
//! | --- | --- |
//! | `0xxxxxxx` | an integer of 7 bits |
//! | `10xxxxxx` | a string with a length of 6 bits |
//! | `110xxxxx` | a signed integer of 13 bits |
//! | `1110xxxx` | a string with a length of 12 bits |
//! | `0xF0` | a string with a length of 4 bytes |
//! | `0xF1` to `0xF4` | a signed integer of 2, 3, 4 or 8 bytes |

use super::RdbError::{self, Corrupt};
use std::borrow::Cow;

const HEADER_LEN: usize = 6;
const END: u8 = 0xff;
const INVALID: RdbError = Corrupt("a listpack is invalid");

enum Item<'a> {
    Integer(i64),
    String(&'a [u8]),
}

/// The items of a listpack that have not been read.
pub(super) struct Listpack<'a>(&'a [u8]);

/// Returns the bytes in which the length of an item is repeated behind it.
fn trailer_len(item_len: usize) -> usize {
    1 + [128, 16_383, 2_097_151, 268_435_455].into_iter().filter(|bound| item_len >= *bound).count()
}

impl<'a> Listpack<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Result<Listpack<'a>, RdbError> {
        match bytes {
            [a, b, c, d, _, _, items @ .., END] if u32::from_le_bytes([*a, *b, *c, *d]) as usize == bytes.len() => {
                Ok(Listpack(items))
            }
            _ => Err(INVALID),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads an item as a string.
    pub(super) fn text(&mut self) -> Result<Cow<'a, [u8]>, RdbError> {
        Ok(match self.item().ok_or(INVALID)? {
            Item::Integer(number) => number.to_string().into_bytes().into(),
            Item::String(bytes) => bytes.into(),
        })
    }

    /// Reads an item that must be an integer.
    pub(super) fn integer(&mut self) -> Result<i64, RdbError> {
        if let Some(Item::Integer(number)) = self.item() { Ok(number) } else { Err(INVALID) }
    }

    fn item(&mut self) -> Option<Item<'a>> {
        let (before, first) = (self.0.len(), *self.0.split_off_first()?);
        let item = match first {
            ..0x80 => Item::Integer(first.into()),
            0x80..0xc0 => Item::String(self.0.split_off(..usize::from(first & 0x3f))?),
            0xc0..0xe0 => Item::Integer((i16::from_be_bytes([first, *self.0.split_off_first()?]) << 3 >> 3).into()),
            0xe0..0xf0 => {
                let len = u16::from_be_bytes([first & 0x0f, *self.0.split_off_first()?]);
                Item::String(self.0.split_off(..usize::from(len))?)
            }
            0xf0 => {
                let len = u32::from_le_bytes(self.0.split_off(..4)?.try_into().ok()?);
                Item::String(self.0.split_off(..len as usize)?)
            }
            0xf1..=0xf4 => Item::Integer(signed(self.0.split_off(..[2, 3, 4, 8][usize::from(first - 0xf1)])?)),
            _ => return None,
        };
        self.0.split_off(..trailer_len(before - self.0.len()))?;
        Some(item)
    }
}

/// Decodes a signed little-endian integer of 1 to 8 bytes.
pub(super) fn signed(bytes: &[u8]) -> i64 {
    let mut padded = [0; 8];
    padded[8 - bytes.len()..].copy_from_slice(bytes);
    i64::from_le_bytes(padded) >> (64 - 8 * bytes.len())
}

/// Builds a listpack.
#[derive(Default)]
pub(super) struct Builder {
    items: Vec<u8>,
    count: usize,
}

impl Builder {
    pub(super) fn integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.item(&[number as u8], &[]),
            _ => self.item(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn string(&mut self, bytes: &[u8]) {
        let [a, b, c, d] = (bytes.len() as u32).to_le_bytes();
        match bytes.len() {
            ..0x40 => self.item(&[0x80 | a], bytes),
            0x40..0x1000 => self.item(&[0xe0 | b, a], bytes),
            _ => self.item(&[0xf0, a, b, c, d], bytes),
        }
    }

    fn item(&mut self, header: &[u8], data: &[u8]) {
        [header, data].into_iter().for_each(|bytes| self.items.extend_from_slice(bytes));
        let len = header.len() + data.len();
        // Groups of 7 bits, of which all but the most significant have the high bit set.
        let groups = trailer_len(len);
        let group = |index: usize| (len >> (7 * index)) as u8 & 0x7f | u8::from(index + 1 < groups) << 7;
        self.items.extend((0..groups).rev().map(group));
        self.count += 1;
    }

    /// Returns the listpack of its items, followed by those of `rest`.
    pub(super) fn finish_with(self, rest: Builder) -> Vec<u8> {
        let len = (HEADER_LEN + self.items.len() + rest.items.len() + 1) as u32;
        // The highest count stands for an unknown one.
        let count = u16::try_from(self.count + rest.count).unwrap_or(u16::MAX);
        [&len.to_le_bytes()[..], &count.to_le_bytes(), &self.items, &rest.items, &[END]].concat()
    }
}
