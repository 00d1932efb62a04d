//! Execution by a crew: decided batches go to it, some at a time, and come back executed.
//!
//! What is no batch of commands, or was executed ahead in part, is executed by the node itself, when the crew has nothing; so is
//! everything while a read of several keys goes on.

use super::Node;
use super::batches::{Asker, PendingReply};
use super::burst::{BRIEF_COMMANDS, MAX_BURST_BYTES, MAX_BURST_COMMANDS};
use crate::batch::LocalCommand;
use crate::crew::Crew;
use crate::header::{Content, Digests, Header};
use crate::identity::Verdict;
use crate::paxos::{Delivered, DeliveredContent};
use crate::workers::{Done, Turns, Work};
use skink_engine::error::Fault;
use skink_engine::log::BodyReader;
use skink_engine::position::{Instance, LogPosition};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// Ticks without another segment installed after which it does not matter any more which ones are: the rest is damaged, or in a backup.
const INSTALL_TICKS: u64 = 100;
/// Bytes of a segment without an image that are indexed in a tick, at least.
const SLOWEST_READING: u64 = 128 << 10;
/// An installation that takes longer reads from the disk.
const SLOW_INSTALLATION: Duration = Duration::from_millis(2);
/// A request that has waited for so many ticks is taken to be one that only execution in order can serve, as `DBSIZE` is.
const NEEDED_TICKS: u64 = 30;

/// A batch that the crew has.
struct InFlight {
    instance: Instance,
    header: Arc<Header>,
    commands: usize,
    asker: Option<Asker>,
}

/// The commands of a batch, and who gets their replies.
type Taken = (Vec<LocalCommand>, Option<Asker>);

/// A crew, and what it is at.
#[derive(Default)]
pub(super) struct Parallel {
    crew: Option<Box<dyn Crew>>,
    in_flight: VecDeque<InFlight>,
    done: Vec<Done>,
}

impl Parallel {
    pub(super) fn has_crew(&self) -> bool {
        self.crew.is_some()
    }

    /// Whether the crew has something that waits for room.
    pub(super) fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Takes out those who have waited so long for what waits for room.
    pub(super) fn take_late(&mut self, now: u64, ticks: u64) -> impl Iterator<Item = PendingReply> {
        self.in_flight.iter_mut().filter_map(move |it| Asker::take_late(&mut it.asker, now, ticks))
    }

    /// The last instance that the crew has. Of what it has, some may be executed while something before it is not.
    pub(super) fn last(&self) -> Option<Instance> {
        self.in_flight.back().map(|last| last.instance)
    }
}

impl Node {
    /// From now on this crew executes.
    pub fn set_crew(&mut self, crew: Box<dyn Crew>) {
        self.execution.parallel.crew = Some(crew);
    }

    /// When its crew's threads execute, if it has any.
    pub fn turns(&self) -> Option<Arc<Turns>> {
        self.execution.parallel.crew.as_ref().and_then(|crew| crew.turns())
    }

    /// Batches, since the start, of which several workers could execute commands at the same time.
    pub fn parallel_batches(&self) -> u64 {
        self.execution.parallel.crew.as_ref().map_or(0, |crew| crew.parallel())
    }

    /// Looks whether a batch is as quick as it will be: each of the first ones installs many segments, and takes as long as a
    /// whole turn does later.
    pub(super) fn look_at_segments(&mut self) {
        if self.execution.are_installed {
            return;
        }
        let count = self.engine.installed_count();
        // Nobody installs in the background what a backup lends.
        if count != self.execution.installed.0 && !self.needs_backup() {
            self.execution.installed = (count, self.now);
        }
        let patience = INSTALL_TICKS + self.execution.reading_ticks.unwrap_or(0);
        let is_stuck = self.now >= self.execution.installed.1 + patience;
        self.execution.are_installed = is_stuck || count == self.engine.segment_count();
    }

    /// A checkpoint of so many bytes has come, without images: to install a segment reads all of it. One batch needs most of them, and this thread
    /// would say nothing to anybody meanwhile.
    pub(super) fn await_indexes(&mut self, bytes: u64) {
        if bytes > self.options.early_bytes as u64 {
            self.execution.reading_ticks = Some(bytes / self.engine.segment_count() as u64 / SLOWEST_READING);
            (self.execution.are_installed, self.execution.installed) = (false, (0, self.now));
        }
    }

