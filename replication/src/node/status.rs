//! How this node stands, and what the others said of themselves.

use super::message::{PeerMessage, PeerMessageError};
use super::{Channel, Node};
use crate::alarm::AlarmSet;
use crate::paxos::{Configuration, Leadership, ReplicaId};
use crate::status::{ClusterStatus, Condition, ReplicaStatus, Role};
use skink_engine::position::Instance;
use std::collections::BTreeMap;
use std::time::Duration;

/// Ticks between two words about itself.
const SAY: u64 = 10;
/// Time without a word after which a peer counts as one that can't be reached; sessions end before, unless this process was stopped.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// Time in which a peer that is well has said so again.
const MOMENT: Duration = Duration::from_millis(500);
/// Ticks without a majority, or without its leader, after which a replica says so, whether anybody asks it for something or not.
const ALONE: u64 = 100;
/// Ticks after which it is said that too few replicas have a vote.
const VOTELESS: u64 = 500;
/// Decided batches that may wait for execution at a replica that counts as up to date.
pub(crate) const SMALL_BACKLOG: u64 = 1024;

/// What peers said last.
#[derive(Default)]
pub(super) struct PeerStatuses {
    heard: BTreeMap<ReplicaId, (ReplicaStatus, Duration)>,
    /// The clock's time at the last tick.
    time: Duration,
    /// What was last wrong with a peer's messages.
    garbled: BTreeMap<ReplicaId, PeerMessageError>,
    /// Since when too few others are there for a majority.
    alone_since: Option<u64>,
    /// Since when enough are, and none of them leads, though one has said that it serves.
    leaderless_since: Option<u64>,
    /// Since when all are there, and too few of them have a vote.
    voteless_since: Option<u64>,
    /// Whether a leader has told what is decided, since there were enough.
    has_met_leader: bool,
}

impl PeerStatuses {
    fn heard(&mut self, peer: ReplicaId, status: ReplicaStatus, time: Duration) {
        // Of itself alone.
        self.heard.insert(peer, (ReplicaStatus { replica: peer, ..status }, time));
    }

    pub(super) fn lost(&mut self, peer: ReplicaId) {
        if let Some((status, _)) = self.heard.get_mut(&peer) {
            status.condition = Condition::Unreachable;
        }
    }

    /// Says what is wrong with a message, unless it was the same the last time: the next session may bring it again.
    pub(super) fn garbled(&mut self, peer: ReplicaId, error: &PeerMessageError) {
        if self.garbled.get(&peer) != Some(error) {
            tracing::error!(%peer, %error, "a message of another replica is wrong; the session begins again");
            self.garbled.insert(peer, error.clone());
        }
    }

    /// Takes note of whether enough others are there, and of a leader that says what is decided.
    fn note_company(&mut self, now: u64, is_alone: bool, has_leader: bool) {
        self.alone_since = is_alone.then(|| self.alone_since.unwrap_or(now));
        self.has_met_leader = (has_leader || self.has_met_leader) && !self.is_alone(now);
    }

    /// Takes note of whether all members are there, and too few have a vote: no time heals that. Says so once.
    fn note_votes(&mut self, now: u64, is_voteless: bool) {
        if !is_voteless {
            self.voteless_since = None;
        } else if now.saturating_sub(*self.voteless_since.get_or_insert(now)) == VOTELESS {
            tracing::error!(
                "too many of the replicas have lost their disks: nothing can be decided any more. Stop a replica that still has its disk, \
                 and begin a new cluster from it with `skink restore DIR --data NEW --force-new-cluster`"
            );
        }
    }

    /// Whether too few have a vote, for good.
    fn is_voteless(&self, now: u64) -> bool {
        self.voteless_since.is_some_and(|since| now.saturating_sub(since) >= VOTELESS)
    }

    fn is_alone(&self, now: u64) -> bool {
        self.alone_since.is_some_and(|since| now.saturating_sub(since) >= ALONE)
    }

