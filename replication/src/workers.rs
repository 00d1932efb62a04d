//! The worker pool: threads that execute what a scheduler lets begin.
//!
//! ```text
//! submit(batch) --> [ cheap, and nothing under way: executed at once, in the caller's thread ] --+
//!        |                                                                                       v
//!        +--> scheduler --> worker: take several units, execute, complete them --> join: done, in order of the batches
//!                 ^                                  |
//!                 +---------- one lock --------------+
//! ```
//!
//! The caller is one of the workers: it has nothing else to do in `join`, and is awake already.
//!
//! Waking a thread takes longer than executing tens of cheap commands. So where commands take little time, as measured over the last
//! ones, and few of them come together, `submit` executes a batch itself, one command after the other, if no other is under way.
//! Nothing is scheduled then, as nothing could run beside it.
//!
//! A command that meets a full disk is not complete, and what conflicts with it waits; the rest goes on. It is tried again
//! when the pool's owner says so. Every other fault stops the pool, and so does a panic.

mod hub;
mod pin;
mod sync;
mod turns;

pub use turns::{Glance, Turns};

use crate::batch::LocalCommand;
use crate::executor::{self, Executor, ReplyRoom, execute_in_order};
use crate::scheduler::{Finder, Footprints, Kind, build};
use hub::Hub;
use skink_engine::command::Reply;
use skink_engine::error::Fault;
use skink_engine::key::KeyHash;
use skink_engine::position::Instance;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

/// How a pool works.
#[derive(Debug, Clone)]
pub struct Options {
    /// How many execute, the pool's owner among them; if that is all, `submit` executes everything.
    pub workers: usize,
    /// What they execute by.
    pub scheduler: Kind,
    /// Whether each thread stays on one processor.
    pub pin: bool,
    /// Where a command takes less time than this on average, in nanoseconds, `submit` executes batches itself as long as
    /// none is under way, unless many commands come together.
    pub inline_below_ns: u64,
}

/// Commands that take less than this, in nanoseconds, are executed where they are submitted: a batch of fifty of them takes
/// no longer than waking some threads and being woken by them.
const INLINE_BELOW_NS: u64 = 2_000;

impl Default for Options {
    fn default() -> Options {
        Options { workers: 1, scheduler: Kind::Table, pin: false, inline_below_ns: INLINE_BELOW_NS }
    }
}

/// A batch that is to be executed.
#[derive(Debug)]
pub struct Work {
    /// Its place in the order.
    pub instance: Instance,
    /// Its time, monotonic over instances, in milliseconds since 1970.
    pub time_ms: u64,
    /// Its commands.
    pub commands: Vec<LocalCommand>,
    /// Whether somebody waits for their replies. Else long ones are not kept: those of all batches of a turn are there at once.
    pub is_awaited: bool,
}

/// A batch that is executed.
#[derive(Debug)]
pub struct Done {
    /// Its place in the order.
    pub instance: Instance,
    /// The replies to its commands, in their order.
    pub replies: Vec<Reply>,
}

/// A batch in the pool's hands.
#[derive(Debug)]
struct Batch {
    work: Work,
    /// The index in its revision of each command, where some have none of their own.
    indexes: Option<Vec<u16>>,
    /// A place for each command's reply; one that has it was executed.
    replies: Vec<OnceLock<Reply>>,
    room: ReplyRoom,
}

impl Batch {
    /// A batch of whose commands the first ones were executed, with these replies.
    fn new(work: Work, executed: Vec<Reply>) -> Batch {
        let mut replies: Vec<OnceLock<Reply>> = executed.into_iter().map(OnceLock::from).collect();
        replies.resize_with(work.commands.len(), OnceLock::new);
        let indexes = work.commands.iter().any(|local| !local.is_ordered).then(|| revision_indexes(&work.commands));
        Batch { room: ReplyRoom::new(work.is_awaited), work, indexes, replies }
    }

    /// Executes a command, unless it was executed.
    fn execute(&self, number: usize, executor: &dyn Executor) -> Result<(), Fault> {
        if self.replies[number].get().is_some() {
            return Ok(());
        }
        let index = self.indexes.as_ref().map_or(number as u16, |indexes| indexes[number]);
        let revision = self.work.instance.revision(index);
        let reply = executor.execute(&self.work.commands[number].command, revision, self.work.time_ms)?;
        assert!(self.replies[number].set(self.room.keep(reply)).is_ok(), "E1: a command is executed once");
        Ok(())
    }

    fn into_done(self) -> Done {
        let replies = self.replies.into_iter().map(|reply| match reply.into_inner() {
            Some(reply) => reply,
            None => panic!("E1: a batch is done when all its commands are executed"),
        });
        Done { instance: self.work.instance, replies: replies.collect() }
    }
}

