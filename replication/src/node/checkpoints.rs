//! Checkpoints: markers in the replicated log, and the cuts taken at them.
//!
//! ```text
//! leader: log size or interval reached --> marker --> every replica cuts there --> background checkpoint
//!                                                            '--> digest, to be compared (`digests.rs`)
//! ```
//!
//! Some cuts are local to one replica: those that persist a hand-off, and those that free disk space.
//!
//! A checkpoint allows the WAL before it to be trimmed, as far as Paxos permits. Its manifest holds the consensus state
//! at the cut ([`OrderingMetadata`](super::OrderingMetadata)).

use super::message::StateDigest;
use super::{Node, OWN_PROXY, Output};
use crate::batch::LocalBatch;
use crate::header::{BatchId, Content};
use crate::paxos::Event;
use crate::runtime::CheckpointReply;
use crate::transport::MAX_BODY_LEN;
use bytes::Bytes;
use skink_engine::engine::{CheckpointInfo, Cut};
use skink_engine::position::{Instance, LogPosition};
use std::collections::BTreeMap;
use std::time::Duration;

/// Thresholds on the bytes of ordering frames, in eighths of the maximum sync size. A checkpoint is due at `FRAMES_DUE`
/// since the last cut. The leader stops proposing at `FRAMES_FULL` since the last cut, or at `FRAMES_UNSAVED` since the
/// last durable cut. One more eighth is reserved for entries kept below that cut, and one for entries in flight.
const FRAMES_DUE: u64 = 1;
const FRAMES_FULL: u64 = 4;
const FRAMES_UNSAVED: u64 = 6;

/// Intervals between two checkpoints while a member is catching up, because a checkpoint trims the log that it needs.
/// The stricter replay throttle applies only during the first interval.
const INTERVALS_DEFERRED: u64 = 2;
const _: () = assert!(INTERVALS_DEFERRED * FRAMES_DUE < FRAMES_FULL, "a postponed checkpoint must not block clients");

/// Ticks for which a follower that needs disk space waits for a marker. The leader has the same state, and needs the
/// space at about the same time.
const MARKER_TIMEOUT: u64 = 100;

/// Entries below a checkpoint that are freed per tick (about 0.1 ms). Freeing tens of thousands at once would stall all
/// clients for 10 ms.
const FREED_IN_A_TICK: usize = 256;

/// Returns the maximum bytes of headers in a sync to a follower that lacks the whole retained log. They may arrive as
/// one message, and become one frame in one file of its WAL (rule 1).
pub(crate) fn max_sync_len(log_file_len: u64) -> u64 {
    log_file_len.min(MAX_BODY_LEN as u64)
}

/// The state of checkpointing.
pub(super) struct Checkpoints {
    /// This replica's markers in flight, with the callers that wait for them.
    markers: BTreeMap<BatchId, Vec<CheckpointReply>>,
    /// Callers that wait for the next marker.
    wanted: Vec<CheckpointReply>,
    /// Ticks for which callers have waited while no quorum was reachable or execution was blocked.
    unreached: u64,
    /// Cuts that are being made durable.
    in_flight: usize,
    /// Bytes of ordering frames that those cuts will allow to be trimmed.
    cut_frame_bytes: u64,
    /// Whether the last finished checkpoint failed.
    has_failed: bool,
    /// The last cut.
    last: Instance,
    /// The last cut that the peers are believed to have taken too. Later state has not been compared (S3).
    last_of_all: Instance,
    log_position: LogPosition,
    /// Tick of the last cut.
    taken: u64,
    /// Whether this run has taken a cut.
    has_cut: bool,
    /// The first tick since the last cut at which a checkpoint was needed to free space.
    space_wanted: Option<u64>,
    /// See [`Node::checkpoint_stall`].
    stall: Duration,
}

impl Checkpoints {
    pub(super) fn new(last: Instance, log_position: LogPosition) -> Checkpoints {
        Checkpoints {
            markers: BTreeMap::new(),
            wanted: Vec::new(),
            unreached: 0,
            in_flight: 0,
            cut_frame_bytes: 0,
            has_failed: false,
            last,
            last_of_all: last,
            log_position,
            taken: 0,
            has_cut: false,
            space_wanted: None,
            stall: Duration::ZERO,
        }
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.is_in_flight() || !self.wanted.is_empty() || !self.markers.is_empty()
    }

    /// Records that a checkpoint from another replica has replaced the state.
    pub(super) fn installed(&mut self, instance: Instance, log_position: LogPosition) {
        (self.last, self.last_of_all, self.log_position) = (instance, instance, log_position);
    }

    /// Moves the callers of markers that an installed state has skipped to the next marker.
    pub(super) fn want_again(&mut self, is_over: impl Fn(&BatchId) -> bool) {
        let over = self.markers.extract_if(.., |marker, _| is_over(marker));
        self.wanted.extend(over.flat_map(|(_, waiting)| waiting));
    }

