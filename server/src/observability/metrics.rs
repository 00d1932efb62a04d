//! Prometheus metrics. The values live with their owners, and a collector reads them on each scrape.

use crate::context::ServerContext;
use crate::history::Kind;
use crate::observability::{info, process, verdict};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeMetric, NoLabelSet, prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use skink_engine::command::WriteKind;
use skink_engine::key::Space;
use skink_replication::cluster::status::{Condition, Role};
use skink_replication::repair_log::RepairKind;
use skink_replication::types::alarm::Alarm;
use skink_replication::types::metrics::Histogram;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns all metrics of a server in the Prometheus text format (version 0.0.4), which every scraper reads.
///
/// # Errors
/// A value is out of the format's range.
pub(crate) fn text(server: &Arc<ServerContext>) -> Result<String, fmt::Error> {
    let (mut registry, mut text) = (Registry::default(), String::new());
    registry.register_collector(Box::new(ServerCollector(Arc::clone(server))));
    prometheus_text::encode(&mut text, &registry).map(|()| text)
}

struct ServerCollector(Arc<ServerContext>);

impl fmt::Debug for ServerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerCollector")
    }
}

impl Collector for ServerCollector {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let mut page = Page(encoder);
        [health, repairs, clients, requests, deliveries, cluster, shards, work, state, resources]
            .iter()
            .try_for_each(|part| part(&mut page, &self.0))
    }
}

/// The metrics of one scrape. The encoder appends `_total` to the names of counters.
struct Page<'a>(DescriptorEncoder<'a>);

impl Page<'_> {
    fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
    }

    fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) -> fmt::Result {
        ConstCounter::new(value).encode(self.0.encode_descriptor(name, help, None, MetricType::Counter)?)
    }

    /// Adds a gauge or counter with one sample for each value of `label`.
    fn family(
        &mut self,
        (name, kind, label): (&str, MetricType, &str),
        help: &str,
        samples: impl IntoIterator<Item = (impl ToString, u64)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, kind)?;
        samples.into_iter().try_for_each(|(text, value)| {
            let labels = [(label, text.to_string())];
            let mut sample = family.encode_family(&labels)?;
            match kind {
                MetricType::Counter => ConstCounter::new(value).encode(sample),
                _ => sample.encode_gauge(&value),
            }
        })
    }

    fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) -> fmt::Result {
        let (sum, buckets) = (histogram.sum().as_secs_f64(), histogram.buckets());
        let count = buckets.iter().map(|(_, count)| count).sum();
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }
}

fn health(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let active = server.replica.alarms().active();
    let alarms = Alarm::ALL.map(|alarm| (alarm, u64::from(active.contains(alarm))));
    page.family(("skink_alarm", MetricType::Gauge, "name"), "1 while the alarm is active on this replica.", alarms)?;
    if let Some((not_after, _)) = server.certificate_expiry() {
        let help = "When the first certificate for clients or peers expires, in seconds since 1970.";
        page.gauge("skink_certificate_expiry_timestamp_seconds", help, not_after.unix_duration().as_secs())?;
    }
    let help = "When the last backup from this replica finished, in seconds since 1970; 0 before the first.";
    let finished_ms = server.history.latest_time_ms(Kind::BackupFinished).unwrap_or(0);
    page.gauge("skink_last_backup_timestamp_seconds", help, finished_ms / 1000)?;
    let dropped = server.config.log_lines_dropped.load(Ordering::Relaxed);
    page.counter("skink_log_lines_dropped", "Log lines dropped because stderr was blocked or closed.", dropped)
}

fn repairs(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let log = server.replica.repairs();
    let help = "Repairs of corrupt files that this replica has begun, by what they replace. Survives restarts.";
    let counts = RepairKind::ALL.map(|kind| (kind, log.count(kind)));
    page.family(("skink_repairs", MetricType::Counter, "kind"), help, counts)?;
    let help = "When the last repair began, in seconds since 1970, with the corrupt file; 0 before the first.";
    let last = log.repairs().next_back().map_or(("", 0), |repair| (&repair.file, repair.began_ms / 1000));
    // The encoder does not escape labels.
    let file = last.0.replace(|c: char| !c.is_ascii_graphic() || "\"\\".contains(c), "_");
    page.family(("skink_last_repair_timestamp_seconds", MetricType::Gauge, "file"), help, [(file, last.1)])
}

fn shards(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let Some(problems) = server.shards.as_ref().map(|shards| shards.problems()) else { return Ok(()) };
    let help = "1 while the shard map cannot be reloaded.";
    page.gauge("skink_shard_map_stale", help, u32::from(problems.map.is_some()))?;
    page.gauge("skink_slots_unassigned", "Hash slots that no shard owns.", problems.unassigned.len() as u32)?;
    let polls = problems.polls.iter().map(|(name, error)| (name, u64::from(error.is_some())));
    page.family(("skink_shard_unreachable", MetricType::Gauge, "shard"), "1 while polling this shard fails.", polls)
}

