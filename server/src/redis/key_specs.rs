//! Which arguments of a command are keys: the key specifications of `COMMAND INFO`, and `COMMAND GETKEYS`.

use super::table::{self, CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError};
use crate::resp::{Arguments, Frame};
use bytes::Bytes;
use skink_engine::command::Command;

/// Returns the most that a command may do to its keys, in the terms of Redis.
fn flags(spec: &CommandSpec) -> Frame {
    let names: &[&'static str] = match spec.flags.has(Flags::WRITE) {
        true => &["RW", "access", "update"],
        false => &["RO", "access"],
    };
    Frame::Set(names.iter().map(|name| Frame::simple(*name)).collect())
}

/// Returns a command's key specifications: one, or none if it has no keys.
pub(super) fn describe(spec: &CommandSpec) -> Frame {
    let KeyPositions { first, last, step } = spec.keys;
    if first == 0 {
        return Frame::Array(Vec::new());
    }
    let method = |kind: &'static str, numbers: &[(&'static str, i64)]| {
        let numbers = numbers.iter().map(|(name, number)| (Frame::bulk(*name), Frame::Integer(*number)));
        Frame::Map(vec![(Frame::bulk("type"), Frame::bulk(kind)), (Frame::bulk("spec"), Frame::Map(numbers.collect()))])
    };
    let last = if last < 0 { last } else { last - first };
    Frame::Array(vec![Frame::Map(vec![
        (Frame::bulk("flags"), flags(spec)),
        (Frame::bulk("begin_search"), method("index", &[("index", first)])),
        (Frame::bulk("find_keys"), method("range", &[("lastkey", last), ("keystep", step), ("limit", 0)])),
    ])])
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
    let KeyPositions { first, last, step } = match spec.parse(all) {
        // `DELETE` takes either more keys or a condition.
        Ok(Request::Execute { command: Command::Delete { .. }, .. }) => KeyPositions::FIRST,
        _ => spec.keys,
    };
    let last = if last < 0 { arguments.len() as i64 + last } else { last };
    let keys = arguments.iter().take(last as usize + 1).skip(first as usize).step_by(step as usize);
    let keys = keys.map(|key| Frame::bulk(key.clone()));
    Frame::Array(keys.map(|key| if with_flags { Frame::Array(vec![key, flags(spec)]) } else { key }).collect())
}
