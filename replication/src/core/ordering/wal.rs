//! The node's WAL: appends payloads and ordering frames, and tracks the position of each cycle's frame.
//!
//! A frame that does not fit on a full disk is queued, along with all later ones, because Paxos already relies on it.
//! Until it is written, the node is stalled.
//!
//! A *cycle* here is a numbered group of Paxos changes, and its *ordering frame* is their record in the WAL. A *seal*
//! is an empty record which shows that the writes before it were complete. `append_payload` and `append_frame` only
//! buffer. `submit` hands out a write, and `complete` tells which cycles have become durable. A recovering replica may
//! *defer* a long frame, so that encoding it does not delay the first answers.

mod overlap;

use crate::constants::sizes::WAL_BUFFER_BYTES;
use crate::constants::timeouts::WAL_TIME_PER_MIB;
use crate::core::context::Context;
use crate::paxos::{CycleNumber, Needed, OrderingFrame};
use overlap::Overlap;
use skink_engine::env::BLOCK;
use skink_engine::error::Fault;
use skink_engine::position::LogPosition;
use skink_engine::wal::{CompletedWrite, FrameKind, LogScan, LogWriter, PendingWrite};
use std::collections::VecDeque;
use std::time::Duration;

/// The WAL of a node.
pub(crate) struct Wal {
    writer: LogWriter,
    overlap: Overlap,
    /// When each write in flight was submitted, on the monotonic clock, oldest first.
    submitted_at: VecDeque<Duration>,
    /// For each cycle since startup, the start of the write that holds its frame.
    cycles: VecDeque<(CycleNumber, LogPosition)>,
    /// Start positions of writes, ascending.
    writes: VecDeque<LogPosition>,
    /// A lower bound on the position of anything written by earlier runs.
    earlier_start: LogPosition,
    /// The last cycle of earlier runs, and the start of a write shortly before its frame.
    earlier_last: (CycleNumber, LogPosition),
    /// The last cycle whose frame was appended, in this run or the previous one.
    appended: CycleNumber,
    durable: CycleNumber,
    /// Whether the last payload was rejected because the disk was full.
    refused_payload: bool,
    /// Frames that wait for disk space.
    blocked: VecDeque<(CycleNumber, Vec<u8>)>,
    /// Frames after those, which are encoded only when they are written.
    deferred: Vec<(CycleNumber, OrderingFrame)>,
    /// Bytes of ordering frames since the last cut.
    frame_bytes: u64,
    writes_done: u64,
    /// Ticks for which frames have waited for a write to start.
    waited: u64,
    /// Ticks since the last write; `None` if a seal follows it.
    unsealed: Option<u64>,
}

/// Ticks without a write after which the log is sealed.
const IDLE: u64 = 5;

/// Returns the total bytes of the ordering frames that a scan found.
fn frame_bytes(scan: &LogScan) -> u64 {
    scan.frames.iter().map(|frame| frame.body.len() as u64).sum()
}

impl Wal {
    /// Continues the WAL at the end found at startup. Earlier data that is still needed lies at or after
    /// `earlier_start`, and the frame of cycle `last` at or after `tail_start`.
    pub(crate) fn new(
        writer: LogWriter,
        earlier_start: LogPosition,
        tail_start: LogPosition,
        scan: &LogScan,
        last: CycleNumber,
    ) -> Wal {
        Wal {
            writer,
            overlap: Overlap::default(),
            submitted_at: VecDeque::new(),
            cycles: VecDeque::new(),
            writes: VecDeque::new(),
            earlier_start,
            earlier_last: (last, tail_start),
            appended: last,
            durable: last,
            refused_payload: false,
            blocked: VecDeque::new(),
            deferred: Vec::new(),
            frame_bytes: frame_bytes(scan),
            writes_done: 0,
            waited: 0,
            // The previous process may have stopped before it sealed its last write.
            unsealed: Some(0),
        }
    }

    /// Takes over the result of a completed scan of earlier runs, whose last cycle is `last`.
    pub(crate) fn resume_after(&mut self, scan: &LogScan, last: CycleNumber) {
        assert!(self.writes.is_empty() && !self.is_blocked(), "nothing may be appended before the WAL is read");
        (self.appended, self.durable, self.earlier_last.0) = (last, last, last);
        self.frame_bytes = frame_bytes(scan);
    }

    /// Makes the initial write of this run due early, so that the first frame need not wait for it.
    pub(crate) fn begin(&mut self) -> Result<(), Fault> {
        match self.writer.reserve(0) {
            Err(fault) if fault.is_transient() => Ok(()),
            result => result,
        }
    }

    /// Appends a payload and returns its position, or `None` if the disk is full.
    pub(crate) fn append_payload(&mut self, bytes: &[u8]) -> Result<Option<LogPosition>, Fault> {
        if self.is_blocked() {
            return Ok(None);
        }
        match self.writer.append(FrameKind::Payload, &[bytes]) {
            Ok(position) => {
                self.note_write();
                self.refused_payload = false;
                Ok(Some(position))
            }
            Err(fault) if fault.is_transient() => {
                self.refused_payload = true;
                Ok(None)
            }
            Err(fault) => Err(fault),
        }
    }

