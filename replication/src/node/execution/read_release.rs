//! Decides which pending reads may be answered, and from which states.

use super::super::reads::{Passing, Ready};
use super::super::{Node, Output, ReadSet, ReadView, ReadyReads};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::wal::BodyReader;
use std::sync::Arc;

impl Node {
    /// Releases the reads that are ready, after executing their dependencies out of order where possible.
    pub(in crate::node) fn release_reads(&mut self) -> Result<(), Fault> {
        // With a wrong clock, live keys could appear expired.
        if self.clocks.are_in_doubt() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        let executed = self.execution.progress.instance;
        let mut reads = std::mem::take(&mut self.reads);
        let mut result = Ok(());
        let known = self.execution.known();
        self.execution.out_of_order.load_for_reads();
        // A multi-key read is released only below. Until then `seen` pauses out-of-order execution, which a read with a
        // later index could trigger. That read continues in the next cycle.
        let mut seen = None;
        let mut ready = |touches: &ReadSet, index: Instance| match self.ready(touches, index, &mut reader) {
            Ok(ready) => {
                if ready == Ready::Now && touches.is_wide() {
                    seen.get_or_insert_with(|| Arc::clone(&self.execution.out_of_order.views));
                }
                ready
            }
            Err(fault) => {
                result = Err(fault);
                Ready::At(index)
            }
        };
        let passing = reads.pass(executed, known, &mut ready);
        self.reads = reads;
        self.needs_poll |= self.reads.parked() > 0 && (seen.is_some() || self.execution.out_of_order.wants_loads());
        drop(seen);
        self.execution.has_answered |= passing.iter().any(|passing| passing.passes != ReadyReads::Some(Vec::new()));
        let views = &self.execution.out_of_order.views;
        let (is_in_order, is_behind) = (self.execution.is_in_order(), self.is_behind());
        // A standalone server answers later reads without a read index, so even these must not overlap parallel
        // execution.
        let sees_turns = self.protocol.is_standalone() && self.execution.parallel.has_parallel_executor();
        self.outputs.extend(passing.into_iter().map(|Passing { tell, passes, is_wide }| {
            let view = match is_wide || sees_turns {
                // A checkpoint that replaces this state may be older than what the read must see.
                _ if !is_in_order => ReadView::Now,
                false => ReadView::Later,
                true if is_behind => ReadView::Now,
                true => ReadView::Held(Arc::clone(views)),
            };
            Output::Pass(tell, passes, Ok(view))
        }));
        result
    }

    /// Determines whether a read with read index `index` may be answered, after executing its dependencies out of order
    /// where possible.
    fn ready(&mut self, touches: &ReadSet, index: Instance, reader: &mut BodyReader<'_>) -> Result<Ready, Fault> {
        let executed = self.execution.progress.instance;
        // R1: a multi-key read may see out-of-order or handed-off writes only together with all earlier writes.
        let upto = match touches.is_wide() {
            true => {
                let snapshot_index =
                    self.execution.snapshot_index.max(self.execution.parallel.last()).unwrap_or_default();
                index.max(self.execution.dependency_log.last_out_of_order()).max(snapshot_index)
            }
            false => index,
        };
        if upto <= executed && self.execution.snapshot_index.is_none() {
            return Ok(Ready::Now);
        }
        // R2 applies to parked reads too: the state for which the dependency log was built may have been replaced.
        let keys = if let ReadSet::Keys(keys) = touches { keys.len() } else { 0 };
        if upto > self.execution.known()
            || !self.execution.dependency_log.can_look_up(keys, upto)
            || !self.options.recovery.executes_ahead()
        {
            return Ok(Ready::At(upto));
        }
        if self.execution.snapshot_index.is_some() {
            let ReadSet::Keys(keys) = touches else { return Ok(Ready::At(upto)) };
            // `count` does not short-circuit, so all missing keys are requested at once.
            let missing = keys.iter().filter(|key| !self.is_covered_by_handoff(key.hash)).count();
            if missing > 0 {
                return Ok(Ready::At(upto));
            }
        }
        let ready_at =
            |node: &Node| node.execution.dependency_log.ready_at(touches, upto, |key| node.last_written(key));
        let mut waits_for = ready_at(self);
        if waits_for.is_some() {
            self.demand(touches, upto, reader)?;
            waits_for = ready_at(self);
        }
        let ready = waits_for.map_or(Ready::Now, Ready::At);
        self.execution.out_of_order.reads += u64::from(ready == Ready::Now);
        Ok(ready)
    }
}
