//! `SHOW QUEUES`: the queues of the job libraries, in all databases of one pinned cut.
//!
//! The counts are the sizes of collections, and only the next jobs of each queue are read. The cost therefore grows
//! with the number of queues, not of jobs. Any client can write these keys, so none is trusted to have a type or form.

mod discovery;
mod libraries;
mod reader;

use crate::proxy::errors::{command_error_text, report_fault};
use crate::statement::show::QueueRow;
use bytes::Bytes;
use discovery::Names;
use libraries::{Counts, Discovery, Front, LIBRARIES, Library, Size, Timestamp, key_of};
use reader::Reader;
use serde::Deserialize;
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::{Space, ValueType};
use skink_replication::runtime::Replica;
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

/// The error reply if the cut cannot be read.
pub(crate) struct Unreadable(pub(crate) String);

/// Lists the queues, with expiry and ages at `now_ms`. It must run on a blocking thread.
pub(crate) fn rows(replica: &Replica, cut: &PinnedCut, now_ms: u64) -> Result<Vec<QueueRow>, Unreadable> {
    cut.ownership().check_confirmed().map_err(|error| Unreadable(command_error_text(&error)))?;
    let (mut reader, mut rows) = (Reader::new(cut, now_ms), Vec::new());
    for database in Space::databases().filter(|database| cut.key_count_in(*database) > 0) {
        reader.database = database;
        for library in &LIBRARIES {
            list(&mut reader, library, &mut rows).map_err(|fault| Unreadable(report_fault(replica, &fault)))?;
            if reader.is_exhausted() {
                return Ok(rows);
            }
        }
    }
    Ok(rows)
}

/// Adds a row for each queue of a library, one for what they share, and one with a warning if any may be missing.
fn list(reader: &mut Reader<'_>, library: &Library, rows: &mut Vec<QueueRow>) -> Result<(), Fault> {
    let Names { found, is_incomplete } = Names::find(reader, &library.discovery)?;
    let hidden = if let Discovery::Marker { usual: [prefix, ..], .. } = library.discovery { prefix } else { "" };
    for queue in found.iter().take(MAX_QUEUES) {
        let name = String::from_utf8_lossy(queue.strip_prefix(hidden.as_bytes()).unwrap_or(queue)).into();
        let oldest_seconds = oldest_ms(reader, library, queue)?.map(|ms| reader.now_ms.saturating_sub(ms) / 1000);
        rows.push(QueueRow { queue: name, oldest_seconds, ..row(reader, library, &library.counts, queue)? });
    }
    if !found.is_empty() {
        let shared = QueueRow { queue: SHARED.into(), ..row(reader, library, &library.shared, b"")? };
        rows.extend(shared.delayed.or(shared.active).or(shared.failed).map(|_| shared));
    }
    let (name, db) = (library.name, reader.database.get().into());
    let warning = if reader.is_exhausted() {
        format!("the list ends at {name} in database {db}, because the queues or their jobs are too large")
    } else if found.len() > MAX_QUEUES {
        format!("only {MAX_QUEUES} of the {name} queues in database {db} are listed")
    } else if is_incomplete {
        format!("database {db} has too many kinds of keys to be sure that all {name} queues are listed")
    } else {
        return Ok(());
    };
    rows.push(QueueRow { db, library: name.into(), warning: Some(warning), ..QueueRow::default() });
    Ok(())
}

fn row(reader: &mut Reader<'_>, library: &Library, counts: &Counts, queue: &[u8]) -> Result<QueueRow, Fault> {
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
fn total(reader: &mut Reader<'_>, sizes: &[Size], queue: &[u8]) -> Result<Option<u64>, Fault> {
    let mut parts = Vec::new();
    for size in sizes {
        match *size {
            Size::List(key) => parts.push(reader.size(&key_of(key, queue), ValueType::List)?),
            Size::SortedSet(key) => parts.push(reader.size(&key_of(key, queue), ValueType::SortedSet)?),
            Size::Hash(key) => parts.push(reader.size(&key_of(key, queue), ValueType::Hash)?),
            Size::NumberedLists(key) => {
                for digit in b'1'..=b'9' {
                    parts.push(reader.size(&[key_of(key, queue), vec![digit]].concat(), ValueType::List)?);
                }
            }
            Size::SumOfFields { set, field } => {
                let size = reader.size(set.as_bytes(), ValueType::Set)?;
                parts.push(size.filter(|size| *size <= MAX_PROCESSES as u64).map(|_| 0));
                for hash in reader.members(set.as_bytes(), MAX_PROCESSES)? {
                    // The hash of a process that has died expires, but stays in the set.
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
fn oldest_ms(reader: &mut Reader<'_>, library: &Library, queue: &[u8]) -> Result<Option<u64>, Fault> {
    let Some((fronts, timestamp)) = &library.oldest else { return Ok(None) };
    let mut times = Vec::new();
    for front in *fronts {
        for job in next_jobs(reader, front, queue)? {
            times.extend(match *timestamp {
                Timestamp::Field { hash, field } => {
                    let hash = [&key_of(hash, queue), &job[..]].concat();
                    reader.call(&[b"HGET", &hash, field.as_bytes()])?.first().and_then(|text| time_ms(text))
                }
                Timestamp::EnqueuedAt => enqueued_at_ms(&job),
            });
        }
    }
    Ok(times.into_iter().min())
}

fn next_jobs(reader: &mut Reader<'_>, front: &Front, queue: &[u8]) -> Result<Vec<Bytes>, Fault> {
    const STEP: f64 = (1_u64 << 32) as f64;
    match *front {
        Front::First(list) => reader.call(&[b"LINDEX", &key_of(list, queue), b"0"]),
        Front::Last(list) => reader.call(&[b"LINDEX", &key_of(list, queue), b"-1"]),
        Front::Priorities(set) => {
            let (set, mut jobs, mut lowest) = (key_of(set, queue), Vec::new(), "-inf".to_string());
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
