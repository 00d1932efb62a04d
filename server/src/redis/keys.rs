//! Generic key commands such as `DEL`, `EXISTS`, `SCAN` and `FLUSHALL`.

use super::arguments::{ArgumentReader, is_keyword, value_condition};
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError, Shape};
use crate::resp::parse_integer;
use bytes::Bytes;
use skink_engine::command::{Command, Condition, MAX_RANGE_LIMIT, Pattern, Range, RangeQuery};
use std::hash::{BuildHasher, RandomState};

const READ: Flags = Flags::READ_ONLY;
const FAST_READ: Flags = READ.and(Flags::FAST);
const ALL: KeyPositions = KeyPositions::ALL;
const NONE: KeyPositions = KeyPositions::NONE;

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new("del key [key ...]", -2, Flags::WRITE, ALL, "generic", "Deletes keys.", del),
    CommandSpec::new(
        "unlink key [key ...]",
        -2,
        Flags::WRITE.and(Flags::FAST),
        ALL,
        "generic",
        "Deletes keys; as DEL.",
        del,
    ),
    CommandSpec::new(
        "delex key [IFEQ current|IFNE current]",
        -2,
        Flags::WRITE.and(Flags::FAST),
        KeyPositions::FIRST,
        "string",
        "Deletes a key, optionally only if it has, or does not have, a value.",
        delex,
    ),
    CommandSpec::new(
        "delifeq key current",
        3,
        Flags::WRITE.and(Flags::FAST),
        KeyPositions::FIRST,
        "string",
        "Deletes a key if it has a value; same as DELEX with IFEQ.",
        delifeq,
    ),
    CommandSpec::new(
        "exists key [key ...]",
        -2,
        FAST_READ,
        ALL,
        "generic",
        "Counts how many of the keys exist.",
        exists,
    ),
    CommandSpec::new(
        "touch key [key ...]",
        -2,
        FAST_READ,
        ALL,
        "generic",
        "Counts existing keys; same as EXISTS.",
        exists,
    ),
    CommandSpec::new(
        "scan cursor [MATCH pattern] [COUNT count] [TYPE type]",
        -2,
        READ,
        NONE,
        "generic",
        "Iterates over the keys incrementally.",
        scan,
    ),
    CommandSpec::new("keys pattern", 2, READ, NONE, "generic", "Returns the keys that match a pattern.", keys),
    CommandSpec::new("randomkey", 1, READ, NONE, "generic", "Returns a random key.", random_key),
    CommandSpec::new(
        "type key",
        2,
        FAST_READ,
        KeyPositions::FIRST,
        "generic",
        "Returns the type of a key's value: string, or none.",
        key_type,
    ),
    CommandSpec::new("dbsize", 1, FAST_READ, NONE, "server", "Returns the number of keys.", dbsize),
    CommandSpec::new("flushall [ASYNC|SYNC]", -1, Flags::WRITE, NONE, "server", "Deletes all keys.", flush),
    CommandSpec::new(
        "flushdb [ASYNC|SYNC]",
        -1,
        Flags::WRITE,
        NONE,
        "server",
        "Deletes all keys; same as FLUSHALL.",
        flush,
    ),
];

fn del(reader: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::execute(delete(reader.all()), Shape::Integer))
}

fn delex(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let condition = match (reader.next(), reader.next(), reader.next()) {
        (None, ..) => None,
        (Some(option), Some(value), None) => {
            Some(value_condition(&option).ok_or(RequestError::InvalidCondition)?(value))
        }
        _ => return Err(reader.wrong_arity()),
    };
    Ok(Request::execute(Command::Delete { key, condition }, Shape::Deleted))
}

fn delifeq(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let (key, condition) = (reader.required()?, Some(Condition::ValueIs(reader.required()?)));
    Ok(Request::execute(Command::Delete { key, condition }, Shape::Deleted))
}

fn random_key(_: ArgumentReader) -> Result<Request, RequestError> {
    // Execution is deterministic, so the command carries its randomness.
    Ok(Request::execute(Command::RandomKey { seed: RandomState::new().hash_one(()) }, Shape::RandomKey))
}

/// Builds a delete command, using the single-key form where possible.
pub(super) fn delete(mut keys: Vec<Bytes>) -> Command {
    match keys.len() {
        1 => Command::Delete { key: keys.swap_remove(0), condition: None },
        _ => Command::DeleteMany { keys },
    }
}

fn exists(reader: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::execute(Command::Exists { keys: reader.all() }, Shape::Integer))
}

fn key_type(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    // All values are strings, so only existence matters, and a TTL query reveals that.
    Ok(Request::execute(Command::TimeToLive { key: reader.required()? }, Shape::Type))
}

/// Number of keys that `SCAN` examines without `COUNT`, as in Redis.
const DEFAULT_SCAN_COUNT: u32 = 10;

fn scan(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let cursor = std::str::from_utf8(&reader.required()?)
        .ok()
        .filter(|cursor| cursor.bytes().all(|byte| byte.is_ascii_digit()))
        .and_then(|cursor| cursor.parse().ok())
        .ok_or(RequestError::InvalidCursor)?;
    let (mut limit, mut pattern, mut shape) = (DEFAULT_SCAN_COUNT, None, Shape::Scan);
    while let Some(option) = reader.next() {
        let value = reader.required()?;
        if is_keyword(&option, "MATCH") {
            pattern = glob(value);
        } else if is_keyword(&option, "COUNT") {
            let count = parse_integer(&value).ok_or(RequestError::NotAnInteger)?;
            if count < 1 {
                return Err(RequestError::Syntax);
            }
            limit = u32::try_from(count).map_or(MAX_RANGE_LIMIT, |count| count.min(MAX_RANGE_LIMIT));
        } else if is_keyword(&option, "TYPE") {
            shape = if is_keyword(&value, "STRING") { Shape::Scan } else { Shape::ScanOfNone };
        } else {
            return Err(RequestError::Syntax);
        }
    }
    Ok(Request::execute(Command::Scan { cursor, limit, pattern }, shape))
}

fn keys(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let pattern = glob(reader.required()?);
    let query = RangeQuery { pattern, with_values: false, ..RangeQuery::new(Range::all(), MAX_RANGE_LIMIT) };
    Ok(Request::execute(Command::ReadRange(query), Shape::Keys))
}

/// Converts a glob to a pattern. Returns `None` for `*`, which is common and needs no matching.
fn glob(text: Bytes) -> Option<Pattern> {
    (text != "*").then_some(Pattern::Glob(text))
}

fn dbsize(_: ArgumentReader) -> Result<Request, RequestError> {
    Ok(Request::execute(Command::Count, Shape::Integer))
}

fn flush(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    match reader.next() {
        Some(option) if !is_keyword(&option, "ASYNC") && !is_keyword(&option, "SYNC") => Err(RequestError::Syntax),
        _ => reader.end().map(|()| Request::execute(Command::Flush, Shape::Status)),
    }
}
