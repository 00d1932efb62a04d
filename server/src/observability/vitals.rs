//! What an operator asks first: the disk, memory and load of each replica, and the age of the last backup.
//!
//! A backup is taken from one replica. The others copy its time from that replica's reports into their own histories,
//! so that they still know it after a restart, or when that replica is gone.

use super::process;
use crate::activity::reports::Report;
use crate::context::ServerContext;
use crate::history::{Event, Kind};
use crate::statement::show::Vitals;
use skink_engine::env::memory::MemoryBudget;
use skink_replication::cluster::status::{Condition, ReplicaStatus};
use skink_replication::paxos::ReplicaId;
use std::sync::Arc;
use std::time::{Duration, Instant};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Measures this replica and tells its peers, until the event loop ends.
pub(crate) async fn report(server: Arc<ServerContext>) {
    let (mut measured, mut cpu_seconds) = (server.started, 0.0);
    loop {
        let (now, cpu) = (Instant::now(), process::cpu_time());
        let used = cpu.user_seconds + cpu.system_seconds;
        let cpu_percent = 100.0 * (used - cpu_seconds) / (now - measured).max(REPORT_INTERVAL).as_secs_f64();
        (measured, cpu_seconds) = (now, used);
        let (disk_free_bytes, disk_bytes) = process::disk_space(&server.config.data).unzip();
        let vitals = Vitals {
            disk_free_bytes,
            disk_bytes,
            memory_bytes: process::resident_memory().0,
            memory_budget_bytes: MemoryBudget::of_process().bytes(),
            requests_per_second: server.samples.lock().requests.per_second.round() as u64,
            clients: server.admission.counts().open as u64,
            cpu_percent: cpu_percent.round() as u64,
        };
        record_backups_of_peers(&server);
        server.broker.share(&server.replica, Report { vitals, last_backup_ms: last_backup_ms(&server) });
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Returns the vitals of the replicas that are reachable and have reported recently.
pub(super) fn of_replicas(server: &ServerContext) -> Vec<(ReplicaId, Vitals)> {
    let reachable = server.replica.status().replicas.into_iter().filter(|it| it.condition != Condition::Unreachable);
    reachable.filter_map(|it| Some((it.replica, server.broker.reports.of(it.replica)?.vitals))).collect()
}

/// Returns the seconds since the last backup of any replica finished, if one is recorded.
pub(super) fn last_backup_age_seconds(server: &ServerContext) -> Option<u64> {
    let finished = Duration::from_millis(last_backup_ms(server)?);
    Some(server.replica.cluster_time().saturating_sub(finished).as_secs())
}

fn last_backup_ms(server: &ServerContext) -> Option<u64> {
    server.history.latest_time_ms(Kind::BackupFinished).max(server.history.latest_time_ms(Kind::PeerBackup))
}

fn record_backups_of_peers(server: &ServerContext) {
    for ReplicaStatus { replica, .. } in server.replica.status().replicas {
        if let Some(time_ms) = server.broker.reports.of(replica).and_then(|report| report.last_backup_ms)
            && server.history.is_loaded()
            && Some(time_ms) > last_backup_ms(server)
        {
            let detail = format!("finished at another replica, as replica {replica} reports");
            server.history.record(Event::new(Kind::PeerBackup, detail).at_time(time_ms));
        }
    }
}
