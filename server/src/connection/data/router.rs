//! Chooses how a command on keys executes, and starts it.
//!
//! ```text
//! route: order of requests --> gate --> a write's admission, or the kind of read --> Route --> execute --> pipeline
//! ```
//!
//! [`Router::route`] makes the whole choice, and [`Router::execute`] carries it out. The choice depends on the
//! replica's state. A command that would overtake earlier requests on its route is deferred, and routed again once they
//! are answered.
//!
//! A command's `Shape` says how its reply is presented. A *call* is a request that the leader runs in a script round. A
//! *take* is a pop that records its element for redelivery.
//!
//! *The queue* holds the connection's requests that wait for the proxy, and is *drained* when it is empty. A *permit*
//! lets a heavy write pass the connection throttle. The *credit* of a batch is one reservation for many small writes.
//! `NOLOOP` is the option of `CLIENT TRACKING` that spares a client the invalidations for its own writes.

use super::flush;
use super::queues::{self, Listing};
use super::scripts::{self, ScriptCalls};
use super::search;
use super::transaction::Transaction;
use super::watch::{self, AbsenceGuard, Watches};
use crate::activity::clients::Client;
use crate::config::sizes::MAX_OUTPUT;
use crate::connection::admin::audit;
use crate::connection::pinned::state::Tense;
use crate::connection::pipeline::operation::{Effect, Operation, Source};
use crate::connection::pipeline::{Freshness, Pipeline, logged_bytes, operation};
use crate::connection::session::auth::Auth;
use crate::connection::session::tracking::Tracking;
use crate::connection::thread::ThreadContext;
use crate::context::ServerContext;
use crate::gate::{self, Admitted, Grant, Rejection, Sender, Stop, Wait};
use crate::proxy::Funding;
use crate::proxy::mass_changes::deletion_by;
use crate::proxy::throttle::Permit;
use crate::redis::{Request, Shape, WaitsFor};
use crate::script::call::{Body, Step};
use crate::statement::Search;
use skink_engine::backup::archive::Point;
use skink_engine::command::{Access, Action, Command, DatabaseCommand, Footprint, Plan, Precondition, StringCommand};
use skink_engine::key::Space;
use skink_replication::batch::admission::SmallWrite;
use skink_replication::constants::sizes::MAX_CALL_LEN;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Whether a command's request has its place among the connection's other requests.
pub(crate) enum Turn {
    /// The command is a request of its own, and may still have to wait for earlier ones.
    Pending,
    /// Its request has started, so no script call is unanswered. Holds the permit that it has waited for, if any.
    Taken(Option<Permit>),
}

/// How a command executes.
enum Route {
    /// A write, through the log, on the credit of its batch.
    SmallWrite(SmallWrite),
    /// A write, through the log, with a reservation of its own.
    Write(Box<Admitted>),
    /// A `FLUSHDB` that cannot be one write, by this operation.
    FlushInSteps(Operation),
    /// A script call, because the command follows scripts, or `NOLOOP` needs its revision.
    Call,
    /// A script call, because the command may exceed a limit, the disk or the memory.
    LargeCall,
    /// A read of the local state, at once.
    LocalRead(Freshness),
    /// A read of the local state, after the proxy's read barrier.
    QueuedRead(Freshness),
    /// A read through the log, behind unanswered writes, with its [`logged_bytes`].
    LoggedRead { bytes: usize },
    /// A read of keys that were absent when they were watched. If one exists now, the next `EXEC` must abort.
    GuardedRead(AbsenceGuard),
    /// A read of very many keys, or a long one of keys that it does not name, on a pinned cut.
    PinnedRead { is_stale: bool },
    /// A count of a database's keys, between two batches.
    Count { is_stale: bool },
    /// A read of this restore point.
    PointRead(Arc<Point>),
}

/// What routing one command borrows from its connection.
pub(crate) struct Router<'a> {
    pub(crate) context: &'a Rc<ThreadContext>,
    pub(crate) pipeline: &'a mut Pipeline,
    pub(crate) scripts: &'a mut ScriptCalls,
    pub(crate) tracking: &'a mut Tracking,
    pub(crate) watches: &'a Watches,
    pub(crate) auth: &'a Auth,
    pub(crate) client: &'a Client,
    pub(crate) tense: &'a Tense,
    /// Whether the client asked for a stale read.
    pub(crate) wants_stale: bool,
}

