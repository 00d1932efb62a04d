//! The steps of a node's cycle. After each step the runtime performs the node's outputs.
//!
//! ```text
//! events -> begin_cycle ------> answer_decided -----> write --------> vote -------> end_cycle
//!           | Paxos send gates  | execute and answer  | one durable   | a follower  | send, execute and answer
//!           | frames to the WAL | what is already     | WAL write     | sends its   | what awaited the write;
//!           | early sends       | durable             |               | vote first  | cuts, background work
//! ```
//!
//! A long WAL write starts before decided batches are executed and continues in the background, so that the two
//! overlap.

use super::Node;
use super::execution_budget::MAX_SLICE_COMMANDS;
use crate::header::Content;
use crate::paxos::{Delivered, DeliveredContent, Event};
use skink_engine::error::Fault;

impl Node {
    /// Processes the accumulated events: appends to the WAL and emits the messages that need not wait for durability.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn begin_cycle(&mut self) -> Result<(), Fault> {
        self.needs_poll = false;
        if self.has_unread_log() {
            return Ok(());
        }
        self.poll_installation();
        self.execution.split = self.execution.split.or_else(|| self.known_decided());
        self.protocol.learn_ahead(self.is_learner());
        if let Some(read) = self.reads.close_group(self.now) {
            self.protocol.handle(Event::ReadArrived { read });
        }
        self.propose_waiting()?;
        self.perform_all()?;
        self.order_latency.accepted(self.protocol.accepted(), self.engine.environment().clock.as_ref());
        self.give_before_write()
    }

    /// Executes and answers batches that do not depend on this cycle's WAL write. Under load a decision arrives
    /// together with the next batches, and its clients would otherwise wait for the disk a second time. Returns whether
    /// there are outputs for the runtime.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn answer_decided(&mut self) -> Result<bool, Fault> {
        // With only a short backlog, execute in order first. Otherwise no checkpoint marker would find the state in
        // order.
        let is_far_behind = self.is_learner() && self.is_behind() && !self.is_up_to_date();
        if !(self.log.has_work() || is_far_behind)
            || self.protocol.is_standalone()
            || self.handoffs.is_about_to_fast_forward()
        {
            return Ok(false);
        }
        let delivered = &self.execution.delivered;
        // A cut refers to a WAL position and a promise, so both must be written first. With a large backlog, vote
        // first.
        let is_plain = delivered.len() <= self.burst() && delivered.iter().all(is_of_commands);
        if is_far_behind {
            self.extend_dependency_log();
            self.execute_out_of_order()?;
            self.release_reads()?;
            self.pull();
        } else if is_plain && self.is_in_order() {
            // Peers are waiting for the write, so do not delay it needlessly.
            if !delivered.is_empty() && self.is_execution_urgent() {
                self.execute_ready()?;
                self.extend_dependency_log();
            }
            self.release_reads()?;
        }
        Ok(!self.outputs.is_empty())
    }

    /// Returns whether a local client waits for the delivered batches, or they exceed the time slice after the write.
    fn is_execution_urgent(&self) -> bool {
        let delivered = &self.execution.delivered;
        let is_read = self.reads.parked() > 0 || self.reads.highest_index(self.execution.delivered()).is_some();
        is_read
            || delivered.iter().filter_map(Delivered::batch).any(|id| self.batches.get(&id).is_some())
            || self.expected_commands(delivered.len()) as u64 > MAX_SLICE_COMMANDS
    }

    /// Writes the appended records durably, unless the write can be deferred. Blocks. Returns whether it wrote.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn write(&mut self) -> Result<bool, Fault> {
        if !self.is_write_due() {
            return Ok(false);
        }
        let Some(cycle) = self.log.write()? else { return Ok(false) };
        self.protocol.handle(Event::Durable { cycle });
        Ok(true)
    }

    /// On a follower, emits the messages that waited for the write before executing anything, because other replicas'
    /// clients wait for this vote.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn vote(&mut self) -> Result<(), Fault> {
        // The state may be replaced only directly after a write, before anything else is appended.
        let needs_written_log = self.handoffs.is_about_to_fast_forward() || self.transfers.is_receiving();
        if self.has_unread_log() || needs_written_log || self.leads() { Ok(()) } else { self.perform_all() }
    }

    /// Emits the messages that waited for the WAL write, executes decided batches and answers clients.
    ///
    /// # Errors
    /// Returns disk faults, or an error if the state has diverged from the other replicas. The replica must then stop.
    pub fn end_cycle(&mut self) -> Result<(), Fault> {
        self.fast_forward()?;
        if self.has_unread_log() {
            // Do this run's initial WAL write while waiting for the donor's answer.
            return if self.handoffs.is_asking() { self.log.begin() } else { Ok(()) };
        }
        self.come_in()?;
        self.install_arrived()?;
        self.perform_all()?;
        self.order_latency.decided(self.protocol.decided(), self.engine.environment().clock.as_ref());
        self.finish_handoff()?;
        self.execute_ready()?;
        self.protocol.executed(self.executed());
        self.report_progress();
        self.give()?;
        self.send_read_payloads()?;
        self.serve_old_payload_requests()?;
        self.extend_dependency_log();
        self.execute_out_of_order()?;
        self.execute_new_commands()?;
        self.execute_newest_first()?;
        self.release_reads()?;
        self.pull();
        self.ask_donor_when_answered();
        self.divergence.check_majority(self.protocol.configuration(), &self.engine)?;
        self.compare_digests()
    }
}

fn is_of_commands(delivered: &Delivered) -> bool {
    matches!(&delivered.content, DeliveredContent::Header { header, .. } if matches!(header.content, Content::Commands { .. }))
}
