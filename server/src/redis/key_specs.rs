//! Which arguments of a command are keys: the key specifications of `COMMAND INFO`, and `COMMAND GETKEYS`.

use super::table::{self, CommandSpec};
use super::{Request, RequestError};
use crate::resp::{Arguments, Frame};
use bytes::Bytes;
use skink_engine::command::Access;

/// A run of arguments that can be keys, as clients are told. The command name is at position 0. Locks and permissions
/// follow from the parsed command instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpec {
    /// The first position.
    pub first: i64,
    /// The last one; -1 is the last argument, -2 the one before it.
    pub last: i64,
    /// The distance between consecutive keys.
    pub step: i64,
    /// The most that the command may do to these keys.
    pub access: Access,
}

pub(super) const NONE: &[KeySpec] = &[];
pub(super) const READS_FIRST: &[KeySpec] = &[KeySpec::reads(1, 1)];
pub(super) const READS_ALL: &[KeySpec] = &[KeySpec::reads(1, -1)];
pub(super) const WRITES_FIRST: &[KeySpec] = &[KeySpec::writes(1, 1)];
pub(super) const WRITES_ALL: &[KeySpec] = &[KeySpec::writes(1, -1)];

impl KeySpec {
    pub(super) const fn reads(first: i64, last: i64) -> KeySpec {
        KeySpec { first, last, step: 1, access: Access::Read }
    }

    pub(super) const fn writes(first: i64, last: i64) -> KeySpec {
        KeySpec { first, last, step: 1, access: Access::Write }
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
    let last = spec.keys.len().saturating_sub(1) as i64;
    (0..last).chain(std::iter::repeat(last))
}

/// Returns a command's key specifications.
pub(super) fn describe(spec: &CommandSpec) -> Frame {
    let method = |kind: &'static str, numbers: &[(&'static str, i64)]| {
        let numbers = numbers.iter().map(|(name, number)| (Frame::bulk(*name), Frame::Integer(*number)));
        Frame::Map(vec![(Frame::bulk("type"), Frame::bulk(kind)), (Frame::bulk("spec"), Frame::Map(numbers.collect()))])
    };
    let describe = |&KeySpec { first, last, step, access }| {
        let last = if last < 0 { last } else { last - first };
        Frame::Map(vec![
            (Frame::bulk("flags"), flags(access)),
            (Frame::bulk("begin_search"), method("index", &[("index", first)])),
            (Frame::bulk("find_keys"), method("range", &[("lastkey", last), ("keystep", step), ("limit", 0)])),
        ])
    };
    Frame::Array(spec.keys.iter().map(describe).collect())
}

/// Returns the reply to `COMMAND GETKEYS` or `COMMAND GETKEYSANDFLAGS`.
pub(super) fn keys_of(arguments: &[Bytes], with_flags: bool) -> Frame {
    let all: Arguments = arguments.iter().cloned().collect();
    let spec = match table::find(&all) {
        Ok(spec) if spec.keys.is_empty() => return Frame::error("ERR The command has no key arguments"),
        Ok(spec) => spec,
        Err(RequestError::WrongArity(_)) => {
            return Frame::error("ERR Invalid number of arguments specified for command");
        }
        Err(_) => return Frame::error("ERR Invalid command specified"),
    };
    // Only the parsed command knows where its keys end, and whether it writes with these arguments.
    let (mut count, mut most) = (usize::MAX, Access::Write);
    if let Ok(Request::Execute { command, .. }) = spec.parse(all) {
        (count, most) = (0, Access::Read);
        command.footprint(&mut |_, access| (count, most) = (count + 1, most.max(access)));
    }
    let keys = spec.keys.iter().flat_map(|&KeySpec { first, last, step, access }| {
        let last = if last < 0 { arguments.len() as i64 + last } else { last };
        let keys = arguments.iter().take(last as usize + 1).skip(first as usize).step_by(step as usize);
        keys.map(move |key| (Frame::bulk(key.clone()), access.min(most)))
    });
    Frame::Array(
        keys.take(count)
            .map(|(key, access)| if with_flags { Frame::Array(vec![key, flags(access)]) } else { key })
            .collect(),
    )
}
