//! Execution of a batch's commands, one after the other.

use crate::batch::LocalCommand;
use skink_engine::command::{Command, CommandError, Reply};
use skink_engine::error::Fault;
use skink_engine::position::{Instance, Revision};
use std::sync::atomic::{AtomicUsize, Ordering};

/// What the commands that there are do to a state, and answer, and what headers say of them. Replicas with different ones have different states, so they are
/// not in one cluster: before a release that changes this, all replicas are stopped, with nothing left to execute.
pub const COMMANDS_VERSION: u16 = 4;

/// A delivered batch.
#[derive(Debug)]
pub struct Work<'a> {
    /// Its place in the order.
    pub instance: Instance,
    /// Its time, monotonic over instances, in milliseconds since 1970.
    pub time_ms: u64,
    /// Its commands.
    pub commands: &'a [LocalCommand],
}

/// Executes single commands.
pub trait Executor: Sync {
    /// Executes a command at its revision and time.
    ///
    /// # Errors
    /// Faults of the storage: stop.
    fn execute(&self, command: &Command, revision: Revision, time_ms: u64) -> Result<Reply, Fault>;

    /// These come next: what they need can be made ready.
    fn foresee(&self, _commands: &[LocalCommand]) {}
}

/// Bounds the memory of a batch's replies. A proxy ends a batch by what it expects them to take, but a write that is ordered just before can make
/// each of them megabytes long; and every replica makes them, also when it executes its log again.
#[derive(Debug, Default)]
pub(crate) struct ReplyRoom {
    taken: AtomicUsize,
}

impl ReplyRoom {
    /// Bytes of a reply that always has room: as many as a batch has of them are a few tens of megabytes.
    const SHORT: usize = 1024;
    /// Bytes of the others. Far more than a proxy means them to take: one at a replica that comes back does not know how long values are.
    const ALL: usize = 512 << 20;

    /// For a batch whose replies somebody waits for, or nobody.
    pub(crate) fn new(is_awaited: bool) -> ReplyRoom {
        ReplyRoom { taken: if is_awaited { 0 } else { Self::ALL }.into() }
    }

    /// The reply, or what stands for it where those before have taken all room.
    #[inline]
    pub(crate) fn keep(&self, reply: Reply) -> Reply {
        let size = reply.size();
        let has_room = size <= Self::SHORT || self.taken.fetch_add(size, Ordering::Relaxed) < Self::ALL;
        if has_room { reply } else { Reply::Failed(CommandError::ReplyLost) }
    }
}

/// Commands that an executor is told of at once.
pub(crate) const FORESEEN: usize = 16;

/// Executes a batch in the caller's thread, one command after the other, and adds a reply for each, in their order. Those
/// that have one were executed: after a fault that passes, a second call goes on where the first one ended.
///
/// # Errors
/// Those of the executor.
pub fn execute_in_order(work: &Work<'_>, executor: &dyn Executor, replies: &mut Vec<Reply>) -> Result<(), Fault> {
    let executed = replies.len();
    replies.reserve(work.commands.len() - executed);
    let room = ReplyRoom { taken: replies.iter().map(Reply::size).sum::<usize>().into() };
    let mut index = 0_u16;
    for (number, local) in work.commands.iter().enumerate() {
        if number >= executed {
            if (number - executed).is_multiple_of(FORESEEN) {
                executor.foresee(&work.commands[number..(number + FORESEEN).min(work.commands.len())]);
            }
            replies.push(room.keep(executor.execute(&local.command, work.instance.revision(index), work.time_ms)?));
        }
        // Local reads have no revision of their own: they see what the ones before them wrote.
        if local.is_ordered && number + 1 < work.commands.len() {
            index = index.saturating_add(1);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Executor, Work, execute_in_order};
    use crate::batch::LocalCommand;
    use parking_lot::Mutex;
    use skink_engine::command::{Command, Reply};
    use skink_engine::error::Fault;
    use skink_engine::position::{Instance, Revision};

    struct Record(Mutex<Vec<(u16, bool)>>);

    impl Executor for Record {
        fn execute(&self, command: &Command, revision: Revision, _time_ms: u64) -> Result<Reply, Fault> {
            self.0.lock().push((revision.index(), command.is_read_only()));
            Ok(Reply::Done)
        }
    }

    #[test]
    fn replies_beyond_their_room_are_lost() {
        struct Long;
        impl Executor for Long {
            fn execute(&self, command: &Command, _: Revision, _: u64) -> Result<Reply, Fault> {
                Ok(if command.is_read_only() {
                    Reply::Bytes(vec![0; super::ReplyRoom::ALL / 4].into())
                } else {
                    Reply::Done
                })
            }
        }
        let commands = [vec![Command::Count; 6], vec![Command::Flush]].concat();
        let commands: Vec<_> = commands.into_iter().map(|command| LocalCommand { command, is_ordered: true }).collect();
        let mut replies = Vec::new();
        execute_in_order(
            &Work { instance: Instance::ZERO.next(), time_ms: 0, commands: &commands },
            &Long,
            &mut replies,
        )
        .unwrap();
        let are_lost: Vec<bool> = replies.iter().map(Reply::is_failure).collect();
        assert_eq!(are_lost, [false, false, false, false, true, true, false]);
    }

    #[test]
    fn ordered_commands_have_the_index_that_they_have_in_the_payload() {
        let local = |command, is_ordered| LocalCommand { command, is_ordered };
        let commands = [
            local(Command::Flush, true),
            local(Command::Count, false),
            local(Command::Flush, true),
            local(Command::Flush, true),
        ];
        let record = Record(Mutex::default());
        let work = Work { instance: Instance::ZERO.next(), time_ms: 0, commands: &commands };
        let mut replies = Vec::new();
        execute_in_order(&work, &record, &mut replies).unwrap();
        let indexes: Vec<u16> =
            record.0.into_inner().into_iter().filter(|(_, is_read)| !is_read).map(|(index, _)| index).collect();
        assert_eq!((indexes, replies.len()), (vec![0, 1, 2], 4));
    }
}
