//! Request dispatch: checks each request, then queues it in a transaction or passes it to its handler.

use super::export::Selection;
use super::input::OUT_OF_REQUEST_MEMORY;
use super::operation::OperationResult;
use super::router::Router;
use super::session::Session;
use super::statements::{self, PendingStatements};
use super::{Connection, admin, audit, backup, export, hello, local, transaction};
use crate::activity::pubsub::subscriptions;
use crate::auth::denials::Denial;
use crate::auth::needs::Needs;
use crate::context::reconfigure;
use crate::net::Port;
use crate::observability::info;
use crate::proxy::errors::refusal_text;
use crate::redis::{self, ClientFilter, ConnectionRequest, Flags, Hello, Request, RequestError, Shape, StatementReply};
use crate::resp::{Arguments, Frame, ProtocolVersion, ReplyWriter};
use crate::script::call::{Body, Step};
use crate::statement::{ShowTopic, Statement};
use bytes::Bytes;
use skink_engine::command::{Access, Action, Command, CommandError, DatabaseCommand};
use skink_engine::key::Space;
use skink_replication::batch::WriteError;
use std::fmt::Display;

const NO_DATABASE: &str = "ERR this connection's last SELECT failed; reads and writes are rejected until it selects a \
    database from 0 to 15, or sends RESET";

