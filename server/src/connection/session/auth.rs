//! A connection's user, and the limits on unauthenticated clients.

use crate::activity::clients::Client;
use crate::auth::control::Login;
use crate::auth::denials::Denial;
use crate::auth::needs::Needs;
use crate::auth::user::{User, Users};
use crate::connection::pipeline::input::Input;
use crate::context::ServerContext;
use crate::history::Actor;
use crate::net::Port;
use crate::net::admission::ConnectionSlot;
use crate::redis::Credentials;
use crate::resp::{Frame, RequestLimits};
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Sleep;

/// Authentication timeout. Until a client authenticates, it occupies a slot that others may need.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum bytes of unread replies for an unauthenticated client.
const MAX_UNAUTHENTICATED_OUTPUT: usize = 4 << 10;

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
                           Are you sure your configuration is correct?";

enum State {
    Unauthenticated {
        deadline: Pin<Box<Sleep>>,
    },
    /// The client has sent a valid password, or none is required.
    Authenticated(Arc<User>),
    /// The user was removed or disabled, so the connection must end.
    Revoked,
}

impl State {
    fn of_user(users: &Users, user: &User) -> State {
        users.enabled(user.name().as_bytes()).cloned().map_or(State::Revoked, State::Authenticated)
    }

    /// Returns the state of a new connection, and exposes its slot to eviction until it has a user.
    fn initial(users: &Users, slot: &ConnectionSlot) -> State {
        match users.anonymous() {
            Some(user) => {
                slot.mark_authenticated();
                State::Authenticated(Arc::clone(user))
            }
            None => {
                slot.mark_unauthenticated();
                State::Unauthenticated { deadline: Box::pin(tokio::time::sleep(LOGIN_TIMEOUT)) }
            }
        }
    }
}

/// Decides what a client may do.
pub(crate) struct Auth {
    server: Arc<ServerContext>,
    port: Port,
    slot: Rc<ConnectionSlot>,
    address: Option<IpAddr>,
    client: Arc<Client>,
    state: State,
    /// Whether the user or its rules have changed since [`Auth::take_change`].
    has_changed: bool,
    users: watch::Receiver<Arc<Users>>,
    /// Wakes the connection when the users change. It is polled only once, because polling takes a shared lock.
    wakeup: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// The delay of a throttled `AUTH`. Until it ends, no reply is sent and no request starts.
    delay: Option<Pin<Box<Sleep>>>,
}

impl Auth {
    pub(crate) fn new(
        server: Arc<ServerContext>,
        port: Port,
        slot: Rc<ConnectionSlot>,
        address: Option<IpAddr>,
        client: Arc<Client>,
    ) -> Auth {
        let users = server.access.subscribe();
        let state = State::initial(&server.access.users(), &slot);
        Auth { state, has_changed: false, server, port, slot, address, client, users, wakeup: None, delay: None }
    }

