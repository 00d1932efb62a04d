//! In-order execution of decided batches, and replies to this replica's clients.
//!
//! A batch whose payload is missing, or that hits a full disk, blocks all later batches. After a full disk the batch
//! resumes at the command that failed: each command is executed completely or not at all.

mod payload;
mod prefetch;
mod read_release;

use super::Node;
use super::batches::{PendingReply, Waiter};
use super::dependency_log::DependencyLog;
use super::execution_budget::{ExecutionBudget, ReplayBackoff, TimeSlice};
use super::out_of_order::OutOfOrder;
use super::parallel::Parallel;
use super::partial_batch::{Loaded, PartialBatch};
use crate::batch::LocalCommand;
use crate::deduplication::Verdict;
use crate::executor::{Work, execute_in_order};
use crate::header::{BatchId, Content, Header};
use crate::parallelizer::executor::OnEngine;
use crate::paxos::{Barrier, Delivered, DeliveredContent};
use crate::progress::Progress;
use crate::read_ahead::ReadAhead;
use skink_engine::command::Reply;
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::BodyReader;
use std::collections::VecDeque;
use std::sync::Arc;

/// Ticks after startup during which a replica first contacts its peers and answers clients, before it starts replay.
const CONTACT_TICKS: u64 = 20;
/// Maximum batches advanced over in one time slice. Those already executed out of order cost almost nothing.
const MAX_PASSED: usize = 4096;
/// Backlog of decided batches above which a node with a full disk stalls.
const MAX_DELIVERED: usize = 1 << 16;
/// Backlog of payload bytes that a replica which keeps up never reaches: twice the limit on undecided bytes.
const HEAVY_BYTES: u64 = 128 << 20;

/// A batch that is being executed.
struct Current {
    commands: Vec<LocalCommand>,
    replies: Vec<Reply>,
    waiter: Option<Waiter>,
}

/// The state of execution.
pub(super) struct Execution {
    pub(super) progress: Progress,
    pub(super) delivered: VecDeque<Delivered>,
    /// Total payload bytes of `delivered`.
    delivered_bytes: u64,
    /// The first batch of `delivered`, if its execution has begun.
    current: Option<Current>,
    /// The disk-full error that blocks execution.
    blocked_by: Option<String>,
    /// Whether any client has been answered since startup.
    pub(super) has_answered: bool,
    /// Whether all segments are installed, or execution has stopped waiting for them.
    pub(super) are_installed: bool,
    /// Ticks allowed for indexing one segment. Set if the segments come from another replica's checkpoint and have no
    /// index images.
    pub(super) reading_ticks: Option<u64>,
    /// While segments are being installed: how many are, and the tick at which that count last changed.
    pub(super) installed: (usize, u64),
    /// During a hand-off, the instance of the donor's cut. In-order execution is paused while this is set.
    snapshot_index: Option<Instance>,
    pub(super) dependency_log: DependencyLog,
    pub(super) out_of_order: OutOfOrder,
    pub(super) rest: ReplayBackoff,
    /// Prefetches the payloads of the next batches.
    pub(super) ahead: Option<ReadAhead>,
    pub(super) parallel: Parallel,
    pub(super) commands: u64,
    pub(super) batches: u64,
    /// The split point between old and new commands: the last instance decided when this replica rejoined, once known.
    pub(super) split: Option<Instance>,
    /// Number of executed commands after the split point.
    pub(super) new_commands: u64,
}

impl Execution {
    pub(super) fn new(progress: Progress) -> Execution {
        Execution {
            progress,
            delivered: VecDeque::new(),
            delivered_bytes: 0,
            current: None,
            blocked_by: None,
            has_answered: false,
            are_installed: false,
            reading_ticks: None,
            installed: (0, 0),
            snapshot_index: None,
            dependency_log: DependencyLog::default(),
            out_of_order: OutOfOrder::default(),
            rest: ReplayBackoff::default(),
            ahead: None,
            parallel: Parallel::default(),
            commands: 0,
            batches: 0,
            split: None,
            new_commands: 0,
        }
    }

