//! Fast-forward: a recovering replica advances its Paxos log to the donor's cut. It skips the missed headers, because
//! the hand-off delivers their effects.
//!
//! ```text
//! session opens, still hidden from Paxos: Ask --> the donor pins a cut at F, sends its consensus and execution state
//!   that is made durable, and the Paxos log continues after F as if a checkpoint at F had been installed (rule 3)
//!   the held sessions are passed to Paxos, which receives only the entries after F
//! ```
//!
//! The time to the first answer is therefore the same after a second of downtime as after a day, and the peers' logs
//! need not reach back. The local log up to F no longer counts, although the state at F has not arrived yet; until it
//! has, a restart resumes the hand-off from any donor. So that decided data survives the permanent loss of the donor, a
//! fast-forward is allowed only if a quorum of the other members has all of it.

use super::super::Node;
use super::super::start::OrderingMetadata;
use super::message::Handoff;
use super::{ActiveHandoff, Channel, Fallback, Receiving, Trigger};
use crate::deduplication::IdWindow;
use crate::encoding::extend;
use crate::paxos::{Delivered, DeliveredContent, Envelope, Event, ReplicaId, SessionNumber};
use crate::progress::Progress;
use serde::{Deserialize, Serialize};
use skink_engine::catalog::Catalog;
use skink_engine::error::Fault;
use skink_engine::manifest::ProxyPosition;
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// The catalog key under which the fast-forward is stored.
const FACT: &str = "jump";
const VERSION: u8 = 1;

/// The consensus and execution state at a cut.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FastForward {
    /// The last instance in the cut.
    pub instance: Instance,
    /// The time of that instance, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The deduplication window of batch ids.
    pub proxies: Vec<ProxyPosition>,
    /// The encoded consensus state ([`OrderingMetadata`]).
    pub ordering: Vec<u8>,
}

impl FastForward {
    /// Loads a data directory's last fast-forward, unless the checkpoint at `checkpoint` already covers it.
    ///
    /// # Errors
    /// Returns a description if the stored record cannot be decoded.
    pub fn load(catalog: &Catalog, checkpoint: Instance) -> Result<Option<FastForward>, String> {
        let Some(bytes) = catalog.get(FACT) else { return Ok(None) };
        let fast_forward = match bytes.split_first() {
            Some((&VERSION, body)) => postcard::from_bytes(body).map_err(|error| error.to_string()),
            Some((version, _)) => Err(format!("unsupported version {version}")),
            None => Err("the record is empty".into()),
        };
        let fast_forward: FastForward =
            fast_forward.map_err(|what| format!("cannot decode the hand-off jump record: {what}"))?;
        Ok(Some(fast_forward).filter(|fast_forward| fast_forward.instance > checkpoint))
    }

    /// Records this fast-forward durably.
    pub(crate) fn store(&self, catalog: &Catalog) -> Result<(), Fault> {
        catalog.put(FACT, &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        extend(vec![VERSION], self)
    }

    pub(in crate::node) fn progress(&self) -> Progress {
        Progress { instance: self.instance, time_ms: self.time_ms, ids: IdWindow::from_manifest(&self.proxies) }
    }

    /// Decodes the consensus state at the cut.
    ///
    /// # Errors
    /// Returns a description if it is missing or cannot be decoded.
    pub fn facts(&self) -> Result<OrderingMetadata, String> {
        OrderingMetadata::decode(&self.ordering)?.ok_or_else(|| "the consensus state is missing".into())
    }
}

/// A session that is still hidden from Paxos, and the messages received in it.
struct Held {
    session: SessionNumber,
    incarnation: u64,
    envelopes: Vec<Envelope>,
}

/// The sessions that are hidden from Paxos while a donor request is outstanding.
#[derive(Default)]
pub(super) struct HeldSessions(BTreeMap<ReplicaId, Held>);

impl HeldSessions {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Node {
    /// Handles a new session: passes it to Paxos, either at once or after a donor has answered.
    pub(in crate::node) fn meet(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64) {
        self.seek_donor_at(peer);
        self.request_secondary_donor(peer);
        if self.handoffs.is_asking_first() || self.has_unread_log() {
            self.handoffs.held.0.insert(peer, Held { session, incarnation, envelopes: Vec::new() });
        } else {
            self.protocol.handle(Event::Connected { peer, session, incarnation });
        }
    }

    /// Handles a Paxos message.
    pub(in crate::node) fn order_received(&mut self, peer: ReplicaId, envelope: Envelope) {
        match self.handoffs.held.0.get_mut(&peer) {
            Some(held) => held.envelopes.push(envelope),
            None => {
                let was_silent = self.protocol.is_silent();
                self.protocol.handle(Event::Received { peer, envelope });
                if was_silent && (self.wants_donor() || self.is_new() && self.can_fast_forward()) {
                    self.ask_donor_first(peer);
                }
            }
        }
    }

