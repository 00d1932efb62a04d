//! Commands on numeric values and substrings, such as `INCR`, `APPEND` and `GETRANGE`.

use super::arguments::ArgumentReader;
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError, Shape};
use skink_engine::command::Command;

const READ: Flags = Flags::READ_ONLY;
const WRITE: Flags = Flags::WRITE.and(Flags::DENY_OOM);
const FAST_WRITE: Flags = WRITE.and(Flags::FAST);
const KEY: KeyPositions = KeyPositions::FIRST;

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new("incr key", 2, FAST_WRITE, KEY, "string", "Adds one to a number.", |reader| increment(reader, 1)),
    CommandSpec::new("decr key", 2, FAST_WRITE, KEY, "string", "Subtracts one from a number.", |reader| {
        increment(reader, -1)
    }),
    CommandSpec::new("incrby key increment", 3, FAST_WRITE, KEY, "string", "Adds to a number.", incrby),
    CommandSpec::new("decrby key decrement", 3, FAST_WRITE, KEY, "string", "Subtracts from a number.", decrby),
    CommandSpec::new("append key value", 3, FAST_WRITE, KEY, "string", "Appends to a value.", append),
    CommandSpec::new(
        "strlen key",
        2,
        READ.and(Flags::FAST),
        KEY,
        "string",
        "Returns the length of a value in bytes.",
        strlen,
    ),
    CommandSpec::new("getrange key start end", 4, READ, KEY, "string", "Returns part of a value.", getrange),
    CommandSpec::new(
        "substr key start end",
        4,
        READ,
        KEY,
        "string",
        "Returns part of a value; same as GETRANGE.",
        getrange,
    ),
    CommandSpec::new("setrange key offset value", 4, WRITE, KEY, "string", "Overwrites part of a value.", setrange),
];

fn increment(mut reader: ArgumentReader, by: i64) -> Result<Request, RequestError> {
    Ok(Request::execute(Command::Increment { key: reader.required()?, by }, Shape::Integer))
}

fn incrby(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let by = reader.integer()?;
    Ok(Request::execute(Command::Increment { key, by }, Shape::Integer))
}

fn decrby(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let by = reader.integer()?.checked_neg().ok_or(RequestError::DecrementOverflow)?;
    Ok(Request::execute(Command::Increment { key, by }, Shape::Integer))
}

fn append(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let (key, bytes) = (reader.required()?, reader.required()?);
    Ok(Request::execute(Command::Append { key, bytes }, Shape::Integer))
}

fn strlen(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::execute(Command::Length { key: reader.required()? }, Shape::Integer))
}

fn getrange(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let (start, end) = (reader.integer()?, reader.integer()?);
    Ok(Request::execute(Command::ReadPart { key, start, end }, Shape::Bytes))
}

fn setrange(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let offset = u64::try_from(reader.integer()?).map_err(|_| RequestError::OffsetOutOfRange)?;
    let bytes = reader.required()?;
    Ok(Request::execute(Command::WritePart { key, offset, bytes }, Shape::Integer))
}
