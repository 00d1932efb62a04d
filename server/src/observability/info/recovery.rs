//! Recovery progress: `SHOW RECOVERY` and the Recovery section of `INFO`.

use super::Fields;
use skink_engine::command::{Command, Footprint};
use skink_engine::engine::Engine;
use skink_replication::recovery::{HandoffReport, TransferReport};
use skink_replication::recovery::{RecoveryReport, RecoveryState};
use skink_replication::runtime::Statistics;
use std::sync::atomic::Ordering;
use std::time::Duration;

fn ms(duration: Option<Duration>) -> String {
    duration.map(|duration| duration.as_millis().to_string()).unwrap_or_default()
}

/// The rows of `SHOW RECOVERY`, without those about segments.
pub(super) fn rows(report: &RecoveryReport, statistics: &Statistics) -> Fields {
    let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed).to_string();
    let mut rows = vec![
        ("state", report.state.to_string()),
        ("mode", report.mode.to_string()),
        ("since_start_ms", report.since_start.as_millis().to_string()),
        ("first_answer_ms", ms(report.first_answer)),
        ("installation_ms", ms(installation(report))),
        ("last_old_ms", ms(report.last_old)),
        ("up_to_date_ms", ms(report.up_to_date)),
        ("old_batches", report.old_batches.to_string()),
        ("left_batches", report.left_batches.to_string()),
        ("batches_per_second", report.batches_per_second.to_string()),
        ("time_left_ms", ms(report.time_left)),
        ("parked_reads", count(&statistics.parked_reads)),
        ("parked_batches", count(&statistics.parked_batches)),
        ("early_reads", count(&statistics.out_of_order_reads)),
        ("early_commands", count(&statistics.out_of_order_commands)),
        ("new_commands", count(&statistics.new_commands)),
        ("longest_wait_ms", count(&statistics.longest_wait_ms)),
    ];
    rows.extend(handoff(report));
    let transfer =
        |value: fn(TransferReport) -> u64| report.transfer.map(|it| value(it).to_string()).unwrap_or_default();
    rows.extend([
        ("download_from", transfer(|it| it.donor.get().into())),
        ("download_bytes", transfer(|it| it.bytes.0)),
        ("download_total_bytes", transfer(|it| it.bytes.1)),
        ("download_ms", ms(report.transfer.map(|it| it.download))),
    ]);
    rows
}

/// Returns the install time of the transferred checkpoint if there was one, otherwise of the local checkpoint.
fn installation(report: &RecoveryReport) -> Option<Duration> {
    report.transfer.map_or(report.installation, |transfer| transfer.installation)
}

/// Returns the number of installed keys and the total number of keys.
pub(super) fn keys(report: Option<&RecoveryReport>, engine: &Engine) -> (u64, u64) {
    report.and_then(handoff_keys).unwrap_or_else(|| (engine.installed_key_count(), engine.key_count()))
}

/// During a hand-off, returns the number of keys received and an estimate of the total, assuming uniform hashing.
fn handoff_keys(report: &RecoveryReport) -> Option<(u64, u64)> {
    let HandoffReport { keys, segments: (here, all), .. } = report.handoff.filter(|it| !it.is_done)?;
    Some((keys, keys.saturating_mul(all) / here.max(1)))
}

/// Returns the hand-off statistics, which are empty without a hand-off, and the reason for any fallback.
fn handoff(report: &RecoveryReport) -> Fields {
    let text =
        |value: fn(&HandoffReport) -> u64| report.handoff.as_ref().map(|it| value(it).to_string()).unwrap_or_default();
    vec![
        ("handoff_from", text(|it| it.donor.get().into())),
        ("handoff_instance", text(|it| it.instance.get())),
        ("handoff_segments", text(|it| it.segments.0)),
        ("handoff_pulled_keys", text(|it| it.pulled_keys)),
        ("handoff_versions", text(|it| it.versions)),
        ("handoff_bytes", text(|it| it.bytes)),
        ("handoff_helped_bytes", text(|it| it.secondary_bytes)),
        ("handoff_bytes_per_second", report.handoff.map(|_| report.handoff_rate.to_string()).unwrap_or_default()),
        ("fallback", report.fallback.map(|fallback| fallback.to_string()).unwrap_or_default()),
    ]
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
        ("recovery_handoff_segments", report.handoff.map(|it| it.segments.0.to_string()).unwrap_or_default()),
        ("recovery_handoff_bytes", report.handoff.map(|it| it.bytes.to_string()).unwrap_or_default()),
        ("recovery_batches_per_second", report.batches_per_second.to_string()),
        ("recovery_handoff_bytes_per_second", report.handoff_rate.to_string()),
        ("recovery_fallback", report.fallback.map(|fallback| fallback.to_string()).unwrap_or_default()),
        ("recovery_new_commands", statistics.new_commands.load(Ordering::Relaxed).to_string()),
        ("recovery_longest_wait_ms", statistics.longest_wait_ms.load(Ordering::Relaxed).to_string()),
        ("recovery_download_ms", ms(report.transfer.map(|it| it.download))),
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
                secondary_bytes: 0,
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
