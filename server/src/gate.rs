//! The gate: every check that a request passes, in order. Commands, statements, transactions and the commands of
//! scripts all come through here. A check lets the request go on, makes it [wait](Wait), or [refuses](Rejection) it.
//!
//! | Step | When | Who |
//! | --- | --- | --- |
//! | [`Caller::check_request`] | Once, when the request arrives, even if `MULTI` then queues it | Connections and scripts |
//! | [`Caller::check_statements`] | After that, for the statements in a `STATEMENT` request | Connections |
//! | [`check_command`] | When its command is about to start, and again after each wait | Connections and scripts |
//! | [`check_start`] | The same; it includes the previous step | Connections |
//! | [`Sender::admit_write`] | After that, if the command may write | Connections |
//! | [`check_call`] | Instead of the last three steps, when a script goes to the leader | Connections |
//!
//! A script's writes are admitted together, by their exact size, once the leader has run it. The lists of checks
//! follow. The checks themselves are in [`access`], [`payloads`] and [`resources`].

mod access;
mod payloads;
mod resources;
mod verdict;

pub(crate) use access::{Caller, Origin, Placement, check_permissions};
pub(crate) use resources::{Admitted, Queue, Sender, can_call, check_quorum};
pub(crate) use verdict::{Rejection, Stop, Wait};

use crate::activity::clients::Client;
use crate::context::ServerContext;
use crate::discovery::slot_check::Slots;
use crate::redis::{CommandSpec, Request, RequestError, Shape};
use skink_engine::command::{Plan, WriteKind};
use skink_replication::batch::admission::SmallWrite;

/// A request that has been parsed and planned.
pub(crate) struct Arrival {
    pub(crate) spec: &'static CommandSpec,
    /// An error in the arguments is reported only after the checks.
    pub(crate) request: Result<Request<Plan>, RequestError>,
    /// The bytes of its longest argument.
    pub(crate) longest_argument: usize,
    /// The slots of the arguments that the command table lists as keys, if the server checks slots.
    pub(crate) listed_slots: Slots,
}

/// What pays for the disk space and the memory of a write.
pub(crate) enum Grant {
    /// The *credit* of its batch: what the proxy reserves for many small writes at once.
    Credit(SmallWrite),
    /// A reservation of its own.
    Reservation(Box<Admitted>),
    /// Nothing yet. It may exceed a limit, the disk or the memory, and only its evaluation can tell.
    AfterEvaluation,
}

impl Caller<'_> {
    /// Checks that the caller may send a request to this server.
    #[inline]
    pub(crate) fn check_request(&self, arrival: &mut Arrival) -> Result<Placement, Rejection> {
        self.check_login(arrival.spec)?;
        self.check_database(arrival)?;
        self.check_subscriptions(arrival.spec)?;
        check_permissions(self.user, arrival.spec, &arrival.request).map_err(Rejection::Denied)?;
        self.check_script_rules(arrival)?;
        let placement = self.check_slots(arrival)?;
        self.check_monitor(arrival)?;
        self.check_value_length(arrival)?;
        Ok(placement)
    }
}

/// Checks that the cluster can execute a command now. Returns the units of work that this took. `payload_work` adds up
/// the work of decoding the values of `RESTORE` in one request, which cluster version 9 does not count itself.
#[inline]
pub(crate) fn check_command(
    server: &ServerContext,
    plan: &Plan,
    shape: &mut Shape,
    payload_work: &mut u64,
) -> Result<u64, Rejection> {
    resources::check_version(server, plan)?;
    payloads::check(server, plan, shape, payload_work)?;
    resources::check_range_count(plan)?;
    resources::check_clock(server, plan)?;
    if server.broker.cache.is_on() {
        server.broker.cache.note_use(plan, server.replica.released());
    }
    resources::count_receivers(server, plan, shape)
}

/// Checks that a script call may go to the leader. Even one that only reads may need space in the WAL.
pub(crate) fn check_call(server: &ServerContext, client: &Client) -> Result<(), Rejection> {
    check_quorum(server, client, false)?;
    server.replica.admit(WriteKind::LogOnly).map_err(Rejection::NotAdmitted)
}

/// Checks that a connection's command may start now. Returns the units of work that this took.
#[inline]
pub(crate) fn check_start(
    server: &ServerContext,
    client: &Client,
    may_read_stale: bool,
    plan: &Plan,
    shape: &mut Shape,
) -> Result<u64, Rejection> {
    check_quorum(server, client, may_read_stale && plan.is_read_only())?;
    check_command(server, plan, shape, &mut 0)
}

impl Sender<'_> {
    /// Checks that a write may start now, and gives it the disk space and memory that it needs.
    #[inline]
    pub(crate) fn admit_write(&mut self, plan: &Plan, shape: &Shape) -> Result<Grant, Stop> {
        self.wait_for_earlier_reads()?;
        self.wait_for_long_script()?;
        self.wait_for_shutdown()?;
        self.wait_for_message_routing(plan)?;
        self.wait_for_ordered_time(plan)?;
        self.wait_for_eviction(plan)?;
        if let Some(write) = self.admit_small_write(plan) {
            return Ok(Grant::Credit(write));
        }
        let Some((cost, reservation)) = self.reserve_disk_and_memory(plan, shape)? else {
            return Ok(Grant::AfterEvaluation);
        };
        self.claim_local_memory(plan, &cost)?;
        let permit = self.wait_for_throttle(plan, &cost)?;
        Ok(Grant::Reservation(Box::new(Admitted { cost, reservation, permit })))
    }
}

#[cfg(test)]
mod tests;
