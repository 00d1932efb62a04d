//! Request dispatch: checks each request against its row in the command table, and decides when it starts.
//!
//! ```text
//! dispatch: login --> database --> subscriptions --> parse --> permissions --> slots --> the transaction's queue
//!                                                                                '--> execute: ordering --> handler
//! ```

use super::Connection;
use super::admin::audit;
use super::data::scripts::aborts::{self, Caller};
use super::data::transaction::{self, QueueError};
use crate::activity::pubsub::subscriptions;
use crate::auth::denials::Denial;
use crate::auth::needs::Needs;
use crate::discovery::slot_check::{SlotCheck, Slots};
use crate::observability::queries::CLUSTER_DISABLED;
use crate::redis::{
    self, ConnectionRequest, Flags, InMulti, LocalRequest, Request, RequestError, ScriptRequest, Shape, WaitsFor, table,
};
use crate::resp::Arguments;
use crate::script::call::{Body, Step};
use bytes::Bytes;
use skink_engine::command::{Command, CommandError};
use skink_engine::key::Space;
use std::fmt::Display;

const NO_DATABASE: &str = "ERR this connection's last SELECT failed; reads and writes are rejected until it \
    selects a database from 0 to 15, or sends RESET";
const NO_DATABASE_ON_SHARD: &str = "ERR this connection's last SELECT failed, because a shard has only database 0; \
    reads and writes are rejected until it sends SELECT 0 or RESET";

impl Connection {
    /// Handles a decoded request. Every request passes through here exactly once, even if it is queued or deferred.
    pub(super) fn dispatch(&mut self, mut arguments: Arguments) {
        let found = redis::find(&arguments);
        self.pipeline.calls_mut().begin(found.as_ref().ok().copied());
        let spec = match found {
            Ok(spec) => spec,
            Err(error) => return self.reject_unknown(&arguments, &error),
        };
        if let Err(error) = self.auth.require_login(spec) {
            return self.reject(error);
        }
        if self.database().is_none() && spec.needs_database() {
            return self.reject(self.no_database_error());
        }
        if self.subscriptions.restrict(self.pipeline.output().version()) && !spec.rules.when_subscribed {
            let reason = subscriptions::refusal(spec.name);
            return match spec.rules.in_multi {
                InMulti::Ends => self.abort_exec(reason),
                _ => self.reject(format_args!("ERR {reason}")),
            };
        }
        self.pipeline.calls_mut().capture(&arguments);
        let is_queued = self.transaction.is_open() && !matches!(spec.rules.in_multi, InMulti::Runs | InMulti::Ends);
        let queued_lens = is_queued.then(|| transaction::detach(&mut arguments));
        let longest = arguments.iter().map(Bytes::len).max().unwrap_or(0);
        let max = self.context.server.max_value_len();
        let monitored = self.context.server.feed.wants(spec).then(|| arguments.to_vec());
        let listed = self.context.server.slot_check.as_ref().map(|_| Slots::of_arguments(spec, &arguments));
        let mut request = spec.parse(arguments);
        match &mut request {
            Ok(Request::Execute { command: Command { database, .. }, .. } | Request::Script { database, .. }) => {
                *database = self.database().unwrap_or_default()
            }
            Err(error) if spec.flags.has(Flags::SELECTS_DATABASE) => {
                self.select_failed();
                return self.reject(error);
            }
            _ => {}
        }
        let needs = || [request.as_ref().map_or(Needs::of_spec(spec), |request| Needs::of_request(spec, request))];
        if !self.auth.always_allows(spec)
            && let Err(denial) = self.auth.authorize(needs)
        {
            return self.deny(&request, &denial);
        }
        if let Some(listed) = listed
            && !self.check_slots(spec, listed, &mut request)
        {
            return;
        }
        if self.monitor.is_some() && (spec.needs_database() || matches!(request, Ok(Request::Execute { .. }))) {
            return self.reject("ERR Replica can't interact with the keyspace");
        }
        if let Some(arguments) = monitored {
            self.context.server.feed.push(self.database().unwrap_or_default(), self.client.address(), spec, &arguments);
        }
        match request {
            request if let Some(lens) = queued_lens => {
                match self.transaction.queue(&self.context.server, spec, request, lens) {
                    Ok(()) => self.pipeline.reply(|writer| writer.simple("QUEUED")),
                    Err(error) => {
                        if let QueueError::OverLimit(reason) = &error
                            && !self.transaction.is_aborted()
                        {
                            Caller::of(&self.auth).report_abort(&self.context.server, None, reason);
                        }
                        self.reject(error)
                    }
                }
            }
            // A tree has room for a slightly longer element, but no transaction or import could write it again.
            Ok(Request::Execute { command, .. }) if longest > max && command.reaches_nodes() => {
                self.pipeline.error(format_args!("ERR {}", CommandError::ValueTooLong { len: longest as u64, max }));
            }
            Ok(request) => {
                if let Request::Connection(request, _) = &request {
                    audit::command(&self.context.server, || self.auth.actor(), spec, request);
                }
                self.execute(request);
            }
            Err(error) => self.pipeline.error(error),
        }
    }

