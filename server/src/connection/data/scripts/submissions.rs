//! Sends a connection's script calls to the replica, in order, in groups called *submissions*. Several are in flight.
//!
//! Client libraries multiplex many requests over one connection. If a submission waited for the answer to the previous
//! one, each of their calls would take two round trips.
//!
//! ```text
//! push --> unsent --send--> in flight --outcome--> answered
//!            ^--all answers are in-- returned <--' no outcome: it has not run, nor has any later call
//! ```

use super::aborts::Submitter;
use crate::connection::admin::audit;
use crate::context::ServerContext;
use crate::proxy::barrier::unless_stalled;
use crate::script::call::Answer;
use bytes::Bytes;
use skink_engine::command::Reply;
use skink_replication::batch::round::{CallOutcome, Caller, Client};
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::constants::sizes::{MAX_CALL_LEN, MAX_SUBMISSION_CALLS};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// The most submissions in flight.
const MAX_IN_FLIGHT: usize = 32;
/// The calls in flight may always have this many bytes.
const MIN_WINDOW_LEN: usize = 256 << 10;

/// The outcomes of consecutive calls.
pub(super) type Outcomes = Vec<Result<Answer, WriteError>>;

/// A submission in flight.
struct Sent {
    calls: Vec<Bytes>,
    /// An error applies to all unanswered calls of the connection.
    answer: Pin<Box<dyn Future<Output = Result<Outcomes, WriteError>>>>,
}

/// The encoded calls that the replica has not answered. In their order, they are returned, in flight or unsent.
#[derive(Default)]
pub(super) struct UnansweredCalls {
    /// The replica has a weak reference. Dropping this withdraws the calls that wait behind a long round.
    client: Arc<Client>,
    /// The calls that the replica has given back without running them. They are sent again once none is in flight.
    returned: Vec<Bytes>,
    in_flight: VecDeque<Sent>,
    unsent: VecDeque<Bytes>,
    /// The bytes of the calls in flight, and of those in the last answer.
    in_flight_len: usize,
    answered_len: usize,
}

impl UnansweredCalls {
    pub(super) fn push(&mut self, call: Bytes) {
        self.unsent.push_back(call);
    }

    pub(super) fn has_any_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns whether a call of `len` bytes may join those in flight. Calls that do not fit in their round are sent
    /// again, so little more is in flight than the last round took.
    fn fits(&self, len: usize) -> bool {
        self.in_flight_len == 0
            || self.in_flight_len + len <= (2 * self.answered_len).clamp(MIN_WINDOW_LEN, MAX_CALL_LEN)
    }

    /// Returns whether there is a submission to [send](UnansweredCalls::send).
    pub(super) fn can_send(&self) -> bool {
        self.returned.is_empty()
            && self.in_flight.len() < MAX_IN_FLIGHT
            && self.unsent.front().is_some_and(|call| self.fits(call.len()))
    }

    /// Sends the first unsent calls as one submission. `is_alone` says that no other client's calls are expected.
    pub(super) fn send(&mut self, server: &Arc<ServerContext>, submitter: Submitter, is_alone: bool) {
        let mut calls = Vec::new();
        while calls.len() < MAX_SUBMISSION_CALLS && self.can_send() {
            calls.extend(self.unsent.pop_front().inspect(|call| self.in_flight_len += call.len()));
        }
        let (sender, receiver) = oneshot::channel();
        let (weak_server, owner) = (Arc::downgrade(server), submitter.owner);
        let reply = move |outcomes: Vec<CallOutcome>| {
            let Some(server) = weak_server.upgrade() else { return };
            drop(sender.send(Ok(outcomes.into_iter().map(|outcome| decode(&server, &submitter, outcome)).collect())));
        };
        let caller = Caller { client: Arc::downgrade(&self.client), follows_previous: self.has_any_in_flight() };
        match is_alone {
            true => server.replica.submit_calls_and_help(owner, calls.clone(), caller, Box::new(reply)),
            false => server.replica.submit_calls(owner, calls.clone(), Some(caller), Box::new(reply)),
        }
        let answer = unless_stalled(Arc::clone(&server.replica), receiver, |errors| errors.uncertain);
        let answer =
            async { answer.await.unwrap_or_else(|_| Err(WriteError::Uncertain("the replica has stopped".into()))) };
        self.in_flight.push_back(Sent { calls, answer: Box::pin(answer) });
    }

    /// Waits for the answer to the oldest submission. Returns the outcomes of the oldest calls, if it has any. An error
    /// applies to all calls.
    pub(super) fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Outcomes, WriteError>> {
        let Some(oldest) = self.in_flight.front_mut() else { return Poll::Pending };
        let mut outcomes = ready!(oldest.answer.as_mut().poll(cx))?;
        let mut calls = std::mem::take(&mut oldest.calls);
        self.in_flight.pop_front();
        // Behind a call that has not run, none has, even if their submission has failed as a whole.
        if !self.returned.is_empty() {
            outcomes.clear();
        }
        self.in_flight_len -= calls.iter().map(Bytes::len).sum::<usize>();
        if !outcomes.is_empty() {
            self.answered_len = calls.drain(..outcomes.len()).map(|call| call.len()).sum();
        }
        self.returned.extend(calls);
        if self.in_flight.is_empty() {
            self.returned.drain(..).rev().for_each(|call| self.unsent.push_front(call));
        }
        Poll::Ready(Ok(outcomes))
    }
}

/// Decodes an answer. Its flush or abort is recorded here, because the client may have left.
fn decode(server: &ServerContext, caller: &Submitter, outcome: CallOutcome) -> Result<Answer, WriteError> {
    match &outcome {
        Err(WriteError::Refused(Refusal::Rejected(reason) | Refusal::Killed(reason))) => {
            caller.report_abort(server, None, reason)
        }
        Err(WriteError::Refused(Refusal::ScriptAborted { script, reason, .. })) => {
            caller.report_abort(server, Some(script), reason)
        }
        _ => {}
    }
    let invalid = |error| WriteError::Uncertain(format!("the leader's answer is invalid: {error}"));
    let answer = Answer::decode(&outcome?).map_err(invalid)?;
    if let Some((flush, revision)) = &answer.flush
        && let Some(record) = audit::mass_deletion(&server.history, || caller.actor.clone(), flush)
    {
        record(Ok(&Reply::Written(*revision)));
    }
    Ok(answer)
}
