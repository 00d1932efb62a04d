//! The replica thread's event loop, which drives the sockets, the node and the ticks.
//!
//! ```text
//! poll: sockets, jobs, time -> node -> each step of the node's cycle -> send, answer
//! ```
//!
//! One thread handles the peer sockets, consensus and execution, because on small machines a hop between threads costs
//! more than the work that it would offload. For the same reason it writes the WAL, but only while the disk is fast.
//!
//! `Runner::serve` alternates `gather`, which passes input to the node, and `turn`, which runs the node's cycle,
//! performs its outputs and publishes its state to the other threads. A standalone server drives the same `Runner` from
//! `standalone.rs`. `node_options` derives the node's limits from the server's options.
//!
//! A *job* is a request from another thread. The *request clock* is the monotonic time without the waits for long
//! scripts and commands. A *sync message* carries the log entries that a peer lacks.

use super::background::{BackgroundJob, Handle};
use super::joining::transport_fault;
use super::log_preparation::LogPreparation;
use super::members::Roster;
use super::recovery_tracker::RecoveryTracker;
use super::responder::SharedTransport;
use super::wal_writers::{Completion, WalWriters};
use super::watermark::WatermarkThread;
use super::{Job, Notice, ReplicaOptions, Shared, health, lull};
use crate::cluster::status::PublishedStatus;
use crate::constants::timeouts::{
    ELECTION_TICKS, FETCH_RETRY_TICKS, LEADER_PROBE_TICKS, PAXOS_RESEND_TICKS, STALL_THRESHOLD,
    STANDALONE_DISK_FULL_TIMEOUT, STOP_TIMEOUT, STOP_TIMEOUT_WITH_QUORUM, TICK, WAL_STALL_TICKS,
};
use crate::core::options::{
    DEFAULT_CHECKPOINT_LOG_BYTES, DEFAULT_CHECKPOINT_REPLAY, DEFAULT_FLOW_WINDOW, DEFAULT_OUT_OF_ORDER_BYTES,
    DEFAULT_OUT_OF_ORDER_LAG, DEFAULT_SLICE_BATCHES, HandoffOptions, NodeOptions, max_sync_len,
};
use crate::node::{Node, Output, ReadyReads, Step};
use crate::paxos::{self, Leadership, ReplicaId, SessionNumber, Ticks};
use crate::recovery::rebuild;
use crate::transport::{Channel, TransportEvent};
use crate::types::alarm::Alarm;
use crate::types::wire::{WireVersion, WireVersions};
use bytes::Bytes;
use skink_engine::error::Fault;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Number of WAL writes read at startup before asking for a donor. More than can be undecided at once.
pub(super) const TAIL_WRITES: usize = 64;
/// Ticks processed together on an idle standalone server.
const IDLE_TICKS: u32 = 10;
/// The same in a [lull]. Other threads take a second without a turn for a stall.
const LULL_TICKS: u32 = 40;
/// Maximum checkpoint bytes queued for one peer.
const DONATION_BACKLOG: usize = 1 << 20;
/// Interval between health checks and status updates.
const STATUS_STEP: Duration = Duration::from_millis(50);