    pub(super) fn deliver(&mut self, delivered: Vec<Delivered>) {
        self.delivered_bytes += delivered.iter().map(Delivered::payload_len).sum::<u64>();
        if delivered.len() <= self.delivered.capacity() {
            return self.delivered.extend(delivered);
        }
        // The whole missed range arrives at once. Move the entries from the local WAL instead, as there are fewer.
        let before = std::mem::replace(&mut self.delivered, delivered.into());
        before.into_iter().rev().for_each(|earlier| self.delivered.push_front(earlier));
    }

    /// Records that `commands` commands of a batch were just executed.
    pub(super) fn count(&mut self, instance: Instance, commands: usize) {
        if self.split.is_some_and(|split| instance > split) {
            self.new_commands += commands as u64;
        }
    }

    /// Returns the last instance whose header has been delivered.
    pub(super) fn delivered(&self) -> Instance {
        self.delivered.back().map_or(self.progress.instance, |last| last.instance)
    }

    /// Returns whether the next delivered entry directly follows the last executed one.
    pub(super) fn goes_on(&self) -> bool {
        self.delivered.front().is_some_and(|next| next.instance == self.progress.instance.next())
    }

    pub(super) fn is_stalled(&self) -> bool {
        // Never stall during a hand-off: closing the sessions would stop it.
        self.snapshot_index.is_none() && self.is_full() && self.delivered.len() > MAX_DELIVERED
    }

    /// Returns whether execution is waiting for disk space.
    pub(super) fn is_full(&self) -> bool {
        self.blocked_by.is_some()
    }

    /// Returns the error that blocks execution.
    pub(super) fn blocked_by(&self) -> Option<&str> {
        self.blocked_by.as_deref()
    }

    /// Records a disk-full error, or clears it with `None`.
    pub(super) fn note_room(&mut self, fault: Option<&str>) {
        self.blocked_by = fault.map(str::to_string);
    }

    /// Removes and returns the replies of batches that are blocked on a full disk and have waited for `ticks` ticks.
    pub(super) fn take_late(&mut self, now: u64, ticks: u64) -> Vec<PendingReply> {
        let current = self.current.as_mut().and_then(|current| Waiter::take_late(&mut current.waiter, now, ticks));
        current.into_iter().chain(self.parallel.take_late(now, ticks)).collect()
    }

    /// Returns whether a batch has been executed or never will be.
    pub(super) fn is_over(&self, id: &BatchId) -> bool {
        self.progress.ids.is_over(id)
    }

    /// Replaces the execution progress with that of an installed checkpoint or a hand-off.
    pub(super) fn install(&mut self, progress: Progress) {
        assert!(!self.is_within_a_batch(), "E3: state replaced in the middle of a batch");
        self.delivered.retain(|delivered| delivered.instance > progress.instance);
        self.delivered_bytes = self.delivered.iter().map(Delivered::payload_len).sum();
        // The new state lacks the effects of out-of-order execution beyond its own instance.
        self.dependency_log.clear();
        self.out_of_order.clear();
        self.note_room(None);
        self.progress = progress;
    }

    /// Returns whether a batch has been started but not finished.
    pub(super) fn is_within_a_batch(&self) -> bool {
        self.current.is_some() || self.parallel.is_busy()
    }

    /// Returns the last instance up to which headers follow the executed prefix without a gap.
    pub(super) fn covered(&self) -> Instance {
        if self.goes_on() { self.delivered() } else { self.progress.instance }
    }

    /// Returns whether the state reflects exactly a log prefix, with nothing executed out of order or in part.
    pub(super) fn is_in_order(&self) -> bool {
        self.snapshot_index.is_none() && !self.is_within_a_batch() && self.last_out_of_order() <= self.progress.instance
    }

