//! Client authentication: `AUTH`, `HELLO`, and the limits on unauthenticated clients.

use super::session::Session;
use super::{Connection, max_request_len};
use crate::information;
use crate::io_thread::ThreadContext;
use crate::passwords;
use crate::redis::{CommandSpec, ConnectionRequest, Credentials, Flags, Hello, Request, RequestError};
use crate::resp::{Frame, ProtocolVersion, RequestLimits};
use bytes::Bytes;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;
use tokio::time::Sleep;

/// Authentication timeout. Until a client authenticates, it occupies a slot that others may need.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum bytes of unread replies for an unauthenticated client.
const MAX_OUTPUT: usize = 4 << 10;

/// The reply to a client that must authenticate first.
const UNKNOWN_CLIENT: &str = "NOAUTH Authentication required.";
const UNKNOWN_CLIENT_OF_HELLO: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> \
     option can be used to authenticate the client and select the RESP protocol version at the same time";

/// The reply to a client that has selected a database other than 0.
const NO_DATABASE: &str = "ERR there is only database 0, but this connection selected another; reads and writes are \
    rejected until it sends SELECT 0";

/// Returns the request size limits, which depend on whether the client is authenticated.
pub(super) fn request_limits(context: &ThreadContext, is_known: bool) -> RequestLimits {
    if !is_known {
        return RequestLimits::UNAUTHENTICATED;
    }
    let max_value_len = context.server.replica.engine().format().shape.max_value_len as usize;
    RequestLimits::new(max_value_len, max_request_len(context))
}

/// Returns the authentication deadline, or `None` if the client is already authenticated.
pub(super) fn deadline(is_known: bool) -> Option<Pin<Box<Sleep>>> {
    (!is_known).then(|| Box::pin(tokio::time::sleep(TIMEOUT)))
}

impl Connection {
    /// Returns whether the authentication deadline has passed.
    pub(super) fn is_late(&mut self, context: &mut Context<'_>) -> bool {
        self.deadline.take_if(|_| self.session.is_known);
        self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(context).is_ready())
    }

    /// Returns whether the client is unauthenticated and has too many unread replies.
    pub(super) fn is_strange(&self) -> bool {
        !self.session.is_known && self.output.len() >= MAX_OUTPUT
    }

    /// Returns the error for a command that the client may not run because it is unauthenticated or has selected a
    /// nonexistent database.
    pub(super) fn objection(&self, spec: &CommandSpec) -> Option<&'static str> {
        if !self.session.is_known && !spec.flags.has(Flags::NO_AUTH) {
            return Some(UNKNOWN_CLIENT);
        }
        let is_on_keys = spec.flags.has(Flags::READ_ONLY) || spec.flags.has(Flags::WRITE);
        (self.session.is_elsewhere && is_on_keys).then_some(NO_DATABASE)
    }

    /// Handles `SELECT`. Many client libraries ignore its error and would then use database 0 by mistake, so an invalid
    /// choice is remembered.
    pub(super) fn select(&mut self, database: i32) {
        self.session.is_elsewhere = database != 0;
        if database == 0 { self.ok() } else { self.refuse(&RequestError::NoSuchDatabase) }
    }

    /// Checks credentials and returns the reply. A failed attempt does not revoke an earlier authentication.
    pub(super) fn authenticate(&mut self, credentials: &Credentials) -> Frame {
        let passwords = self.context.server.passwords.as_ref();
        let answer = passwords::answer(passwords, credentials, self.socket.client);
        self.auth_delay = passwords
            .map(|passwords| passwords.reply_delay(self.slot.source(), answer == Frame::OK))
            .filter(|delay| !delay.is_zero())
            .map(|delay| Box::pin(tokio::time::sleep(delay)));
        if answer == Frame::OK && !self.session.is_known {
            self.session.is_known = true;
            self.slot.mark_authenticated();
            self.decoder.set_limits(request_limits(&self.context, true));
        }
        answer
    }

    /// Handles `RESET`: restores the state of a new connection, keeping the client ID.
    pub(super) fn reset(&mut self) {
        let is_known = self.context.server.passwords.is_none();
        // An unauthenticated client must not be able to extend its deadline this way.
        if self.session.is_known {
            self.deadline = deadline(is_known);
            self.slot.mark_unauthenticated();
        }
        self.session = Session::new(self.session.id, is_known);
        self.decoder.set_limits(request_limits(&self.context, is_known));
        self.reply(|writer| writer.simple("RESET"));
        self.version = ProtocolVersion::default();
    }

    pub(super) fn hello(&mut self, hello: Hello) {
        let answer = hello.auth.as_ref().map_or(Frame::OK, |credentials| self.authenticate(credentials));
        if answer != Frame::OK {
            return self.reply(|writer| answer.write(writer));
        }
        if let Some(error) = hello.error {
            return self.reply(|writer| writer.error(error));
        }
        if !self.session.is_known {
            return self.reply(|writer| writer.error(UNKNOWN_CLIENT_OF_HELLO));
        }
        if let Some(name) = hello.name {
            self.session.name = Bytes::copy_from_slice(&name);
        }
        // Pending replies must use the old protocol version, so wait for them before switching.
        if let Some(version) = hello.version
            && version != self.version
        {
            if !self.waiting.is_empty() {
                let hello = Hello { version: Some(version), ..Hello::default() };
                self.held = Some(Request::Connection(ConnectionRequest::Hello(hello)));
                return;
            }
            self.version = version;
        }
        let (version, id) = (self.version.number(), self.session.id as i64);
        self.reply(|writer| {
            writer.map(7);
            writer.bulk(b"server");
            writer.bulk(b"redis");
            writer.bulk(b"version");
            writer.bulk(information::REDIS_VERSION.as_bytes());
            writer.bulk(b"proto");
            writer.integer(version);
            writer.bulk(b"id");
            writer.integer(id);
            writer.bulk(b"mode");
            writer.bulk(b"standalone");
            writer.bulk(b"role");
            writer.bulk(information::REDIS_ROLE.as_bytes());
            writer.bulk(b"modules");
            writer.array(0);
        });
    }
}
