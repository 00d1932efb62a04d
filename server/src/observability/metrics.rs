//! Metrics in the Prometheus text format (version 0.0.4).

use crate::context::ServerContext;
use crate::observability::info;
use crate::proxy::metrics::Histogram;
use skink_replication::alarm::Alarm;
use skink_replication::status::{Condition, Role};
use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// A metrics page being written.
#[derive(Default)]
struct Page(String);

impl Page {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Writes a gauge.
    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    /// Writes a counter.
    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.head(name, "histogram", help);
        let mut count = 0;
        for (bound_us, observations) in histogram.buckets() {
            let end = bound_us.map_or_else(|| "+Inf".to_string(), |us| seconds(us).to_string());
            count += observations;
            let _ = writeln!(self.0, "{name}_bucket{{le=\"{end}\"}} {count}");
        }
        let sum = seconds(histogram.sum_us());
        let _ = writeln!(self.0, "{name}_sum {sum}\n{name}_count {count}");
    }
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1e6
}

/// All metrics of a server.
pub(crate) fn text(server: &ServerContext) -> String {
    let mut page = Page::default();
    health(&mut page, server);
    clients(&mut page, server);
    cluster(&mut page, server);
    work(&mut page, server);
    state(&mut page, server);
    page.0
}

fn health(page: &mut Page, server: &ServerContext) {
    page.head("skink_alarm", "gauge", "1 while the alarm is active on this replica.");
    let active = server.replica.alarms().active();
    for alarm in Alarm::ALL {
        let _ = writeln!(page.0, "skink_alarm{{name=\"{alarm}\"}} {}", u8::from(active.contains(alarm)));
    }
    if let Some(not_after) = server.tls.as_ref().and_then(|tls| tls.not_after()) {
        let help = "When the first certificate of the TLS chain expires, in seconds since 1970.";
        page.gauge("skink_certificate_expiry_timestamp_seconds", help, not_after.unix_duration().as_secs());
    }
    let dropped = server.config.log_lines_dropped.load(Ordering::Relaxed);
    page.counter("skink_log_lines_dropped_total", "Log lines dropped because stderr was blocked or closed.", dropped);
}

fn clients(page: &mut Page, server: &ServerContext) {
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let ready = u8::from(info::is_ready(server));
    page.gauge("skink_ready", "1 while this replica serves requests.", ready);
    let connections = server.admission.counts();
    page.gauge("skink_clients", "Open client connections.", connections.open);
    page.gauge("skink_max_clients", "Maximum client connections.", server.config.max_connections);
    page.counter("skink_connections_total", "Client connections accepted.", count(&server.connections_total));
    page.counter("skink_connections_refused_total", "Connections refused at the limit.", connections.refused);
    page.counter(
        "skink_connections_evicted_total",
        "Unauthenticated connections evicted at the limit.",
        connections.evicted,
    );
    let refused = server.access.denials.counts().logins;
    page.counter("skink_wrong_passwords_total", "Wrong passwords that clients sent.", refused);
    page.counter("skink_requests_total", "Client requests received.", count(&server.requests));
    let help = "Client latency of commands that go through the replicated log, excluding refused ones.";
    page.histogram("skink_command_seconds", help, &server.commands.latency);
    let help = "Commands refused, for example for lack of a quorum or of disk space.";
    page.counter("skink_commands_refused_total", help, count(&server.commands.refused));
}

fn cluster(page: &mut Page, server: &ServerContext) {
    let status = server.replica.status();
    page.head("skink_info", "gauge", "The Skink version and the replica ID.");
    let version = info::SKINK_VERSION;
    let _ = writeln!(page.0, "skink_info{{version=\"{version}\",replica=\"{}\"}} 1", status.own);
    let own = status.own();
    let is_up_to_date = own.is_some_and(|own| own.condition == Condition::Serving);
    page.gauge("skink_up_to_date", "1 while this replica is caught up.", u8::from(is_up_to_date));
    let at_work = own.filter(|own| !matches!(own.condition, Condition::Stalled | Condition::Stopped));
    let leads = at_work.is_some_and(|own| matches!(own.role, Role::Leader | Role::Single));
    page.gauge("skink_leader", "1 while this replica is the leader.", u8::from(leads));
    let others: Vec<_> = status.replicas.iter().filter(|other| other.replica != status.own).collect();
    if !others.is_empty() {
        page.head("skink_reaches", "gauge", "1 while this replica is connected to the given peer.");
    }
    for other in others {
        let is_reached = !matches!(other.condition, Condition::Unreachable | Condition::Stopped);
        let _ = writeln!(page.0, "skink_reaches{{replica=\"{}\"}} {}", other.replica, u8::from(is_reached));
    }
    if let Some(own) = own {
        page.gauge("skink_lag_batches", "Batches that are decided and not executed here.", status.lag(own));
        page.gauge("skink_decided_instance", "The last batch that is known to be decided.", own.decided);
        page.gauge("skink_executed_instance", "The last batch that was executed.", own.executed);
        page.gauge("skink_durable_instance", "The last batch in the durable log.", own.durable);
        page.gauge("skink_checkpoint_instance", "The last batch in a durable checkpoint.", own.checkpoint);
    }
}

