//! One time slice of in-order execution: about a millisecond of decided batches, after which the node handles messages.
//!
//! A batch whose payload is missing, or that hits a full disk, blocks all later batches. After a full disk the batch
//! resumes at the command that failed: each command is executed completely or not at all. If compaction can prevent
//! that, the batch [waits](super::space) before it begins.
//!
//! Batches go to the [worker pool](super::workers) if there is one. This thread executes the other log entries, script
//! rounds, batches that were partially executed out of order, and everything while a multi-key read is in progress.
//!
//! The node first calls `prefetch_payloads`, which has another thread read the payloads of a long backlog. It then
//! calls `begin_slice`, and `run` until that returns no `Boundary`.

use super::{Current, Execution, Totals};
use crate::batch::LocalCommand;
use crate::core::context::Context;
use crate::core::execution::budget::{BRIEF_COMMANDS, ExecutionBudget, MAX_SLICE_BYTES, MAX_SLICE_COMMANDS, TimeSlice};
use crate::core::execution::partial_batch::{Loaded, PartialBatch, PartialBatches};
use crate::core::execution::read_ahead::OldBatch;
use crate::core::execution::workers::InFlight;
use crate::core::ordering::Ordering;
use crate::core::ordering::batches::Waiter;
use crate::parallelizer::driver::OnEngine;
use crate::parallelizer::pool;
use crate::parallelizer::work::Work;
use crate::parallelizer::work::execute_in_order;
use crate::paxos::{Barrier, Delivered, DeliveredContent, StopSign};
use crate::types::deduplication::Verdict;
use crate::types::header::{Content, Header};
use skink_engine::command::{self, Reply};
use skink_engine::engine::{Drafted, Engine};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::BodyReader;
use std::sync::Arc;

/// Maximum batches advanced over in one time slice. Those already executed out of order cost almost nothing.
const MAX_PASSED: usize = 4096;
/// Backlog, in batches, at which prefetching starts (`PREFETCH_START`) and below which it stops (`PREFETCH_STOP`).
const PREFETCH_START: usize = 128;
const PREFETCH_STOP: usize = 16;
/// This many next batches are not prefetched: they are executed before another thread could read them.
const PREFETCH_SKIP: u64 = 8;
/// Retrying a command that is blocked on disk space takes at most one part in this many of the time. Each attempt
/// evaluates it again, and meanwhile no tick passes and no request times out.
const RETRY_FACTOR: u32 = 10;
/// Maximum prefetch distance, in batches.
const PREFETCH_DISTANCE: u64 = 1024;

/// A log entry that in-order execution has just passed, and that concerns more than the state.
pub(crate) enum Boundary {
    CheckpointMarker(Instance, Arc<Header>),
    /// A replica that lost its disk rejoins the cluster here.
    Barrier(Barrier),
    /// The last entry of a configuration.
    StopSign(Instance, Box<StopSign>),
}

/// A time slice in progress. It is interrupted at each [`Boundary`].
pub(crate) struct Slice<'e> {
    reader: BodyReader<'e>,
    timer: TimeSlice<'e>,
    budget: ExecutionBudget,
    /// How many more batches may be executed, and how many more entries may be visited.
    batches_left: usize,
    entries_left: usize,
    /// Only what is durable here is executed in order: a cut includes it and refers to its WAL position.
    durable: Instance,
    /// Whether the slice replays old commands. New ones keep arriving, so backing off could prevent catch-up.
    is_replay: bool,
}

/// The commands of a batch, and the waiter for their replies.
type Taken = (Vec<LocalCommand>, Option<Waiter>);

