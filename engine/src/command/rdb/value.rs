//! Decodes one value, given the number of its encoding.

use super::RdbError::{self, Corrupt, Unsupported};
use super::input::Input;
use super::listpack::{Listpack, signed};
use super::{Dialect, Obstacle, Piece, stream};
use crate::key::ValueType;
use std::io::Read;

// The encodings that Skink also writes.
pub(super) const STRING: u8 = 0;
pub(super) const LIST: u8 = 1;
pub(super) const SET: u8 = 2;
pub(super) const HASH: u8 = 4;
pub(super) const SORTED_SET: u8 = 5;
pub(super) const STREAM_3: u8 = 21;
pub(super) const HASH_WITH_EXPIRY: u8 = 24;

// Those that it only reads, or passes over.
const MODULE: u8 = 7;
const INTEGER_SET: u8 = 11;
const PACKED_HASH: u8 = 16;
const PACKED_SORTED_SET: u8 = 17;
const LIST_OF_NODES: u8 = 18;
pub(super) const STREAM_2: u8 = 19;
const PACKED_SET: u8 = 20;
const VALKEY_HASH_WITH_EXPIRY: u8 = 22;
const PACKED_HASH_WITH_EXPIRY: u8 = 25;
pub(super) const STREAM_4: u8 = 26;
pub(super) const STREAM_5: u8 = 27;
const ARRAY: u8 = 28;

/// The kinds of node in a list.
const SINGLE_ELEMENT: u64 = 1;
const PACKED_ELEMENTS: u64 = 2;

/// Receives each piece, and the number of bytes read so far.
pub(super) type Visitor<'v, E> = dyn FnMut(Piece<'_>, u64) -> Result<(), E> + 'v;

/// The decoding of one value. After an obstacle it goes on to the value's end, but passes on no more pieces.
pub(super) struct Decoder<'a, 'v, R, E> {
    pub(super) input: &'a mut Input<R>,
    visit: &'a mut Visitor<'v, E>,
    pub(super) obstacle: Option<Obstacle>,
}

/// Reads a value. Returns why it has not passed on all pieces, if so.
pub(super) fn read<R: Read, E: From<RdbError>>(
    input: &mut Input<R>,
    kind: u8,
    dialect: Dialect,
    visit: &mut Visitor<'_, E>,
) -> Result<Option<Obstacle>, E> {
    let value_type = match (kind, dialect) {
        (STRING, _) => ValueType::String,
        (LIST | LIST_OF_NODES, _) => ValueType::List,
        (SET | INTEGER_SET | PACKED_SET, _) => ValueType::Set,
        (SORTED_SET | PACKED_SORTED_SET, _) => ValueType::SortedSet,
        (HASH | PACKED_HASH, _)
        | (HASH_WITH_EXPIRY | PACKED_HASH_WITH_EXPIRY, Dialect::Redis)
        | (VALKEY_HASH_WITH_EXPIRY, Dialect::Valkey) => ValueType::Hash,
        (STREAM_2 | STREAM_3, _) | (STREAM_4 | STREAM_5, Dialect::Redis) => ValueType::Stream,
        (MODULE, _) => return Ok(skip_module_data(input, 1).map(|()| Some(Obstacle::Module))?),
        (ARRAY, Dialect::Redis) => return Ok(skip_array(input).map(|()| Some(Obstacle::Array))?),
        (3 | 6 | 9 | 10 | 12..=15, _) => {
            let text = "a value has an encoding of Redis 6 or older; load it into Redis 7, and save it again there";
            return Err(Unsupported(text.into()).into());
        }
        _ => return Err(Corrupt("a value has an unknown type").into()),
    };
    let mut decoder = Decoder { input, visit, obstacle: None };
    decoder.emit(Piece::Begin(value_type))?;
    match kind {
        STRING => decoder.string().and_then(|string| decoder.emit(Piece::Element(&string)))?,
        _ if value_type == ValueType::Stream => stream::read(&mut decoder, kind)?,
        INTEGER_SET => decoder.integer_set()?,
        PACKED_SET | PACKED_SORTED_SET | PACKED_HASH => decoder.packed(kind)?,
        PACKED_HASH_WITH_EXPIRY => {
            decoder.input.time()?;
            decoder.packed(kind)?;
        }
        _ => {
            let earliest_ms = if kind == HASH_WITH_EXPIRY { decoder.input.time()?.unwrap_or(0) } else { 0 };
            (0..decoder.input.len()?).try_for_each(|_| decoder.element(kind, earliest_ms))?;
        }
    }
    Ok(decoder.obstacle)
}

impl<R: Read, E: From<RdbError>> Decoder<'_, '_, R, E> {
    pub(super) fn emit(&mut self, piece: Piece<'_>) -> Result<(), E> {
        match piece {
            _ if self.obstacle.is_some() => Ok(()),
            Piece::Member(_, score) if score.is_nan() => Err(Corrupt("a score is not a number").into()),
            _ => (self.visit)(piece, self.input.offset()),
        }
    }

