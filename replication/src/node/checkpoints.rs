//! Checkpoints: markers in the order, and cuts at them.
//!
//! ```text
//! leader: much log, or much time --> marker --> every replica cuts there --> a checkpoint in the background
//!                                                      '--> its digest, to be compared (`digests.rs`)
//! ```
//!
//! Some cuts are of one replica alone: of what was handed over to it, and to make room on its disk.
//!
//! A checkpoint lets the log before it go, as far as the order allows. Its manifest says what the order needs to know
//! of it ([`OrderingFacts`](super::OrderingFacts)).

use super::message::StateDigest;
use super::{Node, OWN_PROXY, Output};
use crate::batch::LocalBatch;
use crate::header::{BatchId, Content};
use crate::paxos::Event;
use crate::replica::CheckpointReply;
use crate::transport::MAX_BODY_LEN;
use bytes::Bytes;
use skink_engine::engine::{CheckpointInfo, Cut};
use skink_engine::position::{Instance, LogPosition};
use std::collections::BTreeMap;
use std::time::Duration;

/// Ordering frames, in eighths of what a sync can hold: so many since the last cut call for a checkpoint; with so many the leader takes
/// no more; nor with so many since the last cut that is durable. One more eighth is for entries that are kept below that, and one for those
/// that are under way.
const FRAMES_DUE: u64 = 1;
const FRAMES_FULL: u64 = 4;
const FRAMES_UNSAVED: u64 = 6;

/// Intervals between two checkpoints while a member catches up: a checkpoint lets go of the log that it needs. In the first one it is
/// given to gently (`docs/decisions/0043-a-gentle-replay.md`).
const INTERVALS_PUT_OFF: u64 = 2;
const _: () = assert!(INTERVALS_PUT_OFF * FRAMES_DUE < FRAMES_FULL, "no client waits for a checkpoint that is put off");

/// Ticks for which a follower that wants space waits for a marker. The leader has the same state, and wants it at about the same time.
const MARKER_PATIENCE: u64 = 100;

/// Entries below a checkpoint that are freed in a tick: some 0.1 ms. Tens of thousands at once would hold up all clients for 10 ms.
const FREED_IN_A_TICK: usize = 256;

/// Bytes of headers that a follower can be sent who lacks all of the kept log: they may come as one message, and are one frame in a file of its
/// log (rule 1).
pub(crate) fn max_sync_len(log_file_len: u64) -> u64 {
    log_file_len.min(MAX_BODY_LEN as u64)
}

/// What is known of checkpoints.
pub(super) struct Checkpoints {
    /// Markers of this replica that are on their way, and who waits for them.
    markers: BTreeMap<BatchId, Vec<CheckpointReply>>,
    /// Who waits for the next one.
    wanted: Vec<CheckpointReply>,
    /// Ticks for which somebody has waited, and no majority could be reached or nothing executed.
    unreached: u64,
    /// Cuts that are being made durable.
    under_way: usize,
    /// Bytes of the ordering frames that these are going to let go of.
    cut_frame_bytes: u64,
    /// Whether the last one that came to its end did not become durable.
    has_failed: bool,
    /// The last cut.
    last: Instance,
    /// The last one that the others have made too, as far as is known: what is behind it was not compared (S3).
    last_of_all: Instance,
    log_position: LogPosition,
    /// Tick of the last cut.
    taken: u64,
    /// Whether this process has made one.
    has_cut: bool,
    /// The first tick after it in which one was due for the sake of space.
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
            under_way: 0,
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

    pub(super) fn is_under_way(&self) -> bool {
        self.under_way > 0
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.is_under_way() || !self.wanted.is_empty() || !self.markers.is_empty()
    }

    /// A checkpoint from elsewhere took the place of the state.
    pub(super) fn installed(&mut self, instance: Instance, log_position: LogPosition) {
        (self.last, self.last_of_all, self.log_position) = (instance, instance, log_position);
    }

