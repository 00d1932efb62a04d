//! Formats the status as a table, or as machine-readable lines.

use super::shards::Polled;
use super::slots::SlotStatus;
use super::{Snapshot, stop_safety};
use crate::client::shards::or_none;
use crate::client::show::{AlarmRow, ReplicaRow, RestorableRow};
use crate::commands::upgrade;
use crate::terminal::progress;
use crate::terminal::sanitize::sanitize;
use crate::terminal::table::{self, Column};
use skink_engine::key::slot::SlotSet;
use skink_engine::version::{ClusterVersion, UnsupportedVersion};
use std::fmt::Write;

const COLUMNS: [Column; 8] = [
    Column::Right("replica"),
    Column::Left("role"),
    Column::Right("decided"),
    Column::Right("executed"),
    Column::Right("durable"),
    Column::Right("checkpoint"),
    Column::Right("lag"),
    Column::Left("state"),
];

fn cells(row: &ReplicaRow) -> [String; 8] {
    [
        row.replica.to_string(),
        row.role.clone(),
        row.decided.to_string(),
        row.executed.to_string(),
        row.durable.to_string(),
        row.checkpoint.to_string(),
        row.lag.to_string(),
        row.state.clone(),
    ]
}

/// Formats a table of the replicas, followed by addresses, recoveries, alarms, whether one may be stopped, and a
/// summary line.
pub(super) fn table(snapshot: &Snapshot) -> String {
    let mut text = table::table(COLUMNS, snapshot.replicas.iter().map(cells));
    // Only sentinels hand out the advertised addresses.
    if snapshot.replicas.iter().any(|row| row.sentinel.is_some()) {
        for ReplicaRow { replica, address, sentinel, .. } in &snapshot.replicas {
            let Some(address) = address else { continue };
            let sentinel = sentinel.as_ref().map_or("no Sentinel port".into(), |port| format!("Sentinel at {port}"));
            let _ = writeln!(text, "replica {replica}: clients at {address}, {sentinel}");
        }
    }
    for (address, recovery) in &snapshot.recoveries {
        let _ = writeln!(text, "{address} is {}", recovery.progress().join("\n    "));
    }
    for RestorableRow { first_time, last_time, first_revision, last_revision } in &snapshot.restorable {
        let _ =
            writeln!(text, "restorable: {first_time} to {last_time}, revisions {first_revision} to {last_revision}");
    }
    for AlarmRow { replica, alarm, detail, action } in &snapshot.alarms {
        let _ = writeln!(text, "alarm {alarm} on replica {replica}: {detail}\n    to fix it, {action}");
    }
    if snapshot.is_upgrade_pending
        && let Some(version) = snapshot.cluster_version
    {
        let _ = match ClusterVersion::try_from(version) {
            Err(release @ UnsupportedVersion::Older) => {
                writeln!(text, "the server runs {release}; {}", release.advice())
            }
            _ => writeln!(text, "upgrade unfinished at cluster version {version}; {}", upgrade::ADVICE),
        };
    }
    text.extend(snapshot.shard.as_ref().map(SlotStatus::sentences));
    text.push_str(&stop_safety::line(&snapshot.stop_safety));
    let _ = writeln!(text, "{}", summary(snapshot));
    text
}

/// Formats one line of `name=value` fields per replica, recovering server and alarm.
pub(super) fn lines(snapshot: &Snapshot) -> String {
    let mut text = String::new();
    for row in &snapshot.replicas {
        let fields = cells(row).into_iter().zip(COLUMNS).map(|(text, column)| {
            // Spaces separate fields.
            format!("{}={}", column.name(), text.replace(' ', "-"))
        });
        let _ = writeln!(text, "{}", fields.collect::<Vec<String>>().join(" "));
    }
    for (address, recovery) in &snapshot.recoveries {
        let _ = writeln!(text, "recovering={address} {}", recovery.fields());
    }
    for AlarmRow { replica, alarm, .. } in &snapshot.alarms {
        let _ = writeln!(text, "alarm={alarm} replica={replica}");
    }
    if snapshot.is_upgrade_pending
        && let Some(version) = snapshot.cluster_version
    {
        let _ = writeln!(text, "upgrade=pending cluster_version={version}");
    }
    text.extend(snapshot.shard.as_ref().map(SlotStatus::lines));
    text
}

/// Formats a heading and a [`table`](fn@table) for each shard, and a summary line.
pub(super) fn shard_tables(shards: &[&Polled], unassigned: &SlotSet) -> String {
    let mut text = String::new();
    for Polled { name, slots, addresses, snapshot, .. } in shards {
        let slots = or_none(slots);
        let _ = match snapshot {
            Ok(snapshot @ Snapshot { keys, .. }) => {
                let (keys, addresses) = (progress::keys(*keys), addresses.join(","));
                writeln!(text, "shard {name}: slots {slots}, {keys}, at {addresses}\n{}", table(snapshot))
            }
            Err(error) => writeln!(text, "shard {name}: slots {slots}, {}\n", sanitize(error)),
        };
    }
    let healthy = shards.iter().filter(|shard| shard.is_healthy()).count();
    let _ = write!(text, "healthy shards: {healthy} of {}", shards.len());
    if !unassigned.is_empty() {
        let _ = write!(
            text,
            ", but NO SHARD OWNS SLOTS {unassigned}\n    to fix it, restore the shard that had them, or give them an \
             empty owner with `skink slots assign {unassigned} --to NAME`"
        );
    }
    text.push('\n');
    text
}

