//! A fast-forward discards the replica's own votes, so the donor must have accounted for all of them.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, write};
use crate::core::peers::message::handoff::{CutOffer, Handoff};
use crate::node::message::Transfer;
use crate::recovery::Fallback;
use crate::recovery::RecoveryMode;
use skink_engine::command::Settings;
use skink_engine::version::ClusterVersion;

#[test]
fn late_answer_cannot_skip_newly_accepted_entries() {
    for has_accepted_more in [false, true] {
        let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
        cluster.put(1, "before");
        cluster.run(30);
        let leader = cluster.leader().unwrap();
        let back = leader % 3 + 1;
        // On startup the replica asks for a donor, in the session that stays open.
        cluster.kill(back);
        cluster.heal();
        cluster.run(50);
        let asked_with = cluster.node(back).core.ordering.paxos.accepted();
        let donor = (1..=3).find(|number| *number != back).unwrap();
        if has_accepted_more {
            write(&mut cluster, &busy(5));
            cluster.run(5);
        }
        cluster.write(donor, "missed");
        for _ in 0..3 {
            (1..=3).filter(|number| *number != back).for_each(|number| _ = cluster.cycle(id(number)));
        }
        // The third replica has not reported its new entries yet.
        let fast_forward =
            cluster.node(donor).fast_forward_for(id(back), skink_engine::position::Instance::ZERO).unwrap();
        assert!(fast_forward.instance > asked_with);
        let node = cluster.node(back);
        assert!(node.recovery.asks_donor_instead(&mut node.core, id(donor)));
        node.inject(
            id(donor),
            Handoff::Pinned(CutOffer {
                record: Box::new(fast_forward),
                may_fast_forward: true,
                settings: Settings::at(ClusterVersion::NEWEST),
            }),
        )
        .unwrap();
        node.fast_forward().unwrap();
        assert_eq!(node.recovery.phase().is_handoff(), !has_accepted_more);
        if has_accepted_more {
            assert_eq!(node.fallback(), Some(Fallback::Unusable));
            cluster.check_equal(&[1, 2, 3]);
        }
    }
}

#[test]
fn empty_replica_fast_forwards_before_receiving_headers() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.kill(3);
    write(&mut cluster, &busy(300));
    cluster.run(30);
    cluster.start_empty(3, 1);
    cluster.until("it takes requests", |cluster| cluster.node(3).core.refusal().is_none());
    let bytes = cluster.node(3).core.ordering.wal.frame_bytes();
    assert!(bytes < 1000, "{bytes} bytes of headers were written");
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn stale_checkpoint_is_ignored_during_donor_search() {
    let mut cluster = missed(&busy(300));
    let manifest = cluster.node(1).core.cx.engine.checkpoints().newest_checkpoint().unwrap().manifest().encode().into();
    cluster.node(3).inject(id(1), crate::node::message::PeerMessage::Transfer(Transfer::Begin { manifest })).unwrap();
    assert!(!cluster.node(3).recovery.download.is_receiving());
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn held_read_view_delays_handoff() {
    use super::handoff::{busy, write};
    let mut cluster = super::cluster::Cluster::of(3, crate::recovery::RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3]);
    let held = cluster.node(3).core.execution.read_guard();
    cluster.cut_off(3);
    write(&mut cluster, &busy(2000));
    cluster.check_equal(&[1, 2]);
    cluster.run(30);
    cluster.heal();
    cluster.run(15);
    assert_eq!(cluster.node(3).handoff(), None);
    drop(held);
    cluster.check_equal(&[1, 2, 3]);
}

/// Builds a cluster of five in which replica 5 has fast-forwarded to the end of the log and is in a slow hand-off.
fn five_with_one_that_has_fast_forwarded() -> Cluster {
    let mut cluster = Cluster::of(5, RecoveryMode::Handoff);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    cluster.kill(5);
    write(&mut cluster, &busy(300));
    cluster.check_equal(&[1, 2, 3, 4]);
    // No later entry writes a frame that marks this one as decided.
    cluster.put(1, "last");
    cluster.run(30);
    for number in 1..=4 {
        let options = &mut cluster.node(number).core.cx.options.handoff;
        (options.part, options.per_tick) = (1, 1);
    }
    cluster.start(5);
    cluster.until("it jumps", |cluster| cluster.node(5).executed() > cluster.node(5).settled());
    cluster
}

#[test]
fn fast_forward_target_stays_decided_after_crash() {
    let mut cluster = five_with_one_that_has_fast_forwarded();
    let leader = cluster.leader().unwrap();
    let crashed = [leader, leader % 4 + 1];
    let lost: Vec<u8> = (1..=4).filter(|number| !crashed.contains(number)).collect();
    crashed.iter().for_each(|number| cluster.kill(*number));
    // This write needs the vote of the fast-forwarded replica, in a new round.
    cluster.put(lost[0], "after");
    assert!(cluster.node(5).recovery.phase().is_handoff());
    lost.iter().for_each(|number| cluster.start_empty(*number, 5));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3, 4, 5]);
    cluster.has(5, &["last".into(), "after".into()]);
}

#[test]
fn lagging_replicas_cannot_justify_mutual_fast_forward() {
    let mut cluster = five_with_one_that_has_fast_forwarded();
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    let away: Vec<u8> = (1..=4).filter(|number| *number != leader).take(2).collect();
    let log_end = cluster.node(away[0]).core.ordering.paxos.accepted();
    assert!(cluster.node(leader).fast_forward_for(id(away[0]), log_end).is_some(), "three others have all of it");
    // These two stall while their sessions stay open.
    cluster.write(leader, "later");
    for number in (0..15).flat_map(|_| 1..=5).filter(|number| !away.contains(number)) {
        cluster.node(number).tick().unwrap();
        cluster.cycle(id(number));
    }
    assert!(cluster.node(leader).executed() > log_end && cluster.node(5).recovery.phase().is_handoff());
    assert!(away.iter().all(|number| cluster.node(leader).fast_forward_for(id(*number), log_end).is_none()));
}
