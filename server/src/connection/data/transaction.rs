//! The commands queued between `MULTI` and `EXEC`.
//!
//! `EXEC` takes them with `Transaction::exec`. `resolve` then answers the *local* requests, which involve no keys, and
//! the caller executes the rest as one command or one script call.

use super::watch::Watches;
use crate::auth::needs::Needs;
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::input::ENTRY_OVERHEAD;
use crate::context::ServerContext;
use crate::discovery::slot_check::Slots;
use crate::redis::{
    CommandSpec, ConnectionRequest, InMulti, LocalRequest, PubSubRequest, Request, RequestError, Shape, WaitsFor,
};
use crate::resp::{Arguments, Frame, ProtocolVersion, ReplyWriter};
use bytes::{Bytes, BytesMut};
use skink_engine::command::{Plan, Precondition};
use skink_engine::key::Space;
use skink_engine::key::slot::Slot;
use thiserror::Error;

/// The bytes of replies to a transaction's local requests after which those with long replies fail.
const MAX_LOCAL_REPLIES_LEN: usize = 1 << 20;
/// Each counts as at least this long, because even a short one can take much work.
const MIN_LOCAL_REPLY_LEN: usize = 256;

const LOCAL_REPLIES_TOO_LONG: &str =
    "ERR the replies to INFO and other server commands in this transaction exceed 1 MiB; send them outside MULTI";

/// Why a request cannot be queued. The error's text is the reply.
#[derive(Debug, Error)]
pub(crate) enum QueueError {
    #[error("ERR Command not allowed inside a transaction")]
    NotAllowed,
    /// The transaction exceeds a limit. Holds the reason.
    #[error("ERR {0}")]
    OverLimit(String),
}

/// A queued request.
pub(crate) struct Queued {
    spec: &'static CommandSpec,
    /// A command on keys, a script or a [`LocalRequest`], or else the reply that is already known.
    request: Result<Request<Plan>, Frame>,
}

/// Copies arguments that are about to be queued, so that they do not pin the whole input buffer. Returns their bytes.
pub(crate) fn detach(arguments: &mut Arguments) -> usize {
    // The name of the command is not kept.
    let mut copy = Bytes::from(arguments.get(1..).unwrap_or_default().concat());
    arguments.iter_mut().skip(1).for_each(|argument| *argument = copy.split_to(argument.len()));
    arguments.iter().skip(1).map(|argument| argument.len() + size_of::<Bytes>()).sum()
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
        /// The slots of the commands, if the server checks slots.
        slots: Slots,
    },
    /// A command was rejected. Later ones are discarded, and `EXEC` fails.
    Aborted,
}

/// A connection's transaction.
#[derive(Default)]
pub(crate) struct Transaction(State);

impl Transaction {
    /// Returns whether the connection is between `MULTI` and `EXEC`.
    pub(crate) fn is_open(&self) -> bool {
        !matches!(self.0, State::Closed)
    }

    /// Returns the number of queued commands, or `None` outside a transaction.
    pub(crate) fn queued(&self) -> Option<usize> {
        match &self.0 {
            State::Closed => None,
            State::Queuing { commands, .. } => Some(commands.len()),
            State::Aborted => Some(0),
        }
    }

