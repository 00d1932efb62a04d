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

use crate::batch::WriteError;
use crate::core::Core;
use crate::core::checkpoint::Checkpoints;
use crate::core::context::Context;
use crate::core::context::output::{ChangeReply, Output};
use crate::core::ordering::Ordering;
use crate::core::peers::message::PeerMessage;
use crate::paxos::{Ballot, ChangeError, Configuration, MembershipChange, ReplicaId, Request};
use crate::recovery::Recovery;
use skink_engine::position::Instance;
use std::collections::BTreeSet;

/// Ticks after which a change that is not yet in effect is submitted again.
const RESUBMIT_TICKS: u64 = 50;
/// Ticks without execution progress, after hearing of a later configuration, before a checkpoint is requested. Most
/// replicas get there from the log alone.
const MISSED_CHANGE_TICKS: u64 = 100;
/// Ticks between two checkpoint requests.
const REQUEST_TICKS: u64 = 50;
/// Ticks for which a change is postponed rather than rejected while too few replicas are known to have the full state.
/// Status reports lag a little, and a hand-off becomes durable shortly after its receiver starts serving.
const POSTPONE_TICKS: u64 = 3 * RESUBMIT_TICKS;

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
pub(crate) struct Members {
    pending: Option<Pending>,
    /// The first and the last tick at which this leader postponed a change.
    deferred: Option<(u64, u64)>,
    /// Peers that have reported a configuration from after this replica's removal.
    know_of_removal: BTreeSet<ReplicaId>,
    /// The last executed instance, and the tick at which it was last seen to change.
    progress: (Instance, u64),
    /// The tick of the last checkpoint request, and the number of requests.
    asked: u64,
    tries: usize,
    /// Whether the warning that this replica must be added again has been logged.
    is_waiting: bool,
}

/// What to do about a configuration that a peer has reported.
pub(crate) enum Discovery {
    Nothing,
    /// This replica is not a voter yet, so it may switch at once.
    Join,
    /// This replica was removed while it was offline, and the members no longer need its vote.
    Leave,
}
impl Members {
    // ---- changes ----

    /// Requests a membership change. `reply` is called once the change is in effect on this replica, or has failed.
    pub(crate) fn request(
        &mut self,
        core: &mut Core,
        recovery: &Recovery,
        checkpoints: &Checkpoints,
        change: MembershipChange,
        reply: ChangeReply,
    ) {
        if let Some(objection) = self.objection_to(core, recovery, &change) {
            return reply(Err(objection));
        }
        self.pending = Some(Pending { change, reply, since: core.cx.now, proposed_in: None });
        self.submit(core, recovery, checkpoints);
    }

    /// Returns why this replica would reject the change now, if it would.
    pub(crate) fn objection_to(
        &self,
        core: &Core,
        recovery: &Recovery,
        change: &MembershipChange,
    ) -> Option<WriteError> {
        if let Some(refusal) = core.refusal() {
            return Some(refusal.into());
        }
        if self.pending.is_some() {
            return Some(WriteError::rejected(ChangeError::InProgress));
        }
        // During a hand-off this replica would not see the change take effect.
        if recovery.phase().is_handoff() {
            return Some(WriteError::rejected(
                "this replica is recovering by hand-off: use another replica, or wait until it is serving",
            ));
        }
        let error = change.stop_sign(core.configuration()).err()?;
        let is_behind = "the membership has changed and this replica has not caught up: use another replica";
        Some(WriteError::rejected(if core.cx.peers.is_any_ahead() { is_behind.into() } else { error.to_string() }))
    }

    /// Returns whether a local client waits for a change, which is resubmitted periodically.
    pub(crate) fn awaits_change(&self) -> bool {
        self.pending.is_some()
    }

    /// Submits the pending change to the leader.
    pub(crate) fn submit(&mut self, core: &mut Core, recovery: &Recovery, checkpoints: &Checkpoints) {
        let (Some(pending), leader) = (&mut self.pending, core.ordering.leader()) else { return };
        pending.proposed_in = pending.proposed_in.or(leader.map(|_| core.paxos().promise()));
        let change = pending.change.clone();
        match leader {
            // A removal that is only waiting for the other members to apply it.
            _ if change.is_in_force(core.configuration()) => {}
            Some(leader) if leader == core.cx.id => {
                let has_own_state = has_saved_state(core, recovery, checkpoints);
                if let Err(error) = self.propose(&mut core.cx, &mut core.ordering, has_own_state, &change) {
                    self.reject(&mut core.cx, &core.ordering, error.to_string());
                }
            }
            Some(leader) => core.cx.send(leader, PeerMessage::Change(change)),
            // Submitted once there is a leader.
            None => {}
        }
    }

