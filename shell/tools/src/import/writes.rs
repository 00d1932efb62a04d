//! The writes of an import. `add` queues the requests for a record. `flush` sends the queue as one pipeline, and counts
//! the outcomes from the replies. A request is resent only after `MOVED`.
//!
//! A string is one `SET`. A collection may span several records, and is one `RESTORE` if it is small. Any other, and
//! every stream, is built under a temporary name, its staging key. So are all, if the user may not run `RESTORE`. The
//! staging key is then published, or renamed to its own key. Each transaction adds a chunk: about `CHUNK_WEIGHT` bytes
//! of elements. All of these commands concern the staging key:
//!
//! ```text
//! the only chunk:   MULTI, DEL, add the elements, publish, EXEC
//! first of several: MULTI, DEL, add the elements, PEXPIREAT owner, EXEC
//! each later one:   MULTI, PEXPIRETIME, add the elements, PEXPIREAT owner, EXEC
//! after the last:   WATCH, PEXPIRETIME, check all replies so far, MULTI, publish, EXEC
//! ```
//!
//! `owner` is a random expiry time that marks the staging key as this import's. Any other reply to `PEXPIRETIME` shows
//! that the key has expired, was deleted, or was written by another import, including late by one whose server failed.
//! The staging key's name follows from the final one, so the first `DEL` removes what an interrupted import has left.
//!
//! The write that ends a key can share a transaction with two more commands. A *guard* before it deletes the key if it
//! has a certain revision, so that a write which keeps existing keys replaces only that version. `RESTOREPOINT
//! REVISION` after it tells the new revision.

use super::keyspace::groups;
use super::redirect::Redirecting;
use super::target::{TargetError, refused};
use crate::arguments::Existing;
use crate::client::{ErrorCode, Reply};
use crate::dump::{CHUNK_WEIGHT, Element, Part, Place, Rebuild, Record, Request, Value};
use crate::dump::{field_expiry, owned, payload, weight};
use skink_commands::command::MAX_KEY_LEN;
use skink_commands::key::slot::Slot;
use skink_commands::key::{Space, ValueType};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

/// The most [`weight`] of a small collection. A server runs the `RESTORE` of that much as an ordinary write.
const SMALL_WEIGHT: usize = 512 << 10;
/// A staging key expires after one to two times this long, which is a day.
const STAGING_MS: u64 = 24 * 3_600_000;
/// In the name of a staging key, this precedes the eight characters of the checksum.
const STAGING_INFIX: &str = ":skink-import:";
/// A hash whose fields expire has this extra field until it is published, so that it cannot vanish while it is built.
const PLACEHOLDER: &[u8] = b"\0skink-import:placeholder\0";
/// The pipeline is flushed at this many requests, so that their replies fit in the connection's buffers.
const MAX_REQUESTS: usize = 4000;

/// What became of the keys.
#[derive(Default)]
pub struct Totals {
    pub written: u64,
    pub expired: u64,
    /// The keys that existed and were left unchanged, and where the input has the first of them.
    pub kept: u64,
    pub first_kept_place: Option<Place>,
    /// The keys and libraries that Skink cannot take.
    pub refused: u64,
    /// The write commands that were sent.
    pub commands: u64,
}

impl Totals {
    fn keep(&mut self, place: Place) {
        self.kept += 1;
        self.first_kept_place = Some(self.first_kept_place.map_or(place, |first| first.min(place)));
    }
}

/// What a reply tells, unless it is an error.
#[derive(Clone, Copy)]
enum Meaning {
    Nothing,
    /// Whether `SET` or `RESTORE` has written its key.
    Whole,
    /// The staging key's expiry, which must be this one. In a transaction, it comes first.
    Owner(u64),
    /// The replies of a transaction that ends with the commands of [`Writes::publish`].
    Published,
    /// Whether a guard by itself has deleted its key.
    Deleted,
}

/// The key that a request ends, and which other commands share its transaction.
struct Ending {
    key: Vec<u8>,
    has_guard: bool,
    has_revision: bool,
}

/// The server that gets the writes.
pub struct Server<'a> {
    pub client: Redirecting<'a>,
    pub now_ms: u64,
    /// Whether the user may run `RESTORE`, once that is known.
    pub allows_restore: &'a mut Option<bool>,
}

/// A collection whose last record is still to come.
enum Unfinished {
    /// It is small so far. Nothing has been written of these elements, which have this weight.
    Held(Vec<Element>, usize),
    Staged(Staged),
}

