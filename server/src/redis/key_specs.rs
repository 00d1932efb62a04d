//! Which arguments of a command are keys: the key specifications of `COMMAND INFO`, and `COMMAND GETKEYS`.

use super::table::{self, CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError};
use crate::resp::{Arguments, Frame};
use bytes::Bytes;
use skink_engine::command::{Access, Command};

/// Splits a command's keys into those that it may write and those that it only reads, in the order of its arguments.
fn groups(spec: &CommandSpec) -> Vec<(KeyPositions, Access)> {
    let keys = spec.keys;
    let (head, tail) = (KeyPositions { last: keys.first, ..keys }, KeyPositions { first: keys.first + 1, ..keys });
    match spec.name {
        _ if keys == KeyPositions::NONE => Vec::new(),
        "copy" => vec![(head, Access::Read), (tail, Access::Write)],
        "bitop" => vec![(head, Access::Write), (tail, Access::Read)],
        _ if spec.flags.has(Flags::WRITE) => vec![(keys, Access::Write)],
        _ => vec![(keys, Access::Read)],
    }
}

/// Returns the most that a command may do to a key, in the terms of Redis.
fn flags(access: Access) -> Frame {
    let names: &[&'static str] = match access {
        Access::Write => &["RW", "access", "update"],
        Access::Read => &["RO", "access"],
    };
    Frame::Set(names.iter().map(|name| Frame::simple(*name)).collect())
}

/// Returns the index of the key specification for each key in a command's syntax.
pub(super) fn indexes(spec: &CommandSpec) -> impl Iterator<Item = i64> {
    let last = groups(spec).len().saturating_sub(1) as i64;
    (0..last).chain(std::iter::repeat(last))
}

/// Returns a command's key specifications.
pub(super) fn describe(spec: &CommandSpec) -> Frame {
    let method = |kind: &'static str, numbers: &[(&'static str, i64)]| {
        let numbers = numbers.iter().map(|(name, number)| (Frame::bulk(*name), Frame::Integer(*number)));
        Frame::Map(vec![(Frame::bulk("type"), Frame::bulk(kind)), (Frame::bulk("spec"), Frame::Map(numbers.collect()))])
    };
    let describe = |(KeyPositions { first, last, step }, access)| {
        let last = if last < 0 { last } else { last - first };
        Frame::Map(vec![
            (Frame::bulk("flags"), flags(access)),
            (Frame::bulk("begin_search"), method("index", &[("index", first)])),
            (Frame::bulk("find_keys"), method("range", &[("lastkey", last), ("keystep", step), ("limit", 0)])),
        ])
    };
    Frame::Array(groups(spec).into_iter().map(describe).collect())
}

/// Returns the reply to `COMMAND GETKEYS` or `COMMAND GETKEYSANDFLAGS`.
pub(super) fn keys_of(arguments: &[Bytes], with_flags: bool) -> Frame {
    let all: Arguments = arguments.iter().cloned().collect();
    let spec = match table::find(&all) {
        Ok(spec) if spec.keys == KeyPositions::NONE => return Frame::error("ERR The command has no key arguments"),
        Ok(spec) => spec,
        Err(RequestError::WrongArity(_)) => {
            return Frame::error("ERR Invalid number of arguments specified for command");
        }
        Err(_) => return Frame::error("ERR Invalid command specified"),
    };
    let groups = match spec.parse(all) {
        // `DELETE` takes either more keys or a condition.
        Ok(Request::Execute { command: Command::Delete { .. }, .. }) => vec![(KeyPositions::FIRST, Access::Write)],
        // `BITFIELD` may only read.
        Ok(Request::Execute { command: Command::Bits(command), .. }) if command.written_key().is_none() => {
            vec![(spec.keys, Access::Read)]
        }
        _ => groups(spec),
    };
    let keys = groups.into_iter().flat_map(|(KeyPositions { first, last, step }, access)| {
        let last = if last < 0 { arguments.len() as i64 + last } else { last };
        let keys = arguments.iter().take(last as usize + 1).skip(first as usize).step_by(step as usize);
        keys.map(move |key| (Frame::bulk(key.clone()), access))
    });
    Frame::Array(
        keys.map(|(key, access)| if with_flags { Frame::Array(vec![key, flags(access)]) } else { key }).collect(),
    )
}
