//! Operations: long-running requests that block their own connection but no other.
//!
//! An operation is a future that the pipeline polls, and whose result `Connection::finish_operation` handles. This file
//! also has the common ones: the waits of a write, the reads on a pinned cut or through the log, the count of keys, and
//! the time slices of a scan. A `Shape` says how a reply is presented to the client.
//!
//! `pin` and `read_barrier` return two nested results. The outer error means that the replica has stopped.

use crate::config::timeouts::{ADMISSION_CHECK_INTERVAL, SCRIPT_CHECK_INTERVAL, THROTTLE_TIMEOUT};
use crate::connection::pinned::scan::Stop;
use crate::connection::pinned::snapshot::Snapshot;
use crate::connection::pinned::state::{State, Tense};
use crate::connection::pinned::transfer::Transfer;
use crate::connection::thread::ThreadContext;
use crate::gate::Wait;
use crate::proxy::barrier::{pin, read_barrier, unless_stalled};
use crate::proxy::errors::{StepError, refusal_text, write_error_text};
use crate::proxy::throttle::Permit;
use crate::proxy::{Mailbox, uses_local_clock};
use crate::redis::{PubSubRequest, Shape, TrackingOptions};
use crate::resp::Frame;
use crate::util::blocking::run_blocking;
use bytes::Bytes;
use skink_engine::backup::archive::Point;
use skink_engine::command::{Action, DatabaseCommand, Demand, Plan, Precondition, ReadTime, Reply};
use skink_engine::engine::Pinning;
use skink_engine::error::Fault;
use skink_engine::key::Space;
use skink_engine::position::Instance;
use skink_replication::batch::admission::Basis;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::node::{ReadSet, ReadView};
use skink_replication::runtime::Replica;
use skink_replication::types::metrics::Stopwatch;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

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
    /// The held request passes the gate again.
    Resume,
    /// The result of a local read, and its reply shape.
    LocalRead(Result<Reply, Fault>, Shape),
    /// The result of a read through the replicated log, and its reply shape.
    LoggedRead(Result<Reply, Refusal>, Shape),
    /// A reply of an export that continues, and the snapshot to keep for the next request.
    Exported(Box<Snapshot>, Reply),
    /// The snapshot to keep, if any, and the encoded parts of a page of a scan.
    Page(Option<Box<Snapshot>>, [Bytes; 2]),
    /// A reply of a backup that continues, and the transfer to keep for the next request.
    Transferred(Box<Transfer>, Frame),
    /// A reply.
    Frame(Frame),
    /// Another replica has the connection to which `CLIENT TRACKING` redirects, with these options.
    Redirected(Box<TrackingOptions>),
    /// The connection reads this state from now on.
    Switched(Tense),
    /// A request about subscriptions, or `EXEC`, has what it waited for.
    Prepared(Box<Prepared>, Next),
    /// The current revisions of the keys to watch, or the error reply.
    Watch(Result<Vec<Precondition>, StepError>),
    /// A key watched as absent now exists. The read that detected this must still be executed.
    WatchedKeyAppeared(Plan, Shape),
    /// A command has waited, possibly for this permit, and passes the gate again.
    Retry(Plan, Shape, Option<Permit>),
    /// The replica cannot serve an up-to-date state.
    Refused(Refusal),
    /// The replica has stopped.
    Close,
}

/// What a request or a transaction has waited for, before it changes or lists subscriptions.
pub(crate) struct Prepared {
    /// The instance after which new subscriptions get messages.
    pub(crate) since: Result<Instance, Refusal>,
    /// The replies to its `PUBSUB` commands.
    pub(crate) replies: VecDeque<Frame>,
}

/// What follows a preparation.
pub(crate) enum Next {
    Answer(PubSubRequest),
    Exec,
}