    /// Returns the approximate memory used, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match &self.0 {
            State::Queuing { commands, bytes, .. } => bytes + commands.len() * (ENTRY_OVERHEAD + Plan::OVERHEAD),
            State::Closed | State::Aborted => 0,
        }
    }

    fn requests(&self) -> &[Queued] {
        if let State::Queuing { commands, .. } = &self.0 { commands } else { &[] }
    }

    /// Returns the permissions that the queued requests need.
    pub(crate) fn needs(&self) -> impl Iterator<Item = Needs<'_>> {
        self.requests().iter().map(|Queued { spec, request }| {
            request.as_ref().map_or(Needs::of_spec(spec), |request| Needs::of_request(spec, request))
        })
    }

    /// Returns the database that a queued `SELECT` has chosen for the commands after it.
    pub(crate) fn database(&self) -> Option<Space> {
        if let State::Queuing { database, .. } = self.0 { database } else { None }
    }

    pub(crate) fn slots(&self) -> Slots {
        if let State::Queuing { slots, .. } = self.0 { slots } else { Slots::None }
    }

    /// Records the slot of a request that is about to be queued, if a transaction is open.
    pub(crate) fn add_slot(&mut self, slot: Slot) {
        if let State::Queuing { slots, .. } = &mut self.0 {
            *slots = slots.and(Slots::One(slot));
        }
    }

    /// Returns what `EXEC` waits for.
    pub(crate) fn waits_for(&self, watches: &Watches) -> WaitsFor {
        if self.requests().iter().any(|queued| matches!(queued.request, Ok(Request::Connection(..)))) {
            // Local replies must reflect earlier requests, and only one transaction's may be held in memory.
            WaitsFor::Everything
        } else if !self.has_scripts() {
            WaitsFor::Scripts
        } else if watches.is_empty() {
            WaitsFor::Commands
        } else {
            // An earlier script may still find that a watched key has appeared.
            WaitsFor::Everything
        }
    }

    /// Returns whether `EXEC` must be a script call.
    pub(crate) fn has_scripts(&self) -> bool {
        self.requests().iter().any(|queued| matches!(queued.request, Ok(Request::Script { .. })))
    }

    /// Returns the queued commands on keys.
    pub(crate) fn commands(&self) -> impl Iterator<Item = &Plan> {
        self.requests().iter().filter_map(|queued| match &queued.request {
            Ok(Request::Execute { command, .. }) => Some(command),
            _ => None,
        })
    }

    /// Returns the queued requests about subscriptions.
    pub(crate) fn pubsub_requests(&self) -> impl Iterator<Item = &PubSubRequest> {
        self.requests().iter().filter_map(|queued| match &queued.request {
            Ok(Request::Connection(ConnectionRequest::Local(LocalRequest::PubSub(request)), _)) => Some(request),
            _ => None,
        })
    }

    /// Handles `MULTI`.
    pub(crate) fn begin(&mut self, pipeline: &mut Pipeline) {
        if self.is_open() {
            return pipeline.error("ERR MULTI calls can not be nested");
        }
        self.0 = State::Queuing { commands: Vec::new(), bytes: 0, database: None, slots: Slots::None };
        pipeline.ok();
    }

    /// Makes `EXEC` fail if a transaction is open, and frees its commands.
    pub(crate) fn abort(&mut self) {
        if self.is_open() {
            self.0 = State::Aborted;
        }
    }

    /// Drops the transaction and the watched keys.
    pub(crate) fn discard(&mut self, watches: &mut Watches) {
        self.0 = State::Closed;
        watches.clear();
    }

    /// Queues a request. As in Redis, one with invalid arguments reports its error in the `EXEC` reply, and the other
    /// commands still execute. If this returns an error, the caller must abort the transaction.
    pub(crate) fn queue(
        &mut self,
        server: &ServerContext,
        spec: &'static CommandSpec,
        request: Result<Request<Plan>, RequestError>,
        arguments_len: usize,
    ) -> Result<(), QueueError> {
        let (len, request) = match request {
            // A blocking command does not wait in a transaction.
            Ok(Request::Execute { command, .. }) => {
                // A call carries no key digests.
                (command.encoded_len(), Ok(Request::Execute { command, shape: Shape::Plain }))
            }
            Ok(request @ Request::Script { .. }) => (arguments_len, Ok(request)),
            Ok(Request::Connection(request, waits_for)) => match (spec.rules.in_multi, request) {
                (InMulti::Ignored, _) => (0, Err(Frame::OK)),
                (InMulti::Fails(error), _) => (0, Err(Frame::error(error))),
                (InMulti::Queued | InMulti::QueuedWithLongReply, ConnectionRequest::Local(request)) => {
                    if let (LocalRequest::Select(new), State::Queuing { database, .. }) = (&request, &mut self.0) {
                        *database = Some(*new);
                    }
                    if let LocalRequest::Query(query) = &request
                        && let Some(reply) = query.constant_reply()
                    {
                        (arguments_len, Err(reply))
                    } else {
                        (arguments_len, Ok(Request::Connection(request.into(), waits_for)))
                    }
                }
                _ => return Err(QueueError::NotAllowed),
            },
            Err(error) => {
                let text = error.to_string();
                (text.len(), Err(Frame::error(text)))
            }
        };
        self.push(server, len, Queued { spec, request })
    }

    /// Returns whether an earlier error has aborted the open transaction.
    pub(crate) fn is_aborted(&self) -> bool {
        matches!(self.0, State::Aborted)
    }

    fn push(&mut self, server: &ServerContext, len: usize, queued: Queued) -> Result<(), QueueError> {
        let max_len = server.replica.max_batch_len();
        match &mut self.0 {
            State::Queuing { commands, bytes, .. } if *bytes + len <= max_len => {
                commands.push(queued);
                *bytes += len;
                Ok(())
            }
            State::Aborted if len <= max_len => Ok(()),
            _ => Err(QueueError::OverLimit(format!(
                "the transaction is too large: it must have at most {max_len} bytes; use a pipeline without MULTI"
            ))),
        }
    }

    /// Handles `EXEC`: either replies, or returns the requests to [`resolve`] and execute, with their preconditions.
    pub(crate) fn exec(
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
pub(crate) fn resolve(
    queued: Vec<Queued>,
    mut answer: impl FnMut(LocalRequest) -> Frame,
) -> Vec<Result<Request<Plan>, Frame>> {
    let mut replies_len = 0;
    let entries = queued.into_iter().map(|queued| {
        let request = match queued.request? {
            Request::Connection(ConnectionRequest::Local(request), _) => request,
            request => return Ok(request),
        };
        if queued.spec.rules.in_multi != InMulti::QueuedWithLongReply {
            return Err(answer(request));
        }
        if replies_len >= MAX_LOCAL_REPLIES_LEN {
            return Err(Frame::error(LOCAL_REPLIES_TOO_LONG));
        }
        let reply = answer(request);
        let mut encoded = BytesMut::new();
        reply.write(&mut ReplyWriter::new(&mut encoded, ProtocolVersion::default()));
        replies_len += encoded.len().max(MIN_LOCAL_REPLY_LEN);
        Err(reply)
    });
    entries.collect()
}
