//! Sequential execution of a batch's commands.

use crate::batch::LocalCommand;
use skink_engine::command::{CommandError, Plan, Reply};
use skink_engine::env::memory::{self, MemoryBudget, Purpose};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// A delivered batch.
#[derive(Debug)]
pub struct Work<'a> {
    /// The batch's position in the replicated log.
    pub instance: Instance,
    /// The batch's time in milliseconds since 1970, monotonic across instances.
    pub time_ms: u64,
    /// The batch's commands.
    pub commands: &'a [LocalCommand],
}

/// Consecutive commands of a batch, each with its revision.
#[derive(Debug, Clone)]
pub struct Consecutive<'a> {
    pub(crate) commands: &'a [LocalCommand],
    /// That of the first command.
    pub(crate) revision: Revision,
}

impl<'a> Iterator for Consecutive<'a> {
    type Item = (&'a LocalCommand, Revision);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (local, revision) = (self.commands.split_off_first()?, self.revision);
        // Local reads have no revision of their own: they see the writes of the commands before them.
        if local.is_ordered && !self.commands.is_empty() {
            self.revision = revision.instance().revision(revision.index().saturating_add(1));
        }
        Some((local, revision))
    }
}

impl Consecutive<'_> {
    /// Executes the commands in order, and passes each reply to `done`.
    ///
    /// # Errors
    /// Any fault returned by the executor. The commands without a reply have not been executed.
    pub(crate) fn execute(
        mut self,
        time_ms: u64,
        executor: &dyn Executor,
        mut done: impl FnMut(Reply),
    ) -> Result<(), Fault> {
        // The end of one timed command is the start of the next, which saves a reading of the clock.
        let (mut prefetched, mut last_end) = (0, None);
        loop {
            if prefetched == 0 {
                prefetched = self.commands.len().min(PREFETCH_COUNT);
                executor.prefetch(&self.commands[..prefetched]);
            }
            let Some((local, revision)) = self.next() else { return Ok(()) };
            let timing = local.stopwatch.as_ref().map(|stopwatch| (stopwatch, last_end.unwrap_or_else(Instant::now)));
            let reply = executor.execute(&local.plan, revision, time_ms);
            last_end = timing.map(|(stopwatch, began)| {
                let end = Instant::now();
                stopwatch.add(end - began);
                end
            });
            done(reply?);
            prefetched -= 1;
        }
    }
}

/// Executes commands.
pub trait Executor: Sync {
    /// Executes a command at its revision and time.
    ///
    /// # Errors
    /// A storage fault. The caller must stop.
    fn execute(&self, plan: &Plan, revision: Revision, time_ms: u64) -> Result<Reply, Fault>;

    /// Prefetches the data for commands that are about to be executed.
    fn prefetch(&self, _commands: &[LocalCommand]) {}
}

/// Bounds the memory used by a batch's replies. A proxy sizes a batch by its expected replies, but a write ordered just
/// before the batch can make each reply megabytes long. Every replica builds the replies, including during replay.
#[derive(Debug)]
pub(crate) enum ReplyBudget {
    /// No client waits here, so no reply is kept.
    Unawaited,
    /// With the bytes of the long replies that are kept.
    Awaited(AtomicUsize),
}

impl Default for ReplyBudget {
    fn default() -> ReplyBudget {
        ReplyBudget::new(true, &[])
    }
}

impl ReplyBudget {
    /// Replies up to this many bytes are always kept; a full batch of them takes a few tens of megabytes.
    const SHORT: usize = 1024;
    /// Byte budget for longer replies, before it is [scaled](MemoryBudget::scale). It is far above what a proxy aims
    /// for, because the proxy of a recovering replica does not know how long the values are.
    const ALL: usize = 512 << 20;

    /// Creates the budget for one batch, whose first commands have the replies `kept`.
    pub(crate) fn new(is_awaited: bool, kept: &[Reply]) -> ReplyBudget {
        if is_awaited {
            ReplyBudget::Awaited(kept.iter().map(Reply::size).sum::<usize>().into())
        } else {
            ReplyBudget::Unawaited
        }
    }

    /// Returns `reply`, or a `ReplyLost` error if nobody awaits it or there is no memory for it.
    #[inline]
    pub(crate) fn keep(&self, reply: Reply) -> Reply {
        if let ReplyBudget::Awaited(taken) = self
            && let size = reply.size()
            && (size <= Self::SHORT || Self::take(taken, size))
        {
            return reply;
        }
        Reply::Failed(CommandError::ReplyLost)
    }

