//! The commands queued between `MULTI` and `EXEC`.

use super::input::ENTRY_OVERHEAD;
use super::pipeline::Pipeline;
use super::watch::Watches;
use crate::auth::needs::Needs;
use crate::context::ServerContext;
use crate::redis::{self, CommandSpec, ConnectionRequest, Request, RequestError, Shape};
use crate::resp::Frame;
use skink_engine::command::Command;
use skink_engine::evaluate::oversized_value;

/// Maximum number of commands in a transaction.
const MAX_COMMANDS: usize = 65_535;

const TOO_LARGE: &str = "ERR the transaction is too large: it must have at most 65535 commands and fit in one log \
    write; use a pipeline without MULTI";

/// A queued request. One without an engine command carries its reply in the shape.
struct Queued {
    spec: &'static CommandSpec,
    command: Option<Command>,
    shape: Shape,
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
        commands.iter().map(|Queued { spec, command, shape }| match command {
            Some(command) => Needs::of_command(spec, command, shape),
            None => Needs::of_spec(spec),
        })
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
            // Redis would execute these two, so the client does not expect its transaction to run without them.
            Err(error @ RequestError::ExpireXxWithLt) => Err(error.to_string()),
            Ok(Request::Execute { command, shape }) => match oversized_value(&command, server.max_value_len()) {
                Some(error) => Err(format!("ERR {error}")),
                None => self.push(server, command.size(), Queued { spec, command: Some(command), shape }),
            },
            Ok(Request::Connection(ConnectionRequest::Unwatch)) => self.queue_reply(server, spec, Frame::OK),
            Ok(Request::Connection(request)) => {
                let reply = request.constant_reply().ok_or("ERR Command not allowed inside a transaction")?;
                self.queue_reply(server, spec, reply)
            }
            Err(error) => {
                let text = error.to_string();
                self.push(server, text.len(), Queued { spec, command: None, shape: Shape::Answer(Frame::error(text)) })
            }
        }
    }

    /// Like [`Transaction::queue`], for a request whose reply is already known.
    pub(super) fn queue_reply(
        &mut self,
        server: &ServerContext,
        spec: &'static CommandSpec,
        reply: Frame,
    ) -> Result<(), String> {
        let len = if let Frame::Bulk(text) = &reply { text.len() } else { 0 };
        self.push(server, len, Queued { spec, command: None, shape: Shape::Answer(reply) })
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

    /// Handles `EXEC`: either replies, or returns the command to execute.
    pub(super) fn exec(&mut self, watches: &mut Watches, pipeline: &mut Pipeline) -> Option<(Command, Shape)> {
        if !self.is_open() {
            pipeline.error("ERR EXEC without MULTI");
            return None;
        }
        let (has_failed_watch, watched) = (watches.has_failed(), watches.clear());
        match std::mem::take(&mut self.0) {
            State::Queuing { commands, .. } if !has_failed_watch => {
                if !commands.is_empty() || !watched.is_empty() {
                    let commands = commands.into_iter().map(|queued| (queued.command, queued.shape)).collect();
                    return Some(redis::transaction(commands, watched, false));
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