/// Formats a line for each shard, followed by its [`lines`]. The first field of each is the shard's name.
pub(super) fn shard_lines(shards: &[&Polled], unassigned: &SlotSet) -> String {
    let mut text = String::new();
    for Polled { name, slots, snapshot, .. } in shards {
        let Ok(snapshot) = snapshot else {
            let _ = writeln!(text, "shard={name} slots={slots} reachable=false");
            continue;
        };
        let first = format!("slots={slots} reachable=true keys={}\n", snapshot.keys);
        text.extend((first + &lines(snapshot)).lines().map(|line| format!("shard={name} {line}\n")));
    }
    if !unassigned.is_empty() {
        let _ = writeln!(text, "slots_unassigned={unassigned}");
    }
    text
}

fn summary(snapshot: &Snapshot) -> String {
    let (serving, all) = (snapshot.replicas.iter().filter(|row| row.is_serving()).count(), snapshot.replicas.len());
    let replicas = if all == 1 { "replica" } else { "replicas" };
    let verb = if serving == 1 { "is serving" } else { "are serving" };
    format!("{serving} of {all} {replicas} {verb}, according to {}", snapshot.address)
}

#[cfg(test)]
mod tests {
    use super::{lines, table};
    use crate::client::recovery::tests::recovery;
    use crate::client::show::tests::replica;
    use crate::commands::status::Snapshot;

    fn snapshot() -> Snapshot {
        let mut behind = replica(3, "follower", "catching up", 1200);
        (behind.executed, behind.lag) = (900, 334);
        let replicas = vec![replica(1, "follower", "serving", 1234), replica(2, "leader", "serving", 1234), behind];
        Snapshot {
            address: "127.0.0.1:7379".to_string(),
            replicas,
            alarms: Vec::new(),
            recoveries: Vec::new(),
            restorable: Vec::new(),
            stop_safety: Err("replica 3 is catching up (lag 334)".into()),
            cluster_version: Some(9),
            is_upgrade_pending: false,
            shard: None,
            keys: 0,
        }
    }

    #[test]
    fn table_has_one_row_per_replica() {
        let expected = "\
┌─────────┬──────────┬─────────┬──────────┬─────────┬────────────┬─────┬─────────────┐
│ replica ┆ role     ┆ decided ┆ executed ┆ durable ┆ checkpoint ┆ lag ┆ state       │
╞═════════╪══════════╪═════════╪══════════╪═════════╪════════════╪═════╪═════════════╡
│       1 ┆ follower ┆    1234 ┆     1234 ┆    1234 ┆          0 ┆   0 ┆ serving     │
│       2 ┆ leader   ┆    1234 ┆     1234 ┆    1234 ┆          0 ┆   0 ┆ serving     │
│       3 ┆ follower ┆    1200 ┆      900 ┆    1200 ┆          0 ┆ 334 ┆ catching up │
└─────────┴──────────┴─────────┴──────────┴─────────┴────────────┴─────┴─────────────┘
not safe to stop a replica: replica 3 is catching up (lag 334)
2 of 3 replicas are serving, according to 127.0.0.1:7379
";
        assert_eq!(table(&snapshot()), expected);
        let single = Snapshot { replicas: vec![replica(1, "single", "serving", 0)], ..snapshot() };
        assert!(table(&single).ends_with("\n1 of 1 replica is serving, according to 127.0.0.1:7379\n"));
    }

    #[test]
    fn recovering_replica_shows_progress() {
        let rows = [("state", "catching up"), ("mode", "on-demand"), ("old_batches", "1200"), ("left_batches", "300")];
        let recoveries = vec![("127.0.0.1:7373".to_string(), recovery(&rows).unwrap())];
        let snapshot = Snapshot { recoveries, ..snapshot() };
        let text = table(&snapshot);
        assert!(text.contains("\n127.0.0.1:7373 is catching up via on-demand; 0 requests waiting"), "{text}");
        assert!(text.contains("\n    300 of 1,200 old batches left"), "{text}");
        let text = lines(&snapshot);
        let line = text.lines().last().unwrap();
        assert!(
            line.starts_with("recovering=127.0.0.1:7373 state=catching-up mode=on-demand old_batches=1200 left"),
            "{line}"
        );
    }

    #[test]
    fn line_fields_are_space_separated() {
        let text = lines(&snapshot());
        let last = text.lines().last().unwrap();
        let expected =
            "replica=3 role=follower decided=1200 executed=900 durable=1200 checkpoint=0 lag=334 state=catching-up";
        assert_eq!((text.lines().count(), last), (3, expected));
    }
}
