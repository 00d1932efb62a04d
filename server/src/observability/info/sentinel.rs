//! `INFO` on the Sentinel port. Every user may read it, so it describes only that port.

use super::SKINK_VERSION;
use crate::context::ServerContext;
use crate::discovery::sentinel::Sentinel;
use crate::discovery::sentinel::reply::Report;
use crate::redis::REDIS_VERSION;
use bytes::Bytes;

/// Returns the text of the `wanted` sections, or of all if there are none. A client that has not authenticated gets
/// only constants and addresses.
pub(crate) fn info(
    server: &ServerContext,
    sentinel: &Sentinel,
    report: &Report<'_>,
    wanted: &[Bytes],
    is_authenticated: bool,
) -> String {
    let mut process = vec![format!("redis_version:{REDIS_VERSION}"), "redis_mode:sentinel".to_string()];
    let (mut clients, mut stats) = (Vec::new(), Vec::new());
    if is_authenticated {
        let counts = sentinel.admission.counts();
        process.extend([
            format!("skink_version:{SKINK_VERSION}"),
            format!("tcp_port:{}", sentinel.address.port()),
            format!("uptime_in_seconds:{}", server.started.elapsed().as_secs()),
        ]);
        clients =
            vec![format!("connected_clients:{}", counts.open), format!("maxclients:{}", sentinel.admission.limit())];
        stats = vec![format!("rejected_connections:{}", counts.refused), format!("evicted_clients:{}", counts.evicted)];
    }
    let has = |name: &str| wanted.iter().any(|section| section.eq_ignore_ascii_case(name.as_bytes()));
    let has_all = wanted.is_empty() || ["all", "everything", "default"].into_iter().any(has);
    let sections = [("Server", process), ("Clients", clients), ("Stats", stats), ("Sentinel", report.info())];
    let sections = sections.into_iter().filter(|(name, lines)| !lines.is_empty() && (has_all || has(name)));
    sections.map(|(name, lines)| format!("# {name}\r\n{}\r\n", lines.join("\r\n"))).collect::<Vec<_>>().join("\r\n")
}
