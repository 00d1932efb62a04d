//! Memory limits for replies that are buffered until their clients take them.
//!
//! A connection usually executes a read itself, once it can send the reply. But while a recovering replica executes out
//! of order, its state is right for a read only during the *callback* in which the replica thread releases that read.
//! The read then executes there, and its reply is buffered. A *unit* is a connection's consecutive reads, which are
//! released together.
//!
//! ```text
//! ready reads --within budget--> executed, charged ----> mailbox -> client (charge released)
//!             '--over budget---> retried when it is next in its connection's queue
//! ```
//!
//! The read at the head of a connection's queue ignores the budget, which guarantees progress. Replies to commands from
//! the replicated log are charged too, on arrival, since their size is unknown before.

use super::Completion;
use crate::config::sizes::{MAX_CONNECTION_BYTES, MAX_HELD_BYTES, MAX_THREAD_BYTES};
use skink_engine::command::{CommandError, Plan, Reply};
use skink_engine::error::Fault;
use skink_replication::node::ReadyReads;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Maximum bytes of replies, plus units of work, in one callback, during which the replica is blocked.
const MAX_CALLBACK_BYTES: usize = 16 << 20;
/// Replies up to this many bytes are not charged, because their number per connection is bounded.
const SHORT_REPLY: usize = 1 << 10;

/// A connection's reply accounting, shared with the thread that executes its reads.
#[derive(Debug, Default)]
pub(super) struct ReplyAccount {
    /// Number of replies that the connection has taken.
    pub(super) taken: AtomicU64,
    /// Bytes charged for its buffered replies.
    bytes: AtomicUsize,
    /// An ordered time that the log has reached, in Unix milliseconds. A lagging replica may not have executed up to
    /// it.
    pub(super) settled_ms: AtomicU64,
}

/// Consecutive reads of one connection that may have to execute inside the callback.
pub(super) struct InlineReads {
    /// Each read with its reply's position in the mailbox.
    pub(super) commands: SmallVec<(Plan, u64), 1>,
    pub(super) account: Arc<ReplyAccount>,
}

/// The memory charged for a buffered reply; released on drop.
#[derive(Debug)]
pub struct Charge {
    account: Arc<ReplyAccount>,
    thread: Arc<AtomicUsize>,
    bytes: usize,
}

