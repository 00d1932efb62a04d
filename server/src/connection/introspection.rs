//! The replies to `CLIENT LIST` and `SLOWLOG GET`.

use crate::activity::clients::Client;
use crate::activity::slow_log::SlowLog;
use crate::resp::Frame;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

/// Returns one line for each connection.
pub(super) fn describe<'a>(clients: impl IntoIterator<Item = &'a Arc<Client>>) -> Frame {
    Frame::bulk(clients.into_iter().map(|client| client.describe()).collect::<String>().into_bytes())
}

/// Returns the latest `count` slow requests, or all of them.
pub(super) fn slow_requests(log: &SlowLog, count: Option<usize>) -> Frame {
    let entries = log.latest(count.unwrap_or(usize::MAX)).into_iter().map(|(id, request)| {
        Frame::Array(vec![
            Frame::Integer(id as i64),
            Frame::Integer(request.answered_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64),
            Frame::Integer(request.duration_us as i64),
            Frame::Array(request.arguments().into_iter().map(Frame::bulk).collect()),
            Frame::bulk(request.client.address().to_string()),
            Frame::bulk(request.client_name.clone()),
        ])
    });
    Frame::Array(entries.collect())
}
