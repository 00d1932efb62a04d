//! An IO thread's part in [redelivery](crate::proxy::redelivery): the tasks that confirm and return deliveries.
//!
//! A *delivery* is the record of a popped job, which a *take* writes. The thread's *ledger* confirms it when its client
//! pops again, or after a *quiet period* without an *incident*: an event that may have failed the client's requests.
//! `confirm` runs on every IO thread, and deletes the confirmed records. `return_overdue` runs on one, and pushes
//! unconfirmed jobs back.

use super::ThreadContext;
use crate::config::timeouts::{
    CONFIRMATION_INTERVAL, MIN_RETURN_DELAY, QUIET_PERIOD, RETURN_INTERVAL, UNREADY_AFTER_STALL,
};
use crate::context::ServerContext;
use crate::history::{Event, Kind};
use crate::proxy::Submission;
use crate::proxy::barrier::read_barrier;
use crate::proxy::errors::report_fault;
use crate::proxy::redelivery::{Ledger, Returner, TakePermit};
use crate::util::blocking::run_blocking;
use skink_engine::command::family::delivery::{DROPPED, RETURNED};
use skink_engine::command::{Command, Reply, WriteKind};
use skink_engine::key::Space;
use skink_replication::batch::admission::Basis;
use skink_replication::cluster::status::Incidents;
use skink_replication::node::ReadSet;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The deliveries to the connections of one IO thread.
pub(crate) struct Deliveries {
    pub(crate) ledger: RefCell<Ledger>,
    /// Keeps a shutdown waiting until the ledger is idle.
    permit: Cell<Option<TakePermit>>,
    has_popped: Notify,
    /// The incidents that this thread counts itself: intervals in which the server refused writes, or stalled.
    refusals: Cell<u64>,
    stalls: Cell<u64>,
}

impl Deliveries {
    pub(super) fn new() -> Deliveries {
        Deliveries {
            ledger: RefCell::new(Ledger::new(rand::random(), QUIET_PERIOD)),
            permit: Cell::default(),
            has_popped: Notify::new(),
            refusals: Cell::default(),
            stalls: Cell::default(),
        }
    }

    /// Confirms a connection's earlier deliveries, because it pops again.
    pub(crate) fn begin_pop(&self, connection: u64) {
        self.ledger.borrow_mut().begin_pop(connection);
        self.has_popped.notify_one();
    }

    /// Like [`Deliveries::begin_pop`], and returns whether the take may be submitted now.
    pub(crate) fn admit_take(&self, server: &ServerContext, connection: u64) -> bool {
        self.begin_pop(connection);
        let Some(permit) = server.redelivery.permit() else { return false };
        self.permit.set(Some(permit));
        true
    }

    pub(crate) fn incidents(&self, server: &ServerContext) -> Incidents {
        Incidents { refusals: self.refusals.get(), stalls: self.stalls.get(), ..server.replica.incidents() }
    }
}

/// Confirms the deliveries of an IO thread. This never returns.
pub(crate) async fn confirm(context: Rc<ThreadContext>) {
    loop {
        context.deliveries.has_popped.notified().await;
        tokio::select! {
            () = delete_confirmed(&context) => {}
            () = end_quiet_periods(&context) => {}
        }
        context.deliveries.permit.set(None);
    }
}

/// Deletes the confirmed records that no take overwrites. This never returns.
async fn delete_confirmed(context: &ThreadContext) {
    let ledger = &context.deliveries.ledger;
    loop {
        sleep(CONFIRMATION_INTERVAL).await;
        if context.server.replica.admit(WriteKind::Remove).is_ok() {
            let deletions = ledger.borrow_mut().begin_deletions();
            let replies = context
                .execute(deletions.iter().map(|it| Submission::of_write(context.plan(it.command()), None)))
                .await;
            for (deletion, reply) in deletions.into_iter().zip(replies) {
                ledger.borrow_mut().finish_deletion(deletion, reply.is_some());
            }
        }
    }
}

