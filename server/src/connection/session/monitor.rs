//! The delivery of lines to a connection that has sent `MONITOR`.

use super::auth::Auth;
use super::pubsub::MESSAGE_OUTPUT;
use crate::activity::feed::FeedReader;
use crate::auth::needs::Needs;
use crate::connection::pipeline::Pipeline;
use crate::redis::SubscriptionKind;
use bytes::Bytes;
use std::task::Context;

/// Moves lines to the output, and returns whether there were any. The error says why the connection must end.
pub(crate) fn deliver(
    cx: &Context<'_>,
    reader: &mut FeedReader,
    auth: &mut Auth,
    pipeline: &mut Pipeline,
) -> Result<bool, &'static str> {
    let room = if pipeline.calls().is_waiting() { 0 } else { MESSAGE_OUTPUT.saturating_sub(pipeline.output().len()) };
    let lines = reader.take(room, cx.waker()).ok_or("it reads too slowly")?;
    // After taking the lines, so that none is newer than the rules.
    if !auth.follow_users() || auth.authorize(|| [Needs::commands(&["monitor"]).and_read_all_keys()]).is_err() {
        return Err("its user has lost the permission");
    }
    let all = Bytes::from_static(b"*");
    let sees_channels = auth.authorize(|| [Needs::default().and_channels(SubscriptionKind::Pattern, [&all])]).is_ok();
    let output = pipeline.output_mut();
    for line in lines.iter().filter(|line| sees_channels || !line.concerns_channels) {
        if !output.can_hold(line.encoded.len()) {
            return Err("unread replies take too much memory");
        }
        output.write_encoded(&line.encoded);
    }
    output.update_charge();
    Ok(!lines.is_empty())
}
