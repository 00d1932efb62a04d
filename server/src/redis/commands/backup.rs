//! `BACKUP`, with which `skink backup` copies a checkpoint, and `COMPACT`.

use crate::redis::arguments::ArgumentReader;
use crate::redis::key_specs::NONE;
use crate::redis::table::Release::V0_2;
use crate::redis::table::{CommandSpec, Flags};
use crate::redis::{BackupRequest, ConnectionRequest, FileRange, Request, RequestError, command_info};
use skink_engine::key::SegmentId;

const ADMIN: Flags = Flags::ADMIN.and(Flags::LOADING);
/// The history records the start of a backup and its outcome, but not each step.
const STEP: Flags = ADMIN.and(Flags::UNAUDITED);
const GROUP: &str = "server";

pub(super) static COMMANDS: &[CommandSpec] = &[
    CommandSpec::new(
        V0_2,
        "backup",
        -2,
        ADMIN,
        NONE,
        GROUP,
        "Sends a checkpoint to the client.",
        command_info::help_request,
    )
    .with_subcommands(&[
        CommandSpec::new(
            V0_2,
            "backup|begin",
            2,
            ADMIN,
            NONE,
            GROUP,
            "Pins a new checkpoint for this connection.",
            |_| Ok(backup(BackupRequest::Begin)),
        ),
        CommandSpec::new(
            V0_2,
            "backup|hash segment offset length",
            5,
            STEP,
            NONE,
            GROUP,
            "Hashes blocks of a segment file.",
            |reader| range(reader).map(BackupRequest::Hash).map(backup),
        ),
        CommandSpec::new(
            V0_2,
            "backup|read segment offset length",
            5,
            STEP,
            NONE,
            GROUP,
            "Returns bytes of a segment file.",
            |reader| range(reader).map(BackupRequest::Read).map(backup),
        ),
        CommandSpec::new(V0_2, "backup|archive", 2, STEP, NONE, GROUP, "Lists the parts of the history.", |_| {
            Ok(backup(BackupRequest::Archive))
        }),
        CommandSpec::new(
            V0_2,
            "backup|open index",
            3,
            STEP,
            NONE,
            GROUP,
            "Selects a part of the history.",
            |mut reader| {
                let index = reader.integer()?.try_into().map_err(|_| RequestError::NotAnInteger)?;
                Ok(backup(BackupRequest::Open(index)))
            },
        ),
        CommandSpec::new(V0_2, "backup|end", 2, STEP, NONE, GROUP, "Confirms the backup and ends the pin.", |_| {
            Ok(backup(BackupRequest::End))
        }),
        CommandSpec::new(
            V0_2,
            "backup|help",
            2,
            Flags::LOADING,
            NONE,
            GROUP,
            "Lists the subcommands.",
            command_info::help_request,
        ),
    ]),
    CommandSpec::new(
        V0_2,
        "compact",
        1,
        ADMIN,
        NONE,
        GROUP,
        "Frees this replica's dead space and waits for that.",
        |_| Ok(Request::Connection(ConnectionRequest::Compact)),
    ),
];

fn backup(request: BackupRequest) -> Request {
    Request::Connection(ConnectionRequest::Backup(request))
}

/// Parses `segment offset length`.
fn range(mut reader: ArgumentReader) -> Result<FileRange, RequestError> {
    let (segment, offset, len) = (reader.integer()?, reader.integer()?, reader.integer()?);
    match (segment.try_into(), offset.try_into(), len.try_into()) {
        (Ok(segment), Ok(offset), Ok(len)) => Ok(FileRange { segment: SegmentId(segment), offset, len }),
        _ => Err(RequestError::NotAnInteger),
    }
}
