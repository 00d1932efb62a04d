//! A replica: one thread that orders and executes, one in the background, and the handle that others use. Where it is
//! alone (`replica/alone.rs`), others may take that thread's place for a turn.
//!
//! ```text
//! submit(batch) --> queue --> node: propose, decide (one log write) --> deliver --> execution --> replies
//!                                                                         |
//!                                 marker: cut --> background thread: checkpoint, compaction, images, sweeps
//! ```
//!
//! One that is alone is a cluster of one, whose node has no sessions.
//!
//! Batches that gather while the log writes go out together with the next write: under load writes are large,
//! when idle a batch goes out at once; there is no timer.

mod agreement;
mod alone;
mod clock;
mod cluster;
mod corruption;
mod expiry_guard;
mod health;
mod job;
mod joining;
mod meeting;
mod members;
mod options;
mod probe;
mod reading;
mod restored;
mod room;
mod sessions;
mod standstill;
mod watch;

pub use expiry_guard::ClockAhead;
pub use job::{BatchReply, CheckpointReply};
pub use options::{ClusterOptions, ReplicaOptions};
pub(crate) use restored::is_unused_restore;

pub(crate) use job::Job;

use crate::alarm::Alarms;
use crate::background;
use crate::batch::{LocalBatch, Refusal};
use crate::crew::{OnEngine, Workers};
use crate::log_preparation::LogPreparation;
use crate::node::{Node, PartReader, Passes, Question};
use crate::payload_reader::PayloadReader;
use crate::read_ahead::ReadAhead;
use crate::recovery::{RecoveryMode, RecoveryReport};
use crate::status::{ClusterStatus, Condition, Told};
use crate::transport::Waker;
use crate::workers::Turns;
use alone::Alone;
use clock::AgreedClock;
use corruption::Corruption;
use expiry_guard::ExpiryGuard;
use job::{Queue, SHUTTING_DOWN};
use joining::Joined;
use meeting::Meeting;
use parking_lot::Mutex;
use room::Room;
use skink_engine::engine::Engine;
use skink_engine::env::Environment;
use skink_engine::error::{Fault, room_advice};
use skink_engine::position::Instance;
use standstill::Pulse;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, Thread};
use std::time::Instant;

/// Counters, for people and for tests.
#[derive(Debug, Default)]
pub struct Statistics {
    /// Commands executed in the order since the start.
    pub commands: AtomicU64,
    /// Batches.
    pub batches: AtomicU64,
    /// Log writes.
    pub cycles: AtomicU64,
    /// Reads that wait now for old commands on their keys.
    pub parked_reads: AtomicU64,
    /// Reads that were answered while this replica had old commands to execute, none of them on their keys.
    pub early_reads: AtomicU64,
    /// Batches that workers executed.
    pub parallel_batches: AtomicU64,
    /// Batches of this replica's clients that wait for old commands.
    pub parked_batches: AtomicU64,
    /// Commands that were executed before older ones.
    pub early_commands: AtomicU64,
    /// Commands that were decided since it came back, and are executed.
    pub new_commands: AtomicU64,
    /// Milliseconds that a request waited at most, since the start, while this replica had old commands to execute.
    pub longest_wait_ms: AtomicU64,
    /// Whether requests are taken and answered here, up to date or not.
    pub is_ready: AtomicBool,
    /// Whether it is no member any more: its state stands still.
    pub is_removed: AtomicBool,
    /// Checkpoints.
    pub checkpoints: AtomicU64,
    /// The last delivered instance.
    pub instance: AtomicU64,
    /// When the last checkpoint was done, in milliseconds since 1970.
    pub last_checkpoint_ms: AtomicU64,
    /// [`Node::checkpoint_stall`](crate::node::Node::checkpoint_stall), in microseconds.
    pub checkpoint_stall_us: AtomicU64,
    /// Milliseconds, about, for which it led and held writes back, as a member had too much to execute.
    pub flow_control_ms: AtomicU64,
}

