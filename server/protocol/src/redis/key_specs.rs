//! Which arguments of a command are keys: the key specifications of `COMMAND INFO`, and `COMMAND GETKEYS`.

use super::arguments::is_keyword;
use super::table::{self, CommandSpec};
use super::{Request, RequestError, ScriptRequest};
use crate::resp::{Arguments, Frame, parse_integer};
use bytes::Bytes;
use skink_commands::command::Access;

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
    /// How the run depends on the arguments.
    pub search: Search,
}

/// How a run of keys is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// By its positions alone.
    Fixed,
    /// The first position has the number of keys, which follow it.
    Counted,
    /// It follows this keyword, which is at or after the first position. It is one key, or if the last position is -1,
    /// half of the remaining arguments.
    After(&'static str),
}

// The usual positions of keys: none, the first argument (one key), the second argument, or all arguments.
pub(super) const NONE: &[KeySpec] = &[];
pub(super) const READS_ONE_KEY: &[KeySpec] = &[KeySpec::reads(1, 1)];
pub(super) const READS_SECOND: &[KeySpec] = &[KeySpec::reads(2, 2)];
pub(super) const READS_ALL: &[KeySpec] = &[KeySpec::reads(1, -1)];
pub(super) const WRITES_ONE_KEY: &[KeySpec] = &[KeySpec::writes(1, 1)];
pub(super) const WRITES_SECOND: &[KeySpec] = &[KeySpec::writes(2, 2)];
pub(super) const WRITES_ALL: &[KeySpec] = &[KeySpec::writes(1, -1)];

impl KeySpec {
    pub(super) const fn reads(first: i64, last: i64) -> KeySpec {
        KeySpec { first, last, step: 1, access: Access::Read, search: Search::Fixed }
    }

    pub(super) const fn writes(first: i64, last: i64) -> KeySpec {
        KeySpec { first, last, step: 1, access: Access::Write, search: Search::Fixed }
    }

    pub(super) const fn counted(self) -> KeySpec {
        KeySpec { search: Search::Counted, ..self }
    }

    /// Returns the keys of this run, or `None` if the arguments do not say where it ends.
    fn find<'a>(&self, arguments: &'a [Bytes]) -> Option<impl Iterator<Item = &'a Bytes> + use<'a>> {
        let rest = arguments.get(self.first as usize..).unwrap_or_default();
        let run = match self.search {
            Search::Fixed => {
                let last = if self.last < 0 { arguments.len() as i64 + self.last } else { self.last };
                rest.get(..usize::try_from(last + 1 - self.first).ok()?)?
            }
            Search::Counted => {
                let (count, rest) = rest.split_first()?;
                let count = usize::try_from(parse_integer(count)?).ok().filter(|count| *count > 0)?;
                rest.get(..count.checked_mul(self.step as usize)?)?
            }
            Search::After(keyword) => match rest.iter().position(|argument| is_keyword(argument, keyword)) {
                Some(at) if self.last < 0 => {
                    let rest = &rest[at + 1..];
                    rest.len().is_multiple_of(2).then(|| &rest[..rest.len() / 2])?
                }
                Some(at) => rest.get(at + 1..at + 2).unwrap_or_default(),
                None => &[],
            },
        };
        Some(run.iter().step_by(self.step as usize))
    }
}

