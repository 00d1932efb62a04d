//! The writes of `skink undo` and `skink export --to`. They are those of an import that keeps existing keys, except for
//! versions that the caller names by their revision.

use super::routed::Routed;
use super::target::{Batch, Target, TargetError};
use super::writes::Writes;
use super::{BATCH_BYTES, BATCH_RECORDS};
use crate::arguments::Existing;
use crate::client::{Connector, Timeouts};
use crate::dump::{Place, Record};
use skink_commands::key::Space;

/// Keys with their databases.
type Declined = Vec<(Space, Vec<u8>)>;

/// The connections to all shards, and the unsent writes of one database.
pub struct Rewriter {
    pub(super) targets: Routed<Target>,
    pub(super) writes: Writes,
    database: Space,
    records: Batch,
    bytes: usize,
    deletions: Vec<(Vec<u8>, u64)>,
    /// The keys that were left alone, because another client had written them meanwhile.
    pub(super) declined: Declined,
}

impl Rewriter {
    /// Connects to all shards.
    pub fn open(connector: &Connector) -> Result<Rewriter, TargetError> {
        let targets = Target::open(connector.clone(), connector.connect(Timeouts::default())?)?;
        let (database, records, bytes, deletions, declined) = Default::default();
        Ok(Rewriter { targets, writes: Writes::new(Existing::Keep), database, records, bytes, deletions, declined })
    }

    /// Returns the servers of each shard.
    pub fn shards(&mut self) -> Vec<Connector> {
        self.targets.all().iter().map(|target| target.connector().clone()).collect()
    }

    /// Adds a record. It replaces its key only if that has the given revision.
    pub fn write(&mut self, record: Record, replaces: Option<u64>) -> Result<(), TargetError> {
        self.make_room(record.database.unwrap_or_default())?;
        self.writes.guards.extend(replaces.filter(|_| record.value.is_last()).map(|it| (record.key.clone(), it)));
        self.bytes += record.key.len() + record.value.weight();
        self.records.push((Place::NONE, record));
        Ok(())
    }

    /// Adds the deletion of a key, if that has this revision.
    pub fn delete(&mut self, database: Space, key: Vec<u8>, revision: u64) -> Result<(), TargetError> {
        self.make_room(database)?;
        self.bytes += key.len();
        self.deletions.push((key, revision));
        Ok(())
    }

    fn make_room(&mut self, database: Space) -> Result<(), TargetError> {
        let is_full = self.records.len() + self.deletions.len() >= BATCH_RECORDS || self.bytes >= BATCH_BYTES;
        if is_full || database != self.database {
            self.flush()?;
            self.database = database;
        }
        Ok(())
    }

    /// Sends the writes so far.
    pub fn flush(&mut self) -> Result<(), TargetError> {
        let mut records = self.targets.partition(std::mem::take(&mut self.records), |(_, record)| &record.key);
        let mut deletions = self.targets.partition(std::mem::take(&mut self.deletions), |(key, _)| key);
        for (shard, target) in self.targets.all().iter_mut().enumerate() {
            self.writes.kept_keys = Some(Vec::new());
            deletions
                .remove(&shard)
                .iter()
                .flatten()
                .for_each(|(key, revision)| self.writes.add_deletion(key, *revision));
            target.select(self.database)?;
            target.write(&records.remove(&shard).unwrap_or_default(), &mut self.writes)?;
            self.declined.extend(self.writes.kept_keys.take().into_iter().flatten().map(|key| (self.database, key)));
        }
        // A key that has expired meanwhile has not used its guard.
        (self.bytes, self.writes.guards) = Default::default();
        Ok(())
    }

    /// Sends the rest. Returns the number of keys that were written or deleted, and the keys that were left alone.
    pub fn finish(mut self) -> Result<(u64, Declined), TargetError> {
        self.flush().map(|()| (self.writes.totals.written, self.declined))
    }
}
