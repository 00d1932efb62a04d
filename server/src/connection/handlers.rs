//! Passes each request whose turn has come to the part of the connection that handles it, and lends that part what it
//! uses. Requests that involve several parts, such as `EXEC` and `RESET`, are handled here.
//!
//! Three kinds of request take several steps:
//!
//! - `EXEC`: `prepare_exec` waits for what its requests about subscriptions need, and `exec` then runs it.
//! - A *local* request, which involves no keys: `answer` makes its reply, and `apply` its changes to the connection.
//! - One that starts an *operation*, a future that blocks only this connection: `finish_operation` gets its result.
//!
//! The *pipeline* keeps the replies in the order of the requests, and the *router* chooses how a command executes.
//! `Turn::Taken` tells the router that the request has already started. A `Shape` says how a reply is presented.

use super::admin::{backup, export};
use super::data::blocking::Blocking;
use super::data::points;
use super::data::router::{self, Router, Turn};
use super::data::statements::{self, PendingStatements};
use super::data::{scripts, transaction};
use super::hold::Held;
use super::pinned::snapshot::{Selection, Snapshot};
use super::pinned::state::Tense;
use super::pipeline::input::OUT_OF_REQUEST_MEMORY;
use super::pipeline::operation::{Next, OperationResult, Prepared};
use super::session::local::{Changes, Local};
use super::session::pubsub::Preparation;
use super::session::tracking::{NO_SUCH_TARGET, Target};
use super::session::{Session, hello};
use super::thread::drain::Stage;
use super::{Connection, admin};
use crate::activity::blocking::waiter::WaiterStep;
use crate::activity::pubsub::subscriptions;
use crate::discovery::sentinel::clients::{Findings, Inquiry};
use crate::gate::{self, Rejection};
use crate::net::Port;
use crate::observability::queues;
use crate::proxy::errors::{StepError, refusal_text};
use crate::redis::{
    self, ClientFilter, ConnectionRequest, Hello, LocalRequest, PointRequest, PubSubRequest, Request, ServerQuery,
    Shape, Sources, StatementReply, WaitsFor,
};
use crate::redis::{TrackingOptions, TrackingRequest};
use crate::resp::{Frame, ProtocolVersion};
use crate::script::call::Report;
use crate::script::call::Step;
use crate::statement::{SearchOutput, Statement};
use bytes::Bytes;
use skink_engine::command::CommandError;
use skink_engine::command::{Access, Action, DatabaseCommand, Plan};
use skink_replication::batch::WriteError;
use std::sync::Arc;

impl Connection {
    /// Handles a request about the connection or the server.
    pub(super) fn handle(&mut self, request: ConnectionRequest) {
        use ConnectionRequest as R;
        let (server, pipeline) = (&self.context.server, &mut self.pipeline);
        match request {
            R::Local(request) => self.handle_local(request),
            R::Admin(request) => admin::execute(request, &self.context, &self.client, self.socket.client, pipeline),
            R::Export(request) => {
                export::execute(request, &self.session.tense, &mut self.export, &self.context, pipeline)
            }
            R::Backup(request) => backup::execute(request, &mut self.backup, server, self.socket.client, pipeline),
            R::Point(request) => self.handle_point(*request),
            R::Hello(hello) => self.hello(&hello),
            R::Tracking(request) => self.change_tracking(request),
            R::Reset => self.reset(),
            R::Quit => {
                pipeline.ok();
                self.close();
            }
            R::ClientKill(filter) => {
                if let Some(user) = filter.user.as_ref().filter(|user| server.access.users().get(user).is_none()) {
                    return pipeline.error(format_args!("ERR No such user '{}'", redis::quote(user)));
                }
                self.kill_clients(*filter, |count| Frame::Integer(count as i64));
            }
            R::ClientKillAddress(address) => {
                let reply = |count| if count == 0 { Frame::error("ERR No such client") } else { Frame::OK };
                self.kill_clients(ClientFilter { address: Some(address), ..ClientFilter::default() }, reply);
            }
            R::ClientUnblock { id, with_error } => {
                let was_here = server.waiters.lock().unblock(id, with_error);
                let reply = move |peers: Findings| Frame::Integer((was_here || peers.count > 0).into());
                self.answer_with_peers(Inquiry::Unblock { id, with_error }, reply);
            }
            R::ClientStaleReads(stale_reads) => {
                self.session.set_stale_reads(stale_reads);
                pipeline.ok();
            }
            R::ClientReply(mode) => {
                pipeline.calls_mut().set_reply_mode(mode);
                pipeline.ok();
            }
            R::Monitor => {
                self.monitor.get_or_insert_with(|| server.feed.reader(self.client.id()));
                pipeline.ok();
            }
            R::Multi => self.transaction.begin(pipeline),
            R::Exec => self.prepare_exec(),
            R::Discard => self.discard(),
            R::Watch(keys) => self.watch(&keys),
            R::Unwatch => {
                self.watches.clear();
                pipeline.ok();
            }
            R::Statement { text, reply } => self.execute_statements(text, reply),
            R::Resume => pipeline.start(self.holding.wait(server)),
            R::CursorNext => self.read_cursor(),
            R::Snapshot(request) => self.read_snapshot(request),
        }
    }