    /// Requests a donor for a replica with an empty disk that was just admitted. Its Paxos layer has exchanged nothing
    /// in its sessions, so they can still be held as at startup. Otherwise the leader would send all its headers, only
    /// for the fast-forward to discard them.
    fn ask_donor_first(&mut self, leader: ReplicaId) {
        for (peer, open) in self.sessions.clone() {
            let (session, incarnation) = (open.number, open.incarnation);
            self.protocol.handle(Event::Disconnected { peer, session });
            self.handoffs.held.0.insert(peer, Held { session, incarnation, envelopes: Vec::new() });
        }
        self.ask_donor(leader, Trigger::Start);
    }

    /// Handles the end of a session.
    pub(in crate::node) fn part(&mut self, peer: ReplicaId, session: SessionNumber) {
        if self.handoffs.held.0.get(&peer).is_some_and(|held| held.session == session) {
            self.handoffs.held.0.remove(&peer);
        }
        self.protocol.handle(Event::Disconnected { peer, session });
    }

    /// Passes the held sessions and their messages to Paxos.
    pub(in crate::node) fn meet_held(&mut self) {
        if self.has_unread_log() {
            return;
        }
        for (peer, held) in std::mem::take(&mut self.handoffs.held.0) {
            let Held { session, incarnation, envelopes } = held;
            self.protocol.handle(Event::Connected { peer, session, incarnation });
            for envelope in envelopes {
                self.protocol.handle(Event::Received { peer, envelope });
            }
        }
    }

    /// Returns the local consensus and execution state for `peer` to fast-forward to, or `None` if the peer must keep
    /// its log. A quorum that excludes the peer must have everything up to `log_end`; later entries were decided
    /// without the peer.
    pub(in crate::node) fn fast_forward_for(&self, peer: ReplicaId, log_end: Instance) -> Option<FastForward> {
        let configuration = self.configuration();
        let others = configuration.members().iter().filter(|member| **member != peer && **member != self.own);
        let own = usize::from(self.has_saved_all());
        // A replica stuck at the same position may be about to fast-forward too, whatever it last reported, and each
        // would rely on the other.
        let upto = if self.executed() > log_end { log_end.next() } else { log_end };
        let whole = own + others.filter(|member| self.statuses.has_all(**member, upto)).count();
        (whole >= configuration.majority()).then(|| FastForward {
            instance: self.execution.progress.instance,
            time_ms: self.execution.progress.time_ms,
            proxies: self.execution.progress.ids.to_manifest(),
            ordering: self.ordering_metadata().encode(),
        })
    }

    /// Performs the pending fast-forward, as soon as nothing prevents it.
    pub(in crate::node) fn fast_forward(&mut self) -> Result<(), Fault> {
        // Entries that survive the fast-forward need their payloads, which may precede the WAL's tail.
        if self
            .handoffs
            .fast_forward
            .as_ref()
            .is_some_and(|(_, fast_forward)| fast_forward.instance < self.protocol.accepted())
        {
            self.read_whole_log()?;
        }
        let is_in_the_way = self.log.has_work() || !self.may_leave_order() || self.checkpoints.is_in_flight();
        if is_in_the_way || self.handoffs.fast_forward.is_none() {
            return Ok(());
        }
        let Some((donor, fast_forward)) = self.handoffs.fast_forward.take() else { return Ok(()) };
        let (base, instance) = (self.executed(), fast_forward.instance);
        // The cut must include everything executed out of order, because the WAL has no record of that afterwards.
        let snapshot_index = self.handoffs.open().map_or(base, |open| open.snapshot_index);
        let is_late = instance > base && instance >= self.execution.last_out_of_order().max(snapshot_index);
        // The donor's quorum check covered only the log as of the request. Entries accepted since may be on too few
        // replicas.
        let is_late = is_late && self.protocol.accepted() <= self.handoffs.checked_log_end;
        let is_fit = |facts: &OrderingMetadata| is_late && facts.configuration.id() == self.configuration().id();
        let facts = match fast_forward.facts() {
            Ok(facts) if is_fit(&facts) => self.store_fast_forward(&fast_forward)?.map(|()| facts),
            Ok(_) => Err("it is stale or belongs to another configuration".into()),
            Err(what) => Err(what),
        };
        let facts = match facts {
            Ok(facts) => facts,
            Err(what) => {
                self.decline(donor, instance, &what);
                return Ok(());
            }
        };
        tracing::info!(%donor, %instance, %base, "hand-off started; skipping the missed log entries");
        self.leave_log_unread();
        self.protocol.handle(Event::CheckpointInstalled { checkpoint: facts.at(instance) });
        self.protocol.learn_incarnations(&facts.incarnations);
        self.execution.install(fast_forward.progress());
        self.handoffs.fast_forwarded = instance;
        self.handoffs.gaps = 0;
        self.on_state_received(&facts)?;
        let open = self.next_open(donor, base, instance);
        self.open_handoff(open);
        self.meet_held();
        self.propose_all();
        Ok(())
    }

