//! Runs the [`Waiter`] of a blocking command. It starts once earlier requests are answered, and later ones wait for it.
//!
//! A *probe* reads what the keys offer, and an *attempt* executes the command without blocking. Both pass through the
//! router like any command. The output withholds their replies only if they took nothing, so an element or an
//! `UNCERTAIN` takes the usual way to the client, and ends the wait.
//!
//! Two helpers serve a connection while it waits: `ConsumerUpdates` keeps a stream's consumer from looking idle, and
//! `read_ahead` notices a client that has left.

use super::router::Router;
use super::watch::Watches;
use crate::activity::blocking::registry::Signal;
use crate::activity::blocking::waiter::{Events, Waiter, WaiterStep};
use crate::connection::pipeline::Pipeline;
use crate::connection::pipeline::backlog::{Backlog, ReadAhead};
use crate::connection::pipeline::input::ENTRY_OVERHEAD;
use crate::connection::thread::ThreadContext;
use crate::connection::thread::drain::Stage;
use crate::net::socket::Socket;
use crate::proxy::{Mailbox, Submission};
use crate::redis::Sources;
use skink_engine::command::{Command, Plan};
use skink_replication::batch::admission::Basis;
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, ready};
use tokio::time::Sleep;

const TOO_MUCH_INPUT: &str = "ERR too many requests are waiting behind this blocking command, so it was not executed; \
    give it a connection of its own";

/// A blocking command in progress.
pub(crate) struct Blocking {
    waiter: Waiter,
    bytes: usize,
    deadline: Option<Pin<Box<Sleep>>>,
    /// When a pending stream entry has been idle for long enough to be claimed.
    next_claim: Option<Pin<Box<Sleep>>>,
    is_stale: bool,
    awaits_job: bool,
}

impl Blocking {
    /// Estimates the bytes of a waiting command. The registry has a copy of each key, and may need a queue for it.
    pub(crate) fn estimate_bytes(plan: &Plan) -> usize {
        2 * plan.size() + plan.key_count() * 4 * ENTRY_OVERHEAD
    }

    /// Registers a command's waiter. The pipeline must be drained.
    pub(crate) fn start(router: Router<'_>, plan: Plan, sources: Sources) -> Blocking {
        let (bytes, is_stale) = (Blocking::estimate_bytes(&plan), plan.is_read_only() && router.may_read_stale());
        let command = plan.into_command();
        let deadline = sources.timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        let has_taken = || router.context.deliveries.ledger.borrow().has_taken(router.client.id());
        let awaits_job = router.context.server.redelivery.awaits_job(&command, has_taken);
        if awaits_job {
            router.context.deliveries.begin_pop(router.client.id());
        }
        let waiter = Waiter::new(&router.context.server.waiters, router.client.id(), command, sources, !is_stale);
        router.pipeline.output_mut().begin_blocking();
        Blocking { waiter, bytes, deadline, next_claim: None, is_stale, awaits_job }
    }

    pub(crate) fn waiter(&self) -> &Waiter {
        &self.waiter
    }

    /// Returns the approximate memory used, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether it is a stale read, which needs no quorum.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Returns whether it is a pop with redelivery.
    pub(crate) fn awaits_job(&self) -> bool {
        self.awaits_job
    }

    /// Returns the waiter's next step, or `None` if it sleeps. No probe or attempt may be in flight.
    pub(crate) fn next_step(
        &mut self,
        cx: &mut Context<'_>,
        context: &ThreadContext,
        pipeline: &mut Pipeline,
        watches: &mut Watches,
    ) -> Option<WaiterStep> {
        let mut events = Events { reply: pipeline.output_mut().take_withheld(), ..Events::default() };
        if context.drain.stage() != Stage::Serving {
            events.signal = Some(Signal::Shutdown);
        } else if !self.is_stale && context.server.sends_clients_elsewhere() {
            events.signal = Some(Signal::Outage);
        } else if self.next_claim.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some() {
            events.signal = Some(Signal::Changed);
        }
        if !self.waiter.is_new()
            && let Some(deadline) = &mut self.deadline
        {
            events.is_overdue = deadline.as_mut().poll(cx).is_ready();
        }
        let replica = &context.server.replica;
        // After a fault, the waiter repeats the probe through the router, which reports it.
        let read = |probe: &Command| {
            let probe = context.plan(probe.clone());
            replica.engine().check_version(&probe).ok()?;
            replica.engine().store().read_plan(&probe, replica.read_time()).ok()?
        };
        let was_asleep = self.waiter.is_asleep();
        let step = self.waiter.advance(events, cx.waker(), read);
        if let Some(delay) = self.waiter.take_delay()
            && self.next_claim.insert(Box::pin(tokio::time::sleep(delay))).as_mut().poll(cx).is_ready()
        {
            cx.waker().wake_by_ref();
        }
        let step = step?;
        if was_asleep {
            // The time asleep does not count towards the command's measured duration.
            pipeline.calls_mut().restart();
            // A key that is filled and emptied again leaves no revision for `EXEC` to check.
            if let WaiterStep::Attempt(command) = &step
                && !command.is_read_only()
                && watches.absence_guard(command).is_some()
            {
                watches.invalidate();
            }
        }
        Some(step)
    }
}

/// Keeps the consumer of a stream's group from looking idle while its `XREADGROUP` waits without an attempt, with a
/// write that updates its time. A connection has at most one such update in flight.
#[derive(Default)]
pub(crate) struct ConsumerUpdates {
    /// The proxy holds it until the update has ended.
    in_flight: Weak<Mailbox>,
}

impl ConsumerUpdates {
    /// Submits the update if the local state shows that it is due. It takes nothing, so the client neither waits for it
    /// nor learns of a failure, such as a full disk or an election. The next poll then tries again.
    pub(crate) fn submit_if_due(&mut self, context: &ThreadContext, waiter: &Waiter) {
        let Some(command) = waiter.see_consumer().filter(|_| self.in_flight.strong_count() == 0) else { return };
        let (replica, plan) = (&context.server.replica, context.plan(command));
        let is_due = || replica.engine().store().measure_write(&plan, replica.read_time().now_ms) > Some(0);
        if replica.engine().check_version(&plan).is_err() || plan.size() > replica.max_batch_len() || !is_due() {
            return;
        }
        let (cost, growth) = context.proxy.estimate(&plan);
        if let Ok(reservation) = replica.reserve(cost.demand, Basis::Estimated, growth) {
            let mailbox = Rc::default();
            context.proxy.submit(Submission::of_write(plan, Some(reservation)), &mailbox);
            self.in_flight = Rc::downgrade(&mailbox);
        }
    }
}

/// Buffers the requests behind a blocking command, because the end of the connection can only be seen after them.
/// Answers the command with an error if there is no memory for them. Returns `Ready` if the client has left.
pub(crate) fn read_ahead(
    cx: &mut Context<'_>,
    socket: &mut Socket,
    backlog: &mut Backlog,
    pipeline: &mut Pipeline,
) -> Poll<io::Result<()>> {
    loop {
        match ready!(backlog.poll_fill(cx, socket, pipeline.output().len()))? {
            ReadAhead::Buffered => {}
            ReadAhead::Ended => return Poll::Ready(Ok(())),
            ReadAhead::Full => {
                pipeline.calls_mut().restart();
                pipeline.refuse(TOO_MUCH_INPUT);
                return Poll::Pending;
            }
        }
    }
}