    /// Fails all waiting callers with `why`, and forgets the markers in flight.
    pub(super) fn refuse(&mut self, why: &str) {
        self.fail_waiters(why);
        self.markers.clear();
    }

    /// Fails all waiting callers with `why`.
    fn fail_waiters(&mut self, why: &str) {
        for reply in self.markers.values_mut().chain([&mut self.wanted]).flat_map(std::mem::take) {
            reply(Err(why.into()));
        }
    }
}

fn digest_of(cut: &Cut) -> StateDigest {
    let digest = cut.segments.iter().fold(0_u64, |sum, segment| sum.wrapping_add(segment.totals.digest));
    StateDigest { instance: cut.instance, digest }
}

impl Node {
    /// Requests a checkpoint on all replicas. `reply` is called once the local one is durable, or on failure.
    pub fn checkpoint(&mut self, reply: CheckpointReply) {
        match self.refusal() {
            Some(refusal) => reply(Err(refusal.to_string())),
            None => self.checkpoints.wanted.push(reply),
        }
        self.needs_poll = true;
        self.propose_marker();
    }

    /// Times out the callers of a marker that cannot be ordered or executed.
    fn refuse_unreached(&mut self) {
        let waits = !self.checkpoints.wanted.is_empty() || !self.checkpoints.markers.is_empty();
        let is_apart = waits && (self.is_looking() || self.is_full());
        let blocking_reason = (!self.checkpoints.markers.is_empty()).then(|| self.full_disk_in_majority()).flatten();
        let state = &mut self.checkpoints;
        state.unreached = if is_apart || blocking_reason.is_some() { state.unreached + 1 } else { 0 };
        if state.unreached < self.options.ticks(self.options.request_timeout) {
            return;
        }
        let ms = self.options.request_timeout.as_millis();
        match blocking_reason.filter(|_| !is_apart) {
            // Keep the marker in flight. Otherwise each request would add another for as long as that disk is full.
            Some(why) => self
                .checkpoints
                .fail_waiters(&format!("{why}: no checkpoint was ordered within {ms} ms; free some space")),
            None if self.is_full() => self
                .checkpoints
                .refuse(&format!("this replica's disk is full, and still was after {ms} ms; free some space")),
            None => self
                .checkpoints
                .refuse(&format!("no majority of the replicas answered within {ms} ms; try again later")),
        }
    }

    pub(super) fn tick_checkpoints(&mut self) {
        self.refuse_unreached();
        let begun = self.elapsed();
        if self.protocol.free_dropped(FREED_IN_A_TICK) {
            self.note_stall(begun);
        }
        if self.is_interval_over(1) {
            self.recovery_throttle.hurry();
        }
        let state = &self.checkpoints;
        let last = if self.protocol.is_standalone() { state.last } else { state.last_of_all };
        let has_news = self.executed() > last || state.has_failed && !state.is_in_flight();
        if self.has_long_log() && self.may_cut_standalone() {
            // Nothing, not even a marker, can be ordered until there is another cut.
            return self.cut_standalone();
        }
        let state = &self.checkpoints;
        let intervals = if self.statuses.is_any_catching_up(self.configuration()) { INTERVALS_DEFERRED } else { 1 };
        let is_due = has_news && self.is_interval_over(intervals) && !self.is_full();
        if self.leads() && is_due && state.wanted.is_empty() && state.markers.is_empty() {
            self.checkpoints.wanted.push(Box::new(|_| ()));
        } else if !self.leads() && is_due && state.has_failed {
            // The leader's checkpoint succeeded, so it may not propose another marker for a long time.
            self.cut_if_possible();
        }
        self.propose_marker();
    }

    /// Returns whether the time, WAL bytes or header bytes since the last cut have reached `times` times the checkpoint
    /// threshold.
    fn is_interval_over(&self, times: u64) -> bool {
        let (state, options) = (&self.checkpoints, &self.options);
        self.now.saturating_sub(state.taken) / times >= options.ticks(options.checkpoint_interval)
            || self.log.end().since(state.log_position) / times >= options.checkpoint_log_bytes
            || self.frames_reach(times * FRAMES_DUE, self.log.frame_bytes())
    }

    fn frames_reach(&self, eighths: u64, bytes: u64) -> bool {
        // A standalone replica has no follower to sync.
        !self.protocol.is_standalone() && bytes >= max_sync_len(self.engine.format().log_file_len) / 8 * eighths
    }

    /// Returns whether the retained log is so long that nothing more may be proposed until the next checkpoint.
    pub(super) fn has_long_log(&self) -> bool {
        let since_cut = self.log.frame_bytes();
        let is_long = self.frames_reach(FRAMES_FULL, since_cut)
            || self.frames_reach(FRAMES_UNSAVED, self.checkpoints.cut_frame_bytes + since_cut);
        is_long && self.executed() > self.checkpoints.last
    }