/// Returns whether `EXEC` is a script call. Otherwise its commands become one, which is routed like any other.
pub(crate) fn is_call(server: &ServerContext, tracking: &Tracking, transaction: &Transaction) -> bool {
    transaction.has_scripts()
        // `NOLOOP` needs the revision of the writes, which only the answer to a call has.
        || tracking.skips_own_writes()
            && transaction.bytes() < MAX_CALL_LEN / 2
            && transaction.commands().any(|plan| !plan.is_read_only())
            && transaction.commands().all(|plan| is_same_in_call(server, plan))
}

/// Returns whether a command has the same outcome in a script call.
fn is_same_in_call(server: &ServerContext, plan: &Plan) -> bool {
    plan.footprint() == Footprint::Keys
        && plan.size() < MAX_CALL_LEN / 2
        && plan.command().message().is_none()
        && !plan.command().is_transaction()
        && !server.redelivery.covers(plan.command())
}

/// Choosing a route.
impl Router<'_> {
    /// Returns a command's route, or why it does not start now. A pop of a job becomes a take on the way.
    // Inlined, so that no request builds a `Route` in memory.
    #[inline(always)]
    fn route(&mut self, plan: &mut Plan, shape: &mut Shape, turn: Turn) -> Result<Route, Stop> {
        if self.tense.is_past()
            && let Some(route) = self.route_in_past(plan)?
        {
            return Ok(route);
        }
        let is_first_try = matches!(turn, Turn::Pending);
        let permit = match turn {
            Turn::Taken(permit) => permit,
            Turn::Pending => {
                let is_call = self.joins_scripts(plan, shape) || self.needs_revision(plan, shape);
                self.wait_for(if is_call { WaitsFor::Commands } else { WaitsFor::Scripts })?;
                if self.tracking.is_on() {
                    self.track_command(plan);
                }
                if is_call {
                    return Ok(Route::Call);
                }
                None
            }
        };
        debug_assert!(!self.pipeline.has_script_calls(), "commands wait for scripts");
        self.pipeline.calls_mut().note_access(if plan.is_read_only() { Access::Read } else { Access::Write });
        let (context, client) = (&**self.context, self.client);
        // Whether the command is a take that a shutdown no longer admits.
        let mut is_late_pop = false;
        if plan.footprint() == Footprint::Everything && !plan.is_read_only() {
            self.wait_for_restore_point(plan)?;
        }
        match plan.command().action {
            Action::Database(DatabaseCommand::Flush) => {
                if let Some(steps) = self.flush_steps(plan.command().database)? {
                    return Ok(Route::FlushInSteps(steps));
                }
            }
            Action::List(_) | Action::Delivery(_) => {
                // A pop without a reply only discards its element, so there is no delivery to confirm.
                if let Some(take) = context.server.redelivery.take_for(plan.command())
                    && !self.pipeline.calls().is_newest_silent()
                {
                    *plan = context.plan(take);
                }
                is_late_pop = matches!(plan.command().action, Action::Delivery(_))
                    && !context.deliveries.admit_take(&context.server, client.id());
            }
            _ => {}
        }
        let work = gate::check_start(&context.server, client, self.may_read_stale(), plan, shape)?;
        self.pipeline.add_work(work);
        if plan.is_read_only() {
            // Behind other requests, a cold read only starts the disk.
            if is_first_try && context.server.replica.engine().store().is_cold(plan) && self.pipeline.is_drained() {
                return Err(Wait::ColdRecords.into());
            }
            return Ok(self.route_read(plan, shape)?);
        }
        let mut sender = Sender {
            server: &context.server,
            proxy: &context.proxy,
            queue: self.pipeline.queue(),
            is_late_pop,
            balance: self.pipeline.balance_mut(),
            permit,
        };
        Ok(match sender.admit_write(plan, shape)? {
            Grant::Credit(write) => Route::SmallWrite(write),
            Grant::Reservation(admitted) => Route::Write(admitted),
            Grant::AfterEvaluation => Route::LargeCall,
        })
    }

    /// Returns the route of a connection that reads the past, unless this shard has only the present to show.
    #[cold]
    fn route_in_past(&mut self, plan: &Plan) -> Result<Option<Route>, Stop> {
        if !plan.is_read_only() {
            return Err(Rejection::ReadsPast.into());
        }
        self.wait_for(WaitsFor::Everything)?;
        self.pipeline.calls_mut().note_access(Access::Read);
        Ok(self.tense.point().map(Route::PointRead))
    }

    /// Lets a mass deletion wait for its restore point, which then has the earlier writes of its connection too.
    #[cold]
    fn wait_for_restore_point(&self, plan: &Plan) -> Result<(), Stop> {
        let has_points = || self.context.server.replica.engine().archive().points().obstacle().is_none();
        let Some(mut change) = deletion_by(plan.command()).filter(|_| has_points()) else { return Ok(()) };
        self.wait_for(WaitsFor::Everything)?;
        gate::check_quorum(&self.context.server, self.client, false)?;
        change.user = self.auth.actor().user().into();
        match self.context.server.mass_changes.is_prepared(&change) {
            true => Ok(()),
            false => Err(Wait::RestorePoint(Box::new(change)).into()),
        }
    }

    /// Chooses the route of a read. One that needs a call, a pinned cut or a guard for watched keys first waits for all
    /// earlier requests. Any other goes to `route_read_of_keys`.
    #[inline(always)]
    fn route_read(&self, plan: &Plan, shape: &Shape) -> Result<Route, Wait> {
        let (command, has_many_keys) = (plan.command(), plan.check_key_count().is_err());
        // A read of too many keys for one command becomes a call, which allows more work than a pinned read. `MGET`
        // without a `WATCH` is pinned instead, because that allows a longer reply.
        // A call of `SCAN` is short, unless it waits for the disk, or for a segment that a stalled thread has locked.
        let replica = &self.context.server.replica;
        let is_short_scan = command.is_scan()
            && !replica.engine().store().may_exceed_memory()
            && replica.keeps_clients_waiting().is_none();
        let needs_pin = plan.footprint() == Footprint::Everything && !is_short_scan
            || has_many_keys
                && matches!(command.action, Action::String(StringCommand::ReadMany { .. }))
                && self.watches.is_empty();
        let needs_call = has_many_keys && !needs_pin && gate::can_call(plan, shape);
        let guard = self.watches.absence_guard(command);
        // `EXEC` has already cleared the watched keys.
        let is_stale = command.preconditions().is_empty() && self.reads_stale();
        if guard.is_none() && !needs_pin && !needs_call {
            return self.route_read_of_keys(plan, is_stale);
        }
        self.wait_for(WaitsFor::Everything)?;
        Ok(match guard {
            _ if needs_call => Route::LargeCall,
            Some(guard) => Route::GuardedRead(guard),
            None if command.action == DatabaseCommand::Count.into() => Route::Count { is_stale },
            // A transaction or a `SORT` that may read any key is never stale.
            None => Route::PinnedRead { is_stale: is_stale && command.is_over_ranges() },
        })
    }

    /// Chooses the route of an ordinary read: through the log if it follows an unanswered command there, and otherwise
    /// from the local state, at once or behind a read barrier.
    #[inline(always)]
    fn route_read_of_keys(&self, plan: &Plan, is_stale: bool) -> Result<Route, Wait> {
        if self.pipeline.has_logged_commands() {
            // In the log, a scan would conflict with every write.
            if plan.footprint() == Footprint::Everything {
                return Err(Wait::EarlierRequests);
            }
            // Replies are limited in the log, and the read cannot be repeated once later writes have followed it.
            let (cost, _) = self.context.proxy.estimate(plan);
            return match cost.may_have_long_reply() {
                true => Err(Wait::EarlierRequests),
                false => Ok(Route::LoggedRead { bytes: logged_bytes(plan, &cost) }),
            };
        }
        let replica = &self.context.server.replica;
        let freshness = match is_stale {
            true => Freshness::Stale,
            false if replica.is_current() => Freshness::Local,
            false => return Ok(Route::QueuedRead(Freshness::ReadIndex)),
        };
        if self.pipeline.is_drained() {
            Ok(Route::LocalRead(freshness))
        } else if replica.time_slices().is_some() {
            Ok(Route::QueuedRead(freshness))
        } else {
            // Without workers, the read succeeds as soon as the queue is empty.
            Err(Wait::EarlierRequests)
        }
    }

    #[inline(always)]
    fn wait_for(&self, requests: WaitsFor) -> Result<(), Wait> {
        if self.pipeline.has_unanswered(requests) { Err(Wait::EarlierRequests) } else { Ok(()) }
    }

    /// Returns whether a command becomes a script call, instead of waiting for the scripts before it.
    #[inline]
    fn joins_scripts(&self, plan: &Plan, shape: &Shape) -> bool {
        self.pipeline.has_script_calls()
            && *shape == Shape::Plain
            && self.watches.is_empty()
            && !self.wants_stale
            && !self.context.server.redelivery.covers(plan.command())
            && self.scripts.has_unanswered_script(self.pipeline)
            // Its reply must count the subscribers of this replica.
            && plan.command().message().is_none()
            && plan.footprint() == Footprint::Keys
            && self.is_cheap(plan)
    }

    /// Returns whether a command is far from the time and reply limits of a script call.
    fn is_cheap(&self, plan: &Plan) -> bool {
        let (cost, _) = self.context.proxy.estimate(plan);
        cost.weight() as usize + cost.reply_bytes + plan.size() <= MAX_OUTPUT && !cost.may_have_long_reply()
    }

    /// Returns whether a write becomes a script call for `CLIENT TRACKING NOLOOP`, which must recognize the client's
    /// own writes by their revision. Only the answer to a call has that.
    #[inline]
    fn needs_revision(&self, plan: &Plan, shape: &Shape) -> bool {
        self.tracking.skips_own_writes()
            && *shape == Shape::Plain
            && !plan.is_read_only()
            && is_same_in_call(&self.context.server, plan)
    }

    /// Returns the steps of a `FLUSHDB` that cannot be one write. Often only the attempt can tell, so the steps
    /// otherwise become its fallback.
    #[cold]
    fn flush_steps(&mut self, database: Space) -> Result<Option<Operation>, Stop> {
        self.wait_for(WaitsFor::Everything)?;
        let (server, stopwatch) = (&self.context.server, self.pipeline.calls_mut().stopwatch());
        let steps = flush::in_steps(self.context, database, self.auth.actor(), stopwatch);
        if !flush::needs_steps(server.replica.engine().store(), database) {
            self.pipeline.set_fallback(Some(steps));
            return Ok(None);
        }
        self.pipeline.set_fallback(None);
        gate::check_quorum(server, self.client, false)?;
        Ok(Some(steps))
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
}

