//! Checkpoints: markers in the replicated log, and the cuts taken at them.
//!
//! ```text
//! leader: enough work done, or time up --> marker --> every replica cuts there --> background checkpoint
//!                                                            '--> digest, to be compared (`digests.rs`)
//! ```
//!
//! Some cuts are local to one replica: those that persist a hand-off, those that free disk space, and [`early`]
//! ones that bound the replay for a hot key.
//!
//! A checkpoint allows the WAL before it to be trimmed, as far as Paxos permits. Its manifest holds the consensus state
//! at the cut ([`OrderingMetadata`](crate::cluster::metadata::OrderingMetadata)).
//!
//! An *ordering frame* is a WAL record with headers. The retained ones must fit in one *sync*, the message that brings
//! a follower's log up to date. A *marker* is a log entry at which every replica takes a cut. `tick` or `request`
//! proposes one, `marker_passed` takes the cut, and `done` handles the end of its checkpoint.

pub(crate) mod digests;
mod early;

use crate::batch::{LocalBatch, Refusal};
use crate::core::Core;
use crate::core::context::Context;
use crate::core::context::output::{CheckpointReply, Output};
use crate::core::execution::Execution;
use crate::core::options::max_sync_len;
use crate::core::ordering::Ordering;
use crate::core::ordering::proposals::{OWN_PROXY, ProposalGate};
use crate::core::peers::message::StateDigest;
use crate::paxos::Event;
use crate::types::deduplication::IdWindow;
use crate::types::header::{BatchId, Content, Header};
use bytes::Bytes;
use digests::StateDigests;
use early::LastCut;
use skink_engine::directory::manifest::Manifest;
use skink_engine::engine::{CheckpointInfo, Cut};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use std::collections::BTreeMap;
use std::time::Duration;

/// Thresholds on the bytes of ordering frames, in eighths of the maximum sync size. A checkpoint is due at `FRAMES_DUE`
/// since the last cut. The leader stops proposing at `FRAMES_FULL` since the last cut, or at `FRAMES_UNSAVED` since the
/// last durable cut. One more eighth is reserved for entries kept below that cut, and one for entries in flight.
const FRAMES_DUE: u64 = 1;
const FRAMES_FULL: u64 = 4;
const FRAMES_UNSAVED: u64 = 6;
/// The parts of a checkpoint interval. Dirty trees are written back during the last one.
const EIGHTHS: u64 = 8;
/// The bytes of work that a batch counts for at least. It must be located and scheduled at startup, however small.
const BATCH_WORK: u64 = 2 << 10;
/// Intervals between two checkpoints while a member is catching up, because a checkpoint trims the log that it needs.
const INTERVALS_DEFERRED: u64 = 2;
const _: () = assert!(INTERVALS_DEFERRED * FRAMES_DUE < FRAMES_FULL, "a postponed checkpoint must not block clients");
/// Ticks for which a follower that needs disk space waits for a marker. The leader has the same state, and needs the
/// space at about the same time.
const MARKER_WAIT_TICKS: u64 = 100;
/// Entries below a checkpoint that are freed per tick (about 0.1 ms). Freeing tens of thousands at once would stall all
/// clients for 10 ms.
const FREED_PER_TICK: usize = 256;

/// How far a replica had got when a checkpoint interval began.
#[derive(Debug, Clone, Copy)]
struct IntervalStart {
    tick: u64,
    instance: Instance,
    log_position: LogPosition,
    /// [`Store::written_bytes`](skink_engine::engine::Store::written_bytes).
    written: u64,
}

impl IntervalStart {
    /// Returns the work that a restart would have to repeat, in bytes. The WAL alone understates it, because payloads
    /// are compressed and a short command can rewrite a long value.
    fn work_since(&self, core: &Core) -> u64 {
        let batches = core.executed().get().saturating_sub(self.instance.get());
        let (logged, written) =
            (core.ordering.wal.end().since(self.log_position), core.cx.engine.store().written_bytes());
        logged.max(written - self.written).max(batches.saturating_mul(BATCH_WORK))
    }
}