/// A batch of commands in the backlog.
struct BacklogBatch<'h> {
    instance: Instance,
    header: &'h Header,
    /// The WAL position of its payload at delivery.
    payload: Option<LogPosition>,
}
impl Execution {
    /// Starts a time slice, unless replay or a blocked command is backing off. `arrived` payloads have arrived since
    /// the last one. `is_awaited` says whether a local client waits for a write or a read.
    pub(crate) fn begin_slice<'e>(
        &self,
        engine: &'e Engine,
        cx: &mut Context,
        ordering: &Ordering,
        arrived: usize,
        is_awaited: bool,
    ) -> Option<Slice<'e>> {
        if self.is_full() && cx.elapsed() < self.retry_at {
            return None;
        }
        let options = &cx.options;
        let has_many = self.backlog.len() > self.out_of_order_lag(options) || self.backlog.is_growing_heavy();
        // A request takes several round trips, and a long time slice would delay each of them.
        let may_be_long = has_many && !(is_awaited && options.recovery.executes_ahead());
        let slice = Slice {
            reader: BodyReader::new(engine.log_files()),
            timer: TimeSlice::begin(engine),
            budget: if may_be_long { ExecutionBudget::behind(arrived) } else { ExecutionBudget::default() },
            batches_left: self.slice_batches(options),
            entries_left: MAX_PASSED,
            durable: ordering.paxos.deliverable(),
            is_replay: self.is_replaying(options, ordering),
        };
        (!(slice.is_replay && self.backoff.postpones(&slice.timer, cx))).then_some(slice)
    }

    /// Executes decided batches whose payloads are available, until the time slice ends or a boundary is passed. After
    /// a boundary, call this again with the same slice.
    pub(crate) fn run(
        &mut self,
        slice: &mut Slice<'_>,
        cx: &mut Context,
        ordering: &mut Ordering,
        partial: &mut dyn PartialBatches,
    ) -> Result<Option<Boundary>, Fault> {
        let retry_began = self.is_full().then(|| cx.elapsed());
        let boundary = self.run_to_boundary(slice, cx, ordering, partial)?;
        if let Some(began) = retry_began {
            self.retry_at = began + (cx.elapsed() - began) * RETRY_FACTOR;
        }
        Ok(boundary)
    }

    /// Executes the backlog from its front: in the worker pool where possible, and otherwise one entry at a time.
    /// `partial` has the batches of which recovery has executed commands out of order.
    fn run_to_boundary(
        &mut self,
        slice: &mut Slice<'_>,
        cx: &mut Context,
        ordering: &mut Ordering,
        partial: &mut dyn PartialBatches,
    ) -> Result<Option<Boundary>, Fault> {
        while slice.entries_left > 0 && slice.batches_left > 0 && !self.is_out_of_time(slice, cx.now) {
            slice.entries_left -= 1;
            let before = self.totals;
            // `current` is a batch that a full disk has interrupted on this thread, where it must also resume.
            if self.has_next() && self.current.is_none() {
                let bytes = self.execute_in_parallel(cx, ordering, partial, &mut slice.reader)?;
                // The pool has unfinished batches after its `join` only if the disk is full.
                if self.workers.is_busy() {
                    return Ok(None);
                }
                if self.totals.commands > before.commands {
                    self.charge(slice, before, bytes);
                    continue;
                }
            }
            // A newly added replica may receive entries before the state that they follow.
            let Some(next) = self.backlog.get(0).filter(|_| self.has_next()) else { break };
            let instance = next.instance;
            if instance > slice.durable {
                return Ok(None);
            }
            let is_executed = partial.get(instance).is_some_and(PartialBatch::is_whole);
            let (mut boundary, mut bytes) = (None, 0);
            match next.content.clone() {
                DeliveredContent::Header { header, payload } => {
                    bytes = header.payload_len() as usize;
                    let batch = BacklogBatch { instance, header: &header, payload };
                    // A batch that is a duplicate, or out of its proxy's sequence, has no effect (O3).
                    if self.progress.ids.verdict(&header.id) == Verdict::Skip {
                        self.progress.deliver(instance, &header);
                        ordering.payloads.forget(&header.id);
                    } else if header.content.is_marker() {
                        self.progress.deliver(instance, &header);
                        drop(ordering.batches.take(&header.id));
                        boundary = Some(Boundary::CheckpointMarker(instance, Arc::clone(&header)));
                    } else if header.content == Content::AbortedRound {
                        self.progress.deliver(instance, &header);
                        ordering.payloads.forget(&header.id);
                        if let Some(reply) = ordering.batches.take(&header.id).and_then(|own| own.reply) {
                            cx.emit(reply.executed(vec![Reply::Aborted]));
                        }
                    } else {
                        let is_done = match partial.get_mut(instance).filter(|part| part.is_begun()) {
                            Some(part) => self.execute_rest(cx, ordering, &batch, part, &mut slice.reader)?,
                            None => self.execute_batch(cx, ordering, &batch, &mut slice.reader)?,
                        };
                        if !is_done {
                            return Ok(None);
                        }
                    }
                }
                DeliveredContent::Barrier(barrier) => {
                    self.progress.pass(instance);
                    boundary = Some(Boundary::Barrier(barrier));
                }
                DeliveredContent::StopSign(stop_sign) => {
                    self.progress.pass(instance);
                    boundary = Some(Boundary::StopSign(instance, stop_sign));
                }
            }
            self.backlog.pop_up_to(instance);
            // A batch that was already executed out of order does not count against the budget.
            if !is_executed {
                self.charge(slice, before, bytes);
            }
            if boundary.is_some() {
                return Ok(boundary);
            }
        }
        if slice.is_replay {
            self.backoff.after(&slice.timer);
        }
        cx.wake_if(self.has_next());
        Ok(None)
    }

    /// Returns whether the slice must end: a replay makes way for clients, the budget is spent, or the disk is slow.
    fn is_out_of_time(&self, slice: &Slice<'_>, now: u64) -> bool {
        let commands = slice.budget.commands();
        slice.is_replay && commands > 0 && self.backoff.cuts_short(&slice.timer, now)
            || slice.budget.is_over()
            || slice.timer.is_slow(commands)
    }

    /// Charges the work done since the totals were `before`, for which `bytes` bytes of payloads were read.
    fn charge(&self, slice: &mut Slice<'_>, before: Totals, bytes: usize) {
        slice.budget.add(self.totals.batches - before.batches, self.totals.commands - before.commands, bytes);
        slice.batches_left -= 1;
    }

    /// Executes a batch on this thread. Returns `false` if its payload is missing or the disk is full.
    fn execute_batch(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        batch: &BacklogBatch<'_>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        // Only a script round has a guard. The leader that has drafted it may still have its write set.
        let drafted = batch.header.guard().and_then(|_| ordering.batches.take_drafted(&batch.header.id));
        let mut current = match self.current.take() {
            Some(current) => current,
            None if !self.has_space_for(cx, ordering, batch) => return Ok(false),
            None => match self.take_commands(cx, ordering, batch, reader)? {
                Some((commands, waiter)) => Current { commands, replies: Vec::new(), waiter },
                None => return Ok(false),
            },
        };
        let time_ms = self.progress.time_ms.max(batch.header.time_ms);
        let work = Work { instance: batch.instance, time_ms, commands: &current.commands };
        let mut result = Ok(());
        if batch.header.guard().is_some() && current.replies.is_empty() {
            result = execute_round(&cx.engine, &work, drafted.as_deref(), &mut current.replies);
        }
        let is_awaited = current.waiter.is_some();
        let result =
            result.and_then(|()| execute_in_order(&work, &OnEngine::new(&cx.engine), is_awaited, &mut current.replies));
        if result.is_err() {
            self.current = Some(current);
            return self.check_space(result);
        }
        self.blocked_by = None;
        let Current { commands, replies, waiter } = current;
        self.count(batch.instance, commands.len());
        self.finish_batch(cx, ordering, batch.instance, batch.header, commands.len());
        if let Some(waiter) = waiter {
            cx.emit(waiter.reply.executed(replies));
        }
        Ok(true)
    }

    /// Returns whether a batch may begin, rather than wait for compaction (S6).
    #[inline]
    fn has_space_for(&mut self, cx: &Context, ordering: &Ordering, batch: &BacklogBatch<'_>) -> bool {
        let max_written = batch.header.max_written();
        // `space` is a credit: what batches may write before the disk is measured again, which `renew` does.
        if self.space.take(cx, max_written) {
            return true;
        }
        // Waiting is useless unless a checkpoint is possible.
        let may_cut = self.is_in_order() && self.executed() >= ordering.configuration().start();
        !may_cut || self.space.renew(cx, max_written)
    }

    /// Like `execute_batch`, for the remaining commands of a batch that was partially executed out of order.
    fn execute_rest(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        batch: &BacklogBatch<'_>,
        part: &mut PartialBatch,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        let BacklogBatch { instance, header, payload } = *batch;
        if !part.is_whole() {
            if part.loaded().is_none() {
                let Some((loaded, is_own)) = Loaded::read(cx, ordering, instance, header, payload, reader)? else {
                    return Ok(false);
                };
                part.load(loaded, is_own);
            }
            let work = Work { instance, time_ms: self.progress.time_ms.max(header.time_ms), commands: &[] };
            let left = part.left();
            let result = part.execute_rest(&work, &OnEngine::new(&cx.engine));
            self.count(instance, left - part.left());
            if !self.check_space(result)? {
                return Ok(false);
            }
            self.blocked_by = None;
        }
        let reply = ordering.batches.take(&header.id).and_then(|own| own.reply);
        self.finish_batch(cx, ordering, instance, header, part.len());
        if let Some(reply) = reply
            && let Some(replies) = part.take_replies()
        {
            cx.emit(reply.executed(replies));
        }
        Ok(true)
    }

    /// Records that a batch and all earlier batches are fully executed.
    fn finish_batch(
        &mut self,
        cx: &Context,
        ordering: &mut Ordering,
        instance: Instance,
        header: &Header,
        commands: usize,
    ) {
        self.progress.deliver(instance, header);
        ordering.payloads.forget(&header.id);
        let work = self.recent_work.add(instance, cx.engine.store().collection_work(), cx.options.handoff.lag);
        self.replay.add(header, work);
        self.totals.cost += header.cost();
        self.totals.batches += 1;
        self.totals.commands += commands as u64;
    }

    /// Takes a batch's commands and the waiter for their replies. Returns `None` if the payload has not arrived yet.
    fn take_commands(
        &mut self,
        cx: &Context,
        ordering: &mut Ordering,
        batch: &BacklogBatch<'_>,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<Taken>, Fault> {
        let BacklogBatch { instance, header, payload } = *batch;
        if let Some(own) = ordering.batches.take(&header.id) {
            return Ok(Some(own.into_parts()));
        }
        let read_ahead = self.read_ahead.as_mut().filter(|_| ordering.payloads.cache.get(&header.id).is_none());
        let commands = match read_ahead.and_then(|read_ahead| read_ahead.take(instance.get())) {
            Some(commands) => Some(commands),
            None => ordering.read_commands(cx, instance, header, payload, reader)?,
        };
        Ok(commands.map(|commands| (commands, None)))
    }

    // ---- the worker pool ----

    /// Submits the next batches to the worker pool and waits for them. Returns the payload bytes submitted. Does
    /// nothing if there is no pool, if the next entry is not for the pool, or during a multi-key read, which must not
    /// see the intermediate states of parallel execution.
    pub(crate) fn execute_in_parallel(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        partial: &dyn PartialBatches,
        reader: &mut BodyReader<'_>,
    ) -> Result<usize, Fault> {
        let bytes = match self.workers.breadth() {
            Some(breadth) if !self.workers.is_busy() && !self.has_readers() => {
                self.feed_workers(cx, ordering, partial, reader, breadth)?
            }
            _ => 0,
        };
        if !self.workers.is_busy() {
            return Ok(0);
        }
        let blocked_by = self.workers.join();
        while let Some((InFlight { instance, header, commands, waiter }, replies)) = self.workers.take_finished() {
            self.count(instance, commands);
            self.finish_batch(cx, ordering, instance, &header, commands);
            self.backlog.pop_up_to(instance);
            if let Some(waiter) = waiter {
                cx.emit(waiter.reply.executed(replies));
            }
        }
        self.blocked_by = blocked_by?;
        Ok(bytes)
    }

    /// Submits one time slice of batches to a pool that works `breadth` times as fast as one thread.
    fn feed_workers(
        &mut self,
        cx: &Context,
        ordering: &mut Ordering,
        partial: &dyn PartialBatches,
        reader: &mut BodyReader<'_>,
        breadth: usize,
    ) -> Result<usize, Fault> {
        // The slice keeps its usual size while segments are being installed, and is brief if a replay delays clients.
        let breadth = if self.are_installed { breadth } else { 1 };
        let (max_commands, max_bytes) =
            match self.is_replaying(&cx.options, ordering) && self.backoff.has_clients(cx.now) {
                true => (BRIEF_COMMANDS, MAX_SLICE_BYTES),
                false => (breadth as u64 * MAX_SLICE_COMMANDS, breadth * MAX_SLICE_BYTES),
            };
        let (slice_batches, durable) = (self.slice_batches(&cx.options) * breadth, ordering.paxos.deliverable());
        self.workers.announce(self.backlog.expected_commands(slice_batches).min(max_commands as usize));
        // `ahead` is the progress that execution will have after the batches submitted so far.
        let (mut ahead, mut count, mut bytes) = (self.progress.clone(), 0, 0);
        for index in 0..slice_batches {
            let Some(next) = self.backlog.get(index).filter(|_| count < max_commands && bytes < max_bytes) else {
                break;
            };
            let (instance, DeliveredContent::Header { header, payload }) = (next.instance, next.content.clone()) else {
                break;
            };
            let Content::Commands { payload_len, guard: None, .. } = header.content else { break };
            let is_begun = partial.get(instance).is_some_and(PartialBatch::is_begun);
            if is_begun || instance > durable || ahead.ids.verdict(&header.id) == Verdict::Skip {
                break;
            }
            let batch = BacklogBatch { instance, header: &header, payload };
            // Only the first batch may measure the disk, because no other is executing then. For a later one the credit
            // must suffice, unless commands have run out of order, which makes waiting for a checkpoint useless.
            let has_space = match index {
                0 => self.has_space_for(cx, ordering, &batch),
                _ => self.space.take(cx, header.max_written()) || self.last_out_of_order > self.executed(),
            };
            if !has_space {
                break;
            }
            let Some((commands, waiter)) = self.take_commands(cx, ordering, &batch, reader)? else { break };
            let (time_ms, _) = ahead.deliver(instance, &header);
            count += commands.len() as u64;
            // The command with which a proxy has closed the batch can be thousands of times longer than the payload.
            bytes += commands.last().map_or(0, |last| last.plan.encoded_len()).max(payload_len as usize);
            self.workers.submit(
                pool::OwnedWork { instance, time_ms, commands, is_awaited: waiter.is_some() },
                header,
                waiter,
            );
        }
        Ok(bytes)
    }

    // ---- prefetching ----

    /// Requests, in execution order, payloads that are only in the WAL. Stops prefetching while in-order execution is
    /// paused, to leave the disk to client requests.
    pub(crate) fn prefetch_payloads(&mut self, ordering: &Ordering, partial: &dyn PartialBatches, is_executing: bool) {
        let (next, has_next, waiting) = (self.executed().next().get(), self.has_next(), self.backlog.len());
        let Some(ahead) = &mut self.read_ahead else { return };
        // `last` is the highest instance considered so far, and `is_busy` means that the reader thread runs. Also stop
        // a reader that execution has overtaken.
        if waiting < PREFETCH_STOP || !is_executing || ahead.is_busy() && ahead.last() < next {
            ahead.end();
        } else if ahead.has_capacity() && has_next && (ahead.is_busy() || waiting >= PREFETCH_START) {
            let (first, end) =
                ((ahead.last() + 1).max(next + PREFETCH_SKIP), next + PREFETCH_DISTANCE.min(waiting as u64));
            let entries = self.backlog.iter().take((end - next) as usize).skip((first - next) as usize);
            if let Some(last) = entries.clone().next_back() {
                ahead.ask(last.instance.get(), entries.filter_map(|it| only_in_wal(it, ordering, partial)).collect());
            }
        }
    }
}

