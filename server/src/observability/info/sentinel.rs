//! `INFO` on the Sentinel port. Every user may read it, so it describes only that port.

use super::SKINK_VERSION;
use crate::context::ServerContext;
use crate::redis::REDIS_VERSION;
use crate::sentinel::Sentinel;
use crate::sentinel::reply::Report;
use bytes::Bytes;

/// Returns the text of the `wanted` sections, or of all if there are none.
pub(crate) fn info(server: &ServerContext, sentinel: &Sentinel, report: &Report<'_>, wanted: &[Bytes]) -> String {
    let counts = sentinel.admission.counts();
    let process = vec![
        format!("redis_version:{REDIS_VERSION}"),
        format!("skink_version:{SKINK_VERSION}"),
        "redis_mode:sentinel".to_string(),
        format!("tcp_port:{}", sentinel.address.port()),
        format!("uptime_in_seconds:{}", server.started.elapsed().as_secs()),
    ];
    let clients =
        vec![format!("connected_clients:{}", counts.open), format!("maxclients:{}", sentinel.admission.limit())];
    let stats = vec![format!("rejected_connections:{}", counts.refused), format!("evicted_clients:{}", counts.evicted)];
    let has = |name: &str| wanted.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
    let has_all = wanted.is_empty() || ["all", "everything", "default"].into_iter().any(has);
    let sections = [("Server", process), ("Clients", clients), ("Stats", stats), ("Sentinel", report.info())];
    let sections = sections.into_iter().filter(|(name, _)| has_all || has(name));
    sections.map(|(name, lines)| format!("# {name}\r\n{}\r\n", lines.join("\r\n"))).collect::<Vec<_>>().join("\r\n")
}
