//! Forwards the script calls of this replica's clients to the leader.
//!
//! ```text
//! add --> waiting --a leader is known--> sent --Ran--> answered
//!          |  ^-------it no longer leads--'  '--it is lost--> uncertain
//!          '--timeout, or shutdown--> refused
//! ```
//!
//! A group is sent again only if the leader says that it had no effect. It is bound to one session and one ballot, and
//! becomes uncertain only as either ends, so it cannot take effect after a later write of its client.

use super::links::{Links, Route};
use super::{group_size, is_kill, overloaded};
use crate::batch::round::{CallOutcome, GroupReply, Interest, Owner};
use crate::batch::{Refusal, WriteError};
use crate::constants::sizes::{CALL_WINDOW_BYTES, MAX_WAITING_BYTES};
use crate::constants::timeouts::{DEPOSED_PART, LEADER_TIMEOUTS};
use crate::core::Core;
use crate::core::context::Context;
use crate::core::context::output::Output;
use crate::core::peers::message::ScriptMessage;
use crate::paxos::Ballot;
use bytes::Bytes;
use std::collections::BTreeMap;

struct Group {
    owner: Owner,
    calls: Vec<Bytes>,
    interest: Option<Interest>,
    reply: GroupReply,
    /// The tick at which it was added.
    added: u64,
}

impl Group {
    fn is_abandoned(&self) -> bool {
        self.interest.as_ref().is_some_and(|interest| interest.strong_count() == 0)
    }
}

struct Sent {
    group: Group,
    route: Route,
    ballot: Ballot,
    since: u64,
    is_withdrawn: bool,
}

#[derive(Default)]
pub(super) struct Forwarding {
    last_id: u64,
    waiting: BTreeMap<u64, Group>,
    sent: BTreeMap<u64, Sent>,
    /// The size of all groups, and of those in `sent`.
    bytes: usize,
    sent_bytes: usize,
    /// The replica that has declined a group in this tick. It is not asked again before the next.
    declined_by: Option<Route>,
    /// The peers that are stopping, until they are told that no call is in flight.
    unconfirmed: Vec<Route>,
}

