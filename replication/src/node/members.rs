//! Membership changes: adds or removes one replica at a time, by means of a stop sign (rule 15).
//!
//! ```text
//! change -> leader: stop sign -> ... executed -> a Paxos instance for the next configuration, in the same WAL
//!                                            '-> a cut: replicas that missed the stop sign receive that checkpoint
//! ```
//!
//! A replica switches configuration when it has executed the stop sign or installed a checkpoint from after it. From
//! then on it takes no part in the old configuration, so it need not remember it. A replica that was partitioned
//! meanwhile learns that its peers are in a later configuration and requests a checkpoint. So does a newly added
//! replica, which has no earlier state, unless it can fast-forward to a donor's cut.

use super::message::PeerMessage;
use super::{Channel, Node, Output};
use crate::batch::WriteError;
use crate::header::BatchId;
use crate::paxos::{
    Ballot, ChangeError, CheckpointMetadata, Configuration, Event, MembershipChange, Protocol, ReplicaId, Request,
    Rule, Start, StopSign,
};
use rustc_hash::FxHashMap;
use skink_engine::error::Fault;
use skink_engine::position::{Instance, LogPosition};
use std::collections::{BTreeMap, BTreeSet};

/// Callback for the outcome of a membership change: success once it is in effect on this replica, or an error.
pub type ChangeReply = Box<dyn FnOnce(Result<(), WriteError>) + Send>;

/// Ticks after which a change that is not yet in effect is submitted again.
const REPEAT: u64 = 50;
/// Ticks without execution progress, after hearing of a later configuration, before a checkpoint is requested. Most
/// replicas get there from the log alone.
const TIMEOUT: u64 = 100;
/// Ticks between two checkpoint requests.
const ASK: u64 = 50;

/// Ticks for which a change is postponed rather than rejected while too few replicas are known to have the full state.
/// Status reports lag a little, and a hand-off becomes durable shortly after its receiver starts serving.
const SETTLING: u64 = 3 * REPEAT;

/// A change that a local client waits for.
struct Pending {
    change: MembershipChange,
    reply: ChangeReply,
    since: u64,
    /// The ballot in which it was first sent to a leader.
    proposed_in: Option<Ballot>,
}

/// The state of membership changes.
#[derive(Default)]
pub(super) struct Members {
    pending: Option<Pending>,
    /// The first and the last tick at which this leader postponed a change.
    deferred: Option<(u64, u64)>,
    /// Peers that are in a later configuration, with its id.
    ahead: BTreeMap<ReplicaId, u32>,
    /// Peers that have reported a configuration from after this replica's removal.
    know_of_removal: BTreeSet<ReplicaId>,
    /// The last executed instance, and the tick at which it was last seen to change.
    progress: (Instance, u64),
    asked: u64,
    tries: usize,
    /// Whether the warning that this replica must be added again has been logged.
    is_waiting: bool,
    /// WAL positions of payloads from earlier configurations, which peers may still request.
    earlier_payloads: FxHashMap<BatchId, LogPosition>,
}

impl Members {
    /// Returns whether a change that cannot be made now should be postponed until it is resubmitted.
    fn defers(&mut self, now: u64) -> bool {
        let first = self.deferred.filter(|(_, last)| now <= last + 2 * REPEAT).map_or(now, |(first, _)| first);
        self.deferred = (now < first + SETTLING).then_some((first, now));
        self.deferred.is_some()
    }

    /// Returns whether a peer is in a later configuration. It may have been added since, and be the only one with the
    /// state.
    pub(super) fn is_ahead(&self, peer: ReplicaId) -> bool {
        self.ahead.contains_key(&peer)
    }

    /// Returns whether any peer is in a later configuration. This replica cannot commit until it has switched too.
    pub(super) fn have_changed(&self) -> bool {
        !self.ahead.is_empty()
    }