/// A collection that has a staging key.
struct Staged {
    rebuild: Rebuild,
    /// The expiry of its staging key.
    owner: u64,
    has_placeholder: bool,
}

/// The writes in progress.
pub struct Writes {
    existing: Existing,
    /// The unsent requests, each with the meaning of its reply and the position of its record in the input.
    queue: Vec<(Request, Meaning, Place)>,
    /// The endings by the index of their request, if any of the next three fields is in use.
    endings: BTreeMap<usize, Ending>,
    /// The revisions that the next write of these keys may replace.
    pub guards: BTreeMap<Vec<u8>, u64>,
    /// If set, it collects the written keys with their new revisions.
    pub revisions: Option<Vec<(Vec<u8>, u64)>>,
    /// If set, it collects the keys that were left unchanged.
    pub kept_keys: Option<Vec<Vec<u8>>>,
    /// The unfinished collections by database and key.
    unfinished: BTreeMap<(Space, Vec<u8>), Unfinished>,
    /// Whether to stage small collections too, which removes any staging key that an earlier attempt has left.
    pub stages_all: bool,
    /// Whether the server is Redis or Valkey, which encode the expiries of fields differently.
    pub is_for_redis: bool,
    pub totals: Totals,
}

impl Writes {
    pub fn new(existing: Existing) -> Writes {
        Writes {
            existing,
            queue: Vec::new(),
            endings: BTreeMap::new(),
            guards: BTreeMap::new(),
            revisions: None,
            kept_keys: None,
            unfinished: BTreeMap::new(),
            stages_all: false,
            is_for_redis: false,
            totals: Totals::default(),
        }
    }

    /// Adds the writes of a record that a reader has checked. It may also flush the queue.
    pub fn add(&mut self, server: &mut Server<'_>, place: Place, record: &Record) -> Result<(), TargetError> {
        match &record.value {
            // Writing it would delete an existing key, or have no effect.
            value if value.is_first() && value.is_last() && record.has_expired(server.now_ms) => {
                self.totals.expired += 1;
            }
            Value::String(value) => {
                let mut request = owned(&[b"SET", &record.key, value]);
                if let Some(at_ms) = record.expires_at_ms {
                    request.extend(["PXAT".into(), at_ms.to_string().into()]);
                }
                if self.existing != Existing::Replace {
                    request.push("NX".into());
                }
                self.end_key(&record.key, vec![request], Meaning::Whole, place);
            }
            Value::Library(_) => unreachable!("libraries are not written in batches"),
            Value::Part(part) => return self.add_part(server, place, record, part),
        }
        Ok(())
    }

    /// Adds a write command whose reply matters only if it is an error.
    pub fn add_command(&mut self, request: Request) {
        self.queue.push((request, Meaning::Nothing, Place::NONE));
    }

    /// Holds, restores or stages one record of a collection.
    fn add_part(
        &mut self,
        server: &mut Server<'_>,
        place: Place,
        record: &Record,
        part: &Part,
    ) -> Result<(), TargetError> {
        let name = || (record.database.unwrap_or_default(), record.key.clone());
        let (elements, held_weight) = match (part.number > 1).then(|| self.unfinished.remove(&name())).flatten() {
            Some(Unfinished::Staged(staged)) => {
                return self.stage(server, place, record, part, Some(staged), &part.elements);
            }
            Some(Unfinished::Held(mut held, held_weight)) => {
                held.extend_from_slice(&part.elements);
                (Cow::from(held), held_weight)
            }
            None => (Cow::from(&part.elements), 0),
        };
        let total = held_weight + record.value.weight();
        let may_restore = total <= SMALL_WEIGHT && !self.stages_all && *server.allows_restore != Some(false);
        if may_restore && !part.is_last {
            self.unfinished.insert(name(), Unfinished::Held(elements.into_owned(), total));
        } else if !(may_restore && self.restore(server, place, record, part.value_type, &elements)?) {
            self.stage(server, place, record, part, None, &elements)?;
        }
        Ok(())
    }

