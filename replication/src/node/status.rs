//! The status of this node, and the statuses that its peers have reported.

use super::message::{PeerMessage, PeerMessageError};
use super::{Channel, Node};
use crate::alarm::AlarmSet;
use crate::paxos::{Configuration, Leadership, ReplicaId};
use crate::status::{ClusterStatus, Condition, ReplicaStatus, Role};
use skink_engine::position::Instance;
use std::collections::BTreeMap;
use std::time::Duration;

/// Ticks between two status reports.
const SAY: u64 = 10;
/// Silence after which a peer counts as unreachable. Its session normally ends sooner, unless this process was
/// suspended.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// Time within which a healthy peer reports again; an older report is not recent.
const MOMENT: Duration = Duration::from_millis(500);
/// Ticks without a quorum or a leader after which a replica reports that, even if it has no requests.
const ALONE: u64 = 100;
/// Ticks after which a lack of voters is reported.
const VOTELESS: u64 = 500;
/// Maximum backlog of decided batches at a replica that counts as up to date.
pub(crate) const SMALL_BACKLOG: u64 = 1024;

/// The latest status reports of the peers.
#[derive(Default)]
pub(super) struct PeerStatuses {
    heard: BTreeMap<ReplicaId, (ReplicaStatus, Duration)>,
    /// The clock's time at the last tick.
    time: Duration,
    /// The last decode error of each peer.
    decode_error: BTreeMap<ReplicaId, PeerMessageError>,
    /// The tick since which too few peers are reachable for a quorum.
    alone_since: Option<u64>,
    /// The tick since which a quorum is reachable but no leader is, although a peer has reported that it serves.
    leaderless_since: Option<u64>,
    /// The tick since which all members are reachable but too few can vote.
    voteless_since: Option<u64>,
    /// Whether a leader has reported the decided index since a quorum became reachable.
    has_met_leader: bool,
}

impl PeerStatuses {
    fn heard(&mut self, peer: ReplicaId, status: ReplicaStatus, time: Duration) {
        // A peer reports only on itself.
        self.heard.insert(peer, (ReplicaStatus { replica: peer, ..status }, time));
    }

    pub(super) fn lost(&mut self, peer: ReplicaId) {
        if let Some((status, _)) = self.heard.get_mut(&peer) {
            status.condition = Condition::Unreachable;
        }
    }

    /// Discards what a peer has reported.
    pub(super) fn forget(&mut self, peer: ReplicaId) {
        self.heard.remove(&peer);
    }

    /// Logs a decode error, unless it equals the peer's previous one: the next session may repeat it.
    pub(super) fn decode_error(&mut self, peer: ReplicaId, error: &PeerMessageError) {
        if self.decode_error.get(&peer) != Some(error) {
            tracing::error!(%peer, %error, "invalid message from peer; restarting the session");
            self.decode_error.insert(peer, error.clone());
        }
    }

    /// Records whether a quorum is reachable, and whether a leader has reported the decided index.
    fn note_quorum(&mut self, now: u64, is_standalone: bool, has_leader: bool) {
        self.alone_since = is_standalone.then(|| self.alone_since.unwrap_or(now));
        self.has_met_leader = (has_leader || self.has_met_leader) && !self.is_standalone(now);
    }

    /// Records whether all members are reachable but too few can vote, which does not resolve by itself. Logs that
    /// once.
    fn note_votes(&mut self, now: u64, is_voteless: bool) {
        if !is_voteless {
            self.voteless_since = None;
        } else if now.saturating_sub(*self.voteless_since.get_or_insert(now)) == VOTELESS {
            tracing::error!(
                "too many of the replicas have lost their disks: the cluster can no longer commit. Stop a replica that \
                 still has its disk and create a new cluster from it with \
                 `skink restore DIR --data NEW --force-new-cluster`"
            );
        }
    }

    /// Returns whether the cluster permanently has too few voters.
    fn is_voteless(&self, now: u64) -> bool {
        self.voteless_since.is_some_and(|since| now.saturating_sub(since) >= VOTELESS)
    }

    fn is_standalone(&self, now: u64) -> bool {
        self.alone_since.is_some_and(|since| now.saturating_sub(since) >= ALONE)
    }

    /// Returns whether a quorum or a leader has been unreachable for a while. Either way, this replica cannot commit.
    pub(super) fn is_cut_off(&self, now: u64) -> bool {
        self.is_standalone(now) || self.leaderless_since.is_some_and(|since| now.saturating_sub(since) >= ALONE)
    }

    /// Returns whether a peer has reported its status in the current session.
    fn is_there(&self, peer: ReplicaId) -> bool {
        self.heard.get(&peer).is_some_and(|(status, _)| status.condition != Condition::Unreachable)
    }

