//! Execution: what is decided, one batch after the other, and the answers to this replica's own ones.
//!
//! A batch whose payload is missing, or for which the disk has no room, holds up what is behind it. What is left of a
//! batch that met a full disk goes on where it stopped: a command is executed wholly or not at all.

mod ahead;
mod passing;
mod payload;

use super::Node;
use super::batches::{Asker, PendingReply};
use super::burst::{Burst, Rest, Turn};
use super::early::Early;
use super::parallel::Parallel;
use super::part::{Loaded, Part};
use super::plan::Plan;
use crate::batch::LocalCommand;
use crate::crew::OnEngine;
use crate::executor::{Work, execute_in_order};
use crate::header::{BatchId, Content, Header};
use crate::identity::Verdict;
use crate::paxos::{Barrier, Delivered, DeliveredContent};
use crate::progress::Progress;
use crate::read_ahead::ReadAhead;
use skink_engine::command::Reply;
use skink_engine::error::Fault;
use skink_engine::log::BodyReader;
use skink_engine::position::{Instance, LogPosition};
use std::collections::VecDeque;
use std::sync::Arc;

/// Ticks after a start in which a replica gets in touch with the others, and answers, before it executes what it has.
const CONTACT_TICKS: u64 = 20;
/// Batches that are passed in one turn, of which those cost next to nothing that were executed ahead.
const MAX_PASSED: usize = 4096;
/// Decided batches that wait for execution before this node takes part in no more.
const MAX_DELIVERED: usize = 1 << 16;
/// Bytes of payloads that a replica which keeps up does not have to execute: twice what may be undecided.
const HEAVY_BYTES: u64 = 128 << 20;

/// A batch that is being executed.
struct Current {
    commands: Vec<LocalCommand>,
    replies: Vec<Reply>,
    asker: Option<Asker>,
}

/// Where execution stands.
pub(super) struct Execution {
    pub(super) progress: Progress,
    pub(super) delivered: VecDeque<Delivered>,
    /// Bytes of their payloads.
    delivered_bytes: u64,
    /// The first delivered one, if it was begun.
    current: Option<Current>,
    /// The disk had no room for it.
    blocked_by: Option<String>,
    /// A client got an answer.
    pub(super) has_answered: bool,
    /// All segments are installed, or it does not matter any more.
    pub(super) are_installed: bool,
    /// Where they are of another replica's checkpoint, and have no images: ticks that it may take to read one.
    pub(super) reading_ticks: Option<u64>,
    /// Until then: how many are, and since which tick.
    pub(super) installed: (usize, u64),
    /// The state up to here is being handed over: nothing is executed in order meanwhile.
    floor: Option<Instance>,
    pub(super) plan: Plan,
    pub(super) early: Early,
    pub(super) rest: Rest,
    /// Reads payloads of what is executed next.
    pub(super) ahead: Option<ReadAhead>,
    pub(super) parallel: Parallel,
    pub(super) commands: u64,
    pub(super) batches: u64,
    /// The split point: what was decided when this replica came back, once it knows.
    pub(super) split: Option<Instance>,
    /// Commands behind it that are executed.
    pub(super) new_commands: u64,
}

impl Execution {
    pub(super) fn new(progress: Progress) -> Execution {
        Execution {
            progress,
            delivered: VecDeque::new(),
            delivered_bytes: 0,
            current: None,
            blocked_by: None,
            has_answered: false,
            are_installed: false,
            reading_ticks: None,
            installed: (0, 0),
            floor: None,
            plan: Plan::default(),
            early: Early::default(),
            rest: Rest::default(),
            ahead: None,
            parallel: Parallel::default(),
            commands: 0,
            batches: 0,
            split: None,
            new_commands: 0,
        }
    }

    pub(super) fn deliver(&mut self, delivered: Vec<Delivered>) {
        self.delivered_bytes += delivered.iter().map(Delivered::payload_len).sum::<u64>();
        if delivered.len() <= self.delivered.capacity() {
            return self.delivered.extend(delivered);
        }
        // All that was missed comes at once: what the own log had is moved, as that is less.
        let before = std::mem::replace(&mut self.delivered, delivered.into());
        before.into_iter().rev().for_each(|earlier| self.delivered.push_front(earlier));
    }

    /// So many commands of a batch were executed just now.
    pub(super) fn count(&mut self, instance: Instance, commands: usize) {
        if self.split.is_some_and(|split| instance > split) {
            self.new_commands += commands as u64;
        }
    }

    /// The last instance whose header is here.
    pub(super) fn delivered(&self) -> Instance {
        self.delivered.back().map_or(self.progress.instance, |last| last.instance)
    }

