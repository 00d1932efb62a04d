//! The periodic check that turns the node's state into alarms, without waiting for a client request.

use super::Shared;
use crate::cluster::status::Condition;
use crate::constants::timeouts::SCRIPT_STUCK_TIMEOUT;
use crate::node::Node;
use crate::types::alarm::Alarm;
use skink_engine::command::WriteKind;
use skink_engine::env::Clock;

/// Raises and clears the alarms that follow from the node's state, and reports all active alarms to the peers.
/// Also publishes the repair log. `has_corruption` carries that part of the state from one check to the next.
pub(super) fn check(shared: &Shared, node: &mut Node, has_corruption: &mut bool) {
    let alarms = &shared.alarms;
    let summary = |alarm: Alarm, holds: bool| alarms.update(alarm, holds.then(|| alarm.summary().to_string()));
    summary(Alarm::MajorityLost, node.is_majority_lost());
    summary(Alarm::StateLost, node.is_state_lost());
    // Its advice would mislead in those two cases.
    summary(Alarm::NoQuorum, node.lacks_quorum() && !node.is_majority_lost() && !node.is_state_lost());
    if node.lacks_quorum() {
        shared.expiry_guard.require_confirmation();
    }
    summary(Alarm::Divergence, node.is_state_disputed());
    alarms.update(Alarm::DiskFull, full_disk(shared, node));
    shared.expiry_guard.check(shared.clock.system_ms(), alarms).ok();
    alarms.update(Alarm::ClockSkew, node.clock_skew());
    alarms.update(Alarm::SlowDisk, node.slow_disk());
    alarms.update(Alarm::MemberUnreached, node.unreached_member());
    if **shared.repairs.lock() != *node.repairs() {
        *shared.repairs.lock() = node.repairs().clone().into();
    }
    // Reads and background work raise this alarm before the node hears of it, and a single server's node never does.
    let corruption = node.corruption();
    if std::mem::replace(has_corruption, corruption.is_some()) || corruption.is_some() {
        alarms.update(Alarm::Corruption, corruption);
    }
    alarms.update(Alarm::UsersDiffer, differing_users(shared, node));
    alarms.update(Alarm::ScriptStuck, shared.script_threads.stuck(SCRIPT_STUCK_TIMEOUT));
    node.report_alarms(alarms.active());
}

fn differing_users(shared: &Shared, node: &mut Node) -> Option<String> {
    let own = (*shared.users.lock())?;
    let peers: Vec<String> = node.compare_users(own).iter().map(|peer| format!("replica {peer}")).collect();
    (!peers.is_empty()).then(|| format!("the users or their passwords differ from those of {}", peers.join(" and ")))
}

fn full_disk(shared: &Shared, node: &Node) -> Option<String> {
    if let Some(fault) = node.execution_blocked_by() {
        return Some(format!("accepted writes are waiting: {fault}"));
    }
    match shared.engine.disk_space().check_disk_space(WriteKind::Add) {
        Err(fault) if fault.is_transient() => Some(format!("writes are refused: {fault}")),
        _ => (node.own_status().condition == Condition::DiskFull)
            .then(|| "the disk is full: the log or an incoming checkpoint is waiting for space".to_string()),
    }
}
