//! Parallel execution: feeds decided batches, several at a time, to the worker pool (`ParallelExecutor`), whose
//! parallelizer is the paper's parallelizer (section IV). Also paces execution during on-demand state recovery (section
//! V.B), while commands still have to install the segments they access.
//!
//! The node itself executes entries that are not command batches, and batches that were partially executed out of
//! order, when the pool is idle. It also executes everything while a multi-key read is in progress.

use super::Node;
use super::batches::{PendingReply, Waiter};
use super::execution_budget::{BRIEF_COMMANDS, MAX_SLICE_BYTES, MAX_SLICE_COMMANDS};
use crate::batch::LocalCommand;
use crate::deduplication::Verdict;
use crate::header::{Content, Digests, Header};
use crate::parallelizer::executor::ParallelExecutor;
use crate::parallelizer::pool::{Done, TimeSlices, Work};
use crate::paxos::{Delivered, DeliveredContent};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use skink_engine::wal::BodyReader;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Ticks without a newly installed segment after which execution stops waiting: the rest are corrupt or in a backup.
const INSTALL_TICKS: u64 = 100;
/// Lowest assumed indexing rate, in bytes per tick, for a segment without an index image.
const SLOWEST_READING: u64 = 128 << 10;
/// A segment installation that takes longer than this is reading from the disk.
const SLOW_INSTALLATION: Duration = Duration::from_millis(2);
/// Ticks of waiting after which a request is assumed to need in-order execution, as `DBSIZE` does.
const NEEDED_TICKS: u64 = 30;

/// A batch submitted to the worker pool.
struct InFlight {
    instance: Instance,
    header: Arc<Header>,
    commands: usize,
    waiter: Option<Waiter>,
}

/// The commands of a batch, and the waiter for their replies.
type Taken = (Vec<LocalCommand>, Option<Waiter>);

/// The worker pool and its batches in flight.
#[derive(Default)]
pub(super) struct Parallel {
    parallel_executor: Option<Box<dyn ParallelExecutor>>,
    in_flight: VecDeque<InFlight>,
    done: Vec<Done>,
}

impl Parallel {
    pub(super) fn has_parallel_executor(&self) -> bool {
        self.parallel_executor.is_some()
    }

    /// Returns whether the pool has unfinished batches. Between time slices, that means it is waiting for disk space.
    pub(super) fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Removes and returns the replies of batches that are blocked on a full disk and have waited for `ticks` ticks.
    pub(super) fn take_late(&mut self, now: u64, ticks: u64) -> impl Iterator<Item = PendingReply> {
        self.in_flight.iter_mut().filter_map(move |it| Waiter::take_late(&mut it.waiter, now, ticks))
    }

    /// Returns the last instance in flight. Batches in flight may be executed out of order.
    pub(super) fn last(&self) -> Option<Instance> {
        self.in_flight.back().map(|last| last.instance)
    }
}

impl Node {
    /// Sets the worker pool that executes batches from now on.
    pub fn set_parallel_executor(&mut self, parallel_executor: Box<dyn ParallelExecutor>) {
        self.execution.parallel.parallel_executor = Some(parallel_executor);
    }

    /// Returns the handle that tells when the pool's threads are executing, if the pool has threads.
    pub fn turns(&self) -> Option<Arc<TimeSlices>> {
        self.execution.parallel.parallel_executor.as_ref().and_then(|parallel_executor| parallel_executor.turns())
    }

    /// Returns the number of batches since startup whose commands several workers could execute concurrently.
    pub fn parallel_batches(&self) -> u64 {
        self.execution.parallel.parallel_executor.as_ref().map_or(0, |parallel_executor| parallel_executor.parallel())
    }

    /// Checks whether segment installation has finished. Until then each batch installs many segments, and takes as
    /// long as a whole time slice does later.
    pub(super) fn poll_installation(&mut self) {
        if self.execution.are_installed {
            return;
        }
        let count = self.engine.installed_count();
        // Segments that are still in a backup are not installed in the background.
        if count != self.execution.installed.0 && !self.needs_backup() {
            self.execution.installed = (count, self.now);
        }
        let timeout = INSTALL_TICKS + self.execution.reading_ticks.unwrap_or(0);
        let is_stuck = self.now >= self.execution.installed.1 + timeout;
        self.execution.are_installed = is_stuck || count == self.engine.segment_count();
    }

    /// Makes execution wait for background indexing of a received checkpoint of `bytes` bytes. Without index images,
    /// installing a segment reads all of it; one batch needs most segments and would leave this thread unresponsive.
    pub(super) fn await_indexes(&mut self, bytes: u64) {
        if bytes > self.options.out_of_order_bytes as u64 {
            self.execution.reading_ticks = Some(bytes / self.engine.segment_count() as u64 / SLOWEST_READING);
            (self.execution.are_installed, self.execution.installed) = (false, (0, self.now));
        }
    }

    /// Returns whether in-order execution should wait for background installation. One batch installs dozens of
    /// segments, which would delay a payload that a client waits for, and every request if they are read from disk.
    pub(super) fn waits_for_segments(&self) -> bool {
        let is_needed = || self.longest_wait() >= NEEDED_TICKS || self.needs_backup();
        let are_slow = || self.is_behind() && self.engine.usual_installation() >= SLOW_INSTALLATION && !is_needed();
        !self.execution.are_installed
            && (self.execution.reading_ticks.is_some() || self.execution.out_of_order.expects_payload() || are_slow())
    }

