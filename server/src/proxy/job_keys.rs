//! Tells whether a key belongs to a job library, so that it is never evicted.
//!
//! With a library's default prefix, the name decides. With another prefix, the library's other keys or the key's own
//! contents must confirm it. Each answer comes from the current state, so it needs no list of queues, which could be
//! incomplete or outdated.

use super::redelivery::{Read, Recognizer, queue_of_ids};
use crate::config::job_libraries::{JOB, LIBRARIES, Layout, MARKER, REGISTRY, has_word};
use crate::redis;
use bytes::Bytes;
use skink_engine::command::family::delivery::Keep;
use skink_engine::command::{Item, Matcher, Pattern, ReadTime, Reply};
use skink_engine::key::Key;
use skink_replication::runtime::Replica;
use std::cell::Cell;
use std::sync::LazyLock;

/// The most colons of a key that are tried as the end of a prefix or of a queue's name.
const MAX_COLONS: usize = 16;

fn matcher(glob: String) -> Matcher {
    Pattern::Glob(Bytes::from(glob)).matcher()
}

/// The keys that their names alone reveal.
static USUAL: LazyLock<Vec<Matcher>> = LazyLock::new(|| {
    let prefixed = LIBRARIES.iter().filter(|library| !library.prefix.is_empty()).map(|it| format!("{}*", it.prefix));
    let bare = LIBRARIES.iter().filter(|library| library.prefix.is_empty()).flat_map(|it| it.keys.split_whitespace());
    prefixed.chain(bare.map(String::from)).chain(["{bull}:*".into()]).map(matcher).collect()
});

/// What follows the prefix in the keys of the libraries that have a registry.
static REGISTERED: LazyLock<Vec<Matcher>> = LazyLock::new(|| {
    let libraries = LIBRARIES.iter().filter(|library| matches!(library.layout, Layout::Calls | Layout::Ids));
    libraries.flat_map(|library| library.keys.split_whitespace()).map(|glob| matcher(glob.into())).collect()
});

/// Returns whether a key belongs to a job library, or may do so because the state cannot be read.
pub(crate) fn is_job_key(replica: &Replica, recognizer: &Recognizer, key: Key<'_>) -> bool {
    let (store, has_failed) = (replica.engine().store(), Cell::new(false));
    let time = ReadTime::at(replica.read_time().now_ms);
    let read = |words: &[&[u8]]| {
        let reply = redis::read_command(key.space, words).and_then(|read| store.read_local(&read, time).ok()?);
        has_failed.update(|earlier| earlier || reply.is_none());
        reply.unwrap_or(Reply::Null)
    };
    USUAL.iter().any(|glob| glob.matches(key.name))
        || has_prefix_of_queue(key.name, &read)
        || has_contents_of_jobs(key.name, recognizer, &read)
        || has_failed.get()
}

/// Returns the ways to split a key after a colon.
fn prefixes(key: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    memchr::memchr_iter(b':', key).take(MAX_COLONS).map(|colon| key.split_at(colon + 1))
}

fn has_prefix_of_queue(key: &[u8], read: Read<'_>) -> bool {
    prefixes(key).any(|(prefix, rest)| {
        let (marker, registry) =
            ([&prefix[..prefix.len() - 1], &MARKER.0.as_bytes()[1..]], [prefix, REGISTRY.as_bytes()]);
        read(&[b"HEXISTS", &marker.concat(), MARKER.1.as_bytes()]) == Reply::Integer(1)
            || REGISTERED.iter().any(|glob| glob.matches(rest))
                && read(&[b"TYPE", &registry.concat()]) == Reply::Status("set")
            || is_queue_of_bull(prefix, read)
    })
}

/// Bull, unlike BullMQ, has no marker. A queue has a counter, and its jobs are in a list or a sorted set.
fn is_queue_of_bull(prefix: &[u8], read: Read<'_>) -> bool {
    let has = |name: &str, kind| read(&[b"TYPE", &[prefix, name.as_bytes()].concat()]) == Reply::Status(kind);
    has("id", "string")
        && (["wait", "active", "paused"].iter().any(|name| has(name, "list"))
            || ["delayed", "completed", "failed"].iter().any(|name| has(name, "zset")))
}

fn has_contents_of_jobs(key: &[u8], recognizer: &Recognizer, read: Read<'_>) -> bool {
    let is_job = |element: &[u8]| (Keep::CALL | Keep::MESSAGE).accepts(element);
    match read(&[b"TYPE", key]) {
        Reply::Status("list") => {
            let Reply::Bytes(first) = read(&[b"LINDEX", key, b"0"]) else { return true };
            let is_queue = recognizer.matches(key) || is_job(&first) || queue_of_ids(key, Some(&first), read).is_some();
            is_queue || key.strip_suffix(b"-signals").is_some_and(|process| is_process(process, read))
        }
        Reply::Status("zset") => match read(&[b"ZRANGE", key, b"0", b"0"]) {
            Reply::Sequence(members) => members.items().any(|item| matches!(item, Item::Bytes(job) if is_job(job))),
            _ => true,
        },
        Reply::Status("hash") => {
            has_word(key, JOB) && read(&[b"HEXISTS", key, b"origin"]) == Reply::Integer(1)
                || is_process(key.strip_suffix(b":work").unwrap_or(key), read)
        }
        _ => false,
    }
}

/// Returns whether Sidekiq's set of processes has this one.
fn is_process(key: &[u8], read: Read<'_>) -> bool {
    let mut splits = std::iter::once((&b""[..], key)).chain(prefixes(key));
    splits.any(|(prefix, name)| read(&[b"SISMEMBER", &[prefix, b"processes"].concat(), name]) == Reply::Integer(1))
}
