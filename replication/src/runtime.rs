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
//! The WAL uses group commit without a timer: batches that arrive during one write share the next. Writes are large
//! under load, and an idle replica writes a batch immediately.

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
mod members;
mod notices;
mod options;
mod probe;
mod rebuilding;
mod recovery_tracker;
mod request_clock;
mod resources;
mod responder;
mod restored;
mod script_threads;
mod sessions;
mod shard;
mod stall;
mod standalone;
mod startup_connector;
mod statistics;
mod watermark;

pub use crate::core::context::output::{BatchReply, CheckpointReply};
pub use expiry_guard::ClockAhead;
pub use notices::Notice;
pub use options::{ClusterOptions, ReplicaOptions, ShardOptions};
pub use request_clock::RequestClock;
pub(crate) use restored::is_unused_restore;
pub use script_threads::Interpreter;
pub use statistics::Statistics;

pub(crate) use job::Job;

use crate::batch::admission::{Admission, Basis, Denial, KeyGrowth, Reservation};
use crate::batch::round::{Interest, Owner, SubmissionReply};
use crate::batch::{LocalBatch, Refusal, WriteError};
use crate::cluster::status::{ClusterStatus, Condition, Incidents, PublishedStatus};
use crate::constants::sizes::MAX_BODY_LEN;
use crate::constants::timeouts::{MAX_BUSY_TIME, STALL_THRESHOLD};
pub use crate::core::peers::users::UsersFingerprint;
use crate::node::ChangeReply;
use crate::node::{Node, ReadAhead, ReadBatch, ReadyReads};
use crate::parallelizer::driver::{OnEngine, Workers};
use crate::parallelizer::pool::{self, TimeSlices};
use crate::paxos::{MembershipChange, ReplicaId};
use crate::recovery::{RecoveryMode, RecoveryReport};
use crate::repair_log::RepairLog;
use crate::thread::spawn;
use crate::transport::Waker;
use crate::types::alarm::Alarms;
use bytes::Bytes;
use clock::AgreedClock;
use corruption::Corruption;
use expiry_guard::ExpiryGuard;
use job::{Answers, Queue};
use joining::Joined;
use leadership_transfer::LeadershipTransfer;
use log_preparation::LogPreparation;
use notices::Notices;
use parking_lot::Mutex;
use resources::ResourceMonitor;
use responder::SharedTransport;
use script_threads::{ScriptThreads, Setup};
use skink_engine::backup::archive::{Extent, Mark};
use skink_engine::command::{Demand, ReadTime, WriteKind};
use skink_engine::directory::Directory;
use skink_engine::engine::Engine;
use skink_engine::engine::PinnedCut;
use skink_engine::env::{Clock, Environment};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use stall::Pulse;
use standalone::Standalone;
use startup_connector::StartupConnector;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{JoinHandle, Thread};
use std::time::{Duration, Instant};
use watermark::WatermarkThread;