/// Executes the first transactions of a script round together, and usually all. Appends a placeholder for the reply of
/// each, because the clients get those of the draft.
fn execute_round(
    engine: &Engine,
    work: &Work<'_>,
    drafted: Option<&Drafted>,
    replies: &mut Vec<Reply>,
) -> Result<(), Fault> {
    let plans = work.commands.iter().map(|local| &local.plan);
    let max_value_len = engine.format().shape.max_value_len as usize;
    if drafted.map_or(Ok(false), |drafted| drafted.commit(engine, plans.clone(), work.instance, work.time_ms))? {
        replies.resize(plans.len(), Reply::Null);
    }
    while replies.len() < plans.len() {
        let revision = work.instance.revision(replies.len() as u16);
        let context = command::Context { revision, now_ms: work.time_ms, max_value_len };
        match engine.store().execute_together(plans.clone().skip(replies.len()), context)? {
            0 => break,
            count => replies.resize(replies.len() + count, Reply::Null),
        }
    }
    Ok(())
}

/// Returns where to read a batch that has yet to be executed and whose payload is only in the WAL.
fn only_in_wal(delivered: &Delivered, ordering: &Ordering, partial: &dyn PartialBatches) -> Option<OldBatch> {
    let DeliveredContent::Header { header, payload } = &delivered.content else { return None };
    let Content::Commands { .. } = header.content else { return None };
    let position = payload.or_else(|| ordering.paxos.payload(&header.id)).filter(|it| ordering.wal.is_written(*it))?;
    let is_in_memory = ordering.payloads.cache.get(&header.id).is_some() || ordering.batches.get(&header.id).is_some();
    let is_needed = !is_in_memory && !partial.get(delivered.instance).is_some_and(PartialBatch::is_whole);
    is_needed.then(|| OldBatch { number: delivered.instance.get(), header: header.clone(), position })
}
