//! Transaction commands (`MULTI`, `EXEC`, `WATCH`) and the engine command that they produce.

use crate::redis::arguments::ArgumentReader;
use crate::redis::key_specs::{NONE, READS_ALL};
use crate::redis::table::Release::V0_2;
use crate::redis::table::{CommandSpec, Flags, Parsed};
use crate::redis::{ConnectionRequest, Request, Shape};
use crate::resp::Frame;
use skink_engine::command::{Command, Precondition, Transaction};

const FLAGS: Flags = Flags::NOT_QUEUED.and(Flags::FAST).and(Flags::LOADING);

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new(V0_2, "multi", 1, FLAGS, NONE, "transactions", "Starts a transaction.", |_| {
        Ok(Request::Connection(ConnectionRequest::Multi))
    }),
    CommandSpec::new(V0_2, "exec", 1, FLAGS, NONE, "transactions", "Executes the commands of a transaction.", |_| {
        Ok(Request::Connection(ConnectionRequest::Exec))
    })
    .in_categories(&["slow", "transaction"]),
    CommandSpec::new(V0_2, "discard", 1, FLAGS, NONE, "transactions", "Drops the commands of a transaction.", |_| {
        Ok(Request::Connection(ConnectionRequest::Discard))
    }),
    CommandSpec::new(
        V0_2,
        "watch key [key ...]",
        -2,
        FLAGS,
        READS_ALL,
        "transactions",
        "Aborts the next transaction if any of the keys changes first.",
        watch,
    ),
    CommandSpec::new(V0_2, "unwatch", 1, Flags::FAST, NONE, "transactions", "Stops watching all keys.", |_| {
        Ok(Request::Connection(ConnectionRequest::Unwatch))
    }),
];

fn watch(reader: ArgumentReader) -> Parsed {
    Ok(Request::Connection(ConnectionRequest::Watch(reader.all())))
}

/// Combines the commands between `MULTI` and `EXEC` into one, and returns it with the shape of its reply. An entry is a
/// command, or a reply that is already known.
pub fn transaction(entries: Vec<Result<Command, Frame>>, preconditions: Vec<Precondition>) -> (Command, Shape) {
    let (mut commands, mut shapes) = (Vec::with_capacity(entries.len()), Vec::with_capacity(entries.len()));
    for entry in entries {
        shapes.push(entry.map(|command| commands.push(command)).map_or_else(Shape::Answer, |()| Shape::Plain));
    }
    (Transaction { preconditions, commands, all_or_nothing: false, guard: None }.into(), Shape::Transaction(shapes))
}
