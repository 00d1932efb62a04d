//! Reads the primitives of RDB, Redis's serialization format: lengths, times and strings. `Input` also counts the work
//! of reading a *payload*, which here is a value from `DUMP`. Its `rules` are those of a cluster version, because the
//! outcome of a logged `RESTORE` must not change.
//!
//! | first byte | length |
//! | --- | --- |
//! | `00xxxxxx` | those 6 bits |
//! | `01xxxxxx` | those and the next 8 bits |
//! | `0x80`, `0x81` | the next 4 or 8 bytes, big-endian |
//! | `0xC0` to `0xC2` | none: the string is an integer of 1, 2 or 4 bytes, little-endian |
//! | `0xC3` | none: the string is compressed with LZF, and its two lengths follow |

use super::RdbError::{self, Corrupt, Truncated};
use super::{EntryId, Limits, Rules};
use crate::command::sizes::MAX_WORK;
use crc::{CRC_64_REDIS, Crc, Digest, Table};
use std::io::{ErrorKind, Read};

pub(super) static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// A string is read in steps of this many bytes, so that a false length allocates little.
const STEP_LEN: usize = 64 << 10;

/// The work of reading a length, a time or a short string.
const WORK_PER_READ: u64 = 16;
/// Rounding a score with more digits than fit in 64 bits can require long arithmetic, which takes this work.
const WORK_PER_LONG_SCORE: u64 = 8192;

/// A string as it is stored.
pub(super) enum StoredString {
    Plain(Vec<u8>),
    Integer(i32),
    Compressed { data: Vec<u8>, len: u64 },
}

impl StoredString {
    /// Returns the units of work that [`StoredString::expand`] takes at most.
    pub(super) fn work(&self) -> u64 {
        if let StoredString::Compressed { len, .. } = self { len / 2 } else { 0 }
    }

    pub(super) fn expand(self) -> Result<Vec<u8>, RdbError> {
        match self {
            StoredString::Plain(bytes) => Ok(bytes),
            StoredString::Integer(number) => Ok(number.to_string().into_bytes()),
            StoredString::Compressed { data, len } => {
                decompress(&data, len as usize).ok_or(Corrupt("a compressed string is invalid"))
            }
        }
    }
}

/// A reader that counts and checksums what it has read.
pub(super) struct Input<R> {
    reader: R,
    offset: u64,
    digest: Digest<'static, u64, Table<16>>,
    limits: Limits,
    /// The bytes to which compressed strings have been expanded.
    expanded_len: u64,
    /// The units of work that reading has taken, whether the bytes were kept or passed over.
    work: u64,
    pub(super) rules: Rules,
    /// Whether it is a file, and not a payload.
    pub(super) is_file: bool,
}

impl<R: Read> Input<R> {
    pub(super) fn new(reader: R, limits: Limits, rules: Rules) -> Input<R> {
        let digest = CHECKSUM.digest();
        Input { reader, offset: 0, digest, limits, expanded_len: 0, work: 0, rules, is_file: false }
    }

