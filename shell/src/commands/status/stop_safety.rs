//! Whether it is safe to stop another replica, as one server reports it in `INFO`.

use crate::client::info::Info;

/// Reads a server's verdict. The error is the reason why it is not safe, which includes not knowing.
pub(super) fn read(info: Info) -> Result<(), String> {
    // This release could not start the replica again.
    info.check_release("the cluster")?;
    match info.field("safe_to_stop").as_deref() {
        Some("1") => Ok(()),
        _ => Err(info.field("unsafe_to_stop_reason").unwrap_or_else(|| "the server does not report this".into())),
    }
}

/// Formats the result of [`read`] as a line.
pub(super) fn line(safety: &Result<(), String>) -> String {
    match safety {
        Ok(()) => "safe to stop one replica\n".into(),
        Err(reason) => format!("not safe to stop a replica: {reason}\n"),
    }
}