/// The state of checkpointing.
pub(crate) struct Checkpoints {
    /// This replica's markers in flight: whether each is for a restore point, and the callers that wait for it.
    markers: BTreeMap<BatchId, (bool, Vec<CheckpointReply>)>,
    /// Callers that wait for the next marker.
    wanted: Vec<CheckpointReply>,
    /// Whether any of those wants a restore point.
    wants_point: bool,
    /// Ticks for which callers have waited while no quorum was reachable or execution was blocked.
    unreached: u64,
    /// Cuts that are being made durable.
    in_flight: usize,
    /// Bytes of ordering frames that the cuts in flight will allow to be trimmed.
    cut_frame_bytes: u64,
    /// Whether the last finished checkpoint failed.
    has_failed: bool,
    last: LastCut,
    /// The last cut that the peers are believed to have taken too. Later state has not been compared (S3).
    last_of_all: Instance,
    /// The next marker is due by the time and work since this point. Any cut but `cut_between_markers` resets it.
    interval: IntervalStart,
    /// Whether this run has taken a cut.
    has_cut: bool,
    /// The first tick since the last cut at which a checkpoint was needed to free space.
    space_wanted: Option<u64>,
    /// See [`Checkpoints::stall`].
    stall: Duration,
    /// The instance that a checkpoint must reach before everything decided is durable here. State that was received by
    /// hand-off is in neither the WAL nor the previous checkpoint.
    received: Instance,
    /// The tick at which the received state is due to be made durable.
    save_due: Option<u64>,
    /// The corruption that has prevented a cut. It must stop the replica.
    fault: Option<Fault>,
    pub(crate) digests: StateDigests,
}

fn digest_of(cut: &Cut) -> StateDigest {
    StateDigest { instance: cut.instance, digest: cut.digest() }
}

impl Checkpoints {
    /// Continues after the checkpoint that was loaded at startup.
    pub(crate) fn new(manifest: &Manifest) -> Checkpoints {
        Checkpoints {
            markers: BTreeMap::new(),
            wanted: Vec::new(),
            wants_point: false,
            unreached: 0,
            in_flight: 0,
            cut_frame_bytes: 0,
            has_failed: false,
            last: LastCut { instance: manifest.instance, tick: 0, segments: manifest.segments.clone() },
            last_of_all: manifest.instance,
            interval: IntervalStart {
                tick: 0,
                instance: manifest.instance,
                log_position: manifest.log_position,
                written: 0,
            },
            has_cut: false,
            space_wanted: None,
            stall: Duration::ZERO,
            received: Instance::ZERO,
            save_due: None,
            fault: None,
            digests: StateDigests::at(manifest),
        }
    }

    pub(crate) fn is_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Returns the fault of a cut that could not be taken, if there was one.
    pub(crate) fn check(&mut self) -> Result<(), Fault> {
        self.fault.take().map_or(Ok(()), Err)
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.is_in_flight() || !self.wanted.is_empty() || !self.markers.is_empty()
    }

    /// Fails all waiting callers with `why`, and forgets the markers in flight.
    pub(crate) fn refuse(&mut self, why: &str) {
        self.fail_waiters(why);
        self.markers.clear();
    }

    /// Fails all waiting callers with `why`.
    fn fail_waiters(&mut self, why: &str) {
        self.wants_point = false;
        let waiting = self.markers.values_mut().map(|(_, replies)| replies).chain([&mut self.wanted]);
        for reply in waiting.flat_map(std::mem::take) {
            reply(Err(Refusal::Unavailable(why.into())));
        }
    }

    // ---- markers ----