    /// Adds the `RESTORE` of a whole collection. Returns false if it must be staged instead.
    fn restore(
        &mut self,
        server: &mut Server<'_>,
        place: Place,
        record: &Record,
        value_type: ValueType,
        elements: &[Element],
    ) -> Result<bool, TargetError> {
        let is_portable = !self.is_for_redis || payload::earliest_expiry(value_type, elements).is_none();
        let Some(payload) = payload::encode(value_type, elements).filter(|_| is_portable) else { return Ok(false) };
        // Restoring it would delete an existing key.
        let has_expired = |element| field_expiry(element).is_some_and(|at_ms| at_ms <= server.now_ms);
        if record.has_expired(server.now_ms) || elements.iter().all(has_expired) {
            self.totals.expired += 1;
            return Ok(true);
        }
        let at_ms = record.expires_at_ms.unwrap_or(0).to_string().into();
        let mut request = vec!["RESTORE".into(), record.key.clone(), at_ms, payload];
        request.extend(record.expires_at_ms.map(|_| "ABSTTL".into()));
        request.extend((self.existing == Existing::Replace).then(|| "REPLACE".into()));
        if server.allows_restore.is_some() {
            self.end_key(&record.key, vec![request], Meaning::Whole, place);
            return Ok(true);
        }
        // The first one goes alone, so that it can still be staged in the order of the input.
        self.flush(&mut server.client)?;
        let guard = self.guards.get(&record.key).map(|revision| (record.key.clone(), *revision));
        self.end_key(&record.key, vec![request], Meaning::Whole, place);
        let is_allowed = match self.flush(&mut server.client) {
            Err(TargetError::Refused { reply: Reply::Error(text), .. })
                if ErrorCode::of(&text) == ErrorCode::NoPerm =>
            {
                false
            }
            flushed => flushed.map(|()| true)?,
        };
        // A server does not count a command that it denies.
        self.totals.commands -= u64::from(!is_allowed);
        self.guards.extend(guard.filter(|_| !is_allowed));
        Ok(*server.allows_restore.insert(is_allowed))
    }

    /// Queues the transactions for the `elements` up to the end of `part`, as the header shows.
    fn stage(
        &mut self,
        Server { client, now_ms, .. }: &mut Server<'_>,
        place: Place,
        record: &Record,
        part: &Part,
        staged: Option<Staged>,
        elements: &[Element],
    ) -> Result<(), TargetError> {
        let (staging, is_new) = (staging_key(&record.key, client.client.is_cluster()), staged.is_none());
        let Staged { mut rebuild, owner, mut has_placeholder } = staged.unwrap_or_else(|| {
            let owner = *now_ms + STAGING_MS + RandomState::new().hash_one(place) % STAGING_MS;
            let rebuild = if self.is_for_redis { Rebuild::for_redis() } else { Rebuild::default() };
            Staged { rebuild, owner, has_placeholder: false }
        });
        let chunks: Vec<_> = groups(elements, CHUNK_WEIGHT as u64, |element| weight(element) as u64).collect();
        for (index, chunk) in chunks.iter().enumerate() {
            if self.queue.len() >= MAX_REQUESTS {
                self.flush(client)?;
            }
            let is_first = is_new && index == 0;
            let (name, meaning) =
                if is_first { ("DEL", Meaning::Nothing) } else { ("PEXPIRETIME", Meaning::Owner(owner)) };
            let mut requests = vec![owned(&[name.as_bytes(), &staging])];
            // A hash's element has a third string only if the field expires.
            if !has_placeholder && part.value_type == ValueType::Hash && chunk.iter().any(|it| it.len() > 2) {
                requests.push(owned(&[b"HSET", &staging, PLACEHOLDER, b""]));
                has_placeholder = true;
            }
            requests.extend(rebuild.add(&staging, part.value_type, chunk).expect("the reader checks all elements"));
            if is_first && chunks.len() == 1 && part.is_last {
                self.publish(requests, place, record, &staging, has_placeholder);
                return Ok(());
            }
            requests.push(owned(&[b"PEXPIREAT", &staging, owner.to_string().as_bytes()]));
            self.transaction(requests, meaning, place);
        }
        if part.is_last {
            self.queue.push((owned(&[b"WATCH", &staging]), Meaning::Nothing, place));
            self.queue.push((owned(&[b"PEXPIRETIME", &staging]), Meaning::Owner(owner), place));
            self.flush(client)?;
            self.publish(Vec::new(), place, record, &staging, has_placeholder);
        } else {
            let name = (record.database.unwrap_or_default(), record.key.clone());
            self.unfinished.insert(name, Unfinished::Staged(Staged { rebuild, owner, has_placeholder }));
        }
        Ok(())
    }

