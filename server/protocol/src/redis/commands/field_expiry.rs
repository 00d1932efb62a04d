//! The commands on hashes that take `FIELDS`: `HEXPIRE` and its relatives, `HGETEX`, `HSETEX` and `HGETDEL`.
//!
//! Their errors are those of Redis 8.8, which words the same mistake differently for each group.

use super::hash::{on_key, row};
use super::{FAST_CHANGE, FAST_READ, FAST_WRITE};
use crate::redis::RequestError;
use crate::redis::arguments::{ArgumentReader, expiry_of, is_keyword, keyword, time_form};
use crate::redis::error::{invalid, quote};
use crate::redis::table::CommandSpec;
use crate::redis::table::Release::V0_6;
use bytes::Bytes;
use skink_commands::command::family::hash::{HashOperation as Op, MAX_FIELD_EXPIRY_MS};
use skink_commands::command::family::keyspace::ExpiryRule;
use skink_commands::command::family::keyspace::TimeForm::{self, AtMs, AtSeconds, InMs, InSeconds};
use skink_commands::command::{Expiry, PutMode};

const MAX_AT_MS: i64 = MAX_FIELD_EXPIRY_MS as i64;
/// The longest relative expiry, in milliseconds. It stays below the latest time until the year 2248.
const MAX_IN_MS: i64 = MAX_AT_MS - (1 << 43);

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_6, "hexpire key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]", -6, FAST_CHANGE)
        .on_key("Makes fields expire after some seconds.", |reader| on_key(reader, |it| expire(it, InSeconds))),
    row(V0_6, "hpexpire key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]", -6, FAST_CHANGE)
        .on_key("Makes fields expire after some milliseconds.", |reader| on_key(reader, |it| expire(it, InMs))),
    row(V0_6, "hexpireat key unix-time-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]", -6, FAST_CHANGE)
        .on_key("Makes fields expire at a time in seconds.", |reader| on_key(reader, |it| expire(it, AtSeconds))),
    row(
        V0_6,
        "hpexpireat key unix-time-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        -6,
        FAST_CHANGE,
    )
    .on_key("Makes fields expire at a time in milliseconds.", |reader| on_key(reader, |it| expire(it, AtMs))),
    row(V0_6, "httl key FIELDS numfields field [field ...]", -5, FAST_READ)
        .on_key("Returns the seconds until fields expire.", |reader| on_key(reader, |it| time_to_live(it, InSeconds))),
    row(V0_6, "hpttl key FIELDS numfields field [field ...]", -5, FAST_READ)
        .on_key("Returns the milliseconds until fields expire.", |reader| on_key(reader, |it| time_to_live(it, InMs))),
    row(V0_6, "hexpiretime key FIELDS numfields field [field ...]", -5, FAST_READ)
        .on_key("Returns when fields expire, in seconds.", |reader| on_key(reader, |it| time_to_live(it, AtSeconds))),
    row(V0_6, "hpexpiretime key FIELDS numfields field [field ...]", -5, FAST_READ)
        .on_key("Returns when fields expire, in milliseconds.", |reader| on_key(reader, |it| time_to_live(it, AtMs))),
    row(V0_6, "hpersist key FIELDS numfields field [field ...]", -5, FAST_CHANGE)
        .on_key("Removes the expiry of fields.", |reader| on_key(reader, persist)),
    row(V0_6, "hgetdel key FIELDS numfields field [field ...]", -5, FAST_CHANGE)
        .on_key("Returns the values of fields, and deletes them.", |reader| on_key(reader, take)),
    row(
        V0_6,
        "hgetex key [EX seconds|PX milliseconds|EXAT unix-time-seconds|PXAT unix-time-milliseconds|PERSIST] \
         FIELDS numfields field [field ...]",
        -5,
        FAST_CHANGE,
    )
    .on_key("Returns the values of fields, and changes their expiry.", |reader| on_key(reader, get)),
    row(
        V0_6,
        "hsetex key [NX|XX] [FNX|FXX] [EX seconds|PX milliseconds|EXAT unix-time-seconds|\
         PXAT unix-time-milliseconds|KEEPTTL] FIELDS numfields field value [field value ...]",
        -6,
        FAST_WRITE,
    )
    .on_key("Sets fields and their expiry.", |reader| on_key(reader, set)),
];

impl ArgumentReader {
    /// Takes the expiry of fields, which may be 0.
    fn field_expiry(&mut self, form: TimeForm) -> Result<Expiry, RequestError> {
        let number = self.integer()?;
        match expiry_of(form, number) {
            _ if number < 0 => Err(invalid("invalid expire time, must be >= 0")),
            Some(expiry @ (Expiry::InMs(..=MAX_IN_MS) | Expiry::AtMs(..=MAX_AT_MS))) => Ok(expiry),
            _ => Err(self.invalid_expire_time()),
        }
    }

    /// Parses `FIELDS numfields field [field ...]`, which must be all that remains.
    fn only_fields(mut self) -> Result<Vec<Bytes>, RequestError> {
        if !self.take_keyword("FIELDS") {
            return Err(invalid("Mandatory argument FIELDS is missing or not at the right position"));
        }
        if self.at_least(1, "Number of fields must be a positive integer")? != self.len() as u64 {
            return Err(invalid("The `numfields` parameter must match the number of arguments"));
        }
        Ok(self.all())
    }

