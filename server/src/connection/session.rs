//! A client's ID and the options that it has set for its connection.

use crate::redis::{CommandSpec, Flags};
use bytes::Bytes;

const NO_DATABASE: &str = "ERR there is only database 0, but this connection selected another; reads and writes are \
    rejected until it sends SELECT 0";

/// The database that a client has selected. Many client libraries ignore the error of `SELECT` and would then use
/// database 0 by mistake, so an invalid choice is remembered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Database {
    Default,
    Invalid,
}

/// What `SELECT` and `CLIENT` have set.
pub(super) struct Session {
    id: u64,
    name: Bytes,
    database: Database,
    stale_reads: bool,
}

impl Session {
    pub(super) fn new(id: u64) -> Session {
        Session { id, name: Bytes::new(), database: Database::Default, stale_reads: false }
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

    pub(super) fn database(&self) -> Database {
        self.database
    }

    pub(super) fn select(&mut self, database: Database) {
        self.database = database;
    }

    /// Rejects commands on keys while an invalid database is selected. The error is the reply.
    pub(super) fn check_database(&self, spec: &CommandSpec) -> Result<(), &'static str> {
        let is_on_keys = spec.flags.has(Flags::READ_ONLY) || spec.flags.has(Flags::WRITE);
        if self.database == Database::Invalid && is_on_keys { Err(NO_DATABASE) } else { Ok(()) }
    }
}
