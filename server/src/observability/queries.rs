//! Answers the requests that depend only on the server, for connections and for scripts.

use super::info;
use crate::activity::slow_log::SlowLog;
use crate::context::ServerContext;
use crate::redis::{ServerQuery, command_info};
use crate::resp::Frame;
use crate::util::parse_hex;
use skink_replication::runtime::Replica;
use std::net::IpAddr;
use std::time::UNIX_EPOCH;

/// The reply to every subcommand of `CLUSTER` without the Redis Cluster protocol. Client libraries recognize it.
pub(crate) const CLUSTER_DISABLED: &str = "ERR This instance has cluster support disabled";

/// Returns the reply to a query. `local_ip` is the address at which the client reached this machine, if that is known.
pub(crate) fn answer(server: &ServerContext, query: ServerQuery, local_ip: Option<IpAddr>) -> Frame {
    match query {
        ServerQuery::Cluster(query) if let Some(shards) = &server.shards => shards.answer(query, local_ip),
        ServerQuery::KeySlot(slot) if server.shards.is_some() => Frame::Integer(slot.get().into()),
        ServerQuery::Asking if server.shards.is_some() => Frame::OK,
        ServerQuery::Cluster(_) | ServerQuery::KeySlot(_) | ServerQuery::Asking => Frame::error(CLUSTER_DISABLED),
        ServerQuery::Help(spec) if spec.name == "cluster" && server.shards.is_none() => Frame::error(CLUSTER_DISABLED),
        ServerQuery::Constant(_) | ServerQuery::Ping(_) => query.constant_reply().expect("the reply is constant"),
        ServerQuery::Time => info::time(server),
        ServerQuery::Info(sections) => Frame::bulk(info::info(server, &sections)),
        ServerQuery::Command(query) => command_info::reply(&query),
        ServerQuery::Help(spec) => command_info::help(spec),
        ServerQuery::ConfigGet(patterns) => info::config(server, &patterns),
        ServerQuery::SlowLogGet(count) => slow_requests(&server.slow_log, count),
        ServerQuery::SlowLogLen => Frame::Integer(server.slow_log.len() as i64),
        ServerQuery::ScriptShow(digest) => match parse_hex(&digest).map(|id| info::slow::script_source(server, &id)) {
            Some(Ok(Some(source))) => Frame::bulk(source),
            Some(Ok(None)) | None => Frame::error("NOSCRIPT No matching script."),
            Some(Err(fault)) => Frame::error(format!("ERR {fault}")),
        },
        ServerQuery::LastSave => Frame::Integer(info::last_save(server) as i64),
        ServerQuery::Role => info::role(&server.checked_role()),
    }
}

/// Returns the number of other replicas that are certain to have an acknowledged write.
pub(crate) fn peers_in_quorum(replica: &Replica) -> i64 {
    (replica.status().replicas.len() / 2) as i64
}

/// Returns the latest `count` slow requests, or all of them.
fn slow_requests(log: &SlowLog, count: Option<usize>) -> Frame {
    let entries = log.latest(count.unwrap_or(usize::MAX)).into_iter().map(|(id, request)| {
        Frame::Array(vec![
            Frame::Integer(id as i64),
            Frame::Integer(request.answered_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64),
            Frame::Integer(request.reported_us() as i64),
            Frame::Array(request.arguments().into_iter().map(Frame::bulk).collect()),
            Frame::bulk(request.client.address().to_string()),
            Frame::bulk(request.client_name.clone()),
        ])
    });
    Frame::Array(entries.collect())
}
