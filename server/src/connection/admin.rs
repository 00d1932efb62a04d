//! Administration: settings, checkpoints, backups, compaction, membership, upgrades, slots and `WAIT`.
//!
//! `BACKUP TO`, `CHECKPOINT HOLD` and `CHECKPOINT RELEASE` run on a blocking thread from start to end, so they finish
//! and are logged even if the client disconnects.

pub(super) mod acl;
pub(super) mod audit;
pub(super) mod backup;
pub(super) mod export;
pub(super) mod settings;

use super::pinned::transfer::record_gaps;
use super::pipeline::Pipeline;
use super::pipeline::operation::{Effect, Operation, OperationResult};
use super::thread::ThreadContext;
use crate::activity::clients::Client;
use crate::config::backup_dir;
use crate::config::timeouts::STALL_CHECK_INTERVAL;
use crate::context::ServerContext;
use crate::history::{Event, Kind};
use crate::observability::queries;
use crate::proxy::barrier::{read_barrier, unless_stalled};
use crate::proxy::errors::write_error_text;
use crate::proxy::stall::StallErrors;
use crate::redis::AdminRequest;
use crate::resp::Frame;
use crate::statement::Literal;
use crate::util::blocking::run_blocking;
use skink_engine::engine::{CompactionStatus, MAX_HOLD};
use skink_engine::error::Fault;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::node::ReadSet;
use skink_replication::paxos::MembershipChange;
use skink_replication::runtime::Replica;
use std::fmt::Display;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Maximum timeout of `WAIT`, in milliseconds.
const MAX_WAIT_MS: u64 = 60_000;
/// How often `COMPACT` checks whether the background thread has finished.
const COMPACTION_POLL: Duration = Duration::from_millis(20);

/// Handles a request of `client`, whose IP address is `address`.
pub(super) fn execute(
    request: AdminRequest,
    context: &Rc<ThreadContext>,
    client: &Client,
    address: Option<IpAddr>,
    pipeline: &mut Pipeline,
) {
    use AdminRequest as R;
    let (server, replica) = (&context.server, &context.server.replica);
    match request {
        R::Checkpoint => pipeline.start(checkpoint(Arc::clone(replica))),
        R::Hold(timeout) => pipeline.start_with_effect(hold(server, address, timeout), Effect::Partial),
        R::Release => pipeline.start_with_effect(release(server, address), Effect::Partial),
        R::Compact => pipeline.start_with_effect(compact(replica, address), Effect::Partial),
        R::AddReplica(id, address) => {
            let change = MembershipChange::Add { replica: id, address };
            pipeline.start_with_effect(change_members(replica, change), Effect::Uncertain);
        }
        R::RemoveReplica(id) => {
            let change = MembershipChange::Remove { replica: id };
            pipeline.start_with_effect(change_members(replica, change), Effect::Uncertain);
        }
        R::FinalizeUpgrade => pipeline.start_with_effect(finalize_upgrade(replica), Effect::Uncertain),
        R::Slots(request) => super::moves::execute(request, context, pipeline),
        R::Wait { replicas, timeout_ms, counts_local } => wait(server, pipeline, replicas, timeout_ms, counts_local),
        R::FetchMessages(fetch) => {
            let server = Arc::clone(server);
            pipeline.start(Box::pin(async move {
                OperationResult::Frame(match &server.shards {
                    Some(shards) => server.broker.answer_fetch(&server.replica, shards.name(), &fetch).await,
                    None => Frame::error(queries::CLUSTER_DISABLED),
                })
            }));
        }
        R::BackgroundSave => {
            if server.save_in_background() {
                pipeline.reply(|writer| writer.simple("Background saving started"));
            } else {
                pipeline.error("ERR Background save already in progress");
            }
        }
        R::ConfigSet(pairs) => settings::set(context, &pairs, client.address(), pipeline),
        R::ConfigResetStat => {
            server.scripts.reset();
            server.counters.reset();
            pipeline.ok();
        }
        R::SlowLogReset => {
            server.slow_log.clear();
            pipeline.ok();
        }
        R::AclLoad => pipeline.frame(&acl::load(server)),
        R::AclResetLog => {
            server.access.denials.clear();
            pipeline.ok();
        }
    }
}

