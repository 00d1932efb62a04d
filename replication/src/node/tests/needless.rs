//! What is fetched, kept or asked for on the way back, and is of no use.

use super::cluster::{Cluster, id};
use super::handoff::{busy, missed, report, write};
use super::hindered::begun;
use super::members::remove;
use crate::node::Channel;
use crate::node::message::{PeerMessage, Transfer};
use crate::paxos::Request;
use crate::recovery::RecoveryMode;

fn lose_parts(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::Transfer(Transfer::Part { .. } | Transfer::End { .. }))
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

/// The checkpoint was let in for the room that there was, and nothing is compacted during a hand-off.
#[test]
fn a_hand_off_whose_headers_are_gone_leaves_the_room_to_the_checkpoint() {
    let mut cluster = missed(&[]);
    cluster.kill(3);
    for _ in 0..2 {
        write(&mut cluster, &busy(1500));
        cluster.check_equal(&[1, 2]);
    }
    cluster.kill(2);
    cluster.loses = Some(lose_parts);
    cluster.node(1).options.handoff.part = 1;
    cluster.node(1).options.handoff.per_tick = 64;
    cluster.start(3);
    cluster.until("a checkpoint comes", |cluster| cluster.node(3).transfers.is_receiving());
    cluster.node(1).options.handoff.per_tick = 1 << 20;
    cluster.run(20);
    let versions = report(&mut cluster, 3).versions;
    cluster.run(300);
    assert!(cluster.node(3).handoffs.is_open() && cluster.node(3).transfers.is_receiving());
    assert!(
        versions < 400 && report(&mut cluster, 3).versions == versions,
        "{versions}, {:?}",
        report(&mut cluster, 3)
    );
    cluster.loses = None;
    cluster.check_equal(&[1, 3]);
}

#[test]
fn a_checkpoint_is_given_up_when_its_state_was_reached_in_another_way() {
    let mut cluster = one_of_four_missed_much();
    let allow = |cluster: &mut Cluster, bytes: usize| {
        for number in [1, 2, 4] {
            let options = &mut cluster.node(number).options.handoff;
            (options.per_tick, options.part) = (bytes, bytes.min(1 << 10));
        }
    };
    allow(&mut cluster, 1);
    cluster.loses = Some(lose_parts);
    cluster.heal();
    cluster.until("it has begun", |cluster| cluster.node(3).handoffs.is_open());
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    let at_least = cluster.node(1).configuration().start();
    cluster.until("there is a checkpoint", |cluster| cluster.node(1).engine.last_checkpoint() >= at_least);
    // As it does where it was without a donor for a moment.
    cluster.node(3).send(id(1), Channel::Control, &PeerMessage::Ask(Request::Checkpoint { at_least }));
    cluster.until("a checkpoint comes", |cluster| cluster.node(3).transfers.is_receiving());
    allow(&mut cluster, 1 << 20);
    cluster.until("it has gone over", |cluster| cluster.node(3).configuration().id() == 2);
    cluster.run(5);
    assert!(report(&mut cluster, 3).is_done && !cluster.node(3).transfers.is_receiving());
}

#[test]
fn who_has_no_room_for_what_is_handed_over_makes_no_donor_keep_a_new_cut() {
    let mut cluster = begun();
    cluster.leave_free(3, 0);
    cluster.node(3).execution.note_room(Some("no room"));
    // As one does whose own disk is full.
    (1..=2).for_each(|number| cluster.node(number).handoffs.donor.let_go(id(3)));
    for _ in 0..200 {
        cluster.run(1);
        cluster.node(3).execution.note_room(Some("no room"));
        assert!((1..=2).all(|number| cluster.node(number).handoffs.donor.cuts() == 0));
    }
    cluster.leave_free(3, 1 << 30);
    (1..=2).for_each(|number| cluster.node(number).options.handoff.per_tick = 1 << 20);
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn no_payload_is_asked_for_that_a_checkpoint_at_the_stop_sign_has() {
    let mut cluster = one_of_four_missed_much();
    // With too few others that have all, it keeps the headers, without their payloads.
    [2, 4].into_iter().for_each(|number| cluster.cut_off(number));
    cluster.slow_down();
    cluster.start(3);
    cluster.run(3);
    cluster.heal();
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|it| it.is_done));
    cluster.fail_checkpoints_of(3);
    cluster.slow_down();
    cluster.node(3).options.handoff.cut_after = u64::MAX / 2;
    assert_eq!(cluster.change(1, remove(4)), Ok(()));
    cluster.until("it has gone over", |cluster| cluster.node(3).configuration().id() == 2);
    cluster.run(5);
    cluster.kill(3);
    cluster.speed_up();
    cluster.start(3);
    assert!(cluster.node(3).protocol.missing_payloads() > 100, "else nothing is shown");
    // As where the others have let go of those.
    cluster.loses = Some(|message| matches!(message, PeerMessage::Payload { .. }));
    cluster.run(30);
    cluster.node(1).begin_donation(id(3)).unwrap();
    cluster.until("a checkpoint is installed", |cluster| {
        cluster.node(3).transfer().is_some_and(|it| it.installation.is_some())
    });
    assert_eq!(cluster.node(3).executed(), cluster.node(3).configuration().start());
    assert_eq!(cluster.node(3).protocol.missing_payloads(), 0);
}
