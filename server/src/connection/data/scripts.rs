//! A connection's script calls: the requests that the leader runs in a script round. `push` queues one, and `poll`
//! sends them and returns their outcomes.
//!
//! Calls reach the log on another path than commands do, so either kind waits until the other is answered. Consecutive
//! calls travel together, as a *submission*. Many client libraries multiplex all requests over one connection, so a
//! cheap command behind an unanswered script becomes a call too, instead of costing its own commit.

pub(crate) mod aborts;
mod submissions;

use crate::connection::pipeline::Pipeline;
use crate::connection::session::auth::Auth;
use crate::context::ServerContext;
use crate::proxy::stall::StallErrors;
use crate::resp::{Frame, ProtocolVersion, ReplyWriter};
use crate::script::call::{self, Body, Call, Report, Step};
use aborts::Submitter;
use bytes::BytesMut;
use skink_engine::command::Precondition;
use skink_engine::env::memory::{self, Purpose};
use skink_replication::batch::WriteError;
use skink_replication::constants::sizes::MAX_CALL_LEN;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use submissions::{Outcomes, UnansweredCalls};

/// The unanswered calls.
#[derive(Default)]
pub(crate) struct ScriptCalls {
    unanswered: UnansweredCalls,
    /// The number of calls at the end that are plain commands.
    trailing_commands: usize,
    /// Ends when the broker has routed the messages that delay the next submission.
    routed: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// What the answers to the next calls must tell.
    report: Report,
}

/// Returns the call for an `EXEC`, given the step or else the reply of each of its requests.
pub(crate) fn exec_body(entries: impl IntoIterator<Item = Result<Step, Frame>>, version: ProtocolVersion) -> Body {
    let step = |entry: Result<Step, Frame>| match entry {
        Ok(step) => step,
        Err(frame) => {
            let mut reply = BytesMut::new();
            frame.write(&mut ReplyWriter::new(&mut reply, version));
            Step::Answered(reply.freeze())
        }
    };
    Body::Exec(entries.into_iter().map(step).collect())
}

impl ScriptCalls {
    pub(crate) fn set_report(&mut self, report: Report) {
        self.report = report;
    }

    /// Returns whether any unanswered call is more than a plain command.
    pub(crate) fn has_unanswered_script(&self, pipeline: &Pipeline) -> bool {
        pipeline.script_calls() > self.trailing_commands
    }

    /// Queues a call. No command on keys may be unanswered.
    pub(crate) fn push(
        &mut self,
        server: &ServerContext,
        pipeline: &mut Pipeline,
        auth: &Auth,
        body: Body,
        watched: Vec<Precondition>,
    ) {
        let access = body.access();
        let is_command = matches!(body, Body::One(Step::Command(_)));
        let user = auth.user().expect("scripts require a login");
        let rules = if user.is_unrestricted() { None } else { Some(user.rules().clone()) };
        let call = Call { rules, version: pipeline.output().version(), watched, body, report: self.report };
        let encoded = call::encode(&call);
        if encoded.len() > MAX_CALL_LEN {
            let reason =
                format!("a request with scripts or very many keys must have at most {MAX_CALL_LEN} bytes; split it");
            Submitter::of(auth).report_abort(server, call.body.first_script().as_ref(), &reason);
            return pipeline.error(format_args!("ERR {reason}"));
        }
        // The message to the leader is another copy.
        if let Err(error) = memory::claim(Purpose::Request, encoded.len()) {
            return pipeline.refuse(format_args!("ERR {error}"));
        }
        pipeline.add_script_call(encoded.len(), access);
        self.trailing_commands = if is_command { self.trailing_commands + 1 } else { 0 };
        self.unanswered.push(encoded);
    }

    /// Sends the calls that can be sent. Returns the outcomes of the oldest calls once they arrive.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        server: &Arc<ServerContext>,
        pipeline: &Pipeline,
        auth: &Auth,
    ) -> Poll<Outcomes> {
        let error = loop {
            if pipeline.output().has_capacity()
                && let Err(error) = self.send(cx, server, auth, pipeline.is_alone())
            {
                break error;
            }
            match ready!(self.unanswered.poll_answer(cx)) {
                Ok(outcomes) if outcomes.is_empty() => {}
                Ok(outcomes) => return Poll::Ready(outcomes),
                Err(error) => break error,
            }
        };
        self.unanswered = UnansweredCalls::default();
        Poll::Ready((0..pipeline.script_calls()).map(|_| Err(error.clone())).collect())
    }

    /// Sends submissions until one must wait. An error applies to all calls, none of which is then in flight.
    fn send(
        &mut self,
        cx: &mut Context<'_>,
        server: &Arc<ServerContext>,
        auth: &Auth,
        is_alone: bool,
    ) -> Result<(), WriteError> {
        while self.unanswered.can_send() {
            // Any script may publish.
            if self.routed.is_none() && server.broker.is_busy() {
                let server = Arc::clone(server);
                self.routed = Some(Box::pin(async move { server.broker.routed().await }));
            }
            if self.routed.as_mut().is_some_and(|routed| routed.as_mut().poll(cx).is_pending()) {
                break;
            }
            self.routed = None;
            match server.replica.keeps_clients_waiting() {
                Some(_) if self.unanswered.has_any_in_flight() => break,
                Some(duration) => return Err(StallErrors::of(duration).refused.into()),
                None => self.unanswered.send(server, Submitter::of(auth), is_alone),
            }
        }
        Ok(())
    }
}