/// Runs the ledger's barriers and counts this server's failures, until the ledger is idle.
async fn end_quiet_periods(context: &ThreadContext) {
    let ThreadContext { server, deliveries, request_clock, .. } = context;
    let refused_commands = || server.counters.sum(|counters| &counters.refused);
    while !deliveries.ledger.borrow().is_idle(server.started.elapsed()) {
        let (began, refused) = (server.started.elapsed(), refused_commands());
        let request_time = request_clock.now();
        let mut has_passed = None;
        if deliveries.ledger.borrow().needs_barrier(began) {
            let no_keys = ReadSet::keys(std::iter::empty(), |key| server.replica.engine().store().hash(key));
            let barrier = read_barrier(Arc::clone(&server.replica), no_keys, false, |_| ()).await;
            has_passed = Some(matches!(barrier, Ok(Ok(()))));
        }
        // After a stall, this also lets the connections notice which clients have given up.
        sleep(CONFIRMATION_INTERVAL).await;
        let waited = request_clock.now().saturating_sub(request_time);
        if server.replica.stalled_for().max(waited) >= UNREADY_AFTER_STALL {
            deliveries.stalls.update(|count| count + 1);
        }
        if refused_commands() != refused || server.replica.admit(WriteKind::Add).is_err() {
            deliveries.refusals.update(|count| count + 1);
        }
        if let Some(has_passed) = has_passed {
            deliveries.ledger.borrow_mut().finish_barrier(began, has_passed, deliveries.incidents(server));
        }
    }
}

/// Returns overdue elements to their lists while this replica leads. This never returns.
pub(crate) async fn return_overdue(context: Rc<ThreadContext>) {
    let replica = &context.server.replica;
    let delay = MIN_RETURN_DELAY.max(2 * replica.request_timeout().unwrap_or_default());
    let mut current = None;
    loop {
        let began = context.request_clock.now();
        sleep(RETURN_INTERVAL).await;
        // Neither a long script, which holds back confirmations, nor a pause of the process makes anything overdue.
        let elapsed = context.request_clock.now().saturating_sub(began).min(RETURN_INTERVAL);
        let mut returner = current.take().unwrap_or_else(|| Returner::new(delay));
        if !replica.leads() || replica.engine().store().key_count_in(Space::DELIVERIES) == 0 {
            continue;
        }
        let (engine, is_full) = (Arc::clone(replica.engine()), !replica.admission().has_headroom(WriteKind::Add));
        let step = run_blocking(move || (returner.step(&engine, elapsed, is_full), returner));
        let Ok((commands, returner)) = step.await else { continue };
        current = Some(returner);
        match commands {
            Ok(commands) => {
                // The returns that have no space wait for a later step.
                let admit = |command: Command| {
                    let plan = context.plan(command);
                    let (cost, growth) = context.proxy.estimate(&plan);
                    let reservation = replica.reserve(cost.demand, Basis::Measured, growth).ok()?;
                    Some(Submission::of_write(plan, Some(reservation)))
                };
                report_returns(&context.server, &context.execute(commands.into_iter().map_while(admit)).await);
            }
            Err(fault) => drop(report_fault(replica, &fault)),
        }
    }
}

fn report_returns(server: &ServerContext, replies: &[Option<Reply>]) {
    let outcomes = [
        (RETURNED, &server.redelivery.returned, "returned to their queues"),
        (DROPPED, &server.redelivery.dropped, "dropped because their key is no longer a list"),
    ];
    for (outcome, counter, text) in outcomes {
        let count = replies.iter().flatten().filter(|reply| **reply == outcome).count();
        if count > 0 {
            counter.fetch_add(count as u64, Ordering::Relaxed);
            tracing::warn!(count, "unconfirmed deliveries {text}");
            server.history.record(Event::new(Kind::Redelivery, format_args!("unconfirmed deliveries {text}: {count}")));
        }
    }
}