fn clients(page: &mut Page, server: &ServerContext) -> fmt::Result {
    page.gauge("skink_serving", "1 while this replica answers clients.", u32::from(verdict::is_serving(server)))?;
    let help = "1 while this replica votes, has caught up since it started, and has saved all state that it received.";
    page.gauge("skink_ready", help, u32::from(verdict::is_ready(server)))?;
    let connections = server.admission.counts();
    page.gauge("skink_clients", "Open client connections.", connections.open)?;
    page.gauge("skink_max_clients", "Maximum client connections.", server.admission.limit())?;
    page.counter("skink_connections", "Client connections accepted.", server.counters.sum(|it| &it.connections))?;
    page.counter("skink_connections_refused", "Connections refused at the limit.", connections.refused)?;
    page.counter(
        "skink_connections_evicted",
        "Unauthenticated connections evicted at the limit.",
        connections.evicted,
    )?;
    let refused = server.access.denials.counts().logins;
    page.counter("skink_wrong_passwords", "Wrong passwords that clients sent.", refused)
}

fn requests(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let (counters, totals) = (&server.counters, server.counters.since_start());
    page.counter("skink_requests", "Client requests received.", totals.requests)?;
    let calls = totals.commands.iter().map(|(name, totals)| (name, totals.calls));
    page.family(("skink_calls", MetricType::Counter, "command"), "Requests answered, by command.", calls)?;
    let errors = totals.errors.iter().map(|(code, count)| (code, *count));
    page.family(("skink_error_replies", MetricType::Counter, "code"), "Error replies, by code.", errors)?;
    let help = "Time from dispatch to reply of requests that only read keys, including local reads.";
    page.histogram("skink_read_seconds", help, &counters.merged(|it| &it.reads))?;
    let help = "Time from dispatch to reply of requests that write keys, including failed ones.";
    page.histogram("skink_write_seconds", help, &counters.merged(|it| &it.writes))?;
    let help = "Client latency of commands that go through the replicated log, excluding refused ones.";
    page.histogram("skink_command_seconds", help, &counters.merged(|it| &it.logged))?;
    let help = "Commands refused, for example for lack of a quorum or of disk space.";
    page.counter("skink_commands_refused", help, counters.sum(|it| &it.refused))?;
    let help = "Scripts and large requests of this replica's clients that exceeded a limit or were killed.";
    page.counter("skink_calls_aborted", help, server.aborted_calls.load(Ordering::Relaxed))?;
    page.counter("skink_keyspace_hits", "Lookups of keys that exist.", totals.hits)?;
    page.counter("skink_keyspace_misses", "Lookups of keys that do not exist.", totals.misses)?;
    page.counter("skink_received_bytes", "Bytes of requests received from clients.", totals.input_bytes)?;
    page.counter("skink_sent_bytes", "Bytes of replies sent to clients.", totals.output_bytes)
}

fn cluster(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let status = server.replica.status();
    let labels = [("version", info::SKINK_VERSION.to_string()), ("replica", status.own.to_string())];
    page.0
        .encode_descriptor("skink", "The Skink version and the replica ID.", None, MetricType::Info)?
        .encode_info(&labels)?;
    let version = server.replica.engine().decided_version();
    page.gauge("skink_cluster_version", "The cluster version.", u32::from(u16::from(version)))?;
    let help = "1 while this replica supports a higher cluster version than the cluster has.";
    page.gauge("skink_upgrade_pending", help, u32::from(!server.replica.engine().is_finalized()))?;
    let own = status.own();
    let is_up_to_date = own.is_some_and(|own| own.condition == Condition::Serving);
    page.gauge("skink_up_to_date", "1 while this replica is caught up.", u32::from(is_up_to_date))?;
    let at_work = own.filter(|own| !matches!(own.condition, Condition::Stalled | Condition::Stopped));
    let leads = at_work.is_some_and(|own| matches!(own.role, Role::Leader | Role::Single));
    page.gauge("skink_leader", "1 while this replica is the leader.", u32::from(leads))?;
    let changes = server.replica.statistics().leader_changes.load(Ordering::Relaxed);
    page.counter("skink_leader_changes", "Newly elected leaders that this replica has learned of.", changes)?;
    let peers =
        status.replicas.iter().filter(|peer| peer.replica != status.own).map(|peer| {
            (peer.replica, u64::from(!matches!(peer.condition, Condition::Unreachable | Condition::Stopped)))
        });
    let help = "1 while this replica is connected to the given peer.";
    page.family(("skink_reaches", MetricType::Gauge, "replica"), help, peers)?;
    if let Some(own) = own {
        page.gauge("skink_lag_batches", "Batches that are decided and not executed here.", status.lag(own))?;
        page.gauge("skink_decided_instance", "The last batch that is known to be decided.", own.decided.get())?;
        page.gauge("skink_executed_instance", "The last batch that was executed.", own.executed.get())?;
        page.gauge("skink_durable_instance", "The last batch in the durable log.", own.durable.get())?;
        page.gauge("skink_checkpoint_instance", "The last batch in a durable checkpoint.", own.checkpoint.get())?;
    }
    Ok(())
}

