//! Operations: long-running requests that block their own connection but no other.

use crate::io_thread::ThreadContext;
use crate::proxy::stall::{LOOK, StallErrors};
use crate::proxy::{Mailbox, read_at_present, uses_local_clock};
use crate::redis::Shape;
use crate::resp::Frame;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::{Command, Precondition, Reply};
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::evaluate::ReadTime;
use skink_replication::batch::Refusal;
use skink_replication::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use skink_replication::paxos::MembershipChange;
use skink_replication::runtime::Replica;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot::{self, error::RecvError};

/// An operation in progress.
pub(super) type Operation = Pin<Box<dyn Future<Output = OperationResult>>>;

/// The outcome of an operation.
pub(super) enum OperationResult {
    /// The result of a local read, and its reply shape.
    Reply(Result<Reply, Fault>, Shape),
    /// The result of a read through the replicated log, and its reply shape.
    Ordered(Result<Reply, Refusal>, Shape),
    /// A reply.
    Frame(Frame),
    /// The current revisions of the keys to watch.
    Watch(Result<Result<Vec<Precondition>, Fault>, Refusal>),
    /// A key watched as absent now exists. The read that detected this must still be executed.
    Appeared(Command, Shape),
    /// The whole state is available, so this read can be submitted to the replicated log.
    Submit(Command, Shape),
    /// A write has waited for the ordered time to be confirmed, and is checked again.
    Retry(Command, Shape),
    /// The replica cannot serve an up-to-date state.
    Refused(Refusal),
    /// The replica has stopped.
    Close,
}

/// Waits until the state includes every write acknowledged so far (a linearizable read barrier), then runs `look` on
/// the thread that drives the replica. With `is_present`, any state between two batches is accepted.
pub(super) fn when_current<T: Send + 'static>(
    replica: Arc<Replica>,
    touches: ReadSet,
    is_present: bool,
    look: impl Fn() -> T + Send + Sync + 'static,
) -> impl Future<Output = Result<Result<T, Refusal>, RecvError>> {
    let (sender, current) = oneshot::channel();
    let sender = Mutex::new(Some(sender));
    let tell = move |passes: ReadyReads, result: Result<ReadView, Refusal>| {
        // Reply once. An empty list only acknowledges the request and does not release the read.
        if passes != ReadyReads::Some(Vec::new())
            && let Some(sender) = sender.lock().take()
        {
            let _ = sender.send(result.map(|_| look()));
        }
    };
    match replica.keeps_clients_waiting() {
        // A stalled replica does not drain its request queue.
        Some(duration) => tell(ReadyReads::Rest, Err(StallErrors::of(duration).untouched)),
        None => replica.when_current(ReadBatch { touches: vec![touches], is_present, tell: Arc::new(tell) }),
    }
    unless_stalled(replica, current, |it| it.untouched)
}

/// Awaits the replica's answer, and fails if the replica stalls, since it cannot report that itself.
async fn unless_stalled<T, E>(
    replica: Arc<Replica>,
    mut told: oneshot::Receiver<Result<T, E>>,
    error: impl FnOnce(StallErrors) -> E,
) -> Result<Result<T, E>, RecvError> {
    loop {
        tokio::select! {
            told = &mut told => return told,
            () = tokio::time::sleep(LOOK) => {}
        }
        if let Some(duration) = replica.keeps_clients_waiting() {
            return Ok(Err(error(StallErrors::of(duration))));
        }
    }
}

