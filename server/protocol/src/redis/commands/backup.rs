//! `BACKUP`, with which `skink backup` copies a checkpoint, and `COMPACT`.

use crate::redis::arguments::ArgumentReader;
use crate::redis::rules::AFTER_ALL;
use crate::redis::table::Release::{self, V0_2, V0_7};
use crate::redis::table::{CommandSpec, Flags, Row};
use crate::redis::{AdminRequest, BackupRequest, ConnectionRequest, FileRange, RequestError};
use skink_commands::key::SegmentId;

const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
/// The history records the start of a backup and its outcome, but not each step.
const STEP: Flags = ADMIN.and(Flags::UNAUDITED).and(Flags::REVEALS_ALL);

const fn row(since: Release, usage: &'static str, arity: i32, flags: Flags) -> Row {
    Row { since, group: "server", usage, arity, flags }
}

pub(super) static COMMANDS: &[CommandSpec] = &[
    row(V0_2, "backup", -2, ADMIN).container("Sends a checkpoint to the client.", BACKUP_SUBCOMMANDS),
    row(V0_2, "compact", 1, ADMIN)
        .runs(AFTER_ALL, "Frees this replica's dead space and waits for that.", |_| Ok(AdminRequest::Compact.into())),
];

const BACKUP_SUBCOMMANDS: &[CommandSpec] = &[
    row(V0_2, "backup|begin", 2, ADMIN.and(Flags::REVEALS_ALL)).runs(
        AFTER_ALL,
        "Pins a new checkpoint for this connection.",
        |_| Ok(backup(BackupRequest::Begin)),
    ),
    row(V0_2, "backup|hash segment offset length", 5, STEP).runs(
        AFTER_ALL,
        "Hashes blocks of a segment file.",
        |reader| range(reader).map(BackupRequest::Hash).map(backup),
    ),
    row(V0_2, "backup|read segment offset length", 5, STEP).runs(
        AFTER_ALL,
        "Returns bytes of a segment file.",
        |reader| range(reader).map(BackupRequest::Read).map(backup),
    ),
    row(V0_2, "backup|archive", 2, STEP)
        .runs(AFTER_ALL, "Lists the parts of the history.", |_| Ok(backup(BackupRequest::Archive))),
    row(V0_2, "backup|open index", 3, STEP).runs(AFTER_ALL, "Selects a part of the history.", |mut reader| {
        let index = reader.integer()?.try_into().map_err(|_| RequestError::NotAnInteger)?;
        Ok(backup(BackupRequest::Open(index)))
    }),
    row(V0_2, "backup|end", 2, STEP)
        .runs(AFTER_ALL, "Confirms the backup and ends the pin.", |_| Ok(backup(BackupRequest::End))),
    row(V0_7, "backup|release", 2, STEP)
        .runs(AFTER_ALL, "Ends the pin without confirming the backup.", |_| Ok(backup(BackupRequest::Release))),
    row(V0_7, "backup|done", 2, STEP)
        .runs(AFTER_ALL, "Confirms a backup that was released.", |_| Ok(backup(BackupRequest::Done))),
    row(V0_7, "backup|origin", 2, STEP).runs(
        AFTER_ALL,
        "Returns an id of the cluster, which every restore changes.",
        |_| Ok(backup(BackupRequest::Origin)),
    ),
    row(V0_2, "backup|help", 2, Flags::LOADING).help(),
];

fn backup(request: BackupRequest) -> ConnectionRequest {
    ConnectionRequest::Backup(request)
}

/// Parses `segment offset length`.
fn range(mut reader: ArgumentReader) -> Result<FileRange, RequestError> {
    let (segment, offset, len) = (reader.integer()?, reader.integer()?, reader.integer()?);
    match (segment.try_into(), offset.try_into(), len.try_into()) {
        (Ok(segment), Ok(offset), Ok(len)) => Ok(FileRange { segment: SegmentId(segment), offset, len }),
        _ => Err(RequestError::NotAnInteger),
    }
}
