//! The background thread: checkpoints, write-behind, compaction, images, sweeps of expired keys, scrubbing.

mod damage;
mod space;

use crate::recovery::RecoveryState;
use crate::replica::{CheckpointReply, Job, Shared, spawn};
use parking_lot::{Condvar, Mutex};
use skink_engine::engine::{Behind, CheckedIncoming, CheckpointInfo, Cut, Incoming, WriteBehind, disown_linked_copies};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use space::{Maintenance, SpaceWatch};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often it looks for work when nobody asks for any.
const STEP: Duration = Duration::from_millis(50);
/// Time after a start in which segments are installed for those alone who need them.
const HEAD_START: Duration = Duration::from_millis(100);
/// Time after which what the process before left is removed, though the replica is not up to date.
const LEFTOVER_PATIENCE: Duration = Duration::from_secs(60);
/// The longest that a checkpoint waits for those of other replicas.
const MAX_TURNS: Duration = Duration::from_secs(10);
/// Live bytes for each second that a checkpoint is taken to need, until one was timed.
const CHECKPOINT_RATE: f64 = 5e8;
/// Keys that one look for expired ones visits.
const SWEEP_LOOK: usize = 2000;
/// Looks at a time, where many keys have expired.
const MAX_LOOKS: usize = 8;
/// Looking for expired keys takes one part in so many of the time, at most.
const SWEEP_SHARE: u32 = 3;
/// Keys in one sweep.
const SWEEP_KEYS: usize = 500;
/// What an installation may have to index after a stop in order, in bytes of records.
const LAST_IMAGE_TAIL: u64 = 256 << 10;

pub(crate) enum BackgroundJob {
    Checkpoint {
        cut: Cut,
        replies: Vec<CheckpointReply>,
        /// How many other replicas go first.
        turn: u32,
    },
    /// Nothing is written to the log any more.
    LastCheckpoint(Cut),
    CheckIncoming(Box<Incoming>),
    RemoveIncoming(Box<CheckedIncoming>),
}

struct State {
    jobs: Vec<BackgroundJob>,
    is_closed: bool,
}

impl State {
    /// Leaves those who wait for a checkpoint at an instance to the next job, if that is a later one; whether it is. That one has no more turns to
    /// wait for, or it might be left to the next one in its turn, and so on.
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

/// What the replica's thread has of the background thread.
#[derive(Clone)]
pub(crate) struct Handle {
    common: Arc<Common>,
}

impl Handle {
    pub(crate) fn push(&self, job: BackgroundJob) {
        self.common.state.lock().jobs.push(job);
        self.common.wake.notify_all();
    }

    /// No more jobs come: it ends after those that it has.
    pub(crate) fn close(&self) {
        self.common.state.lock().is_closed = true;
        self.common.wake.notify_all();
    }

    /// What it has not begun is not done; whoever waits for it is told.
    pub(crate) fn give_up(&self) {
        for job in std::mem::take(&mut self.common.state.lock().jobs) {
            if let BackgroundJob::Checkpoint { replies, .. } = job {
                replies.into_iter().for_each(|reply| reply(Err("a fault has stopped the replica".into())));
            }
        }
    }

    /// Whether a checkpoint would free space.
    pub(crate) fn wants_checkpoint(&self) -> bool {
        self.common.wants_checkpoint.load(Ordering::Relaxed)
    }
}

/// Starts it.
pub(crate) fn start(shared: Arc<Shared>) -> Result<(Handle, JoinHandle<Result<(), Fault>>), Fault> {
    let common = Arc::new(Common {
        state: Mutex::new(State { jobs: Vec::new(), is_closed: false }),
        wake: Condvar::new(),
        wants_checkpoint: AtomicBool::new(false),
    });
    let handle = Handle { common: Arc::clone(&common) };
    let thread = spawn("skink-background", move || {
        let closes = Arc::clone(&common);
        let must_stop = Arc::clone(&shared);
        let worker = Worker {
            write_behind: WriteBehind::new(&shared.engine),
            shared,
            common,
            sweep_cursor: 0,
            sweep_due: Instant::now(),
            scrub_segment: 0,
            scrub_due: Instant::now(),
            space: SpaceWatch::new(Instant::now()),
            has_more_work: false,
            uninstallable: 0,
            pause: STEP,
            leftovers_due: Instant::now() + LEFTOVER_PATIENCE,
            checkpoint_time: None,
        };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| worker.run())).unwrap_or_else(|_| {
            Err(Fault::Refused("a broken invariant stopped the background thread; the message is above".into()))
        });
        if let Err(fault) = &result {
            tracing::error!(%fault, "work in the background failed");
        }
        // Whoever waits must not wait for ever.
        must_stop.must_stop.store(result.is_err() || must_stop.must_stop.load(Ordering::Acquire), Ordering::Release);
        closes.state.lock().is_closed = true;
        closes.wake.notify_all();
        must_stop.wake_up();
        result
    })?;
    Ok((handle, thread))
}

