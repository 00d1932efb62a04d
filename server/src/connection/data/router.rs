//! Chooses how a command on keys executes.
//!
//! | Command | Path |
//! | --- | --- |
//! | Write, or a read behind an unanswered write | The replicated log |
//! | Read of keys | The local state: immediately if it is known to be current, otherwise after a read barrier |
//! | Count, read of keys that it does not name, or a long reply | An operation, once earlier requests are answered |
//! | Anything that may exceed their limits, the disk or the memory | A script call |
//! | A `FLUSHDB` that exceeds even those | An operation that deletes in steps |
//!
//! The path depends on the replica's state. A command that would overtake earlier requests on its path is deferred, and
//! routed again once they are answered.

use super::flush;
use super::scripts::{self, ScriptCalls};
use super::search;
use super::watch::{self, Watches};
use crate::activity::clients::Client;
use crate::connection::ThreadContext;
use crate::connection::admin::audit;
use crate::connection::pipeline::operation::Effect;
use crate::connection::pipeline::{Admitted, Freshness, Pipeline, operation};
use crate::connection::session::auth::Auth;
use crate::discovery::failover::cut_off_refusal;
use crate::proxy::errors::{check_clock, refusal_text};
use crate::proxy::throttle::Permit;
use crate::redis::{Request, Shape};
use crate::script::call::{Body, Step};
use crate::statement::Search;
use skink_engine::command::{
    Access, Action, Command, DatabaseCommand, Demand, Footprint, MAX_KEYS_PER_COMMAND, Precondition, StringCommand,
    WriteKind,
};
use skink_engine::env::memory::{self, Purpose};
use skink_replication::batch::admission::{Basis, Denial};
use skink_replication::constants::sizes::MAX_CALL_LEN;
use skink_replication::runtime::Replica;
use std::rc::Rc;
use std::sync::atomic::Ordering;

/// Maximum number of range commands in a transaction. Every replica blocks on them and buffers their results.
const MAX_RANGE_COMMANDS: usize = 32;

/// What routing one command borrows from its connection.
pub(crate) struct Router<'a> {
    pub(crate) context: &'a Rc<ThreadContext>,
    pub(crate) pipeline: &'a mut Pipeline,
    pub(crate) scripts: &'a mut ScriptCalls,
    pub(crate) watches: &'a Watches,
    pub(crate) auth: &'a Auth,
    pub(crate) client: &'a Client,
    /// Whether the client asked for a stale read.
    pub(crate) wants_stale: bool,
}