    /// Returns the last instance with a command that was executed out of order.
    pub(super) fn last_out_of_order(&self) -> Instance {
        self.dependency_log.last_out_of_order()
    }

    /// Sets the instance up to which the state is being handed off, or clears it with `None`.
    pub(super) fn set_snapshot_index(&mut self, snapshot_index: Option<Instance>) {
        self.snapshot_index = snapshot_index;
        self.dependency_log.set_snapshot_index(snapshot_index.unwrap_or_default());
        self.out_of_order.forget_chains();
    }

    /// Returns whether an instance is skipped because the hand-off delivers its effects.
    pub(super) fn is_covered_by_handoff(&self, instance: Instance) -> bool {
        self.snapshot_index.is_some_and(|snapshot_index| instance <= snapshot_index)
    }

    /// Returns the instance up to which dependencies are known: every instance up to it is in the dependency log,
    /// executed, or covered by the hand-off, which needs no headers.
    fn known(&self) -> Instance {
        let entered = self.dependency_log.entered().filter(|_| self.goes_on());
        entered.max(self.snapshot_index).unwrap_or(self.progress.instance)
    }

    /// Removes and returns the next delivered entry, if its instance is at most `snapshot_index`.
    pub(super) fn take_up_to(&mut self, snapshot_index: Instance) -> Option<Delivered> {
        let next = self.delivered.pop_front_if(|next| next.instance <= snapshot_index)?;
        self.delivered_bytes -= next.payload_len();
        Some(next)
    }

    /// Returns whether the backlog has so many bytes that it is slow to fetch and execute, however few batches it has.
    pub(super) fn is_heavy(&self) -> bool {
        self.delivered_bytes > HEAVY_BYTES
    }
}

impl Node {
    /// Executes decided batches whose payloads are available, for at most one time slice.
    pub(super) fn execute_ready(&mut self) -> Result<(), Fault> {
        let arrived = self.payloads.take_arrived();
        let must_wait = self.is_just_started() || self.execution.snapshot_index.is_some() || self.handoffs.is_asking();
        self.read_ahead(!must_wait);
        if must_wait || self.waits_for_segments() || self.waits_for_table() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        // Use longer time slices well before the backlog counts as heavy.
        let has_many = self.execution.delivered.len() > self.out_of_order_lag()
            || self.execution.delivered_bytes > HEAVY_BYTES / 8;
        // A request takes several round trips, and a long time slice would delay each of them.
        let is_asked = self.batches.is_any_awaited() || self.reads.parked() > 0;
        let is_unhurried = !is_asked || !self.options.recovery.executes_ahead();
        let mut burst =
            if has_many && is_unhurried { ExecutionBudget::behind(arrived) } else { ExecutionBudget::default() };
        let (mut left, durable) = (self.burst(), self.protocol.deliverable());
        let turn = TimeSlice::begin(&engine);
        // Back off only while replaying old commands. New ones keep arriving, so throttling them could prevent
        // catch-up.
        let are_old = self.is_replaying();
        if are_old && self.execution.rest.forbids(&turn) {
            return Ok(());
        }
        for _ in 0..MAX_PASSED {
            let is_short = are_old && burst.commands() > 0 && self.execution.rest.cuts_short(&turn, self.now);
            if left == 0 || is_short || burst.is_over() || turn.is_slow(burst.commands()) {
                break;
            }
            let before = (self.execution.batches, self.execution.commands);
            if self.execution.goes_on() && self.execution.current.is_none() {
                let (in_parallel, bytes) = self.execute_in_parallel(&mut reader)?;
                if self.execution.parallel.is_busy() {
                    return Ok(());
                }
                if in_parallel > 0 {
                    burst.add(self.execution.batches - before.0, in_parallel, bytes);
                    left -= 1;
                    continue;
                }
            }
            // A newly added replica may receive entries before the state that they follow.
            let Some(next) = self.execution.delivered.front().filter(|_| self.execution.goes_on()) else { break };
            let instance = next.instance;
            // Execute in order only what is durable here: a cut includes it and refers to its WAL position.
            if instance > durable {
                return Ok(());
            }
            // A batch that was already executed out of order does not count against the budget.
            let (is_executed, mut bytes) = (self.execution.dependency_log.is_executed(instance), 0);
            let goes_on = match next.content.clone() {
                DeliveredContent::Header { header, payload } => {
                    if let Content::Commands { payload_len, .. } = header.content
                        && !is_executed
                    {
                        bytes = payload_len as usize;
                    }
                    self.execute_header(instance, &header, payload, &mut reader)?
                }
                DeliveredContent::Barrier(barrier) => {
                    self.execution.progress.pass(instance);
                    self.barrier_passed(barrier)?;
                    true
                }
                DeliveredContent::StopSign(stop_sign) => {
                    self.execution.progress.pass(instance);
                    self.stop_sign_passed(instance, &stop_sign)?;
                    true
                }
            };
            if !goes_on {
                return Ok(());
            }
            self.execution.take_up_to(instance);
            if !is_executed {
                burst.add(self.execution.batches - before.0, self.execution.commands - before.1, bytes);
                left -= 1;
            }
        }
        if are_old {
            self.execution.rest.after(&turn, burst.commands(), self.now);
        }
        self.needs_poll |= self.execution.goes_on();
        Ok(())
    }