pub(crate) struct Shared {
    pub(crate) engine: Arc<Engine>,
    pub(crate) options: ReplicaOptions,
    pub(crate) queue: Mutex<Queue>,
    has_stopped: AtomicBool,
    /// Alone, and all that the log had is executed: whoever reads the state finds all that was acknowledged.
    pub(crate) is_current: AtomicBool,
    /// Execution waits for room on the disk.
    pub(crate) is_stalled: AtomicBool,
    /// The log does, too, or instead.
    lacks_room: AtomicBool,
    /// Time of the last delivered header.
    pub(crate) time_ms: AtomicU64,
    /// Time of the last one that is executed with all before it.
    settled_ms: AtomicU64,
    /// Whether this replica leads, as one that is alone does.
    pub(crate) leads: AtomicBool,
    /// Start of the log file that will be needed next.
    pub(crate) next_log_file: AtomicU64,
    pub(crate) must_stop: AtomicBool,
    pub(crate) statistics: Statistics,
    /// Wakes the replica's thread where it waits for sockets.
    waker: Waker,
    /// The same thread, where it has no sockets to wait for.
    sleeper: OnceLock<Thread>,
    /// How the start went, once there is something to tell.
    pub(crate) recovery: Mutex<Option<RecoveryReport>>,
    /// How all replicas stand.
    pub(crate) cluster_status: Mutex<Told>,
    pub(crate) alarms: Alarms,
    pub(crate) corruption: Corruption,
    expiry_guard: ExpiryGuard,
    room: Mutex<Room>,
    pulse: Pulse,
    clock: Arc<AgreedClock>,
    turns: Option<Arc<Turns>>,
}

impl Shared {
    fn new(engine: Arc<Engine>, options: ReplicaOptions, node: &Node, waker: Waker, clock: Arc<AgreedClock>) -> Shared {
        Shared {
            engine,
            options,
            queue: Mutex::default(),
            has_stopped: AtomicBool::new(false),
            is_current: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            lacks_room: AtomicBool::new(false),
            time_ms: AtomicU64::new(node.time_ms()),
            settled_ms: AtomicU64::new(node.settled_time_ms().unwrap_or_default()),
            leads: AtomicBool::default(),
            next_log_file: AtomicU64::new(node.next_log_file().get()),
            must_stop: AtomicBool::new(false),
            statistics: Statistics::default(),
            waker,
            sleeper: OnceLock::new(),
            recovery: Mutex::new(None),
            cluster_status: Mutex::new(Told::now(node.status())),
            alarms: Alarms::default(),
            corruption: Corruption::default(),
            expiry_guard: ExpiryGuard::new(node.ordered_time()),
            room: Mutex::default(),
            pulse: Pulse::default(),
            clock,
            turns: node.turns(),
        }
    }

    /// Adds a job; gives it back where the replica takes none any more.
    pub(crate) fn push(&self, job: Job) -> Result<(), Job> {
        if self.add(job)? {
            self.wake_up();
        }
        Ok(())
    }

    /// The same, without waking anybody: answers whether somebody must be.
    fn add(&self, job: Job) -> Result<bool, Job> {
        let mut queue = self.queue.lock();
        if queue.is_closed {
            return Err(job);
        }
        queue.jobs.push(job);
        Ok(queue.jobs.len() == 1)
    }

    /// Raises the corruption alarm and tells the node, which stops once the other replicas can do without it.
    pub(crate) fn report_corruption(&self, activity: &'static str, fault: Fault) {
        if self.corruption.report(activity, &fault, &self.alarms) {
            let _ = self.push(Job::Damaged(fault));
        }
    }

