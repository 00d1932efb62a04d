//! `skink verify`: checks every checksum of a data directory or a backup.

use crate::config::cli::VerifyArguments;
use crate::terminal::progress::{self, Unit};
use crate::terminal::report;
use skink_engine::backup::archive::Extent;
use skink_engine::backup::repository;
use skink_engine::backup::verify::{VerifyReport, verify_with_progress};
use skink_engine::command::ShardState;
use skink_engine::env::Environment;
use skink_engine::error::Fault;
use skink_engine::key::slot::SlotSet;
use skink_replication::restore::{History, format_range};
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use thiserror::Error;

/// An error that prevented verification.
#[derive(Debug, Error)]
#[error("cannot verify {folder}")]
pub struct VerifyError {
    folder: String,
    source: Fault,
}

/// Verifies the directory, and prints a summary on stdout and any corruption on stderr.
///
/// # Errors
/// Fails if the path is unreadable, or is neither a data directory nor a backup.
pub fn run(arguments: &VerifyArguments) -> Result<ExitCode, VerifyError> {
    let started = Instant::now();
    let environment = Environment::real();
    let failed = |source| VerifyError { folder: arguments.folder.display().to_string(), source };
    let selected = repository::select(&environment, &arguments.folder).map_err(failed)?;
    let bar = progress::bar("verifying", Unit::Bytes, Some(0));
    let found = verify_with_progress(&environment, selected.folder(), &progress::follow(&bar)).map_err(failed)?;
    drop(bar);
    // In a repository, the ranges are those of all backups together, as a restore sees them.
    let mut ranges = Vec::new();
    if let Ok(mut history) = History::read(&environment, &arguments.folder) {
        history.exclude(&environment, &found.damage);
        ranges.extend(history.ranges().into_iter().filter(|range| !range.is_blank()));
    }
    let written = crate::terminal::report::output(&summary(selected.folder(), &found, &ranges, started.elapsed()));
    if found.is_clean() {
        return Ok(written);
    }
    for fault in &found.damage {
        report::print(fault);
    }
    if found.damage.iter().any(Fault::is_salvageable) {
        let folder = selected.folder().display();
        report::warn(&format!(
            "if no other replica or backup has this data, salvage what is intact with \
             `skink restore {folder} --data NEW --accept-data-loss`"
        ));
    }
    Ok(ExitCode::FAILURE)
}

fn summary(folder: &Path, found: &VerifyReport, ranges: &[Extent], elapsed: Duration) -> String {
    let checkpoints: Vec<String> = found.checkpoints.iter().map(ToString::to_string).collect();
    let checkpoints = if checkpoints.is_empty() { "none".to_string() } else { checkpoints.join(", ") };
    let mut lines = vec![
        ("checkpoints, by instance", checkpoints),
        ("keys in the newest checkpoint", found.keys.to_string()),
        ("segment files", format!("{} ({})", found.segment_files, bytes(found.segment_bytes))),
        ("WAL frames", found.log_frames.to_string()),
    ];
    lines.extend(shard_lines(found.slots, found.shard_state));
    if found.archived_batches > 0 {
        lines.push(("archived batches", found.archived_batches.to_string()));
    }
    lines.extend(ranges.iter().map(|range| ("restorable", format_range(range))));
    if found.torn > 0 {
        lines.push(("torn last write", format!("{}, never acknowledged; harmless", bytes(found.torn))));
    }
    if found.backup_backed_files > 0 {
        lines.push(("segments still in the backup", format!("{}; keep the backup", found.backup_backed_files)));
    }
    if found.incoming > 0 {
        lines.push(("checkpoint being received", format!("{}, not in use; harmless", bytes(found.incoming))));
    }
    let result = match found.damage.len() {
        0 => "clean: all checksums verified".to_string(),
        1 => "DAMAGED in 1 place".to_string(),
        places => format!("DAMAGED in {places} places"),
    };
    lines.push(("result", result));
    let mut text = format!("verified {} in {:.1} s\n", folder.display(), elapsed.as_secs_f64());
    for (name, value) in lines {
        // Writing to a string does not fail.
        let _ = writeln!(text, "  {name:<30} {value}");
    }
    text
}

/// Returns the lines of a report on a checkpoint's slots and shard state. There are none unless it is a shard's, or was
/// taken during a split.
pub fn shard_lines(slots: Option<SlotSet>, state: ShardState) -> Vec<(&'static str, String)> {
    let mut lines = Vec::from_iter(slots.map(|slots| ("slots", slots.to_string())));
    if slots.is_some() || state != ShardState::Active {
        lines.push(("shard state", state.to_string()));
    }
    lines
}

/// Formats a byte count in the largest binary unit that fits.
pub fn bytes(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / f64::from(1_u32 << shift)),
        None => format!("{bytes} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::{bytes, run, summary};
    use crate::config::cli::VerifyArguments;
    use skink_engine::backup::verify::VerifyReport;
    use skink_engine::error::Fault;
    use std::path::Path;
    use std::time::Duration;

    #[test]
    fn summary_lists_what_was_checked() {
        let clean = VerifyReport {
            segment_files: 2,
            segment_bytes: 3 << 20,
            keys: 7,
            log_frames: 5,
            ..VerifyReport::default()
        };
        let text = summary(Path::new("d"), &clean, &[], Duration::from_millis(1500));
        assert!(text.starts_with("verified d in 1.5 s\n"), "{text}");
        assert!(text.contains("2 (3.0 MiB)") && text.contains("clean") && !text.contains("torn"), "{text}");
        let fault = Fault::corrupt(Path::new("f"), 8, "the checksum is wrong");
        let damaged = VerifyReport {
            torn: 9,
            backup_backed_files: 3,
            incoming: 2048,
            damage: vec![fault],
            ..VerifyReport::default()
        };
        let text = summary(Path::new("d"), &damaged, &[], Duration::ZERO);
        assert!(text.contains("DAMAGED in 1 place") && text.contains("9 bytes, never acknowledged"), "{text}");
        assert!(text.contains("2.0 KiB, not in use") && text.contains("3; keep the backup"), "{text}");
    }

    #[test]
    fn non_data_directory_is_error() {
        let folder = tempfile::tempdir().unwrap();
        assert!(run(&VerifyArguments { folder: folder.path().to_path_buf() }).is_err());
    }

    #[test]
    fn bytes_have_units() {
        assert_eq!([bytes(12), bytes(1536), bytes(5 << 30)], ["12 bytes", "1.5 KiB", "5.0 GiB"]);
    }
}
