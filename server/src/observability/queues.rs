//! `SHOW QUEUES`: the queues of the job libraries, in all databases of one pinned cut.
//!
//! The counts are the sizes of collections, and only the next jobs of each queue are read. Any client can write these
//! keys, so none is trusted to have a type or form. Wherever a limit ends the search, a row with a warning says so.
//!
//! A job library is a client framework, such as BullMQ or RQ. Its `Library` has the templates of its key names, and a
//! `Layout` by which its queues are recognized. `discovery` searches the keys, and the `Census` collects the queues.
//! The `Reader` is *exhausted* once it has reached its limit.

mod bindings;
mod census;
mod discovery;
mod rate_limits;
mod reader;

use crate::config::job_libraries::{Counts, Front, LIBRARIES, Layout, Library, Size, Timestamp, key_of};
use crate::context::ServerContext;
use crate::proxy::redelivery::{Pop, Recognizer};
use crate::resp::Frame;
use crate::statement::show::QueueRow;
use bytes::Bytes;
use census::{Census, Queues};
use rate_limits::RateLimited;
use reader::Reader;
use serde::Deserialize;
use skink_engine::command::family::delivery::Keep;
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::{Space, ValueType};
use skink_engine::version::ClusterVersion;
use std::str::FromStr;
use std::time::UNIX_EPOCH;

/// The most queues of one library in one database that are listed.
const MAX_QUEUES: usize = 1000;
/// The most worker processes whose jobs are added up.
const MAX_PROCESSES: usize = 10_000;
/// The most priorities of a queue in which the oldest job is looked for.
const MAX_PRIORITIES: usize = 32;
/// The name in the row of what all queues of a library share.
const SHARED: &str = "(all)";

/// A queue. With an empty name and no lists, it stands for all queues with its prefix.
struct Queue<'a> {
    prefix: &'a [u8],
    name: &'a [u8],
    /// The lists from which workers pop.
    lists: Vec<Bytes>,
}

impl Queue<'_> {
    fn key(&self, template: &'static str) -> Vec<u8> {
        key_of(self.prefix, template, self.name)
    }
}

/// The state of one `SHOW QUEUES`.
struct Listing<'a> {
    reader: Reader<'a>,
    recognizer: &'a Recognizer,
    version: ClusterVersion,
    rows: Vec<QueueRow>,
}

/// Lists the queues, with expiry and ages at `now_ms`. It must run on a blocking thread.
pub(crate) fn rows(server: &ServerContext, cut: &PinnedCut, now_ms: u64) -> Result<Vec<QueueRow>, Fault> {
    let (recognizer, version) = (&server.redelivery.recognizer, server.replica.engine().version());
    let mut listing = Listing { reader: Reader::new(cut, now_ms), recognizer, version, rows: Vec::new() };
    for database in Space::databases().filter(|database| cut.key_count_in(*database) > 0) {
        listing.reader.database = database;
        listing.add_database()?;
        if listing.reader.is_exhausted() {
            let db = database.get();
            listing.warn("", format!("the list ends in database {db}, because the queues or their jobs are too large"));
            break;
        }
    }
    Ok(listing.rows)
}

/// Describes which keys belong together, as `[database, name, prefixes, keys]` for each queue. A job of BullMQ or RQ
/// has keys of its own, and those of RQ do not name their queue. A null name says that the list is incomplete.
pub(crate) fn groups(server: &ServerContext, cut: &PinnedCut, now_ms: u64) -> Result<Vec<Frame>, Fault> {
    let (mut reader, mut groups) = (Reader::new(cut, now_ms), Vec::new());
    for database in Space::databases().filter(|database| cut.key_count_in(*database) > 0) {
        reader.database = database;
        let mut census = Census::new(&reader, &server.redelivery.recognizer);
        let mut is_complete = discovery::search(&reader, &mut census)?;
        let by_library = census.finish();
        let mut add = |name: Option<&[u8]>, prefixes: Vec<Bytes>, keys: Vec<Bytes>| {
            let [prefixes, keys] = [prefixes, keys].map(|all| Frame::Array(all.into_iter().map(Frame::Bulk).collect()));
            let name = name.map_or(Frame::Null, |name| Frame::bulk(name.to_vec()));
            groups.push(Frame::Array(vec![Frame::Integer(database.get().into()), name, prefixes, keys]));
        };
        for (library, found) in LIBRARIES.iter().filter_map(|library| Some((library, by_library.get(library.name)?))) {
            is_complete &= !found.has_more;
            for (prefix, queues) in &found.by_prefix {
                if library.layout == Layout::Ids && !prefix.is_empty() {
                    let lists = queues.values().flatten().cloned().collect();
                    add(Some(prefix.strip_suffix(b":").unwrap_or(prefix)), vec![prefix.clone().into()], lists);
                    continue;
                }
                let shown_prefix = prefix.strip_prefix(library.prefix.as_bytes()).unwrap_or(prefix);
                for (name, lists) in queues {
                    let own = (library.layout == Layout::Marked).then(|| key_of(prefix, "*:", name).into());
                    add(Some(&[shown_prefix, name].concat()), Vec::from_iter(own), lists.iter().cloned().collect());
                }
            }
        }
        if !is_complete || reader.is_exhausted() {
            add(None, Vec::new(), Vec::new());
        }
    }
    Ok(groups)
}

