//! A connection's authentication state, and the limits on unauthenticated clients.

use super::input::Input;
use crate::auth::passwords;
use crate::context::ServerContext;
use crate::net::admission::Slot;
use crate::redis::{CommandSpec, Credentials, Flags};
use crate::resp::{Frame, RequestLimits};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Sleep;

/// Authentication timeout. Until a client authenticates, it occupies a slot that others may need.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum bytes of unread replies for an unauthenticated client.
const MAX_UNAUTHENTICATED_OUTPUT: usize = 4 << 10;

enum State {
    Unauthenticated {
        deadline: Pin<Box<Sleep>>,
    },
    /// The client has sent a valid password, or none is required.
    Authenticated,
}

impl State {
    fn initial(server: &ServerContext) -> State {
        match server.passwords {
            Some(_) => State::Unauthenticated { deadline: Box::pin(tokio::time::sleep(TIMEOUT)) },
            None => State::Authenticated,
        }
    }
}

/// Decides what a client may do.
pub(super) struct Auth {
    server: Arc<ServerContext>,
    slot: Rc<Slot>,
    client: Option<IpAddr>,
    state: State,
    /// The delay of a throttled `AUTH`. Until it ends, no reply is sent and no request starts.
    delay: Option<Pin<Box<Sleep>>>,
}

impl Auth {
    pub(super) fn new(server: Arc<ServerContext>, slot: Rc<Slot>, client: Option<IpAddr>) -> Auth {
        Auth { state: State::initial(&server), server, slot, client, delay: None }
    }

    pub(super) fn is_authenticated(&self) -> bool {
        matches!(self.state, State::Authenticated)
    }

    /// Checks that the client may run this command. The error is the reply.
    pub(super) fn authorize(&self, spec: &CommandSpec) -> Result<(), &'static str> {
        let is_allowed = self.is_authenticated() || spec.flags.has(Flags::NO_AUTH);
        if is_allowed { Ok(()) } else { Err("NOAUTH Authentication required.") }
    }

    /// Returns whether another request may start, given the bytes of unread replies.
    pub(super) fn allows_requests(&self, unread: usize) -> bool {
        !self.is_delayed() && (self.is_authenticated() || unread < MAX_UNAUTHENTICATED_OUTPUT)
    }

    pub(super) fn request_limits(&self) -> RequestLimits {
        match self.state {
            State::Unauthenticated { .. } => RequestLimits::UNAUTHENTICATED,
            // A command must fit in one batch.
            State::Authenticated => {
                RequestLimits::new(self.server.max_value_len(), self.server.replica.max_batch_len())
            }
        }
    }

    /// Checks credentials and returns the reply. Success raises the limits of `input`. A failed attempt does not revoke
    /// an earlier authentication.
    pub(super) fn authenticate(&mut self, credentials: &Credentials, input: &mut Input) -> Frame {
        let passwords = self.server.passwords.as_ref();
        let reply = passwords::answer(passwords, credentials, self.client);
        self.delay = passwords
            .map(|passwords| passwords.reply_delay(self.slot.origin(), reply == Frame::OK))
            .filter(|delay| !delay.is_zero())
            .map(|delay| Box::pin(tokio::time::sleep(delay)));
        if reply == Frame::OK && !self.is_authenticated() {
            self.state = State::Authenticated;
            self.slot.mark_authenticated();
            input.set_limits(self.request_limits());
        }
        reply
    }

    /// Restores the state and the input limits of a new connection.
    pub(super) fn reset(&mut self, input: &mut Input) {
        // An unauthenticated client must not be able to extend its deadline this way.
        if self.is_authenticated() {
            self.state = State::initial(&self.server);
            self.slot.mark_unauthenticated();
            input.set_limits(self.request_limits());
        }
    }

    /// Returns `Ready` if the client has failed to authenticate in time.
    pub(super) fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.state {
            State::Unauthenticated { deadline } => deadline.as_mut().poll(cx),
            State::Authenticated => Poll::Pending,
        }
    }

    pub(super) fn is_delayed(&self) -> bool {
        self.delay.is_some()
    }

    /// Returns `Ready` once, when the delay of a throttled `AUTH` ends.
    pub(super) fn poll_delay_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let ended = self.delay.take_if(|delay| delay.as_mut().poll(cx).is_ready());
        if ended.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }
}
