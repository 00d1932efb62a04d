//! The sections of `INFO`. Each is built only if it is wanted.

use super::{Fields, SKINK_VERSION, cluster, last_save, recovery, replication, restorable};
use crate::context::ServerContext;
use crate::observability::verdict::{self, Verdict};
use crate::observability::{process, vitals};
use crate::redis::{REDIS_VERSION, SubscriptionKind};
use skink_engine::command::WriteKind;
use skink_engine::env::memory::MemoryBudget;
use skink_engine::key::Space;
use skink_replication::repair_log::RepairKind;
use skink_replication::types::alarm::Alarm;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

type Build = fn(&ServerContext) -> Fields;

/// The name of each section, and what builds those of its lines that are plain fields.
pub(super) const SECTIONS: [(&str, Build); 14] = [
    ("Server", process_and_versions),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", persistence),
    ("Stats", statistics),
    ("Replication", role_and_verdict),
    ("CPU", cpu),
    ("Recovery", last_recovery),
    ("Skink", storage),
    ("Commandstats", |_| Vec::new()),
    ("Errorstats", |_| Vec::new()),
    ("Retention", |server| restorable::info(&server.replica)),
    ("Cluster", cluster::info),
    ("Keyspace", keyspace),
];

fn count(counter: &AtomicU64) -> String {
    counter.load(Ordering::Relaxed).to_string()
}

fn path(path: Option<PathBuf>) -> String {
    path.unwrap_or_default().to_string_lossy().replace(['\r', '\n'], " ")
}

fn process_and_versions(server: &ServerContext) -> Fields {
    let engine = server.replica.engine();
    let supervisor = if std::env::var_os("NOTIFY_SOCKET").is_some() { "systemd" } else { "no" };
    vec![
        ("redis_version", REDIS_VERSION.to_string()),
        ("skink_version", SKINK_VERSION.to_string()),
        ("cluster_version", engine.decided_version().to_string()),
        ("max_cluster_version", engine.supported_version().to_string()),
        ("redis_mode", server.mode().to_string()),
        ("os", process::OPERATING_SYSTEM.clone()),
        ("multiplexing_api", "epoll".to_string()),
        ("arch_bits", usize::BITS.to_string()),
        ("process_id", std::process::id().to_string()),
        ("process_supervised", supervisor.to_string()),
        ("run_id", process::RUN_ID.clone()),
        ("executable", path(std::env::current_exe().ok())),
        ("config_file", path(server.config.config_file.clone())),
        ("io_threads_active", u8::from(server.config.effective_io_threads() > 1).to_string()),
        ("server_time_usec", server.replica.cluster_time().as_micros().to_string()),
        ("tcp_port", server.address.port().to_string()),
        ("uptime_in_seconds", server.started.elapsed().as_secs().to_string()),
        ("uptime_in_days", (server.started.elapsed().as_secs() / 86_400).to_string()),
    ]
}

fn clients(server: &ServerContext) -> Fields {
    let largest = |bytes| server.clients.measure(bytes).max().unwrap_or(0).to_string();
    let blocking_keys = server.waiters.lock().key_count();
    vec![
        ("connected_clients", server.admission.counts().open.to_string()),
        ("maxclients", server.admission.limit().to_string()),
        ("client_recent_max_input_buffer", largest(|usage| usage.input_bytes)),
        ("client_recent_max_output_buffer", largest(|usage| usage.output_bytes)),
        ("total_blocking_keys", blocking_keys.to_string()),
        ("blocked_clients", server.clients.blocked_count().to_string()),
        ("tracking_clients", server.clients.tracking_count().to_string()),
    ]
}

/// Formats bytes as Redis does, as in `12.50M`.
fn human(bytes: u64) -> String {
    match bytes.max(1).ilog(1024) as usize {
        0 => format!("{bytes}B"),
        power => format!("{:.2}{}", bytes as f64 / (1_u64 << (10 * power)) as f64, &"BKMGTPE"[power..=power]),
    }
}

