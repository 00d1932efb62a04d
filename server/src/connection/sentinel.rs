//! A connection to the Sentinel port. Every request is answered at once, so there is no pipeline.
//!
//! Clients log in as on the data port, and then need no permission: nothing here reads or changes data.

use super::auth::{Auth, NO_AUTH};
use super::drain::{Drain, Stage};
use super::input::Input;
use super::{State, ThreadContext, hello};
use crate::activity::clients::Client;
use crate::context::ServerContext;
use crate::net::Port;
use crate::net::admission::Slot;
use crate::net::socket::Socket;
use crate::observability::info;
use crate::redis::{ConnectionRequest, Hello, quote};
use crate::resp::{Arguments, Frame, ProtocolVersion, ReplyWriter};
use crate::sentinel::Sentinel;
use crate::sentinel::reply::Report;
use crate::sentinel::request::{self, SentinelRequest};
use crate::sentinel::subscriptions::Subscriptions;
use crate::sentinel::topology::Topology;
use bytes::BytesMut;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Bytes of unread replies at which the server stops reading from a client.
const MAX_OUTPUT: usize = 16 << 10;
/// Bytes of unread replies at which an event closes the connection instead of being added.
const MAX_SUBSCRIBER_OUTPUT: usize = 128 << 10;

/// A client's connection to the Sentinel port.
pub(crate) struct SentinelConnection {
    server: Arc<ServerContext>,
    sentinel: Arc<Sentinel>,
    client: Arc<Client>,
    socket: Socket,
    state: State,
    input: Input,
    output: BytesMut,
    version: ProtocolVersion,
    auth: Auth,
    subscriptions: Subscriptions,
}

impl SentinelConnection {
    /// Creates a connection for a registered client.
    pub(crate) fn new(
        context: &ThreadContext,
        sentinel: Arc<Sentinel>,
        socket: Socket,
        slot: Rc<Slot>,
        client: Arc<Client>,
    ) -> SentinelConnection {
        let server = Arc::clone(&context.server);
        let auth = Auth::new(Arc::clone(&server), Port::Sentinel, slot, socket.client, Arc::clone(&client));
        SentinelConnection {
            server,
            sentinel,
            client,
            socket,
            state: State::Open,
            input: Input::new(Rc::clone(&context.input_budget), auth.request_limits()),
            output: BytesMut::new(),
            version: ProtocolVersion::default(),
            auth,
            subscriptions: Subscriptions::default(),
        }
    }

    /// Serves the client until either side closes the connection.
    ///
    /// A shutdown closes it last. node-redis reacts to that by dropping its data connection, with any requests in
    /// flight.
    pub(crate) async fn run(mut self, drain: &Drain) {
        let mut events = self.sentinel.events();
        drain.mark_answered();
        loop {
            while self.can_start() && self.answer_next() {}
            if self.state != State::Open && self.output.is_empty() && !self.socket.needs_flush() {
                return match self.state {
                    _ if drain.stage() != Stage::Serving => self.socket.close_after_delivery().await,
                    State::Lingering => self.socket.linger().await,
                    _ => self.socket.close().await,
                };
            }
            tokio::select! {
                biased;
                event = events.recv() => {
                    // A client that would miss an event must reconnect and ask.
                    let Some(event) = event.ok().filter(|_| self.output.len() < MAX_SUBSCRIBER_OUTPUT) else { return };
                    self.subscriptions.deliver(&event, &mut ReplyWriter::new(&mut self.output, self.version));
                }
                () = drain.ending(), if self.state == State::Open => self.state = State::Draining,
                result = std::future::poll_fn(|cx| self.poll_socket(cx)) => {
                    if result.is_err() {
                        return;
                    }
                }
            }
        }
    }

    fn can_start(&self) -> bool {
        self.state == State::Open && self.output.len() < MAX_OUTPUT && self.auth.allows_requests(self.output.len())
    }

    /// Returns `Ready` when bytes were transferred or a login delay ended. An error ends the connection.
    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.auth.poll_timeout(cx).is_ready() || self.auth.poll_revoked(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
        if self.auth.poll_delay_end(cx).is_ready()
            || !self.auth.is_delayed() && self.socket.poll_send(cx, &mut self.output)?.is_ready()
        {
            return Poll::Ready(Ok(()));
        }
        if !self.can_start() {
            return Poll::Pending;
        }
        // Requests are too small to be charged to the thread's budget, so this cannot fail.
        self.input.reserve(None);
        if ready!(self.input.poll_read(cx, &mut self.socket))? == 0 {
            self.state = State::Closing;
        }
        Poll::Ready(Ok(()))
    }

