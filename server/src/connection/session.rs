//! Per-connection state that persists between requests.

use crate::redis::Shape;
use bytes::Bytes;
use skink_engine::command::{Command, Precondition};
use skink_engine::position::Revision;
use std::collections::HashSet;

/// Maximum number of commands in a transaction.
pub(super) const MAX_QUEUED: usize = 65_535;

/// Approximate overhead of a queued command or a watched key, in bytes.
pub(super) const ENTRY_LEN: usize = 256;

/// A transaction being queued between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Queued {
    /// The queued commands. An entry without an engine command carries its reply in the shape.
    pub(super) commands: Vec<(Option<Command>, Shape)>,
    /// Whether a command was rejected, in which case `EXEC` aborts.
    pub(super) is_spoiled: bool,
    /// Total bytes of the queued commands and replies.
    pub(super) bytes: usize,
}

/// Which `WATCH` has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedWatch {
    /// The `WATCH` whose keys have this hash. A successful retry clears the failure.
    Of(u64),
    Several,
}

/// The state of a client session.
pub(super) struct Session {
    pub(super) id: u64,
    /// Whether the client is authenticated, or no password is required.
    pub(super) is_known: bool,
    /// Whether the client selected a database other than 0. Its reads and writes are then rejected.
    pub(super) is_elsewhere: bool,
    pub(super) name: Bytes,
    pub(super) queued: Option<Queued>,
    pub(super) watched: Vec<Precondition>,
    /// Watched keys that were absent. Cleared once a read finds one of them.
    absent: HashSet<Bytes>,
    /// Set if a `WATCH` failed, so that `EXEC` does not run unconditionally.
    pub(super) failed_watch: Option<FailedWatch>,
    /// A hash of the keys of the last `WATCH`.
    pub(super) last_watch: u64,
    /// Total bytes of the watched keys; meaningful only while `watched` is not empty.
    watched_bytes: usize,
    /// `CLIENT STALE-READS`.
    pub(super) stale_reads: bool,
    /// Whether the statement being started is `READ STALE`. It starts only when nothing is pending, so it is never
    /// held.
    pub(super) is_statement_stale: bool,
}

impl Session {
    pub(super) fn new(id: u64, is_known: bool) -> Session {
        Session {
            id,
            is_known,
            is_elsewhere: false,
            name: Bytes::new(),
            queued: None,
            watched: Vec::new(),
            absent: HashSet::new(),
            failed_watch: None,
            last_watch: 0,
            watched_bytes: 0,
            stale_reads: false,
            is_statement_stale: false,
        }
    }

    /// Returns whether the next read may be stale. Never after a `WATCH`: the state of a recovering replica can move
    /// backwards, so `EXEC` could validate a read that is older than the watched revision.
    pub(super) fn reads_stale(&self) -> bool {
        (self.stale_reads || self.is_statement_stale) && !self.watches()
    }

    /// Returns the approximate memory used by the session, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let queued = self.queued.as_ref().map_or(0, |queued| queued.bytes + queued.commands.len() * ENTRY_LEN);
        let keys = if self.watched.is_empty() { 0 } else { self.watched_bytes };
        self.name.len() + queued + keys + self.watched.len() * ENTRY_LEN
    }

    /// Adds keys to the watched set.
    pub(super) fn watch(&mut self, found: Vec<Precondition>) {
        let before = if self.watched.is_empty() { 0 } else { self.watched_bytes };
        self.watched_bytes = before + found.iter().map(|precondition| precondition.key.len()).sum::<usize>();
        self.absent.extend(found.iter().filter(|it| it.revision.is_none()).map(|it| it.key.clone()));
        self.watched.extend(found);
        self.failed_watch.take_if(|failed| *failed == FailedWatch::Of(self.last_watch));
    }

    /// Whether any key is watched.
    pub(super) fn watches(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Returns whether any watched key was absent.
    pub(super) fn watches_absent(&self) -> bool {
        !self.absent.is_empty()
    }

    pub(super) fn is_watched_as_absent(&self, key: &[u8]) -> bool {
        self.absent.contains(key)
    }

    /// Makes `EXEC` abort because a key watched as absent has appeared. It sets a precondition on a revision that no
    /// key has.
    pub(super) fn lose_watch(&mut self) {
        self.absent = HashSet::new();
        self.watched.iter_mut().take(1).for_each(|it| it.revision = Some(Revision::ZERO));
    }

    /// Drops the transaction and what it watches.
    pub(super) fn end_transaction(&mut self) {
        self.unwatch();
        self.queued = None;
    }

    /// Clears the watched keys and returns them.
    pub(super) fn unwatch(&mut self) -> Vec<Precondition> {
        (self.absent, self.failed_watch) = (HashSet::new(), None);
        std::mem::take(&mut self.watched)
    }

    /// Records that the last `WATCH` failed.
    pub(super) fn fail_watch(&mut self) {
        let last = FailedWatch::Of(self.last_watch);
        let is_only = self.failed_watch.is_none_or(|failed| failed == last);
        self.failed_watch = Some(if is_only { last } else { FailedWatch::Several });
    }

    /// Marks the open transaction as aborted and frees its queued commands.
    pub(super) fn spoil_transaction(&mut self) {
        if let Some(queued) = &mut self.queued {
            *queued = Queued { is_spoiled: true, ..Queued::default() };
        }
    }
}