/// Holds back a write that sets an expiry until the replica has seen the time of every acknowledged batch.
pub(super) fn confirm_ordered_time(replica: &Arc<Replica>, command: Command, shape: Shape) -> Operation {
    let replica = Arc::clone(replica);
    Box::pin(async move {
        // A read of no keys waits for the headers of old batches, but not for their execution.
        let no_keys = ReadSet::keys(std::iter::empty(), |key| replica.engine().hash(key));
        match when_current(Arc::clone(&replica), no_keys, false, || ()).await {
            Ok(Ok(())) => {
                replica.confirm_ordered_time();
                OperationResult::Retry(command, shape)
            }
            Ok(Err(refusal)) => OperationResult::Refused(refusal),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Reads the current revisions of keys for `WATCH`.
pub(super) fn watch(context: &Rc<ThreadContext>, keys: Vec<Bytes>) -> Operation {
    let context = Rc::clone(context);
    Box::pin(async move {
        let (replica, known) = (&context.server.replica, Mailbox::default());
        loop {
            let (there, looked_at, settled_ms) = (Arc::clone(replica), keys.clone(), known.settled_ms());
            // The keys need not come from one snapshot, because EXEC checks them again.
            let touches = ReadSet::keys(keys.iter().cloned(), |key| replica.engine().hash(key));
            let look = move || preconditions(&there, &looked_at, settled_ms).transpose();
            let refusal = match when_current(Arc::clone(replica), touches, false, look).await {
                Ok(Ok(Some(found))) => return OperationResult::Watch(Ok(found)),
                Ok(Ok(None)) => context.proxy.read_in_order(Command::Exists { keys: keys.clone() }, &known).await.err(),
                Ok(Err(refusal)) => Some(refusal),
                Err(_) => return OperationResult::Close,
            };
            if let Some(refusal) = refusal {
                return OperationResult::Watch(Err(refusal));
            }
        }
    })
}

/// Returns the current revisions of `keys`, or `None` if a key's expiry is in doubt. A nonzero `settled_ms` is a time
/// that the replicated log was advanced to for these keys; expiry is then evaluated at that time.
///
/// # Errors
/// Returns storage faults.
pub(super) fn preconditions(
    replica: &Replica,
    keys: &[Bytes],
    settled_ms: u64,
) -> Result<Option<Vec<Precondition>>, Fault> {
    read_at_present(replica, false, settled_ms, |time| {
        let look = |key: &Bytes| {
            replica.engine().read(key, time.settled_ms, |stored| {
                let is_known = settled_ms > 0 || !stored.is_some_and(|stored| time.doubts(&stored));
                is_known.then(|| Precondition { key: key.clone(), revision: stored.map(|stored| stored.revision) })
            })
        };
        keys.iter().map(look).collect()
    })
}

/// Runs a range read on a blocking thread, against a cut pinned between two batches. The cut is up to date unless
/// `is_stale` is set.
pub(super) fn read_at_pin(context: &Rc<ThreadContext>, command: Command, shape: Shape, is_stale: bool) -> Operation {
    let (context, command) = (Rc::clone(context), Arc::new(command));
    Box::pin(async move {
        let replica = &context.server.replica;
        let (mut is_settled, mut awaited) = (false, None);
        loop {
            let cut = match pin(Arc::clone(replica), is_stale).await {
                Ok(Ok(cut)) => cut,
                Ok(Err(refusal)) => return OperationResult::Refused(refusal),
                Err(_) => return OperationResult::Close,
            };
            // Do not hold a cut while waiting for a permit, and do not take a permit before reaching a quorum.
            let places = Arc::clone(&context.server.range_reads);
            let Some(place) = awaited.take().or_else(|| Arc::clone(&places).try_acquire_owned().ok()) else {
                drop(cut);
                awaited = places.acquire_owned().await.ok();
                continue;
            };
            // A retry uses the cut's time; by the clock, more keys could expire on every attempt.
            let now_ms = if is_settled { cut.time_ms() } else { replica.read_time().now_ms.max(cut.time_ms()) };
            let time = ReadTime {
                now_ms,
                settled_ms: if uses_local_clock(replica, is_stale) { now_ms } else { cut.time_ms() },
            };
            let command = Arc::clone(&command);
            match tokio::task::spawn_blocking(move || (cut.read_local(&command, time).transpose(), place)).await {
                Ok((Some(result), _)) => return OperationResult::Reply(result, shape),
                Ok((None, _)) => is_settled = true,
                Err(error) => return OperationResult::Frame(Frame::error(format!("ERR the read failed: {error}"))),
            }
            // Any read through the log advances the ordered time to the present, and an empty one blocks nothing.
            if let Err(refusal) =
                context.proxy.read_in_order(Command::ReadMany { keys: Vec::new() }, &Mailbox::default()).await
            {
                return OperationResult::Refused(refusal);
            }
        }
    })
}

async fn pin(replica: Arc<Replica>, is_stale: bool) -> Result<Result<PinnedCut, Refusal>, RecvError> {
    if is_stale || replica.is_current() {
        let (sender, pinned) = oneshot::channel();
        match replica.keeps_clients_waiting() {
            Some(duration) => drop(sender.send(Err(StallErrors::of(duration).untouched))),
            None => replica.pin(move |cut| drop(sender.send(Ok(cut)))),
        }
        unless_stalled(replica, pinned, |it| it.untouched).await
    } else {
        // Pin inside the barrier's callback, because commands may execute out of order afterwards.
        let pins = Arc::clone(&replica);
        when_current(replica, ReadSet::Everything, false, move || pins.pin_here()).await
    }
}

/// Reads keys through the replicated log.
pub(super) fn read_in_order(
    context: &Rc<ThreadContext>,
    of: &Rc<Mailbox>,
    command: Command,
    shape: Shape,
) -> Operation {
    let (proxy, of) = (Rc::clone(&context.proxy), Rc::clone(of));
    Box::pin(async move { OperationResult::Ordered(proxy.read_in_order(command, &of).await, shape) })
}

/// Waits for the whole state before submitting a transaction that reads all of it. Waiting in the replicated log would
/// block all later commands.
pub(super) fn submit_when_whole(replica: &Arc<Replica>, command: Command, shape: Shape) -> Operation {
    let whole = when_current(Arc::clone(replica), ReadSet::Everything, false, || ());
    Box::pin(async move {
        match whole.await {
            Ok(Ok(())) => OperationResult::Submit(command, shape),
            Ok(Err(refusal)) => OperationResult::Refused(refusal),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Counts the keys between two batches. Counting segment by segment at other times could observe half of a command.
pub(super) fn count(replica: &Arc<Replica>, shape: Shape, is_stale: bool) -> Operation {
    let there = Arc::clone(replica);
    let count = move || Reply::Integer(i64::try_from(there.engine().key_count()).unwrap_or(i64::MAX));
    let counted = when_current(Arc::clone(replica), ReadSet::Everything, is_stale || replica.is_current(), count);
    Box::pin(async move {
        match counted.await {
            Ok(Ok(count)) => OperationResult::Reply(Ok(count), shape),
            Ok(Err(refusal)) => OperationResult::Refused(refusal),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Takes a checkpoint.
pub(super) fn checkpoint(replica: &Arc<Replica>) -> Operation {
    let (sender, done) = oneshot::channel();
    replica.checkpoint(Box::new(move |result| drop(sender.send(result))));
    let done = unless_stalled(Arc::clone(replica), done, |it| it.untouched.to_string());
    Box::pin(async move {
        match done.await {
            Ok(Ok(_)) => OperationResult::Frame(Frame::OK),
            Ok(Err(what)) => OperationResult::Frame(Frame::error(format!("ERR the checkpoint failed: {what}"))),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Changes the members of the cluster.
pub(super) fn change_members(replica: &Arc<Replica>, change: MembershipChange) -> Operation {
    let (sender, done) = oneshot::channel();
    replica.change_members(change, Box::new(move |result| drop(sender.send(result))));
    let done = unless_stalled(Arc::clone(replica), done, |it| it.unknown);
    Box::pin(async move {
        match done.await {
            Ok(Ok(())) => OperationResult::Frame(Frame::OK),
            Ok(Err(error)) => OperationResult::Frame(Frame::error(super::write_error_text(&error))),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Replies with `frame` after `duration`.
pub(super) fn after(duration: std::time::Duration, frame: Frame) -> Operation {
    Box::pin(async move {
        tokio::time::sleep(duration).await;
        OperationResult::Frame(frame)
    })
}