impl Listing<'_> {
    fn add_database(&mut self) -> Result<(), Fault> {
        let mut census = Census::new(&self.reader, self.recognizer);
        let is_complete = discovery::search(&self.reader, &mut census)?;
        let (by_library, db) = (census.finish(), self.reader.database.get());
        for library in &LIBRARIES {
            let (Some(found), name) = (by_library.get(library.name), library.name) else { continue };
            for (prefix, queues) in &found.by_prefix {
                self.add_queues(library, prefix, queues)?;
            }
            if found.has_more {
                self.warn(name, format!("only {MAX_QUEUES} of the {name} queues in database {db} are listed"));
            }
        }
        if !is_complete {
            let reason = "too many keys to be sure that all queues are listed";
            self.warn("", format!("database {db} has {reason}; those with a prefix of their own may be missing"));
        }
        Ok(())
    }

    fn warn(&mut self, library: &str, warning: String) {
        let db = self.reader.database.get().into();
        self.rows.push(QueueRow { db, library: library.into(), warning: Some(warning), ..QueueRow::default() });
    }

    /// Adds a row for each queue with a prefix, and one for what they share. The jobs that RQ holds back for a rate
    /// limit count as delayed, in the shared row if their queue is not listed.
    fn add_queues(&mut self, library: &Library, prefix: &[u8], queues: &Queues) -> Result<(), Fault> {
        let reader = &self.reader;
        let shown_prefix = prefix.strip_prefix(library.prefix.as_bytes()).unwrap_or(prefix);
        let shown = |name: &[u8]| String::from_utf8_lossy(&[shown_prefix, name].concat()).into_owned();
        let mut limited =
            if library.layout == Layout::Ids { RateLimited::count(reader, prefix)? } else { RateLimited::default() };
        for (name, lists) in queues {
            let queue = Queue { prefix, name, lists: lists.iter().cloned().collect() };
            let mut row = QueueRow { queue: shown(name), ..row(reader, library, &library.counts, &queue)? };
            row.delayed = row.delayed.map(|count| count + limited.by_queue.remove(&name[..]).unwrap_or(0));
            row.oldest_seconds = oldest_ms(reader, library, &queue)?.map(|ms| reader.now_ms.saturating_sub(ms) / 1000);
            row.protected = Some(if self.is_protected(library, &queue)? { "yes" } else { "no" }.into());
            // An exhausted reader may have missed the element that tells.
            row.protected.take_if(|_| reader.is_exhausted());
            self.rows.push(row);
        }
        let all = Queue { prefix, name: b"", lists: Vec::new() };
        let mut shared = QueueRow { queue: shown(SHARED.as_bytes()), ..row(reader, library, &library.shared, &all)? };
        let unassigned = limited.others + limited.by_queue.values().sum::<u64>();
        shared.delayed = shared.delayed.or(Some(unassigned).filter(|count| *count > 0));
        self.rows.extend(shared.delayed.or(shared.active).or(shared.failed).map(|_| shared));
        Ok(())
    }

    /// Returns whether this server would keep the next job of each of a queue's lists as a delivery when a worker pops
    /// it, so that the job survives a failure. A `Keep` says which elements of a list are kept.
    fn is_protected(&self, library: &Library, queue: &Queue<'_>) -> Result<bool, Fault> {
        for (index, list) in queue.lists.iter().enumerate() {
            // The other lists are for priorities, which the application may never use.
            if index > 0 && self.reader.size(list, ValueType::List)?.is_none_or(|size| size == 0) {
                continue;
            }
            let pop = Pop { keys: std::slice::from_ref(list), side: library.side, is_blocking: true };
            let is_kept = self.reader.lend(|read| match self.recognizer.keep(pop, self.version, read).as_deref() {
                Some([Keep::ALWAYS]) => true,
                Some([keep]) if library.layout != Layout::Unmarked => {
                    pop.peek(read).is_none_or(|(_, element)| keep.accepts(&element))
                }
                _ => false,
            })?;
            if !is_kept {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn row(reader: &Reader<'_>, library: &Library, counts: &Counts, queue: &Queue<'_>) -> Result<QueueRow, Fault> {
    Ok(QueueRow {
        db: reader.database.get().into(),
        library: library.name.into(),
        waiting: total(reader, counts.waiting, queue)?,
        delayed: total(reader, counts.delayed, queue)?,
        active: total(reader, counts.active, queue)?,
        failed: total(reader, counts.failed, queue)?,
        ..QueueRow::default()
    })
}

/// Adds up sizes. The sum is unknown if there are none, or if one of them is.
fn total(reader: &Reader<'_>, sizes: &[Size], queue: &Queue<'_>) -> Result<Option<u64>, Fault> {
    let mut parts = Vec::new();
    for size in sizes {
        match *size {
            Size::PoppedLists => {
                for list in &queue.lists {
                    parts.push(reader.size(list, ValueType::List)?);
                }
            }
            Size::List(key) => parts.push(reader.size(&queue.key(key), ValueType::List)?),
            Size::SortedSet(key) => parts.push(reader.size(&queue.key(key), ValueType::SortedSet)?),
            Size::Hash(key) => parts.push(reader.size(&queue.key(key), ValueType::Hash)?),
            Size::SumOfFields { set, field } => {
                let size = reader.size(&queue.key(set), ValueType::Set)?;
                parts.push(size.filter(|size| *size <= MAX_PROCESSES as u64).map(|_| 0));
                for member in reader.members(&queue.key(set), MAX_PROCESSES)? {
                    // The hash of a process that has died expires, but stays in the set.
                    let hash = [queue.prefix, &member].concat();
                    let count = reader.call(&[b"HGET", &hash, field.as_bytes()])?.first().and_then(|it| number(it));
                    parts.push(reader.size(&hash, ValueType::Hash)?.map(|_| count.unwrap_or(0)));
                }
                parts.extend(reader.is_exhausted().then_some(None));
            }
        }
    }
    Ok(parts.into_iter().reduce(|sum, part| Some(sum?.saturating_add(part?))).flatten())
}

/// Returns the earliest time of the jobs that are next in a queue, in milliseconds since the Unix epoch.
fn oldest_ms(reader: &Reader<'_>, library: &Library, queue: &Queue<'_>) -> Result<Option<u64>, Fault> {
    let Some((fronts, timestamp)) = &library.oldest else { return Ok(None) };
    let mut times = Vec::new();
    for front in *fronts {
        for job in next_jobs(reader, front, queue)? {
            times.extend(match *timestamp {
                Timestamp::Field { hash, field } => {
                    let hash = [&queue.key(hash), &job[..]].concat();
                    reader.call(&[b"HGET", &hash, field.as_bytes()])?.first().and_then(|text| time_ms(text))
                }
                Timestamp::EnqueuedAt => enqueued_at_ms(&job),
            });
        }
    }
    Ok(times.into_iter().min())
}

/// Returns the job at one end of a list, or the first job of each priority in a sorted set.
fn next_jobs(reader: &Reader<'_>, front: &Front, queue: &Queue<'_>) -> Result<Vec<Bytes>, Fault> {
    // A score is `priority * STEP + counter`, so the next multiple of `STEP` begins the next priority.
    const STEP: f64 = (1_u64 << 32) as f64;
    match *front {
        Front::First(list) => reader.call(&[b"LINDEX", &queue.key(list), b"0"]),
        Front::Last(list) => reader.call(&[b"LINDEX", &queue.key(list), b"-1"]),
        Front::Priorities(set) => {
            let (set, mut jobs, mut lowest) = (queue.key(set), Vec::new(), "-inf".to_string());
            while jobs.len() < MAX_PRIORITIES {
                let from = lowest.as_bytes();
                let first =
                    reader.call(&[b"ZRANGEBYSCORE", &set, from, b"+inf", b"WITHSCORES", b"LIMIT", b"0", b"1"])?;
                let Some(score) = first.get(1).and_then(|score| number::<f64>(score)) else { break };
                jobs.push(first[0].clone());
                lowest = (((score / STEP).floor() + 1.0) * STEP).to_string();
            }
            Ok(jobs)
        }
    }
}

fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Reads a time as in RFC 3339, or in seconds or milliseconds since the Unix epoch.
fn time_ms(text: &[u8]) -> Option<u64> {
    match number::<f64>(text) {
        // As seconds, this is the year 5138, and as milliseconds 1973.
        Some(ms @ 1e11..1e14) => Some(ms as u64),
        Some(seconds @ 1e8..1e11) => Some((seconds * 1000.0) as u64),
        _ => {
            let time = humantime::parse_rfc3339(str::from_utf8(text).ok().filter(|it| it.is_ascii())?).ok()?;
            time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
        }
    }
}

/// Reads the time of a job in JSON, without decoding its other members.
fn enqueued_at_ms(job: &[u8]) -> Option<u64> {
    #[derive(Deserialize)]
    struct Job {
        enqueued_at: f64,
    }
    time_ms(serde_json::from_slice::<Job>(job).ok()?.enqueued_at.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::{enqueued_at_ms, time_ms};

    #[test]
    fn times_are_read_in_the_format_of_each_library() {
        for text in ["1700000000500", "1700000000.5", "2023-11-14T22:13:20.500000Z"] {
            assert_eq!(time_ms(text.as_bytes()), Some(1_700_000_000_500), "{text}");
        }
        for text in ["", "0", "-1700000000", "NaN", "inf", "1e300", "2023-11-14T22:13:2\u{e9}Z"] {
            assert_eq!(time_ms(text.as_bytes()), None, "{text}");
        }
        let job = br#"{"args":[{"enqueued_at":1600000000}],"enqueued_at":1700000000}"#;
        assert_eq!((enqueued_at_ms(job), enqueued_at_ms(b"[")), (Some(1_700_000_000_000), None));
    }
}
