//! Whether it is safe to stop another replica, as one server reports it in `INFO`.

use crate::client::{Client, Reply};
use crate::terminal::sanitize::sanitize;

/// Asks a server. The error is the reason why it is not safe, which includes not knowing.
pub(super) fn ask(client: &mut Client) -> Result<(), String> {
    let info = match client.request(&[b"INFO", b"replication"]) {
        Ok(Reply::Bulk(text) | Reply::Verbatim(text)) => String::from_utf8_lossy(&text).into_owned(),
        Ok(reply) => return Err(sanitize(&format!("the server answered INFO with: {reply}"))),
        Err(error) => return Err(error.to_string()),
    };
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    match field("safe_to_stop") {
        Some("1") => Ok(()),
        _ => Err(field("unsafe_to_stop_reason").map_or_else(|| "the server does not report this".into(), sanitize)),
    }
}

/// Formats the result of [`ask`] as a line.
pub(super) fn line(safety: &Result<(), String>) -> String {
    match safety {
        Ok(()) => "safe to stop one replica\n".into(),
        Err(reason) => format!("not safe to stop a replica: {reason}\n"),
    }
}
