//! Commands with a source and a destination key: `RENAME`, `RENAMENX` and `COPY`.

use super::arguments::{ArgumentReader, is_keyword};
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError, Shape};
use skink_engine::command::Command;

const KEYS: KeyPositions = KeyPositions { first: 1, last: 2, step: 1 };

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new(
        "rename key newkey",
        3,
        Flags::WRITE,
        KEYS,
        "generic",
        "Moves a value and its expiry to another key, overwriting it.",
        |reader| rename(reader, true, Shape::Status),
    ),
    CommandSpec::new(
        "renamenx key newkey",
        3,
        Flags::WRITE.and(Flags::FAST),
        KEYS,
        "generic",
        "Moves a value and its expiry to a key that does not exist.",
        |reader| rename(reader, false, Shape::Integer),
    ),
    CommandSpec::new(
        "copy source destination [DB index] [REPLACE]",
        -3,
        Flags::WRITE.and(Flags::DENY_OOM),
        KEYS,
        "generic",
        "Copies a value and its expiry to another key.",
        copy,
    ),
];

fn rename(mut reader: ArgumentReader, replace: bool, shape: Shape) -> Result<Request, RequestError> {
    let (source, destination) = (reader.required()?, reader.required()?);
    Ok(Request::execute(Command::Rename { source, destination, replace }, shape))
}

fn copy(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let (source, destination, mut replace) = (reader.required()?, reader.required()?, false);
    while let Some(option) = reader.next() {
        if is_keyword(&option, "REPLACE") {
            replace = true;
        } else if !is_keyword(&option, "DB") {
            return Err(RequestError::Syntax);
        } else if i32::try_from(reader.integer()?).map_err(|_| RequestError::DatabaseOutOfRange)? != 0 {
            return Err(RequestError::NoSuchDatabase);
        }
    }
    if source == destination {
        return Err(RequestError::SameKey);
    }
    Ok(Request::execute(Command::Copy { source, destination, replace }, Shape::Integer))
}
