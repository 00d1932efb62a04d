//! The checkers' view of a machine's durable WAL. It is read from the disk, independently of the node.

use crate::checkers::o1;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::{Frame, FrameKind, LogScan};
use skink_replication::paxos::{Ballot, Entry, OrderingFrame, StopSign};
use skink_replication::types::header::BatchId;
use std::collections::{BTreeMap, VecDeque};

/// The contents of an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Slot {
    Entry(Entry),
    /// The last instance of a configuration.
    StopSign(StopSign),
}

impl Slot {
    /// Returns the ID of the payload that this slot needs.
    pub fn payload(&self) -> Option<BatchId> {
        match self {
            Slot::Entry(entry) => entry.payload(),
            Slot::StopSign(_) => None,
        }
    }
}

/// A configuration ID and a ballot. Ballots restart in each configuration.
pub type Round = (u32, Ballot);
pub const NO_PROMISE: Round = (0, Ballot::NONE);

/// The origin of scanned frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Log,
    /// The WAL's sidecar index, which has no payload frames.
    WalIndex,
}

/// The durable Paxos state.
#[derive(Debug, Default)]
pub struct DiskLog {
    pub promise: Round,
    pub accepted_round: Round,
    pub decided: Instance,
    /// The log has no entries up to here, because of a checkpoint or because the configuration starts here.
    pub base: Instance,
    pub entries: BTreeMap<Instance, Slot>,
    /// The newest configuration that a stop sign in `entries` has ever named.
    newest_successor: u32,
    /// The WAL position of each payload.
    payloads: BTreeMap<BatchId, LogPosition>,
    /// The WAL before this position has been deleted.
    start: LogPosition,
    /// The position of the next write.
    end: LogPosition,
    /// A position just after the start of the last ordering frame.
    pub after_last_frame: LogPosition,
    /// Later writes prove that all data before this position was durable.
    followed: LogPosition,
    /// The newest checkpoint, and the promise in its manifest.
    pub checkpoint: Instance,
    pub checkpoint_promise: Round,
    /// The snapshot index of a hand-off, up to which the log is ignored, and the promise that came with it.
    pub fast_forwarded: Instance,
    pub fast_forward_promise: Round,
}

impl DiskLog {
    /// Loads the state that a restart finds, scanning from the newest checkpoint. The tuple holds that checkpoint's
    /// instance and configuration ID.
    pub fn read(
        &mut self,
        scan: &LogScan,
        start: LogPosition,
        (checkpoint, configuration): (Instance, u32),
        source: Source,
    ) -> Result<(), String> {
        let seen = self.end;
        *self = DiskLog { start, end: scan.end, checkpoint, ..DiskLog::default() };
        self.promise.0 = configuration;
        self.apply(&scan.frames, seen, source)
    }

    /// Applies the result of a scan from the [end](DiskLog::end).
    pub fn add_new_frames(&mut self, found: &LogScan) -> Result<(), String> {
        (self.end, self.followed) = (found.end, self.followed.max(found.proven));
        self.apply(&found.frames, LogPosition::ZERO, Source::Log)
    }

    /// Forgets the payloads before `start`, whose files may have been deleted.
    pub fn dropped(&mut self, start: LogPosition) {
        self.start = self.start.max(start);
        let start = self.start;
        self.payloads.retain(|_, position| *position >= start);
    }