fn memory(server: &ServerContext) -> Fields {
    let (engine, system) = (server.replica.engine(), *process::SYSTEM_MEMORY);
    let (own, all) = process::resident_memory();
    let peak = server.samples.lock().record_memory(own);
    let lua = server.lua_memory.load(Ordering::Relaxed);
    let buffers = server.clients.measure(|usage| usage.input_bytes + usage.queued_bytes + usage.output_bytes);
    vec![
        ("used_memory", own.to_string()),
        ("used_memory_human", human(own)),
        ("used_memory_rss", all.to_string()),
        ("used_memory_rss_human", human(all)),
        ("used_memory_peak", peak.to_string()),
        ("used_memory_peak_human", human(peak)),
        ("used_memory_peak_perc", format!("{:.2}%", 100.0 * own as f64 / peak.max(1) as f64)),
        ("used_memory_lua", lua.to_string()),
        ("used_memory_lua_human", human(lua)),
        ("total_system_memory", system.to_string()),
        ("total_system_memory_human", human(system)),
        ("memory_budget", MemoryBudget::of_process().bytes().to_string()),
        ("smallest_member_memory", server.replica.admission().smallest_memory().bytes().to_string()),
        ("mem_clients_normal", buffers.sum::<usize>().to_string()),
        // One record is the index.
        ("number_of_cached_scripts", engine.store().key_count_in(Space::SCRIPTS).saturating_sub(1).to_string()),
        ("maxmemory", "0".to_string()),
        ("maxmemory_human", human(0)),
        ("maxmemory_policy", "noeviction".to_string()),
        ("cache_bytes", server.broker.cache.size().0.to_string()),
        ("cache_limit", server.broker.cache.size().1.to_string()),
    ]
}

fn persistence(server: &ServerContext) -> Fields {
    let (replica, statistics, status) = (&server.replica, server.replica.statistics(), server.replica.status());
    let (verdict, is_loading) = (Verdict::of(server, &status), replication::is_catching_up(&status));
    let has_failed = server.saving.load(Ordering::Relaxed);
    let saved_commands = statistics.commands_at_checkpoint.load(Ordering::Relaxed);
    let changes = statistics.commands.load(Ordering::Relaxed).saturating_sub(saved_commands);
    let has_saved = statistics.checkpoints.load(Ordering::Relaxed) > 0;
    let save_seconds = if has_saved { count(&statistics.last_checkpoint_seconds) } else { "-1".into() };
    vec![
        // A recovering replica serves or queues requests, so clients need not wait for loading to end.
        ("loading", "0".to_string()),
        ("async_loading", u8::from(is_loading).to_string()),
        ("serving", u8::from(verdict::is_serving(server)).to_string()),
        ("ready", u8::from(verdict.is_ready).to_string()),
        ("rdb_bgsave_in_progress", u8::from(Arc::strong_count(&server.saving) > 1).to_string()),
        ("rdb_last_bgsave_status", if has_failed { "err" } else { "ok" }.to_string()),
        ("rdb_last_save_time", last_save(server).to_string()),
        ("rdb_last_bgsave_time_sec", save_seconds),
        ("rdb_changes_since_last_save", changes.to_string()),
        ("rdb_saves", count(&statistics.checkpoints)),
        ("aof_enabled", "1".to_string()),
        ("aof_last_write_status", if replica.is_stalled() { "err" } else { "ok" }.to_string()),
        ("last_checkpoint_instance", replica.last_checkpoint().to_string()),
        ("instance", count(&statistics.instance)),
        ("writes_refused_for_disk_space", u8::from(replica.admit(WriteKind::Add).is_err()).to_string()),
        ("writes_wait_for_disk_space", u8::from(replica.is_stalled()).to_string()),
    ]
}