    /// The leader rejected the pending change. That is final only if no earlier leader was asked: a later one could
    /// still adopt what that leader had proposed.
    fn reject(&mut self, cx: &mut Context, ordering: &Ordering, reason: String) {
        let is_final =
            self.pending.as_ref().is_some_and(|pending| pending.proposed_in == Some(ordering.paxos.promise()));
        self.answer(cx, Err(if is_final { WriteError::rejected(reason) } else { WriteError::Uncertain(reason) }));
    }

    /// Answers the pending change, if there is one.
    pub(crate) fn answer(&mut self, cx: &mut Context, result: Result<(), WriteError>) {
        if let Some(pending) = self.pending.take() {
            cx.emit(Output::AnswerChange(pending.reply, result));
        }
    }

    /// On the leader, proposes a change. `has_own_state` is the result of [`has_saved_state`].
    fn propose(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        has_own_state: bool,
        change: &MembershipChange,
    ) -> Result<(), ChangeError> {
        if !ordering.leads() {
            return Err(ChangeError::NotLeader);
        }
        let next = change.stop_sign(ordering.configuration())?;
        match ordering.paxos.stop_sign() {
            // A resubmission.
            Some(stop_sign) if stop_sign == next => return Ok(()),
            Some(_) => return Err(ChangeError::InProgress),
            None => {}
        }
        let statuses = &cx.peers.statuses;
        change.check_reach(&next, |member| member == cx.id || statuses.has_vote(member))?;
        let has_state = |member| match member == cx.id {
            true => has_own_state,
            // A replica that hangs or has lost power keeps its session for a few more seconds.
            false => statuses.serves_now(member) && statuses.has_all(member, ordering.configuration().start()),
        };
        if let Err(error) = change.check_state(&next, has_state) {
            return if self.defers(cx.now) { Ok(()) } else { Err(error) };
        }
        self.deferred = None;
        tracing::info!(%change, configuration = next.configuration, "proposing a membership change");
        cx.wake();
        ordering.paxos.try_reconfigure(&next).map_err(|_| ChangeError::InProgress)
    }

    /// Returns whether a change that cannot be made now should be postponed until it is resubmitted.
    fn defers(&mut self, now: u64) -> bool {
        let first = self.deferred.filter(|(_, last)| now <= last + 2 * RESUBMIT_TICKS).map_or(now, |(first, _)| first);
        self.deferred = (now < first + POSTPONE_TICKS).then_some((first, now));
        self.deferred.is_some()
    }

    /// Handles a membership change forwarded by a peer. `has_own_state` is the result of [`has_saved_state`].
    pub(crate) fn on_forwarded(
        &mut self,
        cx: &mut Context,
        ordering: &mut Ordering,
        has_own_state: bool,
        peer: ReplicaId,
        change: &MembershipChange,
    ) {
        let configuration = ordering.configuration().id();
        match self.propose(cx, ordering, has_own_state, change) {
            // The peer resubmits the change to the new leader.
            Ok(()) | Err(ChangeError::NotLeader) => {}
            Err(error) => cx.send(peer, PeerMessage::ChangeRefused { configuration, why: error.to_string() }),
        }
    }

    /// Handles the leader's rejection of a change. Ignores it if the change is already in effect, there or here.
    pub(crate) fn on_refused(&mut self, cx: &mut Context, ordering: &Ordering, configuration: u32, why: String) {
        let is_in_force = |pending: &Pending| pending.change.is_in_force(ordering.configuration());
        if configuration == ordering.configuration().id() && !self.pending.as_ref().is_some_and(is_in_force) {
            self.reject(cx, ordering, why);
        }
    }

