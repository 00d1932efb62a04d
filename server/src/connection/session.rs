//! A client's ID and options. The modules below hold its user, and answer its requests about them, about
//! subscriptions and about tracking.

pub(super) mod auth;
pub(super) mod hello;
pub(super) mod local;
pub(super) mod monitor;
pub(super) mod pubsub;
pub(super) mod tracking;

use super::pinned::state::Tense;
use bytes::Bytes;
use skink_engine::key::Space;

/// What `SELECT` and `CLIENT` have set.
pub(crate) struct Session {
    id: u64,
    name: Bytes,
    /// `None` after a failed `SELECT`. Many client libraries ignore its error, and would then use the wrong database.
    database: Option<Space>,
    stale_reads: bool,
    /// What `RESTOREPOINT READ` has set.
    pub(super) tense: Tense,
}

impl Session {
    pub(super) fn new(id: u64, tense: Tense) -> Session {
        Session { id, name: Bytes::new(), database: Some(Space::DEFAULT), stale_reads: false, tense }
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    /// Returns the client's name, which is empty if it has none.
    pub(super) fn name(&self) -> &[u8] {
        &self.name
    }

    pub(super) fn set_name(&mut self, name: &[u8]) {
        self.name = Bytes::copy_from_slice(name);
    }

    pub(super) fn stale_reads(&self) -> bool {
        self.stale_reads
    }

    pub(super) fn set_stale_reads(&mut self, stale_reads: bool) {
        self.stale_reads = stale_reads;
    }

    pub(super) fn database(&self) -> Option<Space> {
        self.database
    }

    pub(super) fn select(&mut self, database: Option<Space>) {
        self.database = database;
    }
}
