//! Commands on streams and consumer groups, such as `XADD`, `XREADGROUP` and `XINFO`.

use super::{CHANGE, FAST_CHANGE, FAST_READ, FAST_WRITE, READ, WRITE, block, execute};
use crate::redis::arguments::{ArgumentReader, integer, is_keyword, keyword};
use crate::redis::error::invalid;
use crate::redis::key_specs::{KeySpec, READS_SECOND, Search, WRITES_SECOND};
use crate::redis::table::Release::{self, V0_3, V0_7};
use crate::redis::table::{CommandSpec, Flags, Parsed, Row};
use crate::redis::{Awaited, RequestError, Sources, quote};
use bytes::Bytes;
use skink_commands::command::family::stream::{
    Claim, Deferred, DeliveryTime, GroupOperation as GroupOp, Interval, InvalidArguments, Keep, NewId, Progress,
    ReadPosition, Reader, References, Removal, StreamId, StreamOperation as Op, Trim,
};
use skink_commands::command::{Order, StreamCommand};
use std::time::Duration;

type Checked<T> = Result<T, RequestError>;

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "stream", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(
        V0_3,
        "xadd key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [<MAXLEN|MINID> [=|~] threshold [LIMIT count]] <*|entry-id> \
         field value [field value ...]",
        -5,
        FAST_WRITE,
    )
    .on_key("Appends an entry.", |reader| on_key(reader, xadd)),
    row(V0_3, "xtrim key <MAXLEN|MINID> [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED]", -4, CHANGE)
        .on_key("Removes the oldest entries.", |reader| on_key(reader, xtrim)),
    row(V0_3, "xdel key entry-id [entry-id ...]", -3, FAST_CHANGE)
        .on_key("Removes entries.", |reader| on_key(reader, |reader| Ok(Op::Delete(ids(reader))))),
    row(V0_7, "xdelex key [KEEPREF|DELREF|ACKED] IDS numids entry-id [entry-id ...]", -5, FAST_CHANGE)
        .on_key("Removes entries, with regard to the groups that need them.", |reader| {
            on_key(reader, |reader| Ok(Op::Remove(defer(removal(reader, None)))))
        }),
    row(V0_7, "xackdel key group [KEEPREF|DELREF|ACKED] IDS numids entry-id [entry-id ...]", -6, FAST_CHANGE).on_key(
        "Acknowledges pending entries, and removes them.",
        |reader| {
            on_key(reader, |mut reader| {
                let group = reader.next();
                Ok(Op::Remove(defer(removal(reader, group))))
            })
        },
    ),
    row(V0_3, "xsetid key last-id [ENTRIESADDED count] [MAXDELETEDID entry-id]", -3, FAST_WRITE)
        .on_key("Sets the last id.", |reader| on_key(reader, xsetid)),
    row(V0_3, "xlen key", 2, FAST_READ)
        .on_key("Returns the number of entries.", |reader| on_key(reader, |_| Ok(Op::Length))),
    row(V0_3, "xrange key first-id last-id [COUNT count]", -4, READ)
        .on_key("Returns a range.", |reader| on_key(reader, |reader| xrange(reader, Order::Ascending))),
    row(V0_3, "xrevrange key last-id first-id [COUNT count]", -4, READ)
        .on_key("Returns a range, newest first.", |reader| on_key(reader, |reader| xrange(reader, Order::Descending))),
    row(
        V0_3,
        "xread [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] entry-id [entry-id ...]",
        -4,
        READ.and(Flags::BLOCKING),
    )
    .on_keys(
        &[KeySpec { search: Search::After("STREAMS"), ..KeySpec::reads(1, -1) }],
        "Returns the entries after an id, or waits for some.",
        |reader| xread(reader, false),
    ),
    row(
        V0_3,
        "xreadgroup GROUP group consumer [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] STREAMS \
         key [key ...] entry-id [entry-id ...]",
        -7,
        CHANGE.and(Flags::BLOCKING),
    )
    .on_keys(
        &[KeySpec { search: Search::After("STREAMS"), ..KeySpec::writes(4, -1) }],
        "Delivers new or pending entries to a consumer.",
        |reader| xread(reader, true),
    ),
    row(V0_3, "xack key group entry-id [entry-id ...]", -4, FAST_CHANGE)
        .on_key("Acknowledges pending entries.", |reader| {
            on_group(reader, |reader| Ok(GroupOp::Acknowledge(ids(reader))))
        }),
    row(V0_3, "xpending key group [[IDLE milliseconds] first-id last-id count [consumer]]", -3, READ)
        .on_key("Summarizes or lists pending entries.", |reader| on_group(reader, xpending)),
    row(
        V0_3,
        "xclaim key group consumer min-idle-time entry-id [entry-id ...] [IDLE milliseconds] \
         [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID last-id]",
        -6,
        FAST_CHANGE,
    )
    .on_key("Takes over pending entries.", |reader| {
        on_group(reader, |reader| Ok(GroupOp::Claim(defer(xclaim(reader)))))
    }),
    row(V0_3, "xautoclaim key group consumer min-idle-time first-id [COUNT count] [JUSTID]", -6, FAST_CHANGE)
        .on_key("Finds and takes over idle pending entries.", |reader| on_group(reader, xautoclaim)),
    row(V0_3, "xgroup", -2, Flags::NONE).container("Manages consumer groups.", XGROUP_SUBCOMMANDS),
    row(V0_3, "xinfo", -2, Flags::NONE).container("Describes streams.", XINFO_SUBCOMMANDS),
];

