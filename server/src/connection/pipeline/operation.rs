//! Operations: long-running requests that block their own connection but no other.

use crate::config::timeouts::{
    ADMISSION_CHECK_INTERVAL, SCRIPT_CHECK_INTERVAL, STALL_CHECK_INTERVAL, THROTTLE_TIMEOUT,
};
use crate::connection::ThreadContext;
use crate::connection::admin::backup::Transfer;
use crate::connection::admin::export::Snapshot;
use crate::connection::session::pubsub::{Next, Prepared};
use crate::proxy::errors::{refusal_text, write_error_text};
use crate::proxy::stall::StallErrors;
use crate::proxy::throttle::{Demand, Permit};
use crate::proxy::{Mailbox, uses_local_clock};
use crate::redis::Shape;
use crate::resp::Frame;
use parking_lot::Mutex;
use skink_engine::command::ReadTime;
use skink_engine::command::{Command, Precondition, Reply};
use skink_engine::engine::PinnedCut;
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_replication::batch::admission::Basis;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::node::{ReadBatch, ReadSet, ReadView, ReadyReads};
use skink_replication::runtime::Replica;
use skink_replication::types::metrics::Stopwatch;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot::{self, error::RecvError};

/// An operation in progress.
pub(crate) type Operation = Pin<Box<dyn Future<Output = OperationResult>>>;

/// What an operation may have done if a shutdown interrupts it.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    None,
    /// It may have changed this replica's files.
    Partial,
    /// It may have changed the cluster.
    Uncertain,
}

impl Effect {
    /// Returns the error reply for the interrupted request.
    pub(crate) fn shutdown_error(self) -> String {
        match self {
            Effect::None => refusal_text(&Refusal::ShuttingDown),
            Effect::Partial => "ERR the server is shutting down; the request was interrupted".into(),
            Effect::Uncertain => write_error_text(&WriteError::Uncertain("the server is shutting down".into())),
        }
    }
}

/// The outcome of an operation.
pub(crate) enum OperationResult {
    /// The result of a local read, and its reply shape.
    LocalRead(Result<Reply, Fault>, Shape),
    /// The result of a read through the replicated log, and its reply shape.
    LoggedRead(Result<Reply, Refusal>, Shape),
    /// A reply of an export that continues, its shape, and the snapshot to keep for the next request.
    Exported(Box<Snapshot>, Reply, Shape),
    /// A reply of a backup that continues, and the transfer to keep for the next request.
    Transferred(Box<Transfer>, Frame),
    /// A reply.
    Frame(Frame),
    /// A request about subscriptions, or `EXEC`, has what it waited for.
    Prepared(Box<Prepared>, Next),
    /// The current revisions of the keys to watch, or the error reply.
    Watch(Result<Vec<Precondition>, String>),
    /// A key watched as absent now exists. The read that detected this must still be executed.
    WatchedKeyAppeared(Command, Shape),
    /// A write has waited for a script, the ordered time, the routing of messages or admission, and is checked again.
    Retry(Command, Shape),
    /// A heavy write has waited for its permit, and is checked again.
    Admitted(Command, Shape, Permit),
    /// The replica cannot serve an up-to-date state.
    Refused(Refusal),
    /// The replica has stopped.
    Close,
}

/// Waits until the state includes every write acknowledged so far (a linearizable read barrier), then runs `read` on
/// the thread that drives the replica. With `allows_stale`, any state between two batches is accepted.
pub(crate) fn read_barrier<T: Send + 'static>(
    replica: Arc<Replica>,
    read_set: ReadSet,
    allows_stale: bool,
    read: impl Fn(&ReadView) -> T + Send + Sync + 'static,
) -> impl Future<Output = Result<Result<T, Refusal>, RecvError>> {
    let (sender, current) = oneshot::channel();
    let sender = Mutex::new(Some(sender));
    let tell = move |ready: ReadyReads, result: Result<ReadView, Refusal>| {
        // Reply once. An empty list only acknowledges the request and does not release the read.
        if ready != ReadyReads::Some(Vec::new())
            && let Some(sender) = sender.lock().take()
        {
            let _ = sender.send(result.map(|view| read(&view)));
        }
    };
    match replica.keeps_clients_waiting() {
        // A stalled replica does not drain its request queue.
        Some(duration) => tell(ReadyReads::Rest, Err(StallErrors::of(duration).refused)),
        None => replica.when_current(ReadBatch { read_sets: vec![read_set], allows_stale, callback: Arc::new(tell) }),
    }
    unless_stalled(replica, current, |errors| errors.refused)
}

