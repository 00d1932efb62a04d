//! Replicas that recover together, or while others fail.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, report, slow, write};
use super::handoff_faults::serves;
use crate::cluster::status::{Condition, ReplicaStatus};
use crate::node::message::PeerMessage;
use crate::recovery::Fallback;
use crate::recovery::RecoveryMode;
use skink_engine::position::Instance;
use std::time::Duration;

/// Neither knows yet what it has missed, and the up-to-date replicas connect later.
#[test]
fn two_recovering_replicas_choose_up_to_date_donor() {
    let mut cluster = Cluster::of(5, RecoveryMode::Handoff);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    [4, 5].into_iter().for_each(|number| cluster.kill(number));
    write(&mut cluster, &busy(1000));
    cluster.check_equal(&[1, 2, 3]);
    cluster.run(30);
    [1, 2, 3].into_iter().for_each(|number| cluster.cut_off(number));
    [4, 5].into_iter().for_each(|number| cluster.start(number));
    cluster.run(3);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    for number in [4, 5] {
        let report = report(&mut cluster, number);
        assert!(report.is_done && report.donor.get() <= 3, "{report:?}");
        assert!(cluster.node(number).counts().0 < 100, "it executed what was missed");
        assert_eq!(cluster.node(number).fallback(), None);
    }
}

#[test]
fn data_from_failed_donor_is_not_resent() {
    let mut cluster = missed(&busy(900));
    slow(&mut cluster);
    cluster.until("a donor has a cut", |cluster| cluster.node(3).handoff().is_some());
    let other = 3 - report(&mut cluster, 3).donor.get();
    cluster.until("a segment is here", |cluster| report(cluster, 3).segments.0 > 0);
    let first = report(&mut cluster, 3);
    assert!(first.versions > 200 && !first.is_done, "{first:?}");
    cluster.kill(first.donor.get());
    cluster.node(other).core.cx.options.handoff.per_tick = 1 << 20;
    // Overwrite some keys that have already been transferred.
    let answers: Vec<_> = (0..20).map(|number| cluster.write(other, &format!("busy/{number}"))).collect();
    cluster.until("another donor takes over", |cluster| cluster.node(3).handoff().is_some_and(|it| it.is_done));
    let last = report(&mut cluster, 3);
    // The second donor sends the incomplete segment, which has about half of the 500 keys, and the overwritten keys.
    assert!(last.donor.get() == other && last.versions - first.versions < 300, "{first:?}, then {last:?}");
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

/// Replaying the whole log is possible here, but its duration grows with the log.
#[test]
fn empty_replica_serves_without_replaying_whole_log() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    for number in [1, 2, 3] {
        cluster.node(number).core.cx.options.checkpoint_log_bytes = 1 << 30;
        cluster.node(number).core.cx.options.checkpoint_interval = Duration::from_secs(1 << 20);
    }
    write(&mut cluster, &busy(900));
    cluster.run(30);
    slow(&mut cluster);
    for number in [1, 2] {
        assert_eq!(cluster.node(number).status().replicas[0].checkpoint, Instance::ZERO);
        cluster.node(number).core.cx.options.handoff.per_tick = 64;
    }
    cluster.start_empty(3, 1);
    cluster.until("it takes requests", |cluster| {
        let node = cluster.node(3);
        assert!(!node.is_up_to_date() || node.core.refusal().is_none(), "it says that it serves");
        node.core.refusal().is_none()
    });
    serves(&mut cluster, "other", "busy/9");
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20;
    }
    cluster.check_equal(&[1, 2, 3]);
    // Its barrier is in its WAL but not in its checkpoint.
    cluster.kill(3);
    cluster.start(3);
    assert_eq!(cluster.node(3).core.refusal(), None);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn reports_fallback_reason() {
    let mut cluster = missed(&busy(50));
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).fallback(), Some(Fallback::SmallLag));
    cluster.kill(3);
    write(&mut cluster, &busy(900));
    for number in [1, 2] {
        cluster.node(number).core.cx.options.out_of_order_lag = 0;
    }
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(cluster.node(3).fallback(), Some(Fallback::Refused));
}

#[test]
fn silent_donors_cause_fallback_to_replay() {
    let mut cluster = missed(&busy(900));
    cluster.loses = Some(|message| matches!(message, PeerMessage::Handoff(_)));
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!((cluster.node(3).fallback(), cluster.node(3).handoff()), (Some(Fallback::Silence), None));
    cluster.has(3, &busy(500));
}

