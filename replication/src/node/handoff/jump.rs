//! The jump: a replica that comes back leaves out the headers of what it missed, as what they are for is handed over.
//!
//! ```text
//! session opens, not shown to the order yet: asks --> donor pins a cut at F, says what the order and execution were there
//!   that is made durable, the order goes on behind F as if a checkpoint at F was installed (rule 3)
//!   the sessions that were held back are shown to the order: it gets what is behind F, and nothing before
//! ```
//!
//! So the first answer takes as long after a second of absence as after a day, and the others' logs need not reach back.
//! The replica's own log no longer counts up to F, though its state isn't there yet: until it is, a start goes on with a
//! hand-off, from whoever can give. So that what was decided is still whole somewhere if the donor is lost for good, there
//! is a jump only where a majority of the members has all of it without this replica.

use super::super::Node;
use super::super::start::OrderingFacts;
use super::message::Handoff;
use super::{Channel, Fallback, Open, Receiving, Why};
use crate::encoding::extend;
use crate::identity::IdWindow;
use crate::paxos::{Delivered, DeliveredContent, Envelope, Event, ReplicaId, SessionNumber};
use crate::progress::Progress;
use serde::{Deserialize, Serialize};
use skink_engine::catalog::Catalog;
use skink_engine::error::Fault;
use skink_engine::manifest::ProxyPosition;
use skink_engine::position::Instance;
use std::collections::BTreeMap;

/// Its name in the catalog.
const FACT: &str = "jump";
const VERSION: u8 = 1;

/// Where the order and execution were at a cut.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jump {
    /// The last instance that is in the cut.
    pub instance: Instance,
    /// Its time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The window of ids.
    pub proxies: Vec<ProxyPosition>,
    /// What the order keeps with checkpoints ([`OrderingFacts`]).
    pub ordering: Vec<u8>,
}

impl Jump {
    /// The one that was made last in a data directory, if its state is not in the checkpoint that is there.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn load(catalog: &Catalog, checkpoint: Instance) -> Result<Option<Jump>, String> {
        let Some(bytes) = catalog.get(FACT) else { return Ok(None) };
        let jump = match bytes.split_first() {
            Some((&VERSION, body)) => postcard::from_bytes(body).map_err(|error| error.to_string()),
            Some((version, _)) => Err(format!("its version is {version}")),
            None => Err("it is empty".into()),
        };
        let jump: Jump = jump.map_err(|what| format!("where the log goes on can't be decoded: {what}"))?;
        Ok(Some(jump).filter(|jump| jump.instance > checkpoint))
    }

    /// Says durably that this jump is made.
    pub(crate) fn store(&self, catalog: &Catalog) -> Result<(), Fault> {
        catalog.put(FACT, &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        extend(vec![VERSION], self)
    }

    pub(in crate::node) fn progress(&self) -> Progress {
        Progress { instance: self.instance, time_ms: self.time_ms, ids: IdWindow::from_manifest(&self.proxies) }
    }

    /// What the order keeps with it.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn facts(&self) -> Result<OrderingFacts, String> {
        OrderingFacts::decode(&self.ordering)?.ok_or_else(|| "it has nothing of the order".into())
    }
}

/// A session that the order has not been shown yet, and what came in it.
struct Held {
    session: SessionNumber,
    incarnation: u64,
    envelopes: Vec<Envelope>,
}

/// Sessions that are held back while a donor is asked for.
#[derive(Default)]
pub(super) struct HeldSessions(BTreeMap<ReplicaId, Held>);

impl HeldSessions {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl Node {
    /// A session is open: the order is shown it, at once or when a donor has answered.
    pub(in crate::node) fn meet(&mut self, peer: ReplicaId, session: SessionNumber, incarnation: u64) {
        self.look_for_donor_at(peer);
        self.ask_help_of(peer);
        if self.handoffs.is_asking_first() || self.has_unread_log() {
            self.handoffs.held.0.insert(peer, Held { session, incarnation, envelopes: Vec::new() });
        } else {
            self.protocol.handle(Event::Connected { peer, session, incarnation });
        }
    }