/// Holds back a command for as long as the gate has said. The earlier requests of its connection must be answered.
pub(crate) fn wait(context: &Rc<ThreadContext>, reason: Wait, plan: Plan, shape: Shape) -> Operation {
    let context = Rc::clone(context);
    Box::pin(async move {
        let (server, mut permit) = (&context.server, None);
        let replica = &server.replica;
        match reason {
            Wait::EarlierRequests => {}
            Wait::LongScript => {
                while replica.awaits_long_script() {
                    tokio::time::sleep(SCRIPT_CHECK_INTERVAL).await;
                }
            }
            Wait::Shutdown => {
                context.drain.begun().await;
                return OperationResult::Refused(Refusal::ShuttingDown);
            }
            Wait::Eviction => server.broker.cache.await_room().await,
            Wait::MessageRouting => server.broker.routed().await,
            // A read of no keys waits for the headers of old batches, but not for their execution.
            Wait::OrderedTime => {
                match read_barrier(Arc::clone(replica), ReadSet::Keys(Default::default()), false, |_| ()).await {
                    Ok(Ok(())) => replica.confirm_ordered_time(),
                    Ok(Err(refusal)) => return OperationResult::Refused(refusal),
                    Err(_) => return OperationResult::Close,
                }
            }
            Wait::Admission(demand, basis) => {
                if !await_admission(&context, demand, basis).await {
                    return OperationResult::Refused(admission_timeout());
                }
            }
            Wait::ColdRecords => {
                let (engine, plan) = (Arc::clone(replica.engine()), plan.clone());
                // Without a thread, the read waits for the disk itself.
                let _ = run_blocking(move || engine.store().load(&plan)).await;
            }
            Wait::RestorePoint(change) => {
                let (sender, done) = oneshot::channel();
                server.mass_changes.prepare_deletion(*change, move || drop(sender.send(Ok(()))));
                match unless_stalled(Arc::clone(replica), done, |errors| errors.refused).await {
                    Ok(Ok(())) => {}
                    Ok(Err(refusal)) => return OperationResult::Refused(refusal),
                    Err(_) => return OperationResult::Refused(Refusal::ShuttingDown),
                }
            }
            Wait::Throttle(load) => {
                let timeout = replica.request_timeout().unwrap_or(THROTTLE_TIMEOUT);
                permit = Some(server.throttle.admit(load, || server.cluster_debt(), timeout).await);
            }
        }
        OperationResult::Retry(plan, shape, permit)
    })
}

/// Waits until a write would be admitted or refused. Returns `false` after the request timeout.
async fn await_admission(context: &ThreadContext, demand: Demand, basis: Basis) -> bool {
    let replica = &context.server.replica;
    let deadline = context.request_clock.now() + replica.request_timeout().unwrap_or(THROTTLE_TIMEOUT);
    while context.request_clock.now() < deadline {
        tokio::time::sleep(ADMISSION_CHECK_INTERVAL).await;
        if replica.is_stalled() || !replica.admission().must_wait(demand, basis) {
            return true;
        }
    }
    false
}

/// Returns the refusal of a write that has waited too long for admission.
pub(crate) fn admission_timeout() -> Refusal {
    Refusal::Unavailable(
        "earlier writes or a compaction still hold the disk space or memory that this write needs; the request was \
         not executed, try again later"
            .into(),
    )
}

