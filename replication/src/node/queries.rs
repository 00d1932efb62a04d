//! Read-only queries of a node's state, for its runtime.

use super::Node;
use crate::batch::WriteError;
use crate::cluster::status::{ClusterStatus, Condition, Incidents, ReplicaStatus};
use crate::core::peers::clocks::{OrderedTime, TimeSource};
use crate::parallelizer::driver::ParallelExecutor;
use crate::parallelizer::pool::TimeSlices;
use crate::paxos::{Configuration, Heartbeat, Leadership, MembershipChange, ReplicaId};
use crate::recovery::{Fallback, HandoffReport, OutOfOrderCounts, TransferReport};
use crate::repair_log::RepairLog;
use skink_engine::position::{Instance, LogPosition};
use std::sync::Arc;
use std::time::Duration;

impl Node {
    // ---- the cluster ----

    /// Returns the configuration in effect on this replica.
    pub fn configuration(&self) -> &Configuration {
        self.core.configuration()
    }

    pub(crate) fn leads(&self) -> bool {
        self.core.ordering.leads()
    }

    /// Returns the reply to heartbeat requests that arrive while the node is busy, or `None` if it gives none.
    pub(crate) fn heartbeat_reply(&self) -> Option<Heartbeat> {
        let is_suspended = |peer: &ReplicaId| self.core.ordering.divergence.suspended(*peer).is_some();
        self.core.paxos().heartbeat_reply().filter(|_| !self.configuration().members().iter().any(is_suspended))
    }