    /// Answers the pending change if it is in effect. A removal waits until the remaining members can continue without
    /// the removed one: the operator will stop it next, and members still in the old configuration may need it for a
    /// quorum.
    pub(crate) fn answer_if_in_force(&mut self, cx: &mut Context, configuration: &Configuration) {
        let Some(pending) = self.pending.as_ref().filter(|it| it.change.is_in_force(configuration)) else {
            return;
        };
        let result = match &pending.change {
            MembershipChange::Add { replica, address } => match configuration.address(*replica) {
                Some(other) if other != address => {
                    Err(WriteError::rejected(format!("replica {replica} has already been added with address {other}")))
                }
                _ => Ok(()),
            },
            MembershipChange::Remove { .. } if self.has_majority_switched(cx, configuration) => Ok(()),
            MembershipChange::Remove { .. } => return,
        };
        self.answer(cx, result);
    }

    // ---- what the other members know ----

    fn has_majority_switched(&self, cx: &Context, configuration: &Configuration) -> bool {
        self.behind(cx, configuration).count() + configuration.majority() <= configuration.members().len()
    }

    /// Returns the members that are not known to have switched to this configuration.
    fn behind(&self, cx: &Context, configuration: &Configuration) -> impl Iterator<Item = ReplicaId> {
        let is_behind =
            |member: &ReplicaId| *member != cx.id && cx.peers.statuses.executed(*member) < configuration.start();
        configuration
            .members()
            .iter()
            .copied()
            .filter(is_behind)
            .filter(|member| !self.know_of_removal.contains(member))
    }

    /// Returns the members that this removed replica must still hear from, because a local client waits for them to
    /// switch configuration or they may need its checkpoint to do so.
    pub(crate) fn awaited(&self, core: &Core) -> Vec<ReplicaId> {
        let may_help = self.pending.is_some() || core.executed() >= core.configuration().start();
        let is_needed =
            core.ordering.is_removed() && may_help && !self.has_majority_switched(&core.cx, core.configuration());
        if is_needed { self.behind(&core.cx, core.configuration()).collect() } else { Vec::new() }
    }

    /// Returns whether this replica should query its peers for the membership: it reaches no quorum or no leader, or it
    /// was removed and does not know which members are aware of that.
    pub(crate) fn needs_discovery(&self, core: &Core) -> bool {
        match core.ordering.is_removed() {
            true => !self.awaited(core).is_empty(),
            false => !core.ordering.can_commit(&core.cx.peers),
        }
    }

    /// Returns the members to query for the membership, which also informs them of it. A member without a session may
    /// know none of the remaining ones.
    pub(crate) fn members_to_query(&self, core: &Core) -> Vec<ReplicaId> {
        let asks_all = self.needs_discovery(core);
        let has_news = core.configuration().id() > 1 && !core.ordering.is_removed();
        let is_asked = |member: &ReplicaId| asks_all || has_news && core.cx.peers.session(*member).is_none();
        core.configuration().members().iter().copied().filter(|member| *member != core.cx.id).filter(is_asked).collect()
    }

    /// Records that a peer is in the given configuration.
    pub(crate) fn heard_of(
        &mut self,
        cx: &mut Context,
        ordering: &Ordering,
        executed: Instance,
        peer: ReplicaId,
        configuration: u32,
    ) {
        if configuration > ordering.configuration().id()
            && !ordering.is_removed()
            && ordering.divergence.suspended(peer).is_none()
        {
            if !cx.peers.is_any_ahead() {
                self.progress = (executed, cx.now);
            }
            cx.peers.note_ahead(peer, configuration);
        }
    }

    /// Handles a configuration reported by a peer.
    pub(crate) fn discovered(
        &mut self,
        cx: &mut Context,
        ordering: &Ordering,
        executed: Instance,
        peer: ReplicaId,
        configuration: &Configuration,
    ) -> Discovery {
        let (own, is_removed) = (ordering.configuration().id(), ordering.is_removed());
        if is_removed && configuration.id() >= own {
            self.know_of_removal.insert(peer);
        }
        // If the report is ignored for now, a replica without a quorum asks again.
        if configuration.id() <= own || is_removed || ordering.has_unread_wal() {
            return Discovery::Nothing;
        }
        if configuration.has_member(cx.id) {
            self.heard_of(cx, ordering, executed, peer, configuration.id());
            return if ordering.paxos.is_silent() { Discovery::Join } else { Discovery::Nothing };
        }
        if ordering.paxos.is_silent() {
            // This replica has a new disk, and was admitted by a peer that did not know of its removal yet.
            if !std::mem::replace(&mut self.is_waiting, true) {
                tracing::warn!(
                    %peer,
                    "this replica was removed: to add it again, restart it with an empty data directory and run skink \
                     replica add"
                );
            }
            return Discovery::Nothing;
        }
        // Until a quorum of the new configuration has switched, the members may need this replica's vote to do so.
        self.know_of_removal.insert(peer);
        if configuration.id() == own + 1 && self.know_of_removal.len() < configuration.majority() {
            return Discovery::Nothing;
        }
        tracing::error!(%peer, "this replica was removed from the cluster while it was offline");
        Discovery::Leave
    }