    /// Notes whether the delivered entries include the barrier at which this replica rejoined with an empty disk.
    pub(in crate::node) fn look_for_own_barrier(&mut self, delivered: &[Delivered]) {
        if self.is_new() {
            let is_own = |content: &DeliveredContent| match content {
                DeliveredContent::Barrier(barrier) => self.is_own_barrier(*barrier),
                _ => false,
            };
            self.handoffs.has_own_barrier |= delivered.iter().any(|it| is_own(&it.content));
        }
    }

    /// Lets a new replica accept requests during a hand-off or replay, once its barrier is delivered. Requests then
    /// wait only for their own dependencies.
    pub(in crate::node) fn come_in(&mut self) -> Result<(), Fault> {
        let replays = || self.execution.goes_on() && self.is_behind() && !self.handoffs.is_asking();
        let may_come = self.is_new() && self.handoffs.has_own_barrier && (self.handoffs.is_open() || replays());
        if may_come { self.increment_incarnation() } else { Ok(()) }
    }

    /// Stores the fast-forward in the catalog. This precedes the corresponding WAL frame, and a restart that finds only
    /// the record treats the fast-forward as made. The inner error reports a full disk.
    fn store_fast_forward(&self, fast_forward: &FastForward) -> Result<Result<(), String>, Fault> {
        let catalog = Catalog::open(self.engine.environment(), &self.engine.directory().catalog())?;
        let stored = match self.has_unread_log() {
            true => self.count_with(&catalog, Some((FACT, &fast_forward.encode()))),
            false => fast_forward.store(&catalog),
        };
        match stored {
            Err(fault) if fault.is_transient() => Ok(Err(fault.to_string())),
            result => result.map(Ok),
        }
    }

    pub(super) fn decline(&mut self, donor: ReplicaId, instance: Instance, what: &str) {
        tracing::warn!(%donor, %instance, what, "declined the donor's cut");
        self.hand(donor, Channel::Control, Handoff::Done { instance });
        // An active hand-off cannot fall back to replay.
        if !self.handoffs.is_open() {
            self.continue_without_donor(Fallback::Health);
        }
    }

    /// Resumes the hand-off at startup, after a fast-forward whose state had not fully arrived.
    pub(in crate::node) fn resume_handoff(&mut self, base: Instance, snapshot_index: Instance) {
        tracing::info!(%base, floor = %snapshot_index, "hand-off is incomplete; it will resume when a donor connects");
        (self.handoffs.fast_forwarded, self.handoffs.handed_over) = (snapshot_index, snapshot_index);
        let open = ActiveHandoff::new(None, base, snapshot_index, self.engine.segment_count(), 0);
        self.handoffs.receiving = Receiving::ActiveHandoff(Box::new(open));
        self.engine.set_adopting(true);
        self.execution.set_snapshot_index(Some(snapshot_index));
    }
}

#[cfg(test)]
mod tests {
    use super::{Catalog, FACT, FastForward, Instance};
    use skink_engine::env::sim::environment;
    use skink_engine::manifest::ProxyPosition;
    use std::path::Path;

    #[test]
    fn fast_forward_applies_until_covered_by_checkpoint() {
        let (environment, ..) = environment(1, 1 << 20);
        let catalog = Catalog::open(&environment, Path::new("/catalog")).unwrap();
        let at = |instance| Instance::new(instance).unwrap();
        let load = |checkpoint| FastForward::load(&catalog, at(checkpoint));
        assert_eq!(load(0), Ok(None));
        let proxies = vec![ProxyPosition { proxy: 1, incarnation: 2, sequence: 3 }];
        let fast_forward = FastForward { instance: at(9), time_ms: 7, proxies, ordering: vec![1, 2] };
        fast_forward.store(&catalog).unwrap();
        assert_eq!(catalog.get(FACT).unwrap(), [1, 9, 7, 1, 1, 2, 3, 2, 1, 2], "format changes need a new version");
        assert_eq!(load(8), Ok(Some(fast_forward.clone())));
        assert_eq!(load(9), Ok(None));
        let progress = fast_forward.progress();
        assert_eq!((progress.instance, progress.time_ms), (at(9), 7));
        for bytes in [&[][..], &[2], &[1, 0]] {
            catalog.put(FACT, bytes).unwrap();
            assert!(load(0).is_err(), "{bytes:?}");
        }
    }
}