/// Returns the reply to a request that has failed. A stopping replica refuses the checkpoint that most of them need.
pub(super) fn failure(replica: &Replica, what: &str, error: impl Display) -> Frame {
    let code = if replica.is_stopping() { "TRYAGAIN" } else { "ERR" };
    Frame::error(format!("{code} {what}: {error}"))
}

/// Handles `WAIT` and `WAITAOF`. Every acknowledged write is durable on a quorum, so only a request for more waits.
fn wait(server: &Arc<ServerContext>, pipeline: &mut Pipeline, replicas: i64, timeout_ms: u64, counts_local: bool) {
    let reply = move |count| match counts_local {
        true => Frame::Array([1, count].map(Frame::Integer).into()),
        false => Frame::Integer(count),
    };
    let certain = queries::peers_in_quorum(&server.replica);
    if replicas <= certain {
        return pipeline.frame(&reply(certain));
    }
    let deadline =
        Instant::now() + Duration::from_millis(if timeout_ms == 0 { MAX_WAIT_MS } else { timeout_ms.min(MAX_WAIT_MS) });
    let server = Arc::clone(server);
    pipeline.start(Box::pin(async move {
        let replica = &server.replica;
        // Without a timeout, a request for replicas that do not exist could never end.
        let peers = replica.status().replicas.len() - 1;
        let wanted = (replicas as usize).min(if timeout_ms == 0 { peers } else { usize::MAX });
        // The answer to a script can reach a follower before its batch does.
        let barrier = read_barrier(Arc::clone(replica), ReadSet::Keys(Default::default()), false, |_| ());
        let count = match tokio::time::timeout_at(deadline.into(), barrier).await {
            Ok(Ok(Ok(()))) => server.broker.await_durable(replica, replica.horizon(), wanted, deadline).await as i64,
            _ => certain,
        };
        OperationResult::Frame(reply(count.max(certain)))
    }));
}