    /// Adds a transaction that runs `requests`, and then gives a collection its expiry and its name. Its last two
    /// replies are those of the rename and of a `DEL`, which removes the staging key if `RENAMENX` has declined.
    fn publish(
        &mut self,
        mut requests: Vec<Request>,
        place: Place,
        record: &Record,
        staging: &[u8],
        has_placeholder: bool,
    ) {
        requests.extend(has_placeholder.then(|| owned(&[b"HDEL", staging, PLACEHOLDER])));
        requests.push(match record.expires_at_ms {
            Some(at_ms) => owned(&[b"PEXPIREAT", staging, at_ms.to_string().as_bytes()]),
            None => owned(&[b"PERSIST", staging]),
        });
        let rename = if self.existing == Existing::Replace { "RENAME" } else { "RENAMENX" };
        requests.extend([owned(&[rename.as_bytes(), staging, &record.key]), owned(&[b"DEL", staging])]);
        self.end_key(&record.key, requests, Meaning::Published, place);
    }

    /// Adds the deletion of a key, if it still has this revision.
    pub fn add_deletion(&mut self, key: &[u8], revision: u64) {
        self.end_key(key, vec![guard(key, revision)], Meaning::Deleted, Place::NONE);
    }

    /// Adds the last requests of a key, with its guard and the question for its revision, as one request or
    /// transaction.
    fn end_key(&mut self, key: &[u8], mut requests: Vec<Request>, meaning: Meaning, place: Place) {
        let (revision, has_revision) = (self.guards.remove(key), self.revisions.is_some());
        requests.splice(..0, revision.map(|revision| guard(key, revision)));
        requests.extend(has_revision.then(|| owned(&[b"RESTOREPOINT", b"REVISION", key])));
        match <[Request; 1]>::try_from(requests) {
            Ok([request]) => self.queue.push((request, meaning, place)),
            Err(requests) => self.transaction(requests, meaning, place),
        }
        if revision.is_some() || has_revision || self.kept_keys.is_some() {
            self.endings
                .insert(self.queue.len() - 1, Ending { key: key.into(), has_guard: revision.is_some(), has_revision });
        }
    }

    fn transaction(&mut self, requests: Vec<Request>, meaning: Meaning, place: Place) {
        let queued = [owned(&[b"MULTI"])].into_iter().chain(requests);
        self.queue.extend(queued.map(|request| (request, Meaning::Nothing, place)));
        self.queue.push((owned(&[b"EXEC"]), meaning, place));
    }

    /// Sends the requests, and waits until they are durable.
    pub fn flush(&mut self, client: &mut Redirecting<'_>) -> Result<(), TargetError> {
        let is_write = |name: &[u8]| !matches!(name, b"MULTI" | b"WATCH" | b"PEXPIRETIME" | b"RESTOREPOINT");
        self.totals.commands += self.queue.iter().filter(|(request, ..)| is_write(&request[0])).count() as u64;
        let requests = self.queue.iter().map(|(request, ..)| request.iter().map(Vec::as_slice).collect());
        let (all, mut endings) = (client.pipeline(&Vec::from_iter(requests))?, std::mem::take(&mut self.endings));
        for (index, (reply, (_, meaning, place))) in all.into_iter().zip(self.queue.drain(..)).enumerate() {
            let (ending, kept) = (endings.remove(&index), self.totals.kept);
            let mut replies = reply.items().unwrap_or(std::slice::from_ref(&reply));
            if let (Some(Ending { key, has_guard, has_revision }), Some([_, .., last])) = (&ending, reply.items()) {
                // The write that follows tells whether the guard has held.
                replies = &replies[usize::from(*has_guard)..replies.len() - usize::from(*has_revision)];
                if let (Some(revisions), Reply::Integer(revision)) = (&mut self.revisions, last) {
                    revisions.push((key.clone(), revision.unsigned_abs()));
                }
            }
            match (meaning, replies) {
                (Meaning::Owner(owner), [Reply::Integer(at_ms), ..]) if at_ms.unsigned_abs() != owner => {
                    return Err(TargetError::Disturbed { place });
                }
                // `EXEC` was aborted, because the staging key has changed since `WATCH`.
                (Meaning::Published, [Reply::Null]) => return Err(TargetError::Disturbed { place }),
                // Only the rename failed, and `DEL` found nothing: the staging key or all of its fields have expired.
                (Meaning::Published, [writes @ .., Reply::Error(_), Reply::Integer(0)])
                    if !writes.iter().any(|reply| matches!(reply, Reply::Error(_))) =>
                {
                    self.totals.expired += 1;
                }
                (Meaning::Whole, [Reply::Error(text)]) if ErrorCode::of(text) == ErrorCode::BusyKey => {
                    self.totals.keep(place);
                }
                (Meaning::Deleted, [Reply::Error(text)])
                    if matches!(ErrorCode::of(text), ErrorCode::ConditionFailed | ErrorCode::NotFound) =>
                {
                    self.totals.keep(place);
                }
                _ if let Some(error) = replies.iter().find(|reply| matches!(reply, Reply::Error(_))) => {
                    return Err(refused(&format!("the write of {place}"), error.clone()));
                }
                // `SET NX` or `RENAMENX` has found that the key exists.
                (Meaning::Whole, [Reply::Null]) | (Meaning::Published, [.., Reply::Integer(0), _]) => {
                    self.totals.keep(place);
                }
                (Meaning::Whole | Meaning::Published | Meaning::Deleted, _) => self.totals.written += 1,
                (Meaning::Nothing | Meaning::Owner(_), _) => {}
            }
            if let Some(kept_keys) = self.kept_keys.as_mut().filter(|_| self.totals.kept > kept) {
                kept_keys.extend(ending.map(|ending| ending.key));
            }
        }
        Ok(())
    }
}

