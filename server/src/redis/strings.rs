//! Commands on numeric values and substrings, such as `INCR`, `APPEND`, `GETRANGE` and `LCS`.

use super::arguments::{ArgumentReader, is_keyword};
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError, Shape};
use skink_engine::command::{Command, Float, SubsequenceOutput, SubsequenceQuery};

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
    CommandSpec::new("incrbyfloat key float", 3, FAST_WRITE, KEY, "string", "Adds to a decimal number.", incrbyfloat),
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
    CommandSpec::new(
        "lcs key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]",
        -3,
        READ,
        KeyPositions { first: 1, last: 2, step: 1 },
        "string",
        "Returns the longest common subsequence of two values.",
        lcs,
    ),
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

fn incrbyfloat(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let by = Float::parse(&reader.required()?).ok_or(RequestError::NotAFloat)?;
    Ok(Request::execute(Command::IncrementFloat { key, by }, Shape::Bytes))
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

fn lcs(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let keys = [reader.required()?, reader.required()?];
    let (mut wants_len, mut wants_matches, mut with_lens, mut min_len) = (false, false, false, 0);
    while let Some(option) = reader.next() {
        match &option[..] {
            option if is_keyword(option, "LEN") => wants_len = true,
            option if is_keyword(option, "IDX") => wants_matches = true,
            option if is_keyword(option, "WITHMATCHLEN") => with_lens = true,
            option if is_keyword(option, "MINMATCHLEN") => min_len = u64::try_from(reader.integer()?).unwrap_or(0),
            _ => return Err(RequestError::Syntax),
        }
    }
    let (output, shape) = match (wants_len, wants_matches) {
        (true, true) => return Err(RequestError::LengthWithMatches),
        (true, false) => (SubsequenceOutput::Length, Shape::Integer),
        (false, true) => (SubsequenceOutput::Matches { min_len }, Shape::Matches { with_lens }),
        (false, false) => (SubsequenceOutput::Bytes, Shape::Bytes),
    };
    Ok(Request::execute(Command::Subsequence(SubsequenceQuery { keys, output }), shape))
}