    /// Appends a cycle's frame, now or once there is disk space. A deferred frame, and all after it, are appended with
    /// the next write.
    pub(crate) fn append_frame(
        &mut self,
        cycle: CycleNumber,
        frame: OrderingFrame,
        is_deferred: bool,
    ) -> Result<(), Fault> {
        let is_deferred = is_deferred || self.defers();
        self.deferred.push((cycle, frame));
        if is_deferred { Ok(()) } else { self.append_deferred() }
    }

    fn append_deferred(&mut self) -> Result<(), Fault> {
        self.blocked.extend(self.deferred.drain(..).map(|(cycle, frame)| (cycle, frame.encode())));
        self.append_blocked()
    }

    /// Returns whether there are deferred frames, which are not yet encoded.
    pub(crate) fn defers(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Retries the frames that wait for disk space.
    pub(crate) fn append_blocked(&mut self) -> Result<(), Fault> {
        while let Some((cycle, bytes)) = self.blocked.front() {
            match self.writer.append(FrameKind::Ordering, &[bytes]) {
                Err(fault) if fault.is_transient() => return Ok(()),
                result => result?,
            };
            let (cycle, len) = (*cycle, bytes.len() as u64);
            self.blocked.pop_front();
            self.note_write();
            self.cycles.push_back((cycle, self.writer.write_start()));
            self.appended = cycle;
            self.frame_bytes += len;
        }
        Ok(())
    }

    fn note_write(&mut self) {
        let start = self.writer.write_start();
        if self.writes.back() != Some(&start) {
            self.writes.push_back(start);
        }
    }

    /// Returns whether the last payload was rejected because the disk was full.
    pub(crate) fn has_refused_payload(&self) -> bool {
        self.refused_payload
    }

    /// Clears that state, when disk space appears to be available again.
    pub(crate) fn forget_refusal(&mut self) {
        self.refused_payload = false;
    }

    /// Returns whether frames are waiting for disk space.
    pub(crate) fn is_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns whether the record at `position` can be read. Buffered records are not in the file yet.
    pub(crate) fn is_written(&self, position: LogPosition) -> bool {
        position < self.writer.durable()
    }

    /// Returns whether all appended frames are durable.
    pub(crate) fn is_durable(&self) -> bool {
        self.appended == self.durable && !self.defers()
    }

    /// Returns whether anything waits for a write to start. A payload does not until its cycle's frame follows.
    pub(crate) fn has_unsubmitted(&self) -> bool {
        self.defers()
            || self.writer.has_closed_write()
            || self.cycles.back().is_some_and(|(_, write)| *write >= self.writer.submitted())
    }

    /// Returns for how many ticks frames have waited for a write to start.
    pub(crate) fn waited(&self) -> u64 {
        self.waited
    }

    /// Returns the bytes that are not durable yet.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.writer.buffered_bytes()
    }

    /// Returns whether a write has been submitted and is not durable yet.
    pub(crate) fn is_writing(&self) -> bool {
        self.writer.in_flight() > 0
    }

    /// Returns whether the disk is so far behind that nothing more should be appended until a write completes.
    pub(crate) fn is_backed_up(&self) -> bool {
        self.is_writing() && self.buffered_bytes() > WAL_BUFFER_BYTES
    }

    /// Returns the age of the oldest write in flight, and the age that the size of those writes explains.
    pub(crate) fn oldest_write(&self, cx: &Context) -> Option<(Duration, Duration)> {
        let age = self.submitted_at.front().map(|submitted_at| cx.elapsed().saturating_sub(*submitted_at))?;
        Some((age, WAL_TIME_PER_MIB * (self.writer.submitted().since(self.writer.durable()) >> 20) as u32))
    }

    /// Returns how soon the next write may start, or `None` if none waits or one in flight must complete first.
    pub(crate) fn time_to_write(&self, cx: &Context, has_followers: impl FnOnce() -> bool) -> Option<Duration> {
        if !self.has_unsubmitted() {
            return None;
        }
        if !self.is_writing() {
            return Some(Duration::ZERO);
        }
        let start = self.overlap.next_start(self.writer.in_flight(), has_followers())?;
        self.writer.can_submit(cx.engine.decided_version()).then(|| start.saturating_sub(cx.elapsed()))
    }

    /// Submits the next write, regardless of the [time](Wal::time_to_write).
    pub(crate) fn submit(&mut self, cx: &Context) -> Result<Option<PendingWrite>, Fault> {
        if self.defers() {
            self.append_deferred()?;
        }
        let Some(write) = self.writer.submit(cx.engine.decided_version()) else { return Ok(None) };
        let now = cx.elapsed();
        self.overlap.on_start(now);
        self.submitted_at.push_back(now);
        if !self.has_unsubmitted() {
            self.waited = 0;
        }
        Ok(Some(write))
    }

