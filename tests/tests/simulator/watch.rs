//! The checkers' hooks: they inspect the disk, outgoing messages and the state during a run, and everything at its end.

use crate::checkers::{acknowledged, e3, linearizability, o2, o4, reads, refused, s2};
use crate::clients::Abandoned;
use crate::history::Ending;
use crate::injected_bugs::InjectedBug;
use crate::operations::ACCOUNTS;
use crate::oracle::Oracle;
use crate::plan::MAX_VALUE_LEN;
use crate::shards::log::initial_state;
use crate::shards::workload::is_not_served;
use crate::world::World;
use bytes::Bytes;
use skink_engine::command::{Command, Context, Put, PutMode};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use skink_engine::wal::{BodyReader, scan};
use skink_replication::node::message::{PeerMessage, SegmentCopy};
use skink_replication::paxos::{Message, ReplicaId};
use skink_replication::types::wire::WireVersion;
use std::sync::Arc;

/// The execution context before the first instance.
pub const FIRST: Context = Context { revision: Revision::ZERO, now_ms: 0, max_value_len: MAX_VALUE_LEN as usize };

impl World {
    /// Checks a process after startup, when its state is that of its checkpoint.
    pub fn after_start(&mut self, at: usize) -> Result<(), String> {
        if let Some(process) = &mut self.machines[at].process {
            let executed = process.node.executed();
            (process.came_with, process.executed) = (executed, executed);
            if self.plan.bug == Some(InjectedBug::StateIsNotEmpty) && executed == Instance::ZERO {
                let put = Command::from(Put::new(PutMode::Upsert, "nobody's", "value"));
                process.engine.store().execute(&put, FIRST).map_err(|fault| fault.to_string())?;
            }
        }
        if !self.random.timing.percent(30) {
            return Ok(());
        }
        match self.look_at_every_key(at)? {
            Ok(()) => Ok(()),
            Err(fault) => self.failed(at, &fault),
        }
    }

