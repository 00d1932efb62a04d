//! The worker pool, which executes non-conflicting commands in parallel (paper, section IV), and its batches in flight.

use crate::core::context::output::PendingReply;
use crate::core::ordering::batches::Waiter;
use crate::parallelizer::driver::ParallelExecutor;
use crate::parallelizer::pool::Done;
use crate::parallelizer::pool::OwnedWork;
use crate::types::header::Header;
use skink_engine::command::Reply;
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::collections::VecDeque;
use std::sync::Arc;

/// A batch submitted to the worker pool.
pub(super) struct InFlight {
    pub(super) instance: Instance,
    pub(super) header: Arc<Header>,
    pub(super) commands: usize,
    pub(super) waiter: Option<Waiter>,
}

/// The worker pool of a node, if it has one.
#[derive(Default)]
pub(crate) struct WorkerPool {
    executor: Option<Box<dyn ParallelExecutor>>,
    in_flight: VecDeque<InFlight>,
    /// The results of the last `join`, last first.
    finished: Vec<Done>,
}
impl WorkerPool {
    pub(crate) fn set_executor(&mut self, executor: Box<dyn ParallelExecutor>) {
        self.executor = Some(executor);
    }

    pub(crate) fn executor(&self) -> Option<&dyn ParallelExecutor> {
        self.executor.as_deref()
    }

    /// Returns the factor by which a time slice may be larger than for one thread, or `None` without a pool.
    pub(super) fn breadth(&self) -> Option<usize> {
        self.executor().map(ParallelExecutor::breadth)
    }

    /// Returns whether the pool has unfinished batches. Between time slices, that means it is waiting for disk space.
    pub(crate) fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Removes and returns the replies of batches that are blocked on a full disk and have waited for `ticks` ticks.
    pub(crate) fn take_late(&mut self, now: u64, ticks: u64) -> impl Iterator<Item = PendingReply> {
        self.in_flight.iter_mut().filter_map(move |it| Waiter::take_late(&mut it.waiter, now, ticks))
    }

    /// Returns the last instance in flight. Batches in flight may be executed out of order.
    pub(crate) fn last(&self) -> Option<Instance> {
        self.in_flight.back().map(|last| last.instance)
    }

    /// Hints at roughly how many commands will be submitted before the next `join`.
    pub(super) fn announce(&mut self, commands: usize) {
        self.executor.iter_mut().for_each(|executor| executor.announce(commands));
    }

    pub(super) fn submit(&mut self, work: OwnedWork, header: Arc<Header>, waiter: Option<Waiter>) {
        let Some(executor) = &mut self.executor else { unreachable!("batches are submitted only to an existing pool") };
        self.in_flight.push_back(InFlight { instance: work.instance, header, commands: work.commands.len(), waiter });
        executor.submit(work);
    }

    /// Waits for the submitted batches. Returns the disk-full error, if one blocks some of them.
    pub(super) fn join(&mut self) -> Result<Option<String>, Fault> {
        let Some(executor) = &mut self.executor else { return Ok(None) };
        let outcome = executor.join(&mut self.finished);
        self.finished.reverse();
        outcome
    }

    /// Takes the next batch that `join` has finished, with its replies.
    pub(super) fn take_finished(&mut self) -> Option<(InFlight, Vec<Reply>)> {
        let (Done { instance, replies }, in_flight) = (self.finished.pop()?, self.in_flight.pop_front()?);
        assert_eq!(in_flight.instance, instance, "E1: batches must complete in log order");
        Some((in_flight, replies))
    }
}