    /// Returns whether a peer recently reported that it serves.
    pub(super) fn serves_now(&self, peer: ReplicaId) -> bool {
        self.says(peer).is_some_and(|condition| condition == Condition::Serving)
    }

    /// Returns whether any of these members recently reported that it is catching up.
    pub(super) fn is_any_catching_up(&self, configuration: &Configuration) -> bool {
        configuration.members().iter().any(|member| self.says(*member) == Some(Condition::CatchingUp))
    }

    /// Returns the condition that a peer reported recently. A hung peer stops reporting long before its session ends.
    pub(super) fn says(&self, peer: ReplicaId) -> Option<Condition> {
        let (status, at) = self.heard.get(&peer)?;
        let is_new = self.time.saturating_sub(*at) < MOMENT;
        Some(status.condition).filter(|condition| is_new && *condition != Condition::Unreachable)
    }

    /// Returns whether a peer has reported in the current session that it is a voter.
    pub(super) fn has_vote(&self, peer: ReplicaId) -> bool {
        let is_away = |condition| matches!(condition, Condition::Unreachable | Condition::Removed);
        self.heard.get(&peer).is_some_and(|(status, _)| status.role != Role::Silent && !is_away(status.condition))
    }

    /// Returns whether a peer has reported in the current session that everything up to `upto` is on its disk.
    pub(super) fn has_all(&self, peer: ReplicaId, upto: Instance) -> bool {
        let status = self.of(peer);
        let is_whole = status.condition == Condition::Serving && status.durable >= status.executed;
        // An entry that is not executed may lack its payload.
        is_whole && status.executed.min(status.durable) >= upto
    }

    pub(super) fn of(&self, peer: ReplicaId) -> ReplicaStatus {
        let unknown = ReplicaStatus {
            replica: peer,
            role: Role::Searching,
            condition: Condition::Unreachable,
            decided: Instance::ZERO,
            executed: Instance::ZERO,
            durable: Instance::ZERO,
            checkpoint: Instance::ZERO,
        };
        match self.heard.get(&peer) {
            // This process may have been suspended, or the peer's messages are being lost.
            Some((status, at)) if self.time.saturating_sub(*at) >= MAX_SILENCE => {
                ReplicaStatus { condition: Condition::Unreachable, ..*status }
            }
            Some((status, _)) => *status,
            None => unknown,
        }
    }

    /// Returns the last executed instance that a peer has reported.
    pub(super) fn executed(&self, peer: ReplicaId) -> Instance {
        self.of(peer).executed
    }

    fn has_heard(&self, peer: ReplicaId) -> bool {
        self.heard.contains_key(&peer)
    }

    fn decided(&self) -> Instance {
        self.heard.values().map(|(status, _)| status.decided).max().unwrap_or_default()
    }
}

/// Counters of out-of-order execution during recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutOfOrderCounts {
    /// Reads that are currently waiting for old commands on their keys.
    pub parked_reads: u64,
    /// Local batches that are currently waiting for old commands.
    pub parked_batches: u64,
    /// Reads answered since startup without waiting for older, unexecuted commands.
    pub reads: u64,
    /// Commands executed out of order since startup.
    pub commands: u64,
    /// Old batches executed by newest-first replay since startup.
    pub backward_batches: u64,
    /// The longest wait of a request since startup, in ticks, while old commands were outstanding.
    pub longest_wait: u64,
}

impl Node {
    /// Returns whether every other member recently reported that it serves.
    pub(super) fn all_peers_serve(&self) -> bool {
        self.configuration().members().iter().all(|member| *member == self.own || self.statuses.serves_now(*member))
    }

    pub(super) fn tick_status(&mut self) {
        self.statuses.time = self.engine.environment().clock.elapsed();

        self.compare_clocks();
        self.note_waits();
        let configuration = self.configuration();
        let (is_standalone, has_leader) = (!self.reaches_majority(), self.known_decided().is_some());
        // If no peer is serving either, this replica is as good as any, and a recovering peer should let it lead.
        let do_others_go_on = self.statuses.leaderless_since.is_some() || self.does_another_serve();
        let is_leaderless = !is_standalone && !self.reaches_leader() && do_others_go_on;
        let has_vote = |member: &&ReplicaId| match **member == self.own {
            true => !self.protocol.is_silent(),
            false => self.statuses.has_vote(**member),
        };
        let (members, voters) = (configuration.members(), configuration.members().iter().filter(has_vote).count());
        let are_there = |member: &ReplicaId| *member == self.own || self.statuses.is_there(*member);
        let is_voteless = voters < configuration.majority() && members.iter().all(are_there);
        // Report at once on regaining a quorum, so that a recovering peer lets this replica lead.
        let has_quorum_again = self.statuses.is_standalone(self.now) && !is_standalone;
        self.statuses.note_quorum(self.now, is_standalone, has_leader);
        self.statuses.leaderless_since = is_leaderless.then(|| self.statuses.leaderless_since.unwrap_or(self.now));
        self.statuses.note_votes(self.now, is_voteless);
        if self.now.is_multiple_of(SAY) || has_quorum_again {
            let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
            self.send_status(&peers);
        }
    }

