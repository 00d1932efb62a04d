//! Request handlers.

use super::operation;
use super::session::{MAX_QUEUED, Queued};
use super::{Connection, Waiting, max_request_len, refusal_text};
use crate::information;
use crate::redis::{CommandSpec, ConnectionRequest, Flags, Request, RequestError, Shape, catalog, transaction};
use crate::resp::Frame;
use bytes::Bytes;
use skink_engine::command::{
    Access, Command, CommandError, MAX_KEY_LEN, MAX_KEYS_PER_COMMAND, MAX_REPLY_LEN, MAX_REWRITTEN_LEN, Precondition,
};
use skink_engine::error::Fault;
use skink_engine::evaluate::oversized_value;
use skink_replication::alarm::Alarm;
use skink_replication::parallelizer::pool::TimeSlices;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Maximum timeout of `WAIT`, in milliseconds.
const MAX_WAIT_MS: u64 = 60_000;

/// Maximum number of range commands in a transaction. Every replica blocks on them and buffers their results.
const MAX_WALKS: usize = 32;

impl Connection {
    /// Rejects an unknown command or a wrong argument count. This aborts any open transaction.
    pub(super) fn refuse(&mut self, error: &RequestError) {
        self.session.spoil_transaction();
        // A client that has sent EXEC considers the transaction finished.
        if *error == RequestError::WrongArity("exec") {
            self.session.end_transaction();
            let text = error.to_string();
            let why = text.trim_start_matches("ERR ");
            return self.reply(|writer| {
                writer.error(format_args!("EXECABORT Transaction discarded because of: {why}"));
            });
        }
        self.reply(|writer| writer.error(error));
    }

    /// Starts a request, or queues it inside `MULTI`. As in Redis, a queued command with invalid arguments reports its
    /// error in the `EXEC` reply, and the other commands still execute.
    pub(super) fn begin_or_queue(&mut self, spec: &'static CommandSpec, request: Result<Request, RequestError>) {
        if let Ok(Request::Connection(ConnectionRequest::Select(database @ (..=-1 | 1..)))) = request {
            return self.select(database);
        }
        let is_select = matches!(request, Ok(Request::Connection(ConnectionRequest::Select(_))));
        if is_select && self.session.is_elsewhere && self.session.queued.is_some() {
            return self.refuse(&RequestError::SelectInTransaction);
        }
        self.session.is_elsewhere |= request.is_err() && spec.name == "select";
        if self.session.queued.is_some()
            && let Some(error) = self.beyond_limits(&request)
        {
            self.session.spoil_transaction();
            return self.reply(|writer| writer.error(error));
        }
        if self.session.queued.is_none() || spec.flags.has(Flags::NOT_QUEUED) {
            return match request {
                Ok(request) => self.begin(request),
                Err(error) => self.reply(|writer| writer.error(error)),
            };
        }
        let entry = match request {
            Ok(Request::Execute { command, shape }) => Some((command.size(), (Some(command), shape))),
            Ok(Request::Connection(ConnectionRequest::Unwatch)) => Some((0, (None, Shape::Answer(Frame::OK)))),
            // Only an authenticated client can be inside MULTI, and a failed AUTH does not change that.
            Ok(Request::Connection(ConnectionRequest::Auth(credentials))) => {
                Some((0, (None, Shape::Answer(self.authenticate(&credentials)))))
            }
            Ok(Request::Connection(request)) => request.fixed_answer().map(|answer| {
                let len = if let Frame::Bulk(text) = &answer { text.len() } else { 0 };
                (len, (None, Shape::Answer(answer)))
            }),
            Err(error) => {
                let text = error.to_string();
                Some((text.len(), (None, Shape::Answer(Frame::error(text)))))
            }
        };
        let error = match entry.zip(self.session.queued.as_mut()) {
            None => "ERR Command not allowed inside a transaction",
            Some(((len, entry), queued)) => {
                let bytes = queued.bytes + len;
                if queued.commands.len() < MAX_QUEUED && bytes <= max_request_len(&self.context) {
                    if !queued.is_spoiled {
                        queued.commands.push(entry);
                        queued.bytes = bytes;
                    }
                    return self.reply(|writer| writer.simple("QUEUED"));
                }
                "ERR the transaction is too large: it must have at most 65535 commands and fit in one log write; \
                 use a pipeline without MULTI"
            }
        };
        self.session.spoil_transaction();
        self.reply(|writer| writer.error(error));
    }

