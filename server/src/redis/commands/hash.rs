//! Commands on hashes, such as `HSET`, `HGET` and `HSCAN`.

use super::{FAST_CHANGE, FAST_READ, FAST_WRITE, READ, execute};
use crate::redis::RequestError;
use crate::redis::arguments::ArgumentReader;
use crate::redis::table::Release::{self, V0_3};
use crate::redis::table::{CommandSpec, Flags, Parsed, Parser};
use skink_engine::command::HashCommand;
use skink_engine::command::hash::{HashOperation as Op, Parts};

const fn row(
    since: Release,
    usage: &'static str,
    arity: i32,
    flags: Flags,
    summary: &'static str,
    parser: Parser,
) -> CommandSpec {
    CommandSpec::on_key(since, usage, arity, flags, "hash", summary, parser)
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_3, "hset key field value [field value ...]", -4, FAST_WRITE, "Sets fields.", |it| set(it, true)),
    row(V0_3, "hmset key field value [field value ...]", -4, FAST_WRITE, "Sets fields.", |it| set(it, false)),
    row(V0_3, "hsetnx key field value", 4, FAST_WRITE, "Sets a field unless it exists.", |it| {
        on_key(it, |mut it| Ok(Op::Create { field: it.required()?, value: it.required()? }))
    }),
    row(V0_3, "hdel key field [field ...]", -3, FAST_CHANGE, "Deletes fields.", |it| {
        on_key(it, |it| Ok(Op::Delete { fields: it.all() }))
    }),
    row(V0_3, "hincrby key field increment", 4, FAST_WRITE, "Adds an integer to a field.", |it| {
        on_key(it, |mut it| Ok(Op::Increment { field: it.required()?, by: it.integer()? }))
    }),
    row(V0_3, "hincrbyfloat key field float", 4, FAST_WRITE, "Adds a number to a field.", |it| {
        on_key(it, |mut it| Ok(Op::IncrementFloat { field: it.required()?, by: it.required()? }))
    }),
    row(V0_3, "hget key field", 3, FAST_READ, "Returns the value of a field.", |it| {
        on_key(it, |mut it| Ok(Op::Get { field: it.required()? }))
    }),
    row(V0_3, "hmget key field [field ...]", -3, FAST_READ, "Returns the values of fields.", |it| {
        on_key(it, |it| Ok(Op::GetMany { fields: it.all() }))
    }),
    row(V0_3, "hgetall key", 2, READ, "Returns all fields and values.", |it| {
        on_key(it, |_| Ok(Op::GetAll(Parts::Both)))
    }),
    row(V0_3, "hkeys key", 2, READ, "Returns all fields.", |it| on_key(it, |_| Ok(Op::GetAll(Parts::Fields)))),
    row(V0_3, "hvals key", 2, READ, "Returns all values.", |it| on_key(it, |_| Ok(Op::GetAll(Parts::Values)))),
    row(V0_3, "hexists key field", 3, FAST_READ, "Returns whether a field exists.", |it| {
        on_key(it, |mut it| Ok(Op::Exists { field: it.required()? }))
    }),
    row(V0_3, "hstrlen key field", 3, FAST_READ, "Returns the length of a field's value.", |it| {
        on_key(it, |mut it| Ok(Op::ValueLength { field: it.required()? }))
    }),
    row(V0_3, "hlen key", 2, FAST_READ, "Returns the number of fields.", |it| on_key(it, |_| Ok(Op::Length))),
    row(V0_3, "hrandfield key [count [WITHVALUES]]", -2, READ, "Returns random fields.", |it| {
        on_key(it, |it| it.sample_with("WITHVALUES").map(|(sample, with_values)| Op::Random { sample, with_values }))
    }),
    row(V0_3, "hscan key cursor [MATCH pattern] [COUNT count]", -3, READ, "Iterates over the fields.", |it| {
        on_key(it, |it| it.member_scan().map(Op::Scan))
    }),
];

fn on_key(mut reader: ArgumentReader, parse: impl FnOnce(ArgumentReader) -> Result<Op, RequestError>) -> Parsed {
    execute(HashCommand { key: reader.required()?, operation: parse(reader)? })
}

fn set(reader: ArgumentReader, counts: bool) -> Parsed {
    on_key(reader, |reader| Ok(Op::Set { entries: reader.pairs()?, counts }))
}