/// Returns the node's options for a server with WAL files of `log_file_len` bytes.
pub(super) fn node_options(options: &ReplicaOptions, log_file_len: u64) -> NodeOptions {
    let ticks = Ticks {
        election: ELECTION_TICKS,
        resend: PAXOS_RESEND_TICKS,
        retry: FETCH_RETRY_TICKS,
        probe: LEADER_PROBE_TICKS,
        stall: WAL_STALL_TICKS,
    };
    let order = paxos::Options { ticks, ..paxos::Options::default() };
    // A standalone server has no lagging peers to keep entries for.
    let kept_entries = if options.cluster.is_some() { order.kept_entries } else { 0 };
    // At 4 bytes per key, the kept keys fill an eighth of a sync message.
    let kept_keys = (max_sync_len(log_file_len) / 32) as usize;
    let max_cycle_bytes = max_sync_len(log_file_len) / 16;
    // Leave an eighth for the rest of the frame.
    let max_sync_bytes = (max_sync_len(log_file_len) / 8 * 7) as usize;
    let per_tick = options.recovery_rate.map_or(usize::MAX, |rate| (rate as f64 * TICK.as_secs_f64()) as usize);
    // A checkpoint threshold above the default allows a longer replay in the same proportion.
    let postponement = (options.checkpoint_log_bytes as f64 / DEFAULT_CHECKPOINT_LOG_BYTES as f64).max(1.0);
    NodeOptions {
        order: paxos::Options { kept_entries, kept_keys, max_sync_bytes, max_cycle_bytes, ..order },
        tick: TICK,
        checkpoint_log_bytes: options.checkpoint_log_bytes,
        checkpoint_interval: options.checkpoint_interval,
        checkpoint_replay: DEFAULT_CHECKPOINT_REPLAY.mul_f64(postponement),
        request_timeout: options
            .cluster
            .as_ref()
            .map_or(STANDALONE_DISK_FULL_TIMEOUT, |cluster| cluster.request_timeout),
        script_timeout: options.effective_script_timeout(),
        recovery: options.recovery,
        slice_batches: DEFAULT_SLICE_BATCHES,
        out_of_order_lag: DEFAULT_OUT_OF_ORDER_LAG,
        out_of_order_bytes: DEFAULT_OUT_OF_ORDER_BYTES,
        flow_window: DEFAULT_FLOW_WINDOW,
        handoff: HandoffOptions { per_tick, ..HandoffOptions::default() },
    }
}

/// The state of the event loop.
pub(super) struct Runner {
    pub(super) shared: Arc<Shared>,
    pub(super) node: Node,
    pub(super) transport: SharedTransport,
    pub(super) background: Handle,
    pub(super) log_preparation: Option<LogPreparation>,
    watermark: WatermarkThread,
    pub(super) wal_writers: WalWriters,
    /// Whether the thread that runs this turn may perform a WAL write.
    pub(super) may_write: bool,
    pub(super) sessions: BTreeMap<ReplicaId, (SessionNumber, WireVersion)>,
    /// Peers rejected for a stale data directory, with their current incarnation. They keep reconnecting, so the error
    /// is logged only once.
    refused: BTreeMap<ReplicaId, u64>,
    events: Vec<TransportEvent>,
    next_tick: Instant,
    status_due: Instant,
    /// When the last job came or was answered, or `None` in a [lull].
    active_at: Option<Instant>,
    /// When the replica was told to stop, on the request clock.
    is_stopping: Option<Duration>,
    /// The membership state; `None` on a standalone server.
    pub(super) roster: Option<Roster>,
    /// Follows the recovery and the answers to clients, for the recovery report.
    watch: RecoveryTracker,
    /// Whether the node had corruption at the last health check.
    has_corruption: bool,
}

impl Runner {
    pub(super) fn new(
        began: Instant,
        shared: Arc<Shared>,
        node: Node,
        transport: SharedTransport,
        roster: Option<Roster>,
        background: Handle,
        (log_preparation, watermark): (LogPreparation, WatermarkThread),
    ) -> Runner {
        let watch = RecoveryTracker::new(began, shared.options.recovery, &node);
        let wakes = Arc::clone(&shared);
        let mut runner = Runner {
            wal_writers: WalWriters::new(shared.clock.clone(), Arc::new(move || wakes.jobs.wake_up())),
            may_write: true,
            watch,
            shared,
            node,
            transport,
            background,
            log_preparation: Some(log_preparation),
            watermark,
            sessions: BTreeMap::new(),
            refused: BTreeMap::new(),
            events: Vec::new(),
            next_tick: Instant::now(),
            status_due: Instant::now(),
            active_at: Some(Instant::now()),
            is_stopping: None,
            has_corruption: false,
            roster,
        };
        // Publish now, so that a report is available as soon as the replica has started.
        runner.publish_recovery();
        runner
    }

    pub(super) fn run(mut self, background_thread: JoinHandle<Result<(), Fault>>) -> Result<(), Fault> {
        let configuration = self.node.configuration().clone();
        self.members_changed(&configuration);
        let result = self.serve().map_err(|fault| self.node.on_fatal(fault));
        self.end(result, background_thread)
    }