impl Router<'_> {
    /// Routes a command. No script call may be unanswered.
    pub(crate) fn execute(&mut self, command: Command, shape: Shape) {
        debug_assert!(!self.pipeline.has_script_calls(), "commands wait for scripts");
        if let Err(error) = self.context.server.replica.engine().check_version(&command) {
            return self.pipeline.error(format_args!("ERR {error}"));
        }
        if command.is_transaction()
            && command.parts().iter().filter(|part| part.is_over_ranges()).count() > MAX_RANGE_COMMANDS
        {
            return self.pipeline.error(format_args!(
                "ERR a transaction has at most {MAX_RANGE_COMMANDS} of SCAN, KEYS, READ WHERE, DELETE WHERE, COUNT, \
                 RANDOMKEY and FLUSHDB; nothing was executed"
            ));
        }
        let access = if command.is_read_only() { Access::Read } else { Access::Write };
        self.pipeline.calls_mut().note_access(access);
        if self.redirects(access == Access::Read && self.may_read_stale()) {
            return;
        }
        match command.action {
            _ if access == Access::Read => self.read(command, shape),
            Action::Database(DatabaseCommand::Flush) => self.flush(command, shape),
            _ => self.write(command, shape, None),
        }
    }

    /// Routes `FLUSHDB`. It is one write if that is possible, which often only the attempt can tell.
    #[cold]
    fn flush(&mut self, command: Command, shape: Shape) {
        if !self.pipeline.is_drained() {
            return self.defer(command, shape);
        }
        let stopwatch = self.pipeline.calls_mut().stopwatch();
        let steps = flush::in_steps(self.context, command.database, self.auth.actor(), stopwatch);
        if flush::needs_steps(self.context.server.replica.engine().store(), command.database) {
            self.pipeline.set_fallback(None);
            return self.pipeline.start_with_effect(steps, Effect::Uncertain);
        }
        self.pipeline.set_fallback(Some(steps));
        self.write(command, shape, None);
    }

    /// Starts a search. The queue must be empty.
    pub(crate) fn search(&mut self, search: Search, rows: bool) {
        self.pipeline.calls_mut().note_access(Access::Read);
        if !self.redirects(self.may_read_stale()) {
            let (is_stale, stopwatch) = (self.reads_stale(), self.pipeline.calls_mut().stopwatch());
            let bytes = search.size();
            self.pipeline.start_search(search::in_one_reply(self.context, search, rows, is_stale, stopwatch), bytes);
        }
    }

    /// Queues a script call. No command on keys may be unanswered.
    pub(crate) fn call(&mut self, body: Body, watched: Vec<Precondition>) {
        self.pipeline.calls_mut().note_access(body.access());
        if self.redirects(false) {
            return;
        }
        // Even a call that only reads takes space in the WAL.
        match self.context.server.replica.admit(WriteKind::LogOnly) {
            Ok(()) => self.scripts.push(&self.context.server, self.pipeline, self.auth, body, watched),
            Err(refusal) => self.pipeline.error(refusal_text(&refusal)),
        }
    }

    /// Sends the client to another replica if the sentinels would. Returns whether that has answered the request.
    fn redirects(&mut self, is_stale_read: bool) -> bool {
        if self.context.server.sends_clients_elsewhere() && !is_stale_read {
            self.send_elsewhere();
            return true;
        }
        // The request gets its usual reply, but the end of the connection makes the client ask the sentinels again.
        if self.context.server.failover.as_ref().is_some_and(|failover| failover.is_full_alone()) {
            self.client.dismiss();
        }
        false
    }

    /// Refuses a request because the replica is cut off, and ends the connection: only then do client libraries ask the
    /// sentinels again.
    pub(crate) fn send_elsewhere(&mut self) {
        self.client.dismiss();
        self.pipeline.error(refusal_text(&cut_off_refusal()));
    }

    /// Routes a write, with the permit that it has waited for, if any.
    pub(crate) fn write(&mut self, mut command: Command, mut shape: Shape, permit: Option<Permit>) {
        if !command.is_flat() {
            return self.pipeline.error("ERR transactions cannot be nested");
        }
        if !self.pipeline.has_logged_commands() && !self.pipeline.is_drained() {
            // Earlier reads that are still pending must not see this write.
            return self.defer(command, shape);
        }
        if self.context.server.replica.awaits_long_script() {
            return self.pipeline.hold_back(command, shape, operation::await_script);
        }
        // A pop without a reply only discards its element, so there is no delivery to confirm.
        if !self.pipeline.calls().is_newest_silent() {
            self.context.server.redelivery.substitute(&mut command);
        }
        if matches!(command.action, Action::Delivery(_))
            && !self.context.deliveries.admit_take(&self.context.server, self.client.id())
        {
            return self.pipeline.hold_back(command, shape, |context, _, _| operation::await_drain(context));
        }
        let (size, estimate) = (command.size(), self.pipeline.estimate(&command));
        if command.is_large(estimate, size) && estimate.reply_bytes < MAX_CALL_LEN && self.can_call(&command, &shape) {
            return self.call_large(command, shape);
        }
        let (broker, publishes) = (&self.context.server.broker, command.messages().next().is_some());
        if broker.is_busy()
            && (publishes || self.context.server.replica.engine().store().evaluation_settings().notifications.are_on())
        {
            return self.pipeline.hold_back(command, shape, operation::await_routing);
        }
        if publishes {
            match broker.count_receivers(&command, &mut shape) {
                Ok(work) => self.pipeline.add_work(work),
                Err(error) => return self.pipeline.error(format_args!("ERR {error}")),
            }
        }
        let replica = &self.context.server.replica;
        let sets_expiry = command.sets_expiry();
        if let Err(error) = check_write(replica, &command, size, sets_expiry) {
            return self.pipeline.error(error);
        }
        if sets_expiry && !replica.is_ordered_time_confirmed() {
            return self.pipeline.hold_back(command, shape, operation::confirm_ordered_time);
        }
        let (mut demand, growth) = replica.admission().estimate(&command, size);
        let mut basis = Basis::Estimated;
        let mut verdict = replica.reserve(demand, basis, growth);
        if matches!(verdict, Err(Denial::Evaluate)) && self.pipeline.is_drained() {
            if self.can_call(&command, &shape) {
                return self.call_large(command, shape);
            }
            (demand, basis) = (measure(replica, &command, size, demand), Basis::Measured);
            let (_, growth) = replica.admission().estimate(&command, size);
            verdict = replica.reserve(demand, basis, growth);
        }
        // Besides executing the write, this replica encodes it and copies it to the WAL.
        if verdict.is_ok()
            && let Err(error) = memory::claim(Purpose::Request, demand.memory as usize + size)
        {
            self.context.counters.refused.add(1);
            return self.pipeline.refuse(format_args!("ERR {error}"));
        }
        match verdict {
            Ok(reservation) => {
                let observer = audit::mass_deletion(&self.context.server.history, || self.auth.actor(), &command);
                self.pipeline.submit_write(Admitted { size, estimate, reservation }, command, shape, permit, observer);
            }
            Err(Denial::Evaluate) => self.defer(command, shape),
            Err(Denial::Wait) => self.pipeline.hold_back(command, shape, |context, command, shape| {
                operation::await_admission(context, demand, basis, command, shape)
            }),
            Err(Denial::Refused(refusal)) => {
                self.context.count_if_disk_full(&refusal);
                self.pipeline.error(refusal_text(&refusal));
            }
        }
    }

    /// Returns whether a call can carry a command, and reply in its shape.
    fn can_call(&self, command: &Command, shape: &Shape) -> bool {
        let has_redis_reply = match &command.action {
            Action::Transaction(transaction) => !transaction.all_or_nothing && matches!(shape, Shape::Transaction(_)),
            // A take gets its slot from the pipeline. In calls, those of all clients would share one.
            Action::Delivery(_) => false,
            _ => *shape == Shape::Plain,
        };
        // The other paths allow a little more, and a standalone server may have much longer values.
        let fits_only_in_batch =
            || command.encoded_len() + command.parts().len() > MAX_CALL_LEN && !command.has_too_many_keys();
        has_redis_reply && !fits_only_in_batch()
    }

    fn call_large(&mut self, command: Command, shape: Shape) {
        if !self.pipeline.is_drained() {
            return self.defer(command, shape);
        }
        match (command, shape) {
            (Command { action: Action::Transaction(transaction), .. }, Shape::Transaction(shapes)) => {
                let mut commands = transaction.commands.into_iter();
                let entries = shapes.into_iter().filter_map(|shape| match shape {
                    Shape::Answer(reply) => Some(Err(reply)),
                    shape => Some(Ok(Request::Execute { command: commands.next()?, shape })),
                });
                self.call(scripts::exec_body(entries, self.pipeline.output().version()), transaction.preconditions);
            }
            (command, _) => self.call(Body::One(Step::Command(command)), self.watches.absences()),
        }
    }

    fn read(&mut self, command: Command, shape: Shape) {
        let mut keys = 0;
        let footprint = command.footprint(&mut |_, _| keys += 1);
        let has_many_keys = keys > MAX_KEYS_PER_COMMAND;
        // A call allows more work than a pinned read, but a shorter reply.
        let needs_pin = footprint == Footprint::Everything
            || has_many_keys
                && matches!(command.action, Action::String(StringCommand::ReadMany { .. }))
                && self.watches.is_empty();
        if has_many_keys && !needs_pin && self.can_call(&command, &shape) {
            return self.call_large(command, shape);
        }
        let replica = &self.context.server.replica;
        let guard = self.watches.absence_guard(&command);
        // `EXEC` has already cleared the watched keys.
        let has_preconditions = !command.preconditions().is_empty();
        let is_stale = !has_preconditions && self.reads_stale();
        if guard.is_none() && !needs_pin {
            return self.read_keys(command, shape, is_stale);
        }
        if !self.pipeline.is_drained() {
            return self.defer(command, shape);
        }
        let operation = match guard {
            Some(guard) => watch::read_while_absent(self.context, self.pipeline.mailbox(), command, shape, guard),
            None if command.action == DatabaseCommand::Count.into() => {
                operation::count(replica, command.database, shape, is_stale)
            }
            None => {
                // A transaction or a `SORT` that may read any key is never stale.
                let is_stale = is_stale && command.is_over_ranges();
                operation::read_pinned(self.context, command, shape, is_stale, self.pipeline.calls_mut().stopwatch())
            }
        };
        self.pipeline.start(operation);
    }

    fn read_keys(&mut self, command: Command, shape: Shape, is_stale: bool) {
        if self.pipeline.has_logged_commands() {
            return self.pipeline.submit_logged_read(command, shape);
        }
        let replica = &self.context.server.replica;
        let freshness = match is_stale {
            true => Freshness::Stale,
            false if replica.is_current() => Freshness::Local,
            false => Freshness::ReadIndex,
        };
        if freshness != Freshness::ReadIndex {
            if self.pipeline.is_drained() && self.pipeline.try_read(&command, &shape, freshness) {
                return;
            }
            // Without workers, the read succeeds as soon as the queue is empty.
            if replica.time_slices().is_none() {
                return self.defer(command, shape);
            }
        }
        self.pipeline.submit_read(command, shape, freshness);
    }

    /// Returns whether a read may be stale. Never after a `WATCH`: the state of a recovering replica can move
    /// backwards, so `EXEC` could validate a read that is older than the watched revision.
    pub(crate) fn may_read_stale(&self) -> bool {
        self.wants_stale && self.watches.is_empty() && self.context.server.replica.has_all_segments()
    }

    /// Like [`Router::may_read_stale`], but a removed replica reports its removal instead, because it never catches up.
    fn reads_stale(&self) -> bool {
        self.may_read_stale() && !self.context.server.replica.statistics().is_removed.load(Ordering::Relaxed)
    }

    fn defer(&mut self, command: Command, shape: Shape) {
        self.pipeline.defer(Request::Execute { command, shape });
    }
}

/// Replaces the estimate for a write that cannot be drafted by what it would write now, if this replica can tell.
#[cold]
fn measure(replica: &Replica, command: &Command, size: usize, estimate: Demand) -> Demand {
    let Some(records_len) = replica.engine().store().measure_write(command, replica.read_time().now_ms) else {
        return estimate;
    };
    let bytes = size as u64 + records_len;
    Demand { disk: bytes, memory: bytes, worst_case: 0, ..estimate }
}

/// Checks a write against the size limits and the replica's clock. The error is the reply.
fn check_write(replica: &Replica, command: &Command, size: usize, sets_expiry: bool) -> Result<(), String> {
    let max = replica.max_batch_len();
    if size > max {
        return Err(format!("ERR the command takes {size} bytes in the log; at most {max} are allowed"));
    }
    // Reject it here: it would fail on every replica, after replicating a header of several megabytes.
    command.check_keys().map_err(|error| format!("ERR {error}"))?;
    check_clock(replica, sets_expiry)
}