    /// Updates the checkers' view if a donor's checkpoint or a hand-off has replaced the state.
    fn on_state_received(&mut self, at: usize) -> Result<(), Fault> {
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return Ok(()) };
        let newest = process.engine.checkpoints().last_checkpoint();
        let executed = process.node.executed();
        if process.node.settled() < executed && executed > machine.log.floor() {
            process.came_with = executed;
            machine.verified = machine.verified.max(executed);
            let engine = Arc::clone(&process.engine);
            return machine.fast_forwarded(&engine);
        }
        if newest <= machine.log.checkpoint {
            return Ok(());
        }
        process.came_with = process.came_with.max(newest);
        process.executed = process.executed.max(newest);
        machine.verified = machine.verified.max(newest);
        let engine = Arc::clone(&process.engine);
        machine.checkpoint_changed(&engine)
    }

    /// Checks the WAL after a write.
    pub fn look_at_log(&mut self, at: usize) -> Result<Result<(), Fault>, String> {
        let machine = &mut self.machines[at];
        let Some(process) = &machine.process else { return Ok(Ok(())) };
        let found = match scan(process.engine.log_files(), machine.log.end(), false) {
            Ok(found) => found,
            Err(fault) => return Ok(Err(fault)),
        };
        if let Some(frame) = found.frames.iter().find(|frame| frame.position >= process.written_end) {
            return Err(format!("DROPPED: the WAL of {at} has a write at {} again", frame.position));
        }
        machine.log.add_new_frames(&found).map(Ok)
    }

    /// Checks an outgoing message.
    pub fn look_at_message(&mut self, at: usize, to: ReplicaId, bytes: &Bytes) -> Result<(), String> {
        // The session may have ended, and the peer may run another release by now. Its receiver checks the version.
        let version = WireVersion::new(bytes[0]);
        let message = PeerMessage::decode(bytes, version).map_err(|error| format!("MESSAGE {error}"))?;
        self.note(|| {
            let text: String = format!("{message:?}").chars().take(400).collect();
            format!("{at} -> {to}: {text}")
        });
        // These are the only messages that carry prose.
        let has_text = matches!(message, PeerMessage::ChangeRefused { .. } | PeerMessage::Script(_));
        self.hash.add((at, to, (!has_text).then_some(bytes)));
        self.copied_parts +=
            u64::from(matches!(message, PeerMessage::SegmentCopy(SegmentCopy::Answer { part: Some(_), .. })));
        if let PeerMessage::Payload { id, bytes } = &message {
            self.payloads.entry(*id).or_insert_with(|| bytes.clone());
        }
        let PeerMessage::Order(envelope) = message else {
            return Ok(());
        };
        self.unrest += u64::from(matches!(envelope.message, Message::Prepare { .. }));
        o2::check_sent(&envelope, &self.machines[at].log)?;
        if matches!(envelope.message, Message::Seed { .. }) {
            // The sender may be the only replica to know that the barrier is decided, and may crash before its cycle
            // ends.
            let own = self.machines[at].process.as_ref().and_then(|process| process.node.status().own().copied());
            let _ = self.look_at_order(at, own.map_or(Instance::ZERO, |own| own.decided.min(own.durable)))?;
        }
        o4::check_sent(&envelope.message, &self.machines[at], self.reference.barriers())
    }

    /// Writes back and evicts resident trees, at other moments at each replica.
    fn disturb_store(&mut self, at: usize) -> Result<(), Fault> {
        let Some(process) = &self.machines[at].process else { return Ok(()) };
        if self.random.timing.below(16) > 0 {
            return Ok(());
        }
        process.engine.store().disturb(self.random.timing.below(1 << 32))
    }

    /// Checks newly decided and executed instances after a cycle.
    pub fn look_at_state(&mut self, at: usize) -> Result<Result<(), Fault>, String> {
        if let Err(fault) = self.on_state_received(at) {
            return Ok(Err(fault));
        }
        if let Err(fault) = self.look_at_order(at, Instance::ZERO)? {
            return Ok(Err(fault));
        }
        if let Err(fault) = self.disturb_store(at) {
            return Ok(Err(fault));
        }
        crate::checkers::messages::check(self, at)?;
        crate::checkers::caches::check(self, at)?;
        self.check_version(at)?;
        let machine = &mut self.machines[at];
        let Some(process) = &mut machine.process else { return Ok(Ok(())) };
        process.settled_ms = process.node.settled_time_ms().unwrap_or(process.settled_ms);
        let executed = process.node.executed();
        e3::check_forward(at, process.executed, executed)?;
        let has_moved = executed > process.executed;
        process.executed = executed;
        // In the middle of a batch, or after out-of-order execution, the state matches no single instance.
        if process.node.is_full() || !has_moved || !process.node.is_in_order() {
            return Ok(Ok(()));
        }
        let digests = match process.engine.store().digests() {
            Ok(digests) => digests,
            // The replica must find the damage by itself.
            Err(Fault::Corrupt { .. }) if self.plan.damages_segments => return Ok(Ok(())),
            Err(fault) => return Ok(Err(fault)),
        };
        self.hash.add((at, &digests));
        self.checkers.states.check(at, executed, digests)?;
        if self.random.timing.below(150) == 0 { self.look_at_every_key(at) } else { Ok(Ok(())) }
    }

    pub fn look_at_every_key(&mut self, at: usize) -> Result<Result<(), Fault>, String> {
        let Some(process) = &self.machines[at].process else { return Ok(Ok(())) };
        // After out-of-order execution, the state matches no single instance.
        if process.node.is_full() || !process.node.is_in_order() {
            return Ok(Ok(()));
        }
        match s2::check(at, &process.engine, process.node.executed(), &self.reference) {
            Ok(checked) => checked.map(Ok),
            Err(fault) => Ok(Err(fault)),
        }
    }

    /// Extends the reference log for a learner, which may answer an instance that no replica has executed or recorded
    /// as decided yet. The entry is taken from the most up-to-date log, and must be on a quorum of disks like any
    /// other.
    pub fn look_ahead_for(&mut self, learner: usize) -> Result<(), String> {
        let Some(learned) = self.machines[learner].process.as_ref().map(|it| it.node.last_out_of_order()) else {
            return Ok(());
        };
        let running = (0..self.machines.len()).filter(|at| self.machines[*at].process.is_some());
        let newest = running.max_by_key(|at| {
            let log = &self.machines[*at].log;
            (log.accepted_round, log.entries.keys().next_back().copied())
        });
        // Ignore that machine's disk faults; it handles them in its own cycle.
        newest.map_or(Ok(()), |at| self.look_at_order(at, learned).map(drop))
    }

    /// Compares this machine's decided entries, and those up to `learned`, with the reference log, and appends new
    /// ones.
    fn look_at_order(&mut self, at: usize, learned: Instance) -> Result<Result<(), Fault>, String> {
        let Some(process) = &self.machines[at].process else { return Ok(Ok(())) };
        let executed = process.node.executed();
        let log = &self.machines[at].log;
        // A learner executes ahead of its disk, which may still hold an earlier leader's proposal, so check those
        // entries once they are written.
        let written = log.entries.keys().next_back().copied().unwrap_or_default();
        let early =
            if log.accepted_round >= log.promise { process.node.last_out_of_order().min(written) } else { executed };
        let decided = log.decided.max(executed).max(early).max(learned.min(written));
        let mut reader = BodyReader::new(process.engine.log_files());
        let mut instance = self.machines[at].verified;
        while instance < decided {
            let next = instance.next();
            let Some(slot) = log.entries.get(&next) else {
                if next <= executed && next > log.floor() {
                    return Err(format!("ORDER: {at} has executed {next}, which is not in its log"));
                }
                instance = next;
                continue;
            };
            if next <= self.reference.last() {
                self.reference.check(next, slot)?;
            } else if next == self.reference.last().next() {
                let payload = match slot.payload().map(|id| log.payload(&id)) {
                    None => None,
                    Some(Some(position)) => match reader.read(position) {
                        Ok(payload) => Some(payload),
                        Err(fault) => return Ok(Err(fault)),
                    },
                    // The entry is decided, but its payload has not arrived yet or belongs to a local batch.
                    Some(None) => match slot.payload().and_then(|id| self.payloads.get(&id)) {
                        Some(payload) => Some(payload.to_vec()),
                        None => break,
                    },
                };
                let slot = slot.clone();
                acknowledged::check_majority(next, &slot, &self.machines, self.reference.configuration())?;
                self.reference.extend(slot, payload.as_deref(), &self.batches)?;
            } else {
                break;
            }
            instance = next;
        }
        self.machines[at].verified = instance;
        if executed > self.reference.last() {
            return Err(format!("ORDER: {at} has executed {executed}, but the log ends at {}", self.reference.last()));
        }
        Ok(Ok(()))
    }

    /// Runs the final checks, once all replicas have executed everything.
    pub fn check_end(&mut self) -> Result<(), String> {
        self.check_log()?;
        self.check_accounts()?;
        linearizability::check_all(&self.history, self.plan.is_usual())
    }

    /// Runs those of the final checks that also hold for one of several shards, and completes the history.
    pub fn check_log(&mut self) -> Result<(), String> {
        for at in self.members() {
            if let Err(fault) = self.look_at_every_key(at)? {
                return Err(format!("FAULT of {at} in the final check: {fault}"));
            }
        }
        refused::check(&self.batches, &self.reference)?;
        for (operation, Abandoned { mut call, object, batch }) in self.clients.take_abandoned() {
            let reply = |batch| self.reference.executed(batch)?.replies.get(self.batches.position(batch, operation));
            if batch.and_then(reply).is_some_and(|reply| !is_not_served(reply)) {
                call.ending = Ending::Happened;
                self.history.add(&object, call);
            }
        }
        match self.plan.shard {
            Some(_) => self.check_calls_and_reads(initial_state(&self.plan)),
            None => self.check_calls_and_reads(self.reference.initial_model()),
        }
    }

    fn check_calls_and_reads(&self, initial: impl Oracle) -> Result<(), String> {
        if !self.checkers.scripts.calls.is_empty() {
            self.checkers.scripts.check(&self.reference, initial.clone(), FIRST)?;
        }
        reads::check(&self.checkers.heard, self.reference.steps(), initial, FIRST)
    }

    /// Checks that transfers conserve the total balance, unless the workload overwrites accounts.
    fn check_accounts(&self) -> Result<(), String> {
        let balances = (0..ACCOUNTS).map(|account| {
            let key = format!("account/{account}");
            let version = self.reference.model().entries().get(&key.into());
            version.map_or(Some(0), |version| std::str::from_utf8(&version.value).ok()?.parse::<i64>().ok())
        });
        let balances: Option<Vec<i64>> = balances.collect();
        match balances {
            Some(balances) if self.plan.overwrites || balances.iter().sum::<i64>() == 0 => Ok(()),
            other => Err(format!("ACCOUNTS: {other:?}")),
        }
    }

    /// Returns the last instance of the reference log.
    pub fn last(&self) -> Instance {
        self.reference.last()
    }
}