    /// Requests a checkpoint on all replicas, which may be a restore point. `reply` is called once the local one is
    /// durable, or on failure.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        execution: &Execution,
        gate: ProposalGate,
        is_point: bool,
        reply: CheckpointReply,
    ) {
        match ordering.refusal(&cx.peers) {
            Some(refusal) => reply(Err(refusal)),
            None => self.wait_for_next(is_point, vec![reply]),
        }
        cx.wake();
        self.propose_marker(cx, ordering, execution, gate);
    }

    fn wait_for_next(&mut self, is_point: bool, replies: Vec<CheckpointReply>) {
        self.wants_point |= is_point && !replies.is_empty();
        self.wanted.extend(replies);
    }

    /// Starts a checkpoint if one is due. At the end of an interval, the leader proposes a marker, and a follower cuts
    /// only if its last checkpoint has failed. Any replica cuts locally if its log is too long, or for a hot key.
    pub(crate) fn tick(&mut self, core: &mut Core, gate: ProposalGate) {
        self.refuse_unreached(core);
        let begun = core.cx.elapsed();
        if core.ordering.paxos.free_dropped(FREED_PER_TICK) {
            self.note_stall(&core.cx, begun);
        }
        if self.has_long_log(core) && self.may_cut_locally(core) {
            // Nothing, not even a marker, can be ordered until there is another cut.
            return self.cut_locally(core);
        }
        let last = if core.paxos().is_standalone() { self.last.instance } else { self.last_of_all };
        let has_news = core.executed() > last || self.has_failed && !self.is_in_flight();
        let intervals = if core.statuses().is_any_catching_up(core.configuration()) { INTERVALS_DEFERRED } else { 1 };
        let is_due = has_news && self.is_interval_over(core, EIGHTHS * intervals) && !core.is_full();
        // A follower expects the leader's marker at about the time at which it would propose one itself.
        let is_near = has_news && self.is_interval_over(core, (EIGHTHS - 1) * intervals);
        if is_near {
            self.prepare_cut(core);
        }
        if core.ordering.leads() && is_due && self.wanted.is_empty() && self.markers.is_empty() {
            // A caller that ignores the result makes `propose_marker` below propose one.
            self.wanted.push(Box::new(|_| ()));
        } else if !core.ordering.leads() && is_due && self.has_failed {
            // The leader's checkpoint succeeded, so it may not propose another marker for a long time.
            if self.may_write_local_checkpoint(core) {
                self.cut_locally(core);
            }
        } else if !self.is_wanted()
            && self.last.is_next_due(core)
            && !core.cx.engine.disk_space().is_disk_full()
            && self.prepare_cut(core)
        {
            self.cut_between_markers(core);
        }
        self.propose_marker(&mut core.cx, &mut core.ordering, &core.execution, gate);
    }

    /// Writes back some of the dirty trees, which would delay the next cut, and returns whether little is left.
    fn prepare_cut(&mut self, core: &Core) -> bool {
        core.cx.engine.store().prepare_cut().map_err(|fault| self.fault = Some(fault)).unwrap_or(false)
    }

    /// Times out the callers of a marker that cannot be ordered or executed.
    fn refuse_unreached(&mut self, core: &Core) {
        let waits = !self.wanted.is_empty() || !self.markers.is_empty();
        // Either this replica is the obstacle, because it has no quorum or no disk space, or a peer's full disk is.
        let is_apart = waits && (!core.ordering.can_commit(&core.cx.peers) || core.is_full());
        let full_peer = (!self.markers.is_empty())
            .then(|| core.statuses().full_disk_in_majority(core.cx.id, core.configuration()))
            .flatten();
        self.unreached = if is_apart || full_peer.is_some() { self.unreached + 1 } else { 0 };
        if self.unreached < core.cx.options.request_ticks() {
            return;
        }
        let ms = core.cx.options.request_timeout.as_millis();
        match full_peer.filter(|_| !is_apart) {
            // Keep the marker in flight. Otherwise each request would add another for as long as that disk is full.
            Some(why) => {
                self.fail_waiters(&format!("{why}: no checkpoint was ordered within {ms} ms; free some space"))
            }
            None if core.is_full() => self.refuse(&format!(
                "this replica's disk is full, and no space was freed within {ms} ms; free some space"
            )),
            None => self.refuse(&format!("no majority of the replicas answered within {ms} ms; try again later")),
        }
    }

    /// Returns whether the time, work or header bytes since the last cut have reached so many eighths of the checkpoint
    /// threshold.
    fn is_interval_over(&self, core: &Core, eighths: u64) -> bool {
        let (options, wal) = (&core.cx.options, &core.ordering.wal);
        let scaled = |amount: u64| amount.saturating_mul(EIGHTHS) / eighths;
        scaled(core.cx.now.saturating_sub(self.interval.tick)) >= options.ticks(options.checkpoint_interval)
            || scaled(self.interval.work_since(core)) >= options.checkpoint_log_bytes
            || frames_reach(core, FRAMES_DUE, scaled(wal.frame_bytes()))
    }

    /// Returns whether the retained log is so long that nothing more may be proposed until the next checkpoint.
    pub(crate) fn has_long_log(&self, core: &Core) -> bool {
        let since_cut = core.ordering.wal.frame_bytes();
        let is_long = frames_reach(core, FRAMES_FULL, since_cut)
            || frames_reach(core, FRAMES_UNSAVED, self.cut_frame_bytes + since_cut);
        is_long && core.executed() > self.last.instance
    }

    /// Proposes a marker for the waiting callers, unless an earlier marker or checkpoint is unfinished.
    fn propose_marker(&mut self, cx: &mut Context, ordering: &mut Ordering, execution: &Execution, gate: ProposalGate) {
        let is_due = !self.wanted.is_empty() && !self.is_in_flight() && self.markers.is_empty();
        if !is_due || ordering.refusal(&cx.peers).is_some() || !execution.is_in_order() {
            return;
        }
        let content = if self.wants_point { Content::PointMarker } else { Content::CheckpointMarker };
        let batch = LocalBatch { proxy: 0, commands: Vec::new(), content, payload: Bytes::new() };
        if let Some(id) = ordering.submit(cx, gate, OWN_PROXY, batch, None) {
            self.markers.insert(id, (std::mem::take(&mut self.wants_point), std::mem::take(&mut self.wanted)));
        }
    }

    /// Handles an executed checkpoint marker by taking the cut.
    pub(crate) fn marker_passed(&mut self, core: &mut Core, instance: Instance, marker: &Header) {
        let (_, replies) = self.markers.remove(&marker.id).unwrap_or_default();
        let is_point = marker.content == Content::PointMarker;
        if !core.execution.is_in_order() {
            // R3: with commands executed out of order, the state is not that of this instance. Wait for the next
            // marker.
            tracing::info!(%instance, "checkpoint skipped: this replica is catching up");
            self.wait_for_next(is_point, replies);
        } else if instance >= core.configuration().start() {
            // An admin may want to read a point at any replica at once.
            let turn = if is_point { 0 } else { turn_after(core, &marker.id) };
            self.cut(core, replies, turn, is_point);
        } else {
            // Startup is replaying the rest of an old configuration. The next cut is at its stop sign.
            let refusal = Refusal::Unavailable("the membership has changed: try again".into());
            replies.into_iter().for_each(|reply| reply(Err(refusal.clone())));
        }
    }

    /// Moves the callers of markers that a received state has skipped to the next marker.
    pub(crate) fn requeue_skipped(&mut self, executed: &IdWindow) {
        for (_, (is_point, replies)) in
            Vec::from_iter(self.markers.extract_if(.., |marker, _| executed.is_over(marker)))
        {
            self.wait_for_next(is_point, replies);
        }
    }

    // ---- cuts ----

    /// Takes the cut that all replicas take at the instance just executed. `turn` replicas write it before this one.
    pub(crate) fn cut(&mut self, core: &mut Core, replies: Vec<CheckpointReply>, turn: u32, is_point: bool) {
        let Some(mut cut) = self.cut_here(core) else { return self.wait_for_next(is_point, replies) };
        (cut.is_shared, cut.is_point) = (!core.paxos().is_standalone(), is_point);
        self.last_of_all = cut.instance;
        self.digests.broadcast(&mut core.cx, digest_of(&cut));
        core.cx.emit(Output::Checkpoint { cut: Box::new(cut), replies, turn });
    }

    /// Returns whether to take a checkpoint that releases segment files which compaction has replaced. A checkpoint
    /// also trims the WAL, so it is postponed while a member may need the log, unless the disk is full. The files kept
    /// meanwhile are only those that the retained checkpoints refer to. Call every tick until the checkpoint is taken.
    pub(crate) fn should_free_space(&mut self, core: &Core) -> bool {
        // A member that is down returns by hand-off, if that is enabled, and then needs no log.
        let is_log_needed = match core.cx.options.recovery.uses_handoff() {
            true => core.statuses().is_any_catching_up(core.configuration()),
            false => !core.statuses().all_serve(core.cx.id, core.configuration()),
        };
        let is_due = !is_log_needed && !self.is_in_flight();
        let has_waited = is_due && core.cx.now >= *self.space_wanted.get_or_insert(core.cx.now) + MARKER_WAIT_TICKS;
        // The leader acts at once, and a follower first waits for the leader's marker. A disk that is short of space
        // waits for nothing.
        has_waited || is_due && core.ordering.leads() || core.cx.engine.disk_space().is_short()
    }

    /// Takes a checkpoint unless one is in progress. The leader requests a cluster-wide one, unless its disk is short
    /// of space: a marker may not fit in its WAL, or may wait behind a batch that needs the checkpoint.
    pub(crate) fn take_soon(&mut self, core: &mut Core, gate: ProposalGate) {
        if !core.ordering.leads() || core.cx.engine.disk_space().is_short() {
            self.cut_between_markers(core);
        } else if !self.is_wanted() {
            self.request(&mut core.cx, &mut core.ordering, &core.execution, gate, false, Box::new(|_| ()));
        }
    }

    /// Takes a local cut if possible, without delaying the next marker, which the peers need to trim their WALs.
    pub(crate) fn cut_between_markers(&mut self, core: &mut Core) {
        if self.may_cut_locally(core) {
            let interval = self.interval;
            self.cut_locally(core);
            self.interval = interval;
        }
    }

    /// Returns whether to take a local cut for a peer whose sync would be too long and that needs a newer checkpoint. A
    /// marker might need that peer's vote.
    pub(crate) fn should_cut_for_peer(&self, core: &Core, at_least: Instance) -> bool {
        let would_help = core.cx.engine.checkpoints().last_checkpoint() < at_least && at_least <= core.executed();
        would_help && self.may_write_local_checkpoint(core)
    }

    fn may_write_local_checkpoint(&self, core: &Core) -> bool {
        self.may_cut_locally(core) && !core.cx.engine.disk_space().is_disk_full()
    }

    fn may_cut_locally(&self, core: &Core) -> bool {
        let is_here = core.execution.is_in_order() && core.executed() >= core.configuration().start();
        is_here && !self.is_in_flight() && !core.ordering.has_unread_wal()
    }

    /// Takes a local cut at the last executed instance.
    pub(crate) fn cut_locally(&mut self, core: &mut Core) {
        let Some(cut) = self.cut_here(core) else { return };
        self.digests.note_local_digest(digest_of(&cut));
        core.cx.emit(Output::Checkpoint { cut: Box::new(cut), replies: Vec::new(), turn: 0 });
    }

    /// Returns whether a cut could not trim the WAL found at startup, because nothing has been written since. After one
    /// more frame, the next cut can.
    pub(crate) fn lacks_frame_for_cuts(&self, ordering: &Ordering) -> bool {
        self.has_cut && !ordering.wal.has_own_frame() && ordering.paxos.is_standalone()
    }

    /// Cuts at the last executed instance, and begins a new interval. Returns `None` after a
    /// [fault](Checkpoints::check).
    fn cut_here(&mut self, core: &mut Core) -> Option<Cut> {
        let (begun, instance) = (core.cx.elapsed(), core.executed());
        let log_position = core.ordering.cut(instance);
        self.in_flight += 1;
        (self.space_wanted, self.has_cut) = (None, true);
        self.cut_frame_bytes += core.ordering.wal.frame_bytes();
        let (tick, written) = (core.cx.now, core.cx.engine.store().written_bytes());
        self.interval = IntervalStart { tick, instance, log_position: core.ordering.wal.end(), written };
        core.execution.note_cut();
        core.ordering.wal.forget_frame_bytes();
        let (progress, metadata) = (core.execution.progress(), core.ordering_metadata().encode());
        let cut = core.cx.engine.checkpoints().cut(
            instance,
            progress.time_ms,
            log_position,
            progress.ids.to_manifest(),
            metadata,
        );
        let cut = cut.map_err(|fault| self.fault = Some(fault)).ok()?;
        self.last = LastCut { instance, tick, segments: cut.segments.clone() };
        self.stall = core.cx.elapsed().saturating_sub(begun);
        Some(cut)
    }

    /// Takes a final cut for a graceful shutdown, so that the next start has little to replay. Returns `None` if none
    /// is needed or the state is not in order, for example during a hand-off or a batch that waits for disk space. Logs
    /// a warning if the newest checkpoint lacks decided writes.
    pub(crate) fn last_cut(&mut self, core: &mut Core) -> Option<Cut> {
        let (instance, durable) = (core.executed(), core.cx.engine.checkpoints().last_checkpoint());
        // Compare with the last durable checkpoint, not the last cut, which may have failed or may still fail.
        let has_news = instance > durable || !self.has_saved_all(&core.cx);
        let is_needed = instance >= core.configuration().start() && has_news && core.execution.is_in_order();
        let checkpoint = if is_needed { instance } else { durable };
        let decided = instance.get() + core.lag();
        if checkpoint.get() < decided {
            tracing::warn!(
                %checkpoint,
                decided,
                "stopping before catching up, so the newest checkpoint lacks acknowledged writes; the next start \
                 recovers them, but a restore of that checkpoint would not (see skink restore --force-new-cluster)"
            );
        }
        let cut = is_needed.then(|| self.cut_here(core)).flatten();
        if let Err(fault) = self.check() {
            tracing::error!(%fault, "cannot take the final checkpoint; the next start replays the WAL");
        }
        cut
    }

    /// Handles a finished checkpoint. `info` is `None` if it failed.
    pub(crate) fn done(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        execution: &Execution,
        info: Option<&CheckpointInfo>,
    ) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.has_failed = info.is_none();
        if !self.is_in_flight() {
            self.cut_frame_bytes = 0;
        }
        if let Some(info) = info {
            let begun = cx.elapsed();
            ordering.paxos.handle(Event::CheckpointTaken { instance: info.instance });
            ordering.wal_trimmed(cx.engine.log_files());
            self.note_stall(cx, begun);
        }
        if !self.has_saved_all(cx) && execution.snapshot_index().is_none() {
            self.save_due.get_or_insert(cx.now + cx.options.handoff.cut_after);
        }
        cx.wake();
    }

    /// Returns the longest pause that the last checkpoint caused on the consensus thread, for taking the cut or
    /// trimming the log. Waits for a disk or a segment that the checkpoint keeps busy are not included.
    pub(crate) fn stall(&self) -> Duration {
        self.stall
    }

    fn note_stall(&mut self, cx: &Context, begun: Duration) {
        self.stall = self.stall.max(cx.elapsed().saturating_sub(begun));
    }

    // ---- state from other replicas ----

    /// Records that a hand-off is bringing the state at `instance`, which only a checkpoint makes durable.
    pub(crate) fn handoff_started(&mut self, instance: Instance) {
        self.received = instance;
    }

    /// Schedules a local cut, so that a restart need not repeat the hand-off.
    pub(crate) fn handoff_finished(&mut self, core: &Core) {
        self.requeue_skipped(&core.execution.progress().ids);
        // The replica is not ready until a repair is durable.
        let delay = if core.cx.engine.checkpoints().is_damaged() { 0 } else { core.cx.options.handoff.cut_after };
        self.save_due = Some(core.cx.now + delay);
    }

    /// Returns `true` once when the local cut that saves a hand-off is due and possible, unless a checkpoint has
    /// covered the received state meanwhile.
    pub(crate) fn take_save_due(&mut self, core: &Core) -> bool {
        self.may_cut_locally(core)
            && self.save_due.take_if(|due| core.cx.now >= *due).is_some()
            && !self.has_saved_all(&core.cx)
    }

    /// Makes the pending cut due now, because a peer needs a checkpoint that includes the received state.
    pub(crate) fn save_now(&mut self, now: u64) {
        self.save_due = self.save_due.map(|due| due.min(now));
    }

    /// Returns whether everything received by hand-off is in a checkpoint.
    pub(crate) fn has_saved_all(&self, cx: &Context) -> bool {
        cx.engine.checkpoints().last_checkpoint() >= self.received && !cx.engine.checkpoints().is_damaged()
    }

    /// Records that a checkpoint from another replica has replaced the state.
    pub(crate) fn installed(&mut self, manifest: &Manifest, log_position: LogPosition) {
        let instance = manifest.instance;
        self.last = LastCut { instance, tick: self.last.tick, segments: manifest.segments.clone() };
        self.last_of_all = instance;
        self.interval = IntervalStart { instance, log_position, ..self.interval };
        (self.received, self.save_due) = (Instance::ZERO, None);
    }
}

/// Returns whether `bytes` bytes of ordering frames reach `eighths` eighths of the maximum sync size.
fn frames_reach(core: &Core, eighths: u64, bytes: u64) -> bool {
    // A standalone replica has no follower to sync.
    !core.paxos().is_standalone() && bytes >= max_sync_len(core.cx.engine.format().log_file_len) / 8 * eighths
}

/// Returns how many replicas write this checkpoint before this one. The requester goes first, because a client may
/// be waiting there. So does the leader, because the next marker depends on it.
fn turn_after(core: &Core, marker: &BatchId) -> u32 {
    if core.ordering.leads() {
        return 0;
    }
    let members = core.configuration().members();
    let place = |replica| members.iter().position(|member| Some(*member) == replica).unwrap_or_default();
    ((place(Some(core.cx.id)) + members.len() - place(marker.replica())) % members.len()) as u32
}
