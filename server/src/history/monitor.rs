//! Turns changes in the replica's published state into events, so that the replica knows nothing of the history.

use super::{Event, History, Kind};
use skink_engine::command::{Activity, EndedMove, Ownership};
use skink_engine::position::Instance;
use skink_replication::paxos::ReplicaId;
use skink_replication::recovery::{RecoveryReport, RecoveryState};
use skink_replication::repair_log::{Repair, RepairLog};
use skink_replication::runtime::Replica;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum time between checkpoint events. A hot key causes several checkpoints per second.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// The replica's state at the last poll.
pub(crate) struct Monitor {
    leader: Option<ReplicaId>,
    configuration: u32,
    checkpoint: Instance,
    checkpoint_due: Instant,
    /// The state of recovery, and its duration, which tells one finished recovery from the next.
    recovery: (RecoveryState, Option<Duration>),
    /// The repairs that the history has.
    repairs: Arc<RepairLog>,
    ownership: Arc<Ownership>,
}

impl Monitor {
    pub(crate) fn new(replica: &Replica) -> Monitor {
        Monitor {
            leader: None,
            configuration: replica.status().configuration,
            checkpoint: replica.last_checkpoint(),
            checkpoint_due: Instant::now(),
            recovery: Default::default(),
            repairs: Arc::default(),
            ownership: replica.engine().store().ownership(),
        }
    }

    /// Records what has changed since the last call.
    pub(crate) fn poll(&mut self, replica: &Replica, history: &History) {
        let record = |kind, detail: String| history.record(Event::new(kind, detail));
        let status = replica.status();
        if replica.is_clustered() && changes(&mut self.leader, status.leader) {
            let elected = status.leader.map(|leader| format!("replica {leader} is the leader"));
            record(Kind::Election, elected.unwrap_or_else(|| "no leader is known".into()));
        }
        if changes(&mut self.configuration, status.configuration) {
            let (number, after) = (status.configuration, status.start);
            record(Kind::Membership, format!("configuration {number} is in force after instance {after}"));
        }
        if let Some(report) = replica.recovery()
            && changes(&mut self.recovery, (report.state, report.up_to_date))
            && let Some(detail) = describe(&report)
        {
            record(Kind::Recovery, detail);
        }
        if Instant::now() >= self.checkpoint_due && changes(&mut self.checkpoint, replica.last_checkpoint()) {
            self.checkpoint_due = Instant::now() + CHECKPOINT_INTERVAL;
            record(Kind::Checkpoint, format!("durable at instance {}", self.checkpoint));
        }
        let previous = std::mem::replace(&mut self.ownership, replica.engine().store().ownership());
        for detail in describe_steps(&previous, &self.ownership) {
            tracing::info!("{detail}");
            record(Kind::Shard, detail);
        }
        for fault in replica.engine().archive().take_gaps() {
            record(Kind::Backup, format!("the restorable history has a gap: {}", fault.without_advice()));
        }
        for corruption in replica.engine().archive().points().take_corrupt() {
            record(Kind::Checkpoint, corruption);
        }
        let repairs = replica.repairs();
        if repairs != self.repairs && history.record_once(repairs.repairs().flat_map(repair_events)) {
            self.repairs = repairs;
        }
        for (alarm, detail) in replica.alarms().take_changes() {
            let raised = detail.map(|detail| format!("{alarm} raised: {detail}"));
            record(Kind::Alarm, raised.unwrap_or_else(|| format!("{alarm} cleared")));
        }
    }
}

/// Stores `new`, and returns whether it differs.
fn changes<T: PartialEq + Copy>(known: &mut T, new: T) -> bool {
    std::mem::replace(known, new) != new
}

/// Returns the events of a repair. A repair spans restarts, so they depend only on the repair log: every process
/// derives the same ones.
fn repair_events(repair: &Repair) -> impl Iterator<Item = Event> {
    let Repair { number, kind, file, reason, began_ms, finished_ms } = repair;
    let event = |time_ms, detail| Event::new(Kind::Recovery, detail).at_time(time_ms);
    let began = event(*began_ms, format!("repair {number} ({kind}) began: {file} is damaged {reason}"));
    let finished = finished_ms.map(|time_ms| event(time_ms, format!("repair {number} ({kind}) finished: {file}")));
    std::iter::once(began).chain(finished)
}

fn describe(report: &RecoveryReport) -> Option<String> {
    let (mode, missed) = (report.mode, report.old_batches);
    let Some(total) = report.up_to_date else {
        let is_behind = report.state == RecoveryState::CatchingUp && missed > 0;
        return is_behind.then(|| format!("catching up on {missed} batches ({mode})"));
    };
    let timing = |what: &str, time: Option<Duration>| time.map(|time| format!("{what} {} ms", time.as_millis()));
    let parts = [
        Some(format!("up to date after {} ms, {missed} batches ({mode})", total.as_millis())),
        timing("first answer after", report.first_answer),
        timing("installation took", report.transfer.map_or(report.installation, |it| it.installation)),
        report.handoff.map(|it| format!("{} bytes from replica {}", it.bytes, it.donor)),
        report.transfer.map(|it| {
            format!("checkpoint of {} bytes from replica {} in {} ms", it.bytes.1, it.donor, it.download.as_millis())
        }),
    ];
    Some(parts.into_iter().flatten().collect::<Vec<_>>().join("; "))
}

/// Describes what has happened to the shard's slots between two polls.
fn describe_steps(previous: &Ownership, current: &Ownership) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(EndedMove { moved, failure }) =
        current.last_move.as_ref().filter(|_| current.last_move != previous.last_move)
    {
        let outcome = failure.as_ref().map_or("has finished".into(), |reason| format!("was aborted: {reason}"));
        lines.push(format!("the move of slots {} to shard {} {outcome}", moved.slots, moved.peer));
    }
    if let Some(slots) = current.slots.as_ref().filter(|_| current.slots != previous.slots) {
        lines.push(if slots.is_empty() {
            "this shard owns no slots".into()
        } else {
            format!("this shard owns slots {slots}")
        });
    }
    if current.activity != previous.activity && current.activity != Activity::Idle {
        lines.push(format!("this shard is {}", current.activity));
    }
    lines
}
