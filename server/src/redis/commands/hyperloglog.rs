//! Commands on HyperLogLogs: `PFADD`, `PFCOUNT` and `PFMERGE`.

use super::{FAST_WRITE, READ, WRITE, execute};
use crate::redis::key_specs::{KeySpec, READS_ALL};
use crate::redis::table::{CommandSpec, Flags, Parser};
use skink_engine::command::HyperLogLogCommand::{Add, Count, Merge};

const fn row(usage: &'static str, flags: Flags, summary: &'static str, parser: Parser) -> CommandSpec {
    CommandSpec::on_key(usage, -2, flags, "hyperloglog", summary, parser)
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row("pfadd key [element [element ...]]", FAST_WRITE, "Adds elements.", |mut it| {
        execute(Add { key: it.required()?, elements: it.all() })
    }),
    row("pfcount key [key ...]", READ, "Estimates the number of distinct elements. Never writes.", |it| {
        execute(Count { keys: it.all() })
    })
    .with_keys(READS_ALL),
    row("pfmerge destkey [sourcekey [sourcekey ...]]", WRITE, "Adds the elements of other keys.", |it| {
        execute(Merge { keys: it.all() })
    })
    .with_keys(&[KeySpec::writes(1, 1), KeySpec::reads(2, -1)]),
];