    /// Closes the sessions and joins the other threads after the last turn.
    pub(super) fn end(
        mut self,
        result: Result<(), Fault>,
        background_thread: JoinHandle<Result<(), Fault>>,
    ) -> Result<(), Fault> {
        self.note_activity(Instant::now());
        if let Err(fault) = &result {
            // Tell the peers now, so that they need not time out while this thread waits for a checkpoint.
            self.end_sessions(&format!("it stops: {fault}"));
        }
        if result.is_ok() {
            // Closing the connections triggers an election immediately; the final checkpoint may take seconds.
            drop(self.transport);
        }
        self.shared.end(&result, &self.background);
        let (configuration, wants_restart) = (self.node.configuration().clone(), self.node.wants_restart());
        // A node that has failed is dropped now, with the callbacks of its requests, so that their clients need not
        // wait for background work.
        let node = result.map(|()| self.node);
        let background = background_thread
            .join()
            .unwrap_or_else(|_| Err(Fault::Bug("the background thread panicked on a broken invariant".into())));
        let log_preparation = self.log_preparation.take().map_or(Ok(()), LogPreparation::join);
        node.and_then(|mut node| background.map_err(|fault| node.on_fatal(fault)))
            .and(log_preparation)
            .and(self.watermark.join())
            .map_err(|fault| rebuild::after_fault(&self.shared.engine, &configuration, fault))?;
        if wants_restart { Err(Fault::StartAgain("a damaged segment needs a repair".into())) } else { Ok(()) }
    }

    fn serve(&mut self) -> Result<(), Fault> {
        while !self.is_done() {
            let was_unread = self.node.has_unread_wal();
            self.gather()?;
            self.turn()?;
            if was_unread {
                // Time spent scanning a long WAL does not count as a stall.
                self.next_tick = self.next_tick.max(Instant::now());
            }
        }
        self.leave_last_checkpoint()
    }

    /// Processes the input gathered so far.
    pub(super) fn turn(&mut self) -> Result<(), Fault> {
        self.cycle()?;
        self.publish();
        self.publish_recovery();
        if self.node.has_handed_over() {
            self.shared.leadership_transfer.finish();
        }
        Ok(())
    }

    /// Queues the final checkpoint of a graceful shutdown.
    ///
    /// # Errors
    /// No checkpoint is possible because the disk is full.
    pub(super) fn leave_last_checkpoint(&mut self) -> Result<(), Fault> {
        if self.shared.must_stop.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.node.record_decided()? {
            self.cycle()?;
        }
        self.node.seal_wal();
        self.write_wal()?;
        let cut = self.node.last_cut();
        let waits = cut.is_none() && self.node.is_full();
        if let Some(cut) = cut {
            self.background.push(BackgroundJob::LastCheckpoint(cut));
        }
        self.node.shut_down();
        self.send();
        self.shared.jobs.finish();
        let why = "the disk is full: accepted commands are waiting for space and are not in any checkpoint; free \
                   some space, and start again";
        if waits { Err(Fault::Refused(why.into())) } else { Ok(()) }
    }

    /// Returns whether the loop must end: another thread has failed, or a stop was requested and the pending requests
    /// are answered or out of time.
    pub(super) fn is_done(&self) -> bool {
        let timeout = || match self.shared.options.cluster {
            _ if self.node.lacks_disk_space() => STOP_TIMEOUT,
            None => Duration::MAX,
            Some(_) if self.node.can_commit() => STOP_TIMEOUT_WITH_QUORUM,
            Some(_) => STOP_TIMEOUT,
        };
        let is_late =
            |asked| self.node.outstanding() == 0 || self.shared.request_time().saturating_sub(asked) >= timeout();
        self.shared.must_stop.load(Ordering::Acquire) || self.is_stopping.is_some_and(is_late)
    }

    /// Returns whether the replica is standalone and has nothing in flight, so that ticks can be coalesced.
    pub(super) fn is_idle(&self) -> bool {
        self.shared.is_current.load(Ordering::Relaxed) && self.node.outstanding() == 0
    }

    /// Ends the lull, or postpones the next one.
    fn note_activity(&mut self, now: Instant) {
        if self.active_at.replace(now).is_none() {
            self.shared.lull.set(false);
            self.background.wake();
            self.shared.jobs.wake_up();
        }
    }