const XGROUP_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_3, "xgroup|create key group <last-id|$> [MKSTREAM] [ENTRIESREAD count]", -5, WRITE).on_keys(
        WRITES_SECOND,
        "Adds a group.",
        |reader| on_key(reader, |reader| position_group(reader, true)),
    ),
    row(V0_3, "xgroup|setid key group <last-id|$> [ENTRIESREAD count]", -5, CHANGE).on_keys(
        WRITES_SECOND,
        "Sets a group's last delivered id.",
        |reader| on_key(reader, |reader| position_group(reader, false)),
    ),
    row(V0_3, "xgroup|destroy key group", 4, CHANGE)
        .on_keys(WRITES_SECOND, "Removes a group.", |reader| on_group(reader, |_| Ok(GroupOp::Destroy))),
    row(V0_3, "xgroup|createconsumer key group consumer", 5, WRITE).on_keys(
        WRITES_SECOND,
        "Adds a consumer.",
        |reader| on_group(reader, |mut reader| reader.required().map(GroupOp::CreateConsumer)),
    ),
    row(V0_3, "xgroup|delconsumer key group consumer", 5, CHANGE).on_keys(
        WRITES_SECOND,
        "Removes a consumer and its pending entries.",
        |reader| on_group(reader, |mut reader| reader.required().map(GroupOp::DeleteConsumer)),
    ),
    row(V0_3, "xgroup|help", 2, Flags::LOADING).help(),
];

const XINFO_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_3, "xinfo|stream key [FULL [COUNT count]]", -3, READ).on_keys(
        READS_SECOND,
        "Describes a stream.",
        |reader| on_key(reader, |reader| Ok(Op::Info(defer(full_count(reader))))),
    ),
    row(V0_3, "xinfo|groups key", 3, READ)
        .on_keys(READS_SECOND, "Describes a stream's groups.", |reader| on_key(reader, |_| Ok(Op::Groups))),
    row(V0_3, "xinfo|consumers key group", 4, READ)
        .on_keys(READS_SECOND, "Describes a group's consumers.", |reader| on_group(reader, |_| Ok(GroupOp::Consumers))),
    row(V0_3, "xinfo|help", 2, Flags::LOADING).help(),
];

fn on_key(mut reader: ArgumentReader, parse: impl FnOnce(ArgumentReader) -> Checked<Op>) -> Parsed {
    execute(StreamCommand::one(reader.required()?, parse(reader)?))
}

fn on_group(reader: ArgumentReader, parse: impl FnOnce(ArgumentReader) -> Checked<GroupOp>) -> Parsed {
    on_key(reader, |mut reader| Ok(Op::Group { name: reader.required()?, operation: parse(reader)? }))
}

/// Moves an error into the command, because Redis reports it only after it has found the stream or the group.
fn defer<T>(parsed: Checked<T>) -> Deferred<T> {
    parsed.map_err(|error| InvalidArguments(error.without_code()))
}

/// Takes the next argument if it is this keyword and a value follows it.
fn option(reader: &mut ArgumentReader, keyword: &str) -> bool {
    reader.len() > 1 && reader.take_keyword(keyword)
}

