//! The three ways in which a node's state advances along the log: it executes the next batches, fast-forwards to a
//! donor's cut, or installs a donor's checkpoint.

use super::Node;
use crate::core::Core;
use crate::core::execution::slice::Boundary;
use crate::paxos::{Configuration, Event, Rule, StopSign};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use std::sync::Arc;

impl Node {
    /// Executes decided batches whose payloads are available, for at most one time slice.
    pub(super) fn execute_in_order(&mut self) -> Result<(), Fault> {
        let Node { core, recovery, reads, .. } = self;
        let (arrived, is_paused) = (core.ordering.payloads.cache.take_arrived(), recovery.pauses_execution(core));
        core.execution.prefetch_payloads(&core.ordering, recovery.speedy.dependency_log(), !is_paused);
        if is_paused || recovery.defers_execution(core, reads) {
            return Ok(());
        }
        let (engine, is_awaited) =
            (Arc::clone(&core.cx.engine), core.ordering.batches.is_any_awaited() || reads.parked() > 0);
        let Some(mut slice) = core.execution.begin_slice(&engine, &mut core.cx, &core.ordering, arrived, is_awaited)
        else {
            return Ok(());
        };
        loop {
            let Core { cx, ordering, execution, .. } = &mut self.core;
            match execution.run(&mut slice, cx, ordering, self.recovery.speedy.dependency_log())? {
                Some(Boundary::CheckpointMarker(instance, marker)) => {
                    self.checkpoints.marker_passed(&mut self.core, instance, &marker)
                }
                Some(Boundary::Barrier(barrier)) => self.core.barrier_passed(barrier)?,
                Some(Boundary::StopSign(instance, stop_sign)) => self.stop_sign_passed(instance, &stop_sign)?,
                None => return Ok(()),
            }
        }
    }

    /// Handles an executed stop sign, the last entry of a configuration.
    fn stop_sign_passed(&mut self, at: Instance, stop_sign: &StopSign) -> Result<(), Fault> {
        let Core { cx, ordering, .. } = &mut self.core;
        if stop_sign.configuration > ordering.configuration().id() {
            let start = if cx.options.order.rules.hold(Rule::ContinueInstances) { at } else { Instance::ZERO };
            let Some(next) = Configuration::after(stop_sign, start) else {
                return Err(Fault::Refused(format!("invalid membership in the stop sign at instance {at}")));
            };
            ordering.divergence.configuration_ends(&ordering.paxos, at);
            self.checkpoints.digests.note_end(ordering.configuration().clone(), at);
            self.switch_configuration(next, None);
        }
        // At startup the WAL may span several configurations. Only the last one can have a checkpoint.
        if self.configuration().start() == at {
            self.checkpoints.cut(&mut self.core, Vec::new(), 0, false);
        }
        Ok(())
    }

    /// Skips to a donor's cut, if recovery is ready for that.
    pub(super) fn fast_forward(&mut self) -> Result<(), Fault> {
        if self.recovery.fast_forward_keeps_entries(&self.core) {
            self.scan_wal()?;
        }
        if !self.recovery.is_about_to_fast_forward() {
            return Ok(());
        }
        let candidacy = self.health.candidacy(&self.core, &self.recovery);
        self.recovery.fast_forward(&mut self.core, &mut self.checkpoints, candidacy)
    }

    /// Installs a received checkpoint if one is ready, and continues the log after it (rule 3).
    pub(super) fn install_checkpoint(&mut self) -> Result<(), Fault> {
        let Some(offer) = self.recovery.install_checkpoint(&mut self.core, &mut self.checkpoints)? else {
            return Ok(());
        };
        let (checkpoint, metadata) = (offer.metadata.at(offer.manifest.instance), offer.metadata);
        if metadata.configuration.id() > self.configuration().id() {
            self.switch_configuration(metadata.configuration.clone(), Some(checkpoint));
        }
        let core = &mut self.core;
        core.ordering.paxos.learn_incarnations(&metadata.incarnations);
        core.ordering.paxos.handle(Event::CheckpointInstalled { checkpoint });
        core.ordering.wal_trimmed(core.cx.engine.log_files());
        self.checkpoints.requeue_skipped(&core.execution.progress().ids);
        core.on_state_received(&metadata)
    }
}
