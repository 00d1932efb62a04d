//! What a connection remembers between requests.

use crate::redis::Shape;
use bytes::Bytes;
use skink_engine::command::{Command, Precondition};
use skink_engine::position::Revision;
use std::collections::HashSet;

/// Most commands in one transaction.
pub(super) const MAX_QUEUED: usize = 65_535;

/// About the bytes that each of them, or a watched key, takes beside what it carries.
pub(super) const ENTRY_LEN: usize = 256;

/// A transaction that is being put together.
#[derive(Default)]
pub(super) struct Queued {
    /// What is no command of the engine has its answer as its shape.
    pub(super) commands: Vec<(Option<Command>, Shape)>,
    /// A command was refused: `EXEC` will refuse all.
    pub(super) is_spoiled: bool,
    /// Bytes that the commands and answers carry.
    pub(super) bytes: usize,
}

/// Which `WATCH` has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedWatch {
    /// That of the keys with this hash: it is made up for when it is sent again.
    Of(u64),
    Several,
}

/// What a connection remembers.
pub(super) struct Session {
    pub(super) id: u64,
    /// It has said who it is, or need not.
    pub(super) is_known: bool,
    /// It asked for another database than 0, the only one: what it reads and writes then must not be here.
    pub(super) is_elsewhere: bool,
    pub(super) name: Bytes,
    pub(super) queued: Option<Queued>,
    pub(super) watched: Vec<Precondition>,
    /// Those of the watched keys that were not there, as long as none of them was seen.
    absent: HashSet<Bytes>,
    /// A `WATCH` has failed: `EXEC` is not to go on as if nothing had been asked for.
    pub(super) failed_watch: Option<FailedWatch>,
    /// A hash of the keys of the last `WATCH`.
    pub(super) last_watch: u64,
    /// Bytes of the keys that are watched, if any are.
    watched_bytes: usize,
    /// `CLIENT STALE-READS`.
    pub(super) stale_reads: bool,
    /// The statement that begins now is `READ STALE`. Such a one begins only when nothing waits, and is not held.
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

    /// Whether what begins now may read from what this replica has, though others may have newer. Not behind a `WATCH`: a state
    /// that catches up may go back, and `EXEC` would vouch for what is older than what was watched.
    pub(super) fn reads_stale(&self) -> bool {
        (self.stale_reads || self.is_statement_stale) && !self.watches()
    }

    /// About the bytes that it takes.
    pub(super) fn bytes(&self) -> usize {
        let queued = self.queued.as_ref().map_or(0, |queued| queued.bytes + queued.commands.len() * ENTRY_LEN);
        let keys = if self.watched.is_empty() { 0 } else { self.watched_bytes };
        self.name.len() + queued + keys + self.watched.len() * ENTRY_LEN
    }

    /// These keys are watched from now on, too.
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

    /// Whether any key is watched that was not there.
    pub(super) fn watches_absent(&self) -> bool {
        !self.absent.is_empty()
    }

    pub(super) fn is_watched_as_absent(&self, key: &[u8]) -> bool {
        self.absent.contains(key)
    }

    /// One of those was there meanwhile: `EXEC` is to do nothing, whatever it finds. No key has the revision that it will ask for.
    pub(super) fn lose_watch(&mut self) {
        self.absent = HashSet::new();
        self.watched.iter_mut().take(1).for_each(|it| it.revision = Some(Revision::ZERO));
    }

    /// Drops the transaction and what it watches.
    pub(super) fn end_transaction(&mut self) {
        self.unwatch();
        self.queued = None;
    }

    /// Nothing is watched any more; what was.
    pub(super) fn unwatch(&mut self) -> Vec<Precondition> {
        (self.absent, self.failed_watch) = (HashSet::new(), None);
        std::mem::take(&mut self.watched)
    }

    /// The last `WATCH` has failed.
    pub(super) fn fail_watch(&mut self) {
        let last = FailedWatch::Of(self.last_watch);
        let is_only = self.failed_watch.is_none_or(|failed| failed == last);
        self.failed_watch = Some(if is_only { last } else { FailedWatch::Several });
    }

    /// Notes that a command inside a transaction was refused. None of the others is needed any more.
    pub(super) fn spoil_transaction(&mut self) {
        if let Some(queued) = &mut self.queued {
            *queued = Queued { is_spoiled: true, ..Queued::default() };
        }
    }
}