    pub(super) fn forget_ahead(&mut self, peer: ReplicaId) {
        self.ahead.remove(&peer);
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
    /// Returns the configuration in effect on this replica.
    pub fn configuration(&self) -> &Configuration {
        self.protocol.configuration()
    }

    /// Returns whether this replica has been removed from the cluster.
    pub fn is_removed(&self) -> bool {
        !self.protocol.is_member()
    }

    /// Returns whether this replica should query its peers for the membership: it reaches no quorum or no leader, or it
    /// was removed and does not know which members are aware of that.
    pub fn is_looking(&self) -> bool {
        if self.is_removed() {
            return !self.awaited().is_empty();
        }
        !self.reaches_majority() || !self.reaches_leader()
    }

    /// Returns the members to query for the membership, which also informs them of it. A member without a session may
    /// know none of the remaining ones.
    pub fn members_to_query(&self) -> Vec<ReplicaId> {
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

    /// Returns whether a member is reachable and can vote. One that was removed or lost its disk does not count.
    fn reaches(&self, member: ReplicaId) -> bool {
        member == self.own || self.sessions.contains_key(&member) && self.statuses.has_vote(member)
    }

    // ---- changes ----

    /// Requests a membership change. `reply` is called once the change is in effect on this replica, or has failed.
    pub fn change_members(&mut self, change: MembershipChange, reply: ChangeReply) {
        if let Some(objection) = self.objection_to(&change) {
            return reply(Err(objection));
        }
        self.members.pending = Some(Pending { change, reply, since: self.now, proposed_in: None });
        self.submit_change();
    }

    /// Returns why this replica would reject the change now, if it would.
    pub fn objection_to(&self, change: &MembershipChange) -> Option<WriteError> {
        if let Some(refusal) = self.refusal() {
            return Some(refusal.into());
        }
        if self.members.pending.is_some() {
            return Some(WriteError::rejected(ChangeError::InProgress));
        }
        // During a hand-off this replica would not see the change take effect.
        if self.handoffs.is_open() {
            return Some(WriteError::rejected(
                "this replica is recovering by hand-off: use another replica, or wait until it is serving",
            ));
        }
        let error = change.stop_sign(self.configuration()).err()?;
        let is_behind = "the membership has changed and this replica has not caught up: use another replica";
        Some(WriteError::rejected(if self.members.have_changed() { is_behind.into() } else { error.to_string() }))
    }

    /// Returns whether a local client waits for a change, which is resubmitted periodically.
    pub fn awaits_change(&self) -> bool {
        self.members.pending.is_some()
    }

    /// Submits the pending change to the leader.
    pub(super) fn submit_change(&mut self) {
        let leader = self.leader();
        let Some(pending) = &mut self.members.pending else { return };
        pending.proposed_in = pending.proposed_in.or(leader.map(|_| self.protocol.promise()));
        let change = pending.change.clone();
        match leader {
            // A removal that is only waiting for the other members to apply it.
            _ if change.is_in_force(self.configuration()) => {}
            Some(leader) if leader == self.own => {
                if let Err(error) = self.propose_change(&change) {
                    self.reject_change(error.to_string());
                }
            }
            Some(leader) => self.send(leader, Channel::Control, &PeerMessage::Change(change)),
            // Submitted once there is a leader.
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
            // A resubmission.
            Some(stop_sign) if stop_sign == next => return Ok(()),
            Some(_) => return Err(ChangeError::InProgress),
            None => {}
        }
        let has_vote = |member| member == self.own || self.statuses.has_vote(member);
        change.check_reach(&next, has_vote)?;
        let is_whole = |member| match member == self.own {
            true => self.is_up_to_date() && self.has_saved_all(),
            // A replica that hangs or has lost power keeps its session for a few more seconds.
            false => self.statuses.serves_now(member) && self.statuses.has_all(member, self.configuration().start()),
        };
        if let Err(error) = change.check_state(&next, is_whole) {
            return if self.members.defers(self.now) { Ok(()) } else { Err(error) };
        }
        self.members.deferred = None;
        tracing::info!(%change, configuration = next.configuration, "proposing a membership change");
        self.needs_poll = true;
        self.protocol.try_reconfigure(&next).map_err(|_| ChangeError::InProgress)
    }

    /// Handles a membership change forwarded by a peer.
    pub(super) fn change_asked(&mut self, peer: ReplicaId, change: &MembershipChange) {
        let configuration = self.configuration().id();
        match self.propose_change(change) {
            // The peer resubmits the change to the new leader.
            Ok(()) | Err(ChangeError::NotLeader) => {}
            Err(error) => {
                let why = error.to_string();
                self.send(peer, Channel::Control, &PeerMessage::ChangeRefused { configuration, why });
            }
        }
    }

    /// Handles the leader's rejection of a change. Ignores it if the change is already in effect, there or here.
    pub(super) fn change_refused(&mut self, configuration: u32, why: String) {
        let is_in_force = |pending: &Pending| pending.change.is_in_force(self.configuration());
        if configuration == self.configuration().id() && !self.members.pending.as_ref().is_some_and(is_in_force) {
            self.reject_change(why);
        }
    }

    // ---- switching configuration ----

    /// Handles an executed stop sign, the last entry of a configuration.
    pub(super) fn stop_sign_passed(&mut self, at: Instance, stop_sign: &StopSign) -> Result<(), Fault> {
        if stop_sign.configuration > self.configuration().id() {
            let start = if self.options.order.rules.hold(Rule::ContinueInstances) { at } else { Instance::ZERO };
            let Some(next) = Configuration::after(stop_sign, start) else {
                return Err(Fault::Refused(format!("invalid membership in the stop sign at instance {at}")));
            };
            self.divergence.configuration_ends(&self.protocol, at);
            self.digests.note_end(self.protocol.configuration().clone(), at);
            self.switch_configuration(next, None);
        }
        // At startup the WAL may span several configurations. Only the last one can have a checkpoint.
        if self.configuration().start() == at {
            self.cut(at, Vec::new(), 0);
        }
        Ok(())
    }

    /// Switches to a later configuration. Either everything before it has been executed, or a checkpoint of it has been
    /// installed, or this replica is not a voter.
    pub(super) fn switch_configuration(&mut self, next: Configuration, checkpoint: Option<CheckpointMetadata>) {
        let incarnation = self.incarnation;
        let start = if self.protocol.is_silent() { Start::Lost { incarnation } } else { Start::Known { incarnation } };
        let leader = self.leader();
        let members: Vec<String> = next.members().iter().map(ToString::to_string).collect();
        tracing::info!(configuration = next.id(), members = members.join(", "), "membership changed");
        for gone in self.protocol.configuration().members().iter().filter(|member| !next.has_member(**member)) {
            // Its messages are ignored from now on, and it may be added again later.
            self.statuses.lost(*gone);
        }
        self.members.earlier_payloads.extend(self.protocol.take_payloads());
        let state = self.protocol.successor(next, checkpoint);
        self.protocol = Protocol::start(self.own, start, state, self.options.order);
        self.outputs.push(Output::MembersChanged(self.configuration().clone()));
        let own = self.configuration().id();
        self.members.ahead.retain(|_, configuration| *configuration > own);
        self.proposal_queue.clear();
        // Ballots of different configurations cannot be compared.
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
        self.needs_poll = true;
    }

    /// Answers the pending change if it is in effect. A removal waits until the remaining members can continue without
    /// the removed one: the operator will stop it next, and members still in the old configuration may need it for a
    /// quorum.
    fn end_change_in_force(&mut self) {
        let Some(Pending { change, .. }) = &self.members.pending else { return };
        if !change.is_in_force(self.configuration()) {
            return;
        }
        match change {
            MembershipChange::Add { replica, address } => match self.configuration().address(*replica) {
                Some(other) if other != address => {
                    self.end_change(Err(WriteError::rejected(format!(
                        "replica {replica} has already been added with address {other}"
                    ))));
                }
                _ => self.end_change(Ok(())),
            },
            MembershipChange::Remove { .. } if self.has_majority_switched() => self.end_change(Ok(())),
            MembershipChange::Remove { .. } => {}
        }
    }

    fn has_majority_switched(&self) -> bool {
        self.behind().count() + self.configuration().majority() <= self.configuration().members().len()
    }

    /// Returns the members that are not known to have switched to this configuration.
    fn behind(&self) -> impl Iterator<Item = ReplicaId> {
        let configuration = self.configuration();
        let is_behind =
            |member: &ReplicaId| *member != self.own && self.statuses.executed(*member) < configuration.start();
        let others = configuration.members().iter().copied().filter(is_behind);
        others.filter(|member| !self.members.know_of_removal.contains(member))
    }

    /// Returns the members that this removed replica must still hear from, because a local client waits for them to
    /// switch configuration or they may need its checkpoint to do so.
    pub fn awaited(&self) -> Vec<ReplicaId> {
        let may_help = self.members.pending.is_some() || self.executed() >= self.configuration().start();
        let is_needed = self.is_removed() && may_help && !self.has_majority_switched();
        if is_needed { self.behind().collect() } else { Vec::new() }
    }

    /// Lets the previous leader, or else the first member, campaign at once. A normal election would take several
    /// timeouts.
    fn campaign_first(&mut self, leader: Option<ReplicaId>) {
        let members = self.configuration().members();
        let first = leader.filter(|leader| members.contains(leader)).or(members.first().copied());
        if leader.is_some() && first == Some(self.own) {
            self.protocol.campaign();
        }
    }

    /// Records that a peer is in the given configuration.
    pub(super) fn heard_of(&mut self, peer: ReplicaId, configuration: u32) {
        if configuration > self.configuration().id() && !self.is_removed() && self.divergence.suspended(peer).is_none()
        {
            if self.members.ahead.is_empty() {
                self.members.progress = (self.executed(), self.now);
            }
            self.members.ahead.insert(peer, configuration);
        }
    }

    /// Handles a configuration reported by a peer. Returns whether to switch to it at once, which is allowed only while
    /// this replica is not a voter. The caller must first record the new membership durably.
    pub fn discovered(&mut self, peer: ReplicaId, configuration: &Configuration) -> bool {
        if self.is_removed() && configuration.id() >= self.configuration().id() {
            self.members.know_of_removal.insert(peer);
        }
        // If the report is ignored for now, a replica without a quorum asks again.
        if configuration.id() <= self.configuration().id() || self.is_removed() || self.has_unread_log() {
            return false;
        }
        if !configuration.has_member(self.own) {
            if self.protocol.is_silent() {
                // This replica has a new disk, and was admitted by a peer that did not know of its removal yet.
                if !std::mem::replace(&mut self.members.is_waiting, true) {
                    tracing::warn!(%peer, "this replica was removed: to add it again, restart it with an empty data directory and run skink replica add");
                }
                return false;
            }
            // Until a quorum of the new configuration has switched, the members may need this replica's vote to do so.
            self.members.know_of_removal.insert(peer);
            let is_next = configuration.id() == self.configuration().id() + 1;
            if !is_next || self.members.know_of_removal.len() >= configuration.majority() {
                tracing::error!(%peer, "this replica was removed from the cluster while it was offline");
                self.switch_configuration(configuration.clone(), None);
            }
            return false;
        }
        self.heard_of(peer, configuration.id());
        self.protocol.is_silent()
    }

    /// Switches to a later configuration, if this replica is not a voter yet.
    pub fn join(&mut self, configuration: Configuration) {
        if self.protocol.is_silent() && configuration.id() > self.configuration().id() {
            self.switch_configuration(configuration, None);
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
                        "replica {} has been removed, but too few of the other replicas confirmed that within {ms} ms; \
                         before you stop it, check SHOW REPLICAS on replica {}",
                        change.replica(),
                        behind.join(", ")
                    ),
                    false if self.members.have_changed() => format!(
                        "the membership has changed and this replica has not caught up within {ms} ms: check SHOW \
                         REPLICAS on another replica"
                    ),
                    false => format!("the change did not take effect here within {ms} ms (see SHOW REPLICAS)"),
                })));
            } else if waited.is_multiple_of(REPEAT) {
                self.submit_change();
            }
        }
        self.ask_for_state();
    }

    /// Requests a checkpoint if the log alone cannot bring this replica into the current configuration.
    fn ask_for_state(&mut self) {
        let is_all_decided = || self.protocol.decided() == self.protocol.accepted();
        if self.handoffs.has_donor() && self.protocol.stop_sign().is_some() && is_all_decided() {
            // Nothing is executed until the hand-off completes; execution then reaches the stop sign by itself.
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
            if self.now.saturating_sub(self.members.progress.1) < TIMEOUT {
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

    /// Returns whether the state up to the start of the configuration is missing, as on a newly added replica.
    pub(super) fn lacks_start(&self) -> bool {
        self.executed() < self.configuration().start() && !self.execution.goes_on()
    }
}
