//! Ends a hand-off, because it is complete or because a checkpoint has replaced the state.

use super::super::Node;
use super::super::batches::STATE_REPLACED;
use super::Receiving;
use crate::deduplication::Verdict;
use crate::header::Content;
use crate::paxos::{Delivered, DeliveredContent};
use skink_engine::error::Fault;
use skink_engine::position::Instance;

impl Node {
    /// Finishes the hand-off if everything has been received. The state is then that of the cut.
    pub(in crate::node) fn finish_handoff(&mut self) -> Result<(), Fault> {
        let now = self.now;
        let Some(open) = self.handoffs.open() else { return Ok(()) };
        let (snapshot_index, ticks) = (open.snapshot_index, now.saturating_sub(open.opened));
        if !self.handoffs.open().is_some_and(|open| open.is_whole()) || !self.has_headers_up_to(snapshot_index) {
            return Ok(());
        }
        while let Some(delivered) = self.execution.take_up_to(snapshot_index) {
            self.pass_over(delivered)?;
        }
        if let Receiving::ActiveHandoff(open) = std::mem::take(&mut self.handoffs.receiving) {
            self.release_donors(open.all_donors());
        }
        self.engine.begins_at(snapshot_index);
        let (mut versions, mut bytes) = (0, 0);
        if let Some(report) = &mut self.handoffs.report {
            report.is_done = true;
            (versions, bytes) = (report.versions, report.bytes);
        }
        self.execution.set_snapshot_index(None);
        // Start another hand-off only if the backlog keeps growing.
        self.handoffs.worth = self.execution.delivered.len().saturating_mul(4);
        self.engine.set_adopting(false);
        let ids = &self.execution.progress.ids;
        self.checkpoints.want_again(|id| ids.is_over(id));
        let ms = self.options.tick.as_millis() as u64 * ticks;
        tracing::info!(instance = %snapshot_index, ms, versions, bytes, "hand-off complete");
        self.needs_poll = true;
        self.handoffs.cut_due = Some(self.now + self.options.handoff.cut_after);
        Ok(())
    }

    /// Returns whether the local Paxos log has reached the cut. A hand-off cannot finish before that.
    pub(super) fn has_headers_up_to(&self, snapshot_index: Instance) -> bool {
        self.execution.covered().min(self.protocol.deliverable()) >= snapshot_index
    }

    /// Skips an entry at or before the cut without executing it.
    fn pass_over(&mut self, delivered: Delivered) -> Result<(), Fault> {
        let Delivered { instance, content, .. } = delivered;
        match content {
            DeliveredContent::Header { header, .. } => {
                let (_, verdict) = self.execution.progress.deliver(instance, &header);
                self.payloads.forget(&header.id);
                let own = (verdict == Verdict::Execute).then(|| self.batches.take(&header.id)).flatten();
                if header.content != Content::CheckpointMarker
                    && let Some(reply) = own.and_then(|own| own.reply)
                {
                    self.outputs.push(reply.uncertain(STATE_REPLACED));
                }
                Ok(())
            }
            DeliveredContent::Barrier(barrier) => {
                self.execution.progress.pass(instance);
                self.barrier_passed(barrier)
            }
            DeliveredContent::StopSign(_) => Err(Fault::Refused(format!(
                "received a hand-off across the membership change at instance {instance}: restart this replica"
            ))),
        }
    }

    /// Abandons the hand-off after a checkpoint has replaced the state. Entries after the checkpoint must now be
    /// executed, so their payloads are needed.
    pub(in crate::node) fn abandon_handoff(&mut self) {
        if self.handoffs.is_open() {
            let needed = self.execution.delivered.iter().filter_map(|it| Some((it.instance, it.lacks_payload()?)));
            self.protocol.need_payloads(needed);
        }
        if let Receiving::ActiveHandoff(open) = std::mem::take(&mut self.handoffs.receiving) {
            self.release_donors(open.all_donors());
        }
        self.handoffs.report.take_if(|report| !report.is_done);
        self.handoffs.saved_all();
        self.handoffs.gaps = 0;
        self.execution.set_snapshot_index(None);
        self.engine.set_adopting(false);
    }
}