    /// Returns the number of bytes read.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    pub(super) fn work(&self) -> u64 {
        self.work
    }

    /// Counts work that is about to be done. Reading a payload ends after that of a whole command.
    fn spend(&mut self, units: u64) -> Result<(), RdbError> {
        self.work += units;
        let is_over = self.work > MAX_WORK && !self.is_file && self.rules != Rules::Version9;
        if is_over { Err(RdbError::TooMuchWork) } else { Ok(()) }
    }

    /// Returns the checksum of the bytes read from a file.
    pub(super) fn checksum(&self) -> u64 {
        self.digest.clone().finalize()
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<(), RdbError> {
        self.spend(WORK_PER_READ)?;
        match self.reader.read_exact(buffer) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(Truncated),
            result => result.map_err(RdbError::Io)?,
        }
        // The checksum of a payload has been verified beforehand.
        if self.is_file {
            self.digest.update(buffer);
        }
        self.offset += buffer.len() as u64;
        Ok(())
    }

    /// Returns whether no byte is left. Otherwise it consumes one.
    pub(super) fn is_at_end(&mut self) -> Result<bool, RdbError> {
        Ok(self.byte_or_end()?.is_none())
    }

    pub(super) fn byte_or_end(&mut self) -> Result<Option<u8>, RdbError> {
        match self.byte() {
            Err(Truncated) => Ok(None),
            result => result.map(Some),
        }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    pub(super) fn byte(&mut self) -> Result<u8, RdbError> {
        self.array().map(|[byte]| byte)
    }

    /// Reads milliseconds since the Unix epoch. Returns `None` for a negative number, which stands for no time.
    pub(super) fn time(&mut self) -> Result<Option<u64>, RdbError> {
        Ok(u64::try_from(i64::from_le_bytes(self.array()?)).ok())
    }

    pub(super) fn len(&mut self) -> Result<u64, RdbError> {
        let first = self.byte()?;
        self.len_after(first)
    }

    fn len_after(&mut self, first: u8) -> Result<u64, RdbError> {
        Ok(match first {
            ..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(Corrupt("a length has an unknown encoding")),
        })
    }

    /// Reads an id that is written as two lengths.
    pub(super) fn id(&mut self) -> Result<EntryId, RdbError> {
        Ok((self.len()?, self.len()?))
    }

    /// Reads a score as text with a length of one byte, of which the highest three stand for special values.
    pub(super) fn text_score(&mut self) -> Result<f64, RdbError> {
        Ok(match self.byte()? {
            253 => f64::NAN,
            254 => f64::INFINITY,
            255 => f64::NEG_INFINITY,
            len => {
                let text = &mut [0; 252][..len.into()];
                self.fill(text).and_then(|()| self.parse_score(text))?
            }
        })
    }

    /// Parses a score. Invalid text is not a number.
    pub(super) fn parse_score(&mut self, text: &[u8]) -> Result<f64, RdbError> {
        let mantissa = text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
        if mantissa.filter(|byte| byte.is_ascii_digit()).skip_while(|digit| **digit == b'0').nth(19).is_some() {
            self.spend(WORK_PER_LONG_SCORE)?;
        }
        Ok(String::from_utf8_lossy(text).parse().unwrap_or(f64::NAN))
    }

    /// Reads and expands a string. Passes over one that exceeds the limits, and returns `None`.
    pub(super) fn string(&mut self) -> Result<Option<Vec<u8>>, RdbError> {
        self.stored_string()?.map(|string| self.spend(string.work()).and_then(|()| string.expand())).transpose()
    }

    /// Like [`Input::string`], for a caller that accounts for the expansion itself.
    pub(super) fn stored_string(&mut self) -> Result<Option<StoredString>, RdbError> {
        self.string_up_to(self.limits.max_string_len as u64)
    }

    /// Passes over a string. Only version 9 expands it.
    pub(super) fn skip_string(&mut self) -> Result<(), RdbError> {
        if self.rules == Rules::Current { self.string_up_to(0).map(drop) } else { self.string().map(drop) }
    }

    /// Reads a string without expanding it. Passes over one that exceeds `max_len` or the limits, and returns `None`.
    fn string_up_to(&mut self, max_len: u64) -> Result<Option<StoredString>, RdbError> {
        let integer = |number: i32| Ok(Some(StoredString::Integer(number)));
        match self.byte()? {
            0xc0 => integer(i8::from_le_bytes(self.array()?).into()),
            0xc1 => integer(i16::from_le_bytes(self.array()?).into()),
            0xc2 => integer(i32::from_le_bytes(self.array()?)),
            0xc3 => {
                let (compressed_len, len) = (self.len()?, self.len()?);
                let fits = len <= max_len.min(self.limits.max_expanded_len - self.expanded_len);
                let Some(data) = self.bytes(compressed_len, max_len)?.filter(|_| fits) else { return Ok(None) };
                self.expanded_len += len;
                Ok(Some(StoredString::Compressed { data, len }))
            }
            first => Ok(self.len_after(first).and_then(|len| self.bytes(len, max_len))?.map(StoredString::Plain)),
        }
    }

    fn bytes(&mut self, mut len: u64, max_len: u64) -> Result<Option<Vec<u8>>, RdbError> {
        let (mut bytes, is_kept) = (Vec::new(), len <= max_len);
        while len > 0 {
            let (start, step) = (if is_kept { bytes.len() } else { 0 }, len.min(STEP_LEN as u64));
            bytes.resize(start + step as usize, 0);
            self.fill(&mut bytes[start..])?;
            len -= step;
        }
        Ok(is_kept.then_some(bytes))
    }
}

/// Expands LZF data, which must have exactly `len` bytes then. It consists of literal runs and back references.
fn decompress(mut data: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while let Some(control) = data.split_off_first().map(|byte| usize::from(*byte)) {
        if control < 32 {
            output.extend_from_slice(data.split_off(..=control)?);
        } else {
            let extra = if control >> 5 == 7 { usize::from(*data.split_off_first()?) } else { 0 };
            let distance = ((control & 31) << 8 | usize::from(*data.split_off_first()?)) + 1;
            let (start, mut left) = (output.len().checked_sub(distance)?, (control >> 5) + extra + 2);
            // A reference may overlap its own output, and then repeats.
            while left > 0 {
                let step = left.min(output.len() - start);
                output.extend_from_within(start..start + step);
                left -= step;
            }
        }
        if output.len() > len {
            return None;
        }
    }
    (output.len() == len).then_some(output)
}
