//! Members: one replica more or one less, on both sides of a stop sign (rule 15).
//!
//! ```text
//! change -> leader: stop sign -> ... executed -> a machine of the next configuration, in the same log
//!                                            '-> a cut: whoever missed the stop sign gets that checkpoint
//! ```
//!
//! A replica goes over when it has executed the stop sign, or with a checkpoint from behind it. From then on it takes no
//! part in what was before, so that it need not remember it. One that was cut off meanwhile hears from others that they
//! are further, and asks for a checkpoint; so does one that was added, which has nothing of before, unless it can jump to a donor's cut.

use super::message::PeerMessage;
use super::{Channel, Node, Output};
use crate::batch::WriteError;
use crate::header::BatchId;
use crate::paxos::{
    Ballot, ChangeError, CheckpointFacts, Configuration, Event, MembershipChange, Protocol, ReplicaId, Request, Rule,
    Start, StopSign,
};
use rustc_hash::FxHashMap;
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use std::collections::{BTreeMap, BTreeSet};

/// Is told what became of a change: it is in force here, or why not.
pub type ChangeReply = Box<dyn FnOnce(Result<(), WriteError>) + Send>;

/// Ticks after which a change that is not in force is handed in again.
const REPEAT: u64 = 50;
/// Ticks in which a replica that heard of a later configuration executes nothing, before it asks for a checkpoint: most
/// get there by themselves.
const PATIENCE: u64 = 100;
/// Ticks between two questions for a checkpoint.
const ASK: u64 = 50;

/// Ticks for which a change is put off, and not refused, while too few are known to have the whole state. What peers say is a moment
/// old, and what was handed over to one of them is on its disk a moment after it serves.
const SETTLING: u64 = 3 * REPEAT;

/// A change that somebody here waits for.
struct Pending {
    change: MembershipChange,
    reply: ChangeReply,
    since: u64,
    /// The ballot in which it was first sent to a leader.
    proposed_in: Option<Ballot>,
}

/// What is under way with the members.
#[derive(Default)]
pub(super) struct Members {
    pending: Option<Pending>,
    /// The first and the last tick at which this leader has put off a change.
    put_off: Option<(u64, u64)>,
    /// Peers that take part in a later configuration, and which.
    ahead: BTreeMap<ReplicaId, u32>,
    /// Peers that have told of members after this replica's removal.
    know_of_removal: BTreeSet<ReplicaId>,
    /// What was executed when it was looked at last, and when that was.
    progress: (Instance, u64),
    asked: u64,
    tries: usize,
    /// It was said that this replica waits to be added.
    is_waiting: bool,
    /// Payloads in the log of configurations that are over: others may still ask for them.
    earlier_payloads: FxHashMap<BatchId, LogPosition>,
}

impl Members {
    /// Whether a change that can't be made now is left to be handed in again.
    fn puts_off(&mut self, now: u64) -> bool {
        let first = self.put_off.filter(|(_, last)| now <= last + 2 * REPEAT).map_or(now, |(first, _)| first);
        self.put_off = (now < first + SETTLING).then_some((first, now));
        self.put_off.is_some()
    }

    /// Whether a peer takes part in a later configuration. It may have been added since, and be the only one that has the state.
    pub(super) fn is_ahead(&self, peer: ReplicaId) -> bool {
        self.ahead.contains_key(&peer)
    }

    /// Whether any peer does: nothing is ordered for this replica before it has gone over, too.
    pub(super) fn have_changed(&self) -> bool {
        !self.ahead.is_empty()
    }

    pub(super) fn earlier_payload(&self, id: &BatchId) -> Option<LogPosition> {
        self.earlier_payloads.get(id).copied()
    }

    pub(super) fn forget_payload(&mut self, id: &BatchId) {
        self.earlier_payloads.remove(id);
    }

    pub(super) fn forget_payloads(&mut self, before: LogPosition) {
        self.earlier_payloads.retain(|_, position| *position >= before);
    }
}

impl Node {
    /// The members in force here.
    pub fn configuration(&self) -> &Configuration {
        self.protocol.configuration()
    }

