//! A node's cycle. After each step the runtime does what has come out.
//!
//! ```text
//! what happened -> begin_cycle --------> answer_decided -------> write --------> vote ---------> end_cycle
//!                   | the order's gates   | what earlier writes   | one durable   | a follower's   | what waited for the write leaves,
//!                   | frames to the log   | hold is executed      | log write     | leaves first   | and is executed and answered;
//!                   | what may leave now  | and answered          |               |                | cuts, jumps, what nobody waits for
//! ```
//!
//! A long write is begun before what is decided is executed, and goes on meanwhile (`docs/decisions/0041-long-writes.md`).

use super::Node;
use super::burst::MAX_BURST_COMMANDS;
use crate::header::Content;
use crate::paxos::{Delivered, DeliveredContent, Event};
use skink_engine::error::Fault;

impl Node {
    /// Ends what has gathered: appends to the log, and gives out what may leave before the log is durable.
    ///
    /// # Errors
    /// Faults of the disk: stop.
    pub fn begin_cycle(&mut self) -> Result<(), Fault> {
        self.is_stirred = false;
        if self.has_unread_log() {
            return Ok(());
        }
        self.look_at_segments();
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

    /// Executes and answers what does not need this cycle's log write. Under load the news that a batch is decided comes together with
    /// the next batches, and its clients would wait for the disk a second time.
    /// Whether there is anything to do for the runtime.
    ///
    /// # Errors
    /// Faults of the disk: stop.
    pub fn answer_decided(&mut self) -> Result<bool, Fault> {
        // Who only has a burst to work off executes in order first, or no marker would find its state in order.
        let is_far_behind = self.is_learner() && self.is_behind() && !self.is_up_to_date();
        if !(self.log.has_work() || is_far_behind) || self.protocol.is_alone() || self.handoffs.is_about_to_jump() {
            return Ok(false);
        }
        let delivered = &self.execution.delivered;
        // A cut names a place in the log, and a promise: both are to be written first. Who has much to execute lets the others have its
        // vote before.
        let is_plain = delivered.len() <= self.burst() && delivered.iter().all(is_of_commands);
        if is_far_behind {
            self.plan_ahead();
            self.execute_early()?;
            self.pass_reads()?;
            self.pull();
        } else if is_plain && self.is_in_order() {
            let is_long = self.log.gathered() >= self.options.long_write && self.is_write_due();
            // A short write is what the others wait for. A long one goes on meanwhile.
            if !delivered.is_empty() && (is_long || self.is_execution_urgent()) {
                if is_long {
                    self.log.begin_write()?;
                }
                self.execute_ready()?;
                self.plan_ahead();
            }
            self.pass_reads()?;
        }
        Ok(!self.outputs.is_empty())
    }

    /// Whether somebody here waits for what is delivered, or the turn after the write would not be enough for it.
    fn is_execution_urgent(&self) -> bool {
        let delivered = &self.execution.delivered;
        let is_read = self.reads.parked() > 0 || self.reads.highest_index(self.execution.delivered()).is_some();
        is_read
            || delivered.iter().filter_map(Delivered::batch).any(|id| self.batches.get(&id).is_some())
            || self.expected_commands(delivered.len()) as u64 > MAX_BURST_COMMANDS
    }

    /// From now on a long log write may go on in a thread of its own.
    pub(crate) fn allow_log_thread(&mut self) {
        self.log.allow_thread();
    }

    /// One durable write of what was appended, unless nobody needs that yet; it blocks. Whether there was one.
    ///
    /// # Errors
    /// Faults of the disk: stop.
    pub fn write(&mut self) -> Result<bool, Fault> {
        if !self.is_write_due() {
            return Ok(false);
        }
        let Some(cycle) = self.log.write()? else { return Ok(false) };
        self.protocol.handle(Event::Durable { cycle });
        Ok(true)
    }

    /// After a write, a follower gives out what waited for it before anything is executed: others' clients wait for its vote.
    ///
    /// # Errors
    /// Faults of the disk: stop.
    pub fn vote(&mut self) -> Result<(), Fault> {
        // Another state takes the place of this one only right behind a write.
        let needs_written_log = self.handoffs.is_about_to_jump() || self.transfers.is_receiving();
        if self.has_unread_log() || needs_written_log || self.leads() { Ok(()) } else { self.perform_all() }
    }

    /// Gives out what waited for the log, executes what is decided, answers.
    ///
    /// # Errors
    /// Faults of the disk, and a state that is not that of the others: stop.
    pub fn end_cycle(&mut self) -> Result<(), Fault> {
        self.jump()?;
        if self.has_unread_log() {
            // While the donor's answer is on its way, the disk has time.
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
        self.answer_old_questions()?;
        self.plan_ahead();
        self.execute_early()?;
        self.execute_meanwhile()?;
        self.execute_backwards()?;
        self.pass_reads()?;
        self.pull();
        self.ask_donor_when_answered();
        self.divergence.check_majority(self.protocol.configuration(), &self.engine)?;
        self.compare_digests()
    }
}

fn is_of_commands(delivered: &Delivered) -> bool {
    matches!(&delivered.content, DeliveredContent::Header { header, .. } if matches!(header.content, Content::Commands { .. }))
}