    /// Returns whether this replica has been removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.core.ordering.is_removed()
    }

    /// Returns whether this replica should query its peers for the membership: it reaches no quorum or no leader, or it
    /// was removed and does not know which members are aware of that.
    pub fn needs_discovery(&self) -> bool {
        self.discovery.is_needed(&self.core, self.changes.is_pending())
    }

    /// Returns the members to query for the membership, which also informs them of it. A member without a session may
    /// know none of the remaining ones.
    pub fn members_to_query(&self) -> Vec<ReplicaId> {
        self.discovery.members_to_query(&self.core, self.changes.is_pending())
    }

    /// Returns the members that this removed replica must still hear from, because a local client waits for them to
    /// switch configuration or they may need its checkpoint to do so.
    pub fn awaited(&self) -> Vec<ReplicaId> {
        self.discovery.awaited(&self.core, self.changes.is_pending())
    }

    /// Returns whether a local client waits for a change, which is resubmitted periodically.
    pub fn awaits_change(&self) -> bool {
        self.changes.is_pending()
    }

    /// Returns why this replica would reject the change now, if it would.
    pub fn objection_to(&self, change: &MembershipChange) -> Option<WriteError> {
        self.changes.objection_to(&self.core, &self.recovery, change)
    }

    /// Returns the incarnations of the members' disks. This replica's own is included only after its barrier.
    pub fn known_incarnations(&self) -> Vec<(ReplicaId, u64)> {
        self.core.ordering.known_incarnations()
    }

    pub(crate) fn own_status(&self) -> ReplicaStatus {
        self.recovery.status(&self.core, &self.checkpoints)
    }

    /// Like `own_status`, but a shutdown hides any other condition.
    pub(super) fn reported_status(&self) -> ReplicaStatus {
        let status = self.own_status();
        if self.health.is_stopping() { ReplicaStatus { condition: Condition::Stopped, ..status } } else { status }
    }

    /// Returns whether a shutdown has begun and needs no further leader change: a peer leads, or none could.
    pub fn has_handed_over(&self) -> bool {
        let paxos = self.core.paxos();
        let leads = matches!(paxos.leadership(), Leadership::Leads | Leadership::Prepares);
        // A candidate may need this replica's promise and payloads until it has synchronized its followers.
        self.health.is_stopping() && (!leads && paxos.accepts() || !self.health.has_successor(&self.core))
    }

    /// Returns the status of all replicas, as far as this one knows it.
    pub fn status(&self) -> ClusterStatus {
        let (own, configuration) = (self.core.cx.id, self.configuration());
        let statuses = self.core.statuses();
        let of = |member: &ReplicaId| if *member == own { self.reported_status() } else { statuses.of(*member) };
        let broken_links = |from: &ReplicaId| {
            let from = *from;
            self.core.cx.peers.overdue.of(from).into_iter().flatten().map(move |to| (from, *to))
        };
        ClusterStatus {
            own,
            leader: self.core.ordering.leader(),
            configuration: configuration.id(),
            start: configuration.start(),
            replicas: configuration.members().iter().chain(self.is_removed().then_some(&own)).map(of).collect(),
            peer_alarms: self.core.cx.peers.alarms.of(configuration.members()),
            addresses: self.core.cx.peers.addresses.clone(),
            overdue: self.overdue_members(),
            peer_overdue: configuration.members().iter().flat_map(broken_links).collect(),
        }
    }

    /// Returns the counts of outages, leader changes and failed peers, as of the last tick.
    pub fn incidents(&self) -> Incidents {
        self.health.incidents()
    }

    /// Returns the other members that have not reported recently.
    pub(super) fn overdue_members(&self) -> Vec<ReplicaId> {
        let is_overdue =
            |it: &ReplicaId| *it != self.core.cx.id && self.core.statuses().recent_condition(*it).is_none();
        self.configuration().members().iter().copied().filter(is_overdue).collect()
    }

    // ---- availability ----

    /// Returns whether requests are accepted and answered as soon as their keys are available: a quorum is reachable,
    /// and this replica need not replay everything first.
    pub fn is_serving(&self) -> bool {
        self.recovery.is_serving(&self.core) && !self.is_state_lost()
    }

    /// Returns whether this replica votes, has caught up since it started, and has saved all state that it received. A
    /// replica may lose its disk while all others are ready.
    pub fn is_ready(&self) -> bool {
        self.health.is_ready(&self.core, &self.recovery, &self.checkpoints) && !self.is_state_disputed()
    }

    /// Returns whether a peer may give up its files on the strength of this replica: it is ready, in contact with a
    /// quorum, and knows of no corruption.
    pub fn is_reliable(&self) -> bool {
        self.is_ready() && self.is_serving() && !self.lacks_quorum() && self.corruption().is_none()
    }

    /// Returns whether so many members have new disks that the others can never form a quorum.
    pub fn is_majority_lost(&self) -> bool {
        self.core.statuses().is_voteless(self.core.cx.now) && !self.is_removed()
    }

    /// Returns whether all members are reachable and none has the state.
    pub fn is_state_lost(&self) -> bool {
        self.health.is_state_lost()
    }

    /// Returns whether this is a standalone replica whose state, from now on, includes every acknowledged write.
    pub fn is_current_standalone(&self) -> bool {
        self.core.execution.is_standalone_replay_complete(&self.core.ordering) && self.is_in_order()
    }

    /// Returns whether this member has been without a quorum, or without a leader, for a while.
    pub(crate) fn lacks_quorum(&self) -> bool {
        let (statuses, now) = (self.core.statuses(), self.core.cx.now);
        (self.core.ordering.is_down() || statuses.is_cut_off(now) || statuses.is_voteless(now)) && !self.is_removed()
    }

    /// Returns whether the node is stalled on a full disk. It then takes no part in the cluster, and the runtime should
    /// close its sessions.
    pub fn is_stalled(&self) -> bool {
        self.core.is_stalled()
    }

    /// Returns whether requests are waiting for a long script or command, so that their timeouts do not run.
    pub(crate) fn is_request_clock_paused(&self) -> bool {
        self.core.cx.request_clock.is_paused_at(self.core.cx.now)
    }

    /// Returns whether the leader of a working cluster runs a long script.
    pub(crate) fn awaits_long_script(&self) -> bool {
        self.is_request_clock_paused() && self.scripts.is_round_long(&self.core.cx)
    }

    /// Returns the bytes of the WAL that are not durable yet, all of which are in memory.
    pub fn unwritten_bytes(&self) -> usize {
        self.core.ordering.wal.buffered_bytes()
    }

    /// Returns whether execution is waiting for disk space.
    pub fn is_full(&self) -> bool {
        self.core.is_full()
    }

    /// Returns whether any submitted work is waiting for disk space.
    pub fn lacks_disk_space(&self) -> bool {
        self.core.lacks_disk_space()
    }

    /// Returns whether this replica cannot catch up because its disk is full, while the others serve without it.
    pub fn is_stuck_for_space(&self) -> bool {
        self.health.is_stuck_for_space(&self.core, &self.recovery)
    }

    /// Returns the disk-full error that blocks execution.
    pub(crate) fn execution_blocked_by(&self) -> Option<&str> {
        self.core.execution.blocked_by()
    }

    /// Whether the latest state comparison found a difference that no majority settles.
    pub(crate) fn is_state_disputed(&self) -> bool {
        self.checkpoints.digests.is_disputed(self.core.configuration()) || self.core.ordering.divergence.has_conflict()
    }

    /// Describes the corruption of a member's segments, from its detection until its repair is durable.
    pub fn corruption(&self) -> Option<String> {
        self.health.corruption.describe(&self.core)
    }

    /// Returns whether the runtime must shut down gracefully and start again, to repair a segment.
    pub fn wants_restart(&self) -> bool {
        self.health.corruption.wants_restart()
    }

    /// Returns the recent repairs.
    pub fn repairs(&self) -> &RepairLog {
        self.health.corruption.log()
    }

    // ---- progress ----

    /// Returns the last instance executed in order.
    pub fn executed(&self) -> Instance {
        self.core.executed()
    }

    /// Returns the last instance up to which the state is complete. During a hand-off, that is where the hand-off
    /// began.
    pub fn settled(&self) -> Instance {
        self.recovery.settled(&self.core)
    }

    /// Returns whether the state reflects exactly a log prefix, with nothing executed out of order or in part.
    pub fn is_in_order(&self) -> bool {
        self.core.execution.is_in_order()
    }

    /// Returns the last instance with a command executed out of order. Irrelevant once in-order execution has reached
    /// it.
    pub fn last_out_of_order(&self) -> Instance {
        self.core.execution.last_out_of_order()
    }

    /// Returns the last instance known to be decided on any replica, or `None` until a leader has been heard from.
    pub fn known_decided(&self) -> Option<Instance> {
        self.core.known_decided()
    }

    /// Returns the number of batches that are known to be decided but are not executed here.
    pub(crate) fn lag(&self) -> u64 {
        self.core.lag()
    }

    /// Returns whether the backlog has so many bytes that it is slow to execute, however few batches it has.
    pub(crate) fn has_heavy_backlog(&self) -> bool {
        self.core.has_heavy_backlog()
    }

    /// Returns the number of local batches that are not yet executed, and of unanswered submissions of script calls.
    pub fn outstanding(&self) -> usize {
        self.core.ordering.batches.len() + self.recovery.held_batches() + self.scripts.outstanding()
    }

    /// Returns whether the runtime is running a script round, whose end it will report.
    pub fn is_running_round(&self) -> bool {
        self.scripts.is_running_round()
    }

    /// Returns whether a quorum and a leader are reachable.
    pub fn can_commit(&self) -> bool {
        self.core.ordering.can_commit(&self.core.cx.peers)
    }

    /// Returns the time of the last executed instance, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.core.execution.progress().time_ms
    }

    /// Like [`Node::time_ms`], but returns `None` during a hand-off, when some keys are still older than that.
    pub fn settled_time_ms(&self) -> Option<u64> {
        (!self.recovery.phase().is_handoff()).then(|| self.time_ms())
    }

    /// Like [`Node::time_ms`], but also covers commands that may have been executed out of order or by a donor. Reads
    /// must not use an earlier time, or they would find keys that had expired for such a command.
    pub fn read_time_ms(&self) -> u64 {
        self.core.execution.read_time_ms()
    }

    /// Returns the ordered time, for comparison with the members' clocks.
    pub(crate) fn ordered_time(&self) -> OrderedTime {
        let cx = &self.core.cx;
        cx.peers.clocks.ordered_time(self.read_time_ms(), self.configuration().majority(), cx.elapsed())
    }

    /// Returns the cluster time in milliseconds since the Unix epoch, or `None` until the clocks have been compared.
    pub fn cluster_time_ms(&self) -> Option<u64> {
        self.core.cx.peers.clocks.are_compared().then(|| self.core.cx.timestamp().ms())
    }

    /// Returns where the cluster time comes from, so that other threads can read it.
    pub(crate) fn time_source(&self) -> TimeSource {
        self.core.cx.peers.clocks.source()
    }

    /// Describes how the system clock differs from the cluster time, if they do not agree.
    pub(crate) fn clock_skew(&self) -> Option<String> {
        self.core.cx.peers.clocks.skew(self.core.cx.clock())
    }

    /// Describes a member that this replica has not reached for minutes since its start, although its peers do.
    pub(crate) fn unreached_member(&self) -> Option<String> {
        let member = self.health.unreached_member()?;
        Some(format!("this replica has not reached replica {member} since it started, although another replica does"))
    }

    /// Describes this replica's disk, if it is much slower than those of a quorum.
    pub(crate) fn slow_disk(&self) -> Option<String> {
        self.health.disk_speed.problem(&self.core)
    }

    /// Returns the start position of the next WAL file that will be needed.
    pub fn next_wal_file(&self) -> LogPosition {
        self.core.ordering.wal.next_file()
    }

    /// Returns whether a checkpoint is requested or in progress.
    pub fn is_taking_checkpoint(&self) -> bool {
        self.checkpoints.is_wanted()
    }

    /// Returns the handle that tells when the pool's threads are executing, if the pool has threads.
    pub fn time_slices(&self) -> Option<Arc<TimeSlices>> {
        self.core.execution.workers.executor()?.time_slices()
    }

    // ---- recovery ----

    /// Returns whether only the tail of the WAL has been read, so that Paxos is paused.
    pub fn has_unread_wal(&self) -> bool {
        self.core.ordering.has_unread_wal()
    }

    /// Returns the progress of the current or last hand-off to this replica.
    pub fn handoff(&self) -> Option<HandoffReport> {
        self.recovery.handoff_report()
    }

    /// During a hand-off, returns the percentage of each segment that has been received.
    pub fn handoff_percent(&self) -> Option<impl Iterator<Item = u8>> {
        self.recovery.handoff_percent()
    }

    /// Returns why the last donor request did not lead to a hand-off.
    pub fn fallback(&self) -> Option<Fallback> {
        self.recovery.fallback()
    }

    /// Returns the progress of the incoming checkpoint, or of the last one that was installed.
    pub fn transfer(&self) -> Option<TransferReport> {
        self.recovery.download.report()
    }

    /// Returns the time taken to install all segments at startup, if they were installed up front.
    pub(crate) fn installation(&self) -> Option<Duration> {
        self.recovery.installation()
    }

    /// Returns the peers that are being sent a checkpoint.
    pub fn donations(&self) -> Vec<ReplicaId> {
        self.donor.checkpoint.receivers(self.core.cx.now)
    }

    // ---- counters ----

    /// Returns the numbers of executed commands, executed batches and WAL writes since startup.
    pub fn counts(&self) -> (u64, u64, u64) {
        let totals = self.core.execution.totals();
        (totals.commands, totals.batches, self.core.ordering.wal.writes_done())
    }

    /// Returns the number of executed commands, in or out of order, that were decided after this replica rejoined.
    pub(crate) fn new_commands(&self) -> u64 {
        self.core.execution.totals().new_commands
    }

    /// Returns the counters of out-of-order execution.
    pub fn out_of_order_counts(&self) -> OutOfOrderCounts {
        self.recovery.speedy.counts(&self.core, &self.reads)
    }

    /// Returns the number of batches since startup whose commands several workers could execute concurrently.
    pub fn parallel_batches(&self) -> u64 {
        self.core.execution.workers.executor().map_or(0, ParallelExecutor::parallel)
    }

    /// Returns the longest pause that the last checkpoint caused on the consensus thread, for taking the cut or
    /// trimming the log. Waits for a disk or a segment that the checkpoint keeps busy are not included.
    pub fn checkpoint_stall(&self) -> Duration {
        self.checkpoints.stall()
    }

    /// Returns the number of ticks since startup in which this replica, as leader, held back proposals for a member,
    /// including itself.
    pub fn flow_control_ticks(&self) -> u64 {
        self.flow.held_ticks()
    }

    /// Returns the storage debt of the cluster, in percent. Above 100, the leader throttles all writes.
    pub fn cluster_debt(&self) -> u16 {
        self.flow.debt()
    }
}
