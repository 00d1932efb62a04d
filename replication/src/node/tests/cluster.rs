//! The test cluster: nodes, the sessions between them, partitions and crashes.

mod checkpoints;
mod clients;
mod machines;

use crate::batch::round::Round;
use crate::node::message::PeerMessage;
use crate::node::{HandoffOptions, Membership, Node, NodeOptions, Output, ReadyReads, Step};
use crate::paxos::{self, Configuration, Leadership, ReplicaId, SessionNumber};
use crate::recovery::RecoveryMode;
use crate::types::alarm::Alarm;
use crate::types::wire::WireVersion;
use bytes::Bytes;
use parking_lot::Mutex;
use skink_engine::engine::{Cut, EngineOptions, Identity};
use skink_engine::env::Environment;
use skink_engine::env::sim::{SimClock, SimDisk};
use skink_engine::error::Fault;
use skink_engine::position::Instance;
use skink_engine::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_millis(10);
pub(super) const ENGINE: EngineOptions = EngineOptions {
    segments: 2,
    log_file_len: 1 << 20,
    max_value_len: 1 << 10,
    identity: Some(Identity { cluster: 7, seed: 8 }),
    version: ClusterVersion::NEWEST,
    is_shard: false,
};
/// Ticks for which a session stays open after one of its ends is removed from the cluster.
const FAREWELL: u64 = 100;
/// Timeout for [`Cluster::until`], in ticks.
const TIMEOUT: usize = 3000;

pub(super) type Answer<T> = Arc<Mutex<Option<T>>>;
/// The read callbacks received: which reads were released, and whether they succeeded.
pub(super) type Told = Arc<Mutex<Vec<(ReadyReads, bool)>>>;

/// A replica's machine, and its node if it is running.
pub(super) struct Machine {
    pub(super) environment: Environment,
    disk: SimDisk,
    clock: SimClock,
    membership: Membership,
    node: Option<Node>,
    /// Whether it has told its peers of corruption.
    has_alarm: bool,
}

pub(super) struct Cluster {
    pub(super) machines: BTreeMap<ReplicaId, Machine>,
    cut_off: BTreeSet<ReplicaId>,
    /// A pair of replicas that cannot reach each other, lower ID first.
    pub(super) apart: Option<(u8, u8)>,
    /// Senders and receivers between which everything is lost, although their session stays open.
    pub(super) silent: Vec<(u8, u8)>,
    /// Open sessions by pair, lower ID first.
    sessions: BTreeMap<(ReplicaId, ReplicaId), SessionNumber>,
    /// The last tick at which both replicas of a pair considered each other members.
    known: BTreeMap<(ReplicaId, ReplicaId), u64>,
    last_session: u64,
    last_incarnation: u64,
    /// The newest cluster version that the replicas support.
    supported_version: ClusterVersion,
    wires: BTreeMap<(ReplicaId, ReplicaId), VecDeque<(SessionNumber, Bytes)>>,
    /// Peers that were rejected because of a stale data directory.
    pub(super) refused: BTreeSet<ReplicaId>,
    /// Replicas that are expected to stop with a fault, and the fault once it occurs.
    pub(super) faults: BTreeMap<ReplicaId, Option<String>>,
    /// Replicas that had to restart from their disks.
    pub(super) began_again: Vec<u8>,
    /// Whether a replica whose disk loses power simply stops.
    pub(super) survives_power_cuts: bool,
    /// Changes the options of the nodes that start from now on.
    pub(super) tune: fn(&mut NodeOptions),
    ticks: u64,
    recovery: RecoveryMode,
    /// The checkpoints in progress, while checkpoints are delayed.
    slow: Option<Vec<(ReplicaId, Cut)>>,
    /// For each cut, the replica and the number of replicas that checkpoint before it.
    pub(super) turns: Vec<(u8, u32)>,
    /// Whether a data directory was rolled back, so that logs may differ.
    pub(super) has_rollback: bool,
    /// Whether two replicas connect even if only one of them counts the other as a member.
    pub(super) connects_one_sided: bool,
    /// The script rounds that have begun, while the test runs them itself.
    pub(super) rounds: Option<Vec<Round>>,
    /// A filter for messages to drop.
    pub(super) loses: Option<fn(&PeerMessage) -> bool>,
}