    /// Takes no jobs any more, and refuses those that wait.
    fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        let waiting = std::mem::take(&mut queue.jobs);
        drop(queue);
        waiting.into_iter().for_each(Job::refuse);
    }

    /// The replica's thread has ended: so do the others. After a fault nobody waits for what the background thread has
    /// under way, and what it has not begun is not done.
    fn end(&self, result: &Result<(), Fault>, background: &background::Handle) {
        match result {
            Ok(()) => {}
            Err(Fault::StartAgain(why)) => tracing::warn!(why, "the replica starts again"),
            Err(fault) => tracing::error!(%fault, "the replica takes part no more"),
        }
        let had_to_stop = self.must_stop.swap(true, Ordering::AcqRel);
        if result.is_err() || had_to_stop {
            self.close();
            background.give_up();
        }
        background.close();
    }

    /// The replica's thread is this one, and waits without its sockets.
    fn sleeps_in(&self, thread: Thread) {
        // It looks for work when it has said so: who woke it before has lost nothing.
        let _ = self.sleeper.set(thread);
    }

    /// Lets the replica's thread look for work.
    pub(crate) fn wake_up(&self) {
        if let Some(thread) = self.sleeper.get() {
            return thread.unpark();
        }
        if let Err(error) = self.waker.wake() {
            // It wakes up with its next tick.
            tracing::debug!(%error, "the replica's thread can't be woken");
        }
    }
}

/// A running replica.
pub struct Replica {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<Result<(), Fault>>>>,
    alone: Option<Arc<Alone>>,
}

fn broken_invariant() -> Fault {
    Fault::Refused("a broken invariant stopped the replica; the message is above".into())
}

impl Replica {
    /// Opens the data directory and starts. It returns before what the log has is executed; one among others with an empty
    /// directory, when it is known which cluster it is of.
    ///
    /// # Errors
    /// The directory can't be used.
    pub fn start(environment: Environment, root: &Path, options: ReplicaOptions) -> Result<Replica, Fault> {
        Self::start_on(environment, root, options).map_err(|fault| match fault {
            Fault::Full { action, path, source } => Fault::Refused(format!(
                "the disk is full: {action} {}: {source}; {}, and start again",
                path.display(),
                room_advice(&source)
            )),
            fault => fault,
        })
    }

    fn start_on(environment: Environment, root: &Path, mut options: ReplicaOptions) -> Result<Replica, Fault> {
        let began = Instant::now();
        let clock = Arc::new(AgreedClock::new(Arc::clone(&environment.clock)));
        let environment = Environment { clock: Arc::clone(&clock) as Arc<_>, ..environment };
        if options.cluster.is_none() && options.recovery.hands_over() {
            // There is nobody who could.
            options.recovery = RecoveryMode::OnDemand;
        }
        let (joined, mut transport) = match &options.cluster {
            Some(cluster) => joining::join(&environment, root, &options, cluster)?,
            None => joining::alone(&environment, root, &options)?,
        };
        let Joined { membership, engine, mut company } = joined;
        let started = Instant::now();
        if let Some(company) = &company {
            transport
                .open_sessions(agreement::agreement(&company.founding, engine.log_file_len), membership.incarnation);
            // Those who dial this replica hear that it is there.
            options.cluster.iter().flat_map(|it| it.peers.keys()).for_each(|peer| transport.discover(*peer));
        }
        let waker = transport.waker();
        let meeting = Meeting::begin(transport)?;
        let tail = options.recovery.hands_over().then_some(cluster::TAIL_WRITES);
        let (engine, opened) = Engine::open_at_tail(environment.clone(), root, engine, tail)?;
        let engine = Arc::new(engine);
        let (open_ms, checkpoint, frames) =
            (started.elapsed().as_millis() as u64, opened.manifest.instance, opened.log.frames.len());
        if let Some(company) = &mut company {
            company.is_made(&environment, root)?;
        }
        let node_options = cluster::node_options(&options, engine.format().log_file_len);
        let mut node = Node::start(Arc::clone(&engine), opened, &membership, node_options)?;
        node.set_read_ahead(ReadAhead::new(Arc::clone(engine.log_files())));
        let wakes = waker.clone();
        // Else the next tick does.
        let wake = move || drop(wakes.wake());
        node.set_payload_readers(|| PayloadReader::new(Arc::clone(engine.log_files()), wake.clone()));
        node.set_part_reader(PartReader::new(wake));
        node.allow_log_thread();
        if let Some(crew) = Workers::start(&options, &engine, Arc::new(OnEngine::new(&engine)))? {
            node.set_crew(crew);
        }
        let shared = Arc::new(Shared::new(engine, options, &node, waker, clock));
        let start_ms = started.elapsed().as_millis() as u64;
        tracing::info!(%checkpoint, frames, open_ms, start_ms, "opened the data directory");
        let (background, background_thread) = background::start(Arc::clone(&shared))?;
        let log_preparation = LogPreparation::start(Arc::clone(&shared))?;
        let roster = company.map(members::Roster::new);
        let runner =
            cluster::Runner::new(began, Arc::clone(&shared), node, meeting.end()?, roster, background, log_preparation);
        if shared.options.cluster.is_some() {
            return Self::spawn(shared, None, move || runner.run(background_thread));
        }
        let alone = Alone::new(Arc::clone(&shared), runner);
        Self::spawn(shared, Some(Arc::clone(&alone)), move || alone.run(background_thread))
    }