impl Forwarding {
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.sent.len()
    }

    pub(super) fn add(
        &mut self,
        core: &mut Core,
        owner: Owner,
        calls: Vec<Bytes>,
        interest: Option<Interest>,
        reply: GroupReply,
    ) {
        self.bytes += group_size(&calls);
        let group = Group { owner, calls, interest, reply, added: core.cx.now };
        if let Some(refusal) = core.refusal() {
            return self.fail(&mut core.cx, group, refusal.into());
        }
        if self.bytes > MAX_WAITING_BYTES && !is_kill(&group.calls) {
            return self.fail(&mut core.cx, group, overloaded().into());
        }
        self.last_id += 1;
        self.waiting.insert(self.last_id, group);
        core.cx.wake();
    }

    /// Sends the waiting groups, if there is a leader that takes them.
    pub(super) fn send(&mut self, core: &mut Core, links: &mut Links) {
        for route in self.unconfirmed.extract_if(.., |route| self.sent.values().all(|sent| sent.route != *route)) {
            links.send(&mut core.cx, route, ScriptMessage::Closed);
        }
        if links.is_closing(Route::Own) {
            return self.refuse_waiting(&mut core.cx);
        }
        while !self.waiting.is_empty()
            && let Some(route) = core.ordering.leader().and_then(|leader| Route::to(&core.cx, leader))
            && links.takes_calls(&core.cx, route)
            && self.declined_by != Some(route)
            && let Some((id, group)) = self.take_sendable()
        {
            let ballot = core.paxos().promise();
            let run = ScriptMessage::Run { id, ballot, calls: group.calls.clone(), owner: Some(group.owner) };
            links.send(&mut core.cx, route, run);
            self.sent_bytes += group_size(&group.calls);
            self.sent.insert(id, Sent { group, route, ballot, since: core.cx.now, is_withdrawn: false });
        }
    }

    /// Takes the oldest waiting group. If the window is full, which a busy script can cause, takes only a kill.
    fn take_sendable(&mut self) -> Option<(u64, Group)> {
        self.waiting.extract_if(.., |_, group| self.sent_bytes < CALL_WINDOW_BYTES || is_kill(&group.calls)).next()
    }

    /// Takes back the groups whose clients have given up. One that pops a job would lose it.
    pub(super) fn withdraw_abandoned(&mut self, cx: &mut Context, links: &mut Links) {
        for (_, group) in self.waiting.extract_if(.., |_, group| group.is_abandoned()).collect::<Vec<_>>() {
            self.fail(cx, group, abandoned());
        }
        for (&id, sent) in self.sent.iter_mut().filter(|(_, sent)| !sent.is_withdrawn && sent.group.is_abandoned()) {
            sent.is_withdrawn = true;
            links.send(cx, sent.route, ScriptMessage::Withdraw { id });
        }
    }

    /// Sends `Closed` to a stopping peer once it has answered all calls.
    pub(super) fn confirm_when_answered(&mut self, route: Route) {
        self.unconfirmed.push(route);
    }

    pub(super) fn answered(&mut self, cx: &mut Context, route: Route, id: u64, outcomes: Vec<CallOutcome>) {
        let is_expected = |_: &u64, sent: &mut Sent| sent.route == route && outcomes.len() <= sent.group.calls.len();
        let Some((_, Sent { group, is_withdrawn, .. })) = self.sent.extract_if(id..=id, is_expected).next() else {
            return;
        };
        self.sent_bytes -= group_size(&group.calls);
        if outcomes.is_empty() && is_withdrawn {
            self.fail(cx, group, abandoned());
        } else if outcomes.is_empty() {
            self.declined_by = Some(route);
            self.waiting.insert(id, group);
        } else {
            self.answer(cx, group, outcomes);
        }
        cx.wake_if(!self.waiting.is_empty());
    }

    /// Fails the groups that have found no leader in time, or have lost theirs. Call this every tick.
    pub(super) fn expire(&mut self, core: &mut Core) {
        self.declined_by = None;
        if core.paxos().is_standalone() {
            return;
        }
        let now = core.cx.now;
        let ticks = core.cx.options.request_ticks();
        let ballot = core.paxos().promise();
        while let Some(first) = self.waiting.first_entry() {
            let refusal = match core.refusal() {
                Some(refusal) => refusal,
                None if now >= core.cx.request_clock.restarted(first.get().added) + ticks => timed_out(core),
                None => break,
            };
            let group = first.remove();
            self.fail(&mut core.cx, group, refusal.into());
        }
        let waited = |sent: &Sent| now - core.cx.request_clock.restarted(sent.since);
        let is_lost = |_: &u64, sent: &mut Sent| match sent.route {
            Route::Own => false,
            route if route.works_both_ways(&core.cx) => waited(sent) >= LEADER_TIMEOUTS * ticks,
            route if !route.is_open(&core.cx) => true,
            // The reports of a removed leader are ignored, but it answers until its session ends.
            Route::Peer(peer, _) if !core.configuration().has_member(peer) => waited(sent) >= ticks,
            _ => waited(sent) >= if sent.ballot == ballot { ticks } else { ticks / DEPOSED_PART },
        };
        for (_, sent) in self.sent.extract_if(.., is_lost).collect::<Vec<_>>() {
            if let Route::Peer(peer, session) = sent.route
                && sent.route.is_open(&core.cx)
                && sent.ballot == ballot
            {
                core.cx.emit(Output::RestartSession { peer, session, reason: "a script call was not answered" });
            }
            self.give_up(&mut core.cx, sent, "the leader was lost while a script was in flight");
        }
    }

    fn refuse_waiting(&mut self, cx: &mut Context) {
        for group in std::mem::take(&mut self.waiting).into_values() {
            self.fail(cx, group, Refusal::ShuttingDown.into());
        }
    }

    /// Fails the sent groups as uncertain with this cause, and refuses the others.
    pub(super) fn shut_down(&mut self, cx: &mut Context, cause: &str) {
        self.refuse_waiting(cx);
        for sent in std::mem::take(&mut self.sent).into_values() {
            self.give_up(cx, sent, cause);
        }
    }

    fn give_up(&mut self, cx: &mut Context, sent: Sent, cause: &str) {
        self.sent_bytes -= group_size(&sent.group.calls);
        self.fail(cx, sent.group, WriteError::Uncertain(cause.into()));
    }

    fn fail(&mut self, cx: &mut Context, group: Group, error: WriteError) {
        let outcomes = vec![Err(error); group.calls.len()];
        self.answer(cx, group, outcomes);
    }

    fn answer(&mut self, cx: &mut Context, group: Group, outcomes: Vec<CallOutcome>) {
        self.bytes -= group_size(&group.calls);
        cx.emit(Output::AnswerCalls(group.reply, outcomes));
    }
}

fn abandoned() -> WriteError {
    Refusal::Unavailable("the client has left; the request was not executed".into()).into()
}

fn timed_out(core: &Core) -> Refusal {
    if core.ordering.can_commit(&core.cx.peers) {
        return overloaded();
    }
    let ms = core.cx.options.request_timeout.as_millis();
    Refusal::NoMajority(format!("no leader was reached within {ms} ms; the request was not executed, try again later"))
}
