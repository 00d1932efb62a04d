//! The commands queued between `MULTI` and `EXEC`.

use super::input::ENTRY_OVERHEAD;
use super::local::{self, ReplyLength};
use super::pipeline::Pipeline;
use super::watch::Watches;
use crate::auth::needs::Needs;
use crate::context::ServerContext;
use crate::redis::{CommandSpec, ConnectionRequest, PubSubRequest, Request, RequestError};
use crate::resp::{Arguments, Frame, ProtocolVersion, ReplyWriter};
use bytes::{Bytes, BytesMut};
use skink_engine::command::{CommandError, Precondition};
use skink_engine::key::Space;

/// Maximum number of commands in a transaction.
const MAX_COMMANDS: usize = 65_535;

const TOO_LARGE: &str = "ERR the transaction is too large: it must have at most 65535 commands and fit in one log \
    write; use a pipeline without MULTI";

/// The bytes of replies to a transaction's local requests after which those with long replies fail.
const MAX_LOCAL_REPLIES_LEN: usize = 1 << 20;
/// Each counts as at least this long, because even a short one can take much work.
const MIN_LOCAL_REPLY_LEN: usize = 256;

const LOCAL_REPLIES_TOO_LONG: &str =
    "ERR the replies to INFO and other server commands in this transaction exceed 1 MiB; send them outside MULTI";

/// A queued request.
pub(super) struct Queued {
    spec: &'static CommandSpec,
    /// A command on keys, a script or a [local] request, or else the reply that is already known.
    request: Result<Request, Frame>,
}

/// The bytes of a request's arguments.
pub(super) struct ArgumentLens {
    total: usize,
    longest: usize,
}

/// Copies arguments that are about to be queued, so that they do not pin the whole input buffer.
pub(super) fn detach(arguments: &mut Arguments) -> ArgumentLens {
    arguments.iter_mut().for_each(|argument| *argument = Bytes::copy_from_slice(argument));
    let lens = || arguments.iter().skip(1).map(Bytes::len);
    ArgumentLens { total: lens().map(|len| len + size_of::<Bytes>()).sum(), longest: lens().max().unwrap_or(0) }
}