/// The indexes in their revisions of a batch's commands: those of the payload count, local reads see what the ones before them
/// wrote ([`execute_in_order`]).
fn revision_indexes(commands: &[LocalCommand]) -> Vec<u16> {
    let mut index = 0_u16;
    let next = |local: &LocalCommand| {
        let own = index;
        index = index.saturating_add(u16::from(local.is_ordered));
        own
    };
    commands.iter().map(next).collect()
}

/// What handing over to workers and being woken by them costs, in nanoseconds: they must save more.
const HAND_OVER_NS: u64 = 50_000;
/// The same for each command.
const HAND_OVER_COMMAND_NS: u64 = 100;

/// The average over the last commands of what one takes, in nanoseconds, with these among them; 0 where there were none yet.
fn learn_cost(cost_ns: u64, elapsed_ns: u64, commands: usize) -> u64 {
    let sample_ns = elapsed_ns.checked_div(commands as u64);
    match (sample_ns, cost_ns) {
        (None, _) => cost_ns,
        (Some(sample_ns), 0) => sample_ns,
        (Some(sample_ns), _) => (cost_ns * 7 + sample_ns) / 8,
    }
}

/// Most times as many commands as one thread that a pool is given at a time.
const MAX_BREADTH: u64 = 8;
/// What a command of a turn of 512 takes, in nanoseconds, if that is about half a millisecond.
const TURN_COMMAND_NS: u64 = 1_000;

/// How many times as many commands as one thread workers are best given at a time, if a turn of theirs took so long for each of its commands on
/// average: as many as keep them busy for half a millisecond, or half of that. What handing over costs is little then, and nobody waits long
/// for his reply.
pub fn breadth(turn_cost_ns: u64) -> usize {
    let times = TURN_COMMAND_NS.checked_div(turn_cost_ns).unwrap_or(1).clamp(1, MAX_BREADTH);
    // A power of two, so that several turns are no more than the longest one.
    1 << times.ilog2()
}

/// Of so many batches that `submit` executes, the time of one is taken.
const SAMPLE_INTERVAL: u64 = 8;

/// Threads that execute batches; dropping it waits for what they are at, and drops what has not begun.
pub struct Pool {
    hub: Arc<Hub>,
    threads: Vec<JoinHandle<()>>,
    executor: Arc<dyn Executor + Send + Sync>,
    /// What `submit` executed; all of it comes before what the hub has.
    executed: VecDeque<Done>,
    /// Batches that the hub has.
    in_hub: usize,
    turns: Arc<Turns>,
    handed_over: u64,
    /// Filled again for each batch.
    footprints: Footprints,
    /// Does what it can of admitting a batch before the lock is taken.
    finder: Option<Finder>,
    inline_below_ns: u64,
    cost_ns: u64,
    /// What a command took of the last turns that workers executed, on average over them, in nanoseconds: the less, the more of them run side by
    /// side.
    turn_cost_ns: u64,
    /// When workers were given the first batch of this turn, and the commands that they have got since.
    turn_begin_ns: u64,
    turn_commands: usize,
    /// Commands that come one after the other now, as far as that was said.
    expected: usize,
    inline_batches: u64,
    /// A fault ended what `submit` executed.
    has_failed: bool,
}

impl Pool {
    /// Starts the threads.
    ///
    /// # Errors
    /// [`Fault::Io`] if a thread can't be started.
    pub fn start(options: &Options, executor: Arc<dyn Executor + Send + Sync>) -> Result<Pool, Fault> {
        let workers = options.workers.max(1);
        let mut scheduler = build(options.scheduler, workers);
        let finder = scheduler.take_finder();
        let hub = Arc::new(Hub::new(scheduler, workers, Arc::clone(&executor)));
        let mut pool = Pool {
            hub,
            threads: Vec::new(),
            executor,
            executed: VecDeque::new(),
            in_hub: 0,
            turns: Arc::default(),
            handed_over: 0,
            footprints: Footprints::default(),
            finder,
            inline_below_ns: if workers == 1 { u64::MAX } else { options.inline_below_ns },
            cost_ns: 0,
            turn_cost_ns: 0,
            turn_begin_ns: 0,
            turn_commands: 0,
            expected: 0,
            inline_batches: 0,
            has_failed: false,
        };
        for worker in 0..workers - 1 {
            let (hub, is_pinned) = (Arc::clone(&pool.hub), options.pin);
            let thread = thread::Builder::new().name(format!("worker-{worker}")).spawn(move || {
                if is_pinned {
                    pin::pin(worker);
                }
                hub.work(worker);
            });
            pool.threads.push(thread.map_err(Fault::io("starting a thread", "worker".as_ref()))?);
        }
        Ok(pool)
    }

    /// So many commands are handed in now, one batch after the other: cheap ones, too, are worth several workers if there are
    /// enough of them.
    pub fn announce(&mut self, commands: usize) {
        self.expected = commands;
    }