pub(crate) struct Shared {
    pub(crate) engine: Arc<Engine>,
    pub(crate) options: ReplicaOptions,
    pub(crate) queue: Mutex<Queue>,
    has_stopped: AtomicBool,
    /// The replica is standalone and has replayed its whole WAL, so reads see every acknowledged write.
    pub(crate) is_current: AtomicBool,
    /// Execution is blocked on disk space.
    pub(crate) is_stalled: AtomicBool,
    /// Execution or the WAL is blocked on disk space.
    lacks_disk_space: AtomicBool,
    /// Time of the last delivered header.
    pub(crate) time_ms: AtomicU64,
    /// Time of the last header that has been executed along with all earlier ones.
    settled_ms: AtomicU64,
    /// Whether this replica is the leader. A standalone replica always is.
    pub(crate) leads: AtomicBool,
    /// See [`Replica::awaits_long_script`].
    pub(crate) awaits_long_script: AtomicBool,
    /// Start position of the next WAL file.
    pub(crate) next_wal_file: AtomicU64,
    pub(crate) must_stop: AtomicBool,
    pub(crate) statistics: Statistics,
    /// Wakes the replica thread while it polls sockets.
    waker: Waker,
    /// The replica thread, if it parks instead of polling sockets.
    sleeper: OnceLock<Thread>,
    /// The latest recovery report, once there is one.
    pub(crate) recovery: Mutex<Option<RecoveryReport>>,
    /// The last published status of all replicas.
    pub(crate) cluster_status: Mutex<PublishedStatus>,
    incidents: Mutex<Incidents>,
    pub(crate) alarms: Alarms,
    /// `None` until the server has reported its users.
    users: Mutex<Option<UsersFingerprint>>,
    pub(crate) corruption: Corruption,
    /// A copy of the node's.
    repairs: Mutex<Arc<RepairLog>>,
    expiry_guard: ExpiryGuard,
    admission: Arc<Admission>,
    pulse: Pulse,
    notices: Notices,
    script_threads: ScriptThreads,
    leadership_transfer: LeadershipTransfer,
    clock: Arc<AgreedClock>,
    turns: Option<Arc<TimeSlices>>,
}

impl Shared {
    fn new(engine: Arc<Engine>, options: ReplicaOptions, node: &Node, waker: Waker, clock: Arc<AgreedClock>) -> Shared {
        Shared {
            admission: Admission::new(Arc::clone(&engine)),
            engine,
            options,
            queue: Mutex::default(),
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
            waker,
            sleeper: OnceLock::new(),
            recovery: Mutex::new(None),
            cluster_status: Mutex::new(PublishedStatus::now(node.status())),
            incidents: Mutex::default(),
            alarms: Alarms::default(),
            users: Mutex::default(),
            corruption: Corruption::default(),
            repairs: Mutex::default(),
            expiry_guard: ExpiryGuard::new(node.ordered_time()),
            pulse: Pulse::default(),
            notices: Notices::default(),
            script_threads: ScriptThreads::default(),
            leadership_transfer: LeadershipTransfer::default(),
            clock,
            turns: node.time_slices(),
        }
    }

    /// Records that the replica thread is working, and whether the request clock stands still.
    fn beat(&self, is_paused: bool) {
        let pause = match self.options.cluster {
            _ if !is_paused => Duration::ZERO,
            Some(_) => STALL_THRESHOLD,
            // It has no responder that would beat during a long turn.
            None => MAX_BUSY_TIME,
        };
        self.pulse.beat(&*self.clock, pause);
    }

    fn request_time(&self) -> Duration {
        self.pulse.request_time(&*self.clock)
    }

    /// Queues a job, or returns it if the queue is closed.
    pub(crate) fn push(&self, job: Job) -> Result<(), Job> {
        if self.add(job)? {
            self.wake_up();
        }
        Ok(())
    }