    /// Whether execution in order waits for the segments to be installed in the background. One batch installs dozens of them: a payload that
    /// somebody waits for would wait for that, and everybody where they come from the disk.
    pub(super) fn waits_for_segments(&self) -> bool {
        let is_needed = || self.longest_wait() >= NEEDED_TICKS || self.needs_backup();
        let are_slow = || self.is_behind() && self.engine.usual_installation() >= SLOW_INSTALLATION && !is_needed();
        !self.execution.are_installed
            && (self.execution.reading_ticks.is_some() || self.execution.early.expects_payload() || are_slow())
    }

    /// Batches that one turn executes at most.
    pub(super) fn burst(&self) -> usize {
        if self.execution.are_installed { self.options.burst } else { 1 }
    }

    /// Delivered batches from which on it is worth to execute ahead what somebody waits for.
    pub(super) fn early_lag(&self) -> usize {
        if self.execution.are_installed { self.options.early_lag } else { self.options.early_lag / 32 }
    }

    /// About how many commands so many batches have, by their keys.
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

    /// Hands the next batches to the crew and waits for it, as far as one turn goes; how many commands and bytes that were.
    /// Nothing if there is no crew, or the next is nothing for it, or somebody reads several keys: that must find what is
    /// executed in order, which in the midst of a turn it isn't.
    pub(super) fn execute_by_crew(&mut self, reader: &mut BodyReader<'_>) -> Result<(u64, usize), Fault> {
        if self.execution.early.is_seen() && !self.execution.parallel.is_busy() {
            return Ok((0, 0));
        }
        let Some(mut crew) = self.execution.parallel.crew.take() else { return Ok((0, 0)) };
        let result = self.turn(crew.as_mut(), reader);
        self.execution.parallel.crew = Some(crew);
        result
    }

    fn turn(&mut self, crew: &mut dyn Crew, reader: &mut BodyReader<'_>) -> Result<(u64, usize), Fault> {
        let mut bytes = 0;
        if crew.in_flight() == 0 {
            let mut ahead = self.execution.progress.clone();
            let breadth = if self.execution.are_installed { crew.breadth() } else { 1 };
            let (most, most_bytes) = match self.is_replaying() && self.execution.rest.has_clients(self.now) {
                true => (BRIEF_COMMANDS, MAX_BURST_BYTES),
                false => (breadth as u64 * MAX_BURST_COMMANDS, breadth * MAX_BURST_BYTES),
            };
            let (mut commands, burst) = (0, self.burst() * breadth);
            let durable = self.protocol.deliverable();
            crew.announce(self.expected_commands(burst).min(most as usize));
            while self.execution.parallel.in_flight.len() < burst && commands < most && bytes < most_bytes {
                let number = self.execution.parallel.in_flight.len();
                let Some(next) = self.execution.delivered.get(number) else { break };
                let (instance, DeliveredContent::Header { header, payload }) = (next.instance, next.content.clone())
                else {
                    break;
                };
                let Content::Commands { payload_len, .. } = header.content else { break };
                let planned = self.execution.plan.get(instance);
                let is_begun = planned.and_then(|it| it.part.as_ref()).is_some_and(|part| part.is_begun());
                if is_begun || instance > durable || ahead.ids.verdict(&header.id) == Verdict::Skip {
                    break;
                }
                let Some((local, asker)) = self.take_commands(instance, &header, payload, reader)? else { break };
                let (time_ms, _) = ahead.deliver(instance, &header);
                commands += local.len() as u64;
                bytes += payload_len as usize;
                let is_awaited = asker.is_some();
                let in_flight = InFlight { instance, header, commands: local.len(), asker };
                self.execution.parallel.in_flight.push_back(in_flight);
                crew.submit(Work { instance, time_ms, commands: local, is_awaited });
            }
        }
        if self.execution.parallel.in_flight.is_empty() {
            return Ok((0, 0));
        }
        let mut done = std::mem::take(&mut self.execution.parallel.done);
        let outcome = crew.join(&mut done);
        let executed = self.execution.commands;
        for Done { instance, replies } in done.drain(..) {
            let Some(in_flight) = self.execution.parallel.in_flight.pop_front() else { break };
            assert_eq!(in_flight.instance, instance, "E1: batches are done in their order");
            let answer = in_flight.asker.map(|asker| (asker.reply, replies));
            self.execution.count(instance, in_flight.commands);
            self.batch_executed(instance, &in_flight.header, in_flight.commands, answer);
            self.execution.take_up_to(instance);
        }
        self.execution.parallel.done = done;
        let stalled = outcome?;
        self.execution.note_room(stalled.as_deref());
        Ok((self.execution.commands - executed, bytes))
    }

    /// The commands of a batch, and who gets their replies; `None` if its payload isn't here yet.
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
