//! Which keys an undo concerns: those that the changes after a restore point cover, and the job queues among them.

use super::UndoError;
use super::plan::name_of;
use crate::client::points::Past;
use crate::client::{Client, Connector, Reply, Timeouts, without_code};
use crate::import::filter::KeyFilter;
use crate::terminal::report;
use serde::de::DeserializeOwned;
use skink_commands::command::restore_point::{Cause, Change, ChangedKeys};
use skink_commands::command::{Matcher, Pattern, Range};
use skink_commands::key::Space;
use skink_commands::position::Revision;
use std::collections::BTreeMap;
use std::ops::Bound;

/// What the changes have done to a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    Untouched,
    /// They have deleted it, if it existed.
    Deleted,
    Recorded(Recorded),
}

/// The states in which the changes may have left a key. One that has got an expiry may have both.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Recorded {
    pub revision: Option<u64>,
    pub may_be_missing: bool,
}

/// A job queue of the restore point.
pub struct Queue {
    pub name: String,
    pub database: Space,
}

/// The part of a [`Scope`] in one database.
#[derive(Default)]
struct Database {
    deleted: Vec<(Range, Option<Matcher>)>,
    recorded: BTreeMap<Vec<u8>, Recorded>,
    /// The index of the queue that has each of these keys, and of the one that has all keys with each of these
    /// prefixes.
    queue_keys: BTreeMap<Vec<u8>, usize>,
    queue_prefixes: BTreeMap<Vec<u8>, usize>,
}

pub struct Scope {
    databases: BTreeMap<Space, Database>,
    pub queues: Vec<Queue>,
    /// The keys that the user wants.
    pub filter: KeyFilter,
    /// Whether no change says which keys it covers, so that all missing keys that the user wants count as deleted.
    pub is_by_pattern: bool,
    /// Whether other changes share the point.
    pub omits_changes: bool,
    /// Why some keys cannot be restored.
    pub gaps: Vec<String>,
}

impl Scope {
    /// Reads the changes after a point from its `shards`: all of them, or with `is_last` only the one that `past`
    /// names.
    pub fn read(past: &Past, shards: &[Connector], is_last: bool, patterns: &[String]) -> Result<Scope, UndoError> {
        let filter = KeyFilter::new(patterns, &[]);
        let (databases, queues, is_by_pattern, omits_changes, gaps) = Default::default();
        let mut scope = Scope { databases, queues, filter, is_by_pattern, omits_changes, gaps };
        for shard in shards {
            let mut client = shard.connect(Timeouts::default())?;
            let all: BTreeMap<Revision, Change> = decode(&mut client, &["CHANGES"])?;
            let mut changes = Vec::from_iter(all.into_iter().filter(|(_, change)| change.cause.is_mass_change()));
            if is_last {
                scope.omits_changes |= changes.len() > 1;
                changes =
                    Vec::from_iter(changes.into_iter().rfind(|(_, change)| change.cause.name() == past.row.cause));
            }
            scope.is_by_pattern |= changes.is_empty();
            for (id, change) in changes {
                scope.add_change(&mut client, id, change)?;
            }
            scope.add_queues(&mut client)?;
        }
        for (name, shard) in &past.others {
            match request(&mut shard.connect(Timeouts::default())?, &["ROOM"]) {
                Err(UndoError::Refused(why)) => {
                    scope.gaps.push(format!("shard {name} has no such restore point: {}", without_code(&why)))
                }
                reply => reply.map(|_| report::note(&format!("shard {name} has no such point, and stays as it is")))?,
            }
        }
        if scope.is_by_pattern && patterns.is_empty() {
            return Err(UndoError::NeedsPattern(past.describe()));
        }
        for database in Space::databases().filter(|_| scope.is_by_pattern) {
            for pattern in patterns.iter().map(|pattern| Pattern::Glob(pattern.clone().into())) {
                let deleted = (Range::prefix(&pattern.literal_prefix()), Some(pattern.matcher()));
                scope.databases.entry(database).or_default().deleted.push(deleted);
            }
        }
        Ok(scope)
    }