    /// A message of the order came.
    pub(in crate::node) fn order_received(&mut self, peer: ReplicaId, envelope: Envelope) {
        match self.handoffs.held.0.get_mut(&peer) {
            Some(held) => held.envelopes.push(envelope),
            None => {
                let was_silent = self.protocol.is_silent();
                self.protocol.handle(Event::Received { peer, envelope });
                if was_silent && (self.wants_donor() || self.is_new() && self.can_jump()) {
                    self.ask_donor_first(peer);
                }
            }
        }
    }

    /// A replica with an empty disk was just let in. Its order has neither said nor heard anything in its sessions, so they can still be
    /// held back as at a start: else the leader would send all headers that it has, for a jump to throw them away.
    fn ask_donor_first(&mut self, leader: ReplicaId) {
        for (peer, open) in self.sessions.clone() {
            let (session, incarnation) = (open.number, open.incarnation);
            self.protocol.handle(Event::Disconnected { peer, session });
            self.handoffs.held.0.insert(peer, Held { session, incarnation, envelopes: Vec::new() });
        }
        self.ask_donor(leader, Why::Start);
    }

    /// A session is over.
    pub(in crate::node) fn part(&mut self, peer: ReplicaId, session: SessionNumber) {
        if self.handoffs.held.0.get(&peer).is_some_and(|held| held.session == session) {
            self.handoffs.held.0.remove(&peer);
        }
        self.protocol.handle(Event::Disconnected { peer, session });
    }

    /// The order is shown what was held back.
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

    /// Where the order and execution are here, for a replica that jumps there; `None` where that one had better keep its log:
    /// what it has up to `log_end` must be whole at a majority without it. What is behind that was decided without it.
    pub(in crate::node) fn jump_for(&self, peer: ReplicaId, log_end: Instance) -> Option<Jump> {
        let configuration = self.configuration();
        let others = configuration.members().iter().filter(|member| **member != peer && **member != self.own);
        let own = usize::from(self.has_saved_all());
        // One that was left behind at the same place may be about to jump, too, whatever it said last: each would count on the other.
        let upto = if self.executed() > log_end { log_end.next() } else { log_end };
        let whole = own + others.filter(|member| self.statuses.has_all(**member, upto)).count();
        (whole >= configuration.majority()).then(|| Jump {
            instance: self.execution.progress.instance,
            time_ms: self.execution.progress.time_ms,
            proxies: self.execution.progress.ids.to_manifest(),
            ordering: self.ordering_facts().encode(),
        })
    }

    /// Jumps to the cut that a donor holds, as soon as nothing is in the way.
    pub(in crate::node) fn jump(&mut self) -> Result<(), Fault> {
        // Entries that stay need their payloads, which may be before the tail.
        if self.handoffs.jump.as_ref().is_some_and(|(_, jump)| jump.instance < self.protocol.accepted()) {
            self.read_whole_log()?;
        }
        let is_in_the_way = self.log.has_work() || !self.may_leave_order() || self.checkpoints.is_under_way();
        if is_in_the_way || self.handoffs.jump.is_none() {
            return Ok(());
        }
        let Some((donor, jump)) = self.handoffs.jump.take() else { return Ok(()) };
        let (base, instance) = (self.executed(), jump.instance);
        // What was executed ahead of order must be in it, as the log does not say so afterwards.
        let floor = self.handoffs.open().map_or(base, |open| open.floor);
        let is_late = instance > base && instance >= self.execution.last_early().max(floor);
        // What was accepted since the donor was asked may be at too few others: it looked at what was there then.
        let is_late = is_late && self.protocol.accepted() <= self.handoffs.checked_log_end;
        let is_fit = |facts: &OrderingFacts| is_late && facts.configuration.id() == self.configuration().id();
        let facts = match jump.facts() {
            Ok(facts) if is_fit(&facts) => self.store_jump(&jump)?.map(|()| facts),
            Ok(_) => Err("it is of other members, or old".into()),
            Err(what) => Err(what),
        };
        let facts = match facts {
            Ok(facts) => facts,
            Err(what) => {
                self.decline(donor, instance, &what);
                return Ok(());
            }
        };
        tracing::info!(%donor, %instance, %base, "what was missed is left out: another replica hands over its state");
        self.leave_log_unread();
        self.protocol.handle(Event::CheckpointInstalled { checkpoint: facts.at(instance) });
        self.protocol.learn_incarnations(&facts.incarnations);
        self.execution.install(jump.progress());
        self.handoffs.jumped = instance;
        self.handoffs.gaps = 0;
        self.state_came(&facts)?;
        let open = self.next_open(donor, base, instance);
        self.open_handoff(open);
        self.meet_held();
        self.propose_all();
        Ok(())
    }