    /// Takes the outcome of a write, and the time that it has taken. Returns the newly durable cycle, if there is one.
    pub(crate) fn complete(&mut self, write: CompletedWrite, duration: Duration) -> Result<Option<CycleNumber>, Fault> {
        let summary = write.summary();
        self.writer.complete(write)?;
        self.submitted_at.drain(..self.submitted_at.len() - self.writer.in_flight());
        self.overlap.on_completion(duration, summary.overlaps);
        if summary.has_records {
            (self.writes_done, self.unsealed) = (self.writes_done + 1, Some(0));
        }
        let last = self.cycles.iter().rev().find(|(_, write)| self.is_written(*write)).map(|(cycle, _)| *cycle);
        Ok(last.filter(|cycle| *cycle > self.durable).inspect(|cycle| self.durable = *cycle))
    }

    /// Returns the position at which a scan must start to cover everything in `needed`.
    pub(crate) fn start_of(&self, needed: Needed) -> LogPosition {
        // A frame that waits for disk space will follow the last appended one.
        let (cycle, (last, tail_start)) = (needed.cycle.min(self.appended), self.earlier_last);
        let frame = match self.cycles.binary_search_by_key(&cycle, |(cycle, _)| *cycle) {
            Ok(at) => self.cycles[at].1,
            // The frame is from an earlier run.
            Err(_) if cycle == last => self.earlier_start.max(tail_start),
            Err(_) => self.earlier_start,
        };
        let payload = needed.payload.map(|position| self.write_of(position));
        // A new configuration needs no earlier frame, so it takes even one in flight for durable. A crash may drop
        // that.
        payload.map_or(frame, |payload| payload.min(frame)).min(self.writer.durable())
    }

    /// Returns whether this run has appended a frame. Until then, no cut can trim the WAL.
    pub(crate) fn has_own_frame(&self) -> bool {
        !self.cycles.is_empty()
    }

    /// Returns the start of the write that contains a position, because a scan can begin only at such a start.
    fn write_of(&self, position: LogPosition) -> LogPosition {
        let after = self.writes.partition_point(|start| *start <= position);
        after.checked_sub(1).map_or(self.earlier_start, |at| self.writes[at])
    }

    /// Records that the WAL before `start` has been trimmed.
    pub(crate) fn dropped(&mut self, start: LogPosition) {
        self.earlier_start = self.earlier_start.max(start);
        while self.writes.len() > 1 && self.writes.front().is_some_and(|write| *write < start) {
            self.writes.pop_front();
        }
        while self.cycles.len() > 1 && self.cycles.front().is_some_and(|(_, write)| *write < start) {
            self.cycles.pop_front();
        }
    }

    pub(crate) fn end(&self) -> LogPosition {
        self.writer.end()
    }

    pub(crate) fn next_file(&self) -> LogPosition {
        self.writer.next_file()
    }

    /// Returns the bytes of ordering frames since the last call of `forget_frame_bytes`.
    pub(crate) fn frame_bytes(&self) -> u64 {
        self.frame_bytes
    }

    pub(crate) fn forget_frame_bytes(&mut self) {
        self.frame_bytes = 0;
    }

    /// Returns the number of WAL writes since startup.
    pub(crate) fn writes_done(&self) -> u64 {
        self.writes_done
    }

    /// Returns whether nothing has been written for a few ticks and nothing is pending.
    pub(crate) fn is_idle(&self) -> bool {
        self.unsealed.is_none_or(|ticks| ticks + 1 >= IDLE) && !self.is_blocked() && self.is_durable()
    }

    /// Returns whether a frame without entries fits on the disk. A frame that does not fit would stall the replica.
    pub(crate) fn has_space_for_frame(&mut self) -> Result<bool, Fault> {
        match self.writer.reserve(BLOCK as u64) {
            Err(fault) if fault.is_transient() => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Advances time by one tick. Seals an idle WAL, so that corruption of its last write cannot be mistaken for a torn
    /// write.
    pub(crate) fn tick(&mut self) -> Result<(), Fault> {
        self.append_blocked()?;
        self.waited = if self.has_unsubmitted() { self.waited + 1 } else { 0 };
        self.unsealed = self.unsealed.map(|ticks| ticks + 1);
        if self.unsealed < Some(IDLE) { Ok(()) } else { self.seal() }
    }

    /// Appends a seal, unless the WAL has one at its end, is not all durable yet, or the disk is full.
    pub(crate) fn seal(&mut self) -> Result<(), Fault> {
        if self.unsealed.is_none() || self.is_blocked() || !self.is_durable() {
            return Ok(());
        }
        match self.writer.append_seal() {
            Err(fault) if fault.is_transient() => return Ok(()),
            result => result?,
        };
        self.unsealed = None;
        Ok(())
    }
}
