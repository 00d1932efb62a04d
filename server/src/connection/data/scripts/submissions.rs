//! Sends a connection's calls to the replica, one submission at a time.
//!
//! The answer to one submission sends the next, on the replica's thread. If the connection did that, its calls would
//! just miss the next round, and wait for a whole commit more.

use super::aborts::Submitter;
use crate::connection::admin::audit;
use crate::connection::pipeline::operation::unless_stalled;
use crate::context::ServerContext;
use crate::script::call::Answer;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::command::Reply;
use skink_replication::batch::round::CallOutcome;
use skink_replication::batch::{Refusal, WriteError};
use skink_replication::constants::sizes::{MAX_CALL_LEN, MAX_SUBMISSION_CALLS};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A submission may always have this many bytes.
const MIN_SUBMISSION_LEN: usize = 128 << 10;

/// The calls that the replica has not answered.
#[derive(Default)]
pub(super) struct UnansweredCalls {
    /// Encoded, and oldest first.
    pub(super) calls: VecDeque<Bytes>,
    /// Whether the connection has capacity for the replies of one more submission.
    pub(super) has_capacity: bool,
    /// The bytes of the calls in the last answer.
    answered_bytes: usize,
}

impl UnansweredCalls {
    /// Calls that do not fit in their round are sent again, so a submission is not much more than the last round took.
    fn next_submission(&self) -> Vec<Bytes> {
        let max_len = (2 * self.answered_bytes).clamp(MIN_SUBMISSION_LEN, MAX_CALL_LEN);
        let mut len = 0;
        let fits = |call: &&Bytes| {
            len += call.len();
            len <= max_len.max(call.len())
        };
        self.calls.iter().take(MAX_SUBMISSION_CALLS).take_while(fits).cloned().collect()
    }

    /// Removes answered calls, and returns whether to send more at once.
    fn remove(&mut self, count: usize) -> bool {
        self.answered_bytes = self.calls.drain(..count).map(|call| call.len()).sum();
        std::mem::take(&mut self.has_capacity) && !self.calls.is_empty()
    }
}

/// A submission in flight.
pub(super) struct SentSubmission(oneshot::Receiver<Result<SubmissionAnswer, WriteError>>);

pub(super) struct SubmissionAnswer {
    /// The outcomes of the first calls.
    pub(super) outcomes: Vec<Result<Answer, WriteError>>,
    pub(super) next: Option<SentSubmission>,
}

impl SentSubmission {
    /// Sends the first calls of a backlog, which must have no submission in flight.
    pub(super) fn send(
        server: &Arc<ServerContext>,
        backlog: &Arc<Mutex<UnansweredCalls>>,
        caller: Submitter,
    ) -> SentSubmission {
        let submission = backlog.lock().next_submission();
        let (sender, receiver) = oneshot::channel();
        let (weak_server, backlog) = (Arc::downgrade(server), Arc::downgrade(backlog));
        let owner = caller.owner;
        let interest = backlog.clone();
        let reply = move |outcomes: Vec<CallOutcome>| {
            let Some(server) = weak_server.upgrade() else { return };
            let outcomes: Vec<_> = outcomes.into_iter().map(|outcome| decode(&server, &caller, outcome)).collect();
            let mut next = None;
            if let Some(backlog) = backlog.upgrade() {
                let has_more = backlog.lock().remove(outcomes.len());
                if has_more && !server.broker.is_busy() {
                    next = Some(SentSubmission::send(&server, &backlog, caller));
                }
            }
            drop(sender.send(Ok(SubmissionAnswer { outcomes, next })));
        };
        server.replica.submit_calls(owner, submission, Some(interest), Box::new(reply));
        SentSubmission(receiver)
    }

    /// Waits for the answer. An error applies to the whole backlog.
    pub(super) async fn answer(self, server: Arc<ServerContext>) -> Result<SubmissionAnswer, WriteError> {
        let answer = unless_stalled(Arc::clone(&server.replica), self.0, |errors| errors.uncertain).await;
        answer.unwrap_or_else(|_| Err(WriteError::Uncertain("the replica has stopped".into())))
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