    // ---- time ----

    pub(crate) fn tick(&mut self, core: &mut Core, recovery: &Recovery, checkpoints: &Checkpoints) {
        self.answer_if_in_force(&mut core.cx, core.ordering.configuration());
        if let Some(Pending { change, since, .. }) = &self.pending {
            let waited = core.cx.now.saturating_sub(*since);
            if core.cx.now >= core.cx.request_clock.restarted(*since) + core.cx.options.request_ticks() {
                let cause = self.timeout_cause(&core.cx, core.configuration(), change);
                self.answer(&mut core.cx, Err(WriteError::Uncertain(cause)));
            } else if waited.is_multiple_of(RESUBMIT_TICKS) {
                self.submit(core, recovery, checkpoints);
            }
        }
        if let Some((peer, at_least)) = self.next_checkpoint_request(core, recovery) {
            core.cx.send(peer, Request::Checkpoint { at_least });
        }
    }

    fn timeout_cause(&self, cx: &Context, configuration: &Configuration, change: &MembershipChange) -> String {
        let ms = cx.options.request_timeout.as_millis();
        if change.is_in_force(configuration) {
            let behind: Vec<String> = self.behind(cx, configuration).map(|member| member.to_string()).collect();
            format!(
                "replica {} has been removed, but too few of the other replicas confirmed that within {ms} ms; before \
                 you stop it, check SHOW REPLICAS on replica {}",
                change.replica(),
                behind.join(", ")
            )
        } else if cx.peers.is_any_ahead() {
            format!(
                "the membership has changed and this replica has not caught up within {ms} ms: check SHOW REPLICAS on \
                 another replica"
            )
        } else {
            format!("the change did not take effect here within {ms} ms (see SHOW REPLICAS)")
        }
    }

    /// Returns the peer to ask for a checkpoint now, and the instance that it must reach, if the log alone cannot bring
    /// this replica into the current configuration.
    fn next_checkpoint_request(&mut self, core: &Core, recovery: &Recovery) -> Option<(ReplicaId, Instance)> {
        let (paxos, peers, now) = (core.paxos(), &core.cx.peers, core.cx.now);
        let has_donor = recovery.phase().handoff().is_some_and(|handoff| handoff.donor().is_some());
        if has_donor && paxos.stop_sign().is_some() && paxos.decided() == paxos.accepted() {
            // Nothing is executed until the hand-off completes; execution then reaches the stop sign by itself.
            self.progress.1 = now;
            return None;
        }
        if core.ordering.is_removed()
            || paxos.is_silent()
            || recovery.download.is_busy()
            || recovery.phase().holds_sessions()
        {
            return None;
        }
        let (at_least, candidates): (Instance, Vec<ReplicaId>) = if core.lacks_initial_state() {
            (core.configuration().start(), peers.connected().collect())
        } else if peers.is_any_ahead() {
            if self.progress.0 != core.executed() {
                self.progress = (core.executed(), now);
            }
            if now.saturating_sub(self.progress.1) < MISSED_CHANGE_TICKS {
                return None;
            }
            (core.executed().next(), peers.connected().filter(|peer| peers.is_ahead(*peer)).collect())
        } else {
            return None;
        };
        if now.saturating_sub(self.asked) < REQUEST_TICKS {
            return None;
        }
        let peer = *candidates.get(self.tries % candidates.len().max(1))?;
        (self.asked, self.tries) = (now, self.tries + 1);
        Some((peer, at_least))
    }
}

/// Returns whether this replica counts among the members that have the full state: it is up to date, and would still
/// have that state after a restart.
pub(crate) fn has_saved_state(core: &Core, recovery: &Recovery, checkpoints: &Checkpoints) -> bool {
    recovery.is_up_to_date(core) && checkpoints.has_saved_all(&core.cx)
}
