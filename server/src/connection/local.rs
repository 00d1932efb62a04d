//! Requests that involve no keys and are answered at once, so that a transaction may contain them.
//!
//! Answering such a request does not change the connection. It collects [`Changes`], which a transaction applies only if
//! it commits.

use super::auth::Auth;
use super::input::Input;
use super::session::Session;
use crate::activity::clients::Client;
use crate::auth::user::User;
use crate::context::ServerContext;
use crate::observability::info;
use crate::redis::{ClientAttribute, ConnectionRequest as R, Credentials};
use crate::resp::Frame;
use bytes::Bytes;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// Changes to a connection that have not taken effect yet.
#[derive(Default)]
pub(super) struct Changes {
    user: Option<Arc<User>>,
    name: Option<Bytes>,
    library: Vec<(ClientAttribute, Bytes)>,
}

impl Changes {
    pub(super) fn apply(self, session: &mut Session, client: &Client, auth: &mut Auth, input: &mut Input) {
        if let Some(user) = self.user {
            auth.log_in(&user, input);
        }
        if let Some(name) = self.name {
            session.set_name(&name);
            client.set_name(&name);
        }
        self.library.iter().for_each(|(attribute, value)| client.set_library(*attribute, value));
    }
}

/// Returns the bytes of a request's arguments, or `None` if [`answer`] does not handle the request.
pub(super) fn arguments_len(request: &R) -> Option<usize> {
    match request {
        R::Time | R::ClientId | R::ClientGetName => Some(0),
        R::Auth(Credentials { user, password }) => Some(user.as_ref().map_or(0, Bytes::len) + password.reveal().len()),
        R::ClientSetName(value) | R::ClientSetInfo { value, .. } => Some(value.len()),
        R::Info(sections) => Some(sections.iter().map(|section| size_of::<Bytes>() + section.len()).sum()),
        _ => None,
    }
}

/// Answers a request that [`arguments_len`] accepts.
pub(super) fn answer(
    request: &R,
    server: &ServerContext,
    session: &Session,
    auth: &mut Auth,
    changes: &mut Changes,
) -> Frame {
    match request {
        R::Time => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            Frame::Array(vec![Frame::bulk(now.as_secs().to_string()), Frame::bulk(now.subsec_micros().to_string())])
        }
        R::Info(sections) => Frame::bulk(info::info(server, sections)),
        R::ClientId => Frame::Integer(session.id() as i64),
        R::ClientGetName => match changes.name.as_deref().unwrap_or(session.name()) {
            [] => Frame::Null,
            name => Frame::bulk(Bytes::copy_from_slice(name)),
        },
        R::Auth(credentials) => match auth.verify(credentials) {
            Ok(user) => {
                changes.user = Some(user);
                Frame::OK
            }
            Err(reply) => reply,
        },
        R::ClientSetName(name) => {
            changes.name = Some(name.clone());
            Frame::OK
        }
        R::ClientSetInfo { attribute, value } => {
            changes.library.push((*attribute, value.clone()));
            Frame::OK
        }
        other => unreachable!("{other:?} is not a local request"),
    }
}