/// Starting a request.
impl Router<'_> {
    /// Starts a command on its route, makes it wait, or refuses it.
    pub(crate) fn execute(&mut self, mut plan: Plan, mut shape: Shape, turn: Turn) {
        let context = self.context;
        match self.route(&mut plan, &mut shape, turn) {
            Ok(Route::SmallWrite(write)) => self.pipeline.submit_small_write(plan, shape, write),
            Ok(Route::Write(admitted)) => self.write(plan, shape, *admitted),
            Ok(Route::FlushInSteps(steps)) => self.pipeline.start_with_effect(steps, Effect::Uncertain),
            Ok(Route::Call) => self.call(Body::One(Step::Command(plan.into_command())), Vec::new()),
            Ok(Route::LargeCall) => self.call_large(plan, shape),
            Ok(Route::LocalRead(freshness)) => {
                if !self.pipeline.try_read(&plan, &shape, freshness) {
                    self.pipeline.submit_read(plan, shape, freshness);
                }
            }
            Ok(Route::QueuedRead(freshness)) => self.pipeline.submit_read(plan, shape, freshness),
            Ok(Route::LoggedRead { bytes }) => self.pipeline.submit(plan, shape, bytes, Funding::None, None),
            Ok(Route::GuardedRead(guard)) => {
                let read = watch::read_while_absent(context, self.pipeline.mailbox(), plan, shape, guard);
                self.pipeline.start(read);
            }
            Ok(Route::PinnedRead { is_stale }) => {
                let stopwatch = self.pipeline.calls_mut().stopwatch();
                self.pipeline.start(operation::read_pinned(context, plan, shape, is_stale, stopwatch));
            }
            Ok(Route::Count { is_stale }) => {
                self.pipeline.start(operation::count(&context.server.replica, plan.command().database, shape, is_stale))
            }
            Ok(Route::PointRead(point)) => self.pipeline.start(operation::read_point(context, point, plan, shape)),
            Err(Stop::Wait(reason)) => self.hold_back(reason, plan, shape),
            Err(Stop::Refuse(rejection)) => self.refuse(&rejection),
        }
    }

    /// Sends a write with a reservation through the log.
    fn write(&mut self, mut plan: Plan, shape: Shape, Admitted { cost, reservation, permit }: Admitted) {
        let mut observer = audit::mass_deletion(&self.context.server.history, || self.auth.actor(), plan.command());
        if let Some(permit) = permit {
            // The observer holds the permit, so its release does not depend on the client staying or reading.
            observer = Some(Box::new(move |outcome| {
                drop(permit);
                observer.into_iter().for_each(|observer| observer(outcome));
            }));
        }
        if matches!(&plan.command().action, Action::Delivery(command) if command.is_take()) {
            let mut command = plan.into_command();
            if let Action::Delivery(take) = &mut command.action {
                // Name the record that will hold the element. This is not a hash slot.
                *take.slot_mut() = self.pipeline.consumer().begin_take();
            }
            plan = self.context.plan(command);
        }
        let bytes = logged_bytes(&plan, &cost);
        self.pipeline.submit(plan, shape, bytes, Funding::Reserved(Box::new(reservation)), observer);
    }

    /// Sends a command as a call. The queue must be empty.
    fn call_large(&mut self, plan: Plan, shape: Shape) {
        match (plan.into_command(), shape) {
            (Command { action: Action::Transaction(transaction), .. }, Shape::Transaction(shapes)) => {
                let mut commands = transaction.commands.into_iter();
                let entries = shapes.into_iter().filter_map(|shape| match shape {
                    Shape::Answer(reply) => Some(Err(reply)),
                    _ => commands.next().map(Step::Command).map(Ok),
                });
                self.call(scripts::exec_body(entries, self.pipeline.output().version()), transaction.preconditions);
            }
            (command, _) => self.call(Body::One(Step::Command(command)), self.watches.absences()),
        }
    }

    /// Makes a command wait, first for the earlier requests and then for `reason`. It is then routed again.
    fn hold_back(&mut self, reason: Wait, plan: Plan, shape: Shape) {
        if self.pipeline.is_drained() {
            self.pipeline.start(operation::wait(self.context, reason, plan, shape));
        } else {
            self.pipeline.defer(Request::Execute { command: plan, shape });
        }
    }

    #[cold]
    fn refuse(&mut self, rejection: &Rejection) {
        match rejection {
            Rejection::NotAdmitted(refusal) => self.context.count_if_disk_full(refusal),
            Rejection::OutOfMemory(_) => {
                self.context.counters.refused.add(1);
                self.pipeline.output().log_refusal(rejection);
            }
            _ => {}
        }
        self.pipeline.reject(rejection);
    }

    #[cold]
    fn track_command(&mut self, plan: &Plan) {
        self.tracking.settle(self.pipeline);
        self.track(Some(plan));
    }

    /// Tracks the reads of a request that starts now. `plan` is its command, unless it is a script call.
    pub(crate) fn track(&mut self, plan: Option<&Plan>) {
        self.scripts.set_report(self.tracking.start(plan));
    }

    /// Starts a search. The queue must be empty.
    pub(crate) fn search(&mut self, search: Search, rows: bool) {
        self.pipeline.calls_mut().note_access(Access::Read);
        if let Some(source) = self.source() {
            let stopwatch = self.pipeline.calls_mut().stopwatch();
            let (bytes, version) = (search.size(), self.pipeline.output_mut().version());
            let operation = search::in_one_reply(self.context, search, rows, source, version, stopwatch);
            self.pipeline.start_search(operation, bytes);
        }
    }

    /// Starts a listing of the job queues. The queue of requests must be empty.
    pub(crate) fn list_queues(&mut self, listing: Listing) {
        if let Some(source) = self.source() {
            self.pipeline.start(queues::list(self.context, source, listing));
        }
    }

    /// Queues a script call. No command on keys may be unanswered.
    pub(crate) fn call(&mut self, body: Body, watched: Vec<Precondition>) {
        self.pipeline.calls_mut().note_access(body.access());
        match gate::check_call(&self.context.server, self.client) {
            _ if self.tense.is_past() => self.pipeline.reject(&Rejection::ReadsPast),
            Ok(()) => self.scripts.push(&self.context.server, self.pipeline, self.auth, body, watched),
            Err(rejection) => self.pipeline.reject(&rejection),
        }
    }

    /// Returns the state for a read that is not a command, or answers it because it fails [`gate::check_quorum`].
    fn source(&mut self) -> Option<Source> {
        let is_local = self.may_read_stale() || self.tense.point().is_some();
        let result = gate::check_quorum(&self.context.server, self.client, is_local);
        result.inspect_err(|rejection| self.pipeline.reject(rejection)).ok()?;
        Some(Source::of(self.tense, self.reads_stale()))
    }

    /// Refuses a request as [`gate::check_quorum`] does.
    pub(crate) fn send_elsewhere(&mut self) {
        self.client.dismiss();
        self.pipeline.reject(&Rejection::CutOff);
    }
}