    /// Like `push`, but returns whether the replica thread needs waking instead of waking it.
    fn add(&self, job: Job) -> Result<bool, Job> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return Err(job);
        }
        queue.jobs.push(job);
        Ok(queue.jobs.len() == 1)
    }

    /// Raises the corruption alarm and tells the node, which repairs the segment if it has peers.
    pub(crate) fn report_corruption(&self, activity: &'static str, fault: Fault) {
        if self.corruption.report(activity, &fault, &self.alarms) {
            let _ = self.push(Job::Damaged(fault));
        }
    }

    /// Closes the queue after the last turn, refuses the jobs in it, and reports that no more answers will come.
    fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        let waiting = std::mem::take(&mut queue.jobs);
        let answers = std::mem::replace(&mut queue.answers, Answers::Ended);
        drop(queue);
        waiting.into_iter().for_each(Job::refuse);
        if let Answers::Possible(callbacks) = answers {
            callbacks.into_iter().for_each(|callback| callback());
        }
    }

    /// Tells the other threads to exit after the replica thread has finished. After a fault, clients are refused
    /// without waiting for background work in progress, and queued background jobs are cancelled.
    fn end(&self, result: &Result<(), Fault>, background: &background::Handle) {
        match result {
            Ok(()) => {}
            Err(Fault::StartAgain(why)) => tracing::warn!(why, "replica restarting"),
            Err(fault) => tracing::error!(%fault, "replica stopped"),
        }
        let had_to_stop = self.must_stop.swap(true, Ordering::AcqRel);
        if result.is_err() || had_to_stop {
            self.close();
            background.give_up();
        }
        background.close();
    }

    /// Registers `thread` as the replica thread, which parks instead of polling sockets.
    fn sleeps_in(&self, thread: Thread) {
        // The thread checks for work after registering, so earlier wake-ups are not lost.
        let _ = self.sleeper.set(thread);
    }

    /// Wakes the replica thread to check for work.
    pub(crate) fn wake_up(&self) {
        if let Some(thread) = self.sleeper.get() {
            return thread.unpark();
        }
        if let Err(error) = self.waker.wake() {
            // The thread still wakes at its next tick.
            tracing::debug!(%error, "cannot wake the replica thread");
        }
    }
}

/// A running replica.
pub struct Replica {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<Result<(), Fault>>>>,
    standalone: Option<Arc<Standalone>>,
}

fn broken_invariant() -> Fault {
    Fault::Bug("a broken invariant stopped the replica; see the message above".into())
}

/// A replica whose data directory is open, and whose event loop has not run yet.
struct Opened {
    shared: Arc<Shared>,
    runner: cluster::Runner,
    background_thread: JoinHandle<Result<(), Fault>>,
}

