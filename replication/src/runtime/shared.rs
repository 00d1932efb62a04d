//! The state that a replica's threads share with each other and with its handle.

use super::clock::AgreedClock;
use super::corruption::Corruption;
use super::expiry_guard::ExpiryGuard;
use super::job::JobQueue;
use super::leadership_transfer::LeadershipTransfer;
use super::notices::Notices;
use super::script_threads::ScriptThreads;
use super::stall::Pulse;
use super::{Job, ReplicaOptions, Statistics, background};
use crate::batch::admission::Admission;
use crate::cluster::status::{Incidents, PublishedStatus};
use crate::constants::timeouts::{MAX_BUSY_TIME, STALL_THRESHOLD};
use crate::core::peers::users::UsersFingerprint;
use crate::node::Node;
use crate::parallelizer::pool::TimeSlices;
use crate::recovery::RecoveryReport;
use crate::repair_log::RepairLog;
use crate::transport::Waker;
use crate::types::alarm::Alarms;
use parking_lot::Mutex;
use skink_engine::engine::Engine;
use skink_engine::error::Fault;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub(super) struct Shared {
    pub(super) engine: Arc<Engine>,
    pub(super) options: ReplicaOptions,
    /// See [`Replica::origin`](super::Replica::origin).
    pub(super) origin: u64,
    pub(super) jobs: JobQueue,
    /// The replica thread has ended.
    pub(super) has_stopped: AtomicBool,
    /// The replica is standalone and has replayed its whole WAL, so reads see every acknowledged write.
    pub(super) is_current: AtomicBool,
    /// Execution is blocked on disk space.
    pub(super) is_stalled: AtomicBool,
    /// Execution or the WAL is blocked on disk space.
    pub(super) lacks_disk_space: AtomicBool,
    /// The latest time of any executed command, including those executed out of order or by a donor.
    pub(super) time_ms: AtomicU64,
    /// Time of the last header that has been executed along with all earlier ones.
    pub(super) settled_ms: AtomicU64,
    /// Whether this replica is the leader. A standalone replica always is.
    pub(super) leads: AtomicBool,
    /// See [`Replica::awaits_long_script`](super::Replica::awaits_long_script).
    pub(super) awaits_long_script: AtomicBool,
    /// Start position of the next WAL file.
    pub(super) next_wal_file: AtomicU64,
    /// Tells all threads to exit: one of them has failed, or the event loop has ended.
    pub(super) must_stop: AtomicBool,
    pub(super) statistics: Statistics,
    /// The latest recovery report, once there is one.
    pub(super) recovery: Mutex<Option<RecoveryReport>>,
    /// The last published status of all replicas.
    pub(super) cluster_status: Mutex<PublishedStatus>,
    pub(super) incidents: Mutex<Incidents>,
    pub(super) alarms: Alarms,
    /// `None` until the server has reported its users.
    pub(super) users: Mutex<Option<UsersFingerprint>>,
    pub(super) corruption: Corruption,
    /// A copy of the node's.
    pub(super) repairs: Mutex<Arc<RepairLog>>,
    pub(super) expiry_guard: ExpiryGuard,
    pub(super) admission: Arc<Admission>,
    /// The replica thread's last sign of life, or *beat*, by which other threads detect a stall.
    pub(super) pulse: Pulse,
    pub(super) lull: super::lull::Lull,
    pub(super) notices: Notices,
    pub(super) script_threads: ScriptThreads,
    pub(super) leadership_transfer: LeadershipTransfer,
    pub(super) clock: Arc<AgreedClock>,
    /// Tells readers when workers are executing, if there are any.
    pub(super) turns: Option<Arc<TimeSlices>>,
}

impl Shared {
    pub(super) fn new(
        engine: Arc<Engine>,
        options: ReplicaOptions,
        origin: u64,
        node: &Node,
        waker: Waker,
        clock: Arc<AgreedClock>,
    ) -> Shared {
        Shared {
            admission: Admission::new(Arc::clone(&engine)),
            engine,
            options,
            origin,
            jobs: JobQueue::new(waker),
            has_stopped: AtomicBool::new(false),
            is_current: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            lacks_disk_space: AtomicBool::new(false),
            time_ms: AtomicU64::new(node.time_ms()),
            settled_ms: AtomicU64::new(node.settled_time_ms().unwrap_or_default()),
            leads: AtomicBool::default(),
            awaits_long_script: AtomicBool::default(),
            next_wal_file: AtomicU64::new(node.next_wal_file().get()),
            must_stop: AtomicBool::new(false),
            statistics: Statistics::default(),
            recovery: Mutex::new(None),
            cluster_status: Mutex::new(PublishedStatus::now(node.status())),
            incidents: Mutex::default(),
            alarms: Alarms::default(),
            users: Mutex::default(),
            corruption: Corruption::default(),
            repairs: Mutex::default(),
            expiry_guard: ExpiryGuard::new(node.ordered_time()),
            pulse: Pulse::default(),
            lull: Default::default(),
            notices: Notices::default(),
            script_threads: ScriptThreads::default(),
            leadership_transfer: LeadershipTransfer::default(),
            clock,
            turns: node.time_slices(),
        }
    }

    /// Records that the replica thread is working. If `is_paused`, requests wait for a long script or command, and the
    /// *request clock*, which their timeouts use, stands still until the next beat, for a limited time.
    /// `write_stall` is for how long a WAL write has been overdue.
    pub(super) fn beat(&self, is_paused: bool, write_stall: Duration) {
        let pause = match self.options.cluster {
            _ if !is_paused => Duration::ZERO,
            Some(_) => STALL_THRESHOLD,
            // A standalone server has no heartbeat thread that would beat during a long cycle.
            None => MAX_BUSY_TIME,
        };
        self.pulse.beat(&*self.clock, pause, write_stall);
    }

    pub(super) fn request_time(&self) -> Duration {
        self.pulse.request_time(&*self.clock)
    }

    /// Raises the corruption alarm and tells the node, which repairs the segment if it has peers.
    pub(super) fn report_corruption(&self, activity: &'static str, fault: Fault) {
        if self.corruption.report(activity, &fault, &self.alarms) {
            self.jobs.push(Job::Damaged(fault));
        }
    }

    /// Tells the other threads to exit after the replica thread has finished. After a fault, clients are refused
    /// without waiting for background work in progress, and queued background jobs are cancelled.
    pub(super) fn end(&self, result: &Result<(), Fault>, background: &background::Handle) {
        match result {
            Ok(()) => {}
            Err(Fault::StartAgain(why)) => tracing::warn!(why, "replica restarting"),
            Err(fault) => tracing::error!(%fault, "replica stopped"),
        }
        let had_to_stop = self.must_stop.swap(true, Ordering::AcqRel);
        if result.is_err() || had_to_stop {
            self.jobs.finish();
            background.give_up();
        }
        background.close();
    }
}