    /// The same, or nobody who leads can be reached: nothing is ordered for this replica either way.
    pub(super) fn is_cut_off(&self, now: u64) -> bool {
        self.is_alone(now) || self.leaderless_since.is_some_and(|since| now.saturating_sub(since) >= ALONE)
    }

    /// Whether a peer said in this session that it is there.
    fn is_there(&self, peer: ReplicaId) -> bool {
        self.heard.get(&peer).is_some_and(|(status, _)| status.condition != Condition::Unreachable)
    }

    /// Whether a peer serves: it said so a moment ago.
    pub(super) fn serves_now(&self, peer: ReplicaId) -> bool {
        self.says(peer).is_some_and(|condition| condition == Condition::Serving)
    }

    /// Whether one of these members said a moment ago that it catches up.
    pub(super) fn is_any_catching_up(&self, configuration: &Configuration) -> bool {
        configuration.members().iter().any(|member| self.says(*member) == Some(Condition::CatchingUp))
    }

    /// What a peer said a moment ago. One that hangs says nothing long before its session ends.
    pub(super) fn says(&self, peer: ReplicaId) -> Option<Condition> {
        let (status, at) = self.heard.get(&peer)?;
        let is_new = self.time.saturating_sub(*at) < MOMENT;
        Some(status.condition).filter(|condition| is_new && *condition != Condition::Unreachable)
    }

    /// Whether a peer said in this session that it is there, and has a vote.
    pub(super) fn has_vote(&self, peer: ReplicaId) -> bool {
        let is_away = |condition| matches!(condition, Condition::Unreachable | Condition::Removed);
        self.heard.get(&peer).is_some_and(|(status, _)| status.role != Role::Silent && !is_away(status.condition))
    }

    /// Whether a peer said in this session that all that is decided up to an instance is on its disk.
    pub(super) fn has_all(&self, peer: ReplicaId, upto: Instance) -> bool {
        let status = self.of(peer);
        let is_whole = status.condition == Condition::Serving && status.durable >= status.executed;
        // What is not executed may lack its payload.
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
            // This process may have been stopped for a while, or what comes from there is lost.
            Some((status, at)) if self.time.saturating_sub(*at) >= MAX_SILENCE => {
                ReplicaStatus { condition: Condition::Unreachable, ..*status }
            }
            Some((status, _)) => *status,
            None => unknown,
        }
    }

    /// What a peer said in this session to have executed.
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

/// What a replica that has old commands to execute does out of order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EarlyCounts {
    /// Reads that wait now for old commands on their keys.
    pub parked_reads: u64,
    /// Batches of its own clients that wait now for old commands.
    pub parked_batches: u64,
    /// Reads, since the start, that were answered while there were old commands that they did not have to wait for.
    pub reads: u64,
    /// Commands, since the start, that were executed before older ones.
    pub commands: u64,
    /// Old batches, since the start, that were executed from the end of what was missed.
    pub backward_batches: u64,
    /// Ticks that the request waited that waited longest, since the start, while there were old commands.
    pub longest_wait: u64,
}

impl Node {
    /// Whether each of the other members said a moment ago that it serves.
    pub(super) fn all_peers_serve(&self) -> bool {
        self.configuration().members().iter().all(|member| *member == self.own || self.statuses.serves_now(*member))
    }

