//! A connection's script calls.
//!
//! Calls reach the log on another path than commands do, so either kind waits until the other is answered. Consecutive
//! calls travel as a group, and one group is in flight at a time. Many libraries multiplex all requests over one
//! connection, so a cheap command behind an unanswered script becomes a call too, instead of costing a commit of its own.

use super::operation::unless_stalled;
use super::{Connection, audit};
use crate::proxy::errors::refusal_text;
use crate::proxy::stall::StallErrors;
use crate::redis::Request;
use crate::resp::{Frame, ReplyWriter};
use crate::script::call::{self, Answer, Body, Call, Step};
use bytes::{Bytes, BytesMut};
use skink_engine::command::{Command, Footprint, Precondition, Reply};
use skink_replication::batch::WriteError;
use skink_replication::batch::round::{CallOutcome, MAX_CALL_LEN, MAX_GROUP_CALLS};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// The outcomes of the first calls of a group.
type Outcomes = Vec<Result<Answer, WriteError>>;

/// The unanswered calls.
#[derive(Default)]
pub(super) struct ScriptCalls {
    /// Encoded, and oldest first.
    calls: VecDeque<Bytes>,
    bytes: usize,
    /// The number of calls at the end that are plain commands.
    trailing_commands: usize,
    in_flight: Option<Pin<Box<dyn Future<Output = Outcomes>>>>,
}

impl ScriptCalls {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Connection {
    /// Returns whether a command should travel with the scripts before it.
    pub(super) fn follows_script(&self, command: &Command) -> bool {
        self.scripts.calls.len() > self.scripts.trailing_commands
            && self.watches.is_empty()
            && !self.session.stale_reads()
            // Its reply must count the subscribers of this replica.
            && command.message().is_none()
            && command.footprint(&mut |_, _| ()) == Footprint::Keys
            && self.pipeline.is_cheap(command)
    }

    /// Handles an `EXEC` that has scripts, given its [resolved](super::transaction::resolve) requests.
    pub(super) fn call_exec(&mut self, entries: Vec<Result<Request, Frame>>, watched: Vec<Precondition>) {
        let step = |entry: Result<Request, Frame>| match entry {
            Ok(Request::Script { database, request }) => Step::Script(database, request),
            Ok(Request::Execute { command, .. }) => Step::Command(command),
            Ok(Request::Connection(_)) => unreachable!("local requests are answered"),
            Err(frame) => {
                let mut reply = BytesMut::new();
                frame.write(&mut ReplyWriter::new(&mut reply, self.pipeline.output().version()));
                Step::Answered(reply.freeze())
            }
        };
        self.call(Body::Exec(entries.into_iter().map(step).collect()), watched);
    }

    /// Queues a call. The pipeline must [accept](super::Pipeline::accepts_script_calls) it.
    pub(super) fn call(&mut self, body: Body, watched: Vec<Precondition>) {
        let (access, is_command) = (body.access(), matches!(body, Body::One(Step::Command(_))));
        self.pipeline.calls_mut().note_access(access);
        if self.router().redirects(false) {
            return;
        }
        // Even a call that only reads takes space in the WAL.
        if let Err(refusal) = self.context.server.replica.admit(true) {
            return self.pipeline.error(refusal_text(&refusal));
        }
        let user = self.auth.user().expect("scripts require a login");
        let rules = (!user.is_unrestricted()).then(|| user.rules().clone());
        let call = call::encode(&Call { rules, version: self.pipeline.output().version(), watched, body });
        if call.len() > MAX_CALL_LEN {
            let error = format_args!("ERR a request with scripts must have at most {MAX_CALL_LEN} bytes; split it");
            return self.pipeline.error(error);
        }
        self.pipeline.add_script_call(call.len(), access);
        self.scripts.trailing_commands = if is_command { self.scripts.trailing_commands + 1 } else { 0 };
        self.scripts.bytes += call.len();
        self.scripts.calls.push_back(call);
    }

    /// Sends the next group or answers the one in flight. Returns whether replies were written.
    pub(super) fn advance_scripts(&mut self, cx: &mut Context<'_>) -> bool {
        if self.scripts.in_flight.is_none() && self.pipeline.output().has_capacity() {
            self.scripts.in_flight = Some(Box::pin(self.send_group()));
        }
        let Some(Poll::Ready(outcomes)) = self.scripts.in_flight.as_mut().map(|it| it.as_mut().poll(cx)) else {
            return false;
        };
        self.scripts.in_flight = None;
        self.scripts.bytes -= self.scripts.calls.drain(..outcomes.len()).map(|call| call.len()).sum::<usize>();
        self.pipeline.calls_mut().forget_time();
        for outcome in outcomes {
            if let Ok(answer) = &outcome {
                answer.denial.iter().for_each(|denial| self.log_denial(denial, "lua"));
                if answer.has_watched_key_changed {
                    self.watches.invalidate();
                }
            }
            self.pipeline.answer_script_call(outcome.map(|answer| answer.reply));
        }
        true
    }

    fn send_group(&self) -> impl Future<Output = Outcomes> + use<> {
        let mut len = 0;
        let fits = |call: &&Bytes| {
            len += call.len();
            len <= MAX_CALL_LEN
        };
        let group: Vec<Bytes> = self.scripts.calls.iter().take(MAX_GROUP_CALLS).take_while(fits).cloned().collect();
        let (server, count) = (Arc::clone(&self.context.server), group.len());
        let (history, actor) = (Arc::clone(&server.history), self.auth.actor());
        // This runs in the callback, so that a flush is recorded even if the client has left.
        let open = move |outcome: CallOutcome| {
            let invalid = |error| WriteError::Uncertain(format!("the leader's answer is invalid: {error}"));
            let answer: Answer = call::decode(&outcome?).map_err(invalid)?;
            if let Some((flush, revision)) = &answer.flush
                && let Some(record) = audit::mass_deletion(&history, || actor.clone(), flush)
            {
                record(Ok(&Reply::Written(*revision)));
            }
            Ok(answer)
        };
        async move {
            let fail_all = |error: WriteError| (0..count).map(|_| Err(error.clone())).collect();
            // Any script may publish.
            if server.broker.is_busy() {
                server.broker.routed().await;
            }
            if let Some(duration) = server.replica.keeps_clients_waiting() {
                return fail_all(StallErrors::of(duration).refused.into());
            }
            let (sender, outcomes) = oneshot::channel();
            let reply = move |outcomes: Vec<_>| drop(sender.send(Ok(outcomes.into_iter().map(open).collect())));
            server.replica.submit_calls(group, Box::new(reply));
            let outcomes = unless_stalled(Arc::clone(&server.replica), outcomes, |it| it.uncertain).await;
            outcomes
                .unwrap_or_else(|_| Err(WriteError::Uncertain("the replica has stopped".into())))
                .unwrap_or_else(fail_all)
        }
    }
}
