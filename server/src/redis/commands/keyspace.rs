//! Commands on named keys of any type, such as `DEL`, `EXPIRE`, `RENAME` and `OBJECT`.
//!
//! Skink has one representation and does not track accesses. Tools that inspect keys expect Redis's answers, so they
//! get those that Redis gives for a key that was just set.

use super::{CHANGE, FAST_CHANGE, FAST_READ, READ, WRITE, execute};
use crate::redis::arguments::{ArgumentReader, expiry_of, integer, is_keyword, value_condition};
use crate::redis::error::{invalid, quote};
use crate::redis::key_specs::{KeySpec, NONE, READS_ALL, READS_FIRST, WRITES_ALL, WRITES_FIRST};
use crate::redis::table::Release::{V0_2, V0_3};
use crate::redis::table::{CommandSpec, Flags, Parsed};
use crate::redis::{RequestError, command_info};
use skink_engine::command::keyspace::{ExpiryRule, Property, TimeForm};
use skink_engine::command::{Condition, Expiry, KeyspaceCommand, Unmet};

const READS_SECOND: &[KeySpec] = &[KeySpec::reads(2, 2)];

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new(V0_2, "del key [key ...]", -2, CHANGE, WRITES_ALL, "generic", "Deletes keys.", del),
    CommandSpec::new(
        V0_2,
        "unlink key [key ...]",
        -2,
        FAST_CHANGE,
        WRITES_ALL,
        "generic",
        "Deletes keys; as DEL.",
        del,
    ),
    CommandSpec::new(
        V0_2,
        "delex key [IFEQ current|IFNE current]",
        -2,
        FAST_CHANGE,
        WRITES_FIRST,
        "string",
        "Deletes a key, optionally only if it has, or does not have, a value.",
        delex,
    ),
    CommandSpec::new(
        V0_2,
        "delifeq key current",
        3,
        FAST_CHANGE,
        WRITES_FIRST,
        "string",
        "Deletes a key if it has a value; same as DELEX with IFEQ.",
        delifeq,
    ),
    CommandSpec::new(
        V0_2,
        "exists key [key ...]",
        -2,
        FAST_READ,
        READS_ALL,
        "generic",
        "Counts how many of the keys exist.",
        exists,
    ),
    CommandSpec::new(
        V0_2,
        "touch key [key ...]",
        -2,
        FAST_READ,
        READS_ALL,
        "generic",
        "Counts existing keys; same as EXISTS.",
        exists,
    ),
    CommandSpec::new(
        V0_2,
        "type key",
        2,
        FAST_READ,
        READS_FIRST,
        "generic",
        "Returns the type of a key's value, or none.",
        |reader| inspect(reader, Property::Type),
    ),
    CommandSpec::new(
        V0_2,
        "rename key newkey",
        3,
        CHANGE,
        &[KeySpec::writes(1, 2)],
        "generic",
        "Moves a value and its expiry to another key, overwriting it.",
        |reader| rename(reader, true),
    ),
    CommandSpec::new(
        V0_2,
        "renamenx key newkey",
        3,
        FAST_CHANGE,
        &[KeySpec::writes(1, 2)],
        "generic",
        "Moves a value and its expiry to a key that does not exist.",
        |reader| rename(reader, false),
    ),
    CommandSpec::new(
        V0_2,
        "copy source destination [DB index] [REPLACE]",
        -3,
        WRITE,
        &[KeySpec::reads(1, 1), KeySpec::writes(2, 2)],
        "generic",
        "Copies a value and its expiry to another key.",
        copy,
    ),
    CommandSpec::new(
        V0_3,
        "move key db",
        3,
        FAST_CHANGE,
        WRITES_FIRST,
        "generic",
        "Moves a key to another database.",
        move_key,
    ),
    CommandSpec::new(
        V0_2,
        "ttl key",
        2,
        FAST_READ,
        READS_FIRST,
        "generic",
        "Returns a key's time to live in seconds.",
        |reader| time_to_live(reader, TimeForm::InSeconds),
    ),
    CommandSpec::new(
        V0_2,
        "pttl key",
        2,
        FAST_READ,
        READS_FIRST,
        "generic",
        "Returns a key's time to live in milliseconds.",
        |reader| time_to_live(reader, TimeForm::InMs),
    ),
    CommandSpec::new(
        V0_2,
        "expiretime key",
        2,
        FAST_READ,
        READS_FIRST,
        "generic",
        "Returns when a key expires, in seconds since 1970.",
        |reader| time_to_live(reader, TimeForm::AtSeconds),
    ),
    CommandSpec::new(
        V0_2,
        "pexpiretime key",
        2,
        FAST_READ,
        READS_FIRST,
        "generic",
        "Returns when a key expires, in milliseconds since 1970.",
        |reader| time_to_live(reader, TimeForm::AtMs),
    ),
    CommandSpec::new(
        V0_2,
        "expire key seconds [NX|XX] [GT|LT]",
        -3,
        FAST_CHANGE,
        WRITES_FIRST,
        "generic",
        "Sets a key's time to live in seconds.",
        |reader| expire(reader, TimeForm::InSeconds),
    ),
    CommandSpec::new(
        V0_2,
        "pexpire key milliseconds [NX|XX] [GT|LT]",
        -3,
        FAST_CHANGE,
        WRITES_FIRST,
        "generic",
        "Sets a key's time to live in milliseconds.",
        |reader| expire(reader, TimeForm::InMs),
    ),
    CommandSpec::new(
        V0_2,
        "expireat key unix-time-seconds [NX|XX] [GT|LT]",
        -3,
        FAST_CHANGE,
        WRITES_FIRST,
        "generic",
        "Sets a key's expiry to a Unix time in seconds.",
        |reader| expire(reader, TimeForm::AtSeconds),
    ),
    CommandSpec::new(
        V0_2,
        "pexpireat key unix-time-milliseconds [NX|XX] [GT|LT]",
        -3,
        FAST_CHANGE,
        WRITES_FIRST,
        "generic",
        "Sets a key's expiry to a Unix time in milliseconds.",
        |reader| expire(reader, TimeForm::AtMs),
    ),
    CommandSpec::new(V0_2, "persist key", 2, FAST_CHANGE, WRITES_FIRST, "generic", "Removes a key's expiry.", persist),
    CommandSpec::new(
        V0_2,
        "object",
        -2,
        Flags::NONE,
        NONE,
        "generic",
        "How keys are stored.",
        command_info::help_request,
    )
    .with_subcommands(&[
        CommandSpec::new(
            V0_2,
            "object|encoding key",
            3,
            READ,
            READS_SECOND,
            "generic",
            "Returns Redis's name for the kind of value: int, embstr or raw.",
            |reader| inspect(reader, Property::Encoding),
        ),
        CommandSpec::new(
            V0_2,
            "object|refcount key",
            3,
            READ,
            READS_SECOND,
            "generic",
            "Returns 1 if a key exists.",
            |reader| inspect(reader, Property::References),
        ),
        CommandSpec::new(
            V0_2,
            "object|idletime key",
            3,
            READ,
            READS_SECOND,
            "generic",
            "Returns 0 if a key exists.",
            |reader| inspect(reader, Property::IdleTime),
        ),
        CommandSpec::new(
            V0_2,
            "object|freq key",
            3,
            READ,
            READS_SECOND,
            "generic",
            "Fails: accesses are not counted.",
            |reader| inspect(reader, Property::Frequency),
        ),
        CommandSpec::new(
            V0_2,
            "object|help",
            2,
            Flags::LOADING,
            NONE,
            "generic",
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
    CommandSpec::new(V0_2, "memory", -2, Flags::NONE, NONE, "server", "The size of keys.", command_info::help_request)
        .with_subcommands(&[
            CommandSpec::new(
                V0_2,
                "memory|usage key [SAMPLES count]",
                -3,
                READ,
                READS_SECOND,
                "server",
                "Returns the bytes that a key's record takes in its file.",
                usage,
            ),
            CommandSpec::new(
                V0_2,
                "memory|help",
                2,
                Flags::LOADING,
                NONE,
                "server",
                "Lists the subcommands.",
                command_info::help_request,
            ),
        ]),
];

fn del(reader: ArgumentReader) -> Parsed {
    execute(KeyspaceCommand::Delete { keys: reader.all() })
}

fn delex(mut reader: ArgumentReader) -> Parsed {
    match reader.len() {
        1 => del(reader),
        3 => {
            let (key, option) = (reader.required()?, reader.required()?);
            let condition = value_condition(&option).ok_or(invalid("Invalid condition. Use IFEQ or IFNE"))?;
            execute(KeyspaceCommand::DeleteIf { key, condition: condition(reader.required()?), unmet: Unmet::Skip })
        }
        _ => Err(reader.wrong_arity()),
    }
}

fn delifeq(mut reader: ArgumentReader) -> Parsed {
    let (key, condition) = (reader.required()?, Condition::ValueIs(reader.required()?));
    execute(KeyspaceCommand::DeleteIf { key, condition, unmet: Unmet::Skip })
}

fn exists(reader: ArgumentReader) -> Parsed {
    execute(KeyspaceCommand::Exists { keys: reader.all() })
}

fn rename(mut reader: ArgumentReader, replace: bool) -> Parsed {
    let (source, destination) = (reader.required()?, reader.required()?);
    execute(KeyspaceCommand::Rename { source, destination, replace })
}

fn copy(mut reader: ArgumentReader) -> Parsed {
    let (source, destination, mut database, mut replace) = (reader.required()?, reader.required()?, None, false);
    while let Some(option) = reader.next() {
        match &option {
            option if is_keyword(option, "REPLACE") => replace = true,
            option if is_keyword(option, "DB") => database = Some(reader.database()?),
            _ => return Err(RequestError::Syntax),
        }
    }
    execute(KeyspaceCommand::Copy { source, destination, database, replace })
}

fn move_key(mut reader: ArgumentReader) -> Parsed {
    execute(KeyspaceCommand::Move { key: reader.required()?, database: reader.database()? })
}

fn time_to_live(mut reader: ArgumentReader, form: TimeForm) -> Parsed {
    execute(KeyspaceCommand::TimeToLive { key: reader.required()?, form })
}

fn persist(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    execute(KeyspaceCommand::SetExpiry { key, expiry: Expiry::Never, rule: ExpiryRule::Always })
}

fn expire(mut reader: ArgumentReader, form: TimeForm) -> Parsed {
    let key = reader.required()?;
    let number = reader.required()?;
    let (mut if_none, mut if_some, mut if_later, mut if_earlier) = (false, false, false, false);
    while let Some(option) = reader.next() {
        let rule = [("NX", &mut if_none), ("XX", &mut if_some), ("GT", &mut if_later), ("LT", &mut if_earlier)]
            .into_iter()
            .find(|(keyword, _)| is_keyword(&option, keyword));
        match rule {
            Some((_, rule)) => *rule = true,
            None => return Err(invalid(format!("Unsupported option {}", quote(&option)))),
        }
    }
    let rule = match (if_none, if_some, if_later, if_earlier) {
        (true, false, false, false) => ExpiryRule::IfNone,
        (true, ..) => return Err(invalid("NX and XX, GT or LT options at the same time are not compatible")),
        (_, _, true, true) => return Err(invalid("GT and LT options at the same time are not compatible")),
        // GT never sets an expiry on a key that has none, so XX is redundant.
        (_, _, true, _) => ExpiryRule::IfLater,
        (_, true, _, true) => ExpiryRule::IfSomeAndEarlier,
        (_, _, _, true) => ExpiryRule::IfEarlier,
        (_, true, ..) => ExpiryRule::IfSome,
        (false, false, false, false) => ExpiryRule::Always,
    };
    // Zero and negative values are times in the past, which delete the key.
    let expiry = expiry_of(form, integer(&number)?).ok_or_else(|| reader.invalid_expire_time())?;
    execute(KeyspaceCommand::SetExpiry { key, expiry, rule })
}

fn inspect(mut reader: ArgumentReader, property: Property) -> Parsed {
    execute(KeyspaceCommand::Inspect { key: reader.required()?, property })
}

fn usage(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    while let Some(option) = reader.next() {
        // Only collections are sampled, so the count has no effect.
        if !is_keyword(&option, "SAMPLES") || reader.integer()? < 0 {
            return Err(RequestError::Syntax);
        }
    }
    execute(KeyspaceCommand::Inspect { key, property: Property::Size })
}
