//! Introspection commands: `INFO`, `CONFIG GET`, `SHOW` and `EXPLAIN`.

mod cluster;
mod recovery;
mod replication;
mod requests;
mod restorable;
mod sections;
pub(crate) mod sentinel;
pub(super) mod slow;

pub(crate) use replication::role;
pub(super) use replication::rows as replica_rows;

use crate::config::UserFile;
use crate::context::ServerContext;
use crate::context::reconfigure;
use crate::history::Event;
use crate::observability::vitals;
use crate::resp::Frame;
use crate::statement::ShowTopic;
use crate::statement::show::{Installation, Vitals, to_fields};
use bytes::Bytes;
use sections::SECTIONS;
use skink_engine::command::{Access, Command, Footprint, Pattern};
use skink_engine::key::Space;
use skink_replication::parallelizer::Kind;
use skink_replication::paxos::ReplicaId;
use std::fmt::Write;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

/// The version of Skink.
pub(crate) const SKINK_VERSION: &str = env!("CARGO_PKG_VERSION");

type Fields = Vec<(&'static str, String)>;

/// Returns the reply to `TIME`: the cluster time, in seconds and microseconds since the Unix epoch.
pub(crate) fn time(server: &ServerContext) -> Frame {
    let now = server.replica.cluster_time();
    Frame::Array(vec![Frame::bulk(now.as_secs().to_string()), Frame::bulk(now.subsec_micros().to_string())])
}

/// Returns the Unix time of the last checkpoint in seconds. Before the first one it returns the start time, as Redis
/// does.
pub(crate) fn last_save(server: &ServerContext) -> u64 {
    match server.replica.statistics().last_checkpoint_ms.load(Ordering::Relaxed) / 1000 {
        0 => server.replica.cluster_time().saturating_sub(server.started.elapsed()).as_secs(),
        seconds => seconds,
    }
}

/// The text of INFO.
pub(crate) fn info(server: &ServerContext, wanted: &[Bytes]) -> String {
    let has = |name: &str| wanted.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
    let (has_all, has_default) = (has("all") || has("everything"), wanted.is_empty() || has("default"));
    let is_wanted = |name: &str| has_all || has(name) || has_default && name != "Commandstats";
    let mut text = String::new();
    for (name, build) in SECTIONS.into_iter().filter(|(name, _)| is_wanted(name)) {
        let mut fields = build(server);
        let role =
            (name == "Replication").then(|| if wanted.is_empty() { server.checked_role() } else { server.role() });
        if let Some(role) = &role {
            fields.retain(|(field, _)| !["role", "connected_slaves"].contains(field));
            fields.splice(..0, replication::role_fields(role));
        }
        let separator = if text.is_empty() { "" } else { "\r\n" };
        let _ = write!(text, "{separator}# {name}\r\n");
        for (field, value) in fields {
            let _ = write!(text, "{field}:{value}\r\n");
        }
        let lines = match name {
            "Replication" => replication::members(&server.replica.status()),
            "Skink" => vitals::of_replicas(server).iter().map(vitals_line).collect(),
            "Commandstats" => requests::commands(&server.counters.since_reset()),
            "Errorstats" => requests::errors(&server.counters.since_reset()),
            _ => Vec::new(),
        };
        for line in role.iter().flat_map(replication::listed_replicas).chain(lines) {
            let _ = write!(text, "{line}\r\n");
        }
    }
    text
}

fn vitals_line((replica, vitals): &(ReplicaId, Vitals)) -> String {
    let fields = Vec::from_iter(to_fields(vitals).iter().map(|(name, value)| format!("{name}={value}")));
    format!("vitals{replica}:{}", fields.join(","))
}

/// Returns the settings by name. Those that Redis tools query use the Redis names.
pub(crate) fn settings(server: &ServerContext) -> Vec<(&'static str, String)> {
    let config = &server.config;
    let file = |path: Option<&PathBuf>| path.map(|path| path.display().to_string()).unwrap_or_default();
    let (acl_file, password_file) = match &config.users {
        Some(UserFile::Acl(path)) => (Some(path), None),
        Some(UserFile::Passwords(path)) => (None, Some(path)),
        None => (None, None),
    };
    let shape = server.replica.engine().format().shape;
    let mut all = vec![
        ("appendfsync", "always".to_string()),
        ("appendonly", "yes".to_string()),
        ("backup_dir", config.effective_backup_dir().display().to_string()),
        ("bind", server.address.ip().to_string()),
        ("checkpoint.interval_seconds", config.replica.checkpoint_interval.as_secs().to_string()),
        ("checkpoint.log_bytes", config.replica.checkpoint_log_bytes.to_string()),
        ("databases", Space::DATABASE_COUNT.to_string()),
        ("dir", config.data.display().to_string()),
        ("io_threads", config.effective_io_threads().to_string()),
        ("limits.max_value_bytes", shape.max_value_len.to_string()),
        ("log.file_bytes", server.replica.engine().format().log_file_len.to_string()),
        ("metrics_listen", config.metrics_listen.map(|address| address.to_string()).unwrap_or_default()),
        ("acl_file", file(acl_file)),
        ("password_file", file(password_file)),
        ("tls_cert", file(config.certificate.as_ref().map(|certificate| &certificate.chain))),
        ("tls_key", file(config.certificate.as_ref().map(|certificate| &certificate.key))),
        ("tls_client_ca", file(config.client_ca.as_ref())),
        ("maxmemory", "0".to_string()),
        ("maxmemory-policy", "noeviction".to_string()),
        ("parallelizer", config.replica.parallelizer.to_string()),
        ("port", server.address.port().to_string()),
        ("script.timeout_ms", config.replica.effective_script_timeout().as_millis().to_string()),
        ("recovery.rate_bytes", config.replica.recovery_rate.unwrap_or(0).to_string()),
        ("proto-max-bulk-len", shape.max_value_len.to_string()),
        ("save", String::new()),
        ("recovery.mode", config.replica.recovery.to_string()),
        ("restore_points", (if config.replica.has_restore_points { "on" } else { "off" }).into()),
        ("retention_seconds", config.replica.retention.unwrap_or_default().as_secs().to_string()),
        ("redeliver", config.redeliver.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")),
        ("requirepass", String::new()),
        ("segments", shape.segments.to_string()),
        ("workers", config.replica.workers.to_string()),
    ];
    let cache = server.replica.engine().store().settings().cache.current().cloned();
    all.push(("cache", Vec::from_iter(cache.iter().flat_map(|it| &it.patterns).map(ToString::to_string)).join(",")));
    all.push(("cache_limit", cache.map_or(0, |cache| cache.limit).to_string()));
    all.extend(reconfigure::settings(server));
    all.extend(cluster::settings(config));
    let status = server.replica.status();
    let (advertised, sentinel) = (status.addresses.get(&status.own), server.sentinel.as_ref());
    all.extend([
        ("advertise", advertised.map(|it| it.client.to_string()).unwrap_or_default()),
        ("sentinel_advertise", advertised.and_then(|it| Some(it.sentinel.as_ref()?.to_string())).unwrap_or_default()),
        ("sentinel_auth", sentinel.map(|it| it.auth.to_string()).unwrap_or_default()),
        ("sentinel_listen", sentinel.map(|it| it.address.to_string()).unwrap_or_default()),
        ("sentinel_name", sentinel.map(|it| it.name.clone()).unwrap_or_default()),
    ]);
    if let Kind::Bitmap { bits } = config.replica.parallelizer {
        all.push(("bitmap_bits", bits.to_string()));
    }
    if let Some(cluster) = &config.replica.cluster {
        all.extend(replication::settings(cluster, config.peer_certificate.as_ref()));
    }
    all.sort_unstable_by_key(|(name, _)| *name);
    all
}

/// The reply to CONFIG GET.
pub(crate) fn config(server: &ServerContext, patterns: &[Bytes]) -> Frame {
    let (mut others, mut matching) = (settings(server), Vec::new());
    // Compile one pattern at a time: a matcher is many times larger than its pattern.
    for pattern in patterns {
        let matcher = Pattern::Glob(pattern.to_ascii_lowercase().into()).matcher();
        matching.extend(others.extract_if(.., |(name, _)| matcher.matches(name.as_bytes())));
    }
    matching.sort_unstable_by_key(|(name, _)| *name);
    Frame::Map(matching.into_iter().map(|(name, value)| (Frame::bulk(name), Frame::bulk(value.into_bytes()))).collect())
}

/// Returns the rows of `SHOW`. The first row holds the column names.
pub(crate) fn show(server: &ServerContext, topic: ShowTopic) -> Vec<Vec<String>> {
    let pairs = |fields: Vec<(&str, String)>| {
        let rows = fields.into_iter().map(|(name, value)| vec![name.to_string(), value]);
        std::iter::once(vec!["name".to_string(), "value".to_string()]).chain(rows).collect()
    };
    let replica = &server.replica;
    let engine = replica.engine();
    let statistics = replica.statistics();
    match topic {
        ShowTopic::Status => pairs(SECTIONS.into_iter().flat_map(|(_, build)| build(server)).collect()),
        ShowTopic::Config => pairs(settings(server)),
        ShowTopic::Replicas => replication::rows(&replica.status()),
        ShowTopic::Alarms => crate::observability::alarms::rows(replica),
        ShowTopic::History { limit } => {
            server.update_history();
            let events = server.history.latest(limit as usize);
            let names = Event::COLUMNS.map(String::from);
            std::iter::once(names).chain(events.iter().map(|event| event.row())).map(Vec::from).collect()
        }
        ShowTopic::SlowLog => slow::request_rows(&server.slow_log),
        ShowTopic::Scripts => slow::script_rows(server),
        ShowTopic::Queues => unreachable!("it reads keys, so its callers pin a cut for `queues::rows`"),
        ShowTopic::RestorePoints => unreachable!("it asks the other replicas, so its callers wait for `points::rows`"),
        ShowTopic::Restorable => restorable::rows(replica),
        ShowTopic::Recovery => {
            let report = replica.recovery();
            let mut fields = report.as_ref().map(|report| recovery::rows(report, statistics)).unwrap_or_default();
            let (keys_installed, keys) = recovery::keys(report.as_ref(), engine);
            let (segments_installed, segments) =
                (engine.store().installed_count() as u64, engine.store().segment_count() as u64);
            fields.extend(to_fields(&Installation { keys_installed, keys, segments_installed, segments }));
            pairs(fields)
        }
        ShowTopic::Segments => {
            let names = ["segment", "generation", "bytes", "keys", "live_bytes", "digest"].map(String::from).to_vec();
            let rows = engine.store().segment_cuts().into_iter().enumerate().map(|(number, cut)| {
                vec![
                    number.to_string(),
                    cut.generation.to_string(),
                    cut.length.to_string(),
                    cut.totals.spaces.keys().to_string(),
                    cut.totals.live_bytes.to_string(),
                    format!("{:016x}", cut.totals.digest),
                ]
            });
            std::iter::once(names).chain(rows).collect()
        }
        ShowTopic::Checkpoints => {
            let names = ["instance", "folder"].map(String::from).to_vec();
            let rows = engine.checkpoints().retained_checkpoints().into_iter();
            std::iter::once(names)
                .chain(rows.map(|(instance, folder)| vec![instance.to_string(), folder.display().to_string()]))
                .collect()
        }
    }
}

/// Returns the `EXPLAIN` lines: the keys that a command accesses and what it would wait for.
pub(crate) fn explain(server: &ServerContext, command: &Command, reads_stale: bool) -> Vec<String> {
    let engine = server.replica.engine();
    let mut lines = Vec::new();
    let footprint = command.footprint(&mut |key, access| {
        let hash = engine.store().hash(key);
        let segment = hash.segment(engine.format().shape.segments);
        lines.push(format!(
            "{} {}: segment {}, digest {:08x}",
            if access == Access::Write { "write" } else { "read" },
            crate::statement::Literal(key.name),
            segment.0,
            hash.digest()
        ));
    });
    if footprint == Footprint::Everything {
        lines.push("every segment, at one point between two batches".to_string());
    }
    let course = if !command.is_read_only() {
        "ordered: one log write, batched with concurrent commands, then executed"
    } else if reads_stale {
        "read-only: from this replica's state at once, which may be stale"
    } else {
        "read-only: not ordered; waits for this connection's earlier writes"
    };
    lines.push(course.to_string());
    if !(reads_stale && command.is_read_only()) {
        lines.extend(server.replica.recovery().and_then(|report| recovery::waits_for(&report, command)));
    }
    lines
}