    /// Applies and checks frames. Those before `seen` were checked when written; a checkpoint does not keep the
    /// payloads of their entries that have since been replaced.
    fn apply(&mut self, frames: &[Frame], seen: LogPosition, source: Source) -> Result<(), String> {
        let decode = |frame: &Frame| OrderingFrame::decode(&frame.body).map(|decoded| (frame.position, decoded));
        let ordering = frames.iter().filter(|frame| frame.kind == FrameKind::Ordering).map(decode);
        let mut ordering: VecDeque<_> = ordering.collect::<Result<_, _>>().map_err(|error| format!("FRAME {error}"))?;
        while let Some((position, frame)) = ordering.pop_front() {
            self.after_last_frame = position.plus(1);
            let later = ordering.iter().filter(|_| position < seen).filter_map(|(_, later)| later.suffix.as_ref());
            let stays = later.map(|suffix| suffix.after).min().unwrap_or(Instance::MAX);
            if source == Source::Log {
                o1::check_payloads(&frame, frames)?;
            }
            for (id, position) in &frame.payloads {
                self.payloads.insert(*id, *position);
            }
            o1::check_frame(&frame, self.checkpoint.next()..=stays, |id| self.payload(id).is_some())?;
            let configuration = frame.configuration;
            if configuration < self.promise.0 {
                // The checkpoint covers the whole frame.
                continue;
            }
            self.promise = (configuration, frame.promise);
            self.accepted_round = (configuration, frame.accepted_round);
            (self.base, self.decided) = (frame.base, frame.decided);
            // Skipping ahead discards the entries up to the base; those of a previous configuration stay in the WAL.
            let has_begun = matches!(self.entries.get(&frame.base), Some(Slot::StopSign(_)));
            let is_kept = has_begun || frame.base <= self.checkpoint;
            if !is_kept {
                self.entries = self.entries.split_off(&frame.base.next());
            }
            if let Some(suffix) = frame.suffix {
                self.entries.split_off(&suffix.after.next());
                let mut instance = suffix.after;
                for entry in suffix.entries {
                    instance = instance.next();
                    self.entries.insert(instance, Slot::Entry(entry));
                }
            }
            self.end_with(configuration, frame.base, frame.stop_sign);
        }
        Ok(())
    }

    /// Sets or clears the stop sign that ends a configuration.
    fn end_with(&mut self, configuration: u32, base: Instance, stop_sign: Option<StopSign>) {
        let is_its_end = |slot: &Slot| matches!(slot, Slot::StopSign(it) if it.configuration == configuration + 1);
        self.newest_successor = self.newest_successor.max(stop_sign.as_ref().map_or(0, |it| it.configuration));
        match stop_sign.map(Slot::StopSign) {
            None if self.newest_successor <= configuration => {}
            Some(slot) if self.entries.values().any(|it| *it == slot) => {}
            end => {
                self.entries.retain(|_, slot| !is_its_end(slot));
                let last = self.last().max(base).max(self.checkpoint);
                self.entries.extend(end.map(|slot| (last.next(), slot)));
            }
        }
    }

    pub fn payload(&self, id: &BatchId) -> Option<LogPosition> {
        self.payloads.get(id).copied()
    }

    /// Returns the positions of the payloads that are proven durable. Corruption in the others looks like a torn write.
    pub fn followed_payloads(&self) -> Vec<LogPosition> {
        self.payloads.values().copied().filter(|position| *position < self.followed).collect()
    }

    /// Returns whether a decided instance is on this disk, in the WAL with its payload or in the checkpoint.
    pub fn holds(&self, instance: Instance, slot: &Slot) -> bool {
        let is_complete = slot.payload().is_none_or(|id| self.payload(&id).is_some());
        self.checkpoint >= instance || is_complete && self.entries.get(&instance) == Some(slot)
    }

    /// Returns the instance up to which no entries are expected in the log.
    pub fn floor(&self) -> Instance {
        self.checkpoint.max(self.fast_forwarded)
    }

    /// Returns the instance of the last entry.
    pub fn last(&self) -> Instance {
        self.entries.last_key_value().map_or(Instance::ZERO, |(instance, _)| *instance)
    }

    pub fn end(&self) -> LogPosition {
        self.end
    }

    /// Returns the highest promise, including those learned from a checkpoint or a hand-off.
    pub fn raised(&self) -> Round {
        self.promise.max(self.checkpoint_promise).max(self.fast_forward_promise)
    }
}
