//! What a server tells those who watch over it, in the text format of Prometheus (version 0.0.4).

use crate::information;
use crate::io_thread::ServerContext;
use skink_replication::alarm::Alarm;
use skink_replication::status::{Condition, Role};
use std::fmt::{Display, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Upper ends of the histogram's buckets, in microseconds.
const BUCKETS: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// How long something took, each time.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    /// How often it took no longer than that, and longer than the bucket before; the last one has no end.
    buckets: [AtomicU64; BUCKETS.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    /// Notes that it took so long, `count` times.
    pub(crate) fn note(&self, duration: Duration, count: u64) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        if let Some(bucket) = self.buckets.get(BUCKETS.partition_point(|end| *end < us)) {
            bucket.fetch_add(count, Ordering::Relaxed);
        }
        self.sum_us.fetch_add(us.saturating_mul(count), Ordering::Relaxed);
    }
}

/// The text as far as it is written.
#[derive(Default)]
struct Page(String);

impl Page {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// A number that goes up and down.
    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    /// A number that only grows.
    fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.head(name, "histogram", help);
        let mut count = 0;
        let ends = BUCKETS.iter().map(|us| seconds(*us).to_string()).chain(["+Inf".to_string()]);
        for (end, bucket) in ends.zip(&histogram.buckets) {
            count += bucket.load(Ordering::Relaxed);
            let _ = writeln!(self.0, "{name}_bucket{{le=\"{end}\"}} {count}");
        }
        let sum = seconds(histogram.sum_us.load(Ordering::Relaxed));
        let _ = writeln!(self.0, "{name}_sum {sum}\n{name}_count {count}");
    }
}

/// What became of commands that go through the order.
#[derive(Debug, Default)]
pub(crate) struct Commands {
    /// How long clients waited for those that were executed.
    pub(crate) times: Histogram,
    refused: AtomicU64,
}

impl Commands {
    /// So many were answered with an error of the server; some of them may be executed all the same.
    pub(crate) fn refuse(&self, count: usize) {
        self.refused.fetch_add(count as u64, Ordering::Relaxed);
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
    if let Some(not_after) = server.encryption.as_ref().and_then(|encryption| encryption.not_after()) {
        let help = "When the first certificate of the TLS chain expires, in seconds since 1970.";
        page.gauge("skink_certificate_expiry_timestamp_seconds", help, not_after.unix_duration().as_secs());
    }
    let dropped = server.config.log_lines_dropped.load(Ordering::Relaxed);
    page.counter("skink_log_lines_dropped_total", "Log lines dropped because stderr was blocked or closed.", dropped);
}

fn clients(page: &mut Page, server: &ServerContext) {
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let ready = u8::from(information::is_ready(server));
    page.gauge("skink_ready", "1 while requests are taken and answered here.", ready);
    let connections = server.admission.counts();
    page.gauge("skink_clients", "Connections of clients.", connections.open);
    page.gauge("skink_max_clients", "Most connections of clients.", server.config.max_connections);
    page.counter("skink_connections_total", "Connections of clients, ever.", count(&server.connections_total));
    page.counter("skink_connections_refused_total", "Connections for which there was no room.", connections.refused);
    page.counter(
        "skink_connections_evicted_total",
        "Unauthenticated connections closed to make room.",
        connections.evicted,
    );
    let refused = server.passwords.as_ref().map_or(0, |passwords| passwords.refused());
    page.counter("skink_wrong_passwords_total", "Wrong passwords that clients sent.", refused);
    page.counter("skink_requests_total", "Requests of clients.", count(&server.requests));
    let help = "How long clients waited for commands that go through the order, those that were refused left out.";
    page.histogram("skink_command_seconds", help, &server.commands.times);
    let help = "Commands that the server refused, as without a majority or room on the disk.";
    page.counter("skink_commands_refused_total", help, count(&server.commands.refused));
}

fn cluster(page: &mut Page, server: &ServerContext) {
    let status = server.replica.status();
    page.head("skink_info", "gauge", "The program's version, and which replica this is.");
    let version = information::SKINK_VERSION;
    let _ = writeln!(page.0, "skink_info{{version=\"{version}\",replica=\"{}\"}} 1", status.own);
    let own = status.own();
    let is_up_to_date = own.is_some_and(|own| own.condition == Condition::Serving);
    page.gauge("skink_up_to_date", "1 while nothing is left of what this replica missed.", u8::from(is_up_to_date));
    let at_work = own.filter(|own| !matches!(own.condition, Condition::Stalled | Condition::Stopped));
    let leads = at_work.is_some_and(|own| matches!(own.role, Role::Leader | Role::Single));
    page.gauge("skink_leader", "1 at the replica that leads.", u8::from(leads));
    let others: Vec<_> = status.replicas.iter().filter(|other| other.replica != status.own).collect();
    if !others.is_empty() {
        page.head("skink_reaches", "gauge", "Whether this replica has a connection with another one.");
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
    page.counter("skink_commands_total", "Commands executed in the order.", count(&statistics.commands));
    page.counter("skink_batches_total", "Batches executed.", count(&statistics.batches));
    page.counter("skink_log_writes_total", "Writes to the log, a sync each.", count(&statistics.cycles));
    let help = "Time for which this replica led and held writes back, as one had too much to execute.";
    page.counter("skink_flow_control_seconds_total", help, seconds(1000 * count(&statistics.flow_control_ms)));
    page.counter("skink_checkpoints_total", "Checkpoints taken.", count(&statistics.checkpoints));
    let since_1970 = count(&statistics.last_checkpoint_ms) / 1000;
    page.gauge(
        "skink_last_checkpoint_timestamp_seconds",
        "When the last one was taken; 0 before the first.",
        since_1970,
    );
}

fn state(page: &mut Page, server: &ServerContext) {
    let engine = server.replica.engine();
    page.gauge("skink_keys", "Keys, with those that have expired and were not removed yet.", engine.key_count());
    page.gauge("skink_live_bytes", "Bytes of records of keys that exist.", engine.live_bytes());
    page.gauge(
        "skink_unwritten_bytes",
        "Bytes of segments that are not written back yet; the log has them.",
        engine.unwritten_bytes(),
    );
    page.gauge("skink_segments", "Segments.", engine.segment_count());
    page.gauge("skink_segments_installed", "Segments that were read since the start.", engine.installed_count());
    page.gauge("skink_segments_in_backup", "Segments that are still read from a backup.", engine.lent_count());
    let refuses = u8::from(server.replica.admit(false).is_err());
    page.gauge(
        "skink_writes_refused_for_disk_space",
        "1 while writes are refused for want of room on the disk.",
        refuses,
    );
    let waits = u8::from(server.replica.is_stalled());
    page.gauge("skink_writes_wait_for_disk_space", "1 while accepted commands wait for room on the disk.", waits);
    if let Ok(free) = engine.environment().disk.free_bytes(&server.config.data) {
        page.gauge("skink_disk_free_bytes", "Free space where the data directory is.", free);
    }
    let memory = information::resident_memory();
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
    fn a_histogram_counts_what_took_no_longer_than_each_end() {
        let histogram = Histogram::default();
        histogram.note(Duration::from_micros(100), 3);
        histogram.note(Duration::from_micros(101), 1);
        histogram.note(Duration::from_secs(60), 2);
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