struct Worker {
    shared: Arc<Shared>,
    common: Arc<Common>,
    sweep_cursor: u64,
    sweep_due: Instant,
    scrub_segment: usize,
    scrub_due: Instant,
    space: SpaceWatch,
    /// Segments that could not be installed when that was last tried.
    uninstallable: usize,
    /// The last look for work found some: look again at once.
    has_more_work: bool,
    /// Else, after so long.
    pause: Duration,
    write_behind: WriteBehind,
    /// From when on the removal of leftovers waits no longer for the replica to be up to date.
    leftovers_due: Instant,
    /// How long the last checkpoint took.
    checkpoint_time: Option<Duration>,
}

impl Worker {
    fn run(mut self) -> Result<(), Fault> {
        let engine = Arc::clone(&self.shared.engine);
        self.remove_leftovers_for_room()?;
        if engine.lent_count() == 0 {
            self.let_others_go_first();
        }
        self.has_more_work = !self.install_waiting();
        loop {
            self.remove_leftovers_for_room()?;
            allow_full(disown_linked_copies(&engine))?;
            let job = {
                let mut state = self.common.state.lock();
                if state.jobs.is_empty() && !state.is_closed && !self.has_more_work {
                    self.common.wake.wait_for(&mut state, self.pause);
                }
                if state.jobs.is_empty() && state.is_closed {
                    break;
                }
                if state.jobs.is_empty() { None } else { Some(state.jobs.remove(0)) }
            };
            match job {
                Some(BackgroundJob::CheckIncoming(incoming)) => {
                    let _ = self.shared.push(Job::IncomingChecked(incoming.finish().map(Box::new)));
                }
                Some(BackgroundJob::RemoveIncoming(checked)) => {
                    let _ = self.shared.push(Job::IncomingChecked(Err(checked.discard())));
                }
                Some(BackgroundJob::Checkpoint { cut, mut replies, turn }) => {
                    self.await_turn(turn)?;
                    // Markers come as fast as the leader's disk is, and each cut that waits keeps its files and its log.
                    if self.common.state.lock().leave_to_later(cut.instance, &mut replies) {
                        self.abandon(&cut);
                    } else {
                        allow_denied(self.checkpoint(&cut, replies))?;
                    }
                }
                Some(BackgroundJob::LastCheckpoint(_)) if engine.lent_count() > 0 => {
                    let segments = engine.lent_count();
                    tracing::warn!(
                        segments,
                        "a stop does not wait for the backup: the newest checkpoint lacks acknowledged writes, if there were any since; the \
                         next start goes on from it and the log"
                    );
                }
                // One that was under way has it all.
                Some(BackgroundJob::LastCheckpoint(cut)) if cut.instance <= engine.last_checkpoint() => {
                    self.abandon(&cut)
                }
                Some(BackgroundJob::LastCheckpoint(cut)) => {
                    engine.hurry();
                    match engine.refresh_images(LAST_IMAGE_TAIL) {
                        // Images only save time.
                        Err(fault @ Fault::Corrupt { .. }) => {
                            self.shared.report_corruption("a segment is damaged", fault)
                        }
                        result => result?,
                    }
                    // Also a full disk is a fault here: whoever stops a server may count on its newest checkpoint to have all.
                    self.checkpoint(&cut, Vec::new())?;
                }
                None if self.shared.must_stop.load(Ordering::Acquire) => {
                    (self.has_more_work, self.pause) = (false, STEP);
                }
                None => self.look_for_work()?,
            }
        }
        allow_full(disown_linked_copies(&engine)).map(drop)
    }

    /// The first answers need few segments, and the processor.
    fn let_others_go_first(&self) {
        let end = Instant::now() + HEAD_START;
        let mut state = self.common.state.lock();
        while !state.is_closed && state.jobs.is_empty() && !self.common.wake.wait_until(&mut state, end).timed_out() {}
    }