    pub(super) fn tick_status(&mut self) {
        self.statuses.time = self.engine.environment().clock.elapsed();

        self.compare_clocks();
        self.note_waits();
        let configuration = self.configuration();
        let (is_alone, has_leader) = (!self.reaches_majority(), self.known_decided().is_some());
        // Where the others can't be used either, this one is as good as any: who comes back is to leave it to it to lead.
        let do_others_go_on = self.statuses.leaderless_since.is_some() || self.does_another_serve();
        let is_leaderless = !is_alone && !self.reaches_leader() && do_others_go_on;
        let has_vote = |member: &&ReplicaId| match **member == self.own {
            true => !self.protocol.is_silent(),
            false => self.statuses.has_vote(**member),
        };
        let (members, voters) = (configuration.members(), configuration.members().iter().filter(has_vote).count());
        let are_there = |member: &ReplicaId| *member == self.own || self.statuses.is_there(*member);
        let is_voteless = voters < configuration.majority() && members.iter().all(are_there);
        // Who has just come back hears at once that this one serves again, and so leaves it to it to lead.
        let has_company_again = self.statuses.is_alone(self.now) && !is_alone;
        self.statuses.note_company(self.now, is_alone, has_leader);
        self.statuses.leaderless_since = is_leaderless.then(|| self.statuses.leaderless_since.unwrap_or(self.now));
        self.statuses.note_votes(self.now, is_voteless);
        if self.now.is_multiple_of(SAY) || has_company_again {
            let peers: Vec<ReplicaId> = self.sessions.keys().copied().collect();
            self.say_status(&peers);
        }
    }

    /// Tells peers how this replica stands.
    pub(super) fn say_status(&mut self, peers: &[ReplicaId]) {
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

    /// Whether this member has been without a majority, or without its leader, for a while.
    pub(crate) fn lacks_quorum(&self) -> bool {
        let is_lost = self.down.is_some() || self.statuses.is_cut_off(self.now) || self.statuses.is_voteless(self.now);
        is_lost && !self.is_removed()
    }

    /// Whether this replica can be used.
    pub(crate) fn condition(&self) -> Condition {
        self.own_status().condition
    }

    /// Whether the latest state comparison found a difference that no majority settles.
    pub(crate) fn is_state_disputed(&self) -> bool {
        self.digests.is_disputed() || self.divergence.has_conflict()
    }

    /// The fault, a lack of disk space, that execution is waiting on.
    pub(crate) fn execution_blocked_by(&self) -> Option<&str> {
        self.execution.blocked_by()
    }

    pub(super) fn status_heard(&mut self, peer: ReplicaId, status: ReplicaStatus, time_ms: u64) {
        self.statuses.heard(peer, status, self.engine.environment().clock.elapsed());
        self.clock_heard(peer, time_ms);
        self.note_decided_elsewhere(status.decided);
    }

    pub(super) fn own_status(&self) -> ReplicaStatus {
        let decided = self.protocol.decided();
        let (executed, checkpoint) = (self.settled(), self.engine.last_checkpoint());
        let role = match self.protocol.leadership() {
            _ if self.protocol.is_silent() => Role::Silent,
            Leadership::Leads if self.protocol.is_alone() => Role::Single,
            Leadership::Leads => Role::Leader,
            Leadership::Prepares => Role::Candidate,
            Leadership::Follows(_) => Role::Follower,
            Leadership::Unknown => Role::Searching,
        };
        let known = decided.max(self.statuses.decided());
        let condition = if self.is_removed() {
            Condition::Removed
        } else if self.lacks_room()
            || self.protocol.is_alone() && self.engine.is_disk_full()
            || self.lacks_room_for_checkpoint()
        {
            Condition::DiskFull
        } else if self.statuses.is_voteless(self.now) {
            Condition::NoMajority
        } else if self.transfers.is_receiving() || self.protocol.is_silent() || self.lacks_start() {
            Condition::Installing
        } else if self.down.is_some() || self.statuses.is_cut_off(self.now) {
            Condition::NoMajority
        } else if self.handoffs.is_open()
            // It can't know yet what it has missed.
            || !self.statuses.has_met_leader
            || self.members.have_changed()
            // It refuses requests until it has the state up to where it came in.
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

    /// Whether it has all that is decided, but for what is under way.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.own_status().condition == Condition::Serving
    }

    /// Whether what waits to be executed takes long, however few batches it is.
    pub(crate) fn lacks_many_bytes(&self) -> bool {
        self.execution.is_heavy() && !self.is_over_the_old()
    }

    /// Whether it knows what is decided, and has nearly all of it.
    pub(super) fn misses_little(&self) -> bool {
        self.is_led() && self.lag() <= SMALL_BACKLOG
    }

    /// Batches that are known to be decided, and are not executed here.
    pub(crate) fn lag(&self) -> u64 {
        self.protocol.decided().max(self.statuses.decided()).get().saturating_sub(self.executed().get())
    }

    /// How long the start took to install all segments, where it did.
    pub(crate) fn installation(&self) -> Option<Duration> {
        self.installation
    }

    /// Commands that were decided after this replica came back, and are executed, ahead or in order.
    pub(crate) fn new_commands(&self) -> u64 {
        self.execution.new_commands
    }

    /// Whether a majority is there, and somebody leads it.
    pub(super) fn is_led(&self) -> bool {
        self.statuses.has_met_leader
    }

    /// Whether nothing that was handed over is in memory alone.
    pub(super) fn has_saved_all(&self) -> bool {
        self.engine.last_checkpoint() >= self.handoffs.handed_over()
    }

    /// How all replicas stand, as far as this one knows.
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

    /// The last instance that was executed.
    pub fn executed(&self) -> Instance {
        self.execution.progress.instance
    }

    /// The last instance of which the state is here, with all before it: while a state is handed over, not what that has.
    pub fn settled(&self) -> Instance {
        self.handoffs.base().unwrap_or(self.execution.progress.instance)
    }

    /// Time of the last executed instance, in milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.execution.progress.time_ms
    }

