//! What the durable log of a machine says, as the checkers see it: read from the disk, not asked from the node.

use crate::checkers::o1;
use skink_engine::error::Fault;
use skink_engine::log::{Frame, FrameKind, LogFiles, LogScan, scan};
use skink_engine::position::{Instance, LogPosition};
use skink_replication::header::BatchId;
use skink_replication::paxos::{Ballot, Entry, OrderingFrame, StopSign};
use std::collections::{BTreeMap, VecDeque};

/// What is at an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Slot {
    Entry(Entry),
    /// The last one of a configuration.
    StopSign(StopSign),
}

impl Slot {
    /// The id of the payload that it needs.
    pub fn payload(&self) -> Option<BatchId> {
        match self {
            Slot::Entry(entry) => entry.payload(),
            Slot::StopSign(_) => None,
        }
    }
}

/// A ballot, and the id of the configuration that it is of: each begins anew.
pub type Round = (u32, Ballot);
pub const NO_PROMISE: Round = (0, Ballot::NONE);

/// Where frames were read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Log,
    /// It has none of payloads.
    Outline,
}

/// The ordering state that is durable.
#[derive(Debug, Default)]
pub struct DiskLog {
    pub promise: Round,
    pub accepted_round: Round,
    pub decided: Instance,
    /// The log has no entries up to here: there was a checkpoint, or the configuration begins there.
    pub base: Instance,
    pub entries: BTreeMap<Instance, Slot>,
    /// Where each payload is.
    payloads: BTreeMap<BatchId, LogPosition>,
    /// What is before is gone.
    start: LogPosition,
    /// Where the next write goes.
    end: LogPosition,
    /// Another write has come behind all that is before.
    followed: LogPosition,
    /// The newest checkpoint, and the promise in its manifest.
    pub checkpoint: Instance,
    pub checkpoint_promise: Round,
    /// Up to here the log does not count: what was missed is being handed over, or was. And the promise that came with that.
    pub jumped: Instance,
    pub jump_promise: Round,
}

impl DiskLog {
    /// What a start finds, from the newest checkpoint's position on; the checkpoint is at this instance, of this
    /// configuration.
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

    /// Reads what was written since.
    pub fn go_on(&mut self, files: &LogFiles) -> Result<Result<(), String>, Fault> {
        let found = scan(files, self.end, false)?;
        if found.end > self.end {
            self.followed = std::mem::replace(&mut self.end, found.end);
        }
        Ok(self.apply(&found.frames, LogPosition::ZERO, Source::Log))
    }

    /// Old files may be gone.
    pub fn dropped(&mut self, start: LogPosition) {
        self.start = self.start.max(start);
        let start = self.start;
        self.payloads.retain(|_, position| *position >= start);
    }

    /// Frames before `seen` were checked when they were written. Of those a checkpoint keeps no payloads for entries that others have replaced since.
    fn apply(&mut self, frames: &[Frame], seen: LogPosition, source: Source) -> Result<(), String> {
        let decode = |frame: &Frame| OrderingFrame::decode(&frame.body).map(|decoded| (frame.position, decoded));
        let ordering = frames.iter().filter(|frame| frame.kind == FrameKind::Ordering).map(decode);
        let mut ordering: VecDeque<_> = ordering.collect::<Result<_, _>>().map_err(|error| format!("FRAME {error}"))?;
        while let Some((position, frame)) = ordering.pop_front() {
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
                // All of it is in the checkpoint.
                continue;
            }
            self.promise = (configuration, frame.promise);
            self.accepted_round = (configuration, frame.accepted_round);
            (self.base, self.decided) = (frame.base, frame.decided);
            // What was left out takes along what was there of it; what a configuration before had, the log has still.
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

    /// A configuration ends with this stop sign, or has none.
    fn end_with(&mut self, configuration: u32, base: Instance, stop_sign: Option<StopSign>) {
        let is_its_end = |slot: &Slot| matches!(slot, Slot::StopSign(it) if it.configuration == configuration + 1);
        match stop_sign.map(Slot::StopSign) {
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

    /// Where payloads are that are not in the last write, whose damage can't be told from a write that never ended.
    pub fn followed_payloads(&self) -> Vec<LogPosition> {
        self.payloads.values().copied().filter(|position| *position < self.followed).collect()
    }

    /// Whether what was decided at an instance is on this disk: in the log with its payload, or in the checkpoint.
    pub fn holds(&self, instance: Instance, slot: &Slot) -> bool {
        let is_complete = slot.payload().is_none_or(|id| self.payload(&id).is_some());
        self.checkpoint >= instance || is_complete && self.entries.get(&instance) == Some(slot)
    }

    /// What is up to here is not expected in the log.
    pub fn floor(&self) -> Instance {
        self.checkpoint.max(self.jumped)
    }

    /// The last entry that is there.
    pub fn last(&self) -> Instance {
        self.entries.last_key_value().map_or(Instance::ZERO, |(instance, _)| *instance)
    }

    pub fn end(&self) -> LogPosition {
        self.end
    }

    /// What was promised, or learned to be promised with a checkpoint.
    pub fn raised(&self) -> Round {
        self.promise.max(self.checkpoint_promise).max(self.jump_promise)
    }
}