    /// Answers the next complete request. Returns `false` if there is none.
    fn answer_next(&mut self) -> bool {
        if !self.auth.follow_users() {
            return false;
        }
        let reply = match self.input.next_request() {
            Ok(None) => return false,
            Ok(Some(arguments)) => self.dispatch(arguments),
            Err(error) => {
                self.state = State::Lingering;
                Some(Frame::error(error.to_string()))
            }
        };
        reply.inspect(|reply| reply.write(&mut ReplyWriter::new(&mut self.output, self.version)));
        true
    }

    /// Executes a request. Returns its reply, unless that is already written.
    fn dispatch(&mut self, arguments: Arguments) -> Option<Frame> {
        use ConnectionRequest as R;
        use SentinelRequest::{Query, Shared, Subscribe, Unsubscribe};
        let command = arguments.first().map_or_else(String::new, |name| quote(name)).to_ascii_lowercase();
        let request = match request::parse(arguments) {
            Ok(request) => request,
            Err(error) => return Some(Frame::error(error)),
        };
        if !self.auth.is_authenticated() && !matches!(request, Shared(R::Auth(_) | R::Hello(_) | R::Quit | R::Reset)) {
            return Some(Frame::error(NO_AUTH));
        }
        // In RESP2, a client could not tell an ordinary reply from a message.
        let is_restricted = self.version == ProtocolVersion::Resp2 && !self.subscriptions.is_empty();
        let writer = &mut ReplyWriter::new(&mut self.output, self.version);
        Some(match request {
            Subscribe(kind, names) => {
                self.subscriptions.add(kind, &names, writer);
                return None;
            }
            Unsubscribe(kind, names) => {
                self.subscriptions.remove(kind, names, writer);
                return None;
            }
            Shared(R::Quit) => {
                (self.state, self.subscriptions) = (State::Closing, Subscriptions::default());
                Frame::OK
            }
            Shared(R::Reset) => {
                self.auth.reset(&mut self.input);
                self.client.set_name(b"");
                (self.version, self.subscriptions) = Default::default();
                Frame::simple("RESET")
            }
            Shared(R::Ping(text)) if is_restricted => {
                Frame::Array(vec![Frame::bulk("pong"), Frame::bulk(text.unwrap_or_default())])
            }
            _ if is_restricted => Frame::error(format!(
                "ERR Can't execute '{command}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET \
                 are allowed in this context"
            )),
            Query(query) => self.report().reply(&query),
            Shared(request) => self.execute(request),
        })
    }

    /// Executes a command that the data port also has.
    fn execute(&mut self, request: ConnectionRequest) -> Frame {
        use ConnectionRequest as R;
        match request {
            R::Auth(credentials) => self.auth.authenticate(&credentials, &mut self.input),
            R::Hello(hello) => self.hello(&hello).unwrap_or_else(|error| error),
            R::Role => {
                let masters = vec![Frame::bulk(self.sentinel.name.clone())];
                Frame::Array(vec![Frame::bulk("sentinel"), Frame::Array(masters)])
            }
            R::Info(sections) => {
                Frame::bulk(info::sentinel::info(&self.server, &self.sentinel, &self.report(), &sections))
            }
            R::ClientId => Frame::Integer(self.client.id() as i64),
            R::ClientGetName => {
                Some(self.client.name()).filter(|name| !name.is_empty()).map_or(Frame::Null, Frame::Bulk)
            }
            R::ClientSetName(name) => {
                self.client.set_name(&name);
                Frame::OK
            }
            R::ClientSetInfo { attribute, value } => {
                self.client.set_library(attribute, &value);
                Frame::OK
            }
            request => request.constant_reply().unwrap_or_else(|| {
                Frame::error("ERR the Sentinel port has only CLIENT ID, GETNAME, SETNAME and SETINFO")
            }),
        }
    }

    fn hello(&mut self, request: &Hello) -> Result<Frame, Frame> {
        hello::check(request, &mut self.auth, &mut self.input)?;
        request.name.iter().for_each(|name| self.client.set_name(name));
        self.version = request.version.unwrap_or(self.version);
        Ok(hello::reply(Port::Sentinel, self.version, self.client.id()))
    }

    fn report(&self) -> Report<'_> {
        Report { name: &self.sentinel.name, topology: Topology::of(&self.server.replica), local_ip: self.socket.local }
    }
}