    /// Whether what was delivered goes on from what was executed.
    pub(super) fn goes_on(&self) -> bool {
        self.delivered.front().is_some_and(|next| next.instance == self.progress.instance.next())
    }

    pub(super) fn is_stalled(&self) -> bool {
        // Without sessions nothing more would be handed over.
        self.floor.is_none() && self.is_full() && self.delivered.len() > MAX_DELIVERED
    }

    /// Whether it waits for room on the disk.
    pub(super) fn is_full(&self) -> bool {
        self.blocked_by.is_some()
    }

    /// The fault that it is waiting on.
    pub(super) fn blocked_by(&self) -> Option<&str> {
        self.blocked_by.as_deref()
    }

    /// Takes note of whether the disk has room.
    pub(super) fn note_room(&mut self, fault: Option<&str>) {
        self.blocked_by = fault.map(str::to_string);
    }

    /// Takes out those who have waited so long for what is begun, and waits for room.
    pub(super) fn take_late(&mut self, now: u64, ticks: u64) -> Vec<PendingReply> {
        let current = self.current.as_mut().and_then(|current| Asker::take_late(&mut current.asker, now, ticks));
        current.into_iter().chain(self.parallel.take_late(now, ticks)).collect()
    }

    /// Whether a batch was executed, or never will be.
    pub(super) fn is_over(&self, id: &BatchId) -> bool {
        self.progress.ids.is_over(id)
    }

    /// A checkpoint takes the place of what was executed, or a state that is handed over.
    pub(super) fn install(&mut self, progress: Progress) {
        assert!(!self.is_within_a_batch(), "E3: no batch is executed half");
        self.delivered.retain(|delivered| delivered.instance > progress.instance);
        self.delivered_bytes = self.delivered.iter().map(Delivered::payload_len).sum();
        // What was executed ahead is not in that state, unless the state is as new.
        self.plan.clear();
        self.early.clear();
        self.note_room(None);
        self.progress = progress;
    }

    /// Whether a batch is begun and not done.
    pub(super) fn is_within_a_batch(&self) -> bool {
        self.current.is_some() || self.parallel.is_busy()
    }

    /// The instance up to which headers are here, one after the other, from what was executed.
    pub(super) fn covered(&self) -> Instance {
        if self.goes_on() { self.delivered() } else { self.progress.instance }
    }

    /// Whether the state is that of what is executed in order: nothing was executed ahead, or in part.
    pub(super) fn is_in_order(&self) -> bool {
        self.floor.is_none() && !self.is_within_a_batch() && self.last_early() <= self.progress.instance
    }

    /// The last instance of which a command was executed out of order.
    pub(super) fn last_early(&self) -> Instance {
        self.plan.last_early()
    }

    /// The state up to an instance is being handed over; or no longer.
    pub(super) fn set_floor(&mut self, floor: Option<Instance>) {
        self.floor = floor;
        self.plan.set_floor(floor.unwrap_or_default());
        self.early.forget_chains();
    }

    /// Whether an instance is never executed, as what it wrote is handed over.
    pub(super) fn is_handed_over(&self, instance: Instance) -> bool {
        self.floor.is_some_and(|floor| instance <= floor)
    }

    /// The instance up to which it is known what there is to wait for: it is entered into the plan, or handed over, which
    /// needs no headers, or executed.
    fn known(&self) -> Instance {
        let entered = self.plan.entered().filter(|_| self.goes_on());
        entered.max(self.floor).unwrap_or(self.progress.instance)
    }

    /// The next delivered one up to an instance.
    pub(super) fn take_up_to(&mut self, floor: Instance) -> Option<Delivered> {
        let next = self.delivered.pop_front_if(|next| next.instance <= floor)?;
        self.delivered_bytes -= next.payload_len();
        Some(next)
    }

    /// Whether what is delivered takes long to fetch and to execute, however few batches it is.
    pub(super) fn is_heavy(&self) -> bool {
        self.delivered_bytes > HEAVY_BYTES
    }
}