    /// Starts a request that has passed all checks, or defers it. It then comes here again when the queue is empty.
    pub(super) fn execute(&mut self, request: Request) {
        if !self.pipeline.is_drained() && self.pipeline.has_unanswered(self.waits_for(&request)) {
            return self.pipeline.defer(request);
        }
        match request {
            Request::Execute { command, shape: Shape::Blocking(sources) } => self.block(command, *sources),
            Request::Execute { command, .. } if self.pipeline.has_script_calls() => {
                self.router().call(Body::One(Step::Command(command)), Vec::new())
            }
            Request::Execute { command, shape } => self.router().execute(command, shape),
            Request::Script { request: ScriptRequest::Kill, .. } => {
                self.pipeline.start(aborts::kill(&self.context.server, Caller::of(&self.auth)))
            }
            Request::Script { database, request } => {
                let watched = self.watches.absences();
                self.router().call(Body::One(Step::Script(database, request)), watched)
            }
            Request::Connection(request, _) => self.handle(request),
        }
    }

    /// Returns what a request waits for on this connection.
    fn waits_for(&self, request: &Request) -> WaitsFor {
        match request {
            Request::Execute { command, shape: Shape::Plain } if self.joins_scripts(command) => WaitsFor::Commands,
            Request::Connection(ConnectionRequest::Exec, WaitsFor::Contents) => {
                self.transaction.waits_for(&self.watches)
            }
            // Every statement waits for these. Only parsing tells whether one waits for more.
            Request::Connection(ConnectionRequest::Statement { .. }, WaitsFor::Contents) => WaitsFor::Scripts,
            Request::Script { request: ScriptRequest::Kill, .. } => WaitsFor::Everything,
            _ => request.waits_for(),
        }
    }

    /// Returns whether a command becomes a script call, instead of waiting for the scripts before it.
    fn joins_scripts(&self, command: &Command) -> bool {
        self.pipeline.has_script_calls()
            && self.watches.is_empty()
            && !self.session.stale_reads()
            && !self.context.server.redelivery.covers(command)
            && self.scripts.can_carry(&self.pipeline, command)
    }

    /// Rejects a request that the user may not send. The client may ignore the error, so this has the same effects as
    /// any other failure of the request.
    pub(super) fn deny(&mut self, request: &Result<Request, RequestError>, denial: &Denial) {
        self.record_denial(denial);
        match request {
            Ok(Request::Connection(ConnectionRequest::Exec, _)) => return self.abort_exec(self.auth.explain(denial)),
            Ok(Request::Connection(ConnectionRequest::Watch(keys), _)) => {
                self.watches.refuse(self.session.database(), keys)
            }
            Ok(Request::Connection(ConnectionRequest::Local(LocalRequest::Select(other)), _))
                if Some(*other) != self.database() =>
            {
                self.select_failed()
            }
            _ => {}
        }
        self.reject(self.auth.explain(denial));
    }

    /// Counts the newest request as rejected, and adds it to `ACL LOG`.
    pub(super) fn record_denial(&mut self, denial: &Denial) {
        self.pipeline.calls_mut().deny();
        self.log_denial(denial, if self.transaction.is_open() { "multi" } else { "toplevel" });
    }

    pub(super) fn log_denial(&self, denial: &Denial, context: &'static str) {
        self.publish_usage();
        let user = self.auth.user().map_or("", |user| user.name()).as_bytes();
        self.context.server.access.denials.record(denial, user, context, self.client.describe());
    }

    /// Returns the database of the next command, or `None` after a failed `SELECT`.
    pub(super) fn database(&self) -> Option<Space> {
        self.transaction.database().or(self.session.database())
    }

    pub(super) fn no_database_error(&self) -> &'static str {
        let is_shard = self.context.server.slot_check.as_ref().is_some_and(SlotCheck::is_shard);
        if is_shard { NO_DATABASE_ON_SHARD } else { NO_DATABASE }
    }

    /// Keeps the commands after a failed `SELECT` from running in the wrong database.
    pub(super) fn select_failed(&mut self) {
        if self.transaction.is_open() { self.transaction.abort() } else { self.session.select(None) }
    }

    /// Replies with an error and aborts any open transaction.
    pub(super) fn reject(&mut self, error: impl Display) {
        self.transaction.abort();
        self.pipeline.error(error);
    }

    /// Rejects an unknown command or a wrong argument count.
    fn reject_unknown(&mut self, arguments: &Arguments, error: &RequestError) {
        let spec = arguments.first().and_then(|name| table::lookup(name));
        if spec.is_some_and(|spec| spec.name == "cluster")
            && arguments.len() > 1
            && self.context.server.shards.is_none()
        {
            return self.reject(CLUSTER_DISABLED);
        }
        if spec.is_none_or(|spec| spec.rules.in_multi != InMulti::Ends) {
            return self.reject(error);
        }
        self.abort_exec(error.without_code());
    }

    /// Rejects `EXEC`. A client that has sent it considers the transaction finished.
    pub(super) fn abort_exec(&mut self, reason: impl Display) {
        self.transaction.discard(&mut self.watches);
        self.pipeline.error(format_args!("EXECABORT Transaction discarded because of: {reason}"));
    }
}