/// Returns the arguments that are keys according to a command's row, without parsing them. There are none if a count of
/// keys is invalid.
pub fn listed_keys<'a>(spec: &'a CommandSpec, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
    let runs = || spec.keys.iter().map(|keys| keys.find(arguments));
    runs().all(|run| run.is_some()).then(runs).into_iter().flatten().flatten().flatten()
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
    let method = |kind: &'static str, keyword: Option<&'static str>, numbers: &[(&'static str, i64)]| {
        let numbers = numbers.iter().map(|(name, number)| (Frame::bulk(*name), Frame::Integer(*number)));
        let fields = keyword.map(|it| (Frame::bulk("keyword"), Frame::bulk(it))).into_iter().chain(numbers).collect();
        Frame::Map(vec![(Frame::bulk("type"), Frame::bulk(kind)), (Frame::bulk("spec"), Frame::Map(fields))])
    };
    let describe = |&KeySpec { first, last, step, access, search }| {
        let (index, last) = (method("index", None, &[("index", first)]), if last < 0 { last } else { last - first });
        let range = |limit| method("range", None, &[("lastkey", last), ("keystep", step), ("limit", limit)]);
        let (begin, find) = match search {
            Search::Fixed => (index, range(0)),
            Search::Counted => (index, method("keynum", None, &[("keynumidx", 0), ("firstkey", 1), ("keystep", step)])),
            // `last` is 0 for one key, or -1 for half of the remaining arguments, which Redis writes as the limit 2.
            Search::After(it) => (method("keyword", Some(it), &[("startfrom", first)]), range(-2 * last)),
        };
        let fields = [("flags", flags(access)), ("begin_search", begin), ("find_keys", find)];
        Frame::Map(fields.map(|(name, value)| (Frame::bulk(name), value)).into())
    };
    Frame::Array(spec.keys.iter().map(describe).collect())
}

/// Returns the reply to `COMMAND GETKEYS` or `COMMAND GETKEYSANDFLAGS`.
pub(super) fn keys_of(arguments: &[Bytes], with_flags: bool) -> Frame {
    let all: Arguments = arguments.to_vec();
    let spec = match table::find(&all) {
        Ok(spec) if spec.keys.is_empty() => return Frame::error("ERR The command has no key arguments"),
        Ok(spec) => spec,
        Err(RequestError::WrongArity(_)) => {
            return Frame::error("ERR Invalid number of arguments specified for command");
        }
        Err(_) => return Frame::error("ERR Invalid command specified"),
    };
    // Only the parsed command knows where its keys are and end, and whether it writes with these arguments. `parsed`
    // has its keys, and `count` and `most` limit the number of keys and the access that the table states.
    let (mut parsed, mut count, mut most) = (Vec::new(), usize::MAX, Access::Write);
    let request = spec.parse(all);
    if let Ok(Request::Execute { command, .. }) = &request {
        command.footprint(&mut |key, access| parsed.push((Bytes::copy_from_slice(key.name), access)));
        (count, most) = (parsed.len(), if command.is_read_only() { Access::Read } else { Access::Write });
    }
    let fixed = fixed(spec)
        .flat_map(|run| run.find(arguments).into_iter().flatten().map(move |key| (key.clone(), run.access.min(most))));
    let keys = match spec.keys {
        _ if !are_movable(spec) => fixed.take(count).collect(),
        _ if let Ok(Request::Script { request: ScriptRequest::Run { keys, access, .. }, .. }) = &request => {
            keys.iter().map(|key| (key.clone(), *access)).collect()
        }
        _ if parsed.is_empty() => return Frame::error("ERR Invalid arguments specified for command"),
        // A destination that comes first is last in the footprint.
        [KeySpec { access: Access::Write, .. }, _] => parsed.pop().into_iter().chain(parsed).collect(),
        _ => parsed,
    };
    let keys = keys.into_iter().map(|(key, access)| (Frame::Bulk(key), access));
    Frame::Array(keys.map(|(key, it)| if with_flags { Frame::Array(vec![key, flags(it)]) } else { key }).collect())
}

/// Returns the runs of keys that are at fixed positions.
pub(super) fn fixed(spec: &CommandSpec) -> impl DoubleEndedIterator<Item = &KeySpec> {
    spec.keys.iter().filter(|keys| keys.search == Search::Fixed)
}

/// Returns whether the positions of some keys depend on the arguments.
pub(super) fn are_movable(spec: &CommandSpec) -> bool {
    fixed(spec).count() < spec.keys.len()
}
