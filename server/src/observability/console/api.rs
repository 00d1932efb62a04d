//! The JSON that the console polls. Tables are those of `SHOW`; except for the queues, their fields are text.

use crate::context::ServerContext;
use crate::discovery::shards::Shards;
use crate::discovery::shards::overview::Overview;
use crate::observability::verdict::Verdict;
use crate::observability::{info, queues, vitals};
use crate::proxy::errors::{command_error_text, report_fault};
use crate::statement::ShowTopic;
use crate::util::blocking::run_blocking;
use serde_json::{Value, json};
use skink_engine::command::{Activity, EndedMove};
use skink_engine::key::Space;
use skink_replication::cluster::status::ClusterStatus;
use skink_replication::repair_log::{INCIDENT_PERIOD, Repair};
use skink_replication::runtime::Replica;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The part of the history that the console shows.
pub(super) const HISTORY: ShowTopic = ShowTopic::History { limit: 500 };

pub(super) fn status(server: &ServerContext) -> Value {
    let (replica, engine) = (&server.replica, server.replica.engine());
    let recovery = info::show(server, ShowTopic::Recovery).into_iter().skip(1);
    let recovery: Value = recovery.filter_map(|row| <[String; 2]>::try_from(row).ok()).map(<(_, _)>::from).collect();
    let (source, percent) = segments(replica);
    let recent = server.trouble.lock().recent();
    let status = replica.status();
    let verdict = Verdict::of(server, &status);
    json!({
        "version": info::SKINK_VERSION,
        "replica": status.own.to_string(),
        "problems": verdict.problems,
        "unsafe_to_stop_reason": verdict.unsafe_to_stop_reason(),
        "uptime_seconds": server.started.elapsed().as_secs(),
        "keys": engine.store().key_count(),
        "live_bytes": engine.store().live_bytes(),
        "last_backup_age_seconds": vitals::last_backup_age_seconds(server),
        "vitals": Value::from_iter(vitals::of_replicas(server).iter().map(|(id, it)| (id.to_string(), json!(it)))),
        "replicas": replicas(&status),
        "alarms": objects(info::show(server, ShowTopic::Alarms)).collect::<Value>(),
        "cluster_version": u16::from(engine.decided_version()),
        "max_cluster_version": u16::from(engine.supported_version()),
        "deliveries_open": engine.store().key_count_in(Space::DELIVERIES),
        "recent": recent,
        "repairs": repairs(replica),
        "recovery": recovery,
        "segments": { "source": source, "percent": percent },
        "sharding": server.shards.as_deref().filter(|shards| shards.name().is_some()).map(sharding),
    })
}

/// Describes all shards, starting with this server's.
fn sharding(shards: &Shards) -> Value {
    let describe = |Overview { name, slots, servers, ownership, progress, is_unreachable }: Overview| {
        let ownership = ownership.as_deref();
        let activity = ownership.map(|it| &it.activity).filter(|it| **it != Activity::Idle);
        let failed_move = ownership.and_then(|it| it.last_move.as_ref()).and_then(|EndedMove { moved, failure }| {
            Some(json!({ "slots": moved.slots, "to": moved.peer, "reason": failure.as_ref()? }))
        });
        json!({
            "name": name,
            "slots": slots,
            "slot_count": slots.len(),
            "servers": Vec::from_iter(servers.iter().map(ToString::to_string)),
            "unreachable": is_unreachable || ownership.is_none(),
            "restored": ownership.is_some_and(|it| it.is_unconfirmed),
            "activity": activity.map(ToString::to_string),
            "progress": progress,
            "failed_move": failed_move,
        })
    };
    let (all, problems) = (Value::from_iter(shards.overview().into_iter().map(describe)), shards.problems());
    json!({ "shards": all, "unassigned": problems.unassigned, "map_error": problems.map })
}

/// Why the queues cannot be shown.
pub(super) struct Unreadable(pub(super) String);

/// Reads this replica's state as it is, like a stale read, so that the page also shows the queues without a quorum.
pub(super) async fn queues(server: &Arc<ServerContext>) -> Result<Value, Unreadable> {
    let (permit, replica) = (Arc::clone(&server.search_slices).acquire_owned().await, Arc::clone(&server.replica));
    if !replica.has_all_segments() || replica.keeps_clients_waiting().is_some() {
        return Err(Unreadable("this replica is recovering or stalled".into()));
    }
    let (sender, pinned) = oneshot::channel();
    replica.pin(skink_engine::engine::Pinning::Everything, move |cut| drop(sender.send(cut)));
    let cut = pinned.await.map_err(|_| Unreadable("this replica is stopping".into()))?;
    cut.ownership().check_confirmed().map_err(|error| Unreadable(command_error_text(&error)))?;
    let server = Arc::clone(server);
    let rows = run_blocking(move || {
        let _permit = permit;
        let rows = queues::rows(&server, &cut, replica.read_time().now_ms.max(cut.time_ms()));
        rows.map(|rows| json!(rows)).map_err(|fault| Unreadable(report_fault(&replica, &fault)))
    });
    rows.await.map_err(|error| Unreadable(error.to_string()))?
}

pub(super) fn history(server: &ServerContext) -> Value {
    objects(info::show(server, HISTORY)).collect()
}

/// Returns the rows of `SHOW REPLICAS`, with the state `unknown` for the peers that this replica cannot judge.
fn replicas(status: &ClusterStatus) -> Value {
    let describe = |(mut row, replica): (Value, _)| {
        if !status.knows_state_of(replica) {
            row["state"] = "unknown".into();
        }
        row
    };
    objects(info::replica_rows(status)).zip(&status.replicas).map(describe).collect()
}

/// Returns an object for each row of a table that begins with the column names.
fn objects(table: Vec<Vec<String>>) -> impl Iterator<Item = Value> {
    let mut rows = table.into_iter();
    let names = rows.next().unwrap_or_default();
    rows.map(move |row| names.iter().cloned().zip(row).collect())
}

/// Returns the repairs that are unfinished or began within the last day, newest first.
fn repairs(replica: &Replica) -> Value {
    let since_ms = replica.cluster_time().saturating_sub(INCIDENT_PERIOD).as_millis();
    let is_shown = |repair: &&Repair| repair.finished_ms.is_none() || u128::from(repair.began_ms) >= since_ms;
    let describe = |Repair { kind, file, finished_ms, .. }: &Repair| {
        let is_finished = finished_ms.is_some();
        json!({ "kind": kind.name(), "file": file, "finished": is_finished })
    };
    replica.repairs().repairs().rev().filter(is_shown).map(describe).collect()
}

/// Returns how segments are arriving, and the percentage of each that has arrived.
fn segments(replica: &Replica) -> (String, Vec<u8>) {
    let (report, engine) = (replica.recovery().unwrap_or_default(), replica.engine());
    match (report.handoff.zip(report.handoff_percent), report.transfer.filter(|it| it.installation.is_none())) {
        (_, Some(transfer)) => {
            let percent = transfer.bytes.0.saturating_mul(100) / transfer.bytes.1.max(1);
            let source = format!("installed; {percent} % of a checkpoint received from replica {}", transfer.donor);
            (source, vec![0; engine.store().segment_count()])
        }
        (Some((handoff, percent)), None) => (format!("received from replica {}", handoff.donor), percent.to_vec()),
        (None, None) => {
            ("installed".into(), engine.store().installed().map(|is_here| 100 * u8::from(is_here)).collect())
        }
    }
}
