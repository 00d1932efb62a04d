//! A connection's script calls.
//!
//! Calls reach the log on another path than commands do, so either kind waits until the other is answered. Consecutive
//! calls travel as a group, and one group is in flight at a time. Many libraries multiplex all requests over one
//! connection, so a cheap command behind an unanswered script becomes a call too, instead of costing its own commit.

mod groups;

use super::Connection;
use crate::proxy::errors::refusal_text;
use crate::proxy::stall::StallErrors;
use crate::redis::Request;
use crate::resp::{Frame, ReplyWriter};
use crate::script::call::{self, Body, Call, Step};
use bytes::BytesMut;
use groups::{Backlog, GroupAnswer, SentGroup};
use parking_lot::Mutex;
use skink_engine::command::{Command, Footprint, Precondition};
use skink_replication::batch::WriteError;
use skink_replication::constants::sizes::MAX_CALL_LEN;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

type InFlight = Pin<Box<dyn Future<Output = Result<GroupAnswer, WriteError>>>>;

/// The unanswered calls.
#[derive(Default)]
pub(super) struct ScriptCalls {
    backlog: Arc<Mutex<Backlog>>,
    /// The number of calls at the end that are plain commands.
    trailing_commands: usize,
    in_flight: Option<InFlight>,
}

impl Connection {
    /// Returns whether a command should travel with the scripts before it.
    pub(super) fn follows_script(&self, command: &Command) -> bool {
        self.pipeline.script_calls() > self.scripts.trailing_commands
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
        self.scripts.backlog.lock().calls.push_back(call);
    }

    /// Sends the next group or answers the one in flight. Returns whether replies were written.
    pub(super) fn advance_scripts(&mut self, cx: &mut Context<'_>) -> bool {
        let has_room = self.pipeline.output().has_capacity();
        if self.scripts.in_flight.is_none() && has_room {
            self.scripts.in_flight = Some(self.send_group());
        }
        let Some(Poll::Ready(answer)) = self.scripts.in_flight.as_mut().map(|it| it.as_mut().poll(cx)) else {
            self.scripts.backlog.lock().has_room = has_room;
            return false;
        };
        let GroupAnswer { outcomes, next } = answer.unwrap_or_else(|error| {
            self.scripts.backlog = Arc::default();
            GroupAnswer {
                outcomes: (0..self.pipeline.script_calls()).map(|_| Err(error.clone())).collect(),
                next: None,
            }
        });
        self.scripts.in_flight = next.map(|next| Box::pin(next.answer(Arc::clone(&self.context.server))) as InFlight);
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

    fn send_group(&self) -> InFlight {
        let (server, backlog) = (Arc::clone(&self.context.server), Arc::clone(&self.scripts.backlog));
        let actor = self.auth.actor();
        Box::pin(async move {
            // Any script may publish.
            if server.broker.is_busy() {
                server.broker.routed().await;
            }
            if let Some(duration) = server.replica.keeps_clients_waiting() {
                return Err(StallErrors::of(duration).refused.into());
            }
            SentGroup::send(&server, &backlog, actor).answer(server).await
        })
    }
}
