//! Skink's own commands: `CREATE`, `READ`, `UPDATE`, `DELETE`, and `STATEMENT`.
//!
//! Unlike the Redis commands, these report an error if a key unexpectedly exists or is missing, and their writes can be
//! conditional on the current value or revision.

use super::{CHANGE, FAST_READ, WRITE, execute, snapshot};
use crate::redis::arguments::{ArgumentReader, is_keyword, time_form};
use crate::redis::error::invalid;
use crate::redis::key_specs::{READS_ALL, WRITES_ALL};
use crate::redis::rules::{Rules, WaitsFor};
use crate::redis::table::Release::{self, V0_2};
use crate::redis::table::{CommandSpec, Flags, Parsed, Requested, Row};
use crate::redis::{ConnectionRequest, ExportRequest, RequestError, SnapshotRequest, StatementReply};
use skink_commands::command::{Condition, Expiry, KeyspaceCommand, Put, PutMode, StringCommand, Unmet};
use skink_commands::position::Revision;

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "generic", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(
        V0_2,
        "create key value [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds]",
        -3,
        WRITE,
    )
    .on_key("Creates a key; an error if it exists.", create)
    .in_categories(&["write", "string", "slow"]),
    row(V0_2, "read key [key ...]", -2, FAST_READ)
        .on_keys(READS_ALL, "Returns the value of a key, or the values of keys.", read)
        .in_categories(&["read", "string", "fast"]),
    row(
        V0_2,
        "update key value [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds] \
         [IFVALUE current|IFREVISION revision]",
        -3,
        WRITE,
    )
    .on_key("Changes the value of a key; an error if it does not exist or a condition does not hold.", update)
    .in_categories(&["write", "string", "slow"]),
    row(V0_2, "delete key [key ...] [IFVALUE current|IFREVISION revision]", -2, CHANGE).on_keys(
        WRITES_ALL,
        "Deletes keys, or one key if a condition holds.",
        delete_records,
    ),
    // Whether a full disk refuses it depends on the statement.
    row(
        V0_2,
        "statement <[ROWS|CURSOR|REVISION] text|NEXT|SNAPSHOT|SCAN [option ...]|CALL command [argument ...]|CLOSE>",
        -2,
        Flags::WRITE.and(Flags::PIECEWISE),
    )
    .runs(
        Rules::after(WaitsFor::Contents),
        "Runs a statement of the shell's language, pages through its result, or reads a snapshot.",
        statement,
    )
    // Each statement needs the permission of its equivalent command instead.
    .in_categories(&[]),
];

fn create(mut reader: ArgumentReader) -> Parsed {
    let mut put = Put::new(PutMode::Create, reader.required()?, reader.required()?);
    if let Some(option) = reader.next() {
        let form = time_form(&option).ok_or(RequestError::Syntax)?;
        put.expiry = reader.positive_expiry(form)?;
    }
    reader.end()?;
    execute(put)
}

fn read(mut reader: ArgumentReader) -> Parsed {
    match reader.len() {
        1 => execute(StringCommand::Read { key: reader.required()? }),
        _ => execute(KeyspaceCommand::Read { keys: reader.all(), types: Vec::new() }),
    }
}

fn update(mut reader: ArgumentReader) -> Parsed {
    let mut put = Put::new(PutMode::Update, reader.required()?, reader.required()?);
    put.expiry = Expiry::Keep;
    while let Some(option) = reader.next() {
        if let Some(form) = time_form(&option)
            && put.expiry == Expiry::Keep
        {
            put.expiry = reader.positive_expiry(form)?;
        } else if is_condition(&option) && put.condition.is_none() {
            put.condition = Some(condition(&option, &mut reader)?);
        } else {
            return Err(RequestError::Syntax);
        }
    }
    execute(put)
}

fn delete_records(mut reader: ArgumentReader) -> Parsed {
    if (0..).zip(["WHERE", "KEY"]).all(|(at, word)| reader.peek(at).is_some_and(|it| is_keyword(it, word))) {
        return Err(invalid("send DELETE WHERE as one argument of STATEMENT; delete a key named WHERE with DEL"));
    }
    // Mistaking a condition for two keys would delete the key that it was meant to protect. So a later key that is
    // named like a condition is an error, unless it starts a condition on the first key.
    if reader.len() == 3 && reader.peek(1).is_some_and(|option| is_condition(option)) {
        let (key, option) = (reader.required()?, reader.required()?);
        return execute(KeyspaceCommand::DeleteIf {
            key,
            condition: condition(&option, &mut reader)?,
            unmet: Unmet::Fail,
        });
    }
    let keys = reader.all();
    if keys.iter().skip(1).any(|key| is_condition(key)) {
        return Err(invalid(
            "a condition needs exactly one key; delete keys that are named IFVALUE or IFREVISION with DEL",
        ));
    }
    execute(KeyspaceCommand::Delete { keys })
}

fn is_condition(option: &[u8]) -> bool {
    is_keyword(option, "IFVALUE") || is_keyword(option, "IFREVISION")
}

fn condition(option: &[u8], reader: &mut ArgumentReader) -> Result<Condition, RequestError> {
    if is_keyword(option, "IFVALUE") {
        return Ok(Condition::ValueIs(reader.required()?));
    }
    let revision = u64::try_from(reader.integer()?).map_err(|_| RequestError::NotAnInteger)?;
    Ok(Condition::RevisionIs(Revision::from_raw(revision)))
}

/// Parses `STATEMENT`. It runs a text, or with a keyword, continues a cursor or reads a snapshot. The connection parses
/// the text.
fn statement(mut reader: ArgumentReader) -> Requested {
    let is_next = |keyword| reader.peek(0).is_some_and(|option| is_keyword(option, keyword));
    let reply = match reader.len() {
        1 if is_next("NEXT") => return Ok(ConnectionRequest::CursorNext),
        1 if is_next("CLOSE") => return Ok(ExportRequest::End.into()),
        1 if is_next("SNAPSHOT") => return Ok(ConnectionRequest::Snapshot(SnapshotRequest::Begin)),
        _ if is_next("SCAN") || is_next("CALL") => {
            let parse = if is_next("SCAN") { snapshot::scan } else { snapshot::call };
            reader.next();
            return parse(reader).map(ConnectionRequest::Snapshot);
        }
        2 if is_next("ROWS") => StatementReply::Rows,
        2 if is_next("CURSOR") => StatementReply::Cursor,
        2 if is_next("REVISION") => StatementReply::Revision,
        _ => StatementReply::Plain,
    };
    if reply != StatementReply::Plain {
        reader.next();
    }
    let text = reader.required()?;
    reader.end()?;
    Ok(ConnectionRequest::Statement { text, reply })
}
