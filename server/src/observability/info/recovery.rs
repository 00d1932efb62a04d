//! Recovery progress: `SHOW RECOVERY` and the Recovery section of `INFO`.

use super::Fields;
use crate::statement::show::{RecoveryProgress, to_fields};
use skink_engine::command::{Command, Footprint};
use skink_engine::engine::Engine;
use skink_replication::recovery::{HandoffReport, RecoveryReport, RecoveryState};
use skink_replication::runtime::Statistics;
use std::sync::atomic::Ordering;
use std::time::Duration;

fn ms(duration: Option<Duration>) -> String {
    duration.map(|duration| duration.as_millis().to_string()).unwrap_or_default()
}

/// The rows of `SHOW RECOVERY`, without those about installed keys and segments.
pub(super) fn rows(report: &RecoveryReport, statistics: &Statistics) -> Fields {
    let RecoveryReport { handoff, transfer, .. } = report;
    let whole_ms = |duration: Duration| duration.as_millis() as u64;
    to_fields(&RecoveryProgress {
        state: report.state.to_string(),
        mode: report.mode.to_string(),
        since_start_ms: whole_ms(report.since_start),
        first_answer_ms: report.first_answer.map(whole_ms),
        installation_ms: installation(report).map(whole_ms),
        last_old_ms: report.last_old.map(whole_ms),
        up_to_date_ms: report.up_to_date.map(whole_ms),
        old_batches: report.old_batches,
        left_batches: report.left_batches,
        batches_per_second: report.batches_per_second,
        time_left_ms: report.time_left.map(whole_ms),
        parked_reads: statistics.parked_reads.load(Ordering::Relaxed),
        parked_batches: statistics.parked_batches.load(Ordering::Relaxed),
        early_reads: statistics.out_of_order_reads.load(Ordering::Relaxed),
        early_commands: statistics.out_of_order_commands.load(Ordering::Relaxed),
        new_commands: statistics.new_commands.load(Ordering::Relaxed),
        longest_wait_ms: statistics.longest_wait_ms.load(Ordering::Relaxed),
        handoff_from: handoff.map(|handoff| handoff.donor.get().into()),
        handoff_instance: handoff.map(|handoff| handoff.instance.get()),
        handoff_segments: handoff.map(|handoff| handoff.segments.0),
        handoff_pulled_keys: handoff.map(|handoff| handoff.pulled_keys),
        handoff_versions: handoff.map(|handoff| handoff.versions),
        handoff_bytes: handoff.map(|handoff| handoff.bytes),
        handoff_bytes_per_second: handoff.is_some().then_some(report.handoff_rate),
        fallback: report.fallback.map(|fallback| fallback.to_string()),
        download_from: transfer.map(|transfer| transfer.donor.get().into()),
        download_bytes: transfer.map(|transfer| transfer.bytes.0),
        download_total_bytes: transfer.map(|transfer| transfer.bytes.1),
        download_ms: transfer.map(|transfer| whole_ms(transfer.download)),
    })
}

/// Returns the install time of the transferred checkpoint if there was one, otherwise of the local checkpoint.
fn installation(report: &RecoveryReport) -> Option<Duration> {
    report.transfer.map_or(report.installation, |transfer| transfer.installation)
}

/// Returns the number of installed keys and the total number of keys.
pub(super) fn keys(report: Option<&RecoveryReport>, engine: &Engine) -> (u64, u64) {
    report.and_then(handoff_keys).unwrap_or_else(|| (engine.store().installed_key_count(), engine.store().key_count()))
}

/// During a hand-off, returns the number of keys received and an estimate of the total, assuming uniform hashing.
fn handoff_keys(report: &RecoveryReport) -> Option<(u64, u64)> {
    let HandoffReport { keys, segments: (here, all), .. } = report.handoff.filter(|handoff| !handoff.is_done)?;
    Some((keys, keys.saturating_mul(all) / here.max(1)))
}

/// The fields of `INFO`, with its [`keys`].
pub(super) fn info(report: &RecoveryReport, statistics: &Statistics, (here, all): (u64, u64)) -> Fields {
    vec![
        ("recovery_mode", report.mode.to_string()),
        ("recovery_state", report.state.to_string()),
        ("recovery_old_batches", report.old_batches.to_string()),
        ("recovery_left_batches", report.left_batches.to_string()),
        ("recovery_keys_installed", here.to_string()),
        ("recovery_keys", all.to_string()),
        ("recovery_time_left_ms", ms(report.time_left)),
        ("recovery_handoff_segments", report.handoff.map(|handoff| handoff.segments.0.to_string()).unwrap_or_default()),
        ("recovery_handoff_bytes", report.handoff.map(|handoff| handoff.bytes.to_string()).unwrap_or_default()),
        ("recovery_batches_per_second", report.batches_per_second.to_string()),
        ("recovery_handoff_bytes_per_second", report.handoff_rate.to_string()),
        ("recovery_fallback", report.fallback.map(|fallback| fallback.to_string()).unwrap_or_default()),
        ("recovery_new_commands", statistics.new_commands.load(Ordering::Relaxed).to_string()),
        ("recovery_longest_wait_ms", statistics.longest_wait_ms.load(Ordering::Relaxed).to_string()),
        ("recovery_download_ms", ms(report.transfer.map(|transfer| transfer.download))),
        ("recovery_installation_ms", ms(installation(report))),
        ("recovery_last_old_ms", ms(report.last_old)),
        ("recovery_first_answer_ms", ms(report.first_answer)),
        ("recovery_up_to_date_ms", ms(report.up_to_date)),
    ]
}