/// Takes a checkpoint.
fn checkpoint(replica: Arc<Replica>) -> Operation {
    let done = request_checkpoint(&replica);
    Box::pin(async move {
        match done.await {
            Ok(Ok(())) => OperationResult::Frame(Frame::OK),
            Ok(Err(error)) => OperationResult::Frame(failure(&replica, "the checkpoint failed", error)),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Requests a checkpoint. The future ends when it is durable or the replica stalls, and fails if the replica stops.
fn request_checkpoint(
    replica: &Arc<Replica>,
) -> impl Future<Output = Result<Result<(), Refusal>, oneshot::error::RecvError>> + use<> {
    let (sender, done) = oneshot::channel();
    replica.checkpoint(Box::new(move |result| drop(sender.send(result.map(drop)))));
    unless_stalled(Arc::clone(replica), done, |errors| errors.refused)
}

/// Compacts this replica's segments and frees their old files. Answers with the size of the segments before and after.
fn compact(replica: &Arc<Replica>, client: Option<IpAddr>) -> Operation {
    let (replica, client) = (Arc::clone(replica), client_name(client));
    Box::pin(async move {
        let size = || replica.engine().store().segment_cuts().iter().map(|cut| cut.length).sum::<u64>();
        let (started, bytes_before) = (Instant::now(), size());
        tracing::info!(%client, bytes_before, "compaction requested");
        if let Err(error) = compact_and_free(&replica).await {
            tracing::warn!(%client, %error, "requested compaction failed");
            return OperationResult::Frame(Frame::error(format!("ERR the compaction failed: {error}")));
        }
        let (bytes_after, ms) = (size(), started.elapsed().as_millis() as u64);
        tracing::info!(%client, bytes_before, bytes_after, ms, "requested compaction finished");
        OperationResult::Frame(Frame::Array(vec![
            Frame::bulk("bytes_before"),
            Frame::Integer(bytes_before as i64),
            Frame::bulk("bytes_after"),
            Frame::Integer(bytes_after as i64),
        ]))
    })
}

async fn compact_and_free(replica: &Arc<Replica>) -> Result<(), Fault> {
    let compaction = replica.engine().maintenance().request_compaction();
    loop {
        match compaction.status() {
            CompactionStatus::Running => tokio::time::sleep(COMPACTION_POLL).await,
            CompactionStatus::Paused => free_replaced_files(replica).await.map(|()| compaction.resume())?,
            CompactionStatus::Done => return free_replaced_files(replica).await,
            CompactionStatus::Failed(why) => return Err(Fault::Refused(why)),
        }
    }
}

/// Frees the files that compaction has replaced, which stay on disk for as long as a checkpoint links to them.
async fn free_replaced_files(replica: &Arc<Replica>) -> Result<(), Fault> {
    let checkpoint = request_checkpoint(replica)
        .await
        .unwrap_or_else(|_| Err(Refusal::Unavailable("the server is stopping".into())));
    checkpoint
        .map_err(|error| Fault::Refused(format!("the old files are freed by a checkpoint, which failed: {error}")))?;
    let replica = Arc::clone(replica);
    run_blocking(move || replica.engine().checkpoints().free_replaced_files()).await.map_err(Fault::refused)?
}

/// Changes the members of the cluster.
fn change_members(replica: &Arc<Replica>, change: MembershipChange) -> Operation {
    let (sender, done) = oneshot::channel();
    replica.change_members(change, Box::new(move |result| drop(sender.send(result))));
    await_change(replica, done)
}

/// Raises the cluster version to the newest one.
fn finalize_upgrade(replica: &Arc<Replica>) -> Operation {
    let (sender, done) = oneshot::channel();
    replica.finalize_upgrade(Box::new(move |result| drop(sender.send(result.map(drop)))));
    await_change(replica, done)
}

fn await_change(replica: &Arc<Replica>, done: oneshot::Receiver<Result<(), WriteError>>) -> Operation {
    let done = unless_stalled(Arc::clone(replica), done, |errors| errors.uncertain);
    Box::pin(async move {
        match done.await {
            Ok(Ok(())) => OperationResult::Frame(Frame::OK),
            Ok(Err(error)) => OperationResult::Frame(Frame::error(write_error_text(&error))),
            Err(_) => OperationResult::Close,
        }
    })
}

/// Takes a checkpoint and copies it to a new folder below the backup directory, once few enough other backups are
/// running.
pub(super) fn backup(server: &Arc<ServerContext>, client: Option<IpAddr>, target: PathBuf) -> Operation {
    let server = Arc::clone(server);
    Box::pin(async move {
        let Ok(permit) = Arc::clone(&server.backups).acquire_owned().await else { return OperationResult::Close };
        run_backup(&server, client, target, permit).await
    })
}

fn run_backup(
    server: &Arc<ServerContext>,
    client: Option<IpAddr>,
    target: PathBuf,
    permit: OwnedSemaphorePermit,
) -> Operation {
    run(server, client, "the backup failed", move |server, client| {
        let _permit = permit;
        let folder = backup_dir::resolve(&server.config.effective_backup_dir(), &target).map_err(|error| {
            tracing::warn!(%client, target = %Literal(target.as_os_str().as_bytes()), %error, "backup refused");
            Fault::refused(error)
        })?;
        let (started, shown) = (Instant::now(), folder.display());
        tracing::info!(%client, folder = %shown, "backup started");
        let result = server.replica.engine().backups().backup_after(&folder, || take_checkpoint(&server.replica));
        let info = result.inspect_err(|error| {
            tracing::warn!(%client, folder = %shown, %error, "backup failed");
            server.history.record(Event::new(Kind::Backup, format_args!("failed: {error}")));
        })?;
        let (instance, keys, bytes) = (info.instance.get(), info.keys, info.bytes);
        let ms = started.elapsed().as_millis() as u64;
        tracing::info!(%client, folder = %shown, instance, keys, bytes, ms, "backup finished");
        let detail = format!("finished in {ms} ms: {keys} keys, {bytes} bytes, instance {instance}, in {shown}");
        let finished_ms = server.replica.cluster_time().as_millis() as u64;
        server.history.record(Event::new(Kind::BackupFinished, detail).at_time(finished_ms));
        let gaps = record_gaps(&server.history, &info.left_out);
        let mut reply = vec![
            Frame::bulk("instance"),
            Frame::Integer(instance as i64),
            Frame::bulk("keys"),
            Frame::Integer(keys as i64),
            Frame::bulk("bytes"),
            Frame::Integer(bytes as i64),
            Frame::bulk("folder"),
            path_frame(&folder),
        ];
        if !gaps.is_empty() {
            reply.extend([Frame::bulk("warning"), Frame::bulk(gaps.join("; "))]);
        }
        Ok(Frame::Array(reply))
    })
}

/// Takes a checkpoint, keeps it on disk until its release or the timeout, and answers with its folder.
fn hold(server: &Arc<ServerContext>, client: Option<IpAddr>, timeout: Duration) -> Operation {
    run(server, client, "the checkpoint cannot be held", move |server, client| {
        let engine = server.replica.engine();
        let held = engine.checkpoints().check_hold().and_then(|()| take_checkpoint(&server.replica));
        let folder = held.and_then(|()| engine.checkpoints().hold_checkpoint(timeout)).inspect_err(|error| {
            tracing::warn!(%client, %error, "checkpoint hold failed");
        })?;
        let (folder, seconds) = (backup_dir::absolute(&folder), timeout.min(MAX_HOLD).as_secs());
        tracing::info!(%client, folder = %folder.display(), seconds, "checkpoint held");
        Ok(path_frame(&folder))
    })
}

/// Ends all holds.
fn release(server: &Arc<ServerContext>, client: Option<IpAddr>) -> Operation {
    run(server, client, "the holds cannot be released", |server, client| {
        tracing::info!(%client, "release of checkpoint holds requested");
        server.replica.engine().checkpoints().release_holds().map(|()| Frame::OK)
    })
}

/// Runs `work` on a blocking thread, with the client's address as the log shows it. Its error is answered after
/// `what`.
fn run(
    server: &Arc<ServerContext>,
    client: Option<IpAddr>,
    what: &'static str,
    work: impl FnOnce(&ServerContext, &str) -> Result<Frame, Fault> + Send + 'static,
) -> Operation {
    let (server, client) = (Arc::clone(server), client_name(client));
    let replica = Arc::clone(&server.replica);
    let done = run_blocking(move || work(&server, &client));
    Box::pin(async move {
        let result = done.await.map_err(Fault::refused).flatten();
        OperationResult::Frame(result.unwrap_or_else(|error| failure(&replica, what, error)))
    })
}

/// Returns a client's address as the log shows it.
fn client_name(client: Option<IpAddr>) -> String {
    client.map_or_else(|| "unknown".into(), |client| client.to_string())
}

/// Blocks until a new checkpoint is durable, unless the replica stalls.
fn take_checkpoint(replica: &Replica) -> Result<(), Fault> {
    let (sender, done) = mpsc::channel();
    replica.checkpoint(Box::new(move |result| drop(sender.send(result))));
    loop {
        match done.recv_timeout(STALL_CHECK_INTERVAL) {
            Ok(result) => return result.map(drop).map_err(Fault::refused),
            Err(RecvTimeoutError::Disconnected) => return Err(Fault::Refused("the server is stopping".into())),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Some(duration) = replica.keeps_clients_waiting() {
            return Err(Fault::refused(StallErrors::of(duration).refused));
        }
    }
}

fn path_frame(path: &Path) -> Frame {
    Frame::bulk(path.as_os_str().as_bytes().to_vec())
}
