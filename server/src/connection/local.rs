//! Requests that involve no keys, leave the server unchanged and are answered at once, so that a transaction may
//! contain them.
//!
//! Answering such a request does not change the connection either. It collects [`Changes`], which a transaction applies
//! only if it commits.

use super::{Connection, acl, introspection};
use crate::auth::user::User;
use crate::observability::info;
use crate::redis::{AclRequest, ClientAttribute, ConnectionRequest as R, command_info};
use crate::resp::Frame;
use bytes::Bytes;
use skink_engine::key::Space;
use std::sync::Arc;

/// Changes to a connection that have not taken effect yet.
#[derive(Default)]
pub(super) struct Changes {
    user: Option<Arc<User>>,
    database: Option<Space>,
    name: Option<Bytes>,
    library: Vec<(ClientAttribute, Bytes)>,
}

/// The length of the reply to a local request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplyLength {
    /// No longer than the request, apart from a few bytes.
    Short,
    Unbounded,
}

/// Returns `None` if the request is not local.
pub(super) fn reply_length(request: &R) -> Option<ReplyLength> {
    match request {
        R::Acl(AclRequest::Load | AclRequest::ResetLog) => None,
        R::Auth(_) | R::Select(_) | R::ClientSetName(_) | R::ClientSetInfo { .. } => Some(ReplyLength::Short),
        // These have limits of their own.
        R::PubSub(_) => Some(ReplyLength::Short),
        R::Time | R::ClientId | R::LastSave | R::Role | R::SlowLogLen => Some(ReplyLength::Short),
        R::Info(_) | R::ConfigGet(_) | R::SlowLogGet(_) | R::Command(_) | R::Help(_) => Some(ReplyLength::Unbounded),
        R::Acl(_) | R::ClientGetName | R::ClientInfo | R::ClientList(_) => Some(ReplyLength::Unbounded),
        request => request.constant_reply().map(|_| ReplyLength::Short),
    }
}

impl Connection {
    /// Answers a local request, or any subcommand of `ACL`.
    pub(super) fn answer(&mut self, request: R, changes: &mut Changes) -> Frame {
        match request {
            R::Auth(credentials) => match self.auth.verify(&credentials) {
                Ok(user) => changes.user = Some(user),
                Err(reply) => return reply,
            },
            R::Select(database) => changes.database = Some(database),
            R::ClientSetName(name) => changes.name = Some(name),
            R::ClientSetInfo { attribute, value } => changes.library.push((attribute, value)),
            R::PubSub(request) => return self.answer_pubsub(request),
            query => return self.inspect(query, changes),
        }
        Frame::OK
    }

    fn inspect(&self, query: R, changes: &Changes) -> Frame {
        let server = &self.context.server;
        match query {
            R::Time => info::time(),
            R::Info(sections) => Frame::bulk(info::info(server, &sections)),
            R::Acl(request) => acl::reply(server, self.auth.user().expect("ACL requires a login"), request),
            R::ClientId => Frame::Integer(self.session.id() as i64),
            R::ClientGetName => match changes.name.as_deref().unwrap_or(self.session.name()) {
                [] => Frame::Null,
                name => Frame::bulk(Bytes::copy_from_slice(name)),
            },
            R::ClientInfo => {
                self.publish_usage();
                introspection::describe([&self.client])
            }
            R::ClientList(filter) => {
                self.publish_usage();
                introspection::describe(&server.clients.matching(&filter, &self.client))
            }
            R::Command(query) => command_info::reply(&query),
            R::Help(spec) => command_info::help(spec),
            R::ConfigGet(patterns) => info::config(server, &patterns),
            R::SlowLogGet(count) => introspection::slow_requests(&server.slow_log, count),
            R::SlowLogLen => Frame::Integer(server.slow_log.len() as i64),
            R::LastSave => Frame::Integer(info::last_save(server) as i64),
            R::Role => info::role(),
            other => other.constant_reply().expect("the request is local"),
        }
    }

    pub(super) fn apply(&mut self, changes: Changes) {
        self.subscriptions.commit();
        if let Some(user) = changes.user {
            self.auth.log_in(&user, &mut self.input);
        }
        if let Some(name) = changes.name {
            self.session.set_name(&name);
            self.client.set_name(&name);
        }
        self.session.select(changes.database.or(self.session.database()));
        changes.library.iter().for_each(|(attribute, value)| self.client.set_library(*attribute, value));
    }
}