pub(super) fn id(number: u8) -> ReplicaId {
    ReplicaId::new(number).unwrap()
}

/// Performs the WAL writes that are due, and returns whether there were any.
pub(super) fn write_wal(node: &mut Node) -> Result<bool, Fault> {
    let mut has_written = false;
    while let Some(write) = node.take_write()? {
        node.on_written(write.perform(), Duration::ZERO)?;
        has_written = true;
    }
    Ok(has_written)
}

fn options() -> NodeOptions {
    NodeOptions {
        order: paxos::Options::default(),
        tick: TICK,
        checkpoint_log_bytes: 64 << 10,
        checkpoint_interval: Duration::from_secs(5),
        checkpoint_replay: crate::core::options::DEFAULT_CHECKPOINT_REPLAY,
        request_timeout: Duration::from_secs(10),
        script_timeout: Duration::from_secs(1),
        recovery: RecoveryMode::OnDemand,
        slice_batches: 8,
        out_of_order_lag: 20,
        out_of_order_bytes: 1 << 10,
        flow_window: crate::core::options::DEFAULT_FLOW_WINDOW,
        handoff: HandoffOptions {
            lag: 100,
            part: 1 << 10,
            per_tick: 1 << 20,
            max_pause: 4,
            cut_after: 20,
            ..HandoffOptions::default()
        },
    }
}

impl Cluster {
    /// Creates a cluster with IDs from 1, whose replicas use on-demand recovery.
    pub(super) fn new(members: u8) -> Cluster {
        Cluster::of(members, RecoveryMode::OnDemand)
    }

    /// Creates a cluster with the given recovery mode.
    pub(super) fn of(members: u8, recovery: RecoveryMode) -> Cluster {
        Cluster::on(members, recovery, |_| Instance::ZERO)
    }

    /// Creates a cluster on disks filled by `prepare`, which returns the instance of that initial state.
    pub(super) fn on(members: u8, recovery: RecoveryMode, prepare: impl Fn(&Environment) -> Instance) -> Cluster {
        Cluster::create(members, recovery, ClusterVersion::NEWEST, prepare)
    }

    /// Creates a cluster whose replicas all run the next release, and which is not finalized yet.
    pub(super) fn of_next_release(members: u8, recovery: RecoveryMode) -> Cluster {
        Cluster::create(members, recovery, ClusterVersion::Next, |_| Instance::ZERO)
    }

    fn create(
        members: u8,
        recovery: RecoveryMode,
        supported_version: ClusterVersion,
        prepare: impl Fn(&Environment) -> Instance,
    ) -> Cluster {
        let members: Vec<ReplicaId> = (1..=members).map(id).collect();
        let mut cluster = Cluster {
            machines: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            apart: None,
            silent: Vec::new(),
            sessions: BTreeMap::new(),
            known: BTreeMap::new(),
            last_session: 0,
            last_incarnation: 1000,
            supported_version,
            wires: BTreeMap::new(),
            refused: BTreeSet::new(),
            faults: BTreeMap::new(),
            began_again: Vec::new(),
            survives_power_cuts: false,
            tune: |_| (),
            ticks: 0,
            recovery,
            slow: None,
            turns: Vec::new(),
            has_rollback: false,
            connects_one_sided: false,
            rounds: None,
            loses: None,
        };
        for own in members.iter().copied() {
            cluster.new_machine(own, |environment| {
                let configuration = Configuration::new(1, members.clone(), prepare(environment)).unwrap();
                Membership { own, incarnation: 1, is_founder: true, configuration }
            });
        }
        cluster
    }

    pub(super) fn cut_off(&mut self, number: u8) {
        self.cut_off.insert(id(number));
        self.fix_sessions();
    }

