//! Script calls. The leader runs each call once, at the end of the log, and replicates its writes.
//!
//! ```text
//! client --> forwarding --Run--> rounds: hold proposals, run the calls, order their batch, execute it
//! client <-- forwarding <--Ran--'
//! ```
//!
//! Consecutive calls of one client travel together, as a *submission*. A client may have several in flight, and the
//! leader several rounds, so a call takes one round trip.
//!
//! While the leader prepares or runs a round, it *holds* proposals: it orders no other batch. The leader's own clients
//! take the same path, without the network. A replica needs no state to forward a call, so it serves scripts throughout
//! its recovery.

mod completions;
mod forwarding;
mod in_flight;
mod links;
mod proposed;
mod rounds;
mod runaways;

use crate::batch::Refusal;
use crate::batch::round::{Caller, KILL_CALL, Owner, SubmissionReply};
use crate::constants::timeouts::BUSY_LEASE_TICKS;
use crate::core::Core;
use crate::core::context::Context;
use crate::core::context::output::ReadBatch;
use crate::core::ordering::Ordering;
use crate::core::peers::message::ScriptMessage;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::recovery::Recovery;
use bytes::Bytes;
use forwarding::Forwarding;
use links::{Links, Route};
use rounds::{Rounds, Submission};

/// A node's part in script calls.
#[derive(Default)]
pub(super) struct Scripts {
    forwarding: Forwarding,
    rounds: Rounds,
    links: Links,
    /// During a shutdown, the peers that may still have calls in flight to this replica.
    unclosed: Vec<Route>,
    /// The tick until which the leader's last report of a long round holds.
    long_round_until: u64,
}

impl Scripts {
    pub(super) fn submit(
        &mut self,
        cx: &mut Context,
        ordering: &Ordering,
        owner: Owner,
        calls: Vec<Bytes>,
        caller: Option<Caller>,
        reply: SubmissionReply,
    ) {
        self.forwarding.add(cx, ordering, owner, calls, caller, reply);
    }

    pub(super) fn received(&mut self, cx: &mut Context, ordering: &Ordering, peer: ReplicaId, message: ScriptMessage) {
        let Some(route) = Route::to(cx, peer) else { return };
        match message {
            ScriptMessage::Run { id, ballot, calls, owner, after } => {
                let submission = Submission::new(route, id, ballot, owner, calls, after, cx.now);
                self.rounds.add(cx, ordering, &mut self.links, submission)
            }
            ScriptMessage::Ran { id, outcomes } => self.forwarding.answered(cx, route, id, outcomes),
            ScriptMessage::Closing => {
                if self.links.close(route) {
                    self.forwarding.confirm_when_answered(route);
                }
            }
            ScriptMessage::Running if ordering.leader() == Some(peer) => {
                self.long_round_until = cx.now + BUSY_LEASE_TICKS;
                self.forwarding.withdraw_abandoned(cx, &mut self.links);
            }
            ScriptMessage::Running => {}
            ScriptMessage::Withdraw { id } => self.rounds.withdraw(route, id),
            ScriptMessage::Closed => self.unclosed.retain(|other| *other != route),
        }
    }

    /// Forwards and answers calls, and ends a round that is finished, late or outdated. Call this in each cycle before
    /// anything is ordered or executed.
    pub(super) fn advance(&mut self, core: &mut Core, recovery: &Recovery) {
        self.forwarding.send(&mut core.cx, &core.ordering, &mut self.links);
        self.receive_own(&mut core.cx, &core.ordering);
        self.rounds.advance(core, recovery, &mut self.links);
        self.receive_own(&mut core.cx, &core.ordering);
    }

    /// Takes the reads that must confirm this leader, for rounds that have no batch.
    pub(super) fn take_confirmations(&mut self) -> Vec<ReadBatch> {
        std::mem::take(&mut self.rounds.confirmations)
    }

    /// Handles the messages that this replica has sent to itself.
    fn receive_own(&mut self, cx: &mut Context, ordering: &Ordering) {
        while let Some(message) = self.links.take_own() {
            self.received(cx, ordering, cx.id, message);
        }
    }

    /// Returns whether the leader has recently reported a long round.
    pub(super) fn is_round_long(&self, cx: &Context) -> bool {
        cx.now < self.long_round_until
    }

    /// Returns whether the leader must order nothing.
    pub(super) fn holds_proposals(&self) -> bool {
        self.rounds.holds_proposals()
    }

    /// Prepares or starts the next round. `may_hold` is true once the queued proposals have had their turn (L4).
    pub(super) fn begin_round(&mut self, core: &mut Core, recovery: &Recovery, may_hold: bool) {
        self.rounds.begin(core, recovery, &mut self.links, may_hold);
        self.receive_own(&mut core.cx, &core.ordering);
    }

    pub(super) fn tick(&mut self, cx: &mut Context, ordering: &Ordering) {
        self.rounds.tick(cx, ordering, &mut self.links);
        self.receive_own(cx, ordering);
        self.forwarding.expire(cx, ordering);
        self.links.forget_ended_sessions(cx);
        self.unclosed.retain(|route| route.is_responsive(cx) || route.is_new(cx));
    }

    pub(super) fn has_work(&self, core: &Core) -> bool {
        self.rounds.has_work(core)
    }

    pub(super) fn is_running_round(&self) -> bool {
        self.rounds.is_running()
    }

    pub(super) fn has_large_messages(&self) -> bool {
        self.links.has_large()
    }

    pub(super) fn send_large_messages(&mut self, cx: &mut Context, link_capacity: &dyn Fn(ReplicaId) -> usize) {
        self.links.send_large(cx, link_capacity);
    }

    /// Returns the number of submissions that wait for a round at this replica.
    pub(super) fn waiting(&self) -> usize {
        self.rounds.waiting()
    }

    /// Returns the number of local submissions, and of peers, that a shutdown should wait for.
    pub(super) fn outstanding(&self) -> usize {
        self.forwarding.len() + self.unclosed.len()
    }

    /// Asks the peers to send no more calls, and to return those of this replica that have not begun. A call that
    /// outlasted its session would be uncertain.
    pub(super) fn close(&mut self, cx: &mut Context) {
        self.links.close(Route::Own);
        self.unclosed = cx.peers.connected().filter_map(|peer| Route::to(cx, peer)).collect();
        for route in &self.unclosed {
            self.links.send(cx, *route, ScriptMessage::Closing);
        }
        cx.wake();
    }

    /// Handles a new session. Call this before the peer is sent a status.
    pub(super) fn connected(&mut self, cx: &mut Context, peer: ReplicaId, session: SessionNumber) {
        if self.links.is_closing(Route::Own) {
            self.links.send(cx, Route::Peer(peer, session), ScriptMessage::Closing);
        }
    }

    /// Fails all local calls after the last cycle.
    pub(super) fn shut_down(&mut self, cx: &mut Context, ordering: &Ordering, cause: &str) {
        self.rounds.decline_all(cx, &mut self.links);
        self.receive_own(cx, ordering);
        self.forwarding.shut_down(cx, cause);
    }
}

/// Returns the memory that the calls of a submission take, in bytes.
fn submission_size(calls: &[Bytes]) -> usize {
    calls.iter().map(|call| size_of::<Bytes>() + call.len()).sum()
}

fn is_kill(calls: &[Bytes]) -> bool {
    calls == [KILL_CALL]
}

fn overloaded() -> Refusal {
    Refusal::Unavailable("too many scripts are waiting; the request was not executed, try again later".into())
}
