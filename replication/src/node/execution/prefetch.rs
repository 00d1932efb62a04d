//! Prefetches the payloads of the next batches from the WAL when the backlog is large.

use super::super::Node;
use crate::batch::LocalCommand;
use crate::header::Content;
use crate::paxos::{Delivered, DeliveredContent};
use crate::read_ahead::{OldBatch, ReadAhead};
use skink_engine::position::Instance;

/// Backlog, in batches, at which prefetching starts (`MANY`) and below which it stops (`FEW`).
const MANY: usize = 128;
const FEW: usize = 16;
/// This many next batches are not prefetched: they are executed before another thread could read them.
const NEXT: u64 = 8;
/// Maximum prefetch distance, in batches.
const FAR: u64 = 1024;

impl Node {
    /// Sets the prefetcher that reads the payloads of the next batches.
    pub fn set_read_ahead(&mut self, ahead: ReadAhead) {
        self.execution.ahead = Some(ahead);
    }

    /// Requests, in execution order, payloads that are only in the WAL. Stops prefetching while in-order execution is
    /// paused, to leave the disk to client requests.
    pub(super) fn read_ahead(&mut self, is_executing: bool) {
        let (next, waiting) = (self.executed().next(), self.execution.delivered.len());
        let Some(mut ahead) = self.execution.ahead.take() else { return };
        let is_of_use = waiting >= FEW && is_executing;
        if !is_of_use || ahead.is_busy() && ahead.last() < next.get() {
            ahead.end();
        } else if ahead.has_room() && self.execution.goes_on() && (ahead.is_busy() || waiting >= MANY) {
            let first = (ahead.last() + 1).max(next.get() + NEXT);
            let end = next.get() + FAR.min(waiting as u64);
            let looked = (first.min(end) - next.get()) as usize..(end - next.get()) as usize;
            if let Some(last) = self.execution.delivered.range(looked.clone()).next_back() {
                let wanted = self.execution.delivered.range(looked).filter_map(|it| self.old_batch(it));
                ahead.ask(last.instance.get(), wanted.collect());
            }
        }
        self.execution.ahead = Some(ahead);
    }

    fn old_batch(&self, delivered: &Delivered) -> Option<OldBatch> {
        let DeliveredContent::Header { header, payload } = &delivered.content else { return None };
        let Content::Commands { .. } = header.content else { return None };
        let position = payload.or_else(|| self.protocol.payload(&header.id)).filter(|it| self.log.is_written(*it))?;
        let is_here = self.payloads.get(&header.id).is_some() || self.batches.get(&header.id).is_some();
        let (instance, execution) = (delivered.instance, &self.execution);
        let is_needed = !is_here && !execution.dependency_log.is_executed(instance);
        is_needed.then(|| OldBatch { number: instance.get(), header: header.clone(), position })
    }

    /// Takes the commands of the next batch, if they were prefetched.
    pub(in crate::node) fn take_read_ahead(&mut self, instance: Instance) -> Option<Vec<LocalCommand>> {
        self.execution.ahead.as_mut()?.take(instance.get())
    }
}