    /// Whether this replica was removed: it takes part no more.
    pub fn is_removed(&self) -> bool {
        !self.protocol.is_member()
    }

    /// Whether it should ask around which members there are: it reaches no majority, or nobody who leads, or it was removed and
    /// does not know who else knows that.
    pub fn is_looking(&self) -> bool {
        if self.is_removed() {
            return !self.awaited().is_empty();
        }
        !self.reaches_majority() || !self.reaches_leader()
    }

    /// The members whom it should ask which members there are, and so tell: one without a session may know none of those who are left.
    pub fn whom_to_ask(&self) -> Vec<ReplicaId> {
        let asks_all = self.is_looking();
        let has_news = self.configuration().id() > 1 && !self.is_removed();
        let is_asked = |member: &ReplicaId| asks_all || has_news && !self.sessions.contains_key(member);
        self.configuration().members().iter().copied().filter(|member| *member != self.own).filter(is_asked).collect()
    }

    pub(super) fn reaches_majority(&self) -> bool {
        let configuration = self.configuration();
        configuration.members().iter().filter(|member| self.reaches(**member)).count() >= configuration.majority()
    }

    pub(super) fn reaches_leader(&self) -> bool {
        self.leader().is_some_and(|leader| self.reaches(leader))
    }

    /// One that was removed, or has lost its disk, talks too, and does not count.
    fn reaches(&self, member: ReplicaId) -> bool {
        member == self.own || self.sessions.contains_key(&member) && self.statuses.has_vote(member)
    }

    // ---- changes ----

    /// Changes the members; the answer comes when that is in force here.
    pub fn change_members(&mut self, change: MembershipChange, reply: ChangeReply) {
        if let Some(objection) = self.objection_to(&change) {
            return reply(Err(objection));
        }
        self.members.pending = Some(Pending { change, reply, since: self.now, proposed_in: None });
        self.hand_in_change();
    }

    /// Why this replica would refuse the change now, if it would.
    pub fn objection_to(&self, change: &MembershipChange) -> Option<WriteError> {
        if let Some(refusal) = self.refusal() {
            return Some(refusal.into());
        }
        if self.members.pending.is_some() {
            return Some(WriteError::rejected(ChangeError::UnderWay));
        }
        // It would not see the change come into force.
        if self.handoffs.is_open() {
            return Some(WriteError::rejected(
                "this replica is being handed the state: use another one, or wait until it serves",
            ));
        }
        let error = change.stop_sign(self.configuration()).err()?;
        let is_behind = "the members have changed, and this replica has not got there yet: use another one";
        Some(WriteError::rejected(if self.members.have_changed() { is_behind.into() } else { error.to_string() }))
    }

    /// Whether somebody here waits for a change: it is handed in again and again.
    pub fn awaits_change(&self) -> bool {
        self.members.pending.is_some()
    }

    /// Hands the change to whoever leads.
    pub(super) fn hand_in_change(&mut self) {
        let leader = self.leader();
        let Some(pending) = &mut self.members.pending else { return };
        pending.proposed_in = pending.proposed_in.or(leader.map(|_| self.protocol.promise()));
        let change = pending.change.clone();
        match leader {
            // A removal that waits for the others to know of it.
            _ if change.is_in_force(self.configuration()) => {}
            Some(leader) if leader == self.own => {
                if let Err(error) = self.propose_change(&change) {
                    self.reject_change(error.to_string());
                }
            }
            Some(leader) => self.send(leader, Channel::Control, &PeerMessage::Change(change)),
            // With the next leader.
            None => {}
        }
    }

    /// The leader rejected the pending change. That is final only if no earlier leader was asked: a later one could
    /// still adopt what that leader had proposed.
    fn reject_change(&mut self, reason: String) {
        let promise = self.protocol.promise();
        let is_final = self.members.pending.as_ref().is_some_and(|pending| pending.proposed_in == Some(promise));
        self.end_change(Err(if is_final { WriteError::rejected(reason) } else { WriteError::Uncertain(reason) }));
    }

