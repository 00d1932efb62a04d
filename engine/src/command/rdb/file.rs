//! Decodes a whole RDB file.

use super::RdbError::{self, Corrupt, Unsupported};
use super::input::Input;
use super::{Dialect, LIBRARY, Limits, MAX_REDIS_VERSION, Obstacle, Piece, VALKEY_VERSION, value};
use std::io::Read;

// The opcodes. Any other byte in their place is the encoding of a key's value.
const REDIS_KEY_METADATA: u8 = 243;
const VALKEY_SLOT_IMPORT: u8 = 243;
const SLOT_SIZES: u8 = 244;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

/// The first version with a checksum.
const MIN_VERSION: u16 = 5;

const APPEND_ONLY: &str = "the data is a part of an append-only file, and lacks the later writes; start Redis on the \
                           whole folder, and run SAVE";

/// What a file contains, in its order.
#[allow(missing_docs, reason = "each variant describes its fields")]
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Event<'a> {
    /// The source of a function library, or `None` if that exceeds the limits.
    Library(Option<&'a [u8]>),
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
    let mut input = Input::new(reader, limits);
    read_all(&mut input, visit).map(|()| input.offset()).map_err(|error| (error, input.offset()))
}

fn read_all<E: From<RdbError>>(
    input: &mut Input<impl Read>,
    visit: &mut dyn FnMut(Event<'_>, u64) -> Result<(), E>,
) -> Result<(), E> {
    let dialect = read_header(input)?;
    let (mut database, mut expiry_ms) = (0, None);
    loop {
        match input.byte()? {
            END => return Ok(read_end(input)?),
            DATABASE => database = input.len()?,
            EXPIRY_MS => expiry_ms = Some(input.time()?.unwrap_or(0)),
            EXPIRY_SECONDS => expiry_ms = Some(u64::from(u32::from_le_bytes(input.array()?)) * 1000),
            DATABASE_SIZES => _ = (input.len()?, input.len()?),
            SLOT_SIZES => _ = (input.len()?, input.len()?, input.len()?),
            IDLE_TIME => _ = input.len()?,
            FREQUENCY => _ = input.byte()?,
            MODULE_DATA => value::skip_module_data(input, 3)?,
            PROPERTY => {
                let (name, value) = (input.string()?.unwrap_or_default(), input.string()?.unwrap_or_default());
                if name == b"aof-base" && value == b"1" {
                    return Err(Unsupported(APPEND_ONLY.into()).into());
                }
            }
            LIBRARY => visit(Event::Library(input.string()?.as_deref()), input.offset())?,
            VALKEY_SLOT_IMPORT if dialect == Dialect::Valkey => {
                return Err(Unsupported("the file was saved while slots were moving; save it again".into()).into());
            }
            REDIS_KEY_METADATA => {
                let text = "a module has attached data to a key; copy from the running Redis with --from instead";
                return Err(Unsupported(text.into()).into());
            }
            kind => {
                let (start, name) = (input.offset() - 1, input.string()?);
                let expires_at_ms = expiry_ms.take().map(|at_ms| at_ms.max(1));
                visit(Event::Key { database, name: name.as_deref(), expires_at_ms }, start)?;
                let obstacle = value::read(input, kind, dialect, &mut |piece, at| visit(Event::Piece(piece), at))?;
                visit(Event::End(obstacle), input.offset())?;
            }
        }
    }
}

fn read_header(input: &mut Input<impl Read>) -> Result<Dialect, RdbError> {
    let header = input.array::<9>()?;
    let version = |magic: &[u8]| std::str::from_utf8(header.strip_prefix(magic)?).ok()?.parse::<u16>().ok();
    match (version(b"REDIS"), version(b"VALKEY")) {
        (Some(MIN_VERSION..=MAX_REDIS_VERSION), _) => Ok(Dialect::Redis),
        (_, Some(VALKEY_VERSION)) => Ok(Dialect::Valkey),
        (Some(version), _) | (_, Some(version)) => Err(Unsupported(
            format!(
                "the file has RDB version {version}, but Skink reads those of Redis 7.0 to 8.8 and Valkey 9.1; load it \
                 into its own server, and copy from there with --from"
            )
            .into(),
        )),
        (None, None) => Err(Corrupt("it does not start like an RDB file")),
    }
}

fn read_end(input: &mut Input<impl Read>) -> Result<(), RdbError> {
    let (actual, stated) = (input.checksum(), u64::from_le_bytes(input.array()?));
    // With `rdbchecksum no`, Redis writes zeros.
    if stated != actual && stated != 0 {
        return Err(Corrupt("its checksum is wrong"));
    }
    if input.is_at_end()? { Ok(()) } else { Err(Unsupported(APPEND_ONLY.into())) }
}