    /// Sends this replica's status to the given peers.
    pub(super) fn send_status(&mut self, peers: &[ReplicaId]) {
        let status = PeerMessage::Status(self.own_status(), self.machine_ms());
        for peer in peers {
            self.send(*peer, Channel::Control, &status);
        }
    }

    /// Sends this replica's active alarms to the peers that do not have them yet.
    pub(crate) fn report_alarms(&mut self, alarms: AlarmSet) {
        let peers = self.sessions.keys().copied().filter(|peer| self.peer_alarms.must_send(*peer, alarms));
        for peer in peers.collect::<Vec<_>>() {
            self.send(peer, Channel::Control, &PeerMessage::Alarms(alarms));
        }
    }

    /// Returns whether this member has been without a quorum, or without a leader, for a while.
    pub(crate) fn lacks_quorum(&self) -> bool {
        let is_lost = self.down.is_some() || self.statuses.is_cut_off(self.now) || self.statuses.is_voteless(self.now);
        is_lost && !self.is_removed()
    }

    /// Returns the condition of this replica.
    pub(crate) fn condition(&self) -> Condition {
        self.own_status().condition
    }

    /// Whether the latest state comparison found a difference that no majority settles.
    pub(crate) fn is_state_disputed(&self) -> bool {
        self.digests.is_disputed() || self.divergence.has_conflict()
    }

    /// Returns the disk-full error that blocks execution.
    pub(crate) fn execution_blocked_by(&self) -> Option<&str> {
        self.execution.blocked_by()
    }

    pub(super) fn on_peer_status(&mut self, peer: ReplicaId, status: ReplicaStatus, time_ms: u64) {
        self.statuses.heard(peer, status, self.engine.environment().clock.elapsed());
        self.on_peer_clock(peer, time_ms);
        self.note_decided_elsewhere(status.decided);
    }

    pub(super) fn own_status(&self) -> ReplicaStatus {
        let decided = self.protocol.decided();
        let (executed, checkpoint) = (self.settled(), self.engine.last_checkpoint());
        let role = match self.protocol.leadership() {
            _ if self.protocol.is_silent() => Role::Silent,
            Leadership::Leads if self.protocol.is_standalone() => Role::Single,
            Leadership::Leads => Role::Leader,
            Leadership::Prepares => Role::Candidate,
            Leadership::Follows(_) => Role::Follower,
            Leadership::Unknown => Role::Searching,
        };
        let known = decided.max(self.statuses.decided());
        let condition = if self.is_removed() {
            Condition::Removed
        } else if self.lacks_disk_space()
            || self.protocol.is_standalone() && self.engine.is_disk_full()
            || self.lacks_disk_space_for_checkpoint()
        {
            Condition::DiskFull
        } else if self.statuses.is_voteless(self.now) {
            Condition::NoMajority
        } else if self.transfers.is_receiving() || self.protocol.is_silent() || self.lacks_start() {
            Condition::Installing
        } else if self.down.is_some() || self.statuses.is_cut_off(self.now) {
            Condition::NoMajority
        } else if self.handoffs.is_open()
            // The replica cannot know yet what it has missed.
            || !self.statuses.has_met_leader
            || self.members.have_changed()
            // The replica rejects requests until it has the state up to its barrier.
            || self.batches.incarnation().is_none()
            || known.get().saturating_sub(executed.get()) > SMALL_BACKLOG
            || self.lacks_many_bytes()
        {
            Condition::CatchingUp
        } else {
            Condition::Serving
        };
        ReplicaStatus {
            replica: self.own,
            role,
            condition,
            decided,
            executed,
            durable: if self.has_saved_all() { self.protocol.durable() } else { checkpoint },
            checkpoint,
        }
    }

