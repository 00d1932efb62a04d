//! `OBJECT` and `MEMORY USAGE`, which describe how a key is stored.
//!
//! Skink has one representation and does not track accesses. Tools that inspect keys expect Redis's answers, so they
//! get those that Redis gives for a key that was just set.

use super::arguments::{ArgumentReader, is_keyword};
use super::shape::{Property, Shape};
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError, catalog};
use skink_engine::command::Command;

const READ: Flags = Flags::READ_ONLY;
const KEY: KeyPositions = KeyPositions { first: 2, last: 2, step: 1 };
const NONE: KeyPositions = KeyPositions::NONE;

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new("object", -2, Flags::NONE, NONE, "generic", "How keys are stored.", catalog::help_request)
        .with_subcommands(&[
            CommandSpec::new(
                "object|encoding key",
                3,
                READ,
                KEY,
                "generic",
                "Returns Redis's name for the kind of value: int, embstr or raw.",
                |reader| describe(reader, Property::Encoding),
            ),
            CommandSpec::new("object|refcount key", 3, READ, KEY, "generic", "Returns 1 if a key exists.", |reader| {
                describe(reader, Property::References)
            }),
            CommandSpec::new("object|idletime key", 3, READ, KEY, "generic", "Returns 0 if a key exists.", |reader| {
                describe(reader, Property::IdleTime)
            }),
            CommandSpec::new(
                "object|freq key",
                3,
                READ,
                KEY,
                "generic",
                "Fails: accesses are not counted.",
                |reader| describe(reader, Property::Frequency),
            ),
            CommandSpec::new(
                "object|help",
                2,
                Flags::LOADING,
                NONE,
                "generic",
                "Lists the subcommands.",
                catalog::help_request,
            ),
        ]),
    CommandSpec::new("memory", -2, Flags::NONE, NONE, "server", "The size of keys.", catalog::help_request)
        .with_subcommands(&[
            CommandSpec::new(
                "memory|usage key [SAMPLES count]",
                -3,
                READ,
                KEY,
                "server",
                "Returns the bytes that a key's record takes in its file.",
                usage,
            ),
            CommandSpec::new(
                "memory|help",
                2,
                Flags::LOADING,
                NONE,
                "server",
                "Lists the subcommands.",
                catalog::help_request,
            ),
        ]),
];

fn describe(mut reader: ArgumentReader, property: Property) -> Result<Request, RequestError> {
    Ok(Request::execute(Command::Describe { key: reader.required()? }, Shape::Property(property)))
}

fn usage(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    while let Some(option) = reader.next() {
        // Only collections are sampled, so the count has no effect.
        if !is_keyword(&option, "SAMPLES") || reader.integer()? < 0 {
            return Err(RequestError::Syntax);
        }
    }
    Ok(Request::execute(Command::Describe { key }, Shape::Property(Property::Size)))
}
