//! The background thread: checkpoints, archiving, write-behind, compaction, index images, reaping and scrubbing.
//! It also owns the thread that searches for expired keys.
//!
//! The thread runs the queued jobs in order. Without one, `poll_for_work` takes a step of maintenance. *Reaping* frees
//! the nodes of deleted collections, *scrubbing* verifies the segments, and *write-behind* flushes written pages early.
//! In a *lazy restore*, the server runs while some segments are still *backup-backed*: only in the backup.
//!
//! All replicas cut at the same *marker* in the log, and then take turns to write that checkpoint (`await_turn`).
//! *Storage debt* measures how far background work has fallen behind the writers.

mod reaper;
mod scrubber;
mod space;
mod sweeper;

use crate::batch::Refusal;
use crate::log_reader::archiver;
use crate::paxos::Configuration;
use crate::runtime::{CheckpointReply, Job, Shared, lull};
use crate::thread::spawn;
use parking_lot::{Condvar, Mutex};
use reaper::Reaper;
use skink_engine::engine::{CheckedIncoming, Cut, Incoming, disown_linked_copies};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use space::SpaceWatch;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use sweeper::Sweeper;

/// Polling interval while no job is queued.
const STEP: Duration = Duration::from_millis(50);
/// Time after startup during which segments are installed only on demand.
const HEAD_START: Duration = Duration::from_millis(100);
/// Maximum time that a checkpoint waits for the checkpoints of other replicas.
const MAX_TURNS: Duration = Duration::from_secs(10);
/// Storage debt, in percent, from which a checkpoint does not wait for them.
const URGENT_DEBT: u16 = 50;
/// Assumed checkpoint speed, in live bytes per second, until one checkpoint has been timed.
const CHECKPOINT_RATE: f64 = 5e8;
/// Minimum time between log lines about minor checkpoints: those that no one requested, with fewer than `MINOR_BYTES`
/// new bytes. A hot key causes several of those per second.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const MINOR_BYTES: u64 = 16 << 20;
/// A restore point is left out if this many jobs wait behind it.
const MAX_JOBS_BEHIND_POINT: usize = 8;
/// Maximum bytes of records that a segment installation has to index after a graceful shutdown.
const LAST_IMAGE_TAIL: u64 = 256 << 10;

pub(crate) enum BackgroundJob {
    Checkpoint {
        cut: Cut,
        replies: Vec<CheckpointReply>,
        /// The number of replicas that take this checkpoint before this one.
        turn: u32,
    },
    /// The final checkpoint of a graceful shutdown; nothing more is written to the WAL.
    LastCheckpoint(Cut),
    /// Verifies a checkpoint or a segment that was received from a peer, and reports the result to the node.
    CheckIncoming(Box<Incoming>),
    /// Removes a verified checkpoint that is no longer needed.
    RemoveIncoming(Box<CheckedIncoming>),
    /// Removes any files that a rebuild has set aside.
    RemoveOldCopies,
}

struct State {
    jobs: Vec<BackgroundJob>,
    is_closed: bool,
}

impl State {
    /// Moves the callers waiting for a checkpoint at `instance` to the next job, if that job is a later checkpoint, and
    /// returns whether it did. The later checkpoint no longer waits for other replicas; otherwise it could be
    /// superseded as well, indefinitely.
    fn leave_to_later(&mut self, instance: Instance, waiting: &mut Vec<CheckpointReply>) -> bool {
        match self.jobs.first_mut() {
            Some(BackgroundJob::Checkpoint { cut, replies, turn }) if cut.instance > instance => {
                replies.append(waiting);
                *turn = 0;
                true
            }
            _ => false,
        }
    }
}

struct Common {
    state: Mutex<State>,
    wake: Condvar,
    wants_checkpoint: AtomicBool,
}

/// The replica thread's handle to the background thread.
#[derive(Clone)]
pub(crate) struct Handle {
    common: Arc<Common>,
}

impl Handle {
    pub(crate) fn push(&self, job: BackgroundJob) {
        self.common.state.lock().jobs.push(job);
        self.common.wake.notify_all();
    }

    /// Makes the thread look for work now.
    pub(crate) fn wake(&self) {
        // With the lock, the thread is either waiting or has yet to see why it is woken.
        let _state = self.common.state.lock();
        self.common.wake.notify_all();
    }