impl Node {
    /// Executes what is decided and here, as far as one turn goes.
    pub(super) fn execute_ready(&mut self) -> Result<(), Fault> {
        let arrived = self.payloads.take_arrived();
        let must_wait = self.is_just_started() || self.execution.floor.is_some() || self.handoffs.is_asking();
        self.read_ahead(!must_wait);
        if must_wait || self.waits_for_segments() || self.waits_for_table() {
            return Ok(());
        }
        let engine = Arc::clone(&self.engine);
        let mut reader = BodyReader::new(engine.log_files());
        // Long before that would count as being behind.
        let has_many =
            self.execution.delivered.len() > self.early_lag() || self.execution.delivered_bytes > HEAVY_BYTES / 8;
        // A request takes several round trips, and each of them would wait for a long turn.
        let is_asked = self.batches.is_any_awaited() || self.reads.parked() > 0;
        let is_unhurried = !is_asked || !self.options.recovery.executes_ahead();
        let mut burst = if has_many && is_unhurried { Burst::behind(arrived) } else { Burst::default() };
        let (mut left, durable) = (self.burst(), self.protocol.deliverable());
        let turn = Turn::begin(&engine);
        // Of what is new there is no end: who rested for that might never catch up.
        let are_old = self.is_replaying();
        if are_old && self.execution.rest.forbids(&turn) {
            return Ok(());
        }
        for _ in 0..MAX_PASSED {
            let is_short = are_old && burst.commands() > 0 && self.execution.rest.cuts_short(&turn, self.now);
            if left == 0 || is_short || burst.is_over() || turn.is_slow(burst.commands()) {
                break;
            }
            let before = (self.execution.batches, self.execution.commands);
            if self.execution.goes_on() && self.execution.current.is_none() {
                let (by_crew, bytes) = self.execute_by_crew(&mut reader)?;
                if self.execution.parallel.is_busy() {
                    return Ok(());
                }
                if by_crew > 0 {
                    burst.add(self.execution.batches - before.0, by_crew, bytes);
                    left -= 1;
                    continue;
                }
            }
            // What a replica that was added gets may come before the state that it goes on from.
            let Some(next) = self.execution.delivered.front().filter(|_| self.execution.goes_on()) else { break };
            let instance = next.instance;
            // A cut has what is executed in order, and names its place in the log.
            if instance > durable {
                return Ok(());
            }
            // It costs nothing more then.
            let (is_executed, mut bytes) = (self.execution.plan.is_executed(instance), 0);
            let goes_on = match next.content.clone() {
                DeliveredContent::Header { header, payload } => {
                    if let Content::Commands { payload_len, .. } = header.content
                        && !is_executed
                    {
                        bytes = payload_len as usize;
                    }
                    self.execute_header(instance, &header, payload, &mut reader)?
                }
                DeliveredContent::Barrier(barrier) => {
                    self.execution.progress.pass(instance);
                    self.barrier_passed(barrier)?;
                    true
                }
                DeliveredContent::StopSign(stop_sign) => {
                    self.execution.progress.pass(instance);
                    self.stop_sign_passed(instance, &stop_sign)?;
                    true
                }
            };
            if !goes_on {
                return Ok(());
            }
            self.execution.take_up_to(instance);
            if !is_executed {
                burst.add(self.execution.batches - before.0, self.execution.commands - before.1, bytes);
                left -= 1;
            }
        }
        if are_old {
            self.execution.rest.after(&turn, burst.commands(), self.now);
        }
        self.is_stirred |= self.execution.goes_on();
        Ok(())
    }

    fn execute_header(
        &mut self,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        if self.execution.progress.ids.verdict(&header.id) == Verdict::Skip {
            self.execution.progress.deliver(instance, header);
            self.payloads.forget(&header.id);
            return Ok(true);
        }
        if header.content == Content::CheckpointMarker {
            self.execution.progress.deliver(instance, header);
            drop(self.batches.take(&header.id));
            self.marker_passed(instance, &header.id);
            return Ok(true);
        }
        let time_ms = self.execution.progress.time_ms.max(header.time_ms);
        if self
            .execution
            .plan
            .get(instance)
            .and_then(|planned| planned.part.as_ref())
            .is_some_and(|part| part.is_begun())
        {
            return self.execute_rest(instance, header, payload, reader);
        }
        if self.execution.current.is_none() {
            let Some((commands, asker)) = self.take_commands(instance, header, payload, reader)? else {
                return Ok(false);
            };
            self.execution.current = Some(Current { commands, replies: Vec::new(), asker });
        }
        let Some(current) = &mut self.execution.current else { return Ok(false) };
        let work = Work { instance, time_ms, commands: &current.commands };
        let result = execute_in_order(&work, &OnEngine::new(&self.engine), &mut current.replies);
        if !self.has_room(result)? {
            return Ok(false);
        }
        if let Some(Current { commands, replies, asker }) = self.execution.current.take() {
            self.execution.count(instance, commands.len());
            self.batch_executed(instance, header, commands.len(), asker.map(|asker| (asker.reply, replies)));
        }
        Ok(true)
    }

