//! Newest-first replay: missed batches that only overwrite keys are fetched and executed from the end of the log.
//!
//! ```text
//! executed | in order --> ...... | chunk 3 --> | chunk 2 --> | chunk 1 --> | new commands
//! ```
//!
//! An overwrite never replaces a newer version. Each key is therefore written only once, however often it was
//! overwritten, and is current from then on. In-order execution continues with the remaining batches and skips these.

use crate::header::BatchId;
use crate::node::Node;
use crate::node::burst::{Burst, Turn};
use skink_engine::error::Fault;
use skink_engine::log::BodyReader;
use skink_engine::position::Instance;
use std::sync::Arc;

/// Batches per chunk. A chunk is requested in ascending order, the direction in which the OS reads a WAL ahead.
const PIECE: usize = 64;

/// The state of newest-first replay.
#[derive(Default)]
pub(super) struct Backwards {
    /// The last instance that has been considered for newest-first replay.
    looked: Instance,
    /// The selected batches, ascending.
    batches: Vec<(Instance, BatchId)>,
    /// Length of the prefix of `batches` that has not been started.
    left: usize,
    /// Batches that are started but not executed, in request order. No other payloads are requested, so that these fit
    /// in the payload cache.
    begun: Vec<(Instance, BatchId)>,
    /// Total bytes of the missing payloads, until the disk has been checked for enough free space.
    unchecked: Option<u64>,
}

impl Backwards {
    /// Starts the next chunk if few started batches remain.
    fn go_on(&mut self, executed: Instance) {
        self.begun.retain(|(instance, _)| *instance > executed);
        let passed = self.passed(executed);
        while self.begun.len() < PIECE && self.left > passed {
            let first = self.left.saturating_sub(PIECE).max(passed);
            self.begun.extend_from_slice(&self.batches[first..self.left]);
            self.left = first;
        }
    }

    /// Returns how many of the selected batches in-order execution has passed.
    fn passed(&self, executed: Instance) -> usize {
        self.batches.partition_point(|(instance, _)| *instance <= executed)
    }
}

impl Node {
    /// Returns the number of batches replayed newest-first that in-order execution has not reached yet.
    pub(crate) fn executed_backwards(&self) -> u64 {
        let backwards = &self.execution.early.backwards;
        let looked_at = backwards.batches.len() - backwards.left.max(backwards.passed(self.executed()));
        looked_at.saturating_sub(backwards.begun.len()) as u64
    }

    /// Returns whether the recovery mode allows newest-first replay and enough payloads are missing to justify it.
    pub(super) fn may_go_backwards(&self) -> bool {
        let is_replay =
            self.options.recovery.replays_newest_first() && !self.handoffs.is_open() && !self.stays_in_order();
        is_replay && self.protocol.missing_payloads() > self.options.early_lag
    }

    /// Executes the newest remaining batches that have arrived, for at most one time slice, and fetches the next ones.
    pub(in crate::node) fn execute_backwards(&mut self) -> Result<(), Fault> {
        let executed = self.executed();
        self.execution.early.backwards.go_on(executed);
        if self.execution.early.backwards.begun.is_empty() {
            self.look_for_overwrites();
        } else if self.execution.are_installed && self.may_execute_early() {
            self.execute_begun()?;
        }
        let backwards = &mut self.execution.early.backwards;
        backwards.go_on(executed);
        self.engine.set_catching_up(!backwards.begun.is_empty());
        self.is_stirred |= self.protocol.fetch_first(&backwards.begun);
        Ok(())
    }

    /// Selects batches for newest-first replay among those not yet considered.
    fn look_for_overwrites(&mut self) {
        let plan = &self.execution.plan;
        let Some(entered) = plan.entered().filter(|_| plan.is_indexed()) else { return };
        let mut looked = self.execution.early.backwards.looked.max(self.executed());
        let are_many = entered.get().saturating_sub(looked.get()) > self.options.early_lag as u64;
        if !are_many || !self.may_go_backwards() {
            return;
        }
        let (mut batches, mut missing, mut bytes) = (Vec::new(), 0, 0);
        while let Some(planned) = plan.get(looked.next()).filter(|_| plan.barrier(looked.next()).is_none()) {
            looked = looked.next();
            let Some(header) = planned.header().filter(|header| !self.protocol.has_payload(&header.id)) else {
                continue;
            };
            missing += 1;
            bytes += header.payload_len();
            if plan.is_free(looked) {
                batches.push((looked, header.id));
            }
        }
        // Selecting only a few scattered batches would make the donor read its WAL twice.
        let is_worth = batches.len() > self.options.early_lag && 2 * batches.len() >= missing;
        let backwards = &mut self.execution.early.backwards;
        backwards.looked = looked;
        if is_worth {
            *backwards = Backwards { looked, left: batches.len(), batches, begun: Vec::new(), unchecked: Some(bytes) };
        }
    }

    /// Checks, before the first batch, that the disk has space for the WAL, the state and compaction's copy of the
    /// state, because no checkpoint can free space until replay is complete. The first batch gives the ratio of command
    /// size to payload size. Without enough space, everything is left to in-order execution.
    fn has_room_to_go_backwards(&mut self, first: Instance) -> bool {
        let Some(bytes) = self.execution.early.backwards.unchecked.take() else { return true };
        let times = self.execution.plan.get(first).and_then(|planned| {
            let plain = planned.part.as_ref()?.loaded.as_ref()?.bytes() as u64;
            Some(plain.div_ceil(planned.header()?.payload_len().max(1)))
        });
        let has_room = times.is_some_and(|times| self.engine.has_room_for(bytes.saturating_mul(1 + 2 * times)));
        let backwards = &mut self.execution.early.backwards;
        match has_room {
            true => tracing::info!(batches = backwards.batches.len(), "replaying overwrite-only batches newest first"),
            false => *backwards = Backwards { looked: backwards.looked, ..Backwards::default() },
        }
        has_room
    }

    fn execute_begun(&mut self) -> Result<(), Fault> {
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        let (mut burst, turn, mut at) = (Burst::default(), Turn::begin(&engine), 0);
        if self.execution.rest.forbids(&turn) {
            return Ok(());
        }
        while let Some((instance, id)) = self.execution.early.backwards.begun.get(at).copied() {
            let is_here = self.payloads.get(&id).is_some()
                || self.protocol.payload(&id).is_some_and(|it| self.log.is_written(it));
            if !is_here && !self.execution.plan.is_executed(instance) {
                at += 1;
                continue;
            }
            let is_short = burst.commands() > 0 && self.execution.rest.cuts_short(&turn, self.now);
            if is_short || burst.is_over() || turn.is_slow(burst.commands()) {
                self.is_stirred = true;
                break;
            }
            if !self.load(instance, &mut reader)? || !self.has_room_to_go_backwards(instance) {
                break;
            }
            let Some((commands, bytes)) = self.execute_ripe(instance, &mut reader)? else { break };
            burst.add(1, commands, bytes);
            self.execution.early.backwards.begun.remove(at);
            self.execution.early.backward_batches += 1;
            if self.protocol.has_payload(&id) {
                self.payloads.forget(&id);
            }
        }
        self.execution.rest.after(&turn, burst.commands(), self.now);
        Ok(())
    }
}