    pub(super) fn heal(&mut self) {
        self.cut_off.clear();
        let off: Vec<u8> = self.machines.iter().filter(|(_, it)| it.node.is_none()).map(|(own, _)| own.get()).collect();
        off.into_iter().for_each(|number| self.start(number));
        self.fix_sessions();
    }

    pub(super) fn runs(&self, number: u8) -> bool {
        self.machines.get(&id(number)).is_some_and(|machine| machine.node.is_some())
    }

    pub(super) fn node(&mut self, number: u8) -> &mut Node {
        self.machines.get_mut(&id(number)).unwrap().node.as_mut().unwrap()
    }

    fn running(&self) -> Vec<ReplicaId> {
        self.machines.iter().filter(|(_, machine)| machine.node.is_some()).map(|(own, _)| *own).collect()
    }

    fn configuration(&self, own: ReplicaId) -> Option<&Configuration> {
        self.machines.get(&own)?.node.as_ref().map(Node::configuration)
    }

    /// Returns the leader, if there is one.
    pub(super) fn leader(&self) -> Option<u8> {
        let leads = |own: &ReplicaId| {
            let node = self.machines[own].node.as_ref().unwrap();
            !self.cut_off.contains(own) && node.core.ordering.paxos.leadership() == Leadership::Leads
        };
        self.running()
            .into_iter()
            .filter(leads)
            .max_by_key(|own| self.configuration(*own).unwrap().id())
            .map(ReplicaId::get)
    }

    /// Opens and closes sessions. They exist between replicas that consider each other members, or recently did.
    fn fix_sessions(&mut self) {
        let all: Vec<ReplicaId> = self.machines.keys().copied().collect();
        for (at, a) in all.iter().copied().enumerate() {
            for b in all[at + 1..].iter().copied() {
                let is_reached = |one| !self.cut_off.contains(&one) && self.apart != Some((a.get(), b.get()));
                let sees = |one, other| {
                    let node = self.machines.get(&one).and_then(|machine| machine.node.as_ref());
                    node.is_some_and(|node| {
                        let configuration = node.configuration();
                        let are_members = configuration.has_member(one) && configuration.has_member(other);
                        are_members || node.awaited().contains(&other)
                    })
                };
                let are_up = is_reached(a) && is_reached(b) && self.runs(a.get()) && self.runs(b.get());
                let should = are_up && sees(b, a) && (sees(a, b) || self.connects_one_sided);
                if should {
                    self.known.insert((a, b), self.ticks);
                }
                let may = are_up && self.known.get(&(a, b)).is_some_and(|known| self.ticks < known + FAREWELL);
                match (should, self.sessions.get(&(a, b)).copied()) {
                    (true, None) => self.connect(a, b),
                    (false, Some(session)) if !may => self.disconnect(a, b, session),
                    _ => {}
                }
            }
        }
    }

    fn connect(&mut self, a: ReplicaId, b: ReplicaId) {
        self.last_session += 1;
        let (session, version) = (SessionNumber::new(self.last_session), WireVersion::of(self.supported_version));
        self.sessions.insert((a, b), session);
        for (from, to) in [(a, b), (b, a)] {
            let incarnation = self.machines[&to].membership.incarnation;
            self.node(from.get()).connected(to, session, incarnation, version);
        }
    }

    fn disconnect(&mut self, a: ReplicaId, b: ReplicaId, session: SessionNumber) {
        self.sessions.remove(&(a, b));
        for (from, to) in [(a, b), (b, a)] {
            self.wires.remove(&(from, to));
            if let Some(node) = &mut self.machines.get_mut(&from).unwrap().node {
                node.disconnected(to, session);
            }
        }
    }

    // ---- time ----