    /// Executes what is left of a batch that was executed ahead in part.
    fn execute_rest(
        &mut self,
        instance: Instance,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        let planned = self.execution.plan.get_mut(instance);
        let Some((mut part, time_ms)) = planned.and_then(|it| Some((it.part.take()?, it.time_ms))) else {
            return Ok(false);
        };
        let result = self.execute_part(&mut part, instance, time_ms, header, payload, reader);
        let is_over = matches!(result, Ok(true));
        if is_over {
            let own = self.batches.take(&header.id).and_then(|own| own.reply);
            let answer = own.and_then(|reply| Some((reply, part.take_replies()?)));
            self.batch_executed(instance, header, part.len(), answer);
        } else if let Some(planned) = self.execution.plan.get_mut(instance) {
            planned.part = Some(part);
        }
        result
    }

    fn execute_part(
        &mut self,
        part: &mut Part,
        instance: Instance,
        time_ms: u64,
        header: &Header,
        payload: Option<LogPosition>,
        reader: &mut BodyReader<'_>,
    ) -> Result<bool, Fault> {
        if part.is_whole() {
            return Ok(true);
        }
        if part.loaded.is_none() {
            let own = self.batches.get(&header.id).map(|own| own.commands.clone());
            let is_own = own.is_some();
            let commands = match own {
                Some(commands) => Some(commands),
                None => self.read_commands(instance, header, payload, reader)?,
            };
            let Some(commands) = commands else { return Ok(false) };
            part.load(Loaded::new(commands, |key| self.engine.hash(key)), is_own);
        }
        let work = Work { instance, time_ms, commands: &[] };
        let left = part.left();
        let result = part.execute_rest(&work, &OnEngine::new(&self.engine));
        self.execution.count(instance, left - part.left());
        self.has_room(result)
    }

    /// Whether the disk had room for something that was executed.
    fn has_room(&mut self, result: Result<(), Fault>) -> Result<bool, Fault> {
        match result {
            Err(fault) if fault.is_transient() => self.execution.note_room(Some(&fault.to_string())),
            result => {
                result?;
                self.execution.note_room(None);
            }
        }
        Ok(!self.execution.is_full())
    }

    /// All of a batch is executed, and all before it.
    pub(super) fn batch_executed(
        &mut self,
        instance: Instance,
        header: &Header,
        commands: usize,
        answer: Option<(PendingReply, Vec<Reply>)>,
    ) {
        self.execution.progress.deliver(instance, header);
        self.payloads.forget(&header.id);
        self.flow.executed(header);
        self.execution.batches += 1;
        self.execution.commands += commands as u64;
        if let Some((reply, replies)) = answer {
            self.outputs.push(reply.executed(replies));
        }
    }

    /// Where a replica comes back without its disk, everything before is without it.
    pub(super) fn barrier_passed(&mut self, barrier: Barrier) -> Result<(), Fault> {
        if self.is_own_barrier(barrier) { self.count_start() } else { Ok(()) }
    }

    pub(super) fn is_own_barrier(&self, barrier: Barrier) -> bool {
        barrier.replica == self.own && Some(barrier.incarnation) == self.protocol.incarnation(self.own)
    }

    /// Whether it has just started and has much to execute: what its clients wait for is that it gets in touch with the
    /// others, and then what they ask for, both of which the first batches would delay, as they need all segments.
    pub(super) fn is_just_started(&self) -> bool {
        self.now < CONTACT_TICKS && self.is_behind() && !self.execution.has_answered
    }

    /// Whether a donor's cut may come, or its answer is on its way, so that what is delivered need not be looked at.
    pub(super) fn may_still_jump(&self) -> bool {
        self.handoffs.is_asking() || self.is_just_started() && self.looks_for_first_donor()
    }

    /// Whether so much is to be executed that it is worth to execute ahead what somebody waits for.
    pub(super) fn is_behind(&self) -> bool {
        let execution = &self.execution;
        let is_far = execution.delivered.len() > self.early_lag() || execution.is_heavy() || execution.floor.is_some();
        self.options.recovery.executes_ahead() && is_far && !self.is_over_the_old()
    }

    /// Whether it is, and what is next in order is old.
    pub(super) fn is_replaying(&self) -> bool {
        self.is_behind() && self.execution.split.is_some_and(|split| self.executed() < split)
    }

    /// Whether the state is that of what is executed: nothing was executed ahead of order, or in part.
    pub fn is_in_order(&self) -> bool {
        self.execution.is_in_order()
    }

    /// The last instance of which something was executed ahead of order; what is below what is executed is over.
    pub fn last_early(&self) -> Instance {
        self.execution.last_early()
    }
}