    /// Returns the error for a command that Redis would execute but Skink cannot. The client does not expect the rest
    /// of its transaction to run without that command.
    fn beyond_limits(&self, request: &Result<Request, RequestError>) -> Option<String> {
        match request {
            Ok(Request::Execute { command, .. }) => {
                let max = self.context.server.replica.engine().format().shape.max_value_len as usize;
                oversized_value(command, max).map(|error| format!("ERR {error}"))
            }
            Err(error @ RequestError::ExpireXxWithLt) => Some(error.to_string()),
            _ => None,
        }
    }

    pub(super) fn begin(&mut self, request: Request) {
        match request {
            Request::Execute { command, shape } => self.begin_command(command, shape),
            Request::Connection(request) => self.begin_connection(request),
        }
    }

    pub(super) fn begin_command(&mut self, command: Command, shape: Shape) {
        if let Command::Transaction(transaction) = &command
            && transaction.commands.iter().filter(|command| command.is_over_ranges()).count() > MAX_WALKS
        {
            let error = format!(
                "ERR a transaction has at most {MAX_WALKS} of SCAN, KEYS, READ WHERE and COUNT; nothing was executed"
            );
            return self.reply(|writer| writer.error(error));
        }
        if command.is_read_only() {
            return self.begin_read(command, shape);
        }
        if !command.is_flat() {
            return self.reply(|writer| writer.error("ERR transactions cannot be nested"));
        }
        if self.waiting_ordered == 0 && !self.waiting.is_empty() {
            // Earlier reads that are still pending must not see this write.
            self.held = Some(Request::Execute { command, shape });
            return;
        }
        let (size, max) = (command.size(), max_request_len(&self.context));
        if size > max {
            let error = format!("ERR the command takes {size} bytes in the log; at most {max} are allowed");
            return self.reply(|writer| writer.error(error));
        }
        // Reject it here: it would fail on every replica, after replicating a header of several megabytes.
        let mut keys = 0;
        command.footprint(&mut |_, _| keys += 1);
        if keys > MAX_KEYS_PER_COMMAND {
            let error = CommandError::TooManyKeys { max: MAX_KEYS_PER_COMMAND };
            return self.reply(|writer| writer.error(format!("ERR {error}")));
        }
        if let Err(refusal) = self.context.server.replica.admit(command.only_deletes()) {
            return self.reply(|writer| writer.error(refusal_text(&refusal)));
        }
        if command.sets_expiry() {
            let replica = &self.context.server.replica;
            if let Err(ahead) = replica.admit_expiry() {
                let action = Alarm::ClockAhead.action();
                return self
                    .reply(|writer| writer.error(format!("CLOCKAHEAD nothing was executed: {ahead}; {action}")));
            }
            if !replica.is_ordered_time_confirmed() {
                match self.waiting.is_empty() {
                    true => self.operation = Some(operation::confirm_ordered_time(replica, command, shape)),
                    false => self.held = Some(Request::Execute { command, shape }),
                }
                return;
            }
        }
        self.submit(command, shape, true);
    }

    /// Sends a command through the proxy, behind the connection's earlier ones.
    pub(super) fn submit(&mut self, command: Command, shape: Shape, is_ordered: bool) {
        // Charge a command for the bytes that it makes each replica write, which can far exceed its own size.
        let engine = self.context.server.replica.engine();
        let len_of = |key: &[u8]| engine.value_len(key).max(usize::try_from(self.most_growth).unwrap_or(usize::MAX));
        let rewritten = command.rewritten_len(&len_of).min(MAX_REWRITTEN_LEN as u64) as usize;
        let bytes = command.size().saturating_add(rewritten).saturating_add(self.reply_bytes(&command));
        let growth = command.growth();
        self.waiting_growth = self.waiting_growth.saturating_add(growth);
        self.most_growth = self.most_growth.max(growth);
        self.waiting_bytes += bytes;
        self.waiting_ordered += 1;
        let access = if is_ordered { Access::Write } else { Access::Read };
        self.waiting.push_back(Waiting::Ordered(shape, bytes, access));
        self.context.proxy.submit(command, is_ordered, bytes, &self.mailbox);
    }

    /// Estimates the bytes of values in the reply: their current size plus possible growth from pending writes.
    fn reply_bytes(&self, command: &Command) -> usize {
        let engine = self.context.server.replica.engine();
        let mut bytes = 0_usize;
        command.answered_keys(&mut |key| {
            let growth = usize::try_from(self.waiting_growth).unwrap_or(usize::MAX);
            bytes = bytes.saturating_add(engine.value_len(key)).saturating_add(growth);
        });
        bytes.min(MAX_REPLY_LEN)
    }

