//! The commands queued between `MULTI` and `EXEC`.

use super::input::ENTRY_OVERHEAD;
use super::local;
use super::pipeline::Pipeline;
use super::watch::Watches;
use crate::auth::needs::Needs;
use crate::context::ServerContext;
use crate::redis::{self, CommandSpec, ConnectionRequest, Request, RequestError, Shape};
use crate::resp::Frame;
use skink_engine::command::Command;
use skink_engine::command::oversized_value;

/// Maximum number of commands in a transaction.
const MAX_COMMANDS: usize = 65_535;

const TOO_LARGE: &str = "ERR the transaction is too large: it must have at most 65535 commands and fit in one log \
    write; use a pipeline without MULTI";

/// The bytes of replies to a transaction's local requests after which those with long replies fail.
const MAX_LOCAL_REPLIES_LEN: usize = 1 << 20;

const LOCAL_REPLIES_TOO_LONG: &str =
    "ERR the replies to INFO and CLIENT GETNAME in this transaction exceed 1 MiB; send them outside MULTI";

/// A queued request.
struct Queued {
    spec: &'static CommandSpec,
    action: Action,
}

/// What `EXEC` does for a queued request.
enum Action {
    Execute(Command, Shape),
    /// The connection answers the request when it handles `EXEC`.
    Local(Box<ConnectionRequest>),
    Reply(Frame),
}

#[derive(Default)]
enum State {
    #[default]
    Closed,
    Queuing {
        commands: Vec<Queued>,
        /// Total bytes of the commands and replies.
        bytes: usize,
    },
    /// A command was rejected. Later ones are discarded, and `EXEC` fails.
    Aborted,
}

/// A connection's transaction.
#[derive(Default)]
pub(super) struct Transaction(State);

impl Transaction {
    /// Returns whether the connection is between `MULTI` and `EXEC`.
    pub(super) fn is_open(&self) -> bool {
        !matches!(self.0, State::Closed)
    }

    /// Returns the number of queued commands, or `None` outside a transaction.
    pub(super) fn queued(&self) -> Option<usize> {
        match &self.0 {
            State::Closed => None,
            State::Queuing { commands, .. } => Some(commands.len()),
            State::Aborted => Some(0),
        }
    }