    /// Parses the remaining arguments: `FIELDS`, and options before or after it. Returns the arguments of `FIELDS`.
    /// `fields` parses `numfields`, and returns how many of them follow. `option` parses any other word, and returns
    /// whether it knows it.
    fn fields_and_options(
        mut self,
        fields: impl Fn(&mut Self) -> Result<u64, RequestError>,
        mut option: impl FnMut(&mut Self, &[u8]) -> Result<bool, RequestError>,
    ) -> Result<Vec<Bytes>, RequestError> {
        let mut found = None;
        while let Some(word) = self.next() {
            if is_keyword(&word, "FIELDS") {
                if found.is_some() {
                    return Err(invalid("FIELDS keyword specified multiple times"));
                }
                if self.len() < 2 {
                    return Err(invalid("FIELDS requires at least numfields and one field argument"));
                }
                let count = fields(&mut self)?;
                found = Some(self.take(count).map_err(|_| invalid("wrong number of arguments"))?);
            } else if !option(&mut self, &word)? {
                return Err(invalid(format!("unknown argument: {}", quote(&word))));
            }
        }
        found.ok_or(invalid("missing FIELDS argument"))
    }
}

fn expire(mut reader: ArgumentReader, form: TimeForm) -> Result<Op, RequestError> {
    use ExpiryRule::{IfEarlier, IfLater, IfNone, IfSome};
    let (expiry, mut rule) = (reader.field_expiry(form)?, None);
    let count = |reader: &mut ArgumentReader| reader.at_least(1, "Parameter `numFields` should be greater than 0");
    let fields = reader.fields_and_options(count, |_, word| {
        let Some(new) = keyword(word, &[("NX", IfNone), ("XX", IfSome), ("GT", IfLater), ("LT", IfEarlier)]) else {
            return Ok(false);
        };
        if rule.replace(new).is_some_and(|old| old != new) {
            return Err(invalid("Multiple condition flags specified"));
        }
        Ok(true)
    })?;
    Ok(Op::SetExpiry { fields, expiry, rule: rule.unwrap_or(ExpiryRule::Always) })
}

fn time_to_live(reader: ArgumentReader, form: TimeForm) -> Result<Op, RequestError> {
    Ok(Op::TimeToLive { fields: reader.only_fields()?, form })
}

fn persist(reader: ArgumentReader) -> Result<Op, RequestError> {
    Ok(Op::SetExpiry { fields: reader.only_fields()?, expiry: Expiry::Never, rule: ExpiryRule::Always })
}

fn take(reader: ArgumentReader) -> Result<Op, RequestError> {
    Ok(Op::Take { fields: reader.only_fields()? })
}

/// Parses `word` as the expiry option of `HGETEX` or `HSETEX`, and returns whether it is one. `flag` is the option that
/// takes no time, with its meaning.
fn expiry_option(
    reader: &mut ArgumentReader,
    word: &[u8],
    flag: (&str, Expiry),
    expiry: &mut Option<Expiry>,
) -> Result<bool, RequestError> {
    let form = time_form(word);
    if form.is_none() && !is_keyword(word, flag.0) {
        return Ok(false);
    }
    if expiry.is_some() {
        return Err(invalid(format!("Only one of EX, PX, EXAT, PXAT or {} arguments can be specified", flag.0)));
    }
    *expiry = Some(match form {
        None => flag.1,
        Some(_) if reader.len() == 0 => return Err(invalid("missing expire time")),
        Some(form) => reader.field_expiry(form)?,
    });
    Ok(true)
}

fn field_count(reader: &mut ArgumentReader) -> Result<u64, RequestError> {
    reader.at_least(1, "invalid number of fields")
}

fn get(reader: ArgumentReader) -> Result<Op, RequestError> {
    let (flag, mut expiry) = (("PERSIST", Expiry::Never), None);
    let fields =
        reader.fields_and_options(field_count, |reader, word| expiry_option(reader, word, flag, &mut expiry))?;
    Ok(match expiry {
        Some(expiry) => Op::GetAndExpire { fields, expiry },
        None => Op::GetMany { fields },
    })
}

fn set(reader: ArgumentReader) -> Result<Op, RequestError> {
    let (mut expiry, mut mode, mut key_exists) = (None, None, None);
    let count = |reader: &mut ArgumentReader| Ok(2 * field_count(reader)?);
    let words = reader.fields_and_options(count, |reader, word| {
        // Only Valkey has these two.
        if let Some(new) = keyword(word, &[("NX", false), ("XX", true)]) {
            return if key_exists.replace(new) == Some(!new) { Err(RequestError::Syntax) } else { Ok(true) };
        }
        match keyword(word, &[("FNX", PutMode::Create), ("FXX", PutMode::Update)]) {
            Some(new) if mode.replace(new).is_none() => Ok(true),
            Some(_) => Err(invalid("Only one of FXX or FNX arguments can be specified")),
            None => expiry_option(reader, word, ("KEEPTTL", Expiry::Keep), &mut expiry),
        }
    })?;
    let entries = words.as_chunks().0.iter().map(|[field, value]| (field.clone(), value.clone())).collect();
    let (expiry, mode) = (expiry.unwrap_or(Expiry::Never), mode.unwrap_or(PutMode::Upsert));
    Ok(match key_exists {
        None => Op::SetExpiring { entries, expiry, mode },
        Some(key_exists) => Op::SetExpiringIf { entries, expiry, mode, key_exists },
    })
}
