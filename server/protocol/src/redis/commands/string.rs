//! Commands on strings, such as `GET`, `SET`, `INCR` and `APPEND`.

use super::{FAST_CHANGE, FAST_READ, FAST_WRITE, READ, WRITE, execute};
use crate::redis::RequestError;
use crate::redis::arguments::{ArgumentReader, integer, is_keyword, time_form, value_condition};
use crate::redis::error::invalid;
use crate::redis::key_specs::{KeySpec, READS_ALL};
use crate::redis::table::Release::{self, V0_2, V0_7};
use crate::redis::table::{CommandSpec, Flags, Parsed, Row};
use bytes::Bytes;
use skink_commands::command::family::keyspace::TimeForm;
use skink_commands::command::family::string::{BoundedIncrement, Bounds, SubsequenceOutput};
use skink_commands::command::{Expiry, Put, PutMode, StringCommand, Unmet};

const WRITES_PAIRS: &[KeySpec] = &[KeySpec { step: 2, ..KeySpec::writes(1, -1) }];

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "string", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_2, "get key", 2, FAST_READ).on_key("Returns the value of a key.", get),
    row(
        V0_2,
        "set key value [NX|XX|IFEQ current|IFNE current] [GET] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]",
        -3,
        WRITE,
    )
    .on_key("Sets the value of a key, optionally only if a condition holds.", set),
    row(V0_2, "setnx key value", 3, FAST_WRITE)
        .on_key("Sets the value of a key that does not exist.", |reader| put_many(reader, true)),
    row(V0_2, "setex key seconds value", 4, WRITE)
        .on_key("Sets the value of a key and its time to live in seconds.", |reader| {
            set_with_expiry(reader, TimeForm::InSeconds)
        }),
    row(V0_2, "psetex key milliseconds value", 4, WRITE)
        .on_key("Sets the value of a key and its time to live in milliseconds.", |reader| {
            set_with_expiry(reader, TimeForm::InMs)
        }),
    row(V0_2, "getset key value", 3, FAST_WRITE)
        .on_key("Sets the value of a key and returns the previous value.", getset),
    row(V0_2, "getdel key", 2, FAST_CHANGE).on_key("Returns the value of a key and deletes the key.", getdel),
    row(
        V0_2,
        "getex key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST]",
        -2,
        FAST_CHANGE,
    )
    .on_key("Returns the value of a key and changes the key's expiry.", getex),
    row(V0_2, "mget key [key ...]", -2, FAST_READ).on_keys(READS_ALL, "Returns the values of keys.", mget),
    row(V0_2, "mset key value [key value ...]", -3, WRITE).on_keys(
        WRITES_PAIRS,
        "Sets the values of keys.",
        |reader| put_many(reader, false),
    ),
    row(V0_2, "msetnx key value [key value ...]", -3, WRITE).on_keys(
        WRITES_PAIRS,
        "Sets the values of keys if none of them exists.",
        |reader| put_many(reader, true),
    ),
    row(
        V0_7,
        "msetex numkeys key value [key value ...] [NX|XX] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|KEEPTTL]",
        -4,
        WRITE,
    )
    .on_keys(
        &[KeySpec { step: 2, ..KeySpec::writes(1, 1).counted() }],
        "Sets the values and the expiry of keys.",
        msetex,
    ),
    row(V0_2, "incr key", 2, FAST_WRITE).on_key("Adds one to a number.", |reader| increment(reader, 1)),
    row(V0_2, "decr key", 2, FAST_WRITE).on_key("Subtracts one from a number.", |reader| increment(reader, -1)),
    row(V0_2, "incrby key increment", 3, FAST_WRITE).on_key("Adds to a number.", incrby),
    row(V0_2, "decrby key decrement", 3, FAST_WRITE).on_key("Subtracts from a number.", decrby),
    row(V0_2, "incrbyfloat key float", 3, FAST_WRITE).on_key("Adds to a decimal number.", incrbyfloat),
    row(
        V0_7,
        "increx key [BYFLOAT float|BYINT increment] [SATURATE] [LBOUND min] [UBOUND max] \
         [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST] [ENX]",
        -2,
        FAST_WRITE,
    )
    .on_key("Adds to a number within bounds, and sets its expiry.", increx),
    row(V0_2, "append key value", 3, FAST_WRITE).on_key("Appends to a value.", append),
    row(V0_2, "strlen key", 2, FAST_READ).on_key("Returns the length of a value in bytes.", strlen),
    row(V0_2, "getrange key start end", 4, READ).on_key("Returns part of a value.", getrange),
    row(V0_2, "substr key start end", 4, READ).on_key("Returns part of a value; same as GETRANGE.", getrange),
    row(V0_2, "setrange key offset value", 4, WRITE).on_key("Overwrites part of a value.", setrange),
    row(V0_2, "lcs key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]", -3, READ).on_keys(
        &[KeySpec::reads(1, 2)],
        "Returns the longest common subsequence of two values.",
        lcs,
    ),
];