    fn begin_connection(&mut self, request: ConnectionRequest) {
        if let ConnectionRequest::Select(database) = request {
            return self.select(database);
        }
        if let Some(answer) = request.fixed_answer() {
            return self.reply(|writer| answer.write(writer));
        }
        match request {
            ConnectionRequest::Hello(hello) => self.hello(hello),
            ConnectionRequest::Quit => {
                self.ok();
                self.is_closing = true;
            }
            // As with HELLO, pending replies must use the old protocol version.
            ConnectionRequest::Reset if !self.waiting.is_empty() => {
                self.held = Some(Request::Connection(ConnectionRequest::Reset));
            }
            ConnectionRequest::Reset => self.reset(),
            ConnectionRequest::Auth(credentials) => {
                let answer = self.authenticate(&credentials);
                self.reply(|writer| answer.write(writer));
            }
            ConnectionRequest::ClientSetName(name) => {
                self.session.name = Bytes::copy_from_slice(&name);
                self.ok();
            }
            ConnectionRequest::ClientGetName => {
                let name = self.session.name.clone();
                self.reply(|writer| writer.optional_bulk((!name.is_empty()).then_some(&name)));
            }
            ConnectionRequest::ClientId => {
                let id = self.session.id as i64;
                self.reply(|writer| writer.integer(id));
            }
            ConnectionRequest::ClientStaleReads(stale_reads) => {
                self.session.stale_reads = stale_reads;
                self.ok();
            }
            ConnectionRequest::Command(query) => self.reply(|writer| catalog::reply(&query).write(writer)),
            ConnectionRequest::Help(spec) => self.reply(|writer| catalog::help(spec).write(writer)),
            ConnectionRequest::ConfigGet(patterns) => {
                let frame = information::config(&self.context.server, &patterns);
                self.reply(|writer| frame.write(writer));
            }
            ConnectionRequest::Info(sections) => {
                let text = information::info(&self.context.server, &sections);
                self.reply(|writer| writer.bulk(text.as_bytes()));
            }
            ConnectionRequest::Multi => self.multi(),
            ConnectionRequest::Exec => self.exec(),
            // Outside a transaction, DISCARD leaves watched keys watched.
            ConnectionRequest::Discard if self.session.queued.is_none() => {
                self.reply(|writer| writer.error("ERR DISCARD without MULTI"));
            }
            ConnectionRequest::Discard => {
                self.session.end_transaction();
                self.ok();
            }
            ConnectionRequest::Watch(keys) => self.watch(keys),
            ConnectionRequest::Unwatch => {
                self.session.unwatch();
                self.ok();
            }
            ConnectionRequest::Statement { text, rows } => self.begin_statement(text, rows),
            ConnectionRequest::Checkpoint => {
                if self.is_drained(|| Request::Connection(ConnectionRequest::Checkpoint)) {
                    self.operation = Some(operation::checkpoint(&self.context.server.replica));
                }
            }
            ConnectionRequest::Hold(timeout) => {
                if self.is_drained(|| Request::Connection(ConnectionRequest::Hold(timeout))) {
                    self.operation = Some(super::backup::hold(&self.context.server, self.socket.client, timeout));
                }
            }
            ConnectionRequest::Release => {
                if self.is_drained(|| Request::Connection(ConnectionRequest::Release)) {
                    self.operation = Some(super::backup::release(&self.context.server, self.socket.client));
                }
            }
            ConnectionRequest::ChangeMembers(change) => {
                if self.is_drained(|| Request::Connection(ConnectionRequest::ChangeMembers(change.clone()))) {
                    self.operation = Some(operation::change_members(&self.context.server.replica, change));
                }
            }
            ConnectionRequest::BackgroundSave => match self.context.server.save_in_background() {
                true => self.reply(|writer| writer.simple("Background saving started")),
                false => self.reply(|writer| writer.error("ERR Background save already in progress")),
            },
            ConnectionRequest::LastSave => {
                let seconds = information::last_save(&self.context.server);
                self.reply(|writer| writer.integer(seconds as i64));
            }
            ConnectionRequest::Role => self.reply(|writer| information::role().write(writer)),
            ConnectionRequest::Wait { replicas, timeout_ms } => self.wait(replicas, timeout_ms),
            ConnectionRequest::Time => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                self.reply(|writer| {
                    writer.array(2);
                    writer.bulk(now.as_secs().to_string().as_bytes());
                    writer.bulk(now.subsec_micros().to_string().as_bytes());
                });
            }
            ConnectionRequest::Ping(_)
            | ConnectionRequest::Echo(_)
            | ConnectionRequest::Select(_)
            | ConnectionRequest::Accepted
            | ConnectionRequest::ClientSetInfo { .. }
            | ConnectionRequest::SlowLogGet(_)
            | ConnectionRequest::SlowLogLen
            | ConnectionRequest::SlowLogReset
            | ConnectionRequest::LatencyLatest
            | ConnectionRequest::LatencyReset => unreachable!("it has a fixed answer"),
        }
    }

    /// Returns whether all earlier requests are answered. If not, holds `request` until they are.
    pub(super) fn is_drained(&mut self, request: impl FnOnce() -> Request) -> bool {
        if !self.waiting.is_empty() {
            self.held = Some(request());
            return false;
        }
        true
    }

    fn multi(&mut self) {
        if self.session.queued.is_some() {
            return self.reply(|writer| writer.error("ERR MULTI calls can not be nested"));
        }
        self.session.queued = Some(Queued::default());
        self.ok();
    }

    fn exec(&mut self) {
        let Some(queued) = self.session.queued.take() else {
            return self.reply(|writer| writer.error("ERR EXEC without MULTI"));
        };
        let has_failed_watch = self.session.failed_watch.is_some();
        let watched = self.session.unwatch();
        // A client that watches keys handles a null reply. Otherwise its library may mistake a null for success.
        if has_failed_watch && !queued.is_spoiled && !watched.is_empty() {
            return self.reply(|writer| writer.null_array());
        }
        if queued.is_spoiled || has_failed_watch {
            return self.reply(|writer| {
                writer.error("EXECABORT Transaction discarded because of previous errors.");
            });
        }
        if queued.commands.is_empty() && watched.is_empty() {
            return self.reply(|writer| writer.array(0));
        }
        let (command, shape) = transaction(queued.commands, watched, false);
        self.begin_command(command, shape);
    }

    fn watch(&mut self, keys: Vec<Bytes>) {
        if self.session.queued.is_some() {
            return self.reply(|writer| writer.error("ERR WATCH inside MULTI is not allowed"));
        }
        self.session.last_watch = BuildHasherDefault::<DefaultHasher>::default().hash_one(&keys);
        // The keys are kept until EXEC, so their number and length are limited.
        if let Some(longest) = keys.iter().map(Bytes::len).max().filter(|len| *len > MAX_KEY_LEN) {
            let error = CommandError::KeyTooLong { len: longest, max: MAX_KEY_LEN };
            return self.fail_watch(format!("ERR {error}"));
        }
        // Copy, so that the keys do not pin the whole input buffer.
        let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
        let again = keys.clone();
        if !self.is_drained(|| Request::Connection(ConnectionRequest::Watch(again))) {
            return;
        }
        if self.session.watched.len() + keys.len() > MAX_QUEUED {
            return self.fail_watch("ERR too many keys are watched".into());
        }
        let replica = &self.context.server.replica;
        let glance = replica.turns().map(TimeSlices::look);
        let found = replica.is_current().then(|| operation::preconditions(replica, &keys, 0).transpose()).flatten();
        // Discard partial results of running workers: a later read might see an older state.
        match found {
            Some(found) if replica.turns().zip(glance).is_none_or(|(turns, since)| turns.is_whole(since, None)) => {
                self.watched(found);
            }
            _ => self.operation = Some(operation::watch(&self.context, keys)),
        }
    }

    /// Completes `WATCH` with the revisions that were read.
    pub(super) fn watched(&mut self, found: Result<Vec<Precondition>, Fault>) {
        match found {
            Ok(found) => {
                self.session.watch(found);
                self.ok();
            }
            Err(fault) => self.fail_watch(self.fault_text(&fault)),
        }
    }

    /// Fails a `WATCH` and the following `EXEC`. A client that pipelined the transaction or ignores this error would
    /// otherwise write without the condition that it relies on.
    pub(super) fn fail_watch(&mut self, error: String) {
        self.session.fail_watch();
        self.reply(|writer| writer.error(error));
    }

    /// Handles `WAIT`. Every acknowledged write is durable on a quorum. Nothing more is tracked, so a request for more
    /// replicas waits for its timeout.
    fn wait(&mut self, replicas: i64, timeout_ms: u64) {
        let request = || Request::Connection(ConnectionRequest::Wait { replicas, timeout_ms });
        if !self.is_drained(request) {
            return;
        }
        let others = (self.context.server.replica.status().replicas.len() / 2) as i64;
        if replicas <= others || timeout_ms == 0 {
            return self.reply(|writer| writer.integer(others));
        }
        let duration = Duration::from_millis(timeout_ms.min(MAX_WAIT_MS));
        self.operation = Some(operation::after(duration, Frame::Integer(others)));
    }
}