/// R3. The recovering replica has the highest ID, which wins when two campaign at once.
#[test]
fn recovering_replica_does_not_lead_if_another_can() {
    let mut cluster = missed(&busy(900));
    for number in [1, 2] {
        cluster.node(number).core.cx.options.handoff.per_tick = 64;
    }
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).handoff().is_some_and(|it| it.versions > 0));
    // Wait until all replicas have exchanged their status.
    cluster.run(20);
    let leader = cluster.leader().unwrap();
    assert_ne!(leader, 3);
    cluster.kill(leader);
    let mut leaders = Vec::new();
    while !report(&mut cluster, 3).is_done {
        cluster.tick();
        leaders.extend(cluster.leader().filter(|leader| leaders.last() != Some(leader)));
    }
    assert_eq!(leaders, [3 - leader]);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
}

/// The recovering replica has the highest ID. It must learn its peer's status before any election, whatever the timing
/// of the periodic status messages.
#[test]
fn restart_during_election_defers_to_serving_replica() {
    for ticks in 0..10 {
        let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
        cluster.put(1, "quiet");
        cluster.check_equal(&[1, 2, 3]);
        cluster.kill(3);
        write(&mut cluster, &busy(20));
        cluster.run(ticks);
        let leader = cluster.leader().unwrap();
        cluster.kill(leader);
        cluster.run(3);
        cluster.start(3);
        cluster.until("a leader is elected", |cluster| cluster.leader().is_some());
        assert_eq!(cluster.leader(), Some(3 - leader), "after {ticks} ticks");
    }
}

/// The survivor has long reported a lost quorum. That ends as soon as this replica connects, before a leader is
/// elected.
#[test]
fn lone_survivor_donates_and_leads() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(1000));
    cluster.check_equal(&[1, 2]);
    let leader = cluster.leader().unwrap();
    cluster.kill(leader);
    cluster.run(150);
    cluster.start(3);
    cluster.until("it serves", |cluster| cluster.serves(3));
    assert_eq!((cluster.leader(), cluster.node(3).handoff().is_some()), (Some(3 - leader), true));
}

/// The recovering peer may be reading a long WAL, and do nothing else during that time.
#[test]
fn reports_serving_while_awaiting_recovering_peer() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3]);
    let leader = cluster.leader().unwrap();
    let (left, back) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.kill(leader);
    let node = cluster.node(left);
    let catches_up = ReplicaStatus { condition: Condition::CatchingUp, ..node.own_status() };
    for _ in 0..150 {
        node.on_peer_status(id(back), catches_up, node.machine_ms());
        node.tick().unwrap();
    }
    assert_eq!((node.needs_discovery(), node.own_status().condition), (true, Condition::Serving));
}

/// Few keys changed, so almost nothing is sent; the donor's cost is the scan over all keys.
#[test]
#[ignore = "slow: takes several seconds"]
fn scanned_keys_count_towards_donor_rate_limit() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    write(&mut cluster, &(0..4000).map(|number| format!("quiet/{number}")).collect::<Vec<_>>());
    cluster.node(3).checkpoint(Box::new(|_| ()));
    cluster.run(30);
    cluster.kill(3);
    write(&mut cluster, &vec!["busy".to_string(); 200]);
    // After a restart a donor no longer knows which keys were deleted earlier, so it has to list all of them.
    for number in [1, 2] {
        cluster.check_equal(&[1, 2]);
        cluster.kill(number);
        cluster.start(number);
    }
    cluster.check_equal(&[1, 2]);
    cluster.run(30);
    for number in [1, 2] {
        cluster.node(number).core.cx.engine.store().install_all().unwrap();
        // Keys that are not in an index image are scanned all at once.
        cluster.node(number).core.cx.engine.checkpoints().images().refresh_images(0).unwrap();
        let options = &mut cluster.node(number).core.cx.options.handoff;
        (options.part, options.per_tick) = (128 << 10, 128 << 10);
    }
    cluster.heal();
    cluster.until("a chunk has arrived", |cluster| cluster.node(3).handoff().is_some_and(|it| it.keys > 0));
    cluster.run(4);
    let so_far = report(&mut cluster, 3);
    assert!(so_far.versions <= 1 && so_far.keys < 3000, "{so_far:?}");
    cluster.check_equal(&[1, 2, 3]);
}