    pub(super) fn end_change(&mut self, result: Result<(), WriteError>) {
        if let Some(pending) = self.members.pending.take() {
            self.outputs.push(Output::AnswerChange(pending.reply, result));
        }
    }

    fn propose_change(&mut self, change: &MembershipChange) -> Result<(), ChangeError> {
        if !self.leads() {
            return Err(ChangeError::NotLeader);
        }
        let next = change.stop_sign(self.configuration())?;
        match self.protocol.stop_sign() {
            // Handed in again.
            Some(stop_sign) if stop_sign == next => return Ok(()),
            Some(_) => return Err(ChangeError::UnderWay),
            None => {}
        }
        let has_vote = |member| member == self.own || self.statuses.has_vote(member);
        change.check_reach(&next, has_vote)?;
        let is_whole = |member| match member == self.own {
            true => self.is_up_to_date() && self.has_saved_all(),
            // One that hangs, or has lost its power, has its session for seconds more.
            false => self.statuses.serves_now(member) && self.statuses.has_all(member, self.configuration().start()),
        };
        if let Err(error) = change.check_state(&next, is_whole) {
            return if self.members.puts_off(self.now) { Ok(()) } else { Err(error) };
        }
        self.members.put_off = None;
        tracing::info!(?change, configuration = next.configuration, "the members change");
        self.is_stirred = true;
        self.protocol.try_reconfigure(&next).map_err(|_| ChangeError::UnderWay)
    }

    /// A peer's client changes the members.
    pub(super) fn change_asked(&mut self, peer: ReplicaId, change: &MembershipChange) {
        let configuration = self.configuration().id();
        match self.propose_change(change) {
            // It is handed in again, to another one.
            Ok(()) | Err(ChangeError::NotLeader) => {}
            Err(error) => {
                let why = error.to_string();
                self.send(peer, Channel::Control, &PeerMessage::ChangeRefused { configuration, why });
            }
        }
    }

    /// The leader does not make the change. That it is in force already, there or here, is no answer.
    pub(super) fn change_refused(&mut self, configuration: u32, why: String) {
        let is_in_force = |pending: &Pending| pending.change.is_in_force(self.configuration());
        if configuration == self.configuration().id() && !self.members.pending.as_ref().is_some_and(is_in_force) {
            self.reject_change(why);
        }
    }

    // ---- going over ----

    /// The last entry of a configuration was executed.
    pub(super) fn stop_sign_passed(&mut self, at: Instance, stop_sign: &StopSign) -> Result<(), Fault> {
        if stop_sign.configuration > self.configuration().id() {
            let start = if self.options.order.rules.hold(Rule::ContinueInstances) { at } else { Instance::ZERO };
            let Some(next) = Configuration::after(stop_sign, start) else {
                return Err(Fault::Refused(format!("the members after instance {at} can't be")));
            };
            self.digests.note_end(self.protocol.configuration().clone(), at);
            self.go_over(next, None);
        }
        // A start may find several configurations in the log: only the last one can have a checkpoint.
        if self.configuration().start() == at {
            self.cut(at, Vec::new(), 0);
        }
        Ok(())
    }

    /// Takes part in a later configuration from now on: everything before it was executed, or a checkpoint of it
    /// installed, or this replica has no vote in any.
    pub(super) fn go_over(&mut self, next: Configuration, checkpoint: Option<CheckpointFacts>) {
        let incarnation = self.incarnation;
        let start = if self.protocol.is_silent() { Start::Lost { incarnation } } else { Start::Known { incarnation } };
        let leader = self.leader();
        let members: Vec<String> = next.members().iter().map(ToString::to_string).collect();
        tracing::info!(configuration = next.id(), members = members.join(", "), "the members have changed");
        for gone in self.protocol.configuration().members().iter().filter(|member| !next.has_member(**member)) {
            // Nothing that it says is heard from now on, and it may be added again.
            self.statuses.lost(*gone);
        }
        self.members.earlier_payloads.extend(self.protocol.take_payloads());
        let state = self.protocol.successor(next, checkpoint);
        self.protocol = Protocol::start(self.own, start, state, self.options.order);
        self.outputs.push(Output::MembersChanged(self.configuration().clone()));
        let own = self.configuration().id();
        self.members.ahead.retain(|_, configuration| *configuration > own);
        self.inbox.clear();
        // Ballots of different members can't be compared.
        self.proposed_in = Ballot::NONE;
        for (peer, session) in self.sessions.clone() {
            let (session, incarnation) = (session.number, session.incarnation);
            self.protocol.handle(Event::Connected { peer, session, incarnation });
        }
        if self.is_removed() {
            self.refuse_all();
        } else {
            for read in self.reads.unanswered().into_iter().chain(self.down) {
                self.protocol.handle(Event::ReadArrived { read });
            }
            if checkpoint.is_none() {
                self.campaign_first(leader);
            }
        }
        self.end_change_in_force();
        self.is_stirred = true;
    }