    /// Markers that are over, and that this replica did not execute: a checkpoint took their place. Whoever waits for one gets
    /// the next.
    pub(super) fn want_again(&mut self, is_over: impl Fn(&BatchId) -> bool) {
        let over = self.markers.extract_if(.., |marker, _| is_over(marker));
        self.wanted.extend(over.flat_map(|(_, waiting)| waiting));
    }

    /// There will be none: those who wait are told why.
    pub(super) fn refuse(&mut self, why: &str) {
        self.tell_waiting(why);
        self.markers.clear();
    }

    /// Nobody waits any longer.
    fn tell_waiting(&mut self, why: &str) {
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
    /// Asks for a checkpoint of all replicas; the answer comes when the one here is durable.
    pub fn checkpoint(&mut self, reply: CheckpointReply) {
        match self.refusal() {
            Some(refusal) => reply(Err(refusal.to_string())),
            None => self.checkpoints.wanted.push(reply),
        }
        self.is_stirred = true;
        self.propose_marker();
    }

    /// Nobody waits for ever where a marker gets no place, or is not got to.
    fn refuse_unreached(&mut self) {
        let waits = !self.checkpoints.wanted.is_empty() || !self.checkpoints.markers.is_empty();
        let is_apart = waits && (self.is_looking() || self.is_full());
        let hindrance = (!self.checkpoints.markers.is_empty()).then(|| self.full_disk_in_majority()).flatten();
        let state = &mut self.checkpoints;
        state.unreached = if is_apart || hindrance.is_some() { state.unreached + 1 } else { 0 };
        if state.unreached < self.options.ticks(self.options.request_timeout) {
            return;
        }
        let ms = self.options.request_timeout.as_millis();
        match hindrance.filter(|_| !is_apart) {
            // The marker is still on its way: with another one for each who asks they would pile up for as long as that disk is full.
            Some(why) => self
                .checkpoints
                .tell_waiting(&format!("{why}: no checkpoint was ordered within {ms} ms; free some space")),
            None if self.is_full() => self
                .checkpoints
                .refuse(&format!("this replica's disk is full, and there was no room within {ms} ms; free some space")),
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
            self.courtesy.hurry();
        }
        let state = &self.checkpoints;
        let last = if self.protocol.is_alone() { state.last } else { state.last_of_all };
        let has_news = self.executed() > last || state.has_failed && !state.is_under_way();
        if self.has_long_log() && self.may_cut_alone() {
            // Nothing gets a place before there is another cut, and so no marker.
            return self.cut_alone();
        }
        let state = &self.checkpoints;
        let intervals = if self.statuses.is_any_catching_up(self.configuration()) { INTERVALS_PUT_OFF } else { 1 };
        let is_due = has_news && self.is_interval_over(intervals) && !self.is_full();
        if self.leads() && is_due && state.wanted.is_empty() && state.markers.is_empty() {
            self.checkpoints.wanted.push(Box::new(|_| ()));
        } else if !self.leads() && is_due && state.has_failed {
            // The leader's has not failed, and it may have nothing new for long.
            self.cut_if_possible();
        }
        self.propose_marker();
    }

    /// Whether so many times the time, the log or the headers have come since the last cut that call for a checkpoint.
    fn is_interval_over(&self, times: u64) -> bool {
        let (state, options) = (&self.checkpoints, &self.options);
        self.now.saturating_sub(state.taken) / times >= options.ticks(options.checkpoint_interval)
            || self.log.end().since(state.log_position) / times >= options.checkpoint_log_bytes
            || self.frames_reach(times * FRAMES_DUE, self.log.frame_bytes())
    }

    fn frames_reach(&self, eighths: u64, bytes: u64) -> bool {
        // Alone, nobody has to be brought up to date with them.
        !self.protocol.is_alone() && bytes >= max_sync_len(self.engine.format().log_file_len) / 8 * eighths
    }

    /// Whether the kept log is so long that no more may come before there is a checkpoint.
    pub(super) fn has_long_log(&self) -> bool {
        let since_cut = self.log.frame_bytes();
        let is_long = self.frames_reach(FRAMES_FULL, since_cut)
            || self.frames_reach(FRAMES_UNSAVED, self.checkpoints.cut_frame_bytes + since_cut);
        is_long && self.executed() > self.checkpoints.last
    }

    fn propose_marker(&mut self) {
        let state = &self.checkpoints;
        if state.wanted.is_empty() || state.is_under_way() || !state.markers.is_empty() || self.refusal().is_some() {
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

    /// A marker is executed: the cut.
    pub(super) fn marker_passed(&mut self, instance: Instance, marker: &BatchId) {
        let replies = self.checkpoints.markers.remove(marker).unwrap_or_default();
        if !self.execution.is_in_order() {
            // R3: what was executed ahead is not part of the state here. The next marker is as good.
            tracing::info!(%instance, "no checkpoint here: the replica is catching up");
            self.checkpoints.wanted.extend(replies);
            return;
        }
        if instance >= self.configuration().start() {
            return self.cut(instance, replies, self.turn_after(marker));
        }
        // A start executes what is left of a configuration that is over: its end is where the next cut is.
        for reply in replies {
            reply(Err("the members have changed: ask again".into()));
        }
    }

    /// How many replicas make a cut durable before this one. Who asked for it is the first, as somebody may wait there, and so is who
    /// leads: the next marker can't come before.
    fn turn_after(&self, marker: &BatchId) -> u32 {
        if self.leads() {
            return 0;
        }
        let members = self.protocol.configuration().members();
        let place = |replica| members.iter().position(|member| Some(*member) == replica).unwrap_or_default();
        let first = place(super::replica_of(marker.proxy));
        ((place(Some(self.own)) + members.len() - first) % members.len()) as u32
    }

    /// A cut at what was just executed, as all replicas make it there.
    pub(super) fn cut(&mut self, instance: Instance, replies: Vec<CheckpointReply>, turn: u32) {
        let cut = self.cut_here(instance);
        self.checkpoints.last_of_all = instance;
        self.tell_digest(digest_of(&cut));
        self.outputs.push(Output::Checkpoint { cut, replies, turn });
    }

    /// A cut of what was handed over, of this replica alone, so that the next start need not be handed it again.
    pub(super) fn cut_handed_over(&mut self) {
        if self.may_cut_alone() && self.handoffs.is_cut_due(self.now, self.engine.last_checkpoint()) {
            self.cut_alone();
        }
    }

    /// A checkpoint would let go of segment files that compaction has replaced. It would let go of the log, too: while a member may need that,
    /// they stay, unless the disk is full. They are no more than the kept checkpoints name. To be called in each tick, until there is one.
    pub fn free_space(&mut self) {
        let is_due = self.all_peers_serve() && !self.checkpoints.is_under_way();
        let has_waited = is_due && self.now >= *self.checkpoints.space_wanted.get_or_insert(self.now) + MARKER_PATIENCE;
        if has_waited || is_due && self.leads() || self.engine.is_disk_full() {
            self.make_room();
        }
    }

    /// A checkpoint would let go of files here. Whoever leads takes one of all, unless its disk is full: its log may have no room
    /// for a marker then.
    pub fn make_room(&mut self) {
        if self.checkpoints.is_under_way() {
            return;
        }
        if !self.leads() || self.engine.is_disk_full() {
            self.cut_between_markers();
        } else if !self.is_taking_checkpoint() {
            self.checkpoint(Box::new(|_| ()));
        }
    }

    /// A cut of this replica alone, where one can be made. The others' logs are looked after by the next marker, which is due as before.
    pub(super) fn cut_between_markers(&mut self) {
        if self.may_cut_alone() {
            let (taken, log_position) = (self.checkpoints.taken, self.checkpoints.log_position);
            self.cut_alone();
            (self.checkpoints.taken, self.checkpoints.log_position) = (taken, log_position);
        }
    }

    /// A peer needs a later checkpoint than there is, as a sync was too long for it. A marker may need that peer's vote.
    pub(super) fn cut_for_peer(&mut self, at_least: Instance) {
        if self.engine.last_checkpoint() < at_least && at_least <= self.executed() {
            self.cut_if_possible();
        }
    }

    /// A cut of this replica alone, unless something is in the way.
    pub(super) fn cut_if_possible(&mut self) {
        if self.may_cut_alone() && !self.engine.is_disk_full() {
            self.cut_alone();
        }
    }

    fn may_cut_alone(&self) -> bool {
        let is_here = self.execution.is_in_order() && self.executed() >= self.configuration().start();
        is_here && !self.checkpoints.is_under_way() && !self.has_unread_log()
    }

    /// A cut of what is executed here, of this replica alone.
    pub(super) fn cut_alone(&mut self) {
        let cut = self.cut_here(self.executed());
        self.digests.note_alone(digest_of(&cut));
        self.outputs.push(Output::Checkpoint { cut, replies: Vec::new(), turn: 0 });
    }

    /// Whether a cut could not let go of the log that a start found, as nothing was written since. The next one can, behind a frame.
    pub(super) fn lacks_frame_for_cuts(&self) -> bool {
        self.checkpoints.has_cut && !self.log.has_own_frame() && self.protocol.is_alone()
    }

    fn cut_here(&mut self, instance: Instance) -> Cut {
        let begun = self.elapsed();
        let log_position = self.log.start_of(self.protocol.needed_by(instance));
        self.protocol.handle(Event::Cut { log_position });
        let state = &mut self.checkpoints;
        state.under_way += 1;
        (state.space_wanted, state.has_cut) = (None, true);
        state.cut_frame_bytes += self.log.frame_bytes();
        (state.last, state.taken, state.log_position) = (instance, self.now, self.log.end());
        self.log.forget_frame_bytes();
        let progress = &self.execution.progress;
        let facts = self.ordering_facts().encode();
        let cut = self.engine.cut(instance, progress.time_ms, log_position, progress.ids.to_manifest(), facts);
        self.checkpoints.stall = self.elapsed().saturating_sub(begun);
        cut
    }

    /// The longest time on end that the last checkpoint has taken of the thread that orders: for its cut, or to let go of the log before it.
    /// Waits for a disk or a segment that it keeps busy are not in it.
    pub fn checkpoint_stall(&self) -> Duration {
        self.checkpoints.stall
    }

    fn note_stall(&mut self, begun: Duration) {
        self.checkpoints.stall = self.checkpoints.stall.max(self.elapsed().saturating_sub(begun));
    }

    fn elapsed(&self) -> Duration {
        self.engine.environment().clock.elapsed()
    }

    /// A cut of what is executed, for a stop in order: the next start has little to execute again. `None` in the middle
    /// of a batch that waits for room, of a hand-off, or of anything else out of order. People are told what is left out.
    pub fn last_cut(&mut self) -> Option<Cut> {
        let instance = self.executed();
        let is_here = instance >= self.configuration().start();
        // Not by the last cut, which may have failed, or may yet.
        let has_news = instance > self.engine.last_checkpoint() || !self.has_saved_all();
        let is_needed = is_here && has_news && self.execution.is_in_order();
        let checkpoint = if is_needed { instance } else { self.engine.last_checkpoint() };
        let decided = instance.get() + self.lag();
        if checkpoint.get() < decided {
            tracing::warn!(
                %checkpoint,
                decided,
                "the newest checkpoint lacks acknowledged writes, as the replica stops before it has caught up; the next start goes on \
                 with them, a restore of that checkpoint would not have them (see skink restore --force-new-cluster)"
            );
        }
        is_needed.then(|| self.cut_here(instance))
    }

    /// A checkpoint was made durable, or not.
    pub fn checkpoint_done(&mut self, info: Option<&CheckpointInfo>) {
        self.checkpoints.under_way = self.checkpoints.under_way.saturating_sub(1);
        self.checkpoints.has_failed = info.is_none();
        if !self.checkpoints.is_under_way() {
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
        self.is_stirred = true;
    }

    /// Old log files may be gone.
    pub(super) fn log_dropped(&mut self) {
        match self.engine.log_files().start() {
            Ok(before) => {
                self.log.dropped(before);
                self.members.forget_payloads(before);
                self.protocol.handle(Event::LogDropped { before });
            }
            // What is there is not forgotten.
            Err(fault) => tracing::warn!(%fault, "the log's files can't be listed"),
        }
    }
}