fn work(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let statistics = server.replica.statistics();
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    page.counter("skink_commands", "Commands executed from the replicated log.", count(&statistics.commands))?;
    page.counter("skink_batches", "Batches executed.", count(&statistics.batches))?;
    page.counter("skink_log_writes", "WAL writes, each with one sync.", count(&statistics.cycles))?;
    page.histogram("skink_wal_sync_seconds", "Duration of WAL writes, each with its sync.", &statistics.wal_syncs)?;
    let help = "Time this replica, as leader, throttled writes because a replica lagged in execution.";
    page.counter("skink_flow_control_seconds", help, count(&statistics.flow_control_ms) as f64 / 1000.0)?;
    page.counter("skink_checkpoints", "Checkpoints taken.", count(&statistics.checkpoints))?;
    let since_1970 = count(&statistics.last_checkpoint_ms) / 1000;
    page.gauge(
        "skink_last_checkpoint_timestamp_seconds",
        "Time of the last checkpoint; 0 before the first.",
        since_1970,
    )
}

fn deliveries(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let open = server.replica.engine().store().key_count_in(Space::DELIVERIES);
    page.gauge("skink_deliveries_open", "Popped jobs in the cluster whose delivery is not confirmed yet.", open)?;
    let help = "Unconfirmed jobs that this replica, as the leader, has returned to their queues.";
    page.counter("skink_deliveries_returned", help, server.redelivery.returned.load(Ordering::Relaxed))?;
    let help = "Unconfirmed jobs that this replica, as the leader, has dropped because their key was no longer a list.";
    page.counter("skink_deliveries_dropped", help, server.redelivery.dropped.load(Ordering::Relaxed))
}

fn state(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let engine = server.replica.engine();
    let store = engine.store();
    page.gauge("skink_keys", "Keys, including expired keys not yet removed.", store.key_count())?;
    page.counter("skink_expired_keys", "Expired keys removed.", store.expired_count())?;
    page.counter("skink_evicted_keys", "Keys evicted from the cache.", store.evicted_count())?;
    let (cache_bytes, cache_limit) = server.broker.cache.size();
    page.gauge("skink_cache_bytes", "Estimated bytes of the keys that may be evicted.", cache_bytes)?;
    page.gauge("skink_cache_limit_bytes", "The limit on those bytes, or 0 without a cache.", cache_limit)?;
    page.gauge("skink_live_bytes", "Bytes of live records.", store.live_bytes())?;
    page.gauge(
        "skink_unwritten_bytes",
        "Dirty segment bytes not yet written back; they are durable in the WAL.",
        store.unwritten_bytes(),
    )?;
    let help = "How far background work is behind; writes are throttled above 1.";
    page.gauge("skink_storage_debt_ratio", help, f64::from(engine.debt().gauges().debt()) / 100.0)?;
    page.gauge("skink_segments", "Segments.", store.segment_count())?;
    page.gauge("skink_segments_installed", "Segments installed since the start.", store.installed_count())?;
    page.gauge("skink_segments_in_backup", "Segments that are still read from a backup.", store.backup_backed_count())?;
    let refuses = u32::from(server.replica.admit(WriteKind::Add).is_err());
    page.gauge("skink_writes_refused_for_disk_space", "1 while writes are refused for lack of disk space.", refuses)?;
    let waits = u32::from(server.replica.is_stalled());
    page.gauge("skink_writes_wait_for_disk_space", "1 while accepted commands wait for disk space.", waits)?;
    if let Ok(free) = engine.environment().disk.free_bytes(&server.config.data) {
        page.gauge("skink_disk_free_bytes", "Free space on the data directory's file system.", free)?;
    }
    Ok(())
}

fn resources(page: &mut Page, server: &ServerContext) -> fmt::Result {
    let cpu = process::cpu_time();
    page.counter("process_cpu_seconds", "User and system CPU time.", cpu.user_seconds + cpu.system_seconds)?;
    page.gauge("process_open_fds", "Open file descriptors.", process::open_descriptors())?;
    if let Some(limit) = process::max_descriptors() {
        page.gauge("process_max_fds", "The limit on open file descriptors.", limit)?;
    }
    let memory = process::resident_memory();
    page.gauge("skink_memory_bytes", "Resident memory, without mapped files.", memory.0)?;
    page.gauge("process_resident_memory_bytes", "Resident memory size in bytes.", memory.1)?;
    let started = SystemTime::now() - server.started.elapsed();
    let started = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    page.gauge("process_start_time_seconds", "Start time of the process since unix epoch in seconds.", started)
}