    fn add_change(&mut self, client: &mut Client, id: Revision, change: Change) -> Result<(), UndoError> {
        self.is_by_pattern |= change.cause == Cause::MoreDeletions;
        for deletion in change.deletes {
            let deleted =
                deletion.query.map_or((Range::all(), None), |it| (it.narrowed(), it.pattern.map(|it| it.matcher())));
            self.databases.entry(deletion.database).or_default().deleted.push(deleted);
        }
        if !matches!(change.cause, Cause::Delete | Cause::Update | Cause::Import) {
            return Ok(());
        }
        for number in 0_u32.. {
            let request = ["KEYS", &id.get().to_string(), &number.to_string()];
            let Some(ChangedKeys { part, is_last, keys, .. }) = decode(client, &request)? else {
                self.gaps.push(format!(
                    "the {} has not ended, or was killed, so its last keys are unknown; skink export --at has their \
                     old values",
                    change.cause.name()
                ));
                break;
            };
            if part != number {
                return Err(UndoError::Gap(client.address().into()));
            }
            for (database, key, revision) in keys {
                let recorded = self.databases.entry(database).or_default().recorded.entry(key.into()).or_default();
                recorded.revision = revision.map(Revision::get).or(recorded.revision);
                recorded.may_be_missing |= revision.is_none();
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn add_queues(&mut self, client: &mut Client) -> Result<(), UndoError> {
        for row in request(client, &["QUEUES"])?.into_items().ok_or(UndoError::Unexpected)? {
            let Some([database, name, Reply::Array(prefixes), Reply::Array(keys)]) = row.items() else {
                return Err(UndoError::Unexpected);
            };
            let database = database.number().and_then(|it| Space::database(it as i64)).ok_or(UndoError::Unexpected)?;
            let Reply::Bulk(name) = name else {
                report::warn(&format!(
                    "database {database} has too many keys to find all job queues; one with a prefix of its own may be \
                     treated as ordinary keys"
                ));
                continue;
            };
            let (own, index) = (self.databases.entry(database).or_default(), self.queues.len());
            let entry = |reply: &Reply| if let Reply::Bulk(key) = reply { Some((key.clone(), index)) } else { None };
            own.queue_prefixes.extend(prefixes.iter().filter_map(entry));
            own.queue_keys.extend(keys.iter().filter_map(entry));
            self.queues.push(Queue { name: String::from_utf8_lossy(name).into(), database });
        }
        Ok(())
    }

    /// Returns the databases in which the changes cover any key.
    pub fn databases(&self) -> impl Iterator<Item = Space> {
        self.databases
            .iter()
            .filter(|(_, it)| !it.deleted.is_empty() || !it.recorded.is_empty())
            .map(|(space, _)| *space)
    }

    /// Returns ranges that have all keys of a database which are covered or belong to a queue, by their first keys.
    pub fn ranges(&self, database: Space) -> Vec<(Vec<u8>, Range)> {
        let own = &self.databases[&database];
        let bound = |key: &Vec<u8>| Bound::Included(key.clone().into());
        let only = |key| Range { start: bound(key), end: bound(key) };
        let is_covered = |range: &Range| {
            let bounds = (range.start.as_ref().map(|it| &it[..]), range.end.as_ref().map(|it| &it[..]));
            own.recorded.range::<[u8], _>(bounds).next().is_some()
                || own
                    .deleted
                    .iter()
                    .map(|(it, _)| it.clone().intersect(range.clone()))
                    .any(|it| it.ends_at_or_after(&first_key(&it)))
        };
        // The keys that a queue has by name are few.
        let queues = own.queue_prefixes.keys().map(|prefix| Range::prefix(prefix)).filter(is_covered);
        let named = own.queue_keys.keys().chain(own.recorded.keys()).map(only);
        let all = own.deleted.iter().map(|(range, _)| range.clone()).chain(queues).chain(named);
        let mut ranges = Vec::from_iter(all.map(|range| (first_key(&range), range)));
        ranges.sort_by(|(a, _), (b, _)| a.cmp(b));
        ranges
    }

    pub fn coverage(&self, database: Space, key: &[u8]) -> Coverage {
        let own = &self.databases[&database];
        let is_in = |(range, pattern): &(Range, Option<Matcher>)| {
            range.contains(key) && pattern.iter().all(|it| it.matches(key))
        };
        match own.recorded.get(key) {
            Some(recorded) => Coverage::Recorded(*recorded),
            None if own.deleted.iter().any(is_in) => Coverage::Deleted,
            None => Coverage::Untouched,
        }
    }

    /// Returns the name of a queue, with its database unless that is the first.
    pub fn queue_name(&self, index: usize) -> String {
        name_of(self.queues[index].database, self.queues[index].name.as_bytes())
    }

    /// Returns the index of the queue that a key belongs to. Every prefix ends with a colon, and the longest wins.
    pub fn queue_of(&self, database: Space, key: &[u8]) -> Option<usize> {
        let own = self.databases.get(&database)?;
        let by_prefix = || memchr::memrchr_iter(b':', key).find_map(|at| own.queue_prefixes.get(&key[..=at]));
        own.queue_keys.get(key).or_else(by_prefix).copied()
    }
}

/// Returns the first key that a range can have.
fn first_key(range: &Range) -> Vec<u8> {
    match &range.start {
        Bound::Included(key) => key.to_vec(),
        Bound::Excluded(key) => [key, &b"\0"[..]].concat(),
        Bound::Unbounded => Vec::new(),
    }
}

/// Sends a subcommand of `RESTOREPOINT`.
pub fn request(client: &mut Client, arguments: &[&str]) -> Result<Reply, UndoError> {
    match client.request(&Vec::from_iter(["RESTOREPOINT"].iter().chain(arguments).map(|it| it.as_bytes())))? {
        Reply::Error(text) => Err(UndoError::Refused(text)),
        reply => Ok(reply),
    }
}

fn decode<T: DeserializeOwned>(client: &mut Client, arguments: &[&str]) -> Result<T, UndoError> {
    let Reply::Bulk(bytes) = request(client, arguments)? else { return Err(UndoError::Unexpected) };
    postcard::from_bytes(&bytes).map_err(|_| UndoError::Unexpected)
}