    /// Reads a string, which is empty if it is an obstacle.
    pub(super) fn string(&mut self) -> Result<Vec<u8>, E> {
        let string = self.input.string()?;
        self.obstacle = self.obstacle.or(string.is_none().then_some(Obstacle::TooLong));
        Ok(string.unwrap_or_default())
    }

    /// Reads one element of a collection that is not packed, or one node of a list. The expiry of a field may be
    /// relative to `earliest_ms`.
    fn element(&mut self, kind: u8, earliest_ms: u64) -> Result<(), E> {
        let prefix = if matches!(kind, LIST_OF_NODES | HASH_WITH_EXPIRY) { self.input.len()? } else { 0 };
        match (kind, prefix) {
            (LIST_OF_NODES, PACKED_ELEMENTS) => self.packed(kind),
            (LIST | SET, _) | (LIST_OF_NODES, SINGLE_ELEMENT) => {
                self.string().and_then(|element| self.emit(Piece::Element(&element)))
            }
            (LIST_OF_NODES, _) => Err(Corrupt("a list has an unknown kind of node").into()),
            (SORTED_SET, _) => {
                let (member, score) = (self.string()?, f64::from_le_bytes(self.input.array()?));
                self.emit(Piece::Member(&member, score))
            }
            _ => {
                let (name, value) = (self.string()?, self.string()?);
                let expires_at_ms = match prefix {
                    _ if kind == VALKEY_HASH_WITH_EXPIRY => self.input.time()?.map_or(0, |at_ms| at_ms.max(1)),
                    0 => 0,
                    _ => earliest_ms.saturating_add(prefix - 1).max(1),
                };
                self.emit(Piece::Field { name: &name, value: &value, expires_at_ms })
            }
        }
    }

    /// Reads a listpack of elements.
    fn packed(&mut self, kind: u8) -> Result<(), E> {
        let bytes = self.string()?;
        if self.obstacle.is_some() {
            return Ok(());
        }
        let mut items = Listpack::new(&bytes)?;
        while !items.is_empty() {
            let first = items.text()?;
            match kind {
                PACKED_SORTED_SET => {
                    let score = String::from_utf8_lossy(&items.text()?).parse().unwrap_or(f64::NAN);
                    self.emit(Piece::Member(&first, score))?;
                }
                PACKED_HASH | PACKED_HASH_WITH_EXPIRY => {
                    let value = items.text()?;
                    let time = if kind == PACKED_HASH { 0 } else { items.integer()? };
                    let expires_at_ms = u64::try_from(time).map_err(|_| Corrupt("a field's expiry is negative"))?;
                    self.emit(Piece::Field { name: &first, value: &value, expires_at_ms })?;
                }
                _ => self.emit(Piece::Element(&first))?,
            }
        }
        Ok(())
    }

    /// Reads a string with the width of its integers (4 bytes), their number (4 bytes), and the integers.
    fn integer_set(&mut self) -> Result<(), E> {
        match self.string()?[..] {
            _ if self.obstacle.is_some() => Ok(()),
            [width @ (2 | 4 | 8), 0, 0, 0, a, b, c, d, ref integers @ ..]
                if u64::from(u32::from_le_bytes([a, b, c, d])) * u64::from(width) == integers.len() as u64 =>
            {
                let mut integers = integers.chunks(width.into()).map(signed);
                integers
                    .try_for_each(|integer| self.emit(Piece::Element(itoa::Buffer::new().format(integer).as_bytes())))
            }
            _ => Err(Corrupt("a set of integers is invalid").into()),
        }
    }
}

/// Passes over what a module has saved: `header_len` lengths, and then tagged items up to the tag 0.
pub(super) fn skip_module_data(input: &mut Input<impl Read>, header_len: usize) -> Result<(), RdbError> {
    (0..header_len).try_for_each(|_| input.len().map(drop))?;
    loop {
        match input.len()? {
            0 => return Ok(()),
            1 | 2 => _ = input.len()?,
            3 => _ = input.array::<4>()?,
            4 => _ = input.array::<8>()?,
            5 => _ = input.string()?,
            _ => return Err(Corrupt("a module's data has an unknown tag")),
        }
    }
}

/// Passes over an array: its size, an optional position for inserts, and for each element an index, a tag and a value.
fn skip_array(input: &mut Input<impl Read>) -> Result<(), RdbError> {
    let count = input.len()?;
    if input.len()? != 0 {
        input.len()?;
    }
    (0..count).try_for_each(|_| match (input.len()?, input.len()?) {
        (_, 0 | 3) => input.string().map(drop),
        (_, 1 | 2) => input.array::<8>().map(drop),
        _ => Err(Corrupt("an array's element has an unknown tag")),
    })
}