#[derive(Default)]
enum State {
    #[default]
    Closed,
    Queuing {
        commands: Vec<Queued>,
        /// Total bytes of the commands and replies.
        bytes: usize,
        /// The database of the last queued `SELECT`.
        database: Option<Space>,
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
            State::Queuing { commands, bytes, .. } => bytes + commands.len() * ENTRY_OVERHEAD,
            State::Closed | State::Aborted => 0,
        }
    }

    /// Returns the permissions that the queued requests need.
    pub(super) fn needs(&self) -> impl Iterator<Item = Needs<'_>> {
        let commands: &[Queued] = if let State::Queuing { commands, .. } = &self.0 { commands } else { &[] };
        commands.iter().map(|Queued { spec, request }| {
            request.as_ref().map_or(Needs::of_spec(spec), |it| Needs::of_request(spec, it))
        })
    }

    /// Returns the database that a queued `SELECT` has chosen for the commands after it.
    pub(super) fn database(&self) -> Option<Space> {
        if let State::Queuing { database, .. } = self.0 { database } else { None }
    }

    /// Returns whether `EXEC` will have requests for the connection to answer.
    pub(super) fn has_local_requests(&self) -> bool {
        let is_local = |queued: &Queued| matches!(queued.request, Ok(Request::Connection(_)));
        matches!(&self.0, State::Queuing { commands, .. } if commands.iter().any(is_local))
    }

    /// Returns whether `EXEC` must be a script call.
    pub(super) fn has_scripts(&self) -> bool {
        let is_script = |queued: &Queued| matches!(queued.request, Ok(Request::Script { .. }));
        matches!(&self.0, State::Queuing { commands, .. } if commands.iter().any(is_script))
    }

    /// Returns the queued requests about subscriptions.
    pub(super) fn pubsub_requests(&self) -> impl Iterator<Item = &PubSubRequest> {
        let commands: &[Queued] = if let State::Queuing { commands, .. } = &self.0 { commands } else { &[] };
        commands.iter().filter_map(|queued| match &queued.request {
            Ok(Request::Connection(ConnectionRequest::PubSub(request))) => Some(request),
            _ => None,
        })
    }

    /// Handles `MULTI`.
    pub(super) fn begin(&mut self, pipeline: &mut Pipeline) {
        if self.is_open() {
            return pipeline.error("ERR MULTI calls can not be nested");
        }
        self.0 = State::Queuing { commands: Vec::new(), bytes: 0, database: None };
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
        lens: ArgumentLens,
    ) -> Result<(), String> {
        let (len, request) = match request {
            // Redis would execute this command, so the client does not expect its transaction to run without it.
            Ok(Request::Execute { .. }) if lens.longest > server.max_value_len() => {
                let error = CommandError::ValueTooLong { len: lens.longest as u64, max: server.max_value_len() };
                return Err(format!("ERR {error}"));
            }
            Ok(Request::Execute { command, shape }) => (command.size(), Ok(Request::Execute { command, shape })),
            Ok(request @ Request::Script { .. }) => (lens.total, Ok(request)),
            Ok(Request::Connection(ConnectionRequest::Unwatch)) => (0, Err(Frame::OK)),
            Ok(_) if spec.name == "ssubscribe" => {
                (0, Err(Frame::error("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client")))
            }
            Ok(Request::Connection(request)) => {
                local::reply_length(&request).ok_or("ERR Command not allowed inside a transaction")?;
                if let (ConnectionRequest::Select(new), State::Queuing { database, .. }) = (&request, &mut self.0) {
                    *database = Some(*new);
                }
                (lens.total, request.constant_reply().map_or(Ok(Request::Connection(request)), Err))
            }
            Err(error) => {
                let text = error.to_string();
                (text.len(), Err(Frame::error(text)))
            }
        };
        self.push(server, len, Queued { spec, request })
    }

    fn push(&mut self, server: &ServerContext, len: usize, queued: Queued) -> Result<(), String> {
        let max_len = server.replica.max_batch_len();
        match &mut self.0 {
            State::Queuing { commands, bytes, .. } if commands.len() < MAX_COMMANDS && *bytes + len <= max_len => {
                commands.push(queued);
                *bytes += len;
                Ok(())
            }
            State::Aborted if len <= max_len => Ok(()),
            _ => Err(TOO_LARGE.into()),
        }
    }

    /// Handles `EXEC`: either replies, or returns the requests to [`resolve`] and execute, with their preconditions.
    pub(super) fn exec(
        &mut self,
        watches: &mut Watches,
        pipeline: &mut Pipeline,
    ) -> Option<(Vec<Queued>, Vec<Precondition>)> {
        if !self.is_open() {
            pipeline.error("ERR EXEC without MULTI");
            return None;
        }
        let (has_failed_watch, watched) = (watches.has_failed(), watches.clear());
        match std::mem::take(&mut self.0) {
            State::Queuing { commands, .. } if !has_failed_watch => {
                if !commands.is_empty() || !watched.is_empty() {
                    return Some((commands, watched));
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

/// Answers the local requests, and returns each request that remains, or else its reply.
pub(super) fn resolve(
    queued: Vec<Queued>,
    mut answer: impl FnMut(ConnectionRequest) -> Frame,
) -> Vec<Result<Request, Frame>> {
    let mut replies_len = 0;
    let entries = queued.into_iter().map(|queued| match queued.request? {
        request @ (Request::Execute { .. } | Request::Script { .. }) => Ok(request),
        Request::Connection(request) if local::reply_length(&request) == Some(ReplyLength::Short) => {
            Err(answer(request))
        }
        Request::Connection(_) if replies_len >= MAX_LOCAL_REPLIES_LEN => Err(Frame::error(LOCAL_REPLIES_TOO_LONG)),
        Request::Connection(request) => {
            let (reply, mut encoded) = (answer(request), BytesMut::new());
            reply.write(&mut ReplyWriter::new(&mut encoded, ProtocolVersion::default()));
            replies_len += encoded.len().max(MIN_LOCAL_REPLY_LEN);
            Err(reply)
        }
    });
    entries.collect()
}