    fn execute_header(
        &mut self,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        if self.execution.progress.ids.verdict(&header.id) == Verdict::Skip {
            self.execution.progress.deliver(instance, header);
            self.payloads.forget(&header.id);
            return Ok(true);
        }
        if header.content == Content::CheckpointMarker {
            self.execution.progress.deliver(instance, header);
            drop(self.batches.take(&header.id));
            self.marker_passed(instance, &header.id);
            return Ok(true);
        }
        let time_ms = self.execution.progress.time_ms.max(header.time_ms);
        if self
            .execution
            .dependency_log
            .get(instance)
            .and_then(|log_entry| log_entry.part.as_ref())
            .is_some_and(|part| part.is_begun())
        {
            return self.execute_rest(instance, header, payload, reader);
        }
        if self.execution.current.is_none() {
            let Some((commands, waiter)) = self.take_commands(instance, header, payload, reader)? else {
                return Ok(false);
            };
            self.execution.current = Some(Current { commands, replies: Vec::new(), waiter });
        }
        let Some(current) = &mut self.execution.current else { return Ok(false) };
        let work = Work { instance, time_ms, commands: &current.commands };
        let result = execute_in_order(&work, &OnEngine::new(&self.engine), &mut current.replies);
        if !self.has_room(result)? {
            return Ok(false);
        }
        if let Some(Current { commands, replies, waiter }) = self.execution.current.take() {
            self.execution.count(instance, commands.len());
            self.batch_executed(instance, header, commands.len(), waiter.map(|waiter| (waiter.reply, replies)));
        }
        Ok(true)
    }

    /// Executes the remaining commands of a batch that was partially executed out of order.
    fn execute_rest(
        &mut self,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        let log_entry = self.execution.dependency_log.get_mut(instance);
        let Some((mut part, time_ms)) = log_entry.and_then(|it| Some((it.part.take()?, it.time_ms))) else {
            return Ok(false);
        };
        let result = self.execute_partial_batch(&mut part, instance, time_ms, header, payload, reader);
        let is_over = matches!(result, Ok(true));
        if is_over {
            let own = self.batches.take(&header.id).and_then(|own| own.reply);
            let answer = own.and_then(|reply| Some((reply, part.take_replies()?)));
            self.batch_executed(instance, header, part.len(), answer);
        } else if let Some(log_entry) = self.execution.dependency_log.get_mut(instance) {
            log_entry.part = Some(part);
        }
        result
    }