    /// Closes the queue. The thread exits after finishing the queued jobs.
    pub(crate) fn close(&self) {
        self.common.state.lock().is_closed = true;
        self.common.wake.notify_all();
    }

    /// Cancels the jobs that have not started and fails the callers waiting for them.
    pub(crate) fn give_up(&self) {
        for job in std::mem::take(&mut self.common.state.lock().jobs) {
            if let BackgroundJob::Checkpoint { replies, .. } = job {
                replies
                    .into_iter()
                    .for_each(|reply| reply(Err(Refusal::Unavailable("a fault has stopped the replica".into()))));
            }
        }
    }

    /// Returns whether a checkpoint would free disk space.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.common.wants_checkpoint.load(Ordering::Relaxed)
    }
}

/// Starts the background thread. `first_configuration` is the one that the data directory started in.
pub(crate) fn start(
    shared: Arc<Shared>,
    first_configuration: Configuration,
) -> Result<(Handle, JoinHandle<Result<(), Fault>>), Fault> {
    let common = Arc::new(Common {
        state: Mutex::new(State { jobs: Vec::new(), is_closed: false }),
        wake: Condvar::new(),
        wants_checkpoint: AtomicBool::new(false),
    });
    let handle = Handle { common: Arc::clone(&common) };
    let sweeper = Sweeper::start(Arc::clone(&shared))?;
    let thread = spawn("skink-background", move || {
        // The worker takes `common` and `shared`. These two clones tell the other threads when it has ended.
        let closes = Arc::clone(&common);
        let must_stop = Arc::clone(&shared);
        let worker = Worker {
            shared,
            common,
            first_configuration,
            reaper: Reaper::new(),
            scrub_segment: 0,
            scrub_due: Instant::now(),
            archive_turn: None,
            space: SpaceWatch::new(Instant::now()),
            has_more_work: false,
            uninstallable: 0,
            checkpoint_time: None,
            log_due: Instant::now(),
        };
        let result =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| worker.run(&sweeper))).unwrap_or_else(|_| {
                Err(Fault::Bug("the background thread panicked on a broken invariant; see the message above".into()))
            });
        if let Err(fault) = &result {
            tracing::error!(%fault, "background work failed");
        }
        // Wake all waiters so that none blocks forever on this thread.
        must_stop.must_stop.store(result.is_err() || must_stop.must_stop.load(Ordering::Acquire), Ordering::Release);
        closes.state.lock().is_closed = true;
        closes.wake.notify_all();
        must_stop.jobs.wake_up();
        sweeper.stop();
        result
    })?;
    Ok((handle, thread))
}

struct Worker {
    shared: Arc<Shared>,
    common: Arc<Common>,
    first_configuration: Configuration,
    reaper: Reaper,
    scrub_segment: usize,
    scrub_due: Instant,
    /// The last turn of the scrubber in the archive.
    archive_turn: Option<u64>,
    space: SpaceWatch,
    /// The number of segments that failed to install in the last attempt.
    uninstallable: usize,
    /// The last poll found work, so poll again immediately.
    has_more_work: bool,
    /// Duration of the last checkpoint that was not minor.
    checkpoint_time: Option<Duration>,
    /// The time from which the next minor checkpoint is logged.
    log_due: Instant,
}

