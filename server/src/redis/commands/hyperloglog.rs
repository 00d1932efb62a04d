//! Commands on HyperLogLogs: `PFADD`, `PFCOUNT` and `PFMERGE`.

use super::{FAST_WRITE, READ, WRITE, execute};
use crate::redis::key_specs::{KeySpec, READS_ALL};
use crate::redis::table::Release::{self, V0_3};
use crate::redis::table::{CommandSpec, Flags, Parser};
use skink_engine::command::HyperLogLogCommand::{Add, Count, Merge};

const fn row(since: Release, usage: &'static str, flags: Flags, summary: &'static str, parser: Parser) -> CommandSpec {
    CommandSpec::on_key(since, usage, -2, flags, "hyperloglog", summary, parser)
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_3, "pfadd key [element [element ...]]", FAST_WRITE, "Adds elements.", |mut it| {
        execute(Add { key: it.required()?, elements: it.all() })
    }),
    row(V0_3, "pfcount key [key ...]", READ, "Estimates the number of distinct elements. Never writes.", |it| {
        execute(Count { keys: it.all() })
    })
    .with_keys(READS_ALL),
    row(V0_3, "pfmerge destkey [sourcekey [sourcekey ...]]", WRITE, "Adds the elements of other keys.", |it| {
        execute(Merge { keys: it.all() })
    })
    .with_keys(&[KeySpec::writes(1, 1), KeySpec::reads(2, -1)]),
];
