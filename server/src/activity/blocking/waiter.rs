//! The state machine of one blocking command.
//!
//! ```text
//!  .------ the local state has an element to claim ------.
//!  |                                                     v
//! New --> Probing ------- one to claim ------------> Attempting --> an element, or an error
//!          ^   '-- none --> Asleep <------ null ------'  ^
//!          '--- behind ----'  |  '--- one to claim ------'
//!                             '--> timeout, or release
//! ```
//!
//! A *probe* is a read that counts what the command's keys, its *sources*, offer. An *attempt* executes the command
//! once, without blocking. Before it, a waiter usually *claims* elements in the registry, so that others leave them
//! alone. The *registry* queues the waiters of each key, and its *signals* wake them. `Changed` makes a waiter look at
//! the local state. `Behind` says that the replica is recovering, so it also needs a linearizable probe. Any other
//! signal is a *release*, which ends the wait.
//!
//! The local state may be stale, so it only decides when to make an attempt. A waiter is not advanced while a probe or
//! an attempt is in flight, and so cannot time out then.

use super::registry::{Registry, Signal, Ticket};
use super::sources;
use crate::redis::{Awaited, Shape, Sources};
use crate::resp::Frame;
use parking_lot::Mutex;
use skink_engine::command::{Command, CommandError, Reply};
use skink_engine::key::Key;
use skink_engine::key::slot::Slot;
use std::cell::Cell;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

const OUTAGE: &str =
    "CLUSTERDOWN this replica is cut off or far behind; the request was not executed: use another replica";
const SHUTDOWN: &str = "TRYAGAIN the server is shutting down; the request was not executed";
const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

/// What has happened since a waiter was last advanced.
#[derive(Default)]
pub(crate) struct Events {
    /// The reply to its probe, or to an attempt that took nothing. It is [withheld](Shape::withholds) from the client.
    pub(crate) reply: Option<Reply>,
    /// A signal that does not come from the registry.
    pub(crate) signal: Option<Signal>,
    /// Whether its timeout has passed.
    pub(crate) is_overdue: bool,
}

/// What a waiter's connection must do next.
#[derive(Debug, PartialEq)]
pub(crate) enum WaiterStep {
    /// Execute a linearizable read.
    Probe(Command),
    /// Execute the command. Unless the reply is withheld, send it and drop the waiter.
    Attempt(Command),
    /// Send this reply and drop the waiter. It has taken nothing.
    Answer(Frame),
    /// Answer that the shard does not serve this slot any more.
    Redirect(Slot),
}

impl WaiterStep {
    fn failing_with(reply: Reply) -> WaiterStep {
        match reply {
            Reply::Failed(CommandError::NotServed(slot)) => WaiterStep::Redirect(slot),
            reply => WaiterStep::Answer(Shape::Plain.present(reply)),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    New,
    Probing,
    Attempting,
    Asleep,
}

/// What a waiter knows for certain about its sources.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Seen {
    Nothing,
    /// They had the right type, but their elements were due to earlier waiters.
    Claimed,
    /// They were all empty, which justifies a null.
    Empty,
}

/// A client that waits in a blocking command.
pub(crate) struct Waiter {
    command: Command,
    sources: Sources,
    ticket: Ticket,
    phase: Phase,
    seen: Seen,
    /// Whether the last attempt failed, and the waiter has not slept since.
    has_failed: bool,
    delay: Cell<Option<Duration>>,
}

impl Waiter {
    /// Registers a waiter for the client with this ID.
    pub(crate) fn new(
        registry: &Arc<Mutex<Registry>>,
        client: u64,
        command: Command,
        sources: Sources,
        needs_quorum: bool,
    ) -> Waiter {
        let keys = sources.keys.iter().map(|key| Key::new(command.database, key).to_buf()).collect();
        let class = sources::class(&sources.awaited, client);
        let ticket = Ticket::new(registry, client, needs_quorum, keys, class, sources.demand);
        Waiter {
            command,
            sources,
            ticket,
            phase: Phase::New,
            seen: Seen::Nothing,
            has_failed: false,
            delay: Cell::new(None),
        }
    }

    pub(crate) fn is_new(&self) -> bool {
        self.phase == Phase::New
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.phase == Phase::Asleep
    }

    /// Returns whether the command has found that it must wait.
    pub(crate) fn is_blocked(&self) -> bool {
        self.seen != Seen::Nothing
    }

    /// Takes the time after which it needs [`Signal::Changed`] even if no key changes, if its last step has found one.
    pub(crate) fn take_delay(&self) -> Option<Duration> {
        self.delay.take()
    }

    /// For an `XREADGROUP`, returns the write that keeps its consumer from looking idle if it makes no attempt.
    pub(crate) fn see_consumer(&self) -> Option<Command> {
        sources::see_consumer(&self.command)
    }

    /// Returns the next step, or `None` to sleep until `waker` is woken or there is another event. `read` evaluates a
    /// probe on the local state, if it can.
    pub(crate) fn advance(
        &mut self,
        events: Events,
        waker: &Waker,
        read: impl Fn(&Command) -> Option<Reply>,
    ) -> Option<WaiterStep> {
        let step = self.next_step(events, waker, read);
        self.phase = match step {
            Some(WaiterStep::Probe(_)) => Phase::Probing,
            Some(WaiterStep::Attempt(_)) => Phase::Attempting,
            Some(WaiterStep::Answer(_) | WaiterStep::Redirect(_)) | None => Phase::Asleep,
        };
        step
    }