impl Worker {
    fn run(mut self, sweeper: &Sweeper) -> Result<(), Fault> {
        let engine = Arc::clone(&self.shared.engine);
        self.remove_obsolete_files()?;
        if engine.store().backup_backed_count() == 0 {
            self.delay_bulk_installation();
        }
        engine.archive().points().catch_up();
        self.has_more_work = !self.install_waiting();
        loop {
            sweeper.check()?;
            self.remove_obsolete_files()?;
            // A copy of the data directory that was made with hard links must refuse to start.
            allow_full(disown_linked_copies(&engine))?;
            let job = {
                let mut state = self.common.state.lock();
                if state.jobs.is_empty() && !state.is_closed && !self.has_more_work {
                    let is_quiet = self.reaper.interval() == STEP && self.shared.lull.is_on();
                    self.common.wake.wait_for(&mut state, if is_quiet { lull::STEP } else { self.reaper.interval() });
                }
                if state.jobs.is_empty() && state.is_closed {
                    break;
                }
                if state.jobs.is_empty() { None } else { Some(state.jobs.remove(0)) }
            };
            match job {
                Some(BackgroundJob::CheckIncoming(incoming)) => {
                    self.shared.jobs.push(Job::IncomingChecked(incoming.finish().map(Box::new)));
                }
                Some(BackgroundJob::RemoveIncoming(checked)) => {
                    self.shared.jobs.push(Job::IncomingChecked(Err(checked.discard())));
                }
                Some(BackgroundJob::RemoveOldCopies) => {
                    if let Err(fault) = engine.directory().remove_old_copies(engine.environment()) {
                        tracing::warn!(%fault, "cannot remove the files from before this replica's rebuild");
                    }
                }
                Some(BackgroundJob::Checkpoint { cut, mut replies, turn }) => {
                    self.await_turn(turn)?;
                    // Markers arrive at the pace of the leader's disk, and each queued cut pins its segment files and
                    // its WAL.
                    let mut state = self.common.state.lock();
                    let may_skip = !cut.is_point || state.jobs.len() >= MAX_JOBS_BEHIND_POINT;
                    let is_skipped = may_skip && state.leave_to_later(cut.instance, &mut replies);
                    drop(state);
                    if is_skipped {
                        self.abandon(&cut);
                    } else {
                        let is_requested = !replies.is_empty();
                        allow_denied(self.checkpoint(&cut, replies, is_requested))?;
                    }
                }
                Some(BackgroundJob::LastCheckpoint(_)) if engine.store().backup_backed_count() > 0 => {
                    let segments = engine.store().backup_backed_count();
                    tracing::warn!(
                        segments,
                        "shutting down without waiting for the restore to finish: the newest checkpoint lacks any \
                         writes acknowledged after it; the next start resumes from that checkpoint and the WAL"
                    );
                }
                // A checkpoint that was in flight already covers this cut.
                Some(BackgroundJob::LastCheckpoint(cut)) if cut.instance <= engine.checkpoints().last_checkpoint() => {
                    self.abandon(&cut)
                }
                Some(BackgroundJob::LastCheckpoint(cut)) => {
                    match engine.checkpoints().images().refresh_images(LAST_IMAGE_TAIL) {
                        // Index images only speed up the next start, so corruption here is not fatal.
                        Err(fault @ Fault::Corrupt { .. }) => {
                            self.shared.report_corruption("a segment is damaged", fault)
                        }
                        result => result?,
                    }
                    // A full disk is an error here: the operator may rely on the final checkpoint being complete.
                    self.checkpoint(&cut, Vec::new(), true)?;
                }
                None if self.shared.must_stop.load(Ordering::Acquire) => self.has_more_work = false,
                None => self.poll_for_work()?,
            }
        }
        allow_full(disown_linked_copies(&engine)).map(drop)
    }

    /// Delays bulk installation after startup, because the first requests need the CPU and only a few segments.
    fn delay_bulk_installation(&self) {
        let end = Instant::now() + HEAD_START;
        let mut state = self.common.state.lock();
        while !state.is_closed && state.jobs.is_empty() && !self.common.wake.wait_until(&mut state, end).timed_out() {}
    }

    /// Installs the segments that no command has needed yet, so that later commands do not wait. Runs after startup and
    /// after a checkpoint from another replica has replaced the state. Returns whether it finished: this can take
    /// minutes on a cold disk, so it yields to jobs and to shutdown.
    fn install_waiting(&mut self) -> bool {
        let engine = Arc::clone(&self.shared.engine);
        // Segments that are still in a backup (lazy restore) are copied one at a time by maintenance.
        if engine.store().backup_backed_count() > 0
            || engine.store().installed_count() + self.uninstallable >= engine.store().segment_count()
        {
            return true;
        }
        self.uninstallable = 0;
        for segment in 0..engine.store().segment_count() {
            let state = self.common.state.lock();
            if state.is_closed || !state.jobs.is_empty() {
                return false;
            }
            drop(state);
            // Maintenance cannot run meanwhile, so the debt that arises must not slow the writers.
            engine.debt().forgive();
            // Report failures here, because the scrubber skips segments that are not installed.
            if let Err(fault) = engine.store().install_segment(segment) {
                self.uninstallable += 1;
                match fault {
                    Fault::Corrupt { .. } => self.shared.report_corruption("a segment cannot be installed", fault),
                    fault => tracing::warn!(segment, %fault, "a segment cannot be installed"),
                }
            }
        }
        true
    }

