//! Decodes a whole RDB file.

use super::RdbError::{self, Corrupt, Unsupported};
use super::foreign::{self, KEY_METADATA};
use super::input::Input;
use super::{Dialect, LIBRARY, Limits, ModuleType, Obstacle, Piece, Rules, value};
use crate::key::slot::Slot;
use std::collections::BTreeSet;
use std::io::Read;

// The opcodes. Any other byte in their place is the encoding of a key's value.
const REDIS_NO_EVICTION: u8 = 241;
const REDIS_HASH_TEMPLATE: u8 = 242;
const VALKEY_SLOT_IMPORT: u8 = 243;
const SLOT_SIZES: u8 = 244;
const EARLY_LIBRARY: u8 = 246;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
pub(super) const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
pub(super) const DATABASE: u8 = 254;
pub(super) const END: u8 = 255;

/// The first version with a checksum.
const CHECKSUM_VERSION: u16 = 5;
/// The random characters that end the output of a diskless sync.
const SYNC_MARK_LEN: usize = 40;

const APPEND_ONLY: &str = "the data is a part of an append-only file, and lacks the later writes; start Redis on the \
                           whole folder, and run SAVE";

/// What a file contains, in its order.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Event<'a> {
    /// The source of a function library, or `None` if that exceeds the limits.
    Library(Option<&'a [u8]>),
    /// Data that a module has saved outside of keys, such as the definition of an index.
    ModuleData(ModuleType),
    /// The start of a key, whose name is `None` if it exceeds the limits. Its time is in milliseconds since the Unix
    /// epoch, and at least 1.
    Key { database: u64, name: Option<&'a [u8]>, expires_at_ms: Option<u64> },
    /// A part of its value.
    Piece(Piece<'a>),
    /// The end of the key, and why pieces are missing, if so.
    End(Option<Obstacle>),
}

/// Returns whether the first bytes of a file are those of an RDB file.
pub fn is_rdb_start(bytes: &[u8]) -> bool {
    bytes.starts_with(b"REDIS0") || bytes.starts_with(b"VALKEY0")
}

/// Passes the contents of a file to `visit`, each with the number of bytes read so far. The checksum comes last, so
/// nothing is known to be intact before this returns. `reader` should be buffered.
///
/// # Errors
/// The file is invalid, or `visit` has failed. The error comes with the number of bytes read.
pub fn read_file<E: From<RdbError>>(
    reader: impl Read,
    limits: Limits,
    visit: &mut dyn FnMut(Event<'_>, u64) -> Result<(), E>,
) -> Result<u64, (E, u64)> {
    let mut input = Input::new(reader, limits, Rules::Current);
    input.is_file = true;
    read_all(&mut input, visit).map(|()| input.offset()).map_err(|error| (error, input.offset()))
}

fn read_all<E: From<RdbError>>(
    input: &mut Input<impl Read>,
    visit: &mut dyn FnMut(Event<'_>, u64) -> Result<(), E>,
) -> Result<(), E> {
    let (dialect, version) = read_header(input)?;
    let (mut database, mut expiry_ms, mut obstacle, mut moving) = (0, None, None, BTreeSet::new());
    loop {
        match input.byte()? {
            END => return Ok(read_end(input, version)?),
            DATABASE => database = input.len()?,
            // For Redis, -1 is no expiry, and any other negative time has passed.
            EXPIRY_MS => {
                expiry_ms = Some(i64::from_le_bytes(input.array()?)).filter(|ms| *ms != -1).map(|ms| ms.max(0) as u64);
            }
            EXPIRY_SECONDS => expiry_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000),
            // These are hints for allocation, and need not match the keys.
            DATABASE_SIZES => _ = (input.len()?, input.len()?),
            SLOT_SIZES => _ = (input.len()?, input.len()?, input.len()?),
            IDLE_TIME => _ = input.len()?,
            FREQUENCY => _ = input.byte()?,
            MODULE_DATA => visit(Event::ModuleData(foreign::skip_module_data(input)?), input.offset())?,
            PROPERTY => {
                let (name, value) = (input.string()?.unwrap_or_default(), input.string()?.unwrap_or_default());
                if name == b"aof-base" && value == b"1" {
                    return Err(Unsupported(APPEND_ONLY.into()).into());
                }
            }
            LIBRARY => visit(Event::Library(input.string()?.as_deref()), input.offset())?,
            EARLY_LIBRARY => {
                let text = "a function library has the format of a Redis 7.0 pre-release, which no later one reads";
                return Err(Unsupported(text.into()).into());
            }
            VALKEY_SLOT_IMPORT if dialect == Dialect::Valkey => read_moving_slots(input, &mut moving)?,
            KEY_METADATA => obstacle = foreign::skip_key_metadata(input)?,
            // Skink evicts no keys.
            REDIS_NO_EVICTION if dialect == Dialect::Redis => {}
            // Its id and its fields. Reading goes on, to name the first key that uses it.
            REDIS_HASH_TEMPLATE if dialect == Dialect::Redis => {
                let (_id, fields) = (input.len()?, input.len()?);
                (0..fields).try_for_each(|_| input.skip_string())?;
            }
            kind => {
                let (start, name) = (input.offset() - 1, input.string()?);
                let expires_at_ms = expiry_ms.take().map(|at_ms| at_ms.max(1));
                visit(Event::Key { database, name: name.as_deref(), expires_at_ms }, start)?;
                let is_moving = !moving.is_empty() && name.is_some_and(|name| moving.contains(&Slot::of(&name).get()));
                let obstacle = obstacle.take().or(is_moving.then_some(Obstacle::Moving));
                let obstacle = value::read(input, kind, dialect, obstacle, &mut |piece, offset| match piece {
                    Piece::Work(_) => Ok(()),
                    piece => visit(Event::Piece(piece), offset),
                })?;
                visit(Event::End(obstacle), input.offset())?;
            }
        }
    }
}

fn read_header(input: &mut Input<impl Read>) -> Result<(Dialect, u16), RdbError> {
    let header = input.array::<9>()?;
    let version = |magic: &[u8]| std::str::from_utf8(header.strip_prefix(magic)?).ok()?.parse::<u16>().ok();
    match (version(b"REDIS"), version(b"VALKEY")) {
        (Some(version @ 1..), _) => Ok((Dialect::Redis, version)),
        (_, Some(version @ 80..)) => Ok((Dialect::Valkey, version)),
        _ => Err(Corrupt("it does not start like an RDB file")),
    }
}

/// Reads the name of a slot migration and its ranges, which no other migration has, and adds their slots to `moving`.
fn read_moving_slots(input: &mut Input<impl Read>, moving: &mut BTreeSet<u16>) -> Result<(), RdbError> {
    input.skip_string()?;
    (0..input.len()?).try_for_each(|_| {
        let (first, last) = (input.len()?, input.len()?);
        let is_valid =
            first <= last && last < Slot::COUNT.into() && (first as u16..=last as u16).all(|slot| moving.insert(slot));
        if is_valid { Ok(()) } else { Err(Corrupt("a range of moving slots is invalid")) }
    })
}

fn read_end(input: &mut Input<impl Read>, version: u16) -> Result<(), RdbError> {
    if version >= CHECKSUM_VERSION {
        let (actual, stated) = (input.checksum(), u64::from_le_bytes(input.array()?));
        // With `rdbchecksum no`, Redis writes zeros.
        if stated != actual && stated != 0 {
            return Err(Corrupt("its checksum is wrong"));
        }
    }
    // Redis ignores the rest. Anything but a mark and padding may be data, which an import must not leave out.
    let mut rest = Vec::new();
    while rest.len() <= SYNC_MARK_LEN
        && let Some(byte) = input.byte_or_end()?
    {
        rest.extend((byte != 0 && !byte.is_ascii_whitespace()).then_some(byte));
    }
    match &rest[..] {
        [] => Ok(()),
        mark if mark.len() == SYNC_MARK_LEN && mark.iter().all(u8::is_ascii_alphanumeric) => Ok(()),
        // A command, or a timestamp.
        [b'*' | b'#', ..] => Err(Unsupported(APPEND_ONLY.into())),
        _ => Err(Unsupported("other data follows the end of the snapshot; import one whole file at a time".into())),
    }
}