    fn propose_marker(&mut self) {
        let state = &self.checkpoints;
        if state.wanted.is_empty() || state.is_in_flight() || !state.markers.is_empty() || self.refusal().is_some() {
            return;
        }
        if !self.execution.is_in_order() {
            return;
        }
        let time_ms = self.engine.environment().clock.now_ms();
        let (content, payload) = (Content::CheckpointMarker, Bytes::new());
        let batch = LocalBatch { proxy: 0, time_ms, commands: Vec::new(), content, payload };
        if let Some(id) = self.add_batch(OWN_PROXY, batch, None) {
            let waiting = std::mem::take(&mut self.checkpoints.wanted);
            self.checkpoints.markers.insert(id, waiting);
        }
    }

    /// Handles an executed checkpoint marker by taking the cut.
    pub(super) fn marker_passed(&mut self, instance: Instance, marker: &BatchId) {
        let replies = self.checkpoints.markers.remove(marker).unwrap_or_default();
        if !self.execution.is_in_order() {
            // R3: with commands executed out of order, the state is not that of this instance. Wait for the next
            // marker.
            tracing::info!(%instance, "checkpoint skipped: this replica is catching up");
            self.checkpoints.wanted.extend(replies);
            return;
        }
        if instance >= self.configuration().start() {
            return self.cut(instance, replies, self.turn_after(marker));
        }
        // Startup is replaying the rest of an old configuration. The next cut is at its stop sign.
        for reply in replies {
            reply(Err("the membership has changed: try again".into()));
        }
    }

    /// Returns how many replicas write this checkpoint before this one. The requester goes first, because a client may
    /// be waiting there. So does the leader, because the next marker depends on it.
    fn turn_after(&self, marker: &BatchId) -> u32 {
        if self.leads() {
            return 0;
        }
        let members = self.protocol.configuration().members();
        let place = |replica| members.iter().position(|member| Some(*member) == replica).unwrap_or_default();
        let first = place(super::replica_of(marker.proxy));
        ((place(Some(self.own)) + members.len() - first) % members.len()) as u32
    }

    /// Takes the cut that all replicas take at the instance just executed.
    pub(super) fn cut(&mut self, instance: Instance, replies: Vec<CheckpointReply>, turn: u32) {
        let cut = self.cut_here(instance);
        self.checkpoints.last_of_all = instance;
        self.broadcast_digest(digest_of(&cut));
        self.outputs.push(Output::Checkpoint { cut, replies, turn });
    }

    /// Takes a local cut after a hand-off, so that a restart need not repeat the hand-off.
    pub(super) fn cut_after_handoff(&mut self) {
        if self.may_cut_standalone() && self.handoffs.is_cut_due(self.now, self.engine.last_checkpoint()) {
            self.cut_standalone();
        }
    }

    /// Requests a checkpoint to release segment files that compaction has replaced. A checkpoint also trims the WAL, so
    /// it is postponed while a member may need the log, unless the disk is full. The files kept meanwhile are only
    /// those that the retained checkpoints refer to. Call every tick until the checkpoint is taken.
    pub fn free_space(&mut self) {
        let is_due = self.all_peers_serve() && !self.checkpoints.is_in_flight();
        let has_waited = is_due && self.now >= *self.checkpoints.space_wanted.get_or_insert(self.now) + MARKER_TIMEOUT;
        if has_waited || is_due && self.leads() || self.engine.is_disk_full() {
            self.make_room();
        }
    }

    /// Takes a checkpoint to free disk space. The leader requests a cluster-wide one, unless its disk is full and a
    /// marker may not fit in its WAL.
    pub fn make_room(&mut self) {
        if self.checkpoints.is_in_flight() {
            return;
        }
        if !self.leads() || self.engine.is_disk_full() {
            self.cut_between_markers();
        } else if !self.is_taking_checkpoint() {
            self.checkpoint(Box::new(|_| ()));
        }
    }

    /// Takes a local cut if possible, without delaying the next marker, which the peers need to trim their WALs.
    pub(super) fn cut_between_markers(&mut self) {
        if self.may_cut_standalone() {
            let (taken, log_position) = (self.checkpoints.taken, self.checkpoints.log_position);
            self.cut_standalone();
            (self.checkpoints.taken, self.checkpoints.log_position) = (taken, log_position);
        }
    }

    /// Takes a local cut for a peer whose sync would be too long and that needs a newer checkpoint. A marker might need
    /// that peer's vote.
    pub(super) fn cut_for_peer(&mut self, at_least: Instance) {
        if self.engine.last_checkpoint() < at_least && at_least <= self.executed() {
            self.cut_if_possible();
        }
    }