    /// Copies the segments that exist only in the backup (lazy restore), because a checkpoint needs all of them.
    fn bring_backup_backed(&self) -> Result<(), Fault> {
        while self.shared.engine.store().backup_backed_count() > 0 && !self.common.state.lock().is_closed {
            self.shared.engine.maintenance().maintain(&|_| ())?;
        }
        Ok(())
    }

    /// Waits for other replicas to checkpoint the same cut first. A checkpoint slows a replica down, so staggering them
    /// keeps a quorum at full speed. Compaction continues during the wait.
    fn await_turn(&mut self, turn: u32) -> Result<(), Fault> {
        let end = Instant::now() + time_of_turns(turn, self.checkpoint_time, self.shared.engine.store().live_bytes());
        loop {
            let engine = &self.shared.engine;
            let is_urgent = self.shared.must_stop.load(Ordering::Acquire)
                || engine.disk_space().is_short()
                || engine.debt().gauges().debt() >= URGENT_DEBT;
            if is_urgent || Instant::now() >= end {
                return Ok(());
            }
            let has_worked = self.tend()?;
            allow_full(self.reaper.step(&self.shared))?;
            let mut state = self.common.state.lock();
            if state.is_closed || !state.jobs.is_empty() {
                return Ok(());
            }
            if !has_worked {
                self.common.wake.wait_until(&mut state, end.min(Instant::now() + self.reaper.interval()));
            }
        }
    }

    /// Archives the WAL up to a cut, makes the cut durable, and reports the outcome to the callers and to the node.
    fn checkpoint(&mut self, cut: &Cut, replies: Vec<CheckpointReply>, is_requested: bool) -> Result<(), Fault> {
        let brought = self.bring_backup_backed();
        if brought.is_err() || self.shared.engine.store().backup_backed_count() > 0 {
            let why = match &brought {
                Err(fault) => fault.to_string(),
                Ok(()) => "the server is shutting down before the restore from its backup has finished".into(),
            };
            replies.into_iter().for_each(|reply| reply(Err(Refusal::Unavailable(why.clone()))));
            self.common.wants_checkpoint.store(false, Ordering::Relaxed);
            self.abandon(cut);
            return brought;
        }
        self.archive(cut)?;
        let engine = &self.shared.engine;
        let result = engine.checkpoint(cut, false);
        let answer = match &result {
            Ok(info) => {
                let is_minor = !is_requested && info.new_bytes < MINOR_BYTES;
                if !is_minor || Instant::now() >= self.log_due {
                    let ms = info.duration.as_millis() as u64;
                    tracing::info!(
                        instance = info.instance.get(),
                        keys = info.keys,
                        new_bytes = info.new_bytes,
                        digest = format_args!("{:016x}", info.digest),
                        ms,
                        "checkpoint"
                    );
                    match is_minor {
                        true => self.log_due = Instant::now() + LOG_INTERVAL,
                        false => self.checkpoint_time = Some(info.duration),
                    }
                }
                if info.new_bytes > 0 {
                    self.space.end_backoff(Instant::now());
                }
                let statistics = &self.shared.statistics;
                statistics.last_checkpoint_seconds.store(info.duration.as_secs(), Ordering::Relaxed);
                statistics.commands_at_checkpoint.store(statistics.commands.load(Ordering::Relaxed), Ordering::Relaxed);
                statistics.checkpoints.fetch_add(1, Ordering::Relaxed);
                let now_ms = engine.environment().clock.now_ms();
                statistics.last_checkpoint_ms.store(now_ms, Ordering::Relaxed);
                Ok(*info)
            }
            Err(fault) => {
                tracing::error!(%fault, "the checkpoint failed");
                engine.checkpoints().abandon(cut);
                Err(Refusal::Unavailable(fault.to_string()))
            }
        };
        for reply in replies {
            reply(answer.clone());
        }
        self.common.wants_checkpoint.store(false, Ordering::Relaxed);
        self.shared.jobs.push(Job::CheckpointDone(result.as_ref().ok().copied()));
        // Frequent checkpoints leave many short files (spans) in the archive. A backup or a shutdown should not wait
        // for their merge.
        if result.is_ok()
            && !is_requested
            && let Err(fault) = engine.archive().merge_spans()
        {
            tracing::warn!(%fault, "failed to merge files of the archive");
        }
        result.map(drop)
    }