fn get(mut reader: ArgumentReader) -> Parsed {
    execute(StringCommand::Read { key: reader.required()? })
}

fn mget(reader: ArgumentReader) -> Parsed {
    execute(StringCommand::ReadMany { keys: reader.all() })
}

/// Builds a put with Redis semantics: an unmet condition is answered with nil.
fn upsert(key: Bytes, value: Bytes) -> Put {
    Put { unmet: Unmet::Skip, ..Put::new(PutMode::Upsert, key, value) }
}

fn set(mut reader: ArgumentReader) -> Parsed {
    let mut put = upsert(reader.required()?, reader.required()?);
    let mut expiry = ExpiryOption::default();
    while let Some(option) = reader.next() {
        let (has_mode, has_condition) = (put.mode != PutMode::Upsert, put.condition.is_some());
        if is_keyword(&option, "NX") && put.mode != PutMode::Update && !has_condition {
            put.mode = PutMode::Create;
        } else if is_keyword(&option, "XX") && put.mode != PutMode::Create && !has_condition {
            put.mode = PutMode::Update;
        } else if let Some(condition) = value_condition(&option).filter(|_| !has_mode && !has_condition) {
            put.condition = Some(condition(reader.required()?));
        } else if is_keyword(&option, "GET") {
            put.return_previous = true;
        } else if is_keyword(&option, "KEEPTTL") {
            expiry.set(ExpiryOption::Other)?;
        } else {
            expiry.set_time(&option, &mut reader)?;
        }
    }
    put.expiry = expiry.value(&reader, Expiry::Keep)?.unwrap_or(Expiry::Never);
    execute(put)
}

fn set_with_expiry(mut reader: ArgumentReader, form: TimeForm) -> Parsed {
    let key = reader.required()?;
    let expiry = reader.positive_expiry(form)?;
    let put = upsert(key, reader.required()?);
    execute(Put { expiry, ..put })
}

fn getset(mut reader: ArgumentReader) -> Parsed {
    let put = upsert(reader.required()?, reader.required()?);
    execute(Put { return_previous: true, ..put })
}

fn getdel(mut reader: ArgumentReader) -> Parsed {
    execute(StringCommand::ReadAndDelete { key: reader.required()? })
}

fn getex(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    let mut expiry = ExpiryOption::default();
    while let Some(option) = reader.next() {
        if is_keyword(&option, "PERSIST") {
            expiry.set(ExpiryOption::Other)?;
        } else {
            expiry.set_time(&option, &mut reader)?;
        }
    }
    execute(StringCommand::ReadAndExpire { key, expiry: expiry.value(&reader, Expiry::Never)?.unwrap_or(Expiry::Keep) })
}