    /// Takes a local cut, unless something prevents it.
    pub(super) fn cut_if_possible(&mut self) {
        if self.may_cut_standalone() && !self.engine.is_disk_full() {
            self.cut_standalone();
        }
    }

    fn may_cut_standalone(&self) -> bool {
        let is_here = self.execution.is_in_order() && self.executed() >= self.configuration().start();
        is_here && !self.checkpoints.is_in_flight() && !self.has_unread_log()
    }

    /// Takes a local cut at the last executed instance.
    pub(super) fn cut_standalone(&mut self) {
        let cut = self.cut_here(self.executed());
        self.digests.note_local_digest(digest_of(&cut));
        self.outputs.push(Output::Checkpoint { cut, replies: Vec::new(), turn: 0 });
    }

    /// Returns whether a cut could not trim the WAL found at startup, because nothing has been written since. After one
    /// more frame, the next cut can.
    pub(super) fn lacks_frame_for_cuts(&self) -> bool {
        self.checkpoints.has_cut && !self.log.has_own_frame() && self.protocol.is_standalone()
    }

    fn cut_here(&mut self, instance: Instance) -> Cut {
        let begun = self.elapsed();
        let log_position = self.log.start_of(self.protocol.needed_by(instance));
        self.protocol.handle(Event::Cut { log_position });
        let state = &mut self.checkpoints;
        state.in_flight += 1;
        (state.space_wanted, state.has_cut) = (None, true);
        state.cut_frame_bytes += self.log.frame_bytes();
        (state.last, state.taken, state.log_position) = (instance, self.now, self.log.end());
        self.log.forget_frame_bytes();
        let progress = &self.execution.progress;
        let facts = self.ordering_metadata().encode();
        let cut = self.engine.cut(instance, progress.time_ms, log_position, progress.ids.to_manifest(), facts);
        self.checkpoints.stall = self.elapsed().saturating_sub(begun);
        cut
    }

    /// Returns the longest pause that the last checkpoint caused on the consensus thread, for taking the cut or
    /// trimming the log. Waits for a disk or a segment that the checkpoint keeps busy are not included.
    pub fn checkpoint_stall(&self) -> Duration {
        self.checkpoints.stall
    }

    fn note_stall(&mut self, begun: Duration) {
        self.checkpoints.stall = self.checkpoints.stall.max(self.elapsed().saturating_sub(begun));
    }

    fn elapsed(&self) -> Duration {
        self.engine.environment().clock.elapsed()
    }

    /// Takes a final cut for a graceful shutdown, so that the next start has little to replay. Returns `None` if none
    /// is needed or the state is not in order, for example during a hand-off or a batch that waits for disk space. Logs
    /// a warning if the newest checkpoint lacks decided writes.
    pub fn last_cut(&mut self) -> Option<Cut> {
        let instance = self.executed();
        let is_here = instance >= self.configuration().start();
        // Compare with the last durable checkpoint, not the last cut, which may have failed or may still fail.
        let has_news = instance > self.engine.last_checkpoint() || !self.has_saved_all();
        let is_needed = is_here && has_news && self.execution.is_in_order();
        let checkpoint = if is_needed { instance } else { self.engine.last_checkpoint() };
        let decided = instance.get() + self.lag();
        if checkpoint.get() < decided {
            tracing::warn!(
                %checkpoint,
                decided,
                "stopping before catching up, so the newest checkpoint lacks acknowledged writes; the next start \
                 recovers them, but a restore of that checkpoint would not (see skink restore --force-new-cluster)"
            );
        }
        is_needed.then(|| self.cut_here(instance))
    }

    /// Handles a finished checkpoint. `info` is `None` if it failed.
    pub fn checkpoint_done(&mut self, info: Option<&CheckpointInfo>) {
        self.checkpoints.in_flight = self.checkpoints.in_flight.saturating_sub(1);
        self.checkpoints.has_failed = info.is_none();
        if !self.checkpoints.is_in_flight() {
            self.checkpoints.cut_frame_bytes = 0;
        }
        if let Some(info) = info {
            let begun = self.elapsed();
            self.protocol.handle(Event::CheckpointTaken { instance: info.instance });
            self.log_dropped();
            self.note_stall(begun);
        }
        if !self.has_saved_all() && !self.handoffs.is_open() {
            self.handoffs.save_later(self.now + self.options.handoff.cut_after);
        }
        self.needs_poll = true;
    }

    /// Updates the bookkeeping after old WAL files may have been deleted.
    pub(super) fn log_dropped(&mut self) {
        match self.engine.log_files().start() {
            Ok(before) => {
                self.log.dropped(before);
                self.members.forget_payloads(before);
                self.protocol.handle(Event::LogDropped { before });
            }
            // Forget nothing, since the files may still exist.
            Err(fault) => tracing::warn!(%fault, "cannot list the WAL files"),
        }
    }
}
