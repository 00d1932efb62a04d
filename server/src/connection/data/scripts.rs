//! A connection's script calls.
//!
//! Calls reach the log on another path than commands do, so either kind waits until the other is answered. Consecutive
//! calls travel as a submission, of which one is in flight at a time. Many libraries multiplex all requests over one
//! connection, so a cheap command behind an unanswered script becomes a call too, instead of costing its own commit.

pub(crate) mod aborts;
mod submissions;

use crate::connection::pipeline::Pipeline;
use crate::connection::session::auth::Auth;
use crate::context::ServerContext;
use crate::proxy::stall::StallErrors;
use crate::resp::{Frame, ProtocolVersion, ReplyWriter};
use crate::script::call::{self, Answer, Body, Call, Step};
use aborts::Submitter;
use bytes::BytesMut;
use parking_lot::Mutex;
use skink_engine::command::{Footprint, Plan, Precondition};
use skink_engine::env::memory::{self, Purpose};
use skink_replication::batch::WriteError;
use skink_replication::constants::sizes::MAX_CALL_LEN;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use submissions::{SentSubmission, SubmissionAnswer, UnansweredCalls};

type InFlight = Pin<Box<dyn Future<Output = Result<SubmissionAnswer, WriteError>>>>;

/// The unanswered calls.
#[derive(Default)]
pub(crate) struct ScriptCalls {
    backlog: Arc<Mutex<UnansweredCalls>>,
    /// The number of calls at the end that are plain commands.
    trailing_commands: usize,
    in_flight: Option<InFlight>,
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
    /// Returns whether a command can travel with the scripts before it.
    pub(crate) fn can_carry(&self, pipeline: &Pipeline, plan: &Plan) -> bool {
        pipeline.script_calls() > self.trailing_commands
            // Its reply must count the subscribers of this replica.
            && plan.command().message().is_none()
            && plan.footprint() == Footprint::Keys
            && pipeline.is_cheap(plan)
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
        let call = Call { rules, version: pipeline.output().version(), watched, body };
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
        self.backlog.lock().calls.push_back(encoded);
    }

    /// Sends the next submission if none is in flight. Returns the outcomes of the oldest calls once they arrive.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        server: &Arc<ServerContext>,
        pipeline: &Pipeline,
        auth: &Auth,
    ) -> Poll<Vec<Result<Answer, WriteError>>> {
        let has_capacity = pipeline.output().has_capacity();
        if self.in_flight.is_none() && has_capacity {
            self.in_flight = Some(self.send_submission(Arc::clone(server), Submitter::of(auth)));
        }
        let Some(Poll::Ready(answer)) = self.in_flight.as_mut().map(|submission| submission.as_mut().poll(cx)) else {
            self.backlog.lock().has_capacity = has_capacity;
            return Poll::Pending;
        };
        self.in_flight = None;
        match answer {
            Ok(SubmissionAnswer { outcomes, next }) => {
                if let Some(next) = next {
                    self.in_flight = Some(Box::pin(next.answer(Arc::clone(server))));
                }
                Poll::Ready(outcomes)
            }
            Err(error) => {
                self.backlog = Arc::default();
                Poll::Ready((0..pipeline.script_calls()).map(|_| Err(error.clone())).collect())
            }
        }
    }

    fn send_submission(&self, server: Arc<ServerContext>, caller: Submitter) -> InFlight {
        let backlog = Arc::clone(&self.backlog);
        Box::pin(async move {
            // Any script may publish.
            if server.broker.is_busy() {
                server.broker.routed().await;
            }
            if let Some(duration) = server.replica.keeps_clients_waiting() {
                return Err(StallErrors::of(duration).refused.into());
            }
            SentSubmission::send(&server, &backlog, caller).answer(server).await
        })
    }
}