impl Charge {
    pub(super) fn new(account: &Arc<ReplyAccount>, thread: &Arc<AtomicUsize>, bytes: usize) -> Charge {
        let (account, thread) = (Arc::clone(account), Arc::clone(thread));
        account.bytes.fetch_add(bytes, Ordering::Relaxed);
        thread.fetch_add(bytes, Ordering::Relaxed);
        Charge { account, thread, bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.thread.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Wraps a command's reply for the mailbox and charges it. Drops it if unread replies hold too much memory, but only if
/// its own connection is one of the causes.
pub(super) fn completion(reply: Reply, account: &Arc<ReplyAccount>, thread: &Arc<AtomicUsize>) -> Completion {
    let bytes = reply.size();
    if bytes <= SHORT_REPLY {
        return Completion::Reply(Ok(reply), None);
    }
    let takes_much = account.bytes.load(Ordering::Relaxed) >= MAX_CONNECTION_BYTES;
    match takes_much && thread.load(Ordering::Relaxed) >= MAX_HELD_BYTES {
        true => Completion::Reply(Ok(Reply::Failed(CommandError::ReplyLost)), None),
        false => Completion::Reply(Ok(reply), Some(Charge::new(account, thread, bytes))),
    }
}

/// A unit's index in its read batch, and the results of its leading reads. A *unit* is one `InlineReads`.
pub(super) type UnitReplies = (usize, Vec<(Result<Option<Reply>, Fault>, Charge)>);

/// Executes the ready reads that fit the memory budget. After skipping a read it skips the rest of that connection,
/// whose results would otherwise be older than an earlier reply. `thread` counts the bytes of all connections of the IO
/// thread. `work_of` estimates a read's units of work.
pub(super) fn execute(
    units: &[InlineReads],
    ready: &ReadyReads,
    thread: &Arc<AtomicUsize>,
    work_of: impl Fn(&Plan) -> u64,
    mut execute: impl FnMut(&Plan, u64) -> Result<Option<Reply>, Fault>,
) -> Vec<UnitReplies> {
    let passing: &mut dyn Iterator<Item = usize> = match ready {
        ReadyReads::Rest => &mut (0..units.len()),
        ReadyReads::Some(numbers) => &mut numbers.iter().copied(),
    };
    let (mut outcomes, mut made) = (Vec::new(), 0);
    for number in passing {
        let Some(InlineReads { commands, account }) = units.get(number) else { continue };
        let has_capacity = |position: u64| {
            account.taken.load(Ordering::Relaxed) == position
                || account.bytes.load(Ordering::Relaxed) < MAX_CONNECTION_BYTES
                    && thread.load(Ordering::Relaxed) < MAX_THREAD_BYTES
        };
        let mut replies = Vec::new();
        for (command, position) in commands {
            if made >= MAX_CALLBACK_BYTES || !has_capacity(*position) {
                break;
            }
            let reply = execute(command, account.settled_ms.load(Ordering::Relaxed));
            let bytes = if let Ok(Some(reply)) = &reply { reply.size() } else { 0 };
            made += bytes + work_of(command) as usize;
            replies.push((reply, Charge::new(account, thread, bytes)));
        }
        if !replies.is_empty() {
            outcomes.push((number, replies));
        }
    }
    outcomes
}

#[cfg(test)]
mod tests {
    use super::{
        Completion, InlineReads, MAX_CALLBACK_BYTES, MAX_CONNECTION_BYTES, MAX_HELD_BYTES, MAX_THREAD_BYTES,
        ReplyAccount, UnitReplies,
    };
    use skink_engine::command::{Plan, Reply, StringCommand};
    use skink_engine::testing::plan;
    use skink_replication::node::ReadyReads;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    const LEN: usize = 1 << 20;

    fn unit(account: &Arc<ReplyAccount>, positions: std::ops::Range<u64>) -> InlineReads {
        let read = |position| (plan(&StringCommand::Read { key: "k".into() }.into()), position);
        InlineReads { commands: positions.map(read).collect(), account: Arc::clone(account) }
    }

    /// Executes the reads with replies of 1 MiB each.
    fn execute(units: &[InlineReads], thread: &Arc<AtomicUsize>) -> Vec<UnitReplies> {
        super::execute(units, &ReadyReads::Rest, thread, |_| 0, |_, _| Ok(Some(Reply::Bytes(vec![0; LEN].into()))))
    }

    #[test]
    fn connection_is_bounded_and_makes_progress() {
        let (account, thread) = (Arc::<ReplyAccount>::default(), Arc::default());
        let mut waiting = Vec::new();
        let mut ask = |positions, taken| {
            // The client takes the first ones.
            waiting.drain(..taken);
            account.taken.fetch_add(taken as u64, Ordering::Relaxed);
            let replies: Vec<_> =
                execute(&[unit(&account, positions)], &thread).into_iter().flat_map(|it| it.1).collect();
            let count = replies.len();
            waiting.extend(replies);
            count
        };
        assert_eq!(ask(0..2048, 0), 4);
        assert_eq!(ask(4..2048, 0), 0, "the budget is exhausted");
        assert_eq!(ask(4..2048, 1), 1);
        assert_eq!(ask(5..2048, 1), 1);
        assert_eq!(ask(7..9, 0), 0);
        assert_eq!(ask(6..2048, 4), 4, "all were taken");
        assert!(thread.load(Ordering::Relaxed) >= MAX_CONNECTION_BYTES);
        drop(waiting);
        assert_eq!((thread.load(Ordering::Relaxed), account.bytes.load(Ordering::Relaxed)), (0, 0));
    }

    /// This can happen when a value grows between a pipeline's arrival and its execution.
    #[test]
    fn unread_replies_are_bounded_without_hurting_readers() {
        let (value, thread) = (bytes::Bytes::from(vec![0; LEN / 2]), Arc::default());
        let complete = |account: &Arc<ReplyAccount>| super::completion(Reply::Bytes(value.clone()), account, &thread);
        let is_kept = |completion: &Completion| matches!(completion, Completion::Reply(Ok(Reply::Bytes(_)), _));
        let accounts: Vec<Arc<ReplyAccount>> = (0..40).map(|_| Arc::default()).collect();
        let waiting: Vec<Completion> =
            accounts.iter().flat_map(|account| (0..2000).map(|_| complete(account))).collect();
        let kept = waiting.iter().filter(|completion| is_kept(completion)).count() * value.len();
        assert!((MAX_HELD_BYTES..MAX_HELD_BYTES + 40 * MAX_CONNECTION_BYTES).contains(&kept), "{kept}");
        assert!(thread.load(Ordering::Relaxed) >= kept, "no more is read from sockets");
        let job = Reply::Bytes(vec![0; 2 * LEN].into());
        assert!(is_kept(&super::completion(job, &Arc::default(), &thread)), "another client gets what it has popped");
        drop(waiting);
        assert_eq!(thread.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn callback_stops_after_expensive_reads() {
        let (units, work_of) = ([unit(&Arc::default(), 0..100)], |_: &Plan| MAX_CALLBACK_BYTES as u64 / 2);
        let turn = super::execute(&units, &ReadyReads::Rest, &Arc::default(), work_of, |_, _| Ok(Some(Reply::Null)));
        assert_eq!(turn[0].1.len(), 2);
    }

    #[test]
    fn next_read_executes_despite_full_budget() {
        let (account, thread) = (Arc::<ReplyAccount>::default(), Arc::new(AtomicUsize::new(MAX_THREAD_BYTES)));
        assert_eq!(execute(&[unit(&account, 0..5)], &thread)[0].1.len(), 1);
        assert!(execute(&[unit(&account, 1..5)], &thread).is_empty());
    }

    #[test]
    fn many_connections_share_budget_and_make_progress() {
        let thread: Arc<AtomicUsize> = Arc::default();
        let all: Vec<InlineReads> = (0..200).map(|_| unit(&Arc::default(), 0..4)).collect();
        let turn = execute(&all, &thread);
        assert_eq!(
            turn.iter().map(|(_, replies)| replies.len()).sum::<usize>(),
            MAX_CALLBACK_BYTES / LEN,
            "one callback produces a bounded amount"
        );
        drop(turn);
        let waiting: Vec<_> = all.chunks(1).flat_map(|one| execute(one, &thread)).collect();
        let counts: Vec<usize> = waiting.iter().map(|(_, replies)| replies.len()).collect();
        // Each connection gets all its reads until the thread's budget is exhausted, then one each.
        assert_eq!(counts.len(), 200);
        assert!(counts[..MAX_THREAD_BYTES / LEN / 4].iter().all(|count| *count == 4), "{counts:?}");
        assert!(counts[150..].iter().all(|count| *count == 1), "{counts:?}");
    }
}