    /// Returns whether this replica has executed everything decided, apart from a small backlog.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.own_status().condition == Condition::Serving
    }

    /// Returns whether the backlog has so many bytes that it is slow to execute, however few batches it has.
    pub(crate) fn lacks_many_bytes(&self) -> bool {
        self.execution.is_heavy() && !self.is_standalone_replay_complete()
    }

    /// Returns whether this replica knows the decided index and has nearly reached it.
    pub(super) fn is_nearly_caught_up(&self) -> bool {
        self.is_led() && self.lag() <= SMALL_BACKLOG
    }

    /// Returns the number of batches that are known to be decided but are not executed here.
    pub(crate) fn lag(&self) -> u64 {
        self.protocol.decided().max(self.statuses.decided()).get().saturating_sub(self.executed().get())
    }

    /// Returns the time taken to install all segments at startup, if they were installed up front.
    pub(crate) fn installation(&self) -> Option<Duration> {
        self.installation
    }

    /// Returns the number of executed commands, in or out of order, that were decided after this replica rejoined.
    pub(crate) fn new_commands(&self) -> u64 {
        self.execution.new_commands
    }

    /// Returns whether a quorum is reachable and a leader has been heard from.
    pub(super) fn is_led(&self) -> bool {
        self.statuses.has_met_leader
    }

    /// Returns whether everything received by hand-off is in a checkpoint.
    pub(super) fn has_saved_all(&self) -> bool {
        self.engine.last_checkpoint() >= self.handoffs.handed_over()
    }

    /// Returns the status of all replicas, as far as this one knows it.
    pub fn status(&self) -> ClusterStatus {
        let configuration = self.protocol.configuration();
        let of = |member: &ReplicaId| if *member == self.own { self.own_status() } else { self.statuses.of(*member) };
        ClusterStatus {
            own: self.own,
            leader: self.leader(),
            configuration: configuration.id(),
            start: configuration.start(),
            replicas: configuration.members().iter().chain(self.is_removed().then_some(&self.own)).map(of).collect(),
            peer_alarms: self.peer_alarms.of(configuration.members()),
        }
    }

    /// Returns the last instance executed in order.
    pub fn executed(&self) -> Instance {
        self.execution.progress.instance
    }

    /// Returns the last instance up to which the state is complete. During a hand-off, that is where the hand-off
    /// began.
    pub fn settled(&self) -> Instance {
        self.handoffs.base().unwrap_or(self.execution.progress.instance)
    }

    /// Returns the time of the last executed instance, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.execution.progress.time_ms
    }

    /// Like [`Node::time_ms`], but returns `None` during a hand-off, when some keys are still older than that.
    pub fn settled_time_ms(&self) -> Option<u64> {
        (!self.handoffs.is_open()).then(|| self.time_ms())
    }

    /// Like [`Node::time_ms`], but also covers commands that may have been executed out of order or by a donor. Reads
    /// must not use an earlier time, or they would find keys that had expired for such a command.
    pub fn read_time_ms(&self) -> u64 {
        self.time_ms().max(self.execution.out_of_order.time_ms)
    }

    /// Returns the numbers of executed commands, executed batches and WAL writes since startup.
    pub fn counts(&self) -> (u64, u64, u64) {
        (self.execution.commands, self.execution.batches, self.log.writes_done())
    }

    /// Returns the last instance known to be decided on any replica, or `None` until a leader has been heard from.
    pub fn known_decided(&self) -> Option<Instance> {
        let is_heard = |leader| leader == self.own || self.statuses.has_heard(leader);
        self.leader().filter(|leader| is_heard(*leader))?;
        Some(self.protocol.decided().max(self.statuses.decided()))
    }

    /// Returns the counters of out-of-order execution.
    pub fn out_of_order_counts(&self) -> OutOfOrderCounts {
        let out_of_order = &self.execution.out_of_order;
        OutOfOrderCounts {
            parked_reads: self.reads.parked(),
            parked_batches: if self.is_behind() { out_of_order.waiting() as u64 } else { 0 },
            reads: out_of_order.reads,
            commands: out_of_order.commands,
            backward_batches: out_of_order.backward_batches,
            longest_wait: out_of_order.longest_wait,
        }
    }

    /// Returns the start position of the next WAL file that will be needed.
    pub fn next_log_file(&self) -> skink_engine::position::LogPosition {
        self.log.next_file()
    }

    /// Returns the number of local batches that are not yet executed.
    pub fn outstanding(&self) -> usize {
        self.batches.len() + self.handoffs.batches.len()
    }

    /// Returns whether a checkpoint is requested or in progress.
    pub fn is_taking_checkpoint(&self) -> bool {
        self.checkpoints.is_wanted()
    }

    /// Returns whether any submitted work is waiting for disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.is_full() || self.log.has_refused_payload()
    }

    /// Returns whether execution is waiting for disk space.
    pub fn is_full(&self) -> bool {
        self.is_stalled() || self.execution.is_full()
    }
}