    /// Answers a change that is in force. A removal waits until those who stay can go on without the one that goes: whoever asked is
    /// going to stop it, and of those that still take part in what was before it may be needed for a majority.
    fn end_change_in_force(&mut self) {
        let Some(Pending { change, .. }) = &self.members.pending else { return };
        if !change.is_in_force(self.configuration()) {
            return;
        }
        match change {
            MembershipChange::Add { replica, address } => match self.configuration().address(*replica) {
                Some(other) if other != address => {
                    self.end_change(Err(WriteError::rejected(format!(
                        "replica {replica} was added meanwhile, with the address {other}"
                    ))));
                }
                _ => self.end_change(Ok(())),
            },
            MembershipChange::Remove { .. } if self.has_majority_gone_over() => self.end_change(Ok(())),
            MembershipChange::Remove { .. } => {}
        }
    }

    fn has_majority_gone_over(&self) -> bool {
        self.behind().count() + self.configuration().majority() <= self.configuration().members().len()
    }

    /// Members that are not known to have gone over to this configuration.
    fn behind(&self) -> impl Iterator<Item = ReplicaId> {
        let configuration = self.configuration();
        let is_behind =
            |member: &ReplicaId| *member != self.own && self.statuses.executed(*member) < configuration.start();
        let others = configuration.members().iter().copied().filter(is_behind);
        others.filter(|member| !self.members.know_of_removal.contains(member))
    }

    /// Whom this replica must hear of, though it is no member any more: somebody here waits until they have gone over, or
    /// they may need its checkpoint for that.
    pub fn awaited(&self) -> Vec<ReplicaId> {
        let may_help = self.members.pending.is_some() || self.executed() >= self.configuration().start();
        let is_needed = self.is_removed() && may_help && !self.has_majority_gone_over();
        if is_needed { self.behind().collect() } else { Vec::new() }
    }

    /// Who led goes on leading, or else the first member: an election would take some timeouts.
    fn campaign_first(&mut self, leader: Option<ReplicaId>) {
        let members = self.configuration().members();
        let first = leader.filter(|leader| members.contains(leader)).or(members.first().copied());
        if leader.is_some() && first == Some(self.own) {
            self.protocol.campaign();
        }
    }

    /// A peer takes part in this configuration.
    pub(super) fn heard_of(&mut self, peer: ReplicaId, configuration: u32) {
        if configuration > self.configuration().id() && !self.is_removed() {
            if self.members.ahead.is_empty() {
                self.members.progress = (self.executed(), self.now);
            }
            self.members.ahead.insert(peer, configuration);
        }
    }

