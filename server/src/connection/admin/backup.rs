//! `BACKUP`: lets a client copy a checkpoint and its history over its connection.
//!
//! ```text
//! BEGIN: take a checkpoint, pin it, send its manifest --> HASH, READ --> ARCHIVE --> (OPEN, HASH, READ)* --> END
//! ```
//!
//! A client with more to do, such as an upload, sends `RELEASE` instead of `END`, and later `DONE` to any replica.
//! The client names files only by number. Each request runs on a blocking thread and holds about 1 MiB.

use super::{client_name, failure, take_checkpoint};
use crate::connection::pinned::lease::{Absent, Lease};
use crate::connection::pinned::transfer::{self, Transfer};
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::operation::{Operation, OperationResult};
use crate::context::ServerContext;
use crate::redis::BackupRequest;
use crate::resp::Frame;
use crate::util::blocking::run_blocking;
use skink_engine::error::Fault;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

const FAILED: &str = "the backup failed";
const NOT_OPEN: &str = "ERR this connection has no backup in progress; send BACKUP BEGIN first";
const ALREADY_OPEN: &str = "ERR this connection has a backup in progress; send BACKUP END or RESET";
const TIMED_OUT: &str = "ERR the backup ended because nothing was requested for 10 minutes; start it again";
const TOO_MANY: &str = "TRYAGAIN too many backups are in progress on this replica";

/// Handles a `BACKUP` subcommand. The pipeline must be drained.
pub(crate) fn execute(
    request: BackupRequest,
    lease: &mut Lease<Transfer>,
    server: &Arc<ServerContext>,
    client: Option<IpAddr>,
    pipeline: &mut Pipeline,
) {
    if request == BackupRequest::Begin && lease.is_held() {
        return pipeline.error(ALREADY_OPEN);
    }
    let needs_no_pin = matches!(request, BackupRequest::Origin | BackupRequest::Done);
    let held = if needs_no_pin { Err(Absent::Closed) } else { lease.take() };
    match (request, held) {
        (BackupRequest::Origin, _) => pipeline.frame(&Frame::bulk(format!("{:016x}", server.replica.origin()))),
        (BackupRequest::Done, _) => {
            transfer::confirm(server, &client_name(client));
            pipeline.ok();
        }
        (BackupRequest::Begin, _) => match Arc::clone(&server.backups).try_acquire_owned() {
            Ok(permit) => pipeline.start(begin(Arc::clone(server), client_name(client), permit)),
            Err(_) => pipeline.error(TOO_MANY),
        },
        (_, Err(Absent::Closed)) => pipeline.error(NOT_OPEN),
        (_, Err(Absent::TimedOut)) => pipeline.error(TIMED_OUT),
        (BackupRequest::Hash(range), Ok(transfer)) => {
            pipeline.start(serve(transfer, move |transfer| transfer.hashes(range)))
        }
        (BackupRequest::Read(range), Ok(transfer)) => {
            pipeline.start(serve(transfer, move |transfer| transfer.read(range)))
        }
        (BackupRequest::Archive, Ok(transfer)) => pipeline.start(serve(transfer, |transfer| Ok(transfer.list()))),
        (BackupRequest::Open(index), Ok(transfer)) => {
            pipeline.start(serve(transfer, move |transfer| transfer.open(index)))
        }
        (BackupRequest::End, Ok(transfer)) => {
            transfer.finish(server);
            pipeline.ok();
        }
        (BackupRequest::Release, Ok(transfer)) => {
            transfer.release();
            pipeline.ok();
        }
    }
}

fn begin(server: Arc<ServerContext>, client: String, permit: OwnedSemaphorePermit) -> Operation {
    run(move || {
        let transfer = Transfer::begin(&server, client, permit, || take_checkpoint(&server.replica))
            .map_err(|error| failure(&server.replica, FAILED, error))?;
        let manifest = transfer.manifest();
        Ok((Box::new(transfer), manifest))
    })
}

/// Answers with the bytes that `read` returns. An error ends the backup.
fn serve(
    mut transfer: Box<Transfer>,
    read: impl FnOnce(&mut Transfer) -> Result<Vec<u8>, Fault> + Send + 'static,
) -> Operation {
    run(move || match read(&mut transfer) {
        Ok(bytes) => Ok((transfer, bytes)),
        Err(error) => {
            transfer.fail(&error);
            Err(Frame::error(format!("ERR {FAILED}: {error}")))
        }
    })
}

fn run(work: impl FnOnce() -> Result<(Box<Transfer>, Vec<u8>), Frame> + Send + 'static) -> Operation {
    let done = run_blocking(work);
    Box::pin(async move {
        match done.await {
            Ok(Ok((transfer, bytes))) => OperationResult::Transferred(transfer, Frame::bulk(bytes)),
            Ok(Err(reply)) => OperationResult::Frame(reply),
            Err(error) => OperationResult::Frame(Frame::error(format!("ERR {FAILED}: {error}"))),
        }
    })
}
