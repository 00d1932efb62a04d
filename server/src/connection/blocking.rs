//! Runs the [`Waiter`] of a blocking command. It starts once earlier requests are answered, and later ones wait for it.
//!
//! Its probes and attempts pass through the router like any command. The output withholds their replies only if they
//! had no effect, so an element or an `UNCERTAIN` takes the usual way to the client, and ends the wait.

use super::Connection;
use super::drain::Stage;
use super::input::{ENTRY_OVERHEAD, OUT_OF_REQUEST_MEMORY};
use crate::activity::blocking::registry::Signal;
use crate::activity::blocking::waiter::{Events, Step, Waiter};
use crate::auth::needs::Needs;
use crate::redis::{Request, Shape};
use skink_engine::command::Command;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Sleep;

/// The most bytes of later requests. They must be read, because the end of the connection can only be seen after them.
const MAX_LATER_INPUT: usize = 64 << 20;
const TOO_MUCH_INPUT: &str = "ERR too many requests are waiting behind this blocking command, so it was not executed; \
    give it a connection of its own";

/// A blocking command in progress.
pub(super) struct Blocking {
    pub(super) waiter: Waiter,
    /// Its approximate memory, in bytes.
    pub(super) bytes: usize,
    deadline: Option<Pin<Box<Sleep>>>,
    needs_quorum: bool,
}

impl Connection {
    /// Starts a blocking command outside a transaction.
    pub(super) fn block(&mut self, command: Command, timeout: Option<Duration>) {
        if let Err(error) = command.check_keys() {
            return self.pipeline.error(format_args!("ERR {error}"));
        }
        if !self.pipeline.is_drained() {
            return self.pipeline.defer(Request::Execute { command, shape: Shape::Blocking(timeout) });
        }
        // The registry has a copy of each key, and may need a queue for it.
        let mut bytes = 2 * command.size();
        command.footprint(&mut |_, _| bytes += 4 * ENTRY_OVERHEAD);
        if !self.input.charge(self.retained_bytes().map(|retained| retained + bytes)) {
            return self.pipeline.error(OUT_OF_REQUEST_MEMORY);
        }
        let needs_quorum = !(command.is_read_only() && self.router().may_read_stale());
        let Some(waiter) = Waiter::new(&self.context.server.waiters, self.session.id(), &command, needs_quorum) else {
            return self.router().execute(command, Shape::Plain);
        };
        let deadline = timeout.map(|timeout| Box::pin(tokio::time::sleep(timeout)));
        self.blocking = Some(Box::new(Blocking { waiter, bytes, deadline, needs_quorum }));
        self.pipeline.output_mut().begin_blocking();
    }

    /// Advances the blocking command, unless a probe or an attempt is in flight. Returns whether anything happened.
    pub(super) fn advance_blocking(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        let Some(blocking) = self.blocking.as_ref().filter(|_| self.pipeline.is_idle()) else { return Ok(false) };
        let (reply_start, is_new) = (self.pipeline.output().len(), blocking.waiter.is_new());
        let is_waiting = |it: &Connection| it.runs_requests() && it.pipeline.output().is_blocking();
        // A client that closes its sending side at once still gets what is there.
        if is_waiting(self) && !is_new {
            self.read_ahead(cx)?;
        }
        if is_waiting(self) && self.pipeline.output().len() == reply_start && !self.take_step(cx) {
            self.publish_usage();
            return Ok(false);
        }
        self.end_step(reply_start);
        if !is_waiting(self) {
            self.blocking = None;
            self.publish_usage();
        }
        Ok(true)
    }

    /// Buffers later requests, and closes the connection if the client has left.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.input.buffered() < MAX_LATER_INPUT && self.input.reserve(self.retained_bytes()) {
            match self.input.poll_read(cx, &mut self.socket)? {
                Poll::Pending => return Ok(()),
                Poll::Ready(0) => {
                    self.close();
                    return Ok(());
                }
                Poll::Ready(len) => self.context.counters.input_bytes.add(len as u64),
            }
        }
        self.pipeline.calls_mut().restart();
        self.pipeline.error(TOO_MUCH_INPUT);
        Ok(())
    }

    /// Carries out the waiter's next step. Returns `false` if that is to sleep.
    fn take_step(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(Blocking { waiter, deadline, needs_quorum, .. }) = self.blocking.as_deref_mut() else { return false };
        let (server, needs_quorum, was_asleep) = (&self.context.server, *needs_quorum, waiter.is_asleep());
        let events = Events {
            reply: self.pipeline.output_mut().take_withheld(),
            signal: match self.context.drain.stage() {
                Stage::Serving => (needs_quorum && server.sends_clients_elsewhere()).then_some(Signal::Outage),
                _ => Some(Signal::Shutdown),
            },
            is_overdue: !waiter.is_new() && deadline.as_mut().is_some_and(|it| it.as_mut().poll(cx).is_ready()),
        };
        // After a fault, the waiter repeats the probe through the router, which reports it.
        let read = |probe: &Command| server.replica.engine().read_local(probe, server.replica.read_time()).ok()?;
        let Some(step) = waiter.advance(events, cx.waker(), read) else { return false };
        if was_asleep {
            self.pipeline.calls_mut().restart();
        }
        match step {
            Step::Answer(reply) => self.pipeline.frame(&reply),
            Step::Probe(probe) => {
                let mut router = self.router();
                router.wants_stale = !needs_quorum;
                router.execute(probe, Shape::Probe);
            }
            Step::Attempt(command) => {
                // A key that is filled and emptied again leaves no revision for `EXEC` to check.
                if was_asleep && !command.is_read_only() && self.watches.absence_guard(&command).is_some() {
                    self.watches.invalidate();
                }
                self.attempt(Request::Execute { command, shape: Shape::Attempt });
            }
        }
        self.context.proxy.record_activity(self.session.id(), self.pipeline.has_logged_commands());
        true
    }

    /// Executes an attempt, unless the user has lost the permission during the wait.
    fn attempt(&mut self, request: Request) {
        if !self.auth.follow_users() {
            return self.close();
        }
        match self.auth.authorize(|| self.pipeline.calls().oldest().map(|spec| Needs::of_request(spec, &request))) {
            Ok(()) => self.execute(request),
            Err(denial) => self.deny(&Ok(request), &denial),
        }
    }
}