    /// Another replica tells which members there are. Answers with whether to go over to them at once: this replica has no
    /// vote yet, so that it may. It must be durable that it is a member of them before it does.
    pub fn discovered(&mut self, peer: ReplicaId, configuration: &Configuration) -> bool {
        if self.is_removed() && configuration.id() >= self.configuration().id() {
            self.members.know_of_removal.insert(peer);
        }
        // Who finds no majority asks again.
        if configuration.id() <= self.configuration().id() || self.is_removed() || self.has_unread_log() {
            return false;
        }
        if !configuration.has_member(self.own) {
            if self.protocol.is_silent() {
                // With a new disk, and let in by one that does not know of its removal yet.
                if !std::mem::replace(&mut self.members.is_waiting, true) {
                    tracing::warn!(%peer, "this replica was removed: to add it again, restart it with an empty data directory and run skink replica add");
                }
                return false;
            }
            // Until a majority of them have gone over, the others may need its vote for that.
            self.members.know_of_removal.insert(peer);
            let is_next = configuration.id() == self.configuration().id() + 1;
            if !is_next || self.members.know_of_removal.len() >= configuration.majority() {
                tracing::error!(%peer, "this replica was removed from the cluster while it was away");
                self.go_over(configuration.clone(), None);
            }
            return false;
        }
        self.heard_of(peer, configuration.id());
        self.protocol.is_silent()
    }

    /// Goes over to members, without having a vote in anything.
    pub fn join(&mut self, configuration: Configuration) {
        if self.protocol.is_silent() && configuration.id() > self.configuration().id() {
            self.go_over(configuration, None);
        }
    }

    // ---- time ----

    pub(super) fn tick_members(&mut self) {
        self.end_change_in_force();
        if let Some(Pending { change, since, .. }) = &self.members.pending {
            let waited = self.now.saturating_sub(*since);
            let is_in_force = change.is_in_force(self.configuration());
            if waited >= self.options.ticks(self.options.request_timeout) {
                let ms = self.options.request_timeout.as_millis();
                let behind: Vec<String> = self.behind().map(|member| member.to_string()).collect();
                self.end_change(Err(WriteError::Uncertain(match is_in_force {
                    true => format!(
                        "replica {} is no member any more, but within {ms} ms too few of the others have said that they know; \
                         before you stop it, see SHOW REPLICAS at replica {}",
                        change.replica(),
                        behind.join(", ")
                    ),
                    false if self.members.have_changed() => format!(
                        "the members have changed, and this replica has not got there within {ms} ms: see SHOW REPLICAS at another one"
                    ),
                    false => format!("the change did not take effect here within {ms} ms (see SHOW REPLICAS)"),
                })));
            } else if waited.is_multiple_of(REPEAT) {
                self.hand_in_change();
            }
        }
        self.ask_for_state();
    }

    /// Asks for a checkpoint where the log alone leads nowhere.
    fn ask_for_state(&mut self) {
        let is_all_decided = || self.protocol.decided() == self.protocol.accepted();
        if self.handoffs.has_donor() && self.protocol.stop_sign().is_some() && is_all_decided() {
            // Nothing is executed before that is over, and then all up to the change.
            self.members.progress.1 = self.now;
            return;
        }
        let may_come = self.transfers.is_busy() || self.handoffs.is_asking_first();
        if self.is_removed() || self.protocol.is_silent() || may_come {
            return;
        }
        let start = self.configuration().start();
        let (at_least, peers): (Instance, Vec<ReplicaId>) = if self.lacks_start() {
            (start, self.sessions.keys().copied().collect())
        } else if self.members.have_changed() {
            if self.members.progress.0 != self.executed() {
                self.members.progress = (self.executed(), self.now);
            }
            if self.now.saturating_sub(self.members.progress.1) < PATIENCE {
                return;
            }
            let ahead = self.members.ahead.keys().filter(|peer| self.sessions.contains_key(*peer));
            (self.executed().next(), ahead.copied().collect())
        } else {
            return;
        };
        let is_due = self.now.saturating_sub(self.members.asked) >= ASK;
        if let Some(peer) = peers.get(self.members.tries % peers.len().max(1)).copied().filter(|_| is_due) {
            (self.members.asked, self.members.tries) = (self.now, self.members.tries + 1);
            self.send(peer, Channel::Control, &PeerMessage::Ask(Request::Checkpoint { at_least }));
        }
    }

    /// Whether the state up to the start of the configuration is missing: this replica was added.
    pub(super) fn lacks_start(&self) -> bool {
        self.executed() < self.configuration().start() && !self.execution.goes_on()
    }
}