    /// Returns the approximate memory used, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match &self.0 {
            State::Queuing { commands, bytes } => bytes + commands.len() * ENTRY_OVERHEAD,
            State::Closed | State::Aborted => 0,
        }
    }

    /// Returns the permissions that the queued requests need.
    pub(super) fn needs(&self) -> impl Iterator<Item = Needs<'_>> {
        let commands: &[Queued] = if let State::Queuing { commands, .. } = &self.0 { commands } else { &[] };
        commands.iter().map(|Queued { spec, action }| match action {
            Action::Execute(command, shape) => Needs::of_command(spec, command, shape),
            Action::Local(_) | Action::Reply(_) => Needs::of_spec(spec),
        })
    }

    /// Returns whether `EXEC` will have requests for the connection to answer.
    pub(super) fn has_local_requests(&self) -> bool {
        let is_local = |queued: &Queued| matches!(queued.action, Action::Local(_));
        matches!(&self.0, State::Queuing { commands, .. } if commands.iter().any(is_local))
    }

    /// Handles `MULTI`.
    pub(super) fn begin(&mut self, pipeline: &mut Pipeline) {
        if self.is_open() {
            return pipeline.error("ERR MULTI calls can not be nested");
        }
        self.0 = State::Queuing { commands: Vec::new(), bytes: 0 };
        pipeline.ok();
    }

    /// Makes `EXEC` fail if a transaction is open, and frees its commands.
    pub(super) fn abort(&mut self) {
        if self.is_open() {
            self.0 = State::Aborted;
        }
    }

    /// Drops the transaction and the watched keys.
    pub(super) fn discard(&mut self, watches: &mut Watches) {
        self.0 = State::Closed;
        watches.clear();
    }

    /// Queues a request. As in Redis, one with invalid arguments reports its error in the `EXEC` reply, and the other
    /// commands still execute. If this returns an error, the caller must abort the transaction.
    pub(super) fn queue(
        &mut self,
        server: &ServerContext,
        spec: &'static CommandSpec,
        request: Result<Request, RequestError>,
    ) -> Result<(), String> {
        match request {
            // Redis would execute this command, so the client does not expect its transaction to run without it.
            Ok(Request::Execute { command, shape }) => match oversized_value(&command, server.max_value_len()) {
                Some(error) => Err(format!("ERR {error}")),
                None => self.push(server, command.size(), Queued { spec, action: Action::Execute(command, shape) }),
            },
            Ok(Request::Connection(ConnectionRequest::Unwatch)) => self.queue_reply(server, spec, Frame::OK),
            Ok(Request::Connection(request)) => {
                if let Some(len) = local::arguments_len(&request) {
                    return self.push(server, len, Queued { spec, action: Action::Local(Box::new(request)) });
                }
                let reply = request.constant_reply().ok_or("ERR Command not allowed inside a transaction")?;
                self.queue_reply(server, spec, reply)
            }
            Err(error) => {
                let text = error.to_string();
                self.push(server, text.len(), Queued { spec, action: Action::Reply(Frame::error(text)) })
            }
        }
    }

    /// Like [`Transaction::queue`], for a request whose reply is already known.
    fn queue_reply(&mut self, server: &ServerContext, spec: &'static CommandSpec, reply: Frame) -> Result<(), String> {
        let len = if let Frame::Bulk(text) = &reply { text.len() } else { 0 };
        self.push(server, len, Queued { spec, action: Action::Reply(reply) })
    }

    fn push(&mut self, server: &ServerContext, len: usize, queued: Queued) -> Result<(), String> {
        let max_len = server.replica.max_batch_len();
        match &mut self.0 {
            State::Queuing { commands, bytes } if commands.len() < MAX_COMMANDS && *bytes + len <= max_len => {
                commands.push(queued);
                *bytes += len;
                Ok(())
            }
            State::Aborted if len <= max_len => Ok(()),
            _ => Err(TOO_LARGE.into()),
        }
    }

    /// Handles `EXEC`: either replies, or returns the command to execute. `answer` executes a local request.
    pub(super) fn exec(
        &mut self,
        watches: &mut Watches,
        pipeline: &mut Pipeline,
        answer: impl FnMut(&ConnectionRequest) -> Frame,
    ) -> Option<(Command, Shape)> {
        if !self.is_open() {
            pipeline.error("ERR EXEC without MULTI");
            return None;
        }
        let (has_failed_watch, watched) = (watches.has_failed(), watches.clear());
        match std::mem::take(&mut self.0) {
            State::Queuing { commands, .. } if !has_failed_watch => {
                if !commands.is_empty() || !watched.is_empty() {
                    return Some(redis::transaction(resolve(commands, answer), watched, false));
                }
                pipeline.reply(|writer| writer.array(0));
            }
            // A client that watches keys handles a null reply. Otherwise its library may mistake a null for success.
            State::Queuing { .. } if !watched.is_empty() => pipeline.reply(|writer| writer.null_array()),
            _ => pipeline.error("EXECABORT Transaction discarded because of previous errors."),
        }
        None
    }
}

/// Answers the local requests, and returns the entries for [`redis::transaction`].
fn resolve(
    commands: Vec<Queued>,
    mut answer: impl FnMut(&ConnectionRequest) -> Frame,
) -> Vec<(Option<Command>, Shape)> {
    let mut replies_len = 0;
    let entries = commands.into_iter().map(|queued| match queued.action {
        Action::Execute(command, shape) => (Some(command), shape),
        Action::Reply(reply) => (None, Shape::Answer(reply)),
        Action::Local(request) => {
            let may_be_long = matches!(*request, ConnectionRequest::Info(_) | ConnectionRequest::ClientGetName);
            let has_room = !may_be_long || replies_len < MAX_LOCAL_REPLIES_LEN;
            let reply = if has_room { answer(&request) } else { Frame::error(LOCAL_REPLIES_TOO_LONG) };
            replies_len += if let Frame::Bulk(text) = &reply { text.len() } else { 0 };
            (None, Shape::Answer(reply))
        }
    });
    entries.collect()
}
