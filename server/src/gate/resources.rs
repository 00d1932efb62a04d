//! The checks of whether the cluster can execute a command now, and has the disk space and the memory for it.
//!
//! `Sender::admit_write` in `gate.rs` gives the order of the checks of a write. A write that may be too large *becomes
//! a call*: the leader evaluates it in a script round, and admits it by its exact size.
//! A `Shape` says how a reply is presented to the client.

use super::{Rejection, Stop, Wait};
use crate::activity::clients::Client;
use crate::context::ServerContext;
use crate::proxy::Proxy;
use crate::proxy::throttle::{Balance, Load, Permit};
use crate::redis::Shape;
use skink_engine::command::{Action, Cost, Plan};
use skink_engine::env::memory::{self, Purpose};
use skink_replication::batch::admission::{Basis, Denial, Reservation, SmallWrite};
use skink_replication::constants::sizes::MAX_CALL_LEN;
use std::time::Instant;

/// Maximum number of range commands in a transaction. Every replica blocks on them and buffers their results.
const MAX_RANGE_COMMANDS: usize = 32;

/// The connection whose write is about to start.
pub(crate) struct Sender<'a> {
    pub(crate) server: &'a ServerContext,
    pub(crate) proxy: &'a Proxy,
    pub(crate) queue: Queue,
    /// Whether the command pops a job, and a shutdown lets no more such pops start.
    pub(crate) is_late_pop: bool,
    /// How heavy the connection's recent writes were. It decides whether this one needs a permit of the throttle.
    pub(crate) balance: &'a mut Balance,
    /// The permit that the command has waited for, if any.
    pub(crate) permit: Option<Permit>,
}

/// The unanswered requests of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queue {
    Empty,
    /// Some of them go through the log.
    Logged,
    /// None of them does.
    Local,
}

/// What a write has been given. Keep it until the write has been executed or has failed.
pub(crate) struct Admitted {
    pub(crate) cost: Cost,
    pub(crate) reservation: Reservation,
    pub(crate) permit: Option<Permit>,
}

/// Refuses a request if the sentinels would send its client to another replica. The connection then ends, because only
/// that makes client libraries ask them again.
#[inline]
pub(crate) fn check_quorum(server: &ServerContext, client: &Client, is_stale_read: bool) -> Result<(), Rejection> {
    let Some(failover) = &server.failover else { return Ok(()) };
    let is_cut_off = !is_stale_read && failover.is_cut_off(&server.replica);
    // With a full disk, the request still gets its usual reply.
    if is_cut_off || failover.is_full_alone() {
        client.dismiss();
    }
    if is_cut_off { Err(Rejection::CutOff) } else { Ok(()) }
}

#[inline]
pub(super) fn check_version(server: &ServerContext, plan: &Plan) -> Result<(), Rejection> {
    server.replica.engine().check_version(plan).map_err(Rejection::NotFinalized)
}

#[inline]
pub(super) fn check_range_count(plan: &Plan) -> Result<(), Rejection> {
    let parts = plan.command().parts();
    if parts.len() > MAX_RANGE_COMMANDS && parts.iter().filter(|it| it.is_over_ranges()).count() > MAX_RANGE_COMMANDS {
        return Err(Rejection::TooManyRanges(MAX_RANGE_COMMANDS));
    }
    Ok(())
}

#[inline]
pub(super) fn check_clock(server: &ServerContext, plan: &Plan) -> Result<(), Rejection> {
    if plan.sets_expiry() { server.replica.admit_expiry().map_err(Rejection::ClockAhead) } else { Ok(()) }
}

/// Puts the number of subscribers into the reply of each message, unless matching them is too much work.
/// Returns an upper bound on that work.
#[inline]
pub(super) fn count_receivers(server: &ServerContext, plan: &Plan, shape: &mut Shape) -> Result<u64, Rejection> {
    if plan.command().messages().next().is_none() {
        return Ok(0);
    }
    server.broker.count_receivers(plan.command(), shape).map_err(Rejection::TooManyMessages)
}

/// Returns whether a call can carry a command, and reply in its shape.
pub(crate) fn can_call(plan: &Plan, shape: &Shape) -> bool {
    let has_redis_reply = match &plan.command().action {
        Action::Transaction(transaction) => !transaction.all_or_nothing && matches!(shape, Shape::Transaction(_)),
        // A take gets the name of its delivery record from its connection. In calls, all clients would share one.
        Action::Delivery(_) => false,
        _ => *shape == Shape::Plain,
    };
    // The other paths allow a little more, and a standalone server may have much longer values.
    let fits_only_in_batch =
        plan.encoded_len() + plan.command().parts().len() > MAX_CALL_LEN && plan.check_key_count().is_ok();
    has_redis_reply && !fits_only_in_batch
}

#[inline]
fn wait_if(must_wait: bool, reason: Wait) -> Result<(), Wait> {
    if must_wait { Err(reason) } else { Ok(()) }
}