fn guard(key: &[u8], revision: u64) -> Request {
    owned(&[b"DELETE", key, b"IFREVISION", revision.to_string().as_bytes()])
}

/// Returns the name of a key's staging key. It starts with the key, so that a permission for a prefix covers it.
///
/// With `keeps_slot`, the last four characters give it the key's slot. A hash tag could not: it would have no effect
/// after `{}`, for example.
pub fn staging_key(key: &[u8], keeps_slot: bool) -> Vec<u8> {
    let suffix = format!("{STAGING_INFIX}{:08x}", crc32fast::hash(key));
    let mut name = [&key[..key.len().min(MAX_KEY_LEN - suffix.len())], suffix.as_bytes()].concat();
    if keeps_slot {
        // The hash is linear: slot(start + ending) = slot(start + zeros) ^ slot(ending).
        let start = name.len() - 4;
        name[start..].fill(0);
        let ending = ENDINGS[usize::from(Slot::of(&name).get() ^ Slot::of(key).get())];
        name[start..].copy_from_slice(&ending);
    }
    name
}

/// For each slot, four letters or digits that hash to it.
static ENDINGS: LazyLock<Vec<[u8; 4]>> = LazyLock::new(|| {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut endings = BTreeMap::new();
    for number in 0..DIGITS.len().pow(4) {
        let ending = [0, 1, 2, 3].map(|place| DIGITS[number / DIGITS.len().pow(place) % DIGITS.len()]);
        endings.entry(Slot::of(&ending)).or_insert(ending);
        if endings.len() == usize::from(Slot::COUNT) {
            break;
        }
    }
    endings.into_values().collect()
});

/// Returns whether [`staging_key`] can have made this name. The checksum of a shortened key cannot be verified.
pub fn is_staging_key(name: &[u8]) -> bool {
    let key = name[..name.len().saturating_sub(8)].strip_suffix(STAGING_INFIX.as_bytes());
    key.is_some_and(|key| name.len() == MAX_KEY_LEN || [false, true].iter().any(|it| staging_key(key, *it) == name))
}

#[cfg(test)]
mod tests {
    use super::{ENDINGS, MAX_KEY_LEN, Slot, is_staging_key, staging_key};

    #[test]
    fn staging_key_has_the_slot_of_its_key() {
        assert!(ENDINGS.iter().map(|ending| Slot::of(ending)).eq(Slot::all()));
        let long = "k".repeat(MAX_KEY_LEN);
        for key in ["", "a", "{a}b", "a{}b", "a{b", "a}b", &format!("{long}{{a}}"), &format!("{{{long}}}")] {
            let name = staging_key(key.as_bytes(), true);
            assert_eq!(Slot::of(&name), Slot::of(key.as_bytes()), "{key:.20}");
            assert!(is_staging_key(&name) && name.len() <= MAX_KEY_LEN, "{key:.20}");
        }
    }
}
