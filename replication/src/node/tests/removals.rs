//! Removals that not all have heard of (rule 15).

use super::cluster::{Answer, Cluster, id};
use super::members::{cluster, remove};

/// Of four, the leader alone learns that the removal of another one is decided; with `goes_over`, that one does, too.
/// Answers with the leader, who goes, and the two that are left behind, which are cut off.
fn removal_that_two_miss(cluster: &mut Cluster, goes_over: bool) -> (u8, u8, [u8; 2], Answer<Result<(), String>>) {
    cluster.until("all serve", |cluster| (1..=4).all(|number| cluster.serves(number)));
    let leader = cluster.leader().unwrap();
    let [goes, late @ ..] = [0, 1, 2].map(|step| (leader + step) % 4 + 1);
    cluster.run(20);
    let answer = cluster.begin_change(leader, remove(goes));
    for number in [leader, goes, late[0], late[1], leader] {
        while cluster.cycle(id(number)) {}
    }
    assert_eq!(cluster.node(leader).configuration().id(), 2);
    late.into_iter().chain((!goes_over).then_some(goes)).for_each(|number| cluster.cut_off(number));
    cluster.run(300);
    assert!(late.iter().all(|number| cluster.node(*number).configuration().id() == 1));
    assert_eq!(cluster.node(goes).is_removed(), goes_over);
    (leader, goes, late, answer)
}

/// Who is told stops the one that went. The leader would then be the only one with which the others can go on.
#[test]
fn a_removal_is_answered_when_a_majority_of_those_who_stay_know_of_it() {
    let (mut cluster, keys) = cluster(4);
    let (leader, goes, late, answer) = removal_that_two_miss(&mut cluster, false);
    assert_eq!(*answer.lock(), None);
    cluster.heal();
    cluster.until("it is told", |_| answer.lock().is_some());
    assert_eq!(*answer.lock(), Some(Ok(())));
    cluster.kill(goes);
    cluster.kill(leader);
    cluster.check_equal(&late);
    cluster.is_there(late[0], &keys);
}

/// Two of four are no majority of the members that they know.
#[test]
fn who_was_removed_brings_over_those_who_missed_it_when_nobody_else_can() {
    let (mut cluster, keys) = cluster(4);
    let (leader, goes, late, _) = removal_that_two_miss(&mut cluster, true);
    cluster.heal();
    cluster.kill(leader);
    cluster
        .until("they have gone over", |cluster| late.iter().all(|late| cluster.node(*late).configuration().id() == 2));
    cluster.check_equal(&late);
    cluster.is_there(late[0], &keys);
    cluster.until("it has nobody to wait for", |cluster| cluster.node(goes).awaited().is_empty());
}

/// They have promised to follow it, and it talks to them: that is no sign that they are led.
#[test]
fn a_leader_that_was_removed_brings_over_those_who_missed_it() {
    let (mut cluster, _) = cluster(4);
    cluster.until("all serve", |cluster| (1..=4).all(|number| cluster.serves(number)));
    let leader = cluster.leader().unwrap();
    let [lost, late @ ..] = [0, 1, 2].map(|step| (leader + step) % 4 + 1);
    cluster.run(20);
    cluster.begin_change(leader, remove(leader));
    for number in [leader, lost, late[0], late[1], leader] {
        while cluster.cycle(id(number)) {}
    }
    assert!(cluster.node(leader).is_removed());
    cluster.cut_off(leader);
    cluster.heal();
    cluster.kill(lost);
    cluster.check_equal(&late);
}

/// It has not executed the stop sign, so that it has no checkpoint for the others: its vote is all that can help them.
#[test]
fn who_hears_of_its_removal_keeps_its_vote_until_a_majority_know() {
    let (mut cluster, _) = cluster(4);
    let (leader, goes, late, _) = removal_that_two_miss(&mut cluster, false);
    let next = cluster.node(leader).configuration().clone();
    cluster.node(goes).discovered(id(leader), &next);
    cluster.heal();
    cluster.kill(leader);
    cluster.check_equal(&late);
    cluster.until("it knows", |cluster| cluster.node(goes).is_removed());
}

#[test]
fn who_was_removed_and_starts_again_waits_for_nobody_who_knows() {
    let (mut cluster, _) = cluster(4);
    cluster.until("all serve", |cluster| (1..=4).all(|number| cluster.serves(number)));
    assert_eq!(cluster.change(4, remove(4)), Ok(()));
    cluster.kill(4);
    cluster.run(300);
    cluster.start(4);
    cluster.until("it is no member", |cluster| cluster.node(4).is_removed());
    cluster.until("it has nobody to wait for", |cluster| cluster.node(4).awaited().is_empty());
}

/// It may have been handed in once more just before it was in force.
#[test]
fn a_removal_that_is_in_force_is_not_refused() {
    let (mut cluster, _) = cluster(4);
    let (leader, _, _, answer) = removal_that_two_miss(&mut cluster, false);
    cluster.node(leader).change_refused(2, "it is no member".into());
    cluster.heal();
    cluster.until("it is told", |_| answer.lock().is_some());
    assert_eq!(*answer.lock(), Some(Ok(())));
}