    fn spawn(
        shared: Arc<Shared>,
        alone: Option<Arc<Alone>>,
        run: impl FnOnce() -> Result<(), Fault> + Send + 'static,
    ) -> Result<Replica, Fault> {
        let ends = Arc::clone(&shared);
        let thread = spawn("skink-replica", move || {
            let shared = ends;
            // A panic in here is a broken invariant: others must not wait for a thread that is gone.
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
            shared.must_stop.store(true, Ordering::Release);
            shared.close();
            let result = result.unwrap_or_else(|_| Err(broken_invariant()));
            if let Err(fault) = &result
                && !matches!(fault, Fault::StartAgain(_))
            {
                tracing::error!(%fault, "the replica stops");
            }
            shared.has_stopped.store(true, Ordering::Release);
            result
        })?;
        Ok(Replica { shared, thread: Mutex::new(Some(thread)), alone })
    }

    /// Whether a start on this data directory returns only when the other replicas of its cluster were there.
    pub fn waits_for_others(environment: &Environment, root: &Path, options: &ReplicaOptions) -> bool {
        options.cluster.is_some() && !joining::is_of_a_cluster(environment, root)
    }

    /// The state.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.shared.engine
    }

    /// Whether it has stopped, in order or by a fault.
    pub fn has_stopped(&self) -> bool {
        self.shared.has_stopped.load(Ordering::Acquire)
    }

    /// The alarms of this process.
    pub fn alarms(&self) -> &Alarms {
        &self.shared.alarms
    }

    /// Counters.
    pub fn statistics(&self) -> &Statistics {
        &self.shared.statistics
    }

    /// How its start went, or goes on; `None` at its first moment.
    pub fn recovery(&self) -> Option<RecoveryReport> {
        self.shared.recovery.lock().clone()
    }

    /// Whether execution waits for room on the disk.
    pub fn is_stalled(&self) -> bool {
        self.shared.is_stalled.load(Ordering::Relaxed)
    }

    /// Hands in a batch; `reply` is called when it was executed or refused, by whichever thread works for the replica then. That one must not
    /// be held up by it. Batches of one proxy are executed in the order in which they are handed in.
    pub fn submit(&self, batch: LocalBatch, reply: BatchReply) {
        if let Err(Job::Batch(_, reply)) = self.shared.push(Job::Batch(Box::new(batch), reply)) {
            reply(Err(Refusal::ShuttingDown.into()));
        }
    }

    /// The same, for a thread that has nothing to do until the reply comes: where the replica is alone and nobody else works for it,
    /// the batch is written and executed here, with all that others have handed in, and those replies are called here, too.
    pub fn submit_and_help(&self, batch: LocalBatch, reply: BatchReply) {
        let Some(alone) = &self.alone else { return self.submit(batch, reply) };
        match self.shared.add(Job::Batch(Box::new(batch), reply)) {
            Ok(true) => alone.help(),
            // Whoever came first has woken the replica's thread, or takes this one along.
            Ok(false) => {}
            Err(Job::Batch(_, reply)) => reply(Err(Refusal::ShuttingDown.into())),
            Err(_) => {}
        }
    }

    /// A read has met damage. A replica that the others can do without stops, as nobody should go on with it.
    pub fn met_damage(&self, fault: &Fault) {
        if let Fault::Corrupt { path, offset, what } = fault {
            self.shared.report_corruption("a read failed", Fault::corrupt(path, *offset, what.as_str()));
        }
    }

    /// Asks for a checkpoint; `reply` is called when it is durable.
    pub fn checkpoint(&self, reply: CheckpointReply) {
        if let Err(Job::Checkpoint(reply)) = self.shared.push(Job::Checkpoint(reply)) {
            reply(Err(SHUTTING_DOWN.into()));
        }
    }

    /// Whether it is one of several.
    pub fn is_among_others(&self) -> bool {
        self.shared.options.cluster.is_some()
    }

    /// Whether its state has all that was acknowledged, now and later: it is alone, and has executed what its log had. Else
    /// reads wait for [`Replica::when_current`], or may be stale.
    pub fn is_current(&self) -> bool {
        self.shared.is_current.load(Ordering::Acquire)
    }

    /// When workers execute, if it has any: what is read meanwhile without asking may be of no state that there was.
    pub fn turns(&self) -> Option<&Turns> {
        self.shared.turns.as_deref()
    }

    /// What the commands of a batch may have in all, by their sizes: it fits a log file, and among others a message.
    pub fn max_batch_len(&self) -> usize {
        let longest = if self.is_among_others() { crate::transport::MAX_BODY_LEN } else { usize::MAX };
        crate::batch::max_len(self.engine().log_files().max_body_len().min(longest))
    }

    /// Tells the question's asker of each of its reads, as a reply is called, when everything that was acknowledged
    /// anywhere by now, and touches the keys of that read, was executed here: what is read then, or later, is
    /// linearizable.
    pub fn when_current(&self, question: Question) {
        if let Err(Job::Current(question)) = self.shared.push(Job::Current(question)) {
            (question.tell)(Passes::Rest, Err(Refusal::ShuttingDown));
        }
    }

    /// How all replicas stand, as far as this one knows.
    pub fn status(&self) -> ClusterStatus {
        let mut status = self.shared.cluster_status.lock().as_of_now();
        // Of itself it knows better than what it said last.
        let executed = Instance::new(self.shared.statistics.instance.load(Ordering::Relaxed)).unwrap_or_default();
        if let Some(own) = status.replicas.iter_mut().find(|replica| replica.replica == status.own) {
            let is_saved = own.durable >= own.executed;
            own.executed = own.executed.max(executed);
            if is_saved {
                own.durable = own.durable.max(own.executed);
            }
            own.decided = own.decided.max(own.executed);
            if self.shared.queue.lock().is_closed {
                own.condition = Condition::Stopped;
            }
        }
        status
    }

    /// Instance of the last durable checkpoint.
    pub fn last_checkpoint(&self) -> Instance {
        self.shared.engine.last_checkpoint()
    }

    /// Path of the data directory.
    pub fn root(&self) -> PathBuf {
        self.shared.engine.directory().root().to_path_buf()
    }

    /// Asks it to stop in order: what was handed in is executed, a last checkpoint is taken.
    pub fn stop(&self) {
        let _ = self.shared.push(Job::Stop);
    }

    /// Waits until it has stopped.
    ///
    /// # Errors
    /// The fault that stopped it.
    pub fn wait(&self) -> Result<(), Fault> {
        let Some(thread) = self.thread.lock().take() else { return Ok(()) };
        match thread.join() {
            Ok(result) => result,
            Err(_) => Err(Fault::Refused("the replica's thread panicked".into())),
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.stop();
        let _ = self.wait();
    }
}

pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Fault> {
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .map_err(|error| Fault::Refused(format!("a thread can't be started: {error}; raise the process' limits")))
}
