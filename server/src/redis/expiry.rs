//! Expiry commands such as `EXPIRE` and `TTL`.

use super::arguments::{ArgumentReader, TimeForm, integer, is_keyword};
use super::error::quote;
use super::table::{CommandSpec, Flags, KeyPositions};
use super::{Request, RequestError, Shape};
use skink_engine::command::{Command, Expiry, ExpiryRule};

const READ: Flags = Flags::READ_ONLY.and(Flags::FAST);
const WRITE: Flags = Flags::WRITE.and(Flags::FAST);
const KEY: KeyPositions = KeyPositions::FIRST;

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new("ttl key", 2, READ, KEY, "generic", "Returns a key's time to live in seconds.", |reader| {
        time_to_live(reader, Shape::TtlSeconds)
    }),
    CommandSpec::new("pttl key", 2, READ, KEY, "generic", "Returns a key's time to live in milliseconds.", |reader| {
        time_to_live(reader, Shape::TtlMs)
    }),
    CommandSpec::new(
        "expiretime key",
        2,
        READ,
        KEY,
        "generic",
        "Returns when a key expires, in seconds since 1970.",
        |reader| time_to_live(reader, Shape::ExpireTimeSeconds),
    ),
    CommandSpec::new(
        "pexpiretime key",
        2,
        READ,
        KEY,
        "generic",
        "Returns when a key expires, in milliseconds since 1970.",
        |reader| time_to_live(reader, Shape::ExpireTimeMs),
    ),
    CommandSpec::new(
        "expire key seconds [NX|XX] [GT|LT]",
        -3,
        WRITE,
        KEY,
        "generic",
        "Sets a key's time to live in seconds.",
        |reader| expire(reader, TimeForm::InSeconds),
    ),
    CommandSpec::new(
        "pexpire key milliseconds [NX|XX] [GT|LT]",
        -3,
        WRITE,
        KEY,
        "generic",
        "Sets a key's time to live in milliseconds.",
        |reader| expire(reader, TimeForm::InMs),
    ),
    CommandSpec::new(
        "expireat key unix-time-seconds [NX|XX] [GT|LT]",
        -3,
        WRITE,
        KEY,
        "generic",
        "Sets a key's expiry to a Unix time in seconds.",
        |reader| expire(reader, TimeForm::AtSeconds),
    ),
    CommandSpec::new(
        "pexpireat key unix-time-milliseconds [NX|XX] [GT|LT]",
        -3,
        WRITE,
        KEY,
        "generic",
        "Sets a key's expiry to a Unix time in milliseconds.",
        |reader| expire(reader, TimeForm::AtMs),
    ),
    CommandSpec::new("persist key", 2, WRITE, KEY, "generic", "Removes a key's expiry.", persist),
];

fn time_to_live(mut reader: ArgumentReader, shape: Shape) -> Result<Request, RequestError> {
    Ok(Request::execute(Command::TimeToLive { key: reader.required()? }, shape))
}

fn persist(mut reader: ArgumentReader) -> Result<Request, RequestError> {
    let key = reader.required()?;
    Ok(Request::execute(Command::SetExpiry { key, expiry: Expiry::Never, rule: ExpiryRule::Always }, Shape::Integer))
}

fn expire(mut reader: ArgumentReader, form: TimeForm) -> Result<Request, RequestError> {
    let key = reader.required()?;
    let number = reader.required()?;
    let (mut if_none, mut if_some, mut if_later, mut if_earlier) = (false, false, false, false);
    while let Some(option) = reader.next() {
        let rule = [("NX", &mut if_none), ("XX", &mut if_some), ("GT", &mut if_later), ("LT", &mut if_earlier)]
            .into_iter()
            .find(|(keyword, _)| is_keyword(&option, keyword));
        match rule {
            Some((_, rule)) => *rule = true,
            None => return Err(RequestError::UnsupportedOption(quote(&option))),
        }
    }
    let rule = match (if_none, if_some, if_later, if_earlier) {
        (true, false, false, false) => ExpiryRule::IfNone,
        (true, ..) => return Err(RequestError::ExpireNxWithOthers),
        (_, _, true, true) => return Err(RequestError::ExpireGtWithLt),
        // GT never sets an expiry on a key that has none, so XX is redundant.
        (_, _, true, _) => ExpiryRule::IfLater,
        (_, true, _, true) => ExpiryRule::IfSomeAndEarlier,
        (_, _, _, true) => ExpiryRule::IfEarlier,
        (_, true, ..) => ExpiryRule::IfSome,
        (false, false, false, false) => ExpiryRule::Always,
    };
    // Zero and negative values are times in the past, which delete the key.
    let expiry = form.expiry(integer(&number)?).ok_or_else(|| reader.invalid_expire_time())?;
    Ok(Request::execute(Command::SetExpiry { key, expiry, rule }, Shape::Integer))
}