    fn next_step(
        &mut self,
        events: Events,
        waker: &Waker,
        read: impl Fn(&Command) -> Option<Reply>,
    ) -> Option<WaiterStep> {
        match self.phase {
            Phase::New => {
                return self.look(&read).or_else(|| self.create_consumer(&read)).or_else(|| Some(self.probe()));
            }
            Phase::Attempting => self.ticket.requeue(),
            Phase::Probing | Phase::Asleep => {}
        }
        // Take the signal before looking, so that a later change raises it again.
        let signal = self.ticket.take_signal(waker).max(events.signal);
        if let Some(reply) = signal.and_then(release) {
            return Some(WaiterStep::Answer(reply));
        }
        let step = match events.reply {
            Some(reply) if self.phase == Phase::Probing => self.on_probed(reply),
            Some(reply) => self.on_attempted(reply),
            None => None,
        };
        if step.is_some() {
            return step;
        }
        self.has_failed = false;
        if events.is_overdue {
            if self.seen == Seen::Empty {
                return Some(WaiterStep::Answer(Frame::NullArray));
            }
            // The earlier waiters may leave the elements there. This attempt is final, whatever it finds.
            self.seen = Seen::Empty;
            return Some(WaiterStep::Attempt(self.command.clone()));
        }
        match signal {
            Some(Signal::Behind) => self.look(read).or_else(|| Some(self.probe())),
            Some(_) => self.look(read),
            None => None,
        }
    }

    /// Handles the reply to a linearizable probe. Here and in the functions below, `None` means that no step follows.
    fn on_probed(&mut self, reply: Reply) -> Option<WaiterStep> {
        let probed = sources::split(reply);
        // This replaces each `$` of an `XREAD` by the last id that the probe has found.
        sources::resolve(&mut self.command, &probed);
        if let Some(step) = self.judge(&probed) {
            return Some(step);
        }
        let is_empty = probed.iter().all(|reply| sources::supply(reply) == 0);
        self.seen = self.seen.max(if is_empty { Seen::Empty } else { Seen::Claimed });
        None
    }

    /// Handles an attempt that has taken nothing: its reply is a null or an error.
    fn on_attempted(&mut self, reply: Reply) -> Option<WaiterStep> {
        if !matches!(reply, Reply::Failed(_)) {
            self.seen = Seen::Empty;
            return None;
        }
        if self.is_blocked() && !self.has_failed {
            // Only a probe tells a source that has just been replaced from a destination of the wrong type.
            self.has_failed = true;
            return Some(self.probe());
        }
        Some(WaiterStep::failing_with(reply))
    }

    /// Makes an attempt if the local state lacks the command's consumer, so that its group lists it while it waits.
    fn create_consumer(&self, read: impl Fn(&Command) -> Option<Reply>) -> Option<WaiterStep> {
        let missing = read(&sources::missing_consumers(&self.command)?)?;
        matches!(missing, Reply::Integer(1..)).then(|| WaiterStep::Attempt(self.command.clone()))
    }

    /// Evaluates the probe on the local state. That may be stale, so an error leads to a linearizable probe, not to a
    /// reply. So does a state that cannot be read, or the `$` of `XREAD`.
    fn look(&self, read: impl Fn(&Command) -> Option<Reply>) -> Option<WaiterStep> {
        let probe = sources::probe(&self.command, &self.sources);
        match read(&probe).map(sources::split) {
            Some(probed) if !sources::is_unresolved(&self.command) => match self.judge(&probed) {
                Some(WaiterStep::Answer(_) | WaiterStep::Redirect(_)) => Some(WaiterStep::Probe(probe)),
                step => step,
            },
            _ => Some(WaiterStep::Probe(probe)),
        }
    }

    /// Decides what follows from each source's reply to a probe. Once the command is blocked, a source of the wrong
    /// type counts as empty, except for a consumer group.
    fn judge(&self, probed: &[Reply]) -> Option<WaiterStep> {
        let mut failures = probed.iter().filter(|reply| reply.is_failure());
        if !self.is_blocked() && failures.next().is_some() {
            // The command has its own errors, and may find an element first.
            return Some(WaiterStep::Attempt(self.command.clone()));
        }
        let is_group = matches!(self.sources.awaited, Awaited::GroupEntry { .. });
        if let Some(gone) =
            failures.find(|reply| is_group || !matches!(reply, Reply::Failed(CommandError::WrongType(_))))
        {
            return Some(WaiterStep::failing_with(gone.clone()));
        }
        self.delay.set(probed.iter().filter_map(sources::delay).min());
        if !self.ticket.claim(probed.iter().map(sources::supply)) {
            return None;
        }
        Some(WaiterStep::Attempt(self.command.clone()))
    }

    fn probe(&self) -> WaiterStep {
        WaiterStep::Probe(sources::probe(&self.command, &self.sources))
    }
}

/// Returns the reply if a signal ends the wait.
fn release(signal: Signal) -> Option<Frame> {
    match signal {
        Signal::Changed | Signal::Behind => None,
        Signal::Outage => Some(Frame::error(OUTAGE)),
        Signal::Shutdown => Some(Frame::error(SHUTDOWN)),
        Signal::Unblocked { with_error: true } => Some(Frame::error(UNBLOCKED)),
        Signal::Unblocked { with_error: false } => Some(Frame::NullArray),
    }
}