    /// Installs what nobody needs yet, so that nobody has to wait for it: after a start, and when another replica's checkpoint has taken the place of
    /// the state. Whether it got to the end: from a cold disk that can take minutes, and a job or a stop comes first.
    fn install_waiting(&mut self) -> bool {
        let engine = Arc::clone(&self.shared.engine);
        // What a backup lends is brought one by one.
        if engine.lent_count() > 0 || engine.installed_count() + self.uninstallable >= engine.segment_count() {
            return true;
        }
        self.uninstallable = 0;
        for segment in 0..engine.segment_count() {
            let state = self.common.state.lock();
            if state.is_closed || !state.jobs.is_empty() {
                return false;
            }
            drop(state);
            // The scrubber does not look at such a one.
            if let Err(fault) = engine.install_segment(segment) {
                self.uninstallable += 1;
                match fault {
                    Fault::Corrupt { .. } => self.shared.report_corruption("a segment can't be installed", fault),
                    fault => tracing::warn!(segment, %fault, "a segment can't be installed"),
                }
            }
        }
        true
    }

    /// Copies what is still in a backup alone, which a checkpoint needs.
    fn bring_lent(&self) -> Result<(), Fault> {
        while self.shared.engine.lent_count() > 0 && !self.common.state.lock().is_closed {
            self.shared.engine.maintain(&|_| ())?;
        }
        Ok(())
    }

    /// Lets other replicas make the same cut durable first: each is slower meanwhile, and a majority that is not is enough for
    /// the clients. Compaction goes on then.
    fn await_turn(&mut self, turn: u32) -> Result<(), Fault> {
        let end = Instant::now() + time_of_turns(turn, self.checkpoint_time, self.shared.engine.live_bytes());
        loop {
            let is_hurried = self.shared.must_stop.load(Ordering::Acquire) || self.shared.engine.is_disk_full();
            if is_hurried || Instant::now() >= end {
                return Ok(());
            }
            let has_worked = self.tend()?;
            let mut state = self.common.state.lock();
            if state.is_closed || !state.jobs.is_empty() {
                return Ok(());
            }
            if !has_worked {
                self.common.wake.wait_until(&mut state, end.min(Instant::now() + self.pause));
            }
        }
    }

    fn checkpoint(&mut self, cut: &Cut, replies: Vec<CheckpointReply>) -> Result<(), Fault> {
        let brought = self.bring_lent();
        if brought.is_err() || self.shared.engine.lent_count() > 0 {
            let why = match &brought {
                Err(fault) => fault.to_string(),
                Ok(()) => "the server stops before all is copied from the backup that it is restored from".into(),
            };
            replies.into_iter().for_each(|reply| reply(Err(why.clone())));
            self.common.wants_checkpoint.store(false, Ordering::Relaxed);
            self.abandon(cut);
            return brought;
        }
        let engine = &self.shared.engine;
        let result = engine.checkpoint(cut, false);
        let answer: Result<CheckpointInfo, String> = match &result {
            Ok(info) => {
                let ms = info.duration.as_millis() as u64;
                tracing::info!(
                    instance = info.instance.get(),
                    keys = info.live_records,
                    new_bytes = info.new_bytes,
                    digest = format_args!("{:016x}", info.digest),
                    ms,
                    "checkpoint"
                );
                self.checkpoint_time = Some(info.duration);
                self.shared.statistics.checkpoints.fetch_add(1, Ordering::Relaxed);
                let now_ms = engine.environment().clock.now_ms();
                self.shared.statistics.last_checkpoint_ms.store(now_ms, Ordering::Relaxed);
                Ok(*info)
            }
            Err(fault) => {
                tracing::error!(%fault, "the checkpoint failed");
                engine.abandon(cut);
                Err(fault.to_string())
            }
        };
        for reply in replies {
            reply(answer.clone());
        }
        self.common.wants_checkpoint.store(false, Ordering::Relaxed);
        let _ = self.shared.push(Job::CheckpointDone(result.as_ref().ok().copied()));
        result.map(drop)
    }

    fn abandon(&self, cut: &Cut) {
        self.shared.engine.abandon(cut);
        let _ = self.shared.push(Job::CheckpointDone(None));
    }

    fn is_up_to_date(&self) -> bool {
        self.shared.recovery.lock().as_ref().is_some_and(|it| it.state == RecoveryState::UpToDate)
    }

