//! The tables that name what is slow: `SHOW SLOWLOG` and `SHOW SCRIPTS`.

use crate::activity::slow_log::SlowLog;
use crate::context::ServerContext;
use crate::util::hex;
use bytes::Bytes;
use skink_engine::command::ScriptId;
use skink_engine::error::Fault;
use skink_replication::types::metrics::rounded_micros;
use std::cmp::Reverse;

const MAX_FIRST_LINE_CHARS: usize = 80;

pub(super) fn request_rows(log: &SlowLog) -> Vec<Vec<String>> {
    let mut rows = vec![["time", "own_ms", "wait_ms", "client", "command"].map(String::from).to_vec()];
    for request in log.all() {
        let name = String::from_utf8_lossy(&request.client_name);
        rows.push(vec![
            humantime::format_rfc3339_seconds(request.answered_at).to_string(),
            request.own_us.map(milliseconds).unwrap_or_default(),
            milliseconds(request.duration_us - request.own_us.unwrap_or(0)),
            format!("{} {name:.40}", request.client.address()).trim_end().into(),
            String::from_utf8_lossy(&request.arguments().join(&b' ')).into(),
        ]);
    }
    rows
}

/// Lists the scripts that have run here, costliest first. The leader adds the other stored scripts.
pub(super) fn script_rows(server: &ServerContext) -> Vec<Vec<String>> {
    let mut scripts = server.scripts.snapshot();
    if server.replica.leads() {
        for id in server.replica.engine().store().script_ids().unwrap_or_default() {
            scripts.entry(id).or_default();
        }
    }
    let mut scripts = Vec::from_iter(scripts);
    scripts.sort_by_key(|(id, usage)| (Reverse(usage.own_time), *id));
    let mut rows = vec![["sha", "calls", "own_ms", "longest_ms", "aborts", "first_line"].map(String::from).to_vec()];
    for (id, usage) in scripts {
        rows.push(vec![
            hex(&id),
            usage.calls.to_string(),
            milliseconds(rounded_micros(usage.own_time)),
            milliseconds(rounded_micros(usage.longest_run)),
            usage.aborts.to_string(),
            first_line(&script_source(server, &id).ok().flatten().unwrap_or_default()),
        ]);
    }
    rows
}

/// Returns the source of a script that this replica stores or has run.
pub(crate) fn script_source(server: &ServerContext, id: &ScriptId) -> Result<Option<Bytes>, Fault> {
    match server.scripts.source(id) {
        Some(source) => Ok(Some(source)),
        None => Ok(server.replica.engine().store().script(id)?.map(Bytes::from)),
    }
}

/// Returns the first line that says something. Many scripts begin with a shebang, or a bare `--[[`.
fn first_line(source: &[u8]) -> String {
    let mut lines = source.split(|byte| *byte == b'\n').map(String::from_utf8_lossy);
    let line = lines.find(|line| !line.starts_with("#!") && line.contains(char::is_alphanumeric));
    line.unwrap_or_default().trim().chars().take(MAX_FIRST_LINE_CHARS).collect()
}

fn milliseconds(micros: u64) -> String {
    format!("{}.{:03}", micros / 1000, micros % 1000)
}