    fn take(taken: &AtomicUsize, size: usize) -> bool {
        let before = taken.fetch_add(size, Ordering::Relaxed);
        before < MemoryBudget::of_process().scale(Self::ALL)
            && memory::claim_growth(Purpose::WriteReply, before, before + size).is_ok()
    }
}

/// Number of commands prefetched at a time.
pub(crate) const PREFETCH_COUNT: usize = 16;

/// Executes a batch sequentially on the calling thread and appends one reply per command. Commands that already have a
/// reply are skipped, so after a transient fault a second call resumes where the first one stopped. Unless the batch
/// `is_awaited`, each reply is dropped at once, and is only a placeholder.
///
/// # Errors
/// Any fault returned by the executor.
pub fn execute_in_order(
    work: &Work<'_>,
    executor: &dyn Executor,
    is_awaited: bool,
    replies: &mut Vec<Reply>,
) -> Result<(), Fault> {
    let executed = replies.len();
    replies.reserve(work.commands.len() - executed);
    let budget = ReplyBudget::new(is_awaited, replies);
    let mut remaining = Consecutive { commands: work.commands, revision: work.instance.revision(0) };
    remaining.by_ref().take(executed).for_each(drop);
    remaining.execute(work.time_ms, executor, |reply| replies.push(budget.keep(reply)))
}

#[cfg(test)]
mod tests {
    use super::{Executor, Work, execute_in_order};
    use crate::batch::LocalCommand;
    use parking_lot::Mutex;
    use skink_engine::command::{Command, DatabaseCommand, Plan, Reply};
    use skink_engine::error::Fault;
    use skink_engine::position::{Instance, Revision};

    struct Record(Mutex<Vec<(u16, bool)>>);

    impl Executor for Record {
        fn execute(&self, command: &Plan, revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
            self.0.lock().push((revision.index(), command.is_read_only()));
            Ok(Reply::Null)
        }
    }

    #[test]
    fn replies_over_budget_are_dropped() {
        struct Long;
        impl Executor for Long {
            fn execute(&self, command: &Plan, _: Revision, _: u64) -> Result<Reply, Fault> {
                Ok(if command.is_read_only() {
                    Reply::Bytes(vec![0; super::MemoryBudget::of_process().scale(super::ReplyBudget::ALL) / 4].into())
                } else {
                    Reply::Null
                })
            }
        }
        let commands =
            [vec![Command::from(DatabaseCommand::Count); 6], vec![Command::from(DatabaseCommand::FlushAll)]].concat();
        let commands: Vec<_> =
            commands.into_iter().map(|command| LocalCommand::ordered(Plan::new(command, 1))).collect();
        let are_lost = |is_awaited| {
            let work = Work { instance: Instance::ZERO.next(), time_ms: 0, commands: &commands };
            let mut replies = Vec::new();
            execute_in_order(&work, &Long, is_awaited, &mut replies).unwrap();
            replies.iter().map(Reply::is_failure).collect::<Vec<_>>()
        };
        assert_eq!(are_lost(true), [false, false, false, false, true, true, false]);
        assert_eq!(are_lost(false), [true; 7]);
    }

    #[test]
    fn ordered_commands_keep_their_payload_index() {
        let local = |command, is_ordered| LocalCommand { plan: Plan::new(command, 1), is_ordered, stopwatch: None };
        let commands = [
            local(Command::from(DatabaseCommand::FlushAll), true),
            local(Command::from(DatabaseCommand::Count), false),
            local(Command::from(DatabaseCommand::FlushAll), true),
            local(Command::from(DatabaseCommand::FlushAll), true),
        ];
        let record = Record(Mutex::default());
        let work = Work { instance: Instance::ZERO.next(), time_ms: 0, commands: &commands };
        let mut replies = Vec::new();
        execute_in_order(&work, &record, true, &mut replies).unwrap();
        let indexes: Vec<u16> =
            record.0.into_inner().into_iter().filter(|(_, is_read)| !is_read).map(|(index, _)| index).collect();
        assert_eq!((indexes, replies.len()), (vec![0, 1, 2], 4));
    }
}
