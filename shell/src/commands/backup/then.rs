//! `skink backup --then`: runs the user's command on a finished backup, and only then tells the servers that it is done.

use super::{BackupError, Taken, from_any, remote};
use skink_tools::terminal::report;
use std::process::Command;

/// Runs `command` in a shell. What it must know is in variables, so no name becomes part of its text.
pub(super) fn run(command: &str, taken: &Taken) -> Result<(), BackupError> {
    let ids = Vec::from_iter(taken.clusters.iter().map(|(_, id)| format!("{id:016x}")));
    let status = Command::new("/bin/sh")
        .args(["-c", command])
        .env("SKINK_BACKUP_PATH", std::path::absolute(&taken.path).map_err(BackupError::NoCommand)?)
        .env("SKINK_BACKUP_PARTS", taken.parts.join(" "))
        .env("SKINK_BACKUP_CLUSTER", ids.join("-"))
        .status()
        .map_err(BackupError::NoCommand)?;
    if !status.success() {
        return Err(BackupError::Command(status));
    }
    for (connector, _) in &taken.clusters {
        if let Err(error) = from_any(connector, |server| remote::confirm(remote::connect(server)?)) {
            let cause = if let BackupError::Refused(text) = error { text } else { error.to_string() };
            report::warn(&format!("the backup is done, but the server did not record it for skink status: {cause}"));
        }
    }
    Ok(())
}