impl Replica {
    /// Opens the data directory and starts the replica. Returns before the WAL is replayed. A cluster member with an
    /// empty directory blocks until it knows which cluster it belongs to, and one whose WAL is corrupt until it may
    /// [rebuild](crate::recovery::rebuild) itself.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn start(environment: Environment, root: &Path, options: ReplicaOptions) -> Result<Replica, Fault> {
        Self::start_reporting(environment, root, options, &mut || ())
    }

    /// Like [`Replica::start`], but calls `on_waiting` before each wait for the other replicas.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn start_reporting(
        environment: Environment,
        root: &Path,
        mut options: ReplicaOptions,
        on_waiting: &mut dyn FnMut(),
    ) -> Result<Replica, Fault> {
        let is_member = options.cluster.is_some();
        options.engine.slots = shard::check(&environment, root, &options)?;
        if is_member && !joining::is_of_a_cluster(&environment, root) {
            on_waiting();
        }
        let start = || Self::start_on(environment.clone(), root, options.clone());
        rebuilding::start_or_rebuild(&environment, root, &options, on_waiting, start)
            .map_err(|fault| advice::at_startup(fault, root, is_member))
    }

    fn start_on(environment: Environment, root: &Path, options: ReplicaOptions) -> Result<Replica, Fault> {
        let Opened { shared, runner, background_thread } = Self::open(environment, root, options)?;
        if shared.options.cluster.is_some() {
            return Self::spawn(shared, None, move || runner.run(background_thread));
        }
        let standalone = Standalone::new(Arc::clone(&shared), runner);
        Self::spawn(shared, Some(Arc::clone(&standalone)), move || standalone.run(background_thread))
    }

    fn open(environment: Environment, root: &Path, mut options: ReplicaOptions) -> Result<Opened, Fault> {
        let began = Instant::now();
        let clock = Arc::new(AgreedClock::new(Arc::clone(&environment.clock)));
        let environment = Environment { clock: Arc::clone(&clock) as Arc<_>, ..environment };
        if options.cluster.is_none() && options.recovery.uses_handoff() {
            // A standalone server has no donor.
            options.recovery = RecoveryMode::OnDemand;
        }
        // Refuse another release's directory before joining, which may write to it.
        Directory::at(root).check_release(&environment)?;
        let (joined, mut transport) = match &options.cluster {
            Some(cluster) => joining::join(&environment, root, &options, cluster)?,
            None => joining::standalone(&environment, root, &options)?,
        };
        let Joined { membership, engine, mut cluster_identity } = joined;
        let started = Instant::now();
        if let Some(cluster_identity) = &cluster_identity {
            transport.open_sessions(
                agreement::agreement(&cluster_identity.founding, engine.log_file_len),
                membership.incarnation,
            );
            if cluster_identity.label.is_made {
                transport.rejoin();
            } else {
                // The peers may still be waiting to hear that the cluster has been founded.
                options
                    .cluster
                    .iter()
                    .flat_map(|cluster| cluster.peers.keys())
                    .for_each(|peer| transport.discover(*peer));
            }
        }
        let waker = transport.waker();
        let connector = StartupConnector::begin(transport)?;
        let tail = options.recovery.uses_handoff().then_some(cluster::TAIL_WRITES);
        let (engine, opened) = Engine::open_at_tail(environment.clone(), root, engine, tail)?;
        engine.record_read_errors()?;
        engine.archive().set_retention(options.retention);
        shard::confirm(&engine, &options)?;
        let engine = Arc::new(engine);
        let (open_ms, checkpoint, frames) =
            (started.elapsed().as_millis() as u64, opened.manifest.instance, opened.log.frames.len());
        if let Some(cluster_identity) = &mut cluster_identity {
            cluster_identity.record_creation(&engine)?;
        }
        let node_options = cluster::node_options(&options, engine.format().log_file_len);
        let mut node = Node::start(Arc::clone(&engine), opened, &membership, node_options)?;
        if let Some(addresses) = options.advertised.clone() {
            node.set_addresses(addresses);
        }
        node.set_read_ahead(ReadAhead::new(Arc::clone(engine.log_files())));
        let wakes = waker.clone();
        // If the wake-up fails, the next tick picks up the result.
        node.use_io_threads(move || drop(wakes.wake()));
        let pool_options =
            pool::Options { workers: options.workers, parallelizer: options.parallelizer, ..pool::Options::default() };
        if let Some(parallel_executor) = Workers::start(&pool_options, &engine, Arc::new(OnEngine::new(&engine)))? {
            node.set_parallel_executor(parallel_executor);
        }
        let shared = Arc::new(Shared::new(engine, options, &node, waker, clock));
        let start_ms = started.elapsed().as_millis() as u64;
        tracing::info!(%checkpoint, frames, open_ms, start_ms, "opened the data directory");
        let (background, background_thread) = background::start(Arc::clone(&shared), membership.configuration.clone())?;
        let log_preparation = LogPreparation::start(Arc::clone(&shared))?;
        let watermark = WatermarkThread::start(Arc::clone(&shared))?;
        let roster = cluster_identity.map(members::Roster::new);
        let (transport, events) = connector.end()?;
        let transport = SharedTransport::new(transport, events, &shared)?;
        let wal_threads = (log_preparation, watermark);
        let runner = cluster::Runner::new(began, Arc::clone(&shared), node, transport, roster, background, wal_threads);
        Ok(Opened { shared, runner, background_thread })
    }

    fn spawn(
        shared: Arc<Shared>,
        standalone: Option<Arc<Standalone>>,
        run: impl FnOnce() -> Result<(), Fault> + Send + 'static,
    ) -> Result<Replica, Fault> {
        let ends = Arc::clone(&shared);
        let monitor = ResourceMonitor::start(Arc::clone(&shared))?;
        let thread = spawn("skink-replica", move || {
            let shared = ends;
            // A panic means a broken invariant. Catch it so that callers do not wait for a dead thread.
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
            shared.must_stop.store(true, Ordering::Release);
            shared.close();
            drop(monitor);
            let result = result.unwrap_or_else(|_| Err(broken_invariant()));
            let (root, is_member) = (shared.engine.directory().root(), shared.options.cluster.is_some());
            let result = result.map_err(|fault| advice::for_corruption(fault, root, is_member));
            if let Err(fault) = &result
                && !matches!(fault, Fault::StartAgain(_))
            {
                tracing::error!(%fault, "replica thread exiting");
            }
            shared.has_stopped.store(true, Ordering::Release);
            shared.leadership_transfer.finish();
            result
        })?;
        Ok(Replica { shared, thread: Mutex::new(Some(thread)), standalone })
    }

    /// Returns the storage engine.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.shared.engine
    }

    /// Returns whether the replica has stopped, gracefully or after a fault.
    pub fn has_stopped(&self) -> bool {
        self.shared.has_stopped.load(Ordering::Acquire)
    }

    /// Returns the alarms of this process.
    pub fn alarms(&self) -> &Alarms {
        &self.shared.alarms
    }

    /// Sets the fingerprint of this server's users. An alarm is raised while a connected member has another one.
    pub fn set_users(&self, users: UsersFingerprint) {
        *self.shared.users.lock() = Some(users);
    }

    /// Returns the replica's counters.
    pub fn statistics(&self) -> &Statistics {
        &self.shared.statistics
    }

    /// Returns [`Node::incidents`].
    pub fn incidents(&self) -> Incidents {
        *self.shared.incidents.lock()
    }

    /// Returns whether this replica is the leader. A standalone replica always is.
    pub fn leads(&self) -> bool {
        self.shared.leads.load(Ordering::Relaxed)
    }

    /// Returns the progress of the current or last recovery; `None` until the first report is published.
    pub fn recovery(&self) -> Option<RecoveryReport> {
        self.shared.recovery.lock().clone()
    }

    /// Returns the recent repairs, including those of earlier processes.
    pub fn repairs(&self) -> Arc<RepairLog> {
        Arc::clone(&self.shared.repairs.lock())
    }

    /// Returns whether execution is blocked on disk space.
    pub fn is_stalled(&self) -> bool {
        self.shared.is_stalled.load(Ordering::Relaxed)
    }

    /// Returns the time since a cluster member's event loop last made progress. This is short unless the disk is
    /// unresponsive or the process was paused.
    pub fn stalled_for(&self) -> Duration {
        if self.is_clustered() { self.shared.pulse.age(&*self.shared.clock) } else { Duration::ZERO }
    }

    /// Returns the request clock. This needs exclusive access, which code inside a script round never has.
    pub fn request_clock(&mut self) -> RequestClock {
        RequestClock::new(Arc::clone(&self.shared))
    }

    /// Returns whether the leader runs a long script. A write that is submitted now waits for it, and cannot be
    /// withdrawn.
    #[inline]
    pub fn awaits_long_script(&self) -> bool {
        self.shared.awaits_long_script.load(Ordering::Relaxed) && self.keeps_clients_waiting().is_none()
    }

    /// Returns the duration of the current stall if it exceeds the request timeout.
    pub fn keeps_clients_waiting(&self) -> Option<Duration> {
        let timeout = self.request_timeout()?;
        Some(self.stalled_for()).filter(|duration| *duration > timeout)
    }

    /// Returns the request timeout; `None` on a standalone server, whose clients wait indefinitely.
    pub fn request_timeout(&self) -> Option<Duration> {
        Some(self.shared.options.cluster.as_ref()?.request_timeout)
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
    pub fn admission(&self) -> &Admission {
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

    /// Whether [`Replica::admit_expiry`] can be trusted. If not, wait for [`Replica::when_current`] and call
    /// [`Replica::confirm_ordered_time`].
    pub fn is_ordered_time_confirmed(&self) -> bool {
        self.is_current() || self.shared.expiry_guard.is_confirmed()
    }

    /// A linearizable read has passed, so this replica has seen the time of every acknowledged batch.
    pub fn confirm_ordered_time(&self) {
        self.shared.expiry_guard.confirm();
    }

    /// Whether a write that sets an expiry may be ordered now.
    ///
    /// # Errors
    /// The ordered time is far ahead of the clocks.
    pub fn admit_expiry(&self) -> Result<(), ClockAhead> {
        self.shared.expiry_guard.check(self.shared.clock.system_ms(), &self.shared.alarms)
    }

    /// Submits a batch. `reply` is called once the batch is executed or refused, on whichever thread is running the
    /// replica, and must not block. Batches from one proxy execute in submission order.
    pub fn submit(&self, batch: LocalBatch, reply: BatchReply) {
        if let Err(Job::Batch(_, reply)) = self.shared.push(Job::Batch(Box::new(batch), reply)) {
            reply(Err(Refusal::ShuttingDown.into()));
        }
    }

    /// Like [`Replica::submit`], for a thread that is idle until the reply arrives. If the replica is standalone and no
    /// other thread is running it, the caller logs and executes all queued batches itself and invokes their reply
    /// callbacks.
    pub fn submit_and_help(&self, batch: LocalBatch, reply: BatchReply) {
        let Some(standalone) = &self.standalone else { return self.submit(batch, reply) };
        match self.shared.add(Job::Batch(Box::new(batch), reply)) {
            Ok(true) => standalone.help(),
            // The caller that queued the first job wakes the replica thread or executes this batch too.
            Ok(false) => {}
            Err(Job::Batch(_, reply)) => reply(Err(Refusal::ShuttingDown.into())),
            Err(_) => {}
        }
    }

    /// Calls `callback` once the replica has given its last answer to a batch or a read, or now if it has. After a
    /// fault, the requests in flight get none: their callbacks are dropped, and their writes may have been executed.
    /// `callback` must not block.
    pub fn after_last_answer(&self, callback: impl FnOnce() + Send + 'static) {
        if let Answers::Possible(callbacks) = &mut self.shared.queue.lock().answers {
            return callbacks.push(Box::new(callback));
        }
        callback();
    }

    /// Sets how script calls run. `create` is called once on each script thread, which has `stack_size` bytes of stack.
    ///
    /// # Panics
    /// Panics if this was called before.
    pub fn set_interpreter(&self, stack_size: usize, create: impl Fn() -> Interpreter + Send + Sync + 'static) {
        let standalone = self.standalone.as_ref().map_or_else(Weak::new, Arc::downgrade);
        let shared = Arc::downgrade(&self.shared);
        let on_round_end = move || {
            if let Some(standalone) = standalone.upgrade() {
                standalone.help();
            } else if let Some(shared) = shared.upgrade() {
                shared.wake_up();
            }
        };
        let setup = Setup { create: Box::new(create), stack_size, on_round_end: Box::new(on_round_end) };
        self.shared.script_threads.set_up(setup);
    }

    /// Submits script calls, as [`Node::submit_calls`] does. `reply` is called on
    /// whichever thread is running the replica, and must not block.
    pub fn submit_calls(&self, owner: Owner, calls: Vec<Bytes>, interest: Option<Interest>, reply: SubmissionReply) {
        self.shared.push(Job::Calls(owner, calls, interest, reply)).unwrap_or_else(Job::refuse);
    }

    /// Sets the receiver of all later notices. It runs on the thread that drives the replica, and must not block.
    ///
    /// # Panics
    /// Panics if there is one already.
    pub fn listen(&self, listener: impl Fn(Notice) + Send + Sync + 'static) {
        self.shared.notices.listen(listener);
    }

    /// Returns an instance that precedes every command submitted from now on, at any replica. It includes all commands
    /// that were acknowledged here, or anywhere before a completed [read barrier](Replica::when_current) began.
    pub fn horizon(&self) -> Instance {
        self.shared.notices.horizon()
    }

    /// Sends bytes to the listener of a peer. They are lost if the peer is unreachable or its link is congested.
    pub fn send_note(&self, peer: ReplicaId, bytes: Bytes) {
        let _ = self.shared.push(Job::Note(peer, bytes));
    }

    /// Reports corruption found by a read. A member of a cluster then repairs the segment.
    pub fn on_corruption(&self, fault: &Fault) {
        if let Fault::Corrupt { path, offset, what, .. } = fault {
            self.shared.report_corruption("a read failed", Fault::corrupt(path, *offset, what));
        }
    }

    /// Requests a checkpoint; `reply` is called when it is durable.
    pub fn checkpoint(&self, reply: CheckpointReply) {
        self.shared.push(Job::Checkpoint(reply)).unwrap_or_else(Job::refuse);
    }

    /// Returns whether a read may use the local state as it is, if a stale answer will do. During a repair, segments are
    /// missing from it.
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

    /// Returns the maximum total size of a batch's commands, so that the batch fits in a WAL file and, in a cluster, in
    /// a message.
    pub fn max_batch_len(&self) -> usize {
        crate::batch::max_len(self.engine(), self.is_clustered().then_some(MAX_BODY_LEN))
    }

    /// Starts a linearizable read barrier. The callback of `batch` is invoked for each read, like a reply callback,
    /// once this replica has executed every write to the read's keys that any replica had acknowledged by now. A read
    /// made then or later is linearizable.
    pub fn when_current(&self, batch: ReadBatch) {
        if let Err(Job::Current(batch)) = self.shared.push(Job::Current(batch)) {
            (batch.callback)(ReadyReads::Rest, Err(Refusal::ShuttingDown));
        }
    }

    /// Returns the time for a read, which is never before that of an executed command. Call this before reading the
    /// state.
    pub fn read_time(&self) -> ReadTime {
        let settled_ms = self.shared.settled_ms.load(Ordering::Acquire);
        let clock = self.shared.engine.environment().clock.now_ms();
        ReadTime { now_ms: clock.max(settled_ms).max(self.order_time_ms()), settled_ms }
    }

    /// Returns the cluster time since 1970: the median of the members' clocks, or the local one until that is known.
    pub fn cluster_time(&self) -> Duration {
        self.shared.clock.now()
    }

    /// Returns the ordered time in milliseconds since 1970. It is at least the time of the last batch answered here.
    pub fn order_time_ms(&self) -> u64 {
        self.shared.time_ms.load(Ordering::Acquire)
    }

    /// Returns whether a read sent through the replicated log would block on disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.shared.lacks_disk_space.load(Ordering::Relaxed) || self.admit(WriteKind::LogOnly).is_err()
    }

    /// Pins a snapshot between two batches, at the ordered time. `reply` is not called if the replica stops first.
    pub fn pin(&self, reply: impl FnOnce(PinnedCut) + Send + 'static) {
        let _ = self.shared.push(Job::Pin(Box::new(reply)));
    }

    /// Pins a snapshot of the current state. Call this only from a read barrier's callback, during which nothing
    /// executes.
    pub fn pin_here(&self) -> PinnedCut {
        let instance = Instance::new(self.shared.statistics.instance.load(Ordering::Relaxed)).unwrap_or(Instance::ZERO);
        self.shared.engine.store().pin(instance, self.read_time().settled_ms)
    }

    /// Changes the membership. `reply` is called once the change is in force on this replica, or with the reason that
    /// it is not.
    pub fn change_members(&self, change: MembershipChange, reply: ChangeReply) {
        if !self.is_clustered() {
            return reply(Err(WriteError::rejected(
                "a single replica has no members: start a cluster with --replica and --cluster",
            )));
        }
        if let Err(Job::ChangeMembers(_, reply)) = self.shared.push(Job::ChangeMembers(change, reply)) {
            reply(Err(Refusal::ShuttingDown.into()));
        }
    }

    /// Raises the cluster version to the newest one; see [`Node::finalize_upgrade`].
    pub fn finalize_upgrade(&self, reply: BatchReply) {
        if let Err(job) = self.shared.push(Job::FinalizeUpgrade(reply)) {
            job.refuse();
        }
    }

    /// Returns the status of all replicas, as known to this one.
    pub fn status(&self) -> ClusterStatus {
        let mut status = self.shared.cluster_status.lock().current();
        // The local counters are fresher than the last published status.
        let executed = Instance::new(self.shared.statistics.instance.load(Ordering::Relaxed)).unwrap_or_default();
        if let Some(own) = status.replicas.iter_mut().find(|replica| replica.replica == status.own) {
            let is_saved = own.durable >= own.executed;
            own.executed = own.executed.max(executed);
            if is_saved {
                own.durable = own.durable.max(own.executed);
            }
            own.decided = own.decided.max(own.executed);
            if self.is_stopping() {
                own.condition = Condition::Stopped;
            }
        }
        status
    }

    /// Returns the instance of the last durable checkpoint.
    pub fn last_checkpoint(&self) -> Instance {
        self.shared.engine.checkpoints().last_checkpoint()
    }

    /// Returns the ranges that a backup taken now could restore, oldest first. Performs no IO.
    pub fn restorable_ranges(&self) -> Vec<Extent> {
        let (engine, status) = (&self.shared.engine, self.status());
        let mut ranges = engine.archive().timeline().ranges();
        // The WAL continues the archive, unless state has come from another replica since the last checkpoint.
        let own = status.replicas.iter().find(|replica| replica.replica == status.own);
        let own = own.filter(|own| own.durable >= own.executed && engine.archive().retention().is_some());
        if let Some(own) = own.filter(|own| !matches!(own.condition, Condition::CatchingUp | Condition::Installing))
            && let Some(last) = ranges.last_mut()
            && (engine.checkpoints().last_checkpoint()..own.executed).contains(&last.to.instance)
        {
            let time_ms = self.shared.settled_ms.load(Ordering::Acquire);
            last.to = Mark { instance: own.executed, time_ms, digest: None };
        }
        ranges.retain(|range| !range.is_blank());
        ranges
    }

    /// Ends [`Replica::wait_for_shutdown_request`], and has no other effect.
    pub fn request_shutdown(&self) {
        self.shared.leadership_transfer.request();
    }

    /// Blocks until [`Replica::request_shutdown`] has been called, the replica has stopped, or it needs a restart to
    /// repair a segment. [`Replica::wait`] then returns [`Fault::StartAgain`].
    pub fn wait_for_shutdown_request(&self) {
        self.shared.leadership_transfer.wait_for_request();
    }

    /// Begins a graceful shutdown: tells the peers, and blocks until another replica leads, none can, or a second has
    /// passed. The replica serves requests until [`Replica::stop`] is called.
    pub fn transfer_leadership(&self) {
        let _ = self.shared.push(Job::BeginShutdown);
        self.shared.leadership_transfer.wait();
    }

    /// Returns whether the replica is shutting down or has stopped.
    pub fn is_stopping(&self) -> bool {
        self.shared.leadership_transfer.has_begun() || self.shared.queue.lock().is_closed
    }

    /// Stops the replica gracefully: refuses new requests, executes the submitted batches and takes a final checkpoint.
    pub fn stop(&self) {
        let _ = self.shared.push(Job::Stop);
    }

    /// Waits until the replica has stopped.
    ///
    /// # Errors
    /// The fault that stopped the replica.
    pub fn wait(&self) -> Result<(), Fault> {
        let Some(thread) = self.thread.lock().take() else { return Ok(()) };
        match thread.join() {
            Ok(result) => result,
            Err(_) => Err(Fault::Bug("the replica's thread panicked".into())),
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.stop();
        let _ = self.wait();
    }
}