    /// Takes note of where it came in with an empty disk.
    pub(in crate::node) fn look_for_own_barrier(&mut self, delivered: &[Delivered]) {
        if self.is_new() {
            let is_own = |content: &DeliveredContent| match content {
                DeliveredContent::Barrier(barrier) => self.is_own_barrier(*barrier),
                _ => false,
            };
            self.handoffs.has_own_barrier |= delivered.iter().any(|it| is_own(&it.content));
        }
    }

    /// While the state is handed over, or old commands are executed, requests are taken as soon as that is known: they wait for what they need alone.
    pub(in crate::node) fn come_in(&mut self) -> Result<(), Fault> {
        let replays = || self.execution.goes_on() && self.is_behind() && !self.handoffs.is_asking();
        let may_come = self.is_new() && self.handoffs.has_own_barrier && (self.handoffs.is_open() || replays());
        if may_come { self.count_start() } else { Ok(()) }
    }

    /// First that, then the log's frame that says the same: a start that finds the first alone takes it as said. Where there is no room
    /// for it, says so.
    fn store_jump(&self, jump: &Jump) -> Result<Result<(), String>, Fault> {
        let catalog = Catalog::open(self.engine.environment(), &self.engine.directory().catalog())?;
        let stored = match self.has_unread_log() {
            true => self.count_with(&catalog, Some((FACT, &jump.encode()))),
            false => jump.store(&catalog),
        };
        match stored {
            Err(fault) if fault.is_transient() => Ok(Err(fault.to_string())),
            result => result.map(Ok),
        }
    }

    pub(super) fn decline(&mut self, donor: ReplicaId, instance: Instance, what: &str) {
        tracing::warn!(%donor, %instance, what, "a cut of another replica is of no use");
        self.hand(donor, Channel::Control, Handoff::Done { instance });
        // What is being handed over can't be left as it is.
        if !self.handoffs.is_open() {
            self.go_on_without_donor(Fallback::Unfit);
        }
    }

    /// A start found a jump whose state is not here yet.
    pub(in crate::node) fn resume_handoff(&mut self, base: Instance, floor: Instance) {
        tracing::info!(%base, %floor, "the state is not all here: it goes on being handed over when another replica is there");
        (self.handoffs.jumped, self.handoffs.handed_over) = (floor, floor);
        let open = Open::new(None, base, floor, self.engine.segment_count(), 0);
        self.handoffs.receiving = Receiving::Open(Box::new(open));
        self.engine.set_adopting(true);
        self.execution.set_floor(Some(floor));
    }
}

#[cfg(test)]
mod tests {
    use super::{Catalog, FACT, Instance, Jump};
    use skink_engine::env::sim::environment;
    use skink_engine::manifest::ProxyPosition;
    use std::path::Path;

    #[test]
    fn a_jump_counts_until_a_checkpoint_has_it() {
        let (environment, ..) = environment(1, 1 << 20);
        let catalog = Catalog::open(&environment, Path::new("/catalog")).unwrap();
        let at = |instance| Instance::new(instance).unwrap();
        let load = |checkpoint| Jump::load(&catalog, at(checkpoint));
        assert_eq!(load(0), Ok(None));
        let proxies = vec![ProxyPosition { proxy: 1, incarnation: 2, sequence: 3 }];
        let jump = Jump { instance: at(9), time_ms: 7, proxies, ordering: vec![1, 2] };
        jump.store(&catalog).unwrap();
        assert_eq!(catalog.get(FACT).unwrap(), [1, 9, 7, 1, 1, 2, 3, 2, 1, 2], "a change is a new version");
        assert_eq!(load(8), Ok(Some(jump.clone())));
        assert_eq!(load(9), Ok(None));
        let progress = jump.progress();
        assert_eq!((progress.instance, progress.time_ms), (at(9), 7));
        for bytes in [&[][..], &[2], &[1, 0]] {
            catalog.put(FACT, bytes).unwrap();
            assert!(load(0).is_err(), "{bytes:?}");
        }
    }
}