    /// The same, unless keys are still older than that, as a state is being handed over.
    pub fn settled_time_ms(&self) -> Option<u64> {
        (!self.handoffs.is_open()).then(|| self.time_ms())
    }

    /// The same of any command that may have been executed ahead of order, or by a donor. No read is of an earlier time: it would find
    /// keys that had expired for that command.
    pub fn read_time_ms(&self) -> u64 {
        self.time_ms().max(self.execution.early.time_ms)
    }

    /// Commands and batches that were executed, and log writes, since the start.
    pub fn counts(&self) -> (u64, u64, u64) {
        (self.execution.commands, self.execution.batches, self.log.writes_done())
    }

    /// The last instance that anybody is known to have decided, once there is a leader that this replica talks with.
    pub fn known_decided(&self) -> Option<Instance> {
        let is_heard = |leader| leader == self.own || self.statuses.has_heard(leader);
        self.leader().filter(|leader| is_heard(*leader))?;
        Some(self.protocol.decided().max(self.statuses.decided()))
    }

    /// What is executed and answered out of order, as somebody waits for it.
    pub fn early_counts(&self) -> EarlyCounts {
        let early = &self.execution.early;
        EarlyCounts {
            parked_reads: self.reads.parked(),
            parked_batches: if self.is_behind() { early.waiting() as u64 } else { 0 },
            reads: early.reads,
            commands: early.commands,
            backward_batches: early.backward_batches,
            longest_wait: early.longest_wait,
        }
    }

    /// Start of the log file that will be needed next.
    pub fn next_log_file(&self) -> skink_engine::position::LogPosition {
        self.log.next_file()
    }

    /// Batches of own clients that were not executed yet.
    pub fn outstanding(&self) -> usize {
        self.batches.len() + self.handoffs.batches.len()
    }

    /// Whether a checkpoint is asked for or being made.
    pub fn is_taking_checkpoint(&self) -> bool {
        self.checkpoints.is_wanted()
    }

    /// Whether something that was handed in waits for room on the disk.
    pub fn lacks_room(&self) -> bool {
        self.is_full() || self.log.has_refused_payload()
    }

    /// Whether execution waits for room on the disk.
    pub fn is_full(&self) -> bool {
        self.is_stalled() || self.execution.is_full()
    }
}