    /// Returns how long the loop may sleep if no event arrives.
    pub(super) fn timeout(&self) -> Duration {
        let has_work = self.node.has_work() || !self.shared.jobs.is_empty() || self.wal_writers.has_completion();
        if has_work || self.is_done() {
            return Duration::ZERO;
        }
        let ticks = if self.active_at.is_some() { IDLE_TICKS } else { LULL_TICKS };
        let next = if self.is_idle() { self.next_tick + (ticks - 1) * TICK } else { self.next_tick };
        next.saturating_duration_since(Instant::now()).min(self.node.pause().unwrap_or(Duration::MAX))
    }

    /// Waits for events and passes them to the node.
    fn gather(&mut self) -> Result<(), Fault> {
        let timeout = self.timeout();
        if let Some(covered) = self.transport.poll(timeout, &mut self.events).map_err(transport_fault)? {
            // The peers have had their heartbeats until then, so that time does not count as a stall.
            self.next_tick = self.next_tick.max(covered);
        }
        self.take_in()
    }

    /// Passes completed writes, transport events, queued jobs and elapsed ticks to the node.
    pub(super) fn take_in(&mut self) -> Result<(), Fault> {
        // Read the clock once: a pause between two reads would be hidden by the tick below.
        let now = Instant::now();
        // Handle a stall before the buffered messages, which may announce a new leader.
        let stalled = now.saturating_duration_since(self.next_tick);
        if stalled >= STALL_THRESHOLD && self.shared.options.cluster.is_some() {
            let seconds = stalled.as_secs_f64();
            tracing::warn!(seconds, "replica stalled: its disk was unresponsive or the process was paused");
            self.node.on_thread_stall();
            self.shared.expiry_guard.require_confirmation();
        }
        while let Some(completion) = self.wal_writers.take_completion(false) {
            self.written(completion)?;
        }
        self.shared.beat(self.node.is_request_clock_paused(), self.node.write_stall());
        let mut events = std::mem::take(&mut self.events);
        for event in events.drain(..) {
            self.event(event)?;
        }
        self.events = events;
        let is_idle = self.is_idle();
        let jobs = self.shared.jobs.take();
        if !jobs.is_empty() || !is_idle {
            self.note_activity(now);
        }
        for job in jobs {
            self.job(job)?;
        }
        if now >= self.next_tick {
            let missed = (now - self.next_tick).as_millis() / TICK.as_millis();
            let ticks = if is_idle { 1 + missed.min(u128::from(LULL_TICKS) - 1) as u32 } else { 1 };
            (0..ticks).try_for_each(|_| self.node.tick())?;
            *self.shared.incidents.lock() = self.node.incidents();
            // Ticks missed because of a slow disk or a busy CPU are skipped.
            self.next_tick = (self.next_tick + ticks * TICK).max(now);
            if self.background.wants_checkpoint() {
                self.node.free_space();
            }
            // End the sessions if the disk is full, and tell the node about transfers on slow links.
            self.disconnect_if_stalled();
            self.poll_links();
            self.tick_roster();
            // Tell peers that wait to rebuild whether they can rely on this replica. Rebuild it if that frees space.
            self.publish_reliability()?;
            self.rebuild_if_stuck()?;
        }
        self.shared.clock.follow(self.node.time_source());
        Ok(())
    }

    fn event(&mut self, event: TransportEvent) -> Result<(), Fault> {
        match event {
            TransportEvent::Connected { peer, session, incarnation, version } => {
                tracing::info!(%peer, %version, "connected");
                self.sessions.insert(peer, (session, version));
                self.node.connected(peer, session, incarnation, version);
                self.node.advertise_to(peer);
            }
            TransportEvent::Disconnected { peer, session } => {
                tracing::info!(%peer, "disconnected");
                self.sessions.remove(&peer);
                self.node.disconnected(peer, session);
                // Clients of a dead leader are about to ask for another replica.
                self.status_due = Instant::now();
            }
            TransportEvent::Received { peer, channel: Channel::Heartbeat, body, .. } => {
                if let Some((_, version)) = self.sessions.get(&peer) {
                    self.node.heartbeat_received(peer, &body, *version);
                }
            }
            TransportEvent::Received { peer, session, body, .. } => self.node.received(peer, session, &body)?,
            TransportEvent::Discovered { peer, blob, .. } => self.discovered(peer, &blob)?,
            TransportEvent::Warning { text, .. } => tracing::warn!("{text}"),
        }
        Ok(())
    }