/// Describes for `EXPLAIN` what a command waits for during recovery. Returns `None` if the replica is up to date.
pub(super) fn waits_for(report: &RecoveryReport, command: &Command) -> Option<String> {
    let is_of_keys = command.footprint(&mut |_, _| ()) == Footprint::Keys && report.mode.executes_ahead();
    let what = match (report.state, report.handoff.filter(|handoff| !handoff.is_done)) {
        (RecoveryState::UpToDate, _) => return None,
        (RecoveryState::Connecting, _) => "a leader to report the missed commands".to_string(),
        (_, Some(HandoffReport { donor, segments: (here, all), .. })) if !is_of_keys => {
            format!("the whole state from replica {donor}; {here} of {all} segments are here")
        }
        (_, Some(_)) if command.is_blind() => "nothing that was missed, because it overwrites its keys".to_string(),
        (_, Some(HandoffReport { donor, .. })) => format!("its keys from replica {donor}, unless they are here"),
        (_, None) if is_of_keys && command.is_blind() => {
            "old commands that do more with its keys than overwrite them, which are executed first".to_string()
        }
        (_, None) if is_of_keys => "the old commands on its keys, which are executed first".to_string(),
        (_, None) => format!("all {} old batches that are left", report.left_batches),
    };
    Some(format!("this replica is catching up: waits for {what}"))
}

#[cfg(test)]
mod tests {
    use super::{HandoffReport, info, rows, waits_for};
    use skink_engine::command::{Command, DatabaseCommand, Put, PutMode, StringCommand};
    use skink_engine::position::Instance;
    use skink_replication::paxos::ReplicaId;
    use skink_replication::recovery::{RecoveryMode, RecoveryReport, RecoveryState};
    use skink_replication::runtime::Statistics;
    use std::time::Duration;

    fn report() -> RecoveryReport {
        RecoveryReport {
            mode: RecoveryMode::Handoff,
            state: RecoveryState::CatchingUp,
            since_start: Duration::from_millis(120),
            old_batches: 900,
            left_batches: 300,
            batches_per_second: 6000,
            time_left: Some(Duration::from_millis(50)),
            first_answer: Some(Duration::from_micros(12_900)),
            up_to_date: None,
            handoff: Some(HandoffReport {
                donor: ReplicaId::FIRST,
                instance: Instance::ZERO,
                segments: (3, 256),
                keys: 90,
                pulled_keys: 4,
                versions: 70,
                bytes: 9000,
                is_done: false,
            }),
            handoff_rate: 5000,
            ..RecoveryReport::default()
        }
    }

    #[test]
    fn explain_reports_what_command_waits_for() {
        let (read, put) = (
            Command::from(StringCommand::Read { key: "a".into() }),
            Command::from(Put::new(PutMode::Upsert, "a", "1")),
        );
        let replay = RecoveryReport { handoff: None, ..report() };
        for (report, command, expected) in [
            (report(), &read, "its keys from replica 1"),
            (report(), &put, "nothing that was missed"),
            (report(), &Command::from(DatabaseCommand::Flush), "3 of 256 segments"),
            (replay.clone(), &read, "old commands on its keys"),
            (replay.clone(), &put, "more with its keys than overwrite"),
            (RecoveryReport { mode: RecoveryMode::Classic, ..replay }, &read, "all 300 old batches"),
        ] {
            let told = waits_for(&report, command).unwrap();
            assert!(told.contains(expected), "{told}");
        }
        assert_eq!(waits_for(&RecoveryReport { state: RecoveryState::UpToDate, ..report() }, &read), None);
    }

    #[test]
    fn unknown_values_are_empty() {
        let report = report();
        let rows = rows(&report, &Statistics::default());
        let value = |name| rows.iter().find(|(found, _)| *found == name).map(|(_, value)| value.as_str());
        assert_eq!((value("state"), value("mode")), (Some("catching up"), Some("handoff")));
        assert_eq!((value("first_answer_ms"), value("up_to_date_ms")), (Some("12"), Some("")));
        assert_eq!(
            (value("left_batches"), value("time_left_ms"), value("parked_reads")),
            (Some("300"), Some("50"), Some("0"))
        );
        assert_eq!(
            (value("handoff_from"), value("handoff_segments"), value("handoff_versions")),
            (Some("1"), Some("3"), Some("70"))
        );
        assert_eq!((value("handoff_bytes_per_second"), value("fallback")), (Some("5000"), Some("")));
        assert_eq!(super::handoff_keys(&report), Some((90, 7680)));
        let info = info(&report, &Statistics::default(), (90, 7680));
        assert!(info.contains(&("recovery_left_batches", "300".to_string())));
        assert!(info.contains(&("recovery_keys_installed", "90".to_string())));
    }
}
