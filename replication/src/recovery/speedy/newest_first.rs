//! Newest-first replay: missed batches that only overwrite keys are fetched and executed from the end of the log.
//!
//! ```text
//! executed | in order --> ...... | chunk 3 --> | chunk 2 --> | chunk 1 --> | new commands
//! ```
//!
//! An overwrite never replaces a newer version. Each key is therefore written only once, however often it was
//! overwritten, and is current from then on. In-order execution continues with the remaining batches and skips these.

use super::stays_in_order;
use crate::core::Core;
use crate::execution::budget::{ExecutionBudget, TimeSlice};
use crate::header::BatchId;
use crate::recovery::speedy::out_of_order::OutOfOrder;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use std::sync::Arc;

/// Batches per chunk. A chunk is requested in ascending order, the direction in which the OS reads a WAL ahead.
const PIECE: usize = 64;

/// The state of newest-first replay.
#[derive(Default)]
pub(crate) struct NewestFirst {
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

impl NewestFirst {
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

    /// Returns the number of executed batches after `executed`.
    pub(super) fn executed_after(&self, executed: Instance) -> u64 {
        (self.batches.len() - self.left.max(self.passed(executed))).saturating_sub(self.begun.len()) as u64
    }
}

/// Returns whether the recovery mode allows newest-first replay and enough payloads are missing to justify it.
pub(super) fn is_worthwhile(core: &Core) -> bool {
    let is_replay = core.cx.options.recovery.replays_newest_first()
        && core.execution.snapshot_index().is_none()
        && !stays_in_order(core);
    is_replay && core.paxos().missing_payloads() > core.cx.options.out_of_order_lag
}

impl OutOfOrder<'_> {
    /// Executes the newest remaining batches that have arrived, for at most one time slice, and fetches the next ones.
    pub(crate) fn execute_newest_first(&mut self) -> Result<(), Fault> {
        let executed = self.core.executed();
        self.state.newest_first.go_on(executed);
        if self.state.newest_first.begun.is_empty() {
            self.select_overwrites();
        } else if self.core.execution.are_installed() && self.is_allowed() {
            self.execute_begun()?;
        }
        let newest_first = &mut self.state.newest_first;
        newest_first.go_on(executed);
        self.core.cx.engine.set_catching_up(!newest_first.begun.is_empty());
        let is_new = self.core.ordering.paxos.fetch_first(&newest_first.begun);
        self.core.cx.wake_if(is_new);
        Ok(())
    }

    /// Selects batches for newest-first replay among those not yet considered.
    fn select_overwrites(&mut self) {
        let dependency_log = &self.state.log;
        let Some(entered) = dependency_log.entered().filter(|_| dependency_log.is_indexed()) else { return };
        let mut looked = self.state.newest_first.looked.max(self.core.executed());
        let are_many = entered.get().saturating_sub(looked.get()) > self.core.cx.options.out_of_order_lag as u64;
        if !are_many || !is_worthwhile(self.core) {
            return;
        }
        let (mut batches, mut missing, mut bytes) = (Vec::new(), 0, 0);
        while let Some(log_entry) =
            dependency_log.get(looked.next()).filter(|_| dependency_log.barrier(looked.next()).is_none())
        {
            looked = looked.next();
            let Some(header) = log_entry.header().filter(|header| !self.core.ordering.paxos.has_payload(&header.id))
            else {
                continue;
            };
            missing += 1;
            bytes += header.payload_len();
            if dependency_log.is_free(looked) {
                batches.push((looked, header.id));
            }
        }
        // Selecting only a few scattered batches would make the donor read its WAL twice.
        let is_worth = batches.len() > self.core.cx.options.out_of_order_lag && 2 * batches.len() >= missing;
        let newest_first = &mut self.state.newest_first;
        newest_first.looked = looked;
        if is_worth {
            *newest_first =
                NewestFirst { looked, left: batches.len(), batches, begun: Vec::new(), unchecked: Some(bytes) };
        }
    }

    /// Checks, before the first batch, that the disk has space for the WAL, the state and compaction's copy of the
    /// state, because no checkpoint can free space until replay is complete. The first batch gives the ratio of command
    /// size to payload size. Without enough space, everything is left to in-order execution.
    fn has_room_for_newest_first(&mut self, first: Instance) -> bool {
        let Some(bytes) = self.state.newest_first.unchecked.take() else { return true };
        let times = self.state.log.get(first).and_then(|log_entry| {
            let plain = log_entry.part.as_ref()?.loaded()?.bytes() as u64;
            Some(plain.div_ceil(log_entry.header()?.payload_len().max(1)))
        });
        let has_room = times.is_some_and(|times| self.core.cx.engine.has_room_for(bytes.saturating_mul(1 + 2 * times)));
        let newest_first = &mut self.state.newest_first;
        match has_room {
            true => {
                tracing::info!(batches = newest_first.batches.len(), "replaying overwrite-only batches newest first")
            }
            false => *newest_first = NewestFirst { looked: newest_first.looked, ..NewestFirst::default() },
        }
        has_room
    }

    fn execute_begun(&mut self) -> Result<(), Fault> {
        let engine = Arc::clone(&self.core.cx.engine);
        let mut reader = BodyReader::new(engine.log_files());
        let (mut burst, turn, mut at) = (ExecutionBudget::default(), TimeSlice::begin(&engine), 0);
        if self.core.execution.backoff.forbids(&turn) {
            return Ok(());
        }
        while let Some((instance, id)) = self.state.newest_first.begun.get(at).copied() {
            let is_here = self.core.ordering.payloads.get(&id).is_some()
                || self.core.ordering.paxos.payload(&id).is_some_and(|it| self.core.ordering.wal.is_written(it));
            if !is_here && !self.state.log.is_executed(instance) {
                at += 1;
                continue;
            }
            let is_short = burst.commands() > 0 && self.core.execution.backoff.cuts_short(&turn, self.core.cx.now);
            if is_short || burst.is_over() || turn.is_slow(burst.commands()) {
                self.core.cx.wake();
                break;
            }
            if !self.load(instance, &mut reader)? || !self.has_room_for_newest_first(instance) {
                break;
            }
            let Some((commands, bytes)) = self.execute_ready_commands(instance, &mut reader)? else { break };
            burst.add(1, commands, bytes);
            self.state.newest_first.begun.remove(at);
            self.state.counts.backward_batches += 1;
            if self.core.ordering.paxos.has_payload(&id) {
                self.core.ordering.payloads.forget(&id);
            }
        }
        self.core.execution.backoff.after(&turn, burst.commands(), self.core.cx.now);
        Ok(())
    }
}