    fn job(&mut self, job: Job) -> Result<(), Fault> {
        match job {
            Job::Batch(..) | Job::Calls(..) | Job::FinalizeUpgrade(_) if self.is_stopping.is_some() => job.refuse(),
            Job::Calls(owner, calls, caller, reply) => self.node.submit_calls(owner, calls, caller, reply),
            Job::Batch(batch, reply) => {
                let proxy = u16::try_from(batch.proxy).expect("a server has few proxies");
                self.node.submit(proxy, *batch, reply);
            }
            Job::Current(batch) => self.node.when_current(batch),
            Job::Pin(pinning, reply) => {
                reply(self.shared.engine.store().pin_for(pinning, self.node.executed(), self.node.time_ms()))
            }
            // The next search finds the same keys again.
            Job::Sweep(_) | Job::Reap(..) if !self.shared.admission.allows_cleanup() => {}
            Job::Sweep(sweeps) => self.node.sweep(sweeps),
            Job::Reap(commands, reply) => self.node.propose_cleanup(commands, Some(reply)),
            Job::Damaged(fault) => self.node.on_corruption(fault),
            Job::Verified => {
                self.node.on_verified()?;
                self.shared.alarms.update(Alarm::Corruption, self.node.corruption());
            }
            Job::Checkpoint(reply) => self.node.checkpoint(reply),
            Job::TakePoint(reply) => self.node.take_point(reply),
            Job::NotePoint(note, reply) => self.node.note_point(*note, reply),
            Job::CheckpointDone(info) => self.node.checkpoint_done(info.as_ref()),
            Job::IncomingChecked(checked) => self.node.incoming_checked(checked)?,
            Job::ChangeMembers(change, reply) => self.change_members(change, reply),
            Job::FinalizeUpgrade(reply) => self.node.finalize_upgrade(reply),
            Job::Note(peer, bytes) => self.node.send_note(peer, bytes),
            Job::BeginShutdown => self.node.begin_shutdown(),
            Job::Stop if self.is_stopping.is_some() => {}
            Job::Stop => {
                self.is_stopping = Some(self.shared.request_time());
                self.node.close_calls();
                self.shared.statistics.is_serving.store(false, Ordering::Relaxed);
                self.shared.jobs.close();
            }
        }
        Ok(())
    }

    /// Runs the steps of one cycle. After each, it publishes the progress and then performs the outputs, if needed.
    fn cycle(&mut self) -> Result<(), Fault> {
        let mut next = Some(Step::Begin);
        while let Some(step) = next {
            if step == Step::Write {
                self.write_wal()?;
            }
            self.transport.begin_step(None, || self.node.heartbeat_reply());
            let link_capacity =
                |peer| DONATION_BACKLOG.saturating_sub(self.transport.lock().backlog(peer, Channel::Payload));
            next = self.node.run(step, &link_capacity)?;
            if step == Step::End || step == Step::AnswerDecided && self.node.has_outputs() {
                self.publish_progress();
                self.shared.notices.collect(&mut self.node);
            }
            if matches!(step, Step::Begin | Step::End) || self.node.has_outputs() {
                self.send();
            }
        }
        let next_wal_file = self.node.next_wal_file().get();
        if self.shared.next_wal_file.swap(next_wal_file, Ordering::AcqRel) != next_wal_file {
            self.log_preparation.iter().for_each(LogPreparation::wake);
        }
        Ok(())
    }

    /// Starts the WAL writes that are due. Blocks for one that this thread performs, and while the node must wait.
    fn write_wal(&mut self) -> Result<(), Fault> {
        loop {
            let own = match self.node.take_write()? {
                Some(write) => match self.wal_writers.delegate(write, self.may_write) {
                    None => continue,
                    own => own,
                },
                None if self.node.must_await_write() => None,
                None => return Ok(()),
            };
            self.transport.begin_step(Some(self.node.unwritten_bytes()), || self.node.heartbeat_reply());
            let completion = match own {
                Some(write) => self.wal_writers.perform(write),
                None => self.wal_writers.take_completion(true).expect("the node waits only for a write in flight"),
            };
            self.written(completion)?;
        }
    }