fn statistics(server: &ServerContext) -> Fields {
    let (store, statistics) = (server.replica.engine().store(), server.replica.statistics());
    let (totals, samples) = (server.counters.since_reset(), *server.samples.lock());
    vec![
        ("total_connections_received", totals.connections.to_string()),
        ("total_commands_processed", totals.requests.to_string()),
        ("total_net_input_bytes", totals.input_bytes.to_string()),
        ("total_net_output_bytes", totals.output_bytes.to_string()),
        ("instantaneous_ops_per_sec", format!("{:.0}", samples.requests.per_second)),
        ("instantaneous_input_kbps", format!("{:.2}", samples.input_bytes.per_second / 1024.0)),
        ("instantaneous_output_kbps", format!("{:.2}", samples.output_bytes.per_second / 1024.0)),
        ("total_error_replies", totals.errors.values().sum::<u64>().to_string()),
        ("keyspace_hits", totals.hits.to_string()),
        ("keyspace_misses", totals.misses.to_string()),
        ("expired_keys", store.expired_count().to_string()),
        ("tracking_total_keys", server.tracker.sizes().0.to_string()),
        ("tracking_total_prefixes", server.tracker.sizes().1.to_string()),
        ("evicted_keys", store.evicted_count().to_string()),
        ("rejected_connections", server.admission.counts().refused.to_string()),
        ("evicted_clients", server.admission.counts().evicted.to_string()),
        ("acl_access_denied_auth", server.access.denials.counts().logins.to_string()),
        ("acl_access_denied_cmd", server.access.denials.counts().commands.to_string()),
        ("acl_access_denied_key", server.access.denials.counts().keys.to_string()),
        ("acl_access_denied_channel", server.access.denials.counts().channels.to_string()),
        ("pubsub_channels", server.broker.name_count(SubscriptionKind::Channel).to_string()),
        ("pubsub_patterns", server.broker.name_count(SubscriptionKind::Pattern).to_string()),
        ("pubsubshard_channels", server.broker.name_count(SubscriptionKind::Shard).to_string()),
        ("write_statements", server.counters.sum(|it| &it.write_statements).to_string()),
        ("aborted_calls", count(&server.aborted_calls)),
        ("deliveries_open", store.key_count_in(Space::DELIVERIES).to_string()),
        ("deliveries_returned", count(&server.redelivery.returned)),
        ("deliveries_dropped", count(&server.redelivery.dropped)),
        ("ordered_commands", count(&statistics.commands)),
        ("ordered_batches", count(&statistics.batches)),
        ("parallel_batches", count(&statistics.parallel_batches)),
        ("leader_changes", count(&statistics.leader_changes)),
        ("log_writes", count(&statistics.cycles)),
        ("flow_control_ms", count(&statistics.flow_control_ms)),
        ("parked_reads", count(&statistics.parked_reads)),
        ("early_reads", count(&statistics.out_of_order_reads)),
        ("parked_batches", count(&statistics.parked_batches)),
        ("early_commands", count(&statistics.out_of_order_commands)),
        ("checkpoints", count(&statistics.checkpoints)),
        ("checkpoint_stall_us", count(&statistics.checkpoint_stall_us)),
    ]
}

fn role_and_verdict(server: &ServerContext) -> Fields {
    let status = server.replica.status();
    [replication::info(&status), replication::verdict(&Verdict::of(server, &status))].concat()
}

fn cpu(_: &ServerContext) -> Fields {
    let cpu = process::cpu_time();
    vec![("used_cpu_sys", format!("{:.6}", cpu.system_seconds)), ("used_cpu_user", format!("{:.6}", cpu.user_seconds))]
}

fn last_recovery(server: &ServerContext) -> Fields {
    let replica = &server.replica;
    let fields = |it| recovery::info(&it, replica.statistics(), recovery::keys(Some(&it), replica.engine()));
    replica.recovery().map(fields).unwrap_or_default()
}

fn storage(server: &ServerContext) -> Fields {
    let (replica, store) = (&server.replica, server.replica.engine().store());
    let (repairs, backup_age) = (replica.repairs(), vitals::last_backup_age_seconds(server));
    let debt = replica.engine().debt().gauges();
    vec![
        ("alarms", replica.alarms().active().iter().map(Alarm::name).collect::<Vec<_>>().join(",")),
        ("repairs", RepairKind::ALL.map(|kind| format!("{kind}={}", repairs.count(kind))).join(",")),
        ("repairs_unfinished", repairs.unfinished().count().to_string()),
        ("last_repair_file", path(repairs.repairs().next_back().map(|repair| repair.file.clone().into()))),
        ("last_backup_age_seconds", backup_age.map_or("-1".into(), |seconds| seconds.to_string())),
        ("log_lines_dropped", count(&server.config.log_lines_dropped)),
        ("segments", store.segment_count().to_string()),
        ("segments_installed", store.installed_count().to_string()),
        ("segments_in_backup", store.backup_backed_count().to_string()),
        ("live_bytes", store.live_bytes().to_string()),
        ("unwritten_bytes", store.unwritten_bytes().to_string()),
        (
            "storage_debt",
            format!("dirty={},dead={},checkpoint={},orphans={}", debt.dirty, debt.dead, debt.checkpoint, debt.orphans),
        ),
    ]
}

/// Returns a field for each database that has keys.
fn keyspace(server: &ServerContext) -> Fields {
    let store = server.replica.engine().store();
    let names = "db0 db1 db2 db3 db4 db5 db6 db7 db8 db9 db10 db11 db12 db13 db14 db15".split(' ');
    let field = |(name, database)| {
        let keys = store.key_count_in(database);
        (keys > 0).then(|| (name, format!("keys={keys},expires={},avg_ttl=0", store.expiring_count_in(database))))
    };
    names.zip(Space::databases()).filter_map(field).collect()
}