    /// Returns the connection's user, or `None` if it has not authenticated.
    pub(crate) fn user(&self) -> Option<&Arc<User>> {
        match &self.state {
            State::Authenticated(user) => Some(user),
            State::Unauthenticated { .. } | State::Revoked => None,
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.user().is_some()
    }

    pub(crate) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Identifies the client for the history.
    pub(crate) fn actor(&self) -> Actor {
        Actor::new(self.user().map_or("", |user| user.name()), self.address)
    }

    /// Checks the permissions of a client that has logged in. The needs are worked out only for a restricted user.
    pub(crate) fn authorize<'a, I: IntoIterator<Item = Needs<'a>>>(
        &self,
        needs: impl FnOnce() -> I,
    ) -> Result<(), Denial> {
        let Some(user) = self.user().filter(|user| !user.is_unrestricted()) else { return Ok(()) };
        needs().into_iter().try_for_each(|needs| user.check(&needs))
    }

    /// Returns the error reply for a denial.
    pub(crate) fn explain(&self, denial: &Denial) -> String {
        match (denial, self.user()) {
            (Denial::Command(_), Some(user)) => format!("NOPERM {}", denial.details(user.name())),
            _ => denial.to_string(),
        }
    }

    /// Adopts the user's current rules. Returns `false` if it was removed or disabled. Unless the users have changed,
    /// this costs one atomic load.
    #[inline]
    pub(crate) fn follow_users(&mut self) -> bool {
        if self.users.has_changed().unwrap_or(false) {
            self.adopt_users();
        }
        !matches!(self.state, State::Revoked)
    }

    #[cold]
    fn adopt_users(&mut self) {
        let users = Arc::clone(&self.users.borrow_and_update());
        (self.wakeup, self.has_changed) = (None, true);
        if let State::Authenticated(user) = &self.state {
            self.state = State::of_user(&users, user);
        }
    }

    /// Returns whether the user or its rules have changed since the last call.
    pub(crate) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns `Ready` if the user was removed or disabled. Always call it from the same task.
    pub(crate) fn poll_revoked(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.follow_users() {
            return Poll::Ready(());
        }
        if self.wakeup.is_none() {
            let mut users = self.users.clone();
            // A task that has used up its budget would otherwise not register for the wake-up.
            let changed = tokio::task::unconstrained(async move { drop(users.changed().await) });
            if self.wakeup.insert(Box::pin(changed)).as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    /// Returns whether another request may start, given the bytes of unread replies.
    pub(crate) fn allows_requests(&self, unread: usize) -> bool {
        !self.is_delayed() && (self.is_authenticated() || unread < MAX_UNAUTHENTICATED_OUTPUT)
    }

    pub(crate) fn request_limits(&self) -> RequestLimits {
        match self.state {
            State::Unauthenticated { .. } | State::Revoked => RequestLimits::UNAUTHENTICATED,
            State::Authenticated(_) if self.port == Port::Sentinel => RequestLimits::SENTINEL,
            // A command must fit in one batch.
            State::Authenticated(_) => {
                RequestLimits::new(self.server.max_value_len(), self.server.replica.max_batch_len())
            }
        }
    }

    /// Checks credentials and returns the reply. Success raises the limits of `input`. A failed attempt does not revoke
    /// an earlier authentication.
    pub(crate) fn authenticate(&mut self, credentials: &Credentials, input: &mut Input) -> Frame {
        match self.verify(credentials) {
            Ok(user) => self.log_in(&user, input),
            Err(reply) => return reply,
        }
        Frame::OK
    }

    /// Returns the user that the credentials prove, without switching to it. The error is the reply.
    pub(crate) fn verify(&mut self, credentials: &Credentials) -> Result<Arc<User>, Frame> {
        if credentials.user.is_none() && !self.server.access.requires_login() && self.is_authenticated() {
            return Err(Frame::error(NO_PASSWORD));
        }
        // A transaction could otherwise make thousands of guesses for the price of one delay.
        if self.is_delayed() {
            return Err(Frame::error("ERR too many wrong passwords; send AUTH outside MULTI"));
        }
        let Login { user, delay } =
            self.server.access.login(credentials, self.address, self.slot.origin(), || self.client.describe());
        self.delay = (!delay.is_zero()).then(|| Box::pin(tokio::time::sleep(delay)));
        user.ok_or_else(|| Frame::error(Denial::Login.to_string()))
    }

    /// Switches to a verified user, with the rules that it has now.
    pub(crate) fn log_in(&mut self, user: &User, input: &mut Input) {
        let state = State::of_user(&self.server.access.users(), user);
        self.has_changed = true;
        if !matches!(std::mem::replace(&mut self.state, state), State::Authenticated(_)) {
            self.slot.mark_authenticated();
            input.set_limits(self.request_limits());
        }
    }

    /// Restores the state and the input limits of a new connection.
    pub(crate) fn reset(&mut self, input: &mut Input) {
        // An unauthenticated client must not be able to extend its deadline this way.
        if self.is_authenticated() {
            self.state = State::initial(&self.server.access.users(), &self.slot);
            input.set_limits(self.request_limits());
        }
    }

    /// Returns `Ready` if the client has failed to authenticate in time.
    pub(crate) fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.state {
            State::Unauthenticated { deadline } => deadline.as_mut().poll(cx),
            State::Authenticated(_) | State::Revoked => Poll::Pending,
        }
    }

    pub(crate) fn is_delayed(&self) -> bool {
        self.delay.is_some()
    }

    /// Returns `Ready` once, when the delay of a throttled `AUTH` ends.
    pub(crate) fn poll_delay_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let ended = self.delay.take_if(|delay| delay.as_mut().poll(cx).is_ready());
        if ended.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }
}