impl Sender<'_> {
    /// Reads that are still pending must not see the write.
    #[inline]
    pub(super) fn wait_for_earlier_reads(&self) -> Result<(), Wait> {
        wait_if(self.queue == Queue::Local, Wait::EarlierRequests)
    }

    #[inline]
    pub(super) fn wait_for_long_script(&self) -> Result<(), Wait> {
        wait_if(self.server.replica.awaits_long_script(), Wait::LongScript)
    }

    #[inline]
    pub(super) fn wait_for_shutdown(&self) -> Result<(), Wait> {
        wait_if(self.is_late_pop, Wait::Shutdown)
    }

    #[inline]
    pub(super) fn wait_for_message_routing(&self, plan: &Plan) -> Result<(), Wait> {
        let notifies = || self.server.replica.engine().store().evaluation_settings().notifications.are_on();
        let publishes = || plan.command().messages().next().is_some() || notifies();
        wait_if(self.server.broker.is_busy() && publishes(), Wait::MessageRouting)
    }

    #[inline]
    pub(super) fn wait_for_eviction(&self, plan: &Plan) -> Result<(), Wait> {
        wait_if(self.server.broker.cache.is_on() && !self.server.broker.cache.admits(plan), Wait::Eviction)
    }

    /// The check of the clock cannot be trusted until this replica has seen the time of every acknowledged batch.
    #[inline]
    pub(super) fn wait_for_ordered_time(&self, plan: &Plan) -> Result<(), Wait> {
        wait_if(plan.sets_expiry() && !self.server.replica.is_ordered_time_confirmed(), Wait::OrderedTime)
    }

    #[inline]
    pub(super) fn admit_small_write(&mut self, plan: &Plan) -> Option<SmallWrite> {
        let write = self.proxy.admit_small_write(plan)?;
        self.balance.charge(plan.size() as u64, 0, Instant::now);
        Some(write)
    }

    /// Reserves what the write takes at every replica. Returns `None` if it must become a call. It tries the plan's
    /// upper bound first, then an estimate, and measures the write only if no call can carry it.
    pub(super) fn reserve_disk_and_memory(
        &self,
        plan: &Plan,
        shape: &Shape,
    ) -> Result<Option<(Cost, Reservation)>, Stop> {
        let replica = &self.server.replica;
        if let Some((cost, growth)) = plan.upper_bound(self.server.max_value_len())
            && self.check_size(plan).is_ok()
            && let Ok(reservation) = replica.reserve(cost.demand, Basis::Estimated, growth)
        {
            return Ok(Some((cost, reservation)));
        }
        let (mut cost, growth) = self.proxy.estimate(plan);
        let as_call = || wait_if(self.queue != Queue::Empty, Wait::EarlierRequests).map(|()| None).map_err(Stop::from);
        if cost.is_large && cost.reply_bytes < MAX_CALL_LEN && can_call(plan, shape) {
            return as_call();
        }
        self.check_size(plan)?;
        let (mut result, mut basis) = (replica.reserve(cost.demand, Basis::Estimated, growth), Basis::Estimated);
        if matches!(result, Err(Denial::Evaluate)) {
            if self.queue != Queue::Empty || can_call(plan, shape) {
                return as_call();
            }
            cost.demand = replica.admission().measure_write(plan, cost.demand, replica.read_time().now_ms);
            basis = Basis::Measured;
            result = replica.reserve(cost.demand, basis, self.proxy.estimate(plan).1);
        }
        match result {
            Ok(reservation) => Ok(Some((cost, reservation))),
            Err(Denial::Wait | Denial::Evaluate) => Err(Wait::Admission(cost.demand, basis).into()),
            Err(Denial::Refused(refusal)) => Err(Rejection::NotAdmitted(refusal).into()),
        }
    }

    /// Checks that the write fits in a batch. With too many keys, it would fail at every replica, after a header of
    /// several megabytes.
    fn check_size(&self, plan: &Plan) -> Result<(), Rejection> {
        let (size, max) = (plan.size(), self.server.replica.max_batch_len());
        if size > max {
            Err(Rejection::TooLong { size, max })
        } else {
            plan.check_key_count().map_err(Rejection::Limit)
        }
    }

    /// Besides executing the write, this replica encodes it and copies it to the WAL.
    pub(super) fn claim_local_memory(&self, plan: &Plan, cost: &Cost) -> Result<(), Rejection> {
        memory::claim(Purpose::Request, cost.demand.memory as usize + plan.size()).map_err(Rejection::OutOfMemory)
    }

    /// Returns the permit of a heavy write.
    pub(super) fn wait_for_throttle(&mut self, plan: &Plan, cost: &Cost) -> Result<Option<Permit>, Wait> {
        if self.permit.is_none() {
            let Some(weight) = self.balance.charge(plan.size() as u64, cost.weight(), Instant::now) else {
                return Ok(None);
            };
            let load = Load { weight, rewritten: cost.rewritten_bytes as u64 };
            self.permit =
                Some(self.server.throttle.try_admit(load, self.server.cluster_debt()).ok_or(Wait::Throttle(load))?);
        }
        *self.balance = Balance::default();
        Ok(self.permit.take())
    }
}