    fn written(&mut self, (write, duration): Completion) -> Result<(), Fault> {
        if write.summary().has_records {
            self.shared.statistics.wal_syncs.record(duration, 1);
        }
        self.node.on_written(write, duration)
    }

    /// Performs all outputs of the node: messages, replies to clients, and work for other threads.
    fn send(&mut self) {
        if let Some(resources) = self.shared.admission.take_report() {
            self.node.report_resources(resources);
        }
        for output in self.node.take_outputs() {
            match output {
                Output::Send { peer, session, channel, head, body } => {
                    self.send_one(peer, session, channel, &head, &body);
                }
                Output::Heartbeat { peer, heartbeat } => {
                    if let Some((session, version)) = self.sessions.get(&peer) {
                        let bytes = heartbeat.encode(*version);
                        // A late heartbeat is useless, so a failed send is not retried.
                        let _ = self.transport.lock().send(peer, *session, Channel::Heartbeat, &bytes, &Bytes::new());
                    }
                }
                Output::RestartSession { peer, session, reason } => {
                    self.transport.lock().abort_session(peer, session, reason)
                }
                Output::RefusePeer { peer, known } => {
                    let text = format!(
                        "rejected replica {peer}: stale data directory (current incarnation is {known}); start it \
                         with an empty data directory"
                    );
                    if self.refused.insert(peer, known) != Some(known) {
                        tracing::error!("{text}");
                    }
                    if let Some((session, _)) = self.sessions.get(&peer) {
                        self.transport.lock().refuse_peer(peer, *session, text);
                    }
                }
                Output::Forgot { peer } => tracing::error!(
                    "replica {peer} has lost data that it reported as durable: its data directory was rolled back to \
                     an older copy, or its disk loses synced writes; start it with an empty directory on a reliable \
                     disk"
                ),
                Output::RolledBack { peer } => tracing::error!(
                    "refused replica {peer}: its data directory is an older copy, and lacks a start that this replica \
                     has seen. It does not vote, and rebuilds itself once a quorum of the other replicas is ready"
                ),
                Output::Diverged { peer, instance } => tracing::error!(
                    "the log of replica {peer} differs from this replica's at instance {instance}: a data \
                     directory was probably rolled back to an older copy. The two do not work together; the one that differs from a \
                     majority will stop"
                ),
                Output::Note(peer, bytes) => self.shared.notices.send(Notice::Note(peer, bytes)),
                Output::Answer(reply, outcome) => {
                    if outcome.is_ok() {
                        self.watch.answered();
                    }
                    reply(outcome);
                }
                Output::AnswerCalls(reply, outcomes) => {
                    if outcomes.iter().any(Result::is_ok) {
                        self.watch.answered();
                    }
                    reply(outcomes);
                }
                Output::Resources(peer, resources) => self.shared.admission.on_report(peer, resources),
                Output::RunRound(mut round) => {
                    round.set_admission(&self.shared.admission);
                    self.shared.script_threads.run(round);
                }
                Output::ReleaseReads(callback, ready_reads, result) => {
                    if result.is_ok() && ready_reads != ReadyReads::Some(Vec::new()) {
                        self.watch.answered();
                    }
                    callback(ready_reads, result);
                }
                Output::Checkpoint { cut, replies, turn } => {
                    self.background.push(BackgroundJob::Checkpoint { cut: *cut, replies, turn });
                }
                Output::CheckIncoming(incoming) => self.background.push(BackgroundJob::CheckIncoming(incoming)),
                Output::RemoveIncoming(checked) => self.background.push(BackgroundJob::RemoveIncoming(checked)),
                Output::LeadershipChanged(leadership) => {
                    if self.roster.is_some() {
                        tracing::info!(%leadership, "leader changed");
                        let is_elected = matches!(leadership, Leadership::Leads | Leadership::Follows(_));
                        self.shared.statistics.leader_changes.fetch_add(u64::from(is_elected), Ordering::Relaxed);
                    }
                    *self.shared.cluster_status.lock() = PublishedStatus::now(self.node.status());
                }
                Output::MembersChanged(configuration) => {
                    self.members_changed(&configuration);
                    *self.shared.cluster_status.lock() = PublishedStatus::now(self.node.status());
                }
                Output::AnswerChange(reply, result) => {
                    // Publish first: the client may query the membership as soon as it has the reply.
                    *self.shared.cluster_status.lock() = PublishedStatus::now(self.node.status());
                    reply(result);
                }
            }
        }
        let mut transport = self.transport.lock();
        let engine = &self.shared.engine;
        transport.set_versions(WireVersions::between(engine.decided_version(), engine.supported_version()));
        transport.flush();
    }

