//! Recovery must not fetch, keep or request data that it does not need.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, report, write};
use super::handoff_faults::begun;
use super::members::remove;
use crate::node::Channel;
use crate::node::message::{PeerMessage, Transfer};
use crate::paxos::Request;
use crate::recovery::RecoveryMode;

fn lose_parts(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Transfer(Transfer::Chunk { .. } | Transfer::End { .. }))
}

fn one_of_four_missed_much() -> Cluster {
    let mut cluster = Cluster::of(4, RecoveryMode::Handoff);
    cluster.put(1, "quiet");
    cluster.check_equal(&[1, 2, 3, 4]);
    cluster.kill(3);
    write(&mut cluster, &busy(1000));
    cluster.check_equal(&[1, 2, 4]);
    cluster.run(30);
    cluster
}

/// The checkpoint was admitted based on the free space at the time, and nothing is compacted during a hand-off.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn obsolete_handoff_leaves_disk_space_to_checkpoint() {
    let mut cluster = missed(&[]);
    cluster.kill(3);
    for _ in 0..2 {
        write(&mut cluster, &busy(1500));
        cluster.check_equal(&[1, 2]);
    }
    cluster.kill(2);
    cluster.loses = Some(lose_parts);
    cluster.node(1).core.cx.options.handoff.part = 1;
    cluster.node(1).core.cx.options.handoff.per_tick = 64;
    cluster.start(3);
    cluster.until("a checkpoint comes", |cluster| cluster.node(3).recovery.download.is_receiving());
    cluster.node(1).core.cx.options.handoff.per_tick = 1 << 20;
    cluster.run(20);
    let versions = report(&mut cluster, 3).versions;
    cluster.run(300);
    assert!(cluster.node(3).recovery.phase().is_handoff() && cluster.node(3).recovery.download.is_receiving());
    assert!(
        versions < 400 && report(&mut cluster, 3).versions == versions,
        "{versions}, {:?}",
        report(&mut cluster, 3)
    );
    cluster.loses = None;
    cluster.check_equal(&[1, 3]);
}

#[test]
fn redundant_checkpoint_transfer_is_abandoned() {
    let mut cluster = one_of_four_missed_much();
    let allow = |cluster: &mut Cluster, bytes: usize| {
        for number in [1, 2, 4] {
            let options = &mut cluster.node(number).core.cx.options.handoff;
            (options.per_tick, options.part) = (bytes, bytes.min(1 << 10));
        }
    };
    allow(&mut cluster, 1);
    cluster.loses = Some(lose_parts);
    cluster.heal();
    cluster.until("the hand-off has begun", |cluster| cluster.node(3).recovery.phase().is_handoff());
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    let at_least = cluster.node(1).configuration().start();
    cluster.until("there is a checkpoint", |cluster| {
        cluster.node(1).core.cx.engine.checkpoints().last_checkpoint() >= at_least
    });
    // Request a checkpoint, as the replica does when it briefly has no donor.
    cluster.node(3).core.cx.send_on(Channel::Control, id(1), &PeerMessage::Ask(Request::Checkpoint { at_least }));
    cluster.until("a checkpoint comes", |cluster| cluster.node(3).recovery.download.is_receiving());
    allow(&mut cluster, 1 << 20);
    cluster.until("it has switched configuration", |cluster| cluster.node(3).configuration().id() == 2);
    cluster.run(5);
    assert!(report(&mut cluster, 3).is_done && !cluster.node(3).recovery.download.is_receiving());
}

#[test]
fn full_recipient_pins_no_new_donor_cut() {
    let mut cluster = begun();
    cluster.leave_free(3, 0);
    cluster.node(3).core.execution.set_blocked(Some("no room".into()));
    // Release the cuts, as a donor with a full disk does.
    (1..=2).for_each(|number| cluster.node(number).donor.handoff.release(id(3)));
    for _ in 0..200 {
        cluster.run(1);
        cluster.node(3).core.execution.set_blocked(Some("no room".into()));
        assert!((1..=2).all(|number| cluster.node(number).donor.handoff.cuts() == 0));
    }
    cluster.leave_free(3, 1 << 30);
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = 1 << 20);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn payloads_covered_by_checkpoint_are_not_fetched() {
    let mut cluster = one_of_four_missed_much();
    // With too few up-to-date peers, the replica keeps the headers but not their payloads.
    [2, 4].into_iter().for_each(|number| cluster.cut_off(number));
    cluster.slow_down();
    cluster.start(3);
    cluster.run(3);
    cluster.heal();
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|it| it.is_done));
    cluster.fail_checkpoints_of(3);
    cluster.slow_down();
    cluster.node(3).core.cx.options.handoff.cut_after = u64::MAX / 2;
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    cluster.until("it has switched configuration", |cluster| cluster.node(3).configuration().id() == 2);
    cluster.run(5);
    cluster.kill(3);
    cluster.speed_up();
    cluster.start(3);
    assert!(cluster.node(3).core.ordering.paxos.missing_payloads() > 100, "test precondition");
    // Simulate peers that have already discarded those payloads.
    cluster.loses = Some(|message| matches!(message, PeerMessage::Payload { .. }));
    cluster.run(30);
    cluster.node(1).begin_donation(id(3)).unwrap();
    cluster.until("a checkpoint is installed", |cluster| {
        cluster.node(3).transfer().is_some_and(|it| it.installation.is_some())
    });
    assert_eq!(cluster.node(3).executed(), cluster.node(3).configuration().start());
    assert_eq!(cluster.node(3).core.ordering.paxos.missing_payloads(), 0);
}