/// The expiry option of a command. As in Redis, an option may be repeated and the last one wins, different options
/// conflict, and numbers are validated only after all options are recognized.
#[derive(Default)]
enum ExpiryOption {
    /// No expiry option was given.
    #[default]
    None,
    /// The command's option that takes no time (`KEEPTTL` or `PERSIST`).
    Other,
    /// A time.
    Time(TimeForm, Bytes),
}

impl ExpiryOption {
    fn set(&mut self, to: ExpiryOption) -> Result<(), RequestError> {
        let goes_together = match (&*self, &to) {
            (ExpiryOption::None, _) | (ExpiryOption::Other, ExpiryOption::Other) => true,
            (ExpiryOption::Time(form, _), ExpiryOption::Time(again, _)) => form == again,
            _ => false,
        };
        if !goes_together {
            return Err(RequestError::Syntax);
        }
        *self = to;
        Ok(())
    }

    fn set_time(&mut self, option: &[u8], reader: &mut ArgumentReader) -> Result<(), RequestError> {
        let form = time_form(option).ok_or(RequestError::Syntax)?;
        let number = reader.required()?;
        self.set(ExpiryOption::Time(form, number))
    }

    /// Returns the expiry, or `None` if no option was given. `other` is the meaning of the option without a time.
    fn value(&self, reader: &ArgumentReader, other: Expiry) -> Result<Option<Expiry>, RequestError> {
        match self {
            ExpiryOption::None => Ok(None),
            ExpiryOption::Other => Ok(Some(other)),
            ExpiryOption::Time(form, number) => reader.positive_expiry_of(*form, number).map(Some),
        }
    }
}

fn put_many(reader: ArgumentReader, only_if_none_exists: bool) -> Parsed {
    execute(StringCommand::PutMany { entries: reader.pairs()?.into_vec(), only_if_none_exists })
}

fn msetex(mut reader: ArgumentReader) -> Parsed {
    let count = reader.integer().ok().filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(invalid("invalid numkeys value"))?.unsigned_abs();
    let words = reader.take(2 * count).map_err(|_| invalid("wrong number of key-value pairs"))?;
    let (mut mode, mut expiry) = (PutMode::Upsert, ExpiryOption::default());
    while let Some(option) = reader.next() {
        if is_keyword(&option, "NX") && mode != PutMode::Update {
            mode = PutMode::Create;
        } else if is_keyword(&option, "XX") && mode != PutMode::Create {
            mode = PutMode::Update;
        } else if is_keyword(&option, "KEEPTTL") {
            expiry.set(ExpiryOption::Other)?;
        } else {
            expiry.set_time(&option, &mut reader)?;
        }
    }
    let entries = words.as_chunks().0.iter().map(|[key, value]| (key.clone(), value.clone())).collect();
    let expiry = expiry.value(&reader, Expiry::Keep)?.unwrap_or(Expiry::Never);
    execute(StringCommand::PutManyExpiring { entries, mode, expiry })
}