    /// Publishes the progress that readers and statistics must see before any reply is sent.
    fn publish_progress(&self) {
        let shared = &self.shared;
        shared.time_ms.store(self.node.read_time_ms(), Ordering::Release);
        if let Some(settled_ms) = self.node.settled_time_ms() {
            shared.settled_ms.store(settled_ms, Ordering::Release);
        }
        shared.expiry_guard.publish(self.node.ordered_time());
        shared.awaits_long_script.store(self.node.awaits_long_script(), Ordering::Relaxed);
        shared.leads.store(self.node.leads(), Ordering::Relaxed);
        shared.admission.set_executed(self.node.settled());
        let statistics = &shared.statistics;
        statistics.instance.store(self.node.settled().get(), Ordering::Relaxed);
        let (commands, batches, writes) = self.node.counts();
        statistics.commands.store(commands, Ordering::Relaxed);
        statistics.new_commands.store(self.node.new_commands(), Ordering::Relaxed);
        statistics.batches.store(batches, Ordering::Relaxed);
        statistics.cycles.store(writes, Ordering::Relaxed);
        statistics.parallel_batches.store(self.node.parallel_batches(), Ordering::Relaxed);
        statistics.checkpoint_stall_us.store(self.node.checkpoint_stall().as_micros() as u64, Ordering::Relaxed);
        let early = self.node.out_of_order_counts();
        statistics.parked_reads.store(early.parked_reads, Ordering::Relaxed);
        statistics.parked_batches.store(early.parked_batches, Ordering::Relaxed);
        statistics.out_of_order_reads.store(early.reads, Ordering::Relaxed);
        statistics.out_of_order_commands.store(early.commands, Ordering::Relaxed);
        let longest_ms = early.longest_wait.saturating_mul(TICK.as_millis() as u64);
        statistics.longest_wait_ms.store(longest_ms, Ordering::Relaxed);
        statistics.flow_control_ms.store(self.node.flow_control_ticks() * TICK.as_millis() as u64, Ordering::Relaxed);
        statistics.cluster_debt.store(self.node.cluster_debt().into(), Ordering::Relaxed);
        shared.is_stalled.store(self.node.is_full(), Ordering::Relaxed);
        shared.lacks_disk_space.store(self.node.lacks_disk_space(), Ordering::Relaxed);
        if shared.options.cluster.is_none() && !shared.is_current.load(Ordering::Relaxed) {
            shared.is_current.store(self.node.is_current_standalone(), Ordering::Release);
        }
    }

    /// Publishes the recovery report if it has changed.
    fn publish_recovery(&mut self) {
        if let Some(report) = self.watch.look(&mut self.node) {
            *self.shared.recovery.lock() = Some(report);
        }
    }

    /// Checks the health and publishes the status, once in every `STATUS_STEP`.
    fn publish(&mut self) {
        let now = Instant::now();
        if now >= self.status_due {
            self.status_due = now + STATUS_STEP;
            health::check(&self.shared, &mut self.node, &mut self.has_corruption);
            if self.node.wants_restart() {
                self.shared.leadership_transfer.request();
            }
            let (statistics, is_running) = (&self.shared.statistics, self.is_stopping.is_none());
            statistics.is_serving.store(is_running && self.node.is_serving(), Ordering::Relaxed);
            statistics.is_ready.store(is_running && self.node.is_ready(), Ordering::Relaxed);
            let status = self.node.status();
            self.shared.admission.set_members(status.presence(), !status.is_recovering());
            self.node.set_yields_for_space(self.shared.admission.is_yielding());
            *self.shared.cluster_status.lock() = PublishedStatus::now(status);
            if !self.is_idle() || self.shared.alarms.active().iter().next().is_some() {
                self.note_activity(now);
            } else if self.active_at.take_if(|at| now >= *at + lull::DELAY).is_some() {
                self.shared.lull.set(true);
            }
        }
    }
}