    /// Returns the maximum number of batches per time slice.
    pub(super) fn burst(&self) -> usize {
        if self.execution.are_installed { self.options.burst } else { 1 }
    }

    /// Returns the backlog, in batches, above which the commands that clients wait for are executed out of order.
    pub(super) fn out_of_order_lag(&self) -> usize {
        if self.execution.are_installed { self.options.out_of_order_lag } else { self.options.out_of_order_lag / 32 }
    }

    /// Estimates the number of commands in the next `batches` batches from their key counts.
    pub(super) fn expected_commands(&self, batches: usize) -> usize {
        let keys = |delivered: &Delivered| match &delivered.content {
            DeliveredContent::Header { header, .. } => match &header.content {
                Content::Commands { digests: Digests::Keys(keys), .. } => keys.len(),
                _ => 0,
            },
            _ => 0,
        };
        self.execution.delivered.iter().take(batches).map(keys).sum()
    }

    /// Submits one time slice of batches to the worker pool and waits for them. Returns the numbers of commands and
    /// payload bytes executed. Does nothing if there is no pool, if the next entry is not for the pool, or during a
    /// multi-key read, which must not see the intermediate states of parallel execution.
    pub(super) fn execute_in_parallel(&mut self, reader: &mut BodyReader<'_>) -> Result<(u64, usize), Fault> {
        if self.execution.out_of_order.is_seen() && !self.execution.parallel.is_busy() {
            return Ok((0, 0));
        }
        let Some(mut parallel_executor) = self.execution.parallel.parallel_executor.take() else { return Ok((0, 0)) };
        let result = self.turn(parallel_executor.as_mut(), reader);
        self.execution.parallel.parallel_executor = Some(parallel_executor);
        result
    }

    fn turn(
        &mut self,
        parallel_executor: &mut dyn ParallelExecutor,
        reader: &mut BodyReader<'_>,
    ) -> Result<(u64, usize), Fault> {
        let mut bytes = 0;
        if parallel_executor.in_flight() == 0 {
            let mut ahead = self.execution.progress.clone();
            let breadth = if self.execution.are_installed { parallel_executor.breadth() } else { 1 };
            let (most, most_bytes) = match self.is_replaying() && self.execution.rest.has_clients(self.now) {
                true => (BRIEF_COMMANDS, MAX_SLICE_BYTES),
                false => (breadth as u64 * MAX_SLICE_COMMANDS, breadth * MAX_SLICE_BYTES),
            };
            let (mut commands, burst) = (0, self.burst() * breadth);
            let durable = self.protocol.deliverable();
            parallel_executor.announce(self.expected_commands(burst).min(most as usize));
            while self.execution.parallel.in_flight.len() < burst && commands < most && bytes < most_bytes {
                let number = self.execution.parallel.in_flight.len();
                let Some(next) = self.execution.delivered.get(number) else { break };
                let (instance, DeliveredContent::Header { header, payload }) = (next.instance, next.content.clone())
                else {
                    break;
                };
                let Content::Commands { payload_len, .. } = header.content else { break };
                let log_entry = self.execution.dependency_log.get(instance);
                let is_begun = log_entry.and_then(|it| it.part.as_ref()).is_some_and(|part| part.is_begun());
                if is_begun || instance > durable || ahead.ids.verdict(&header.id) == Verdict::Skip {
                    break;
                }
                let Some((local, waiter)) = self.take_commands(instance, &header, payload, reader)? else { break };
                let (time_ms, _) = ahead.deliver(instance, &header);
                commands += local.len() as u64;
                bytes += payload_len as usize;
                let is_awaited = waiter.is_some();
                let in_flight = InFlight { instance, header, commands: local.len(), waiter };
                self.execution.parallel.in_flight.push_back(in_flight);
                parallel_executor.submit(Work { instance, time_ms, commands: local, is_awaited });
            }
        }
        if self.execution.parallel.in_flight.is_empty() {
            return Ok((0, 0));
        }
        let mut done = std::mem::take(&mut self.execution.parallel.done);
        let outcome = parallel_executor.join(&mut done);
        let executed = self.execution.commands;
        for Done { instance, replies } in done.drain(..) {
            let Some(in_flight) = self.execution.parallel.in_flight.pop_front() else { break };
            assert_eq!(in_flight.instance, instance, "E1: batches must complete in log order");
            let answer = in_flight.waiter.map(|waiter| (waiter.reply, replies));
            self.execution.count(instance, in_flight.commands);
            self.batch_executed(instance, &in_flight.header, in_flight.commands, answer);
            self.execution.take_up_to(instance);
        }
        self.execution.parallel.done = done;
        let stalled = outcome?;
        self.execution.note_room(stalled.as_deref());
        Ok((self.execution.commands - executed, bytes))
    }

    /// Takes a batch's commands and the waiter for their replies. Returns `None` if the payload has not arrived yet.
    pub(super) fn take_commands(
        &mut self,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<Option<Taken>, Fault> {
        if let Some(own) = self.batches.take(&header.id) {
            return Ok(Some(own.into_parts()));
        }
        let is_in_memory = self.payloads.get(&header.id).is_some();
        let read_ahead = if is_in_memory { None } else { self.take_read_ahead(instance) };
        let commands = match read_ahead {
            Some(commands) => Some(commands),
            None => self.read_commands(instance, header, payload, reader)?,
        };
        Ok(commands.map(|commands| (commands, None)))
    }
}