    /// Writes some of the segments back, and does a piece of maintenance; whether there was one.
    fn tend(&mut self) -> Result<bool, Fault> {
        let engine = &Arc::clone(&self.shared.engine);
        if let Some(fault) = engine.take_damage() {
            self.shared.report_corruption("a segment is damaged", fault);
        }
        let is_up_to_date = self.is_up_to_date();
        if !is_up_to_date {
            engine.expect_lasting_load();
        }
        if is_up_to_date || Instant::now() >= self.leftovers_due {
            self.write_behind.take_on_leftovers();
        }
        let Behind { again_in, disk_is } = self.write_behind.go_on(engine)?;
        self.pause = again_in.map_or(STEP, |rest| rest.min(STEP));
        match engine.maintain_with(disk_is, &|_| ()) {
            // No command has needed it, and the others may need this replica. Without a part of its backup it has no checkpoint.
            Err(fault @ Fault::Corrupt { .. }) if engine.lent_count() == 0 => {
                self.shared.report_corruption("a segment can't be compacted or indexed", fault);
                Ok(true)
            }
            result => Ok(allow_full(result)?.unwrap_or(false)),
        }
    }

    fn remove_leftovers_for_room(&self) -> Result<(), Fault> {
        let engine = &self.shared.engine;
        if engine.has_leftovers() && !engine.can_keep_leftovers() {
            while allow_denied(engine.remove_leftover())? == Some(true) {}
        }
        Ok(())
    }

    fn look_for_work(&mut self) -> Result<(), Fault> {
        let engine = Arc::clone(&self.shared.engine);
        // What is not installed is neither scrubbed nor compacted.
        if !self.install_waiting() {
            self.has_more_work = true;
            return Ok(());
        }
        // One piece of work, then jobs come first again.
        let has_worked = self.tend()?;
        let had_worked = std::mem::replace(&mut self.has_more_work, has_worked);
        let (is_disk_full, has_leftovers) = (engine.is_disk_full(), engine.has_leftovers());
        if self.space.is_due(Maintenance { had_worked, has_worked, is_disk_full, has_leftovers }, Instant::now())
            && engine.lent_count() == 0
            && engine.wants_space()
            && !self.common.wants_checkpoint.swap(true, Ordering::Relaxed)
        {
            self.shared.wake_up();
            self.space.asked(Instant::now());
        }
        // Compaction may have work for hours.
        allow_full(self.sweep())?;
        if self.has_more_work { Ok(()) } else { self.scrub() }
    }

    fn sweep(&mut self) -> Result<(), Fault> {
        let engine = &self.shared.engine;
        let begun = Instant::now();
        // What another one finds is not asked for.
        if engine.expiring_count() == 0 || begun < self.sweep_due || !self.shared.leads.load(Ordering::Relaxed) {
            return Ok(());
        }
        // A sweep checks each key again at its own time in the order: the clock only tells where to look.
        let now_ms = engine.environment().clock.now_ms();
        for _ in 0..MAX_LOOKS {
            let (keys, cursor) = engine.expired_keys(self.sweep_cursor, now_ms, SWEEP_LOOK)?;
            self.sweep_cursor = cursor;
            for keys in keys.chunks(SWEEP_KEYS) {
                let _ = self.shared.push(Job::Sweep(keys.to_vec()));
            }
            if keys.len() < SWEEP_LOOK / 4 || cursor == 0 {
                break;
            }
        }
        // Where keys come from the disk, to look would take all of it.
        self.sweep_due = begun + STEP.max(SWEEP_SHARE * begun.elapsed());
        Ok(())
    }
}

/// How long the checkpoints of so many other replicas are waited for.
fn time_of_turns(turns: u32, last: Option<Duration>, live_bytes: u64) -> Duration {
    let each = last.unwrap_or_else(|| Duration::from_secs_f64(live_bytes as f64 / CHECKPOINT_RATE));
    (each * turns).min(MAX_TURNS)
}

/// A full disk only puts work off.
fn allow_full<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(fault) if fault.is_transient() => Ok(None),
        Err(fault) => Err(fault),
    }
}

/// So does a denied permission, for work that the log makes up for in the meantime.
fn allow_denied<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Err(fault) if fault.is_permission_denied() => Ok(None),
        result => allow_full(result),
    }
}

#[cfg(test)]
mod tests;
