//! `BACKUP TO`, `CHECKPOINT HOLD` and `CHECKPOINT RELEASE`.
//!
//! Each runs on a blocking thread from start to end, so it finishes and is logged even if the client disconnects.

use super::operation::{Operation, OperationResult};
use crate::backup_dir;
use crate::io_thread::ServerContext;
use crate::proxy::stall::{LOOK, StallErrors};
use crate::resp::Frame;
use crate::statement::Literal;
use skink_engine::engine::MAX_HOLD;
use skink_engine::error::Fault;
use skink_replication::runtime::Replica;
use std::net::IpAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use tokio::sync::OwnedSemaphorePermit;

/// Takes a checkpoint and copies it to a new folder below the backup directory, once few enough other backups are running.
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
            error.to_string()
        })?;
        let (started, shown) = (Instant::now(), folder.display());
        tracing::info!(%client, folder = %shown, "backup started");
        let result = server.replica.engine().backup_after(&folder, || take_checkpoint(&server.replica));
        let info = result.map_err(|error| {
            tracing::warn!(%client, folder = %shown, %error, "backup failed");
            error.to_string()
        })?;
        let (instance, keys, bytes) = (info.instance.get(), info.live_records, info.bytes);
        let ms = started.elapsed().as_millis() as u64;
        tracing::info!(%client, folder = %shown, instance, keys, bytes, ms, "backup finished");
        Ok(Frame::Array(vec![
            Frame::bulk("instance"),
            Frame::Integer(instance as i64),
            Frame::bulk("keys"),
            Frame::Integer(keys as i64),
            Frame::bulk("bytes"),
            Frame::Integer(bytes as i64),
            Frame::bulk("folder"),
            path_frame(&folder),
        ]))
    })
}

/// Takes a checkpoint, holds it, and answers with its folder.
pub(super) fn hold(server: &Arc<ServerContext>, client: Option<IpAddr>, timeout: Duration) -> Operation {
    run(server, client, "the checkpoint can't be held", move |server, client| {
        let engine = server.replica.engine();
        let held = engine.check_hold().and_then(|()| take_checkpoint(&server.replica));
        let folder = held.and_then(|()| engine.hold_checkpoint(timeout)).map_err(|error| {
            tracing::warn!(%client, %error, "checkpoint hold failed");
            error.to_string()
        })?;
        let (folder, seconds) = (backup_dir::absolute(&folder), timeout.min(MAX_HOLD).as_secs());
        tracing::info!(%client, folder = %folder.display(), seconds, "checkpoint held");
        Ok(path_frame(&folder))
    })
}

/// Ends all holds.
pub(super) fn release(server: &Arc<ServerContext>, client: Option<IpAddr>) -> Operation {
    run(server, client, "the holds can't be released", |server, client| {
        tracing::info!(%client, "release of checkpoint holds requested");
        server.replica.engine().release_holds().map(|()| Frame::OK).map_err(|error| error.to_string())
    })
}

/// Runs `work` on a blocking thread, with the client's address as the log shows it. Its error is answered after `failure`.
fn run(
    server: &Arc<ServerContext>,
    client: Option<IpAddr>,
    failure: &'static str,
    work: impl FnOnce(&ServerContext, &str) -> Result<Frame, String> + Send + 'static,
) -> Operation {
    let (server, client) = (Arc::clone(server), client.map_or_else(|| "unknown".into(), |client| client.to_string()));
    let done = tokio::task::spawn_blocking(move || work(&server, &client));
    Box::pin(async move {
        let result = done.await.unwrap_or_else(|error| Err(error.to_string()));
        OperationResult::Frame(result.unwrap_or_else(|error| Frame::error(format!("ERR {failure}: {error}"))))
    })
}

/// Blocks until a new checkpoint is durable, unless the replica stalls.
fn take_checkpoint(replica: &Replica) -> Result<(), Fault> {
    let (sender, done) = mpsc::channel();
    replica.checkpoint(Box::new(move |result| drop(sender.send(result))));
    loop {
        match done.recv_timeout(LOOK) {
            Ok(result) => return result.map(drop).map_err(Fault::Refused),
            Err(RecvTimeoutError::Disconnected) => return Err(Fault::Refused("the server is stopping".into())),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Some(duration) = replica.keeps_clients_waiting() {
            return Err(Fault::Refused(StallErrors::of(duration).untouched.to_string()));
        }
    }
}

fn path_frame(path: &Path) -> Frame {
    Frame::bulk(path.as_os_str().as_bytes().to_vec())
}