impl Connection {
    /// Handles a decoded request. Every request passes through here exactly once, even if it is queued or deferred.
    pub(super) fn dispatch(&mut self, mut arguments: Arguments) {
        let found = redis::find(&arguments);
        self.pipeline.calls_mut().begin(found.as_ref().ok().copied());
        let spec = match found {
            Ok(spec) => spec,
            Err(error) => return self.reject_unknown(&error),
        };
        if let Err(error) = self.auth.require_login(spec) {
            return self.reject(error);
        }
        let uses_keys =
            || spec.flags.has(Flags::READ_ONLY) || spec.flags.has(Flags::WRITE) || spec.group == "scripting";
        if self.database().is_none() && uses_keys() {
            return self.reject(NO_DATABASE);
        }
        if self.subscriptions.restrict(self.pipeline.output().version()) && !spec.changes_subscriptions() {
            match spec.name {
                "ping" | "quit" | "reset" => {}
                "exec" => return self.abort_exec(subscriptions::refusal("exec")),
                name => return self.reject(format_args!("ERR {}", subscriptions::refusal(name))),
            }
        }
        self.pipeline.calls_mut().capture(&arguments);
        let is_queued = self.transaction.is_open() && !spec.flags.has(Flags::NOT_QUEUED);
        let queued_lens = is_queued.then(|| transaction::detach(&mut arguments));
        let (longest, max) = (arguments.iter().map(Bytes::len).max().unwrap_or(0), self.context.server.max_value_len());
        let mut request = spec.parse(arguments);
        match &mut request {
            Ok(Request::Execute { command: Command { database, .. }, .. } | Request::Script { database, .. }) => {
                *database = self.database().unwrap_or_default()
            }
            Err(error) if spec.name == "select" => {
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
        match request {
            request if let Some(lens) = queued_lens => {
                match self.transaction.queue(&self.context.server, spec, request, lens) {
                    Ok(()) => self.pipeline.reply(|writer| writer.simple("QUEUED")),
                    Err(error) => self.reject(error),
                }
            }
            // A tree has room for a slightly longer element, but no transaction or import could write it again.
            Ok(Request::Execute { command, .. }) if longest > max && command.reaches_nodes() => {
                self.pipeline.error(format_args!("ERR {}", CommandError::ValueTooLong { len: longest as u64, max }));
            }
            Ok(request) => {
                audit::command(&self.context.server, || self.auth.actor(), spec, &request);
                self.execute(request);
            }
            Err(error) => self.pipeline.error(error),
        }
    }

    /// Rejects a request that the user may not send. The client may ignore the error, so this has the same effects as
    /// any other failure of the request.
    pub(super) fn deny(&mut self, request: &Result<Request, RequestError>, denial: &Denial) {
        self.record_denial(denial);
        match request {
            Ok(Request::Connection(ConnectionRequest::Exec)) => return self.abort_exec(denial),
            Ok(Request::Connection(ConnectionRequest::Watch(keys))) => {
                self.watches.refuse(self.session.database(), keys)
            }
            Ok(Request::Connection(ConnectionRequest::Select(other))) if Some(*other) != self.database() => {
                self.select_failed()
            }
            _ => {}
        }
        self.reject(denial);
    }

    /// Counts the newest request as rejected, and adds it to `ACL LOG`.
    fn record_denial(&mut self, denial: &Denial) {
        self.pipeline.calls_mut().deny();
        self.log_denial(denial, if self.transaction.is_open() { "multi" } else { "toplevel" });
    }

    pub(super) fn log_denial(&self, denial: &Denial, context: &'static str) {
        self.publish_usage();
        let user = self.auth.user().map_or("", |user| user.name()).as_bytes();
        self.context.server.access.denials.record(denial, user, context, self.client.describe());
    }

    /// Returns the database of the next command, or `None` after a failed `SELECT`.
    fn database(&self) -> Option<Space> {
        self.transaction.database().or(self.session.database())
    }

    /// Keeps the commands after a failed `SELECT` from running in the wrong database.
    fn select_failed(&mut self) {
        if self.transaction.is_open() { self.transaction.abort() } else { self.session.select(None) }
    }

    /// Replies with an error and aborts any open transaction.
    fn reject(&mut self, error: impl Display) {
        self.transaction.abort();
        self.pipeline.error(error);
    }

    /// Rejects an unknown command or a wrong argument count.
    fn reject_unknown(&mut self, error: &RequestError) {
        if *error != RequestError::WrongArity("exec") {
            return self.reject(error);
        }
        self.abort_exec(error.to_string().trim_start_matches("ERR "));
    }

    /// Rejects `EXEC`. A client that has sent it considers the transaction finished.
    fn abort_exec(&mut self, reason: impl Display) {
        self.transaction.discard(&mut self.watches);
        self.pipeline.error(format_args!("EXECABORT Transaction discarded because of: {reason}"));
    }

    /// Executes a request that has passed all checks. A deferred request comes here a second time.
    pub(super) fn execute(&mut self, request: Request) {
        match request {
            Request::Execute { command, shape: Shape::Blocking(timeout) } => self.block(command, timeout),
            Request::Script { .. } if !self.pipeline.accepts_script_calls() => self.pipeline.defer(request),
            Request::Script { database, request } => {
                self.call(Body::One(Step::Script(database, request)), self.watches.absences())
            }
            Request::Execute { command, shape: Shape::Plain } if self.follows_script(&command) => {
                self.call(Body::One(Step::Command(command)), Vec::new())
            }
            Request::Execute { command, shape } => self.router().execute(command, shape),
            Request::Connection(request) => self.execute_local(request),
        }
    }

    pub(super) fn router(&mut self) -> Router<'_> {
        let wants_stale = self.session.stale_reads();
        Router {
            context: &self.context,
            pipeline: &mut self.pipeline,
            watches: &self.watches,
            auth: &self.auth,
            client: &self.client,
            wants_stale,
        }
    }

    /// Executes a request about the connection or the server.
    fn execute_local(&mut self, request: ConnectionRequest) {
        use ConnectionRequest as R;
        let (server, pipeline) = (&self.context.server, &mut self.pipeline);
        match request {
            // Operations cannot overtake earlier requests, RESET must not change the protocol of their replies, and
            // statistics include a request only once it is answered.
            R::Checkpoint
            | R::Hold(_)
            | R::Release
            | R::Backup(_)
            | R::Compact
            | R::ChangeMembers(_)
            | R::FinalizeUpgrade
            | R::Wait { .. }
            | R::Reset
            | R::PubSub(_)
            | R::ConfigResetStat
            | R::SlowLogGet(_)
            | R::SlowLogLen
            | R::SlowLogReset
            | R::CursorNext
            | R::CursorClose
            | R::ExportBegin
            | R::ExportNext(..)
            | R::ExportRead(_)
            | R::ExportTime
                if !pipeline.is_drained() =>
            {
                pipeline.defer(Request::Connection(request));
            }

            // The denials and flushes of a script are recorded under the user that the connection has when it ends.
            R::Auth(_) | R::Hello(_) if pipeline.has_script_calls() => pipeline.defer(Request::Connection(request)),
            R::PubSub(_) if self.prepared.is_none() => self.prepare_pubsub(request),
            R::Ping(text) if self.subscriptions.restrict(pipeline.output().version()) => {
                pipeline.frame(&subscriptions::pong(text))
            }
            R::Hello(hello) => self.hello(hello),
            R::Reset => self.reset(),
            R::Quit => {
                pipeline.ok();
                self.close();
            }
            R::ClientKill(filter) => {
                if let Some(user) = filter.user.as_ref().filter(|user| server.access.users().get(user).is_none()) {
                    return pipeline.error(format_args!("ERR No such user '{}'", redis::quote(user)));
                }
                let count = self.kill_clients(&filter);
                self.pipeline.frame(&Frame::Integer(count as i64));
            }
            R::ClientKillAddress(address) => {
                match self.kill_clients(&ClientFilter { address: Some(address), ..ClientFilter::default() }) {
                    0 => self.pipeline.error("ERR No such client"),
                    _ => self.pipeline.ok(),
                }
            }
            R::ClientUnblock { id, with_error } => {
                pipeline.frame(&Frame::Integer(server.waiters.lock().unblock(id, with_error).into()));
            }
            R::ClientStaleReads(stale_reads) => {
                self.session.set_stale_reads(stale_reads);
                pipeline.ok();
            }

            R::Multi => self.transaction.begin(pipeline),
            // Local replies must reflect earlier requests, and only one transaction's may be held in memory.
            R::Exec if self.transaction.has_local_requests() && !pipeline.is_drained() => {
                pipeline.defer(Request::Connection(request));
            }
            // An earlier script may still find that a watched key has appeared.
            R::Exec
                if pipeline.has_script_calls() && !self.watches.is_empty()
                    || !pipeline.accepts_script_calls() && self.transaction.has_scripts() =>
            {
                pipeline.defer(Request::Connection(request));
            }
            R::Exec if self.prepared.is_none() && self.transaction.pubsub_requests().next().is_some() => {
                self.prepare_pubsub(request)
            }
            R::Exec => {
                // The user or its rules may have changed since the commands were queued.
                if let Err(denial) = self.auth.authorize(|| self.transaction.needs()) {
                    self.record_denial(&denial);
                    return self.abort_exec(denial);
                }
                let has_scripts = self.transaction.has_scripts();
                if let Some((queued, watched)) = self.transaction.exec(&mut self.watches, pipeline) {
                    let mut changes = None;
                    let entries = transaction::resolve(queued, |it| self.answer(it, changes.get_or_insert_default()));
                    self.uncommitted = changes;
                    if has_scripts {
                        return self.call_exec(entries, watched);
                    }
                    let commands = entries.into_iter().map(|entry| match entry? {
                        Request::Execute { command, .. } => Ok(command),
                        _ => unreachable!("only commands on keys remain"),
                    });
                    let (command, shape) = redis::transaction(commands.collect(), watched);
                    self.router().execute(command, shape);
                }
            }
            // Outside a transaction, DISCARD leaves watched keys watched.
            R::Discard if !self.transaction.is_open() => pipeline.error("ERR DISCARD without MULTI"),
            R::Discard => {
                self.transaction.discard(&mut self.watches);
                pipeline.ok();
            }
            R::Watch(_) if self.transaction.is_open() => pipeline.error("ERR WATCH inside MULTI is not allowed"),
            R::Watch(keys) if server.sends_clients_elsewhere() => {
                self.watches.refuse(self.session.database(), &keys);
                self.router().send_elsewhere();
            }
            R::Watch(keys) if let Some(database) = self.session.database() => {
                self.watches.watch(&self.context, pipeline, database, &keys)
            }
            R::Watch(keys) => {
                self.watches.refuse(None, &keys);
                pipeline.error(NO_DATABASE);
            }
            R::Unwatch => {
                self.watches.clear();
                pipeline.ok();
            }

            R::Statement { text, reply } => self.execute_statements(text, reply),
            // The user or its rules may have changed since the cursor was opened.
            R::CursorNext => match self.auth.authorize(|| self.export.get().map(|it| Needs::of_cursor(it.query()))) {
                Ok(()) => export::read(&mut self.export, &self.context, pipeline, export::Snapshot::cursor_page),
                Err(denial) => {
                    self.record_denial(&denial);
                    self.pipeline.error(denial);
                }
            },
            R::CursorClose => {
                self.export.close();
                pipeline.ok();
            }

            R::ExportBegin => export::begin(&mut self.export, &self.context, pipeline, Selection::Everything),
            R::ExportNext(database, after) => {
                export::read(&mut self.export, &self.context, pipeline, move |it| it.export_page(database, after))
            }
            R::ExportRead(command) => export::read(&mut self.export, &self.context, pipeline, move |it| {
                Ok((it.read(&command)?, Shape::Plain))
            }),
            R::ExportTime => {
                export::read(&mut self.export, &self.context, pipeline, |it| Ok((it.time(), Shape::Plain)))
            }

            R::Checkpoint => pipeline.start(admin::checkpoint(&server.replica)),
            R::Hold(timeout) => pipeline.start(admin::hold(server, self.socket.client, timeout)),
            R::Release => pipeline.start(admin::release(server, self.socket.client)),
            R::Backup(request) => backup::execute(request, &mut self.backup, server, self.socket.client, pipeline),
            R::Compact => pipeline.start(admin::compact(&server.replica, self.socket.client)),
            R::ChangeMembers(change) => pipeline.start(admin::change_members(&server.replica, change)),
            R::FinalizeUpgrade => pipeline.start(admin::finalize_upgrade(&server.replica)),
            R::Wait { replicas, timeout_ms } => admin::wait(&server.replica, pipeline, replicas, timeout_ms),
            R::BackgroundSave => match server.save_in_background() {
                true => pipeline.reply(|writer| writer.simple("Background saving started")),
                false => pipeline.error("ERR Background save already in progress"),
            },

            R::ConfigSet(pairs) => {
                match reconfigure::set(server, &info::settings(server), &pairs, self.client.address()) {
                    Ok(()) => pipeline.ok(),
                    Err(error) => pipeline.error(error),
                }
            }
            R::ConfigResetStat => {
                server.counters.reset();
                pipeline.ok();
            }
            R::SlowLogReset => {
                server.slow_log.clear();
                pipeline.ok();
            }
            R::Auth(_)
            | R::Acl(_)
            | R::PubSub(_)
            | R::Select(_)
            | R::Time
            | R::Info(_)
            | R::ClientId
            | R::ClientGetName
            | R::ClientSetName(_)
            | R::ClientSetInfo { .. }
            | R::ClientInfo
            | R::ClientList(_)
            | R::Command(_)
            | R::Help(_)
            | R::ConfigGet(_)
            | R::SlowLogGet(_)
            | R::SlowLogLen
            | R::LastSave
            | R::Role
            | R::Ping(_)
            | R::Echo(_)
            | R::Accepted
            | R::LatencyLatest
            | R::LatencyReset => {
                let mut changes = local::Changes::default();
                let reply = self.answer(request, &mut changes);
                self.pipeline.frame(&reply);
                self.apply(changes);
            }
        }
    }

    /// Closes the matching connections and returns their number. This one closes only after its reply.
    fn kill_clients(&mut self, filter: &ClientFilter) -> usize {
        self.publish_usage();
        let clients = self.context.server.clients.matching(filter, &self.client);
        for client in &clients {
            if client.id() == self.client.id() { self.close() } else { client.kill() }
        }
        if !clients.is_empty() {
            tracing::info!(client = %self.client.address(), count = clients.len(), "CLIENT KILL closed connections");
        }
        clients.len()
    }

    /// Handles `RESET`: restores the state of a new connection, keeping the client ID.
    fn reset(&mut self) {
        self.auth.reset(&mut self.input);
        self.session = Session::new(self.session.id());
        self.client.set_name(b"");
        self.transaction.discard(&mut self.watches);
        self.export.close();
        self.backup.close();
        self.subscriptions.clear();
        self.pipeline.reply(|writer| writer.simple("RESET"));
        self.pipeline.output_mut().set_version(ProtocolVersion::default());
    }

    fn hello(&mut self, hello: Hello) {
        if let Err(error) = hello::check(&hello, &mut self.auth, &mut self.input) {
            return self.pipeline.frame(&error);
        }
        if let Some(name) = hello.name {
            self.session.set_name(&name);
            self.client.set_name(&name);
        }
        let current = self.pipeline.output().version();
        let version = hello.version.unwrap_or(current);
        // Pending replies must use the old protocol version, so wait for them before switching.
        if version != current && !self.pipeline.is_drained() {
            let hello = Hello { version: Some(version), ..Hello::default() };
            return self.pipeline.defer(Request::Connection(ConnectionRequest::Hello(hello)));
        }
        self.pipeline.output_mut().set_version(version);
        self.pipeline.frame(&hello::reply(Port::Data, version, self.session.id()));
    }

    /// Handles `STATEMENT`.
    fn execute_statements(&mut self, text: Bytes, reply: StatementReply) {
        let Some(database) = self.database() else { return self.pipeline.error(NO_DATABASE) };
        let statements = match statements::parse(&text, database, self.context.server.max_value_len(), &self.watches) {
            Ok(statements) => statements,
            Err(error) => return self.pipeline.error(error),
        };
        if let Err(denial) = self.auth.authorize(|| statements.iter().flat_map(Needs::of_statement)) {
            self.record_denial(&denial);
            return self.pipeline.error(denial);
        }
        let rows = reply == StatementReply::Rows;
        match <[Statement; 1]>::try_from(statements) {
            Ok(
                [
                    Statement::Command {
                        command: Command { action: Action::Database(DatabaseCommand::ReadRange(query)), .. },
                        is_stale,
                        ..
                    },
                ],
            ) if reply == StatementReply::Cursor && self.watches.is_empty() => {
                if !self.pipeline.is_drained() {
                    return self.pipeline.defer(Request::Connection(ConnectionRequest::Statement { text, reply }));
                }
                let is_stale = is_stale || self.session.stale_reads();
                export::begin(
                    &mut self.export,
                    &self.context,
                    &mut self.pipeline,
                    Selection::Cursor { database, query, is_stale },
                );
            }
            _ if reply == StatementReply::Cursor => {
                self.pipeline.error("ERR a cursor reads exactly one READ WHERE, on a connection without a WATCH");
            }
            Ok([statement]) => {
                // A deferred command would lose `is_stale`, so a stale read waits here.
                let can_queue = matches!(&statement, Statement::Command { command, is_stale: false, .. }
                    if !command.is_over_ranges());
                match can_queue || self.pipeline.is_drained() {
                    true => self.execute_statement(statement, rows),
                    false => self.pipeline.defer(Request::Connection(ConnectionRequest::Statement { text, reply })),
                }
            }
            Err(statements) => {
                if !self
                    .input
                    .charge(self.retained_bytes().map(|bytes| bytes + statements::estimate_bytes(&statements)))
                {
                    return self.pipeline.error(OUT_OF_REQUEST_MEMORY);
                }
                self.pipeline.reply(|writer| writer.array(statements.len()));
                self.statements = PendingStatements::new(statements, rows, &self.auth);
            }
        }
    }

    fn execute_statement(&mut self, statement: Statement, rows: bool) {
        audit::statement(&self.context.server.history, || self.auth.actor(), &statement);
        match statement {
            Statement::Command { mut command, is_stale, .. } => {
                let (shape, mut router) = (statements::prepare(&mut command, rows, &self.auth), self.router());
                router.wants_stale |= is_stale;
                router.execute(command, shape);
            }
            Statement::Explain(inner) => {
                let Statement::Command { command, is_stale, .. } = *inner else {
                    return self.pipeline.error("ERR only statements on keys can be explained");
                };
                let mut router = self.router();
                router.wants_stale |= is_stale;
                let lines = info::explain(&router.context.server, &command, router.may_read_stale());
                self.pipeline.reply(|writer| write_strings(writer, &lines));
            }
            Statement::Show(ShowTopic::History { limit }) => {
                self.pipeline.start(audit::show_history(&self.context.server, limit));
            }
            Statement::Show(topic) => {
                let table = info::show(&self.context.server, topic);
                self.pipeline.reply(|writer| {
                    writer.array(table.len());
                    table.iter().for_each(|row| write_strings(writer, row));
                });
            }
            Statement::Checkpoint => self.execute_local(ConnectionRequest::Checkpoint),
            Statement::Hold(timeout) => self.execute_local(ConnectionRequest::Hold(timeout)),
            Statement::Release => self.execute_local(ConnectionRequest::Release),
            Statement::Compact => self.execute_local(ConnectionRequest::Compact),
            Statement::Backup { folder } => {
                self.pipeline.start(admin::backup(&self.context.server, self.socket.client, folder));
            }
            Statement::Rollback => self.pipeline.reply(|writer| writer.simple("ROLLBACK")),
            Statement::Begin | Statement::Commit => {
                self.pipeline.error("ERR BEGIN and COMMIT must be sent in the same request");
            }
        }
    }

    /// Answers or continues the request whose operation has finished.
    pub(super) fn finish_operation(&mut self, result: OperationResult) {
        let (replica, pipeline) = (&self.context.server.replica, &mut self.pipeline);
        match result {
            OperationResult::LocalRead(result, shape) => pipeline.output_mut().write_read(replica, result, &shape),
            OperationResult::LoggedRead(result, shape) => {
                pipeline.output_mut().write_logged(replica, result.map_err(WriteError::from), &shape, Access::Read);
            }
            OperationResult::Exported(snapshot, reply, shape) => {
                self.export.keep(snapshot);
                pipeline.output_mut().write_read(replica, Ok(reply), &shape);
            }
            OperationResult::Transferred(transfer, frame) => {
                self.backup.keep(transfer);
                pipeline.frame(&frame);
            }
            OperationResult::Frame(frame) => pipeline.frame(&frame),
            OperationResult::Prepared(both) => {
                let (request, prepared) = *both;
                self.prepared = Some(prepared);
                self.execute_local(request);
                self.prepared = None;
            }
            OperationResult::Submit(command, shape) => pipeline.submit_logged_read(command, shape),
            OperationResult::Retry(command, shape) => self.router().execute(command, shape),
            OperationResult::Admitted(command, shape, permit) => {
                // Others were active during the wait, so the write must not run on this thread.
                self.context.proxy.record_activity(self.session.id(), false);
                self.router().write(command, shape, Some(permit));
            }
            OperationResult::WatchedKeyAppeared(command, shape) => {
                self.watches.invalidate();
                self.router().execute(command, shape);
            }
            OperationResult::Watch(result) => self.watches.finish(pipeline, result),
            OperationResult::Refused(refusal) => pipeline.error(refusal_text(&refusal)),
            OperationResult::Close => self.interrupt(),
        }
    }
}

fn write_strings(writer: &mut ReplyWriter<'_>, strings: &[String]) {
    writer.array(strings.len());
    strings.iter().for_each(|string| writer.bulk(string.as_bytes()));
}