    /// Whether workers save more of the time that these commands take than it costs to wake them.
    fn is_worth_workers(&self) -> bool {
        let threads = self.threads.len() as u64;
        let saved_ns =
            (self.cost_ns * threads / (threads + 1)).saturating_sub(HAND_OVER_COMMAND_NS) * self.expected as u64;
        self.cost_ns >= self.inline_below_ns || self.inline_below_ns < u64::MAX && saved_ns > HAND_OVER_NS
    }

    /// How many times as many commands as one thread it is best given before it is waited for all of them.
    pub fn breadth(&self) -> usize {
        breadth(self.turn_cost_ns)
    }

    /// Hands in the next batch of the order; `hash` is that of its keys.
    ///
    /// # Panics
    /// If its instance is not after that of the one before.
    pub fn submit(&mut self, work: Work, hash: impl Fn(&[u8]) -> KeyHash) {
        if self.in_hub > 0 || self.has_failed || self.is_worth_workers() {
            return self.hand_over(Batch::new(work, Vec::new()), hash);
        }
        let mut replies = Vec::new();
        match self.execute(&work, &mut replies) {
            Ok(()) => self.executed.push_back(Done { instance: work.instance, replies }),
            // Workers meet it, or not, by themselves.
            Err(fault) if fault.is_transient() => self.hand_over(Batch::new(work, replies), hash),
            Err(fault) => {
                self.has_failed = true;
                self.hub.fail(fault);
            }
        }
    }

    fn hand_over(&mut self, batch: Batch, hash: impl Fn(&[u8]) -> KeyHash) {
        self.footprints.clear();
        batch.work.commands.iter().for_each(|local| self.footprints.push(&local.command, &hash));
        if let Some(finder) = &mut self.finder {
            finder.find(&mut self.footprints);
        }
        if self.in_hub == 0 {
            self.turns.begin(batch.work.instance);
            (self.turn_begin_ns, self.turn_commands) = (sync::now_ns(), 0);
        }
        self.turn_commands += batch.work.commands.len();
        self.in_hub += 1;
        self.handed_over += 1;
        self.hub.submit(batch, &self.footprints);
    }

    /// Executes a batch in this thread.
    fn execute(&mut self, work: &Work, replies: &mut Vec<Reply>) -> Result<(), Fault> {
        let Work { instance, time_ms, commands, is_awaited } = work;
        let view = executor::Work { instance: *instance, time_ms: *time_ms, commands };
        let is_sample = self.inline_batches.is_multiple_of(SAMPLE_INTERVAL);
        self.inline_batches += 1;
        let begin = is_sample.then(sync::now_ns);
        execute_in_order(&view, &*self.executor, replies)?;
        if !is_awaited {
            let no_room = ReplyRoom::new(false);
            *replies = std::mem::take(replies).into_iter().map(|reply| no_room.keep(reply)).collect();
        }
        if let Some(begin) = begin {
            self.cost_ns = learn_cost(self.cost_ns, sync::now_ns() - begin, commands.len());
        }
        Ok(())
    }

    /// Works along until all that was handed in is executed, or what is left waits for a fault to pass: says what that fault is then, and
    /// nobody changes anything until [`retry`](Pool::retry). Adds what is done, in the order of the batches: those up to the first one that is not.
    ///
    /// # Errors
    /// The fault that stopped the pool: nothing is executed any more. What was done before is added all the same.
    pub fn join(&mut self, done: &mut Vec<Done>) -> Result<Option<String>, Fault> {
        done.extend(self.executed.drain(..));
        if self.in_hub == 0 && !self.has_failed {
            return Ok(None);
        }
        self.hub.work_along();
        let before = done.len();
        let outcome = self.hub.drain_completed(done);
        let drained = done.len() - before;
        self.in_hub -= drained;
        if drained > 0 && self.in_hub == 0 {
            self.turns.end();
            let elapsed_ns = sync::now_ns() - self.turn_begin_ns;
            self.turn_cost_ns = learn_cost(self.turn_cost_ns, elapsed_ns, self.turn_commands);
        }
        self.cost_ns = outcome?;
        Ok(self.hub.stalled())
    }

    /// Tries again what met a fault that may have passed.
    pub fn retry(&mut self) {
        self.hub.retry();
    }

    /// Batches that are handed in and not drained.
    pub fn in_flight(&self) -> usize {
        self.executed.len() + self.in_hub
    }

    /// Batches that workers got since the start; the others were executed where they were submitted.
    pub fn handed_over(&self) -> u64 {
        self.handed_over
    }

    /// When workers execute, for those who read meanwhile.
    pub fn turns(&self) -> Arc<Turns> {
        Arc::clone(&self.turns)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.hub.close();
        for thread in self.threads.drain(..) {
            // It catches what its commands panic with; what else it panicked with was printed.
            drop(thread.join());
        }
    }
}

#[cfg(test)]
mod explored;
#[cfg(test)]
mod tests;
