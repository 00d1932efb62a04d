//! The error replies for requests that the replica refuses or fails.

use skink_engine::command::CommandError;
use skink_engine::error::Fault;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::runtime::Replica;
use thiserror::Error;

/// Why a step of a request has failed. It is displayed as the error reply.
#[derive(Debug, Error)]
pub(crate) enum StepError {
    #[error("{}", command_error_text(.0))]
    Command(#[from] CommandError),
    #[error("{}", write_error_text(.0))]
    Write(#[from] WriteError),
    /// A read has failed. Holds the result of [`report_fault`].
    #[error("{0}")]
    Read(String),
}

impl From<Refusal> for StepError {
    fn from(refusal: Refusal) -> StepError {
        StepError::Write(refusal.into())
    }
}

/// The error reply for a command that has failed.
pub(crate) fn command_error_text(error: &CommandError) -> String {
    format!("{} {error}", error.code())
}

/// Reports a failed read to the replica or the log, and returns the error reply. The file and offset in it help the
/// administrator and reveal nothing secret.
pub(crate) fn report_fault(replica: &Replica, fault: &Fault) -> String {
    report_condition(replica, fault).unwrap_or_else(|| format!("ERR {fault}"))
}

/// Like [`report_fault`], but returns a reply only for the conditions that have an error code of their own.
pub(crate) fn report_condition(replica: &Replica, fault: &Fault) -> Option<String> {
    match fault {
        Fault::Full { .. } => Some(format!("DISKFULL {fault}")),
        Fault::Missing(_) => Some(format!("TRYAGAIN {fault}; use another replica, or try again later")),
        Fault::Corrupt { .. } => {
            replica.on_corruption(fault);
            Some(match replica.status().replicas.len() > 1 {
                true => {
                    format!("TRYAGAIN {fault}; this replica fetches the segment from a peer: use another, or try again")
                }
                false => {
                    format!("DAMAGED {fault}; restore a backup, or salvage with `skink restore --accept-data-loss`")
                }
            })
        }
        _ => {
            tracing::error!(%fault, "a read failed");
            None
        }
    }
}

/// The error reply for a request that was not executed. Client libraries retry some of these codes by themselves.
pub(crate) fn refusal_text(refusal: &Refusal) -> String {
    let code = match refusal {
        Refusal::DiskFull(_) => "DISKFULL",
        Refusal::NoMajority(_) => "CLUSTERDOWN",
        Refusal::Unavailable(_) | Refusal::ShuttingDown => "TRYAGAIN",
        Refusal::Rejected(_) | Refusal::ScriptAborted { .. } | Refusal::Killed(_) => "ERR",
    };
    format!("{code} {refusal}")
}

/// The error reply for a write. Its first word is `UNCERTAIN` if the write may take effect, and only then.
pub(crate) fn write_error_text(error: &WriteError) -> String {
    match error {
        WriteError::Refused(refusal) => refusal_text(refusal),
        WriteError::Uncertain(_) => format!("UNCERTAIN {error}"),
    }
}
