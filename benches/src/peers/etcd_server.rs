//! An etcd cluster member, with mostly default settings.
//!
//! etcd syncs every write before acknowledging it. Two defaults are changed in its favour: the space quota covers a
//! whole run, and old revisions are compacted in the background, as its manual recommends.

use super::server::ServerCommand;

/// Name of the contender.
pub const NAME: &str = "etcd";
/// The program.
pub const PROGRAM: &str = "etcd";

/// The most that etcd's manual allows.
const QUOTA_BYTES: u64 = 8 << 30;
/// About 20 s of updates.
const KEPT_REVISIONS: u64 = 100_000;

/// Returns the command that starts `member` (from 0) of a cluster whose peers listen on `peer_ports`. The data folder
/// determines whether this is a first start or a restart.
pub fn command(member: usize, peer_ports: &[u16]) -> ServerCommand {
    let name = |member: usize| format!("member-{}", member + 1);
    let url = |port: &str| format!("http://127.0.0.1:{port}");
    let cluster: Vec<String> = peer_ports
        .iter()
        .enumerate()
        .map(|(member, port)| format!("{}={}", name(member), url(&port.to_string())))
        .collect();
    let peer_url = peer_ports.get(member).map(|port| url(&port.to_string())).unwrap_or_default();
    let arguments = [
        ("--name", name(member)),
        ("--data-dir", "{dir}".to_owned()),
        ("--listen-client-urls", url("{port}")),
        ("--advertise-client-urls", url("{port}")),
        ("--listen-peer-urls", peer_url.clone()),
        ("--initial-advertise-peer-urls", peer_url),
        ("--initial-cluster", cluster.join(",")),
        ("--initial-cluster-state", "new".to_owned()),
        ("--quota-backend-bytes", QUOTA_BYTES.to_string()),
        ("--auto-compaction-mode", "revision".to_owned()),
        ("--auto-compaction-retention", KEPT_REVISIONS.to_string()),
        ("--logger", "zap".to_owned()),
        ("--log-level", "error".to_owned()),
    ];
    ServerCommand::new(NAME, PROGRAM, arguments.into_iter().flat_map(|(option, value)| [option.to_owned(), value]))
}