/// No option may be repeated. The numbers of `BYFLOAT` are checked when the command is evaluated.
fn increx(mut reader: ArgumentReader) -> Parsed {
    let (key, mut expiry) = (reader.required()?, ExpiryOption::default());
    let (mut by_integer, mut by_float, mut min, mut max) = (None, None, None, None);
    let (mut saturates, mut keeps_expiry) = (false, false);
    let number =
        |text: &[u8], name| integer(text).map_err(|_| invalid(format!("{name} is not an integer or out of range")));
    while let Some(option) = reader.next() {
        let has_amount = by_integer.is_some() || by_float.is_some();
        match (&option[..], &expiry) {
            (word, _) if is_keyword(word, "BYINT") && !has_amount => {
                by_integer = Some(number(&reader.required()?, "Increment")?);
            }
            (word, _) if is_keyword(word, "BYFLOAT") && !has_amount => by_float = Some(reader.required()?),
            (word, _) if is_keyword(word, "LBOUND") && min.is_none() => min = Some(reader.required()?),
            (word, _) if is_keyword(word, "UBOUND") && max.is_none() => max = Some(reader.required()?),
            (word, _) if is_keyword(word, "SATURATE") && !saturates => saturates = true,
            (word, ExpiryOption::None | ExpiryOption::Time(..)) if is_keyword(word, "ENX") && !keeps_expiry => {
                keeps_expiry = true;
            }
            (word, ExpiryOption::None) if is_keyword(word, "PERSIST") && !keeps_expiry => expiry = ExpiryOption::Other,
            (word, ExpiryOption::None) => expiry.set_time(word, &mut reader)?,
            _ => return Err(RequestError::Syntax),
        }
    }
    let bounds = match by_float {
        Some(by) => Bounds::Float { by, min, max },
        None => {
            let min = min.map_or(Ok(i64::MIN), |text| number(&text, "LBOUND"))?;
            let max = max.map_or(Ok(i64::MAX), |text| number(&text, "UBOUND"))?;
            if min > max {
                return Err(invalid("LBOUND can't be greater than UBOUND"));
            }
            Bounds::Integer { by: by_integer.unwrap_or(1), min, max }
        }
    };
    if keeps_expiry && matches!(expiry, ExpiryOption::None) {
        return Err(invalid("ENX flag requires an expiration"));
    }
    let expiry = expiry.value(&reader, Expiry::Never)?.unwrap_or(Expiry::Keep);
    let increment = Box::new(BoundedIncrement { bounds, saturates, expiry, keeps_expiry });
    execute(StringCommand::IncrementWithin { key, increment })
}

fn increment(mut reader: ArgumentReader, by: i64) -> Parsed {
    execute(StringCommand::Increment { key: reader.required()?, by })
}

fn incrby(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    let by = reader.integer()?;
    execute(StringCommand::Increment { key, by })
}

fn decrby(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    let by = reader.integer()?.checked_neg().ok_or(invalid("decrement would overflow"))?;
    execute(StringCommand::Increment { key, by })
}

fn incrbyfloat(mut reader: ArgumentReader) -> Parsed {
    execute(StringCommand::IncrementFloat { key: reader.required()?, by: reader.required()? })
}

fn append(mut reader: ArgumentReader) -> Parsed {
    let (key, bytes) = (reader.required()?, reader.required()?);
    execute(StringCommand::Append { key, bytes })
}

fn strlen(mut reader: ArgumentReader) -> Parsed {
    execute(StringCommand::Length { key: reader.required()? })
}

fn getrange(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    let (start, end) = (reader.integer()?, reader.integer()?);
    execute(StringCommand::ReadPart { key, start, end })
}

fn setrange(mut reader: ArgumentReader) -> Parsed {
    let key = reader.required()?;
    let offset = u64::try_from(reader.integer()?).map_err(|_| invalid("offset is out of range"))?;
    let bytes = reader.required()?;
    execute(StringCommand::WritePart { key, offset, bytes })
}

fn lcs(mut reader: ArgumentReader) -> Parsed {
    let keys = [reader.required()?, reader.required()?];
    let (mut wants_len, mut wants_matches, mut with_lens, mut min_len) = (false, false, false, 0);
    while let Some(option) = reader.next() {
        match &option[..] {
            option if is_keyword(option, "LEN") => wants_len = true,
            option if is_keyword(option, "IDX") => wants_matches = true,
            option if is_keyword(option, "WITHMATCHLEN") => with_lens = true,
            option if is_keyword(option, "MINMATCHLEN") => min_len = u64::try_from(reader.integer()?).unwrap_or(0),
            _ => return Err(RequestError::Syntax),
        }
    }
    let output = match (wants_len, wants_matches) {
        (true, true) => return Err(invalid("If you want both the length and indexes, please just use IDX.")),
        (true, false) => SubsequenceOutput::Length,
        (false, true) => SubsequenceOutput::Matches { min_len, with_lens },
        (false, false) => SubsequenceOutput::Bytes,
    };
    execute(StringCommand::Subsequence { keys, output })
}
