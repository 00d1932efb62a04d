//! Requests that involve no keys and are answered at once, so that a transaction may contain them.

use super::session::Session;
use crate::activity::clients::Client;
use crate::context::ServerContext;
use crate::observability::info;
use crate::redis::ConnectionRequest as R;
use crate::resp::Frame;
use bytes::Bytes;
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the bytes of a request's arguments, or `None` if [`answer`] does not handle the request.
pub(super) fn arguments_len(request: &R) -> Option<usize> {
    match request {
        R::Time | R::ClientId | R::ClientGetName => Some(0),
        R::ClientSetName(value) | R::ClientSetInfo { value, .. } => Some(value.len()),
        R::Info(sections) => Some(sections.iter().map(|section| size_of::<Bytes>() + section.len()).sum()),
        _ => None,
    }
}

/// Executes a request that [`arguments_len`] accepts.
pub(super) fn answer(request: &R, server: &ServerContext, session: &mut Session, client: &Client) -> Frame {
    match request {
        R::Time => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            Frame::Array(vec![Frame::bulk(now.as_secs().to_string()), Frame::bulk(now.subsec_micros().to_string())])
        }
        R::Info(sections) => Frame::bulk(info::info(server, sections)),
        R::ClientId => Frame::Integer(session.id() as i64),
        R::ClientGetName if session.name().is_empty() => Frame::Null,
        R::ClientGetName => Frame::bulk(Bytes::copy_from_slice(session.name())),
        R::ClientSetName(name) => {
            session.set_name(name);
            client.set_name(name);
            Frame::OK
        }
        R::ClientSetInfo { attribute, value } => {
            client.set_library(*attribute, value);
            Frame::OK
        }
        other => unreachable!("{other:?} is not a local request"),
    }
}