    /// Ticks all nodes and runs the resulting cycles.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.fix_sessions();
        if self.ticks.is_multiple_of(20) {
            self.ask_around();
        }
        for own in self.running() {
            let result = self.node(own.get()).tick();
            if !self.is_stopped_by(own, result) {
                self.tend_corruption(own);
            }
        }
        for _ in 0..20 {
            let mut has_moved = false;
            for own in self.running() {
                has_moved |= self.cycle(own);
            }
            if !has_moved {
                return;
            }
        }
    }

    /// Like `tick`, but the clocks advance, and each message other than a heartbeat takes one tick to arrive.
    pub(super) fn tick_with_delay(&mut self) {
        for own in self.running() {
            self.machines[&own].clock.advance(TICK.as_millis() as u64);
            self.receive(own).unwrap();
        }
        let mut sent = BTreeMap::new();
        self.wires.clear();
        for own in self.running() {
            self.node(own.get()).tick().unwrap();
            (0..1000).find(|_| !self.cycle(own));
            sent.append(&mut self.wires);
        }
        self.wires = sent;
    }

    /// Lets replicas that know no leader ask their peers for the configuration.
    fn ask_around(&mut self) {
        let told: Vec<(ReplicaId, Configuration)> =
            self.running().into_iter().filter_map(|own| Some((own, self.configuration(own)?.clone()))).collect();
        for own in self.running() {
            for (peer, configuration) in &told {
                let is_told = *peer != own && !self.cut_off.contains(peer) && !self.cut_off.contains(&own);
                if is_told
                    && self.node(own.get()).needs_discovery()
                    && self.node(own.get()).discovered(*peer, configuration)
                {
                    self.machines.get_mut(&own).unwrap().membership.configuration = configuration.clone();
                    self.node(own.get()).join(configuration.clone());
                }
            }
        }
    }

    /// Delivers pending messages to a replica, and returns whether there were any.
    pub(super) fn receive(&mut self, own: ReplicaId) -> Result<bool, Fault> {
        let mut has_moved = false;
        for (from, wire) in
            self.wires.iter_mut().filter(|((_, to), _)| *to == own).map(|((from, _), wire)| (*from, wire))
        {
            let node = self.machines.get_mut(&own).unwrap().node.as_mut().unwrap();
            for (session, body) in wire.drain(..) {
                node.received(from, session, &body)?;
                has_moved = true;
            }
        }
        Ok(has_moved)
    }

    pub(super) fn cycle(&mut self, own: ReplicaId) -> bool {
        let mut has_moved = match self.receive(own) {
            Ok(has_moved) => has_moved,
            Err(fault) => return self.is_stopped_by(own, Err(fault)),
        };
        let mut next = Some(Step::Begin);
        while let Some(step) = next {
            let node = self.node(own.get());
            let written = if step == Step::Write { write_wal(node) } else { Ok(false) };
            let has_written;
            (has_written, next) = match written.and_then(|written| Ok((written, node.run(step, &|_| 1 << 20)?))) {
                Ok(result) => result,
                Err(fault) => return self.is_stopped_by(own, Err(fault)),
            };
            has_moved |= self.take(own) && step != Step::Begin || has_written;
            if !self.runs(own.get()) {
                return true;
            }
        }
        has_moved | self.node(own.get()).has_work()
    }

    fn is_stopped_by(&mut self, own: ReplicaId, result: Result<(), Fault>) -> bool {
        let Err(fault) = result else { return false };
        match self.node(own.get()).on_fatal(fault) {
            _ if self.has_lost_power(own) => self.stop(own.get()),
            Fault::StartAgain(_) => self.start_again(own),
            fault => {
                let expected = self.faults.get_mut(&own);
                *expected.unwrap_or_else(|| panic!("replica {own}: {fault}")) = Some(fault.to_string());
                self.stop(own.get());
            }
        }
        true
    }

    fn has_lost_power(&self, own: ReplicaId) -> bool {
        self.survives_power_cuts && !self.machines[&own].disk.is_powered()
    }

    fn start_again(&mut self, own: ReplicaId) {
        self.began_again.push(own.get());
        self.stop(own.get());
        self.start(own.get());
        self.fix_sessions();
    }

    /// Reports corruption to the peers and restarts for its repair, as the server does.
    fn tend_corruption(&mut self, own: ReplicaId) {
        let Machine { node: Some(node), has_alarm, .. } = self.machines.get_mut(&own).unwrap() else { return };
        let alarm = node.corruption().map(|_| Alarm::Corruption);
        if std::mem::replace(has_alarm, alarm.is_some()) || alarm.is_some() {
            node.report_alarms(alarm.into_iter().collect());
        }
        if node.wants_restart() {
            let saved = node.last_cut().map_or(Ok(()), |cut| node.core.cx.engine.checkpoint(&cut, false).map(drop));
            if !self.is_stopped_by(own, saved) {
                self.start_again(own);
            }
        }
    }

    pub(super) fn disk(&self, number: u8) -> &SimDisk {
        &self.machines[&id(number)].disk
    }

    fn send(&mut self, own: ReplicaId, peer: ReplicaId, session: SessionNumber, (head, body): (Vec<u8>, Bytes)) {
        let pair = (own.min(peer), own.max(peer));
        let version = WireVersion::of(self.supported_version);
        assert_eq!(head[0], version.get(), "messages use the session's wire version");
        let body = Bytes::from([&head[..], &body[..]].concat());
        let message = || PeerMessage::decode(&body, version).unwrap();
        if self.sessions.get(&pair) == Some(&session) && !self.loses.is_some_and(|it| it(&message())) {
            self.wires.entry((own, peer)).or_default().push_back((session, body));
        }
    }

    pub(super) fn take(&mut self, own: ReplicaId) -> bool {
        let outputs = self.node(own.get()).take_outputs();
        let has_moved = !outputs.is_empty();
        for output in outputs {
            if self.has_lost_power(own) {
                self.stop(own.get());
                break;
            }
            match output {
                Output::Send { peer, .. } | Output::Heartbeat { peer, .. }
                    if self.silent.contains(&(own.get(), peer.get())) => {}
                Output::Send { peer, session, head, body, .. } => self.send(own, peer, session, (head, body)),
                Output::Heartbeat { peer, heartbeat } => {
                    if self.sessions.contains_key(&(own.min(peer), own.max(peer))) {
                        let version = WireVersion::of(self.supported_version);
                        self.node(peer.get()).heartbeat_received(own, &heartbeat.encode(version), version);
                    }
                }
                Output::RestartSession { peer, session, .. } => {
                    self.disconnect(own.min(peer), own.max(peer), session);
                }
                Output::Diverged { .. } | Output::Forgot { .. } | Output::RolledBack { .. } if self.has_rollback => {}
                Output::Diverged { peer, instance } => panic!("the logs of {own} and {peer} differ at {instance}"),
                Output::Forgot { peer } | Output::RolledBack { peer } => {
                    panic!("{own} reports that {peer} has lost durable state")
                }
                // The peer may have a new disk by now.
                Output::RefusePeer { peer, known } if known <= self.machines[&peer].membership.incarnation => {}
                Output::RefusePeer { peer, .. } => {
                    self.refused.insert(peer);
                    self.cut_off(peer.get());
                }
                Output::Note(..) | Output::Resources(..) => {}
                Output::Answer(reply, outcome) => reply(outcome),
                Output::AnswerCalls(reply, outcomes) => reply(outcomes),
                Output::RunRound(round) => match &mut self.rounds {
                    Some(rounds) => rounds.push(*round),
                    None => super::scripts::finish(*round),
                },
                Output::ReleaseReads(tell, passes, result) => tell(passes, result),
                Output::Checkpoint { cut, replies, turn } => {
                    self.turns.push((own.get(), turn));
                    match &mut self.slow {
                        Some(slow) => slow.push((own, *cut)),
                        None => {
                            if let Some(info) = self.save(own, &cut) {
                                replies.into_iter().for_each(|reply| reply(Ok(info)));
                            }
                        }
                    }
                }
                Output::CheckIncoming(incoming) => {
                    let result = self.node(own.get()).incoming_checked(incoming.finish().map(Box::new));
                    assert!(result.is_ok() || self.has_lost_power(own), "{result:?}");
                }
                Output::AnswerChange(reply, result) => reply(result),
                Output::RemoveIncoming(it) => self.node(own.get()).incoming_checked(Err(it.discard())).unwrap(),
                Output::LeadershipChanged(_) | Output::MembersChanged(_) => {}
            }
        }
        has_moved
    }

    pub(super) fn run(&mut self, ticks: usize) {
        (0..ticks).for_each(|_| self.tick());
    }

    /// Ticks until the condition holds, and panics on timeout.
    pub(super) fn until(&mut self, what: &str, mut is_so: impl FnMut(&mut Cluster) -> bool) {
        // Use dynamic dispatch so that the loop is compiled once, not for each of hundreds of closures.
        self.tick_until(what, &mut is_so);
    }

    fn tick_until(&mut self, what: &str, is_so: &mut dyn FnMut(&mut Cluster) -> bool) {
        for _ in 0..TIMEOUT {
            if is_so(self) {
                return;
            }
            self.tick();
        }
        let stand: Vec<_> = self.running().into_iter().map(|own| self.node(own.get()).status()).collect();
        panic!("timed out waiting for: {what}: {stand:#?}");
    }

    /// Injects a message into an open session. `body` receives the session's wire version.
    pub(super) fn say(&mut self, from: u8, to: u8, body: impl FnOnce(u8) -> Vec<u8>) {
        let (from, to) = (id(from), id(to));
        let session = self.sessions[&(from.min(to), from.max(to))];
        let body = body(WireVersion::of(self.supported_version).get());
        self.wires.entry((from, to)).or_default().push_back((session, body.into()));
    }

    /// Returns the messages in flight from one replica to another.
    pub(super) fn on_its_way(&self, from: u8, to: u8) -> Vec<Bytes> {
        let wire = self.wires.get(&(id(from), id(to)));
        wire.into_iter().flatten().map(|(_, body)| body.clone()).collect()
    }

    /// Returns whether a replica is caught up, follows the leader and accepts requests.
    pub(super) fn serves(&mut self, number: u8) -> bool {
        let leader = self.leader();
        let own = self.node(number).status();
        let is_serving = own.own().is_some_and(|own| own.condition == crate::cluster::status::Condition::Serving);
        leader.is_some()
            && own.leader.map(ReplicaId::get) == leader
            && is_serving
            && self.node(number).core.refusal().is_none()
    }

    /// Waits until these members have executed the same instances, and asserts that their states are equal.
    pub(super) fn check_equal(&mut self, members: &[u8]) {
        let first = members[0];
        self.until("all serve", |cluster| members.iter().all(|number| cluster.serves(*number)));
        self.until("all have executed the same", |cluster| {
            let executed: Vec<Instance> = members.iter().map(|number| cluster.node(*number).executed()).collect();
            executed.iter().all(|instance| *instance == executed[0])
        });
        let is_done: Answer<bool> = Answer::default();
        let told = Arc::clone(&is_done);
        self.node(first).checkpoint(Box::new(move |result| *told.lock() = Some(result.is_ok())));
        self.until("a checkpoint is taken", |_| is_done.lock().is_some());
        assert_eq!(*is_done.lock(), Some(true));
        let instance = self.node(first).core.cx.engine.checkpoints().last_checkpoint();
        self.until("all have the checkpoint", |cluster| {
            members
                .iter()
                .all(|number| cluster.node(*number).core.cx.engine.checkpoints().last_checkpoint() == instance)
        });
        let digests: BTreeSet<u64> = members
            .iter()
            .map(|number| {
                let manifest =
                    self.node(*number).core.cx.engine.checkpoints().newest_checkpoint().unwrap().manifest().clone();
                manifest.segments.iter().fold(0, |sum: u64, segment| sum.wrapping_add(segment.totals.digest))
            })
            .collect();
        assert_eq!(digests.len(), 1, "states differ");
    }
}
