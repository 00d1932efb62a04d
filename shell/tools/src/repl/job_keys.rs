//! Warns before a change to the keys of a job library. A library records each job in several keys, so changing some of
//! them leaves the others wrong.
//!
//! The servers recognize the queues, for `SHOW QUEUES`. This file only derives the names of their keys from its rows. A
//! *stem* is such a name, or the start of many if it ends with a separator.

use super::ShellError;
use super::connection::Connection;
use super::queues;
use crate::client::show::QueueRow;
use crate::terminal::report;
use skink_commands::command::RangeQuery;
use std::collections::{BTreeSet, HashMap};

const SEPARATORS: &[u8] = b":.-";

/// The keys of the job libraries in one database.
#[derive(Default)]
pub struct JobKeys {
    /// The library of each stem.
    stems: HashMap<Vec<u8>, String>,
    /// The libraries whose keys have been noted.
    affected: BTreeSet<String>,
}

impl JobKeys {
    /// Asks for the queues of the connection's database. There are none for a user who may not list them.
    ///
    /// # Errors
    /// Fails if the connection does, or after Ctrl-C.
    pub fn ask(connection: &mut Connection) -> Result<JobKeys, ShellError> {
        let (listing, database) = (queues::list(connection)?.unwrap_or_default(), connection.database());
        let rows = listing.queues().filter(|row| database.is_some_and(|it| row.db == u64::from(it.get())));
        let stems = rows.flat_map(|row| stems(row).into_iter().map(|stem| (stem.into_bytes(), row.library.clone())));
        Ok(JobKeys { stems: stems.collect(), ..JobKeys::default() })
    }

    /// Returns whether no library has keys.
    pub fn is_empty(&self) -> bool {
        self.stems.is_empty()
    }

    /// Notes that a key is about to change.
    pub fn note_key(&mut self, key: &[u8]) {
        let mut ends = (1..=key.len()).filter(|end| *end == key.len() || SEPARATORS.contains(&key[end - 1]));
        self.affected.extend(ends.find_map(|end| self.stems.get(&key[..end]).cloned()));
    }

    /// Notes that the keys of a range are about to change.
    pub fn note_range(&mut self, RangeQuery { range, pattern, .. }: &RangeQuery) {
        pattern.iter().for_each(|pattern| self.note_key(&pattern.literal_prefix()));
        let is_covered = |stem: &[u8]| range.contains(stem) && pattern.as_ref().is_none_or(|it| it.matches(stem));
        self.affected
            .extend(self.stems.iter().filter(|(stem, _)| is_covered(stem)).map(|(_, library)| library.clone()));
    }

    /// Prints a warning for each library whose keys have been noted.
    pub fn warn(self) {
        for library in self.affected {
            report::warn(&format!(
                "this changes keys of {library}, and not the other keys that refer to its jobs; {library}'s own tools \
                 are safer"
            ));
        }
    }
}

/// Returns the stems of a queue. Its row shows its prefix before its name, unless that is the library's default.
fn stems(QueueRow { library, queue, .. }: &QueueRow) -> Vec<String> {
    let (prefix, name) = queue.split_at(queue.rfind(':').map_or(0, |colon| colon + 1));
    let list = format!("queue:{name}");
    let (mut stems, prefixed): (Vec<String>, &[&str]) = match library.as_str() {
        "BullMQ" => (vec![format!("bull:{queue}:")], &[&format!("{name}:")]),
        "RQ" => (vec!["rq:".into()], &[&list, "queues", "job:"]),
        "Resque" => (vec!["resque:".into()], &[&list, "queues", "failed"]),
        "Sidekiq" => (vec![format!("queue:{queue}")], &[&list, "queues", "schedule", "retry", "dead"]),
        "Celery" => (Vec::new(), &[name, "unacked", "unacked_index", "_kombu.binding.", "celery-task-meta-"]),
        "other" => (Vec::new(), &[]),
        _ => (Vec::new(), &[name]),
    };
    // These have a default prefix, so their keys always have some prefix.
    if !prefix.is_empty() || !["BullMQ", "RQ", "Resque"].contains(&library.as_str()) {
        stems.extend(prefixed.iter().map(|rest| format!("{prefix}{rest}")));
    }
    stems
}