fn work(page: &mut Page, server: &ServerContext) {
    let statistics = server.replica.statistics();
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    page.counter("skink_commands_total", "Commands executed from the replicated log.", count(&statistics.commands));
    page.counter("skink_batches_total", "Batches executed.", count(&statistics.batches));
    page.counter("skink_log_writes_total", "WAL writes, each with one sync.", count(&statistics.cycles));
    let help = "Time this replica, as leader, throttled writes because a replica lagged in execution.";
    page.counter("skink_flow_control_seconds_total", help, seconds(1000 * count(&statistics.flow_control_ms)));
    page.counter("skink_checkpoints_total", "Checkpoints taken.", count(&statistics.checkpoints));
    let since_1970 = count(&statistics.last_checkpoint_ms) / 1000;
    page.gauge(
        "skink_last_checkpoint_timestamp_seconds",
        "Time of the last checkpoint; 0 before the first.",
        since_1970,
    );
}

fn state(page: &mut Page, server: &ServerContext) {
    let engine = server.replica.engine();
    page.gauge("skink_keys", "Keys, including expired keys not yet removed.", engine.key_count());
    page.gauge("skink_live_bytes", "Bytes of live records.", engine.live_bytes());
    page.gauge(
        "skink_unwritten_bytes",
        "Dirty segment bytes not yet written back; they are durable in the WAL.",
        engine.unwritten_bytes(),
    );
    page.gauge("skink_segments", "Segments.", engine.segment_count());
    page.gauge("skink_segments_installed", "Segments installed since the start.", engine.installed_count());
    page.gauge("skink_segments_in_backup", "Segments that are still read from a backup.", engine.backup_backed_count());
    let refuses = u8::from(server.replica.admit(false).is_err());
    page.gauge("skink_writes_refused_for_disk_space", "1 while writes are refused for lack of disk space.", refuses);
    let waits = u8::from(server.replica.is_stalled());
    page.gauge("skink_writes_wait_for_disk_space", "1 while accepted commands wait for disk space.", waits);
    if let Ok(free) = engine.environment().disk.free_bytes(&server.config.data) {
        page.gauge("skink_disk_free_bytes", "Free space on the data directory's file system.", free);
    }
    let memory = info::resident_memory();
    page.gauge("skink_memory_bytes", "Resident memory, without mapped files.", memory.0);
    page.gauge("process_resident_memory_bytes", "Resident memory size in bytes.", memory.1);
    let started = SystemTime::now() - server.started.elapsed();
    let started = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    page.gauge("process_start_time_seconds", "Start time of the process since unix epoch in seconds.", started);
}

#[cfg(test)]
mod tests {
    use super::{Histogram, Page};
    use std::time::Duration;

    #[test]
    fn histogram_buckets_are_cumulative_and_inclusive() {
        let histogram = Histogram::default();
        histogram.record(Duration::from_micros(100), 3);
        histogram.record(Duration::from_micros(101), 1);
        histogram.record(Duration::from_secs(60), 2);
        let mut page = Page::default();
        page.histogram("h", "Help.", &histogram);
        let lines: Vec<&str> = page.0.lines().collect();
        assert_eq!(lines[..2], ["# HELP h Help.", "# TYPE h histogram"]);
        assert_eq!(
            lines[2..5],
            ["h_bucket{le=\"0.0001\"} 3", "h_bucket{le=\"0.00025\"} 4", "h_bucket{le=\"0.0005\"} 4"]
        );
        assert_eq!(lines[17..], ["h_bucket{le=\"10\"} 4", "h_bucket{le=\"+Inf\"} 6", "h_sum 120.000401", "h_count 6"]);
    }
}