/// Awaits the replica's answer, and fails if the replica stalls, since it cannot report that itself.
pub(crate) async fn unless_stalled<T, E>(
    replica: Arc<Replica>,
    mut answer: oneshot::Receiver<Result<T, E>>,
    error: impl FnOnce(StallErrors) -> E,
) -> Result<Result<T, E>, RecvError> {
    loop {
        tokio::select! {
            answer = &mut answer => return answer,
            () = tokio::time::sleep(STALL_CHECK_INTERVAL) => {}
        }
        if let Some(duration) = replica.keeps_clients_waiting() {
            return Ok(Err(error(StallErrors::of(duration))));
        }
    }
}

/// Holds back a write that sets an expiry until the replica has seen the time of every acknowledged batch.
pub(crate) fn confirm_ordered_time(context: &Rc<ThreadContext>, command: Command, shape: Shape) -> Operation {
    let replica = Arc::clone(&context.server.replica);
    Box::pin(async move {
        // A read of no keys waits for the headers of old batches, but not for their execution.
        let no_keys = ReadSet::keys(std::iter::empty(), |key| replica.engine().store().hash(key));
        match read_barrier(Arc::clone(&replica), no_keys, false, |_| ()).await {
            Ok(Ok(())) => {
                replica.confirm_ordered_time();
                OperationResult::Retry(command, shape)
            }
            Ok(Err(refusal)) => OperationResult::Refused(refusal),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Holds back a write until a long script has ended, so that it is dropped if its client gives up.
pub(crate) fn await_script(context: &Rc<ThreadContext>, command: Command, shape: Shape) -> Operation {
    let replica = Arc::clone(&context.server.replica);
    Box::pin(async move {
        while replica.awaits_long_script() {
            tokio::time::sleep(SCRIPT_CHECK_INTERVAL).await;
        }
        OperationResult::Retry(command, shape)
    })
}

/// Holds back a command that may publish messages or events until the earlier messages are routed.
pub(crate) fn await_routing(context: &Rc<ThreadContext>, command: Command, shape: Shape) -> Operation {
    let broker = Arc::clone(&context.server.broker);
    Box::pin(async move {
        broker.routed().await;
        OperationResult::Retry(command, shape)
    })
}

/// Holds back a write until the writes in flight, or a compaction, leave it enough disk space and memory.
pub(crate) fn await_admission(
    context: &Rc<ThreadContext>,
    demand: skink_engine::command::Demand,
    basis: Basis,
    command: Command,
    shape: Shape,
) -> Operation {
    let context = Rc::clone(context);
    Box::pin(async move {
        let replica = &context.server.replica;
        let deadline = context.request_clock.now() + replica.request_timeout().unwrap_or(THROTTLE_TIMEOUT);
        while context.request_clock.now() < deadline {
            tokio::time::sleep(ADMISSION_CHECK_INTERVAL).await;
            if replica.is_stalled() || !replica.admission().must_wait(demand, basis) {
                return OperationResult::Retry(command, shape);
            }
        }
        OperationResult::Refused(admission_timeout())
    })
}

/// Returns the refusal of a write that has waited too long for admission.
pub(crate) fn admission_timeout() -> Refusal {
    Refusal::Unavailable(
        "earlier writes or a compaction still hold the disk space or memory that this write needs; the request was \
         not executed, try again later"
            .into(),
    )
}

/// Holds back a take during a shutdown, until its client can go to another replica.
pub(crate) fn await_drain(context: &Rc<ThreadContext>) -> Operation {
    let context = Rc::clone(context);
    Box::pin(async move {
        context.drain.begun().await;
        OperationResult::Refused(Refusal::ShuttingDown)
    })
}

/// Waits for a permit for a heavy write.
pub(crate) fn await_permit(context: &ThreadContext, demand: Demand, command: Command, shape: Shape) -> Operation {
    let server = Arc::clone(&context.server);
    Box::pin(async move {
        let timeout = server.replica.request_timeout().unwrap_or(THROTTLE_TIMEOUT);
        let permit = server.throttle.admit(demand, || server.cluster_debt(), timeout).await;
        OperationResult::Admitted(command, shape, permit)
    })
}

/// Runs a read of many keys, or one with a long reply, on a blocking thread against a cut pinned between two batches.
/// No write waits for it or overtakes it. The cut is up to date unless `is_stale` is set.
pub(crate) fn read_pinned(
    context: &Rc<ThreadContext>,
    command: Command,
    shape: Shape,
    is_stale: bool,
    stopwatch: Stopwatch,
) -> Operation {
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
            let permits = Arc::clone(&context.server.range_reads);
            let Some(permit) = awaited.take().or_else(|| Arc::clone(&permits).try_acquire_owned().ok()) else {
                drop(cut);
                awaited = permits.acquire_owned().await.ok();
                continue;
            };
            // A retry uses the cut's time; by the clock, more keys could expire on every attempt.
            let now_ms = if is_settled { cut.time_ms() } else { replica.read_time().now_ms.max(cut.time_ms()) };
            let time = ReadTime {
                now_ms,
                settled_ms: if uses_local_clock(replica, is_stale) { now_ms } else { cut.time_ms() },
            };
            let command = Arc::clone(&command);
            let stopwatch = stopwatch.clone();
            let read = move || {
                let _lap = stopwatch.start();
                (cut.read_large(&command, time).transpose(), permit)
            };
            let outcome = run_blocking(read).await;
            // The read may have taken seconds.
            if let Err(error) = replica.engine().store().check_active() {
                return OperationResult::LocalRead(Ok(Reply::Failed(error)), shape);
            }
            match outcome {
                Ok((Some(result), _)) => return OperationResult::LocalRead(result, shape),
                Ok((None, _)) => is_settled = true,
                Err(error) => return OperationResult::Frame(Frame::error(format!("ERR the read failed: {error}"))),
            }
            if let Err(refusal) = context.proxy.advance_time().await {
                return OperationResult::Refused(refusal);
            }
        }
    })
}

/// Pins a cut between two batches. The cut is up to date unless `is_stale` is set.
pub(crate) async fn pin(replica: Arc<Replica>, is_stale: bool) -> Result<Result<PinnedCut, Refusal>, RecvError> {
    if is_stale && replica.has_all_segments() || replica.is_current() {
        let (sender, pinned) = oneshot::channel();
        match replica.keeps_clients_waiting() {
            Some(duration) => drop(sender.send(Err(StallErrors::of(duration).refused))),
            None => replica.pin(move |cut| drop(sender.send(Ok(cut)))),
        }
        unless_stalled(replica, pinned, |errors| errors.refused).await
    } else {
        // Pin inside the barrier's callback, because commands may execute out of order afterwards.
        let pins = Arc::clone(&replica);
        read_barrier(replica, ReadSet::Everything, false, move |_| pins.pin_here()).await
    }
}

/// What decides expiry on a cut that is read more than once.
#[derive(Clone, Copy)]
pub(crate) enum ExpiryClock {
    /// The ordered time of the cut.
    Ordered,
    /// See [`uses_local_clock`].
    Local,
}

/// Advances the ordered time if it decides expiry, so that a later cut includes no keys that have expired. The error is
/// the reply.
pub(crate) async fn settle_time(context: &ThreadContext, is_stale: bool) -> Result<ExpiryClock, OperationResult> {
    if uses_local_clock(&context.server.replica, is_stale) {
        return Ok(ExpiryClock::Local);
    }
    context.proxy.advance_time().await.map(|()| ExpiryClock::Ordered).map_err(OperationResult::Refused)
}

/// Like [`pin`], after [`settle_time`]. Also returns the time at which to evaluate expiry, in milliseconds since the
/// Unix epoch. The error is the reply.
pub(crate) async fn pin_with_time(
    replica: &Arc<Replica>,
    is_stale: bool,
    clock: ExpiryClock,
) -> Result<(PinnedCut, u64), OperationResult> {
    let pinned = pin(Arc::clone(replica), is_stale).await.map_err(|_| OperationResult::Close)?;
    let cut = pinned.map_err(OperationResult::Refused)?;
    let now_ms = match clock {
        ExpiryClock::Ordered => cut.time_ms(),
        ExpiryClock::Local => replica.read_time().now_ms.max(cut.time_ms()),
    };
    Ok((cut, now_ms))
}

/// Reads keys through the replicated log, or from a pinned cut if the reply is too long for that.
pub(crate) fn read_through_log(
    context: &Rc<ThreadContext>,
    mailbox: &Rc<Mailbox>,
    command: Command,
    shape: Shape,
    stopwatch: Stopwatch,
) -> Operation {
    let (context, mailbox) = (Rc::clone(context), Rc::clone(mailbox));
    Box::pin(async move {
        match context.proxy.read_through_log(command.clone(), &mailbox).await {
            Ok(reply) if reply.is_too_long() => read_pinned(&context, command, shape, false, stopwatch).await,
            result => OperationResult::LoggedRead(result, shape),
        }
    })
}

/// Counts the keys between two batches. Counting segment by segment at other times could observe half of a command.
pub(crate) fn count(replica: &Arc<Replica>, database: Space, shape: Shape, is_stale: bool) -> Operation {
    let counted_replica = Arc::clone(replica);
    let count = move |_: &ReadView| {
        let store = counted_replica.engine().store();
        store.check_active().map_or_else(Reply::Failed, |()| Reply::count(store.key_count_in(database)))
    };
    let counted = read_barrier(Arc::clone(replica), ReadSet::Everything, is_stale || replica.is_current(), count);
    Box::pin(async move {
        match counted.await {
            Ok(Ok(count)) => OperationResult::LocalRead(Ok(count), shape),
            Ok(Err(refusal)) => OperationResult::Refused(refusal),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Runs `work` on a thread of Tokio's blocking pool. Fails if it panics, or without running it if no thread can start.
pub(crate) fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, String>> {
    // If the pool is empty and cannot start a thread, Tokio panics but keeps the task for a later thread. The task
    // therefore receives its work only after it has been spawned.
    let (sender, receiver) = std::sync::mpsc::channel::<Box<dyn FnOnce() -> T + Send>>();
    let spawn = AssertUnwindSafe(|| tokio::task::spawn_blocking(move || receiver.recv().map(|work| work())));
    let task = catch_unwind(spawn).inspect(|_| drop(sender.send(Box::new(work))));
    async move {
        let task =
            task.map_err(|_| "the server cannot start a thread; check ulimit -u, or TasksMax in a systemd unit")?;
        task.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::run_blocking;
    use std::sync::Arc;

    #[test]
    fn blocking_work_fails_and_is_dropped_if_no_thread_can_start() {
        let run = |stack_size| {
            let runtime = tokio::runtime::Builder::new_current_thread().thread_stack_size(stack_size).build().unwrap();
            let permit = Arc::new(7);
            let captured = Arc::clone(&permit);
            let result = runtime.block_on(async { run_blocking(move || *captured).await });
            assert_eq!(Arc::strong_count(&permit), 1, "the work must not stay queued");
            result
        };
        assert_eq!(run(1 << 20), Ok(7));
        // No address space has room for this stack. Unlike RLIMIT_NPROC, that also stops root.
        assert!(run(1 << 60).unwrap_err().contains("cannot start a thread"));
    }
}