fn unsigned(reader: &mut ArgumentReader, if_negative: &'static str) -> Checked<u64> {
    reader.integer()?.try_into().map_err(|_| invalid(if_negative))
}

/// Treats a negative number as 0.
fn or_zero(number: i64) -> u64 {
    number.try_into().unwrap_or(0)
}

/// Treats a count of 0 as no limit.
fn or_all(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

fn id_with(text: &[u8], default_sequence: u64) -> Checked<StreamId> {
    StreamId::parse(text, default_sequence).ok_or(invalid("Invalid stream ID specified as stream command argument"))
}

fn id(text: &[u8]) -> Checked<StreamId> {
    id_with(text, 0)
}

fn ids(reader: ArgumentReader) -> Deferred<Vec<StreamId>> {
    defer(reader.all().iter().map(|text| id(text)).collect())
}

/// Parses the lower bound of an interval for `Ascending`, or the upper one for `Descending`. `(` excludes the id.
fn bound(text: &[u8], order: Order) -> Checked<StreamId> {
    let (sequence, inward, error) = match order {
        Order::Ascending => (0, 1, "invalid start ID for the interval"),
        Order::Descending => (u64::MAX, -1, "invalid end ID for the interval"),
    };
    match text {
        b"-" => Ok(StreamId::ZERO),
        b"+" => Ok(StreamId::MAX),
        [b'(', excluded @ ..] => id_with(excluded, sequence)?.checked_add(inward).ok_or(invalid(error)),
        _ => id_with(text, sequence),
    }
}

fn interval(first: &[u8], last: &[u8]) -> Checked<Interval> {
    Ok(Interval { first: bound(first, Order::Ascending)?, last: bound(last, Order::Descending)? })
}

/// Takes `KEEPREF`, `DELREF` or `ACKED` if it is next and none has been taken. Returns whether it did.
fn take_references(reader: &mut ArgumentReader, references: &mut Option<References>) -> bool {
    let meanings = [("KEEPREF", References::Keep), ("DELREF", References::Delete), ("ACKED", References::Respect)];
    let found = reader.peek(0).filter(|_| references.is_none()).and_then(|word| keyword(word, &meanings));
    found.is_some_and(|found| references.replace(found).is_none() && reader.next().is_some())
}

/// Parses the options of `XDELEX` or `XACKDEL`.
fn removal(mut reader: ArgumentReader, group: Option<Bytes>) -> Checked<Removal> {
    let (mut references, mut texts) = (None, None);
    while reader.len() > 0 {
        if option(&mut reader, "IDS") {
            let count = reader.at_least(1, "Number of IDs must be a positive integer")?;
            let too_few = |_| invalid("The `numids` parameter must match the number of arguments");
            texts = Some(reader.take(count).map_err(too_few)?);
        } else if !take_references(&mut reader, &mut references) {
            return Err(RequestError::Syntax);
        }
    }
    let ids = texts.ok_or(invalid("IDS option is required"))?.iter().map(|text| id(text).ok()).collect();
    Ok(Removal { group, references: references.unwrap_or(References::Keep), ids })
}

/// The options that `XADD` and `XTRIM` share.
#[derive(Default)]
struct TrimOptions {
    keep: Option<Keep>,
    is_approximate: bool,
    limit: Option<u64>,
    references: Option<References>,
}

impl TrimOptions {
    /// Takes options up to the first other argument.
    fn take(&mut self, reader: &mut ArgumentReader) -> Checked<()> {
        loop {
            let is_by_len = option(reader, "MAXLEN");
            if is_by_len || option(reader, "MINID") {
                if self.keep.is_some() {
                    return Err(invalid("syntax error, MAXLEN and MINID options at the same time are not compatible"));
                }
                self.is_approximate = !option(reader, "=") && option(reader, "~");
                self.keep = Some(match is_by_len {
                    true => Keep::Newest(unsigned(reader, "The MAXLEN argument must be >= 0.")?),
                    false => Keep::From(id(&reader.required()?)?),
                });
            } else if option(reader, "LIMIT") {
                self.limit = Some(unsigned(reader, "The LIMIT argument must be >= 0.")?);
            } else if !take_references(reader, &mut self.references) {
                return Ok(());
            }
        }
    }

    /// Checks the combination of the options. Returns `None` if they ask for no trim.
    fn finish(&self) -> Checked<Option<Trim>> {
        if self.keep.is_none() && self.limit > Some(0) {
            return Err(invalid("syntax error, LIMIT cannot be used without specifying a trimming strategy"));
        } else if self.limit.is_some() && !self.is_approximate {
            return Err(invalid("syntax error, LIMIT cannot be used without the special ~ option"));
        }
        let limit = self.is_approximate.then(|| self.limit.map_or(100 * Trim::STEP, or_all));
        Ok(self.keep.map(|keep| Trim { keep, limit }))
    }
}

fn xadd(mut reader: ArgumentReader) -> Checked<Op> {
    let (mut options, mut only_if_exists) = (TrimOptions::default(), false);
    // `NOMKSTREAM` may come before, between or after the options for trimming.
    while options.take(&mut reader).map(|()| reader.take_keyword("NOMKSTREAM"))? {
        only_if_exists = true;
    }
    let id = match reader.next().as_deref() {
        None | Some(b"*") => NewId::Automatic,
        Some([ms @ .., b'-', b'*']) if !ms.contains(&b'-') => NewId::InMs(id(ms)?.ms),
        Some(text) => NewId::Exact(id(text)?),
    };
    let trim = options.finish()?;
    let fields = if reader.len() == 0 { Err(reader.wrong_arity()) } else { reader.pairs() }?.into_vec();
    if id == NewId::Exact(StreamId::ZERO) {
        return Err(invalid("The ID specified in XADD must be greater than 0-0"));
    }
    Ok(match (trim, options.references) {
        (None, _) | (_, None | Some(References::Keep)) => Op::Add { id, fields, trim, only_if_exists },
        (Some(trim), Some(references)) => Op::AddWith { id, fields, trim, references, only_if_exists },
    })
}

fn xtrim(mut reader: ArgumentReader) -> Checked<Op> {
    let mut options = TrimOptions::default();
    options.take(&mut reader).and_then(|()| reader.end())?;
    // `LIMIT 0` alone gets the error for a missing strategy, not that of `finish`.
    let trim = if (options.keep, options.limit) == (None, Some(0)) { None } else { options.finish()? };
    let trim = trim.ok_or(invalid("syntax error, XTRIM must be called with a trimming strategy"))?;
    Ok(options.references.filter(|it| *it != References::Keep).map_or(Op::Trim(trim), |it| Op::TrimWith(trim, it)))
}

fn xsetid(mut reader: ArgumentReader) -> Checked<Op> {
    let (last_id, mut entries_added, mut max_deleted_id) = (id(&reader.required()?)?, None, StreamId::ZERO);
    while max_deleted_id <= last_id {
        if reader.take_keyword("ENTRIESADDED") {
            entries_added = Some(unsigned(&mut reader, "entries_added must be positive")?);
        } else if reader.take_keyword("MAXDELETEDID") {
            max_deleted_id = id(&reader.required()?)?;
        } else {
            return reader.end().map(|()| Op::SetId { last_id, entries_added, max_deleted_id });
        }
    }
    Err(invalid("The ID specified in XSETID is smaller than the provided max_deleted_entry_id"))
}

fn xrange(mut reader: ArgumentReader, order: Order) -> Checked<Op> {
    let (from, to, mut count) = (reader.required()?, reader.required()?, u64::MAX);
    let ids = if order == Order::Ascending { interval(&from, &to) } else { interval(&to, &from) }?;
    while reader.take_keyword("COUNT") {
        count = or_zero(reader.integer()?);
    }
    reader.end().map(|()| Op::Range { ids, order, count })
}

/// Parses `XREAD` or `XREADGROUP`.
fn xread(mut reader: ArgumentReader, is_for_group: bool) -> Parsed {
    // `timeout` is `None` without `BLOCK`, and `Some(None)` to wait for ever. `names` are the group and the consumer.
    let (mut count, mut timeout, mut names, mut acknowledges) = (u64::MAX, None, None, true);
    let mut min_idle_ms = None;
    let only_for_group = |name| match is_for_group {
        true => Ok(()),
        false => Err(invalid(format!("The {name} option is only supported by XREADGROUP. You called XREAD instead."))),
    };
    while !option(&mut reader, "STREAMS") {
        if option(&mut reader, "BLOCK") {
            let ms = reader.timeout_ms()?;
            timeout = Some((ms > 0).then(|| Duration::from_millis(ms)));
        } else if option(&mut reader, "COUNT") {
            count = or_all(or_zero(reader.integer()?));
        } else if reader.len() > 2 && reader.take_keyword("GROUP") {
            names = only_for_group("GROUP").map(|()| reader.next().zip(reader.next()))?;
        } else if option(&mut reader, "CLAIM") {
            only_for_group("CLAIM")?;
            let ms = reader.integer().map_err(|_| invalid("min-idle-time is not an integer or out of range"))?;
            min_idle_ms = Some(u64::try_from(ms).map_err(|_| invalid("min-idle-time must be a positive integer"))?);
        } else if reader.take_keyword("NOACK") {
            acknowledges = only_for_group("NOACK").map(|()| false)?;
        } else {
            return Err(RequestError::Syntax);
        }
    }
    if reader.len() % 2 == 1 {
        let (name, id) = if is_for_group { ("xreadgroup", '>') } else { ("xread", '$') };
        let text =
            format!("Unbalanced '{name}' list of streams: for each stream key an ID or '{id}' must be specified.");
        return Err(invalid(text));
    } else if is_for_group && names.is_none() {
        return Err(invalid("Missing GROUP option for XREADGROUP"));
    }
    let (keys, mut after) = (reader.take(reader.len() as u64 / 2)?, Vec::new());
    // Evaluation ends at the first error, and a text for each id would multiply the command's size.
    while let Some(text) = reader.next().filter(|_| after.last().is_none_or(Result::is_ok)) {
        after.push(defer(read_position(&text, is_for_group)));
    }
    let reader = names.map(|(group, consumer)| Box::new(Reader { group, consumer, acknowledges }));
    // With an invalid ID, or one that asks for a consumer's history, there is a reply in any state.
    let (awaited, may_wait) = match &reader {
        None => (Awaited::Entry, after.iter().all(Result::is_ok)),
        Some(reader) => (
            Awaited::GroupEntry { group: reader.group.clone(), min_idle_ms },
            after.iter().all(|id| *id == Ok(ReadPosition::New)),
        ),
    };
    let command = |keys| match (reader, min_idle_ms) {
        (Some(reader), Some(ms)) => {
            StreamCommand::ReadClaiming { keys, after, count, claimer: Box::new((*reader, ms)) }
        }
        (reader, _) => StreamCommand::Read { keys, after, count, reader },
    };
    match timeout {
        Some(timeout) if may_wait => block(command(keys.clone()), Sources { keys, awaited, demand: count, timeout }),
        _ => execute(command(keys)),
    }
}

fn read_position(text: &[u8], is_for_group: bool) -> Checked<ReadPosition> {
    match (text, is_for_group) {
        (b"$", false) | (b">", true) => Ok(ReadPosition::New),
        (b"+", false) => Ok(ReadPosition::Last),
        ([sign @ (b'$' | b'+')], true) => Err(invalid(format!(
            "The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
             specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty result \
             set.",
            char::from(*sign)
        ))),
        (b">", false) => Err(invalid(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )),
        // Redis takes the highest id for `>`.
        _ if is_for_group && id(text)? == StreamId::MAX => Ok(ReadPosition::New),
        _ => id(text).map(ReadPosition::After),
    }
}

fn xpending(mut reader: ArgumentReader) -> Checked<GroupOp> {
    let min_idle_ms = match reader.len() {
        0 => return Ok(GroupOp::PendingSummary),
        3..=6 if reader.take_keyword("IDLE") => or_zero(reader.integer()?),
        3..=6 => 0,
        _ => return Err(RequestError::Syntax),
    };
    let (first, last, count) = (reader.required()?, reader.required()?, or_zero(reader.integer()?));
    Ok(GroupOp::Pending { ids: interval(&first, &last)?, count, consumer: reader.next(), min_idle_ms })
}

fn claim_number(reader: &mut ArgumentReader, name: &str) -> Checked<i64> {
    let command = reader.spec().name;
    reader.integer().map_err(|_| invalid(format!("Invalid {name} argument for {}", command.to_ascii_uppercase())))
}

/// Takes `consumer min-idle-time`.
fn claim(reader: &mut ArgumentReader) -> Checked<Claim> {
    let (consumer, min_idle_ms) = (reader.required()?, or_zero(claim_number(reader, "min-idle-time")?));
    Ok(Claim { consumer, min_idle_ms, ..Claim::default() })
}

fn xclaim(mut reader: ArgumentReader) -> Checked<(Claim, Vec<StreamId>, StreamId)> {
    let (mut claim, mut last_id) = (claim(&mut reader)?, StreamId::ZERO);
    // The ids end at the first argument that is not one.
    let ids = std::iter::from_fn(|| id(reader.peek(0)?).ok().inspect(|_| drop(reader.next()))).collect();
    loop {
        if reader.take_keyword("FORCE") {
            claim.is_forced = true;
        } else if reader.take_keyword("JUSTID") {
            claim.only_ids = true;
        } else if option(&mut reader, "IDLE") {
            claim.time = Some(DeliveryTime::AgoMs(claim_number(&mut reader, "IDLE option")?));
        } else if option(&mut reader, "TIME") {
            claim.time = Some(DeliveryTime::AtMs(claim_number(&mut reader, "TIME option")?));
        } else if option(&mut reader, "RETRYCOUNT") {
            claim.deliveries = claim_number(&mut reader, "RETRYCOUNT option")?.try_into().ok();
        } else if option(&mut reader, "LASTID") {
            last_id = id(&reader.required()?)?;
        } else if let Some(other) = reader.next() {
            return Err(invalid(format!("Unrecognized XCLAIM option '{}'", quote(&other))));
        } else {
            return Ok((claim, ids, last_id));
        }
    }
}

fn xautoclaim(mut reader: ArgumentReader) -> Checked<GroupOp> {
    let (mut claim, start, mut count) = (claim(&mut reader)?, bound(&reader.required()?, Order::Ascending)?, 100);
    loop {
        if option(&mut reader, "COUNT") {
            let number = reader.integer().ok().filter(|count| (1..=i64::MAX / 16).contains(count));
            count = number.map(or_zero).ok_or(invalid("COUNT must be > 0"))?;
        } else if reader.take_keyword("JUSTID") {
            claim.only_ids = true;
        } else {
            return reader.end().map(|()| GroupOp::AutoClaim { claim, start, count });
        }
    }
}

/// Parses `XGROUP CREATE` or `XGROUP SETID`.
fn position_group(mut reader: ArgumentReader, is_new: bool) -> Checked<Op> {
    let misuse =
        RequestError::SubcommandArity { subcommand: if is_new { "CREATE" } else { "SETID" }, command: "XGROUP" };
    let (name, text, mut entries_read, mut creates_stream) = (reader.required()?, reader.required()?, None, false);
    let last_id = match &text[..] {
        _ if reader.len() > 3 => Err(misuse.clone()),
        b"$" => Ok(None),
        b"-" | b"+" if !is_new => bound(&text, Order::Ascending).map(Some),
        text => id(text).map(Some),
    };
    while reader.len() > 0 {
        if is_new && reader.take_keyword("MKSTREAM") {
            creates_stream = true;
        } else if option(&mut reader, "ENTRIESREAD") {
            entries_read = match reader.integer()? {
                ..-1 => return Err(invalid("value for ENTRIESREAD must be positive or -1")),
                count => count.try_into().ok(),
            };
        } else {
            return Err(misuse);
        }
    }
    let progress = defer(last_id.map(|last_id| Progress { last_id, entries_read }));
    Ok(match is_new {
        true => Op::CreateGroup { name, progress, creates_stream },
        false => Op::Group { name, operation: GroupOp::SetId(progress) },
    })
}

/// Parses `[FULL [COUNT count]]`.
fn full_count(reader: ArgumentReader) -> Checked<Option<u64>> {
    const DEFAULT: u64 = 10;
    match &reader.all()[..] {
        [] => Ok(None),
        [full] if is_keyword(full, "FULL") => Ok(Some(DEFAULT)),
        [full, option, count] if is_keyword(full, "FULL") && is_keyword(option, "COUNT") => {
            Ok(Some(integer(count)?.try_into().map_or(DEFAULT, or_all)))
        }
        _ => Err(RequestError::SubcommandArity { subcommand: "STREAM", command: "XINFO" }),
    }
}