    fn handle_point(&mut self, request: PointRequest) {
        let (server, pipeline, tense) = (&self.context.server, &mut self.pipeline, &self.session.tense);
        match request {
            PointRequest::Create(name) => points::create(server, &self.auth, name, pipeline),
            PointRequest::Erase => points::erase(server, pipeline),
            PointRequest::Read(wanted) => pipeline.start(points::read(server, &wanted)),
            PointRequest::Begin(..) if tense.is_past() => pipeline.reject(&Rejection::ReadsPast),
            PointRequest::Begin(cause, after) => points::begin(server, &self.auth, cause, after, pipeline),
            PointRequest::Record(point, keys) => points::record(server, &self.auth, point, keys, pipeline),
            PointRequest::Changes => pipeline.start(points::notes(server, tense, None)),
            PointRequest::Keys(change, part) => pipeline.start(points::notes(server, tense, Some((change, part)))),
            PointRequest::Room => pipeline.start(points::room(server, tense)),
            PointRequest::Queues => self.router().list_queues(queues::groups),
        }
    }

    #[inline]
    pub(super) fn router(&mut self) -> Router<'_> {
        let wants_stale = self.session.stale_reads();
        Router {
            context: &self.context,
            pipeline: &mut self.pipeline,
            scripts: &mut self.scripts,
            tracking: &mut self.tracking,
            watches: &self.watches,
            auth: &self.auth,
            client: &self.client,
            tense: &self.session.tense,
            wants_stale,
        }
    }

    /// Starts a blocking command outside a transaction.
    pub(super) fn block(&mut self, plan: Plan, sources: Sources) {
        if let Err(error) = plan.check_key_count() {
            return self.pipeline.error(format_args!("ERR {error}"));
        }
        if !self.charge(Blocking::estimate_bytes(&plan)) {
            return self.pipeline.refuse(OUT_OF_REQUEST_MEMORY);
        }
        self.blocking = Some(Box::new(Blocking::start(self.router(), plan, sources)));
    }

    /// Carries out a step of the blocking command. A *probe* is a read that counts what its keys offer, and an
    /// *attempt* executes it once without blocking.
    pub(super) fn take_step(&mut self, step: WaiterStep, is_stale: bool) {
        match step {
            WaiterStep::Answer(_) if self.dismisses_worker() => self.close(),
            WaiterStep::Answer(reply) => self.pipeline.frame(&reply),
            WaiterStep::Redirect(slot) => self.pipeline.frame(&Frame::error(self.context.server.not_served(slot))),
            WaiterStep::Probe(probe) => {
                let probe = self.context.plan(probe);
                Router { wants_stale: is_stale, ..self.router() }.execute(probe, Shape::Probe, Turn::Taken(None))
            }
            WaiterStep::Attempt(command) => {
                self.attempt(Request::Execute { command: self.context.plan(command), shape: Shape::Attempt })
            }
        }
        self.context.proxy.record_activity(self.session.id(), self.pipeline.has_logged_commands());
    }

    /// Returns whether a shutdown ends the wait for a job. The connection then closes without a reply, because Celery
    /// and RQ reconnect after that, but exit after an error.
    fn dismisses_worker(&self) -> bool {
        self.context.drain.stage() != Stage::Serving && self.blocking.as_ref().is_some_and(|pop| pop.awaits_job())
    }

    /// Executes the blocking command once without blocking, unless the user has lost the permission during the wait.
    fn attempt(&mut self, request: Request<Plan>) {
        if !self.auth.follow_users() {
            return self.close();
        }
        let (spec, request) =
            (self.pipeline.calls().oldest().expect("the blocking command is unanswered"), Ok(request));
        match gate::check_permissions(self.caller().user, spec, &request) {
            Ok(()) => request.into_iter().for_each(|request| self.execute(request)),
            Err(denial) => self.turn_away(spec, &request, Rejection::Denied(denial)),
        }
    }

    /// Charges `bytes` more to the memory of requests. Returns whether they fit.
    fn charge(&mut self, bytes: usize) -> bool {
        self.input.charge(self.retained_bytes().map(|retained| retained + bytes))
    }

    fn handle_local(&mut self, request: LocalRequest) {
        let is_subscribed = self.subscriptions.restrict(self.pipeline.output().version());
        match request {
            LocalRequest::PubSub(request) => self.prepare_pubsub(request),
            LocalRequest::Query(ServerQuery::Ping(text)) if is_subscribed => {
                self.pipeline.frame(&subscriptions::pong(text))
            }
            LocalRequest::Query(ServerQuery::ConfigGet(patterns)) => {
                admin::settings::get(&self.context.server, patterns, &mut self.pipeline)
            }
            LocalRequest::ClientList(filter) => {
                self.publish_usage();
                let lines = self.context.server.clients.list(&filter, &self.client);
                self.answer_with_peers(Inquiry::List(*filter), move |peers| Frame::bulk(lines + &peers.lines));
            }
            request => self.answer_and_apply(request, None),
        }
    }

    /// Starts the waits that a request about subscriptions needs. `finish_operation` then answers it.
    fn prepare_pubsub(&mut self, request: PubSubRequest) {
        let preparation = Preparation::of([&request], &self.subscriptions);
        if preparation.changes_subscriptions() && self.context.server.sends_clients_elsewhere() {
            return self.router().send_elsewhere();
        }
        self.pipeline.start(preparation.run(&self.context, Next::Answer(request)));
    }

    fn answer_and_apply(&mut self, request: LocalRequest, prepared: Option<&mut Prepared>) {
        let mut changes = Changes::default();
        let reply = self.answer(request, prepared, &mut changes);
        if !matches!(reply, Frame::Error(_)) {
            self.pipeline.calls_mut().send_if_push();
        }
        self.pipeline.frame(&reply);
        self.apply(changes);
    }

    fn answer(&mut self, request: LocalRequest, prepared: Option<&mut Prepared>, changes: &mut Changes) -> Frame {
        if matches!(request, LocalRequest::ClientInfo | LocalRequest::ClientList(_)) {
            self.publish_usage();
        }
        let Connection { context, client, session, auth, subscriptions, tracking, socket, .. } = self;
        Local {
            server: &context.server,
            client,
            local_ip: socket.local,
            session,
            auth,
            subscriptions,
            tracking,
            prepared,
        }
        .answer(request, changes)
    }

    pub(super) fn apply(&mut self, changes: Changes) {
        self.subscriptions.commit();
        changes.apply(&self.client, &mut self.session, &mut self.auth, &mut self.input);
    }

    fn prepare_exec(&mut self) {
        if self.transaction.pubsub_requests().next().is_none() {
            return self.exec(None);
        }
        let preparation = Preparation::of(self.transaction.pubsub_requests(), &self.subscriptions);
        self.pipeline.start(preparation.run(&self.context, Next::Exec));
    }

    /// Runs the transaction as one command, or as one script call. `prepared` is `None` if it has no request about
    /// subscriptions.
    fn exec(&mut self, mut prepared: Option<Prepared>) {
        // The user or its rules may have changed since the commands were queued.
        if let Err(denial) = self.auth.authorize(|| self.transaction.needs()) {
            self.record_denial(&denial);
            return self.abort_exec(self.auth.explain(&denial));
        }
        let is_call = router::is_call(&self.context.server, &self.tracking, &self.transaction);
        let Some((queued, watched)) = self.transaction.exec(&mut self.watches, &mut self.pipeline) else { return };
        // Local requests are answered now, but their changes to the connection apply only if the transaction commits.
        let mut changes = None;
        let entries = transaction::resolve(queued, |request| {
            self.answer(request, prepared.as_mut(), changes.get_or_insert_default())
        });
        self.uncommitted = changes;
        if is_call {
            let steps = entries.into_iter().map(|entry| match entry? {
                Request::Script { database, request } => Ok(Step::Script(database, request)),
                Request::Execute { command, .. } => Ok(Step::Command(command.into_command())),
                Request::Connection(..) => unreachable!("local requests are answered"),
            });
            let body = scripts::exec_body(steps, self.pipeline.output().version());
            self.router().track(None);
            return self.router().call(body, watched);
        }
        let commands = entries.into_iter().map(|entry| match entry? {
            Request::Execute { command, .. } => Ok(command),
            _ => unreachable!("only commands on keys remain"),
        });
        let (plan, shape) =
            redis::transaction(commands.collect(), watched, self.context.server.replica.engine().store().seed());
        self.router().track(Some(&plan));
        self.router().execute(plan, shape, Turn::Taken(None));
    }

    fn discard(&mut self) {
        if !self.transaction.is_open() {
            // Watched keys stay watched.
            return self.pipeline.error("ERR DISCARD without MULTI");
        }
        self.transaction.discard(&mut self.watches);
        self.pipeline.ok();
    }

    fn watch(&mut self, keys: &[Bytes]) {
        if self.transaction.is_open() {
            self.pipeline.error("ERR WATCH inside MULTI is not allowed");
        } else if self.context.server.sends_clients_elsewhere() {
            self.watches.refuse(self.session.database(), keys);
            self.router().send_elsewhere();
        } else if let Some(database) = self.session.database() {
            self.watches.watch(&self.context, &mut self.pipeline, database, keys);
        } else {
            self.watches.refuse(None, keys);
            self.pipeline.error(self.caller().no_database());
        }
    }

    /// Answers a request about clients. The connections that Sentinel has sent to the master may be at several replicas
    /// after an election, so for one of them, the peers are asked too.
    fn answer_with_peers(&mut self, inquiry: Inquiry, reply: impl FnOnce(Findings) -> Frame + 'static) {
        if !self.context.server.master_clients().are_visible_to(&self.client) {
            return self.pipeline.frame(&reply(Findings::default()));
        }
        let server = Arc::clone(&self.context.server);
        self.pipeline
            .start(Box::pin(async move { OperationResult::Frame(reply(server.master_clients().ask(&inquiry).await)) }));
    }

    /// Closes the matching connections, and answers with `reply` of their number. This one closes only after that.
    fn kill_clients(&mut self, filter: ClientFilter, reply: fn(usize) -> Frame) {
        self.publish_usage();
        let clients = self.context.server.clients.matching(&filter, &self.client);
        for client in &clients {
            if client.id() == self.client.id() { self.close() } else { client.kill() }
        }
        if !clients.is_empty() {
            tracing::info!(client = %self.client.address(), count = clients.len(), "CLIENT KILL closed connections");
        }
        let count = clients.len();
        self.answer_with_peers(Inquiry::Kill(filter), move |peers| reply(count + peers.count as usize));
    }

    fn change_tracking(&mut self, request: TrackingRequest) {
        let reply = match request {
            TrackingRequest::On(options) => match self.tracking.combine(*options) {
                Ok(options) => match self.tracking.local_target(&options) {
                    Some(target) => self.tracking.turn_on(options, target),
                    None => return self.redirect_to_peer(options),
                },
                Err(error) => Frame::error(error.to_string()),
            },
            TrackingRequest::Off => {
                self.turn_tracking_off();
                Frame::OK
            }
            TrackingRequest::Caching(is_wanted) => self.tracking.mark_next(is_wanted),
        };
        self.pipeline.frame(&reply);
    }

    /// Looks for the target of `REDIRECT` among the master's clients at the other replicas.
    fn redirect_to_peer(&mut self, options: TrackingOptions) {
        let server = Arc::clone(&self.context.server);
        let is_visible = server.master_clients().are_visible_to(&self.client);
        let prefixes = if options.prefixes.is_empty() { vec![Bytes::new()] } else { options.prefixes.clone() };
        let inquiry = Inquiry::Redirect { id: options.redirect.unwrap_or(0), prefixes };
        self.pipeline.start(Box::pin(async move {
            match is_visible && server.master_clients().ask(&inquiry).await.count > 0 {
                true => OperationResult::Redirected(Box::new(options)),
                false => OperationResult::Frame(Frame::error(format!("ERR {NO_SUCH_TARGET}"))),
            }
        }));
    }

    fn turn_tracking_off(&mut self) {
        self.tracking.turn_off();
        self.scripts.set_report(Report::Nothing);
    }

    /// Handles `RESET`: restores the state of a new connection, keeping the client ID.
    fn reset(&mut self) {
        self.auth.reset(&mut self.input);
        self.session = Session::new(self.session.id(), Tense::initial(self.context.server.backup.as_ref()));
        self.client.set_name(b"");
        self.transaction.discard(&mut self.watches);
        self.export.close();
        self.backup.close();
        self.subscriptions.clear();
        self.monitor = None;
        self.turn_tracking_off();
        self.pipeline.calls_mut().reset_reply_mode();
        self.pipeline.reply(|writer| writer.simple("RESET"));
        self.pipeline.output_mut().set_version(ProtocolVersion::default());
    }

    fn hello(&mut self, hello: &Hello) {
        if let Err(error) = hello::check(hello, &mut self.auth, &mut self.input) {
            return self.pipeline.frame(&error);
        }
        if let Some(name) = &hello.name {
            self.session.set_name(name);
            self.client.set_name(name);
        }
        let version = hello.version.unwrap_or(self.pipeline.output().version());
        self.pipeline.output_mut().set_version(version);
        self.pipeline.frame(&hello::reply(&self.context.server, Port::Data, version, self.session.id()));
    }

    /// Handles `STATEMENT`.
    fn execute_statements(&mut self, text: Bytes, reply: StatementReply) {
        let Some(database) = self.database() else { return self.pipeline.error(self.caller().no_database()) };
        let mut statements =
            match statements::parse(&text, database, self.context.server.max_value_len(), &self.watches) {
                Ok(statements) => statements,
                Err(error) => return self.pipeline.error(error),
            };
        let needs_empty_queue = reply == StatementReply::Cursor || !statements.iter().all(statements::can_queue);
        // Submit the request again, this time to wait for all earlier ones.
        if needs_empty_queue && !self.pipeline.is_drained() {
            return self
                .execute(Request::Connection(ConnectionRequest::Statement { text, reply }, WaitsFor::Everything));
        }
        match self.caller().check_statements(&statements) {
            Ok(placement) => self.note_placement("statement", placement),
            Err(Rejection::Denied(denial)) => {
                self.record_denial(&denial);
                return self.pipeline.error(self.auth.explain(&denial));
            }
            // The slot is paused or its owner is in doubt, so the request waits and is then tried again.
            Err(rejection) if let Some(hold) = self.holding.hold_for(&self.context.server, &rejection) => {
                let request = ConnectionRequest::Statement { text, reply };
                return self.hold(hold, Held::Checked(Request::Connection(request, WaitsFor::Everything)));
            }
            Err(rejection) => {
                self.pipeline.calls_mut().deny();
                return self.pipeline.error(rejection);
            }
        }
        if reply == StatementReply::Cursor {
            return self.open_cursor(&statements);
        }
        let writes = |it: &Statement| matches!(it, Statement::Command { command, .. } if !command.is_read_only());
        self.context.counters.write_statements.add(statements.iter().any(writes).into());
        statements::use_stored_revisions(&mut statements, &self.context.server);
        if reply == StatementReply::Revision
            && let Err(error) = statements::ask_for_revision(&mut statements)
        {
            return self.pipeline.error(error);
        }
        let rows = reply == StatementReply::Rows;
        let address = self.socket.client;
        match <[Statement; 1]>::try_from(statements) {
            Ok([Statement::Search { search, .. }]) if !self.charge(search.size()) => {
                self.pipeline.refuse(OUT_OF_REQUEST_MEMORY)
            }
            Ok([statement]) => statements::execute(self.router(), address, statement, rows),
            Err(statements) => {
                if !self.charge(statements::estimate_bytes(&statements)) {
                    return self.pipeline.refuse(OUT_OF_REQUEST_MEMORY);
                }
                self.pipeline.reply(|writer| writer.array(statements.len()));
                let version = self.context.server.replica.engine().version();
                self.statements = PendingStatements::new(statements, rows, &self.auth, version);
            }
        }
    }

    fn open_cursor(&mut self, statements: &[Statement]) {
        let stale_reads = self.session.stale_reads();
        let selection = match statements {
            [Statement::Command { command, is_stale, .. }]
                if let Action::Database(DatabaseCommand::ReadRange(query)) = &command.action
                    && self.watches.is_empty() =>
            {
                let is_stale = *is_stale || stale_reads;
                Selection::Cursor { database: command.database, query: query.clone(), is_stale }
            }
            [Statement::Search { search, is_stale }] if search.output != SearchOutput::Count => {
                Selection::Search { search: search.clone(), is_stale: *is_stale || stale_reads }
            }
            _ => {
                return self
                    .pipeline
                    .error("ERR a cursor reads exactly one READ WHERE in key order, on a connection without a WATCH");
            }
        };
        export::begin(&self.session.tense, &mut self.export, &self.context, &mut self.pipeline, selection);
    }

    fn read_snapshot(&mut self, request: redis::SnapshotRequest) {
        let Some(database) = self.database() else { return self.pipeline.error(self.caller().no_database()) };
        if !self.watches.is_empty() {
            return self.pipeline.error("ERR a snapshot cannot be read during a WATCH; send UNWATCH first");
        }
        let view = (database, self.session.stale_reads(), &self.session.tense);
        export::execute_on_snapshot(request, view, &mut self.export, &self.context, &mut self.pipeline);
    }

    fn read_cursor(&mut self) {
        // The user or its rules may have changed since the cursor was opened.
        if let Err(denial) = self.auth.authorize(|| self.export.get().and_then(Snapshot::cursor_needs)) {
            self.record_denial(&denial);
            return self.pipeline.error(self.auth.explain(&denial));
        }
        export::next_page(&mut self.export, &self.context, &mut self.pipeline);
    }

    /// Answers or continues the request whose operation has finished. That is the oldest unanswered one, and a repeated
    /// read may have later ones queued behind it, so its reply goes straight to the output.
    pub(super) fn finish_operation(&mut self, result: OperationResult) {
        let dismisses_worker = self.dismisses_worker();
        let (replica, pipeline) = (&self.context.server.replica, &mut self.pipeline);
        match result {
            OperationResult::LocalRead(result, shape) => pipeline.output_mut().write_read(replica, result, &shape),
            OperationResult::LoggedRead(result, shape) => {
                pipeline.output_mut().write_logged(replica, result.map_err(WriteError::from), &shape, Access::Read);
            }
            OperationResult::Redirected(options) => pipeline.frame(&self.tracking.turn_on(*options, Target::Remote)),
            OperationResult::Switched(tense) => {
                self.session.tense = tense;
                Frame::OK.write(&mut pipeline.output_mut().writer());
            }
            OperationResult::Exported(snapshot, reply) => {
                self.export.keep(snapshot);
                pipeline.output_mut().write_read(replica, Ok(reply), &Shape::Plain);
            }
            OperationResult::Page(snapshot, parts) => {
                snapshot.into_iter().for_each(|snapshot| self.export.keep(snapshot));
                pipeline.output_mut().write_page(&parts);
            }
            OperationResult::Transferred(transfer, frame) => {
                self.backup.keep(transfer);
                frame.write(&mut pipeline.output_mut().writer());
            }
            OperationResult::Frame(frame) => frame.write(&mut pipeline.output_mut().writer()),
            OperationResult::Prepared(mut prepared, Next::Answer(request)) => {
                self.answer_and_apply(LocalRequest::PubSub(request), Some(&mut prepared))
            }
            OperationResult::Prepared(prepared, Next::Exec) => self.exec(Some(*prepared)),
            OperationResult::Retry(plan, shape, permit) => {
                if permit.is_some() {
                    // Others were active during the wait, so the write must not run on this thread.
                    self.context.proxy.record_activity(self.session.id(), false);
                }
                self.router().execute(plan, shape, Turn::Taken(permit));
            }
            OperationResult::WatchedKeyAppeared(plan, shape) => {
                self.watches.invalidate();
                self.router().execute(plan, shape, Turn::Taken(None));
            }
            OperationResult::Watch(Err(StepError::Command(CommandError::NotServed(slot)))) => {
                self.watches.finish(pipeline, Err(StepError::Read(self.context.server.not_served(slot))))
            }
            OperationResult::Watch(result) => self.watches.finish(pipeline, result),
            OperationResult::Resume => self.resume(),
            OperationResult::Refused(_) if dismisses_worker => self.close(),
            OperationResult::Refused(refusal) => pipeline.output_mut().writer().error(refusal_text(&refusal)),
            OperationResult::Close => self.interrupt(),
        }
    }
}