    fn execute_partial_batch(
        &mut self,
        part: &mut PartialBatch,
        instance: Instance,
        time_ms: u64,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        if part.is_whole() {
            return Ok(true);
        }
        if part.loaded.is_none() {
            let own = self.batches.get(&header.id).map(|own| own.commands.clone());
            let is_own = own.is_some();
            let commands = match own {
                Some(commands) => Some(commands),
                None => self.read_commands(instance, header, payload, reader)?,
            };
            let Some(commands) = commands else { return Ok(false) };
            part.load(Loaded::new(commands, |key| self.engine.hash(key)), is_own);
        }
        let work = Work { instance, time_ms, commands: &[] };
        let left = part.left();
        let result = part.execute_rest(&work, &OnEngine::new(&self.engine));
        self.execution.count(instance, left - part.left());
        self.has_room(result)
    }

    /// Records whether an execution result was a disk-full error, and returns `false` if so. Propagates other faults.
    fn has_room(&mut self, result: Result<(), Fault>) -> Result<bool, Fault> {
        match result {
            Err(fault) if fault.is_transient() => self.execution.note_room(Some(&fault.to_string())),
            result => {
                result?;
                self.execution.note_room(None);
            }
        }
        Ok(!self.execution.is_full())
    }

    /// Records that a batch and all earlier batches are fully executed, and sends the batch's replies.
    pub(super) fn batch_executed(
        &mut self,
        instance: Instance,
        header: &Header,
        commands: usize,
        answer: Option<(PendingReply, Vec<Reply>)>,
    ) {
        self.execution.progress.deliver(instance, header);
        self.payloads.forget(&header.id);
        self.flow.executed(header);
        self.execution.batches += 1;
        self.execution.commands += commands as u64;
        if let Some((reply, replies)) = answer {
            self.outputs.push(reply.executed(replies));
        }
    }

    /// Handles an executed barrier, which marks where a replica that lost its disk rejoins the cluster.
    pub(super) fn barrier_passed(&mut self, barrier: Barrier) -> Result<(), Fault> {
        if self.is_own_barrier(barrier) { self.increment_incarnation() } else { Ok(()) }
    }

    pub(super) fn is_own_barrier(&self, barrier: Barrier) -> bool {
        barrier.replica == self.own && Some(barrier.incarnation) == self.protocol.incarnation(self.own)
    }

    /// Returns whether this replica has just started with a large backlog and has not answered a client yet. Contacting
    /// peers and serving the first requests then take priority over replay, whose first batches need all segments.
    pub(super) fn is_just_started(&self) -> bool {
        self.now < CONTACT_TICKS && self.is_behind() && !self.execution.has_answered
    }

    /// Returns whether a donor may still offer a cut, which would make it pointless to examine the delivered entries.
    pub(super) fn may_still_fast_forward(&self) -> bool {
        self.handoffs.is_asking() || self.is_just_started() && self.seeks_first_donor()
    }

    /// Returns whether the backlog is large enough to execute the commands that clients wait for out of order.
    pub(super) fn is_behind(&self) -> bool {
        let execution = &self.execution;
        let is_far = execution.delivered.len() > self.out_of_order_lag()
            || execution.is_heavy()
            || execution.snapshot_index.is_some();
        self.options.recovery.executes_ahead() && is_far && !self.is_standalone_replay_complete()
    }

    /// Returns whether this replica is behind and the next batch in log order is an old one.
    pub(super) fn is_replaying(&self) -> bool {
        self.is_behind() && self.execution.split.is_some_and(|split| self.executed() < split)
    }

    /// Returns whether the state reflects exactly a log prefix, with nothing executed out of order or in part.
    pub fn is_in_order(&self) -> bool {
        self.execution.is_in_order()
    }

    /// Returns the last instance with a command executed out of order. Irrelevant once in-order execution has reached
    /// it.
    pub fn last_out_of_order(&self) -> Instance {
        self.execution.last_out_of_order()
    }
}