/// Runs a read of many keys, or one with a long reply, on a blocking thread against a cut pinned between two batches.
/// No write waits for it or overtakes it. The cut is up to date unless `is_stale` is set.
pub(crate) fn read_pinned(
    context: &Rc<ThreadContext>,
    plan: Plan,
    shape: Shape,
    is_stale: bool,
    stopwatch: Stopwatch,
) -> Operation {
    let (context, plan) = (Rc::clone(context), Arc::new(plan));
    Box::pin(async move {
        let replica = &context.server.replica;
        // `is_settled` is set once the ordered time has been advanced for this read. `awaited` is a permit that an
        // earlier turn of the loop has waited for.
        let (mut is_settled, mut awaited) = (false, None);
        let pinning = match plan.command().action {
            Action::Database(DatabaseCommand::ListRange(_) | DatabaseCommand::CountRange(_)) => Pinning::Names,
            _ => Pinning::Everything,
        };
        loop {
            let cut = match pin(Arc::clone(replica), pinning, is_stale).await {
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
            // If an expiry is uncertain, the time in the log is advanced and the read is retried. A retry uses the
            // cut's time; by the clock, more keys could expire on every attempt.
            let now_ms = if is_settled { cut.time_ms() } else { replica.read_time().now_ms.max(cut.time_ms()) };
            let time = ReadTime {
                now_ms,
                settled_ms: if uses_local_clock(replica, is_stale) { now_ms } else { cut.time_ms() },
            };
            let plan = Arc::clone(&plan);
            let stopwatch = stopwatch.clone();
            let read = move || {
                let _lap = stopwatch.start();
                (cut.read_large(&plan, time).transpose(), permit)
            };
            let outcome = run_blocking(read).await;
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

/// Runs a read on a restore point, on a blocking thread.
pub(crate) fn read_point(context: &ThreadContext, point: Arc<Point>, plan: Plan, shape: Shape) -> Operation {
    let permits = Arc::clone(&context.server.range_reads);
    Box::pin(async move {
        let permit = permits.acquire_owned().await;
        let read = run_blocking(move || {
            let (_permit, time) = (permit, ReadTime { now_ms: point.time_ms(), settled_ms: point.time_ms() });
            // A backup has another seed.
            let reply = point.read(|cut| cut.read_large(&cut.store().plan(plan.into_command()), time))?;
            Ok(reply.expect("no expiry is uncertain at a settled time"))
        });
        match read.await {
            Ok(result) => OperationResult::LocalRead(result, shape),
            Err(error) => OperationResult::Frame(Frame::error(format!("ERR the read failed: {error}"))),
        }
    })
}

/// Which state a read pins, if it reads that more than once.
#[derive(Clone)]
pub(crate) enum Source {
    /// The present, which includes every acknowledged write unless it may be stale.
    Present {
        is_stale: bool,
    },
    Past(Arc<Point>),
}

/// A [`Source`] whose time has been settled.
pub(crate) struct Settled {
    source: Source,
    /// See [`uses_local_clock`]. Otherwise the time of the cut decides expiry.
    uses_local_clock: bool,
}

impl Source {
    pub(crate) fn of(tense: &Tense, is_stale: bool) -> Source {
        tense.point().map_or(Source::Present { is_stale }, Source::Past)
    }

    /// Advances the ordered time if it decides expiry, so that a later cut includes no keys that have expired. The
    /// error is the reply.
    pub(crate) async fn settle(self, context: &ThreadContext) -> Result<Settled, OperationResult> {
        let uses_local_clock = match self {
            Source::Present { is_stale } => uses_local_clock(&context.server.replica, is_stale),
            Source::Past(_) => true,
        };
        if !uses_local_clock {
            context.proxy.advance_time().await.map_err(OperationResult::Refused)?;
        }
        Ok(Settled { source: self, uses_local_clock })
    }
}

impl Settled {
    /// Pins the state. Also returns the time at which to evaluate expiry, in milliseconds since the Unix epoch. The
    /// error is the reply.
    pub(crate) async fn pin(&self, replica: &Arc<Replica>) -> Result<(State, u64), OperationResult> {
        let is_stale = match &self.source {
            Source::Present { is_stale } => *is_stale,
            Source::Past(point) => return Ok((State::Past(Arc::clone(point)), point.time_ms())),
        };
        let pinned =
            pin(Arc::clone(replica), Pinning::Everything, is_stale).await.map_err(|_| OperationResult::Close)?;
        let cut = pinned.map_err(OperationResult::Refused)?;
        let now_ms = cut.time_ms().max(if self.uses_local_clock { replica.read_time().now_ms } else { 0 });
        Ok((State::Present(Box::new(cut)), now_ms))
    }
}

/// Reads keys through the replicated log, or from a pinned cut if the reply is too long for that.
pub(crate) fn read_through_log(
    context: &Rc<ThreadContext>,
    mailbox: &Rc<Mailbox>,
    plan: Plan,
    shape: Shape,
    stopwatch: Stopwatch,
) -> Operation {
    let (context, mailbox) = (Rc::clone(context), Rc::clone(mailbox));
    Box::pin(async move {
        match context.proxy.read_through_log(plan.clone(), &mailbox).await {
            Ok(reply) if reply.is_too_long() => read_pinned(&context, plan, shape, false, stopwatch).await,
            result => OperationResult::LoggedRead(result, shape),
        }
    })
}

/// Counts the keys between two batches. Counting segment by segment at other times could observe half of a command.
pub(crate) fn count(replica: &Arc<Replica>, database: Space, shape: Shape, is_stale: bool) -> Operation {
    let counted_replica = Arc::clone(replica);
    let count = move |_: &ReadView| {
        let store = counted_replica.engine().store();
        store.ownership().check_confirmed().map_or_else(Reply::Failed, |()| Reply::count(store.key_count_in(database)))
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

/// Waits for the turn of a scan's slice.
pub(crate) async fn slice_permit(context: &ThreadContext) -> Option<OwnedSemaphorePermit> {
    Arc::clone(&context.server.search_slices).acquire_owned().await.ok()
}

/// Runs one slice on a blocking thread, and returns the state that it has advanced. The error is the reply.
pub(crate) async fn run_slice<T: Send + 'static>(
    mut state: Box<T>,
    permit: Option<OwnedSemaphorePermit>,
    stopwatch: &Stopwatch,
    advance: impl FnOnce(&mut T) -> Stop + Send + 'static,
) -> Result<(Box<T>, Stop), OperationResult> {
    let stopwatch = stopwatch.clone();
    let slice = run_blocking(move || {
        let (_permit, _lap) = (permit, stopwatch.start());
        let stop = advance(&mut state);
        (state, stop)
    });
    slice.await.map_err(|error| OperationResult::Frame(Frame::error(format!("ERR the read failed: {error}"))))
}