    /// Archives the batches up to a cut. Only a fault of write-behind, which continues meanwhile, is fatal.
    fn archive(&mut self, cut: &Cut) -> Result<(), Fault> {
        let (engine, mut written) = (&self.shared.engine, Ok(()));
        let mut pace = || {
            if written.is_ok() {
                written = engine.maintenance().pace();
            }
        };
        if let Err(fault) = archiver::archive(engine, &self.first_configuration, cut, &mut pace) {
            tracing::warn!(%fault, "failed to archive the WAL; the restorable history may have a gap");
        }
        written
    }

    /// Releases a cut that will not become a checkpoint, and tells the node.
    fn abandon(&self, cut: &Cut) {
        self.shared.engine.checkpoints().abandon(cut);
        self.shared.jobs.push(Job::CheckpointDone(None));
    }

    /// Runs one maintenance step. Returns whether there was a step to run.
    fn tend(&self) -> Result<bool, Fault> {
        let engine = &self.shared.engine;
        if let Some(fault) = engine.maintenance().take_corruption() {
            self.shared.report_corruption("a segment is damaged", fault);
        }
        match engine.maintenance().maintain(&|_| ()) {
            // Keep running: no command has needed the segment, and the quorum may need this replica. During a lazy
            // restore the fault is fatal, because no checkpoint is possible without the whole backup.
            Err(fault @ Fault::Corrupt { .. }) if engine.store().backup_backed_count() == 0 => {
                self.shared.report_corruption("a segment cannot be compacted or indexed", fault);
                Ok(true)
            }
            result => Ok(allow_full(result)?.unwrap_or(false)),
        }
    }

    fn remove_obsolete_files(&self) -> Result<(), Fault> {
        while allow_denied(self.shared.engine.maintenance().remove_obsolete_file())? == Some(true) {}
        Ok(())
    }

    /// Does a step of each kind of maintenance. Only the scrubber waits until no other work is left.
    fn poll_for_work(&mut self) -> Result<(), Fault> {
        let engine = Arc::clone(&self.shared.engine);
        // Segments must be installed before they can be scrubbed or compacted.
        if !self.install_waiting() {
            self.has_more_work = true;
            return Ok(());
        }
        let file_bytes = engine.store().file_bytes();
        // Run one step only, so that queued jobs keep priority.
        self.has_more_work = self.tend()?;
        if engine.store().file_bytes() < file_bytes && engine.disk_space().is_short() {
            self.space.note_compaction(Instant::now());
        } else if !self.has_more_work {
            self.space.note_idle(Instant::now());
        }
        let wants_space = || engine.store().backup_backed_count() == 0 && engine.checkpoints().wants_space();
        if !self.common.wants_checkpoint.load(Ordering::Relaxed) && self.space.check(Instant::now(), wants_space) {
            self.common.wants_checkpoint.store(true, Ordering::Relaxed);
            self.shared.jobs.wake_up();
        }
        // Sweep even while compaction has work left, which can last for hours.
        allow_full(self.sweep_read_keys())?;
        allow_full(self.reaper.step(&self.shared))?;
        if self.has_more_work { Ok(()) } else { self.scrub() }
    }

    /// Sweeps the expired keys that commands have met, ahead of any backlog of the [`Sweeper`].
    fn sweep_read_keys(&self) -> Result<(), Fault> {
        let engine = &self.shared.engine;
        sweeper::propose(&self.shared, engine.store().take_expired_reads(engine.environment().clock.now_ms())?);
        Ok(())
    }
}

/// Returns how long to wait for the checkpoints of `turns` other replicas.
fn time_of_turns(turns: u32, last: Option<Duration>, live_bytes: u64) -> Duration {
    let each = last.unwrap_or_else(|| Duration::from_secs_f64(live_bytes as f64 / CHECKPOINT_RATE));
    (each * turns).min(MAX_TURNS)
}

/// Maps a full disk to `None`, which only postpones the work.
fn allow_full<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(fault) if fault.is_transient() => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// Like `allow_full`, but also tolerates a permission error. For work that can wait because the WAL still holds the
/// data.
fn allow_denied<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Err(fault) if fault.is_permission_denied() => Ok(None),
        result => allow_full(result),
    }
}

#[cfg(test)]
mod tests;
