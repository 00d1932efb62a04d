//! A replica: one thread that orders and executes, a background thread, and the handle that callers use. On a
//! standalone server (`runtime/standalone.rs`), a caller can run one turn of the event loop in place of the replica
//! thread.
//!
//! ```text
//! submit(batch) --> queue --> node: propose, decide (one WAL write) --> deliver --> execution --> replies
//!                                                                         |
//!                                 marker: cut --> background thread: checkpoint, compaction, images
//! ```
//!
//! A standalone server is a cluster of one, whose node has no peer sessions.
//!
//! This file has the handle, [`Replica`], with the checks that precede a read or a write. Its other methods are in the
//! module of their duty, such as `startup`, `requests`, `status` and `shutdown`.
//!
//! The WAL uses group commit: batches that arrive until the next write can start share it. Writes are large under load,
//! and an idle replica writes a batch immediately.

mod advice;
mod agreement;
mod background;
mod clock;
mod cluster;
mod corruption;
mod expiry_guard;
mod health;
mod job;
mod joining;
mod leadership_transfer;
mod log_preparation;
mod lull;
mod members;
mod notices;
mod options;
mod probe;
mod rebuilding;
mod recovery_tracker;
mod request_clock;
mod requests;
mod resources;
mod responder;
mod restored;
mod script_threads;
mod sessions;
mod shared;
mod shutdown;
mod stall;
mod standalone;
mod startup;
mod startup_connector;
mod statistics;
mod status;
mod wal_writers;
mod watermark;

pub use crate::core::context::output::{BatchReply, CheckpointReply};
pub use crate::core::peers::users::UsersFingerprint;
pub use expiry_guard::ClockAhead;
pub use notices::Notice;
pub use options::{ClusterOptions, ReplicaOptions};
pub use request_clock::RequestClock;
pub(crate) use restored::is_unused_restore;
pub use script_threads::Interpreter;
pub use statistics::Statistics;

use crate::batch::Refusal;
use crate::batch::admission::{Admission, Basis, Denial, Reservation};
use crate::parallelizer::pool::TimeSlices;
use job::Job;
use parking_lot::Mutex;
use shared::Shared;
use skink_engine::command::{Demand, KeyGrowth, WriteKind};
use skink_engine::engine::Engine;
use skink_engine::error::Fault;
use standalone::Standalone;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

/// A running replica.
pub struct Replica {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<Result<(), Fault>>>>,
    standalone: Option<Arc<Standalone>>,
}

impl Replica {
    /// Returns the storage engine.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.shared.engine
    }

    /// Returns a random id that all replicas of the cluster share. Unlike the cluster id, it differs between two
    /// restores of one backup.
    pub fn origin(&self) -> u64 {
        self.shared.origin
    }

    /// Returns whether execution is blocked on disk space.
    pub fn is_stalled(&self) -> bool {
        self.shared.is_stalled.load(Ordering::Relaxed)
    }

    /// Checks whether the local disk has space for a small write.
    ///
    /// # Errors
    /// [`Refusal::DiskFull`] if disk space is too low, or an earlier write is blocked on it.
    pub fn admit(&self, kind: WriteKind) -> Result<(), Refusal> {
        self.shared.admission.check_own_disk(kind)?;
        self.check_not_stalled()
    }

    /// Returns the admission control for writes.
    pub fn admission(&self) -> &Arc<Admission> {
        &self.shared.admission
    }

    /// Admits a write, as [`Admission::reserve`] does.
    ///
    /// # Errors
    /// The write is not admitted, or an earlier one is blocked on disk space.
    #[inline]
    pub fn reserve(&self, demand: Demand, basis: Basis, growth: KeyGrowth) -> Result<Reservation, Denial> {
        self.check_not_stalled().map_err(Denial::Refused)?;
        self.shared.admission.reserve(demand, basis, growth)
    }

    #[inline]
    fn check_not_stalled(&self) -> Result<(), Refusal> {
        if self.is_stalled() {
            return Err(Refusal::DiskFull("the disk is full: an earlier write is waiting; free some space".into()));
        }
        Ok(())
    }

    /// Returns whether a read may use the local state as it is, if a stale answer will do. During a repair, segments
    /// are missing from it.
    #[inline]
    pub fn has_all_segments(&self) -> bool {
        !self.shared.engine.checkpoints().is_damaged()
    }

    /// Returns whether the replica is part of a cluster rather than standalone.
    pub fn is_clustered(&self) -> bool {
        self.shared.options.cluster.is_some()
    }

    /// Returns whether the state includes every acknowledged write, now and from now on: the replica is standalone and
    /// has replayed its WAL. Otherwise reads must wait for [`Replica::when_current`] or may be stale.
    pub fn is_current(&self) -> bool {
        self.shared.is_current.load(Ordering::Acquire)
    }

    /// Returns the tracker of parallel execution, if there are workers. An unsynchronized read during parallel
    /// execution may see a state that never existed in log order.
    pub fn time_slices(&self) -> Option<&TimeSlices> {
        self.shared.turns.as_deref()
    }

    /// Returns whether a read sent through the replicated log would block on disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.shared.lacks_disk_space.load(Ordering::Relaxed) || self.admit(WriteKind::LogOnly).is_err()
    }
}
