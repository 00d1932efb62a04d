//! Script calls. The leader runs each call once, at the end of the log, and replicates its writes.
//!
//! ```text
//! client --> forwarding --Run--> rounds: hold proposals, run the calls, order their batch, execute it
//! client <-- forwarding <--Ran--'
//! ```
//!
//! The leader's own clients take the same path, without the network. A replica needs no state to forward a call, so it
//! serves scripts throughout its recovery.

mod forwarding;
mod links;
mod rounds;
mod runaways;

use crate::batch::Refusal;
use crate::batch::round::{GroupReply, Interest, KILL_CALL, Owner};
use crate::constants::timeouts::BUSY_LEASE_TICKS;
use crate::core::Core;
use crate::core::peers::message::ScriptMessage;
use crate::paxos::{ReplicaId, SessionNumber};
use crate::recovery::Recovery;
use bytes::Bytes;
use forwarding::Forwarding;
use links::{Links, Route};
use rounds::{Group, Rounds};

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
        core: &mut Core,
        owner: Owner,
        calls: Vec<Bytes>,
        interest: Option<Interest>,
        reply: GroupReply,
    ) {
        self.forwarding.add(core, owner, calls, interest, reply);
    }

    pub(super) fn received(&mut self, core: &mut Core, peer: ReplicaId, message: ScriptMessage) {
        let Some(route) = Route::to(&core.cx, peer) else { return };
        match message {
            ScriptMessage::Run { id, ballot, calls, owner } => {
                let group = Group::new(route, id, ballot, owner, calls, core.cx.now);
                self.rounds.add(core, &mut self.links, group)
            }
            ScriptMessage::Ran { id, outcomes } => self.forwarding.answered(&mut core.cx, route, id, outcomes),
            ScriptMessage::Closing => {
                if self.links.close(route) {
                    self.forwarding.confirm_when_answered(route);
                }
            }
            ScriptMessage::Running if core.ordering.leader() == Some(peer) => {
                self.long_round_until = core.cx.now + BUSY_LEASE_TICKS;
                self.forwarding.withdraw_abandoned(&mut core.cx, &mut self.links);
            }
            ScriptMessage::Running => {}
            ScriptMessage::Withdraw { id } => self.rounds.withdraw(route, id),
            ScriptMessage::Closed => self.unclosed.retain(|other| *other != route),
        }
    }

    /// Forwards and answers calls, and ends a round that is finished, late or outdated. Call this in each cycle before
    /// anything is ordered or executed.
    pub(super) fn advance(&mut self, core: &mut Core, recovery: &Recovery) {
        self.forwarding.send(core, &mut self.links);
        self.receive_own(core);
        self.rounds.advance(core, recovery, &mut self.links);
        self.receive_own(core);
    }

    fn receive_own(&mut self, core: &mut Core) {
        while let Some(message) = self.links.take_own() {
            self.received(core, core.cx.id, message);
        }
    }

    pub(super) fn is_round_long(&self, core: &Core) -> bool {
        core.cx.now < self.long_round_until
    }

    /// Returns whether the leader must order nothing.
    pub(super) fn holds_proposals(&self) -> bool {
        self.rounds.holds_proposals()
    }

    /// Prepares or starts the next round. `may_hold` is true once the queued proposals have had their turn (L4).
    pub(super) fn begin_round(&mut self, core: &mut Core, recovery: &Recovery, may_hold: bool) {
        self.rounds.begin(core, recovery, &self.links, may_hold);
    }

    pub(super) fn tick(&mut self, core: &mut Core) {
        self.rounds.tick(core, &mut self.links);
        self.receive_own(core);
        self.forwarding.expire(core);
        self.links.forget_ended_sessions(&core.cx);
        self.unclosed.retain(|route| route.is_responsive(&core.cx) || route.is_new(&core.cx));
    }

    pub(super) fn has_work(&self, core: &Core) -> bool {
        self.rounds.has_work(core)
    }

    pub(super) fn has_large_messages(&self) -> bool {
        self.links.has_large()
    }

    pub(super) fn send_large_messages(&mut self, core: &mut Core, link_capacity: &dyn Fn(ReplicaId) -> usize) {
        self.links.send_large(&mut core.cx, link_capacity);
    }

    /// Returns the number of groups that wait for a round at this replica.
    pub(super) fn waiting(&self) -> usize {
        self.rounds.waiting()
    }

    /// Returns the number of local groups, and of peers, that a shutdown should wait for.
    pub(super) fn outstanding(&self) -> usize {
        self.forwarding.len() + self.unclosed.len()
    }

    /// Asks the peers to send no more calls, and to return those of this replica that have not begun. A call that
    /// outlasted its session would be uncertain.
    pub(super) fn close(&mut self, core: &mut Core) {
        self.links.close(Route::Own);
        self.unclosed = core.cx.peers.connected().filter_map(|peer| Route::to(&core.cx, peer)).collect();
        for route in &self.unclosed {
            self.links.send(&mut core.cx, *route, ScriptMessage::Closing);
        }
        core.cx.wake();
    }

    /// Handles a new session. Call this before the peer is sent a status.
    pub(super) fn connected(&mut self, core: &mut Core, peer: ReplicaId, session: SessionNumber) {
        if self.links.is_closing(Route::Own) {
            self.links.send(&mut core.cx, Route::Peer(peer, session), ScriptMessage::Closing);
        }
    }

    /// Fails all local calls after the last cycle.
    pub(super) fn shut_down(&mut self, core: &mut Core, cause: &str) {
        self.rounds.decline_all(core, &mut self.links);
        self.receive_own(core);
        self.forwarding.shut_down(&mut core.cx, cause);
    }
}

/// Returns the memory that a group of calls takes, in bytes.
fn group_size(calls: &[Bytes]) -> usize {
    calls.iter().map(|call| size_of::<Bytes>() + call.len()).sum()
}

fn is_kill(calls: &[Bytes]) -> bool {
    calls == [KILL_CALL]
}

fn overloaded() -> Refusal {
    Refusal::Unavailable("too many scripts are waiting; the request was not executed, try again later".into())
}
