//! Readiness, and the alarms of a cluster whose disks were replaced too early.

use super::cluster::Cluster;
use super::handoff::{busy, report, write};
use super::handoff_faults::begun;
use crate::constants::timeouts::FIRST_CONTACT_TIMEOUT;
use crate::core::peers::message::PeerMessage;
use crate::core::peers::message::handoff::Handoff;
use crate::recovery::RecoveryMode;

fn until_all_are_ready(cluster: &mut Cluster) {
    cluster.until("all are ready", |cluster| (1..=3).all(|number| cluster.node(number).is_ready()));
}

/// Restarts replica 3 without a link to replica 2, and gives it ample time to catch up.
fn restarted_with_a_broken_link() -> Cluster {
    let mut cluster = Cluster::new(3);
    until_all_are_ready(&mut cluster);
    cluster.kill(3);
    cluster.apart = Some((2, 3));
    cluster.start(3);
    cluster.put(3, "key");
    cluster.run(300);
    cluster
}

#[test]
fn restarted_replica_is_not_ready_until_it_reaches_what_its_peers_reach() {
    let mut cluster = restarted_with_a_broken_link();
    assert!(cluster.node(3).is_serving() && !cluster.node(3).is_ready());
    assert!(cluster.node(2).is_ready(), "its link broke after its start");
    cluster.apart = None;
    until_all_are_ready(&mut cluster);
    cluster.apart = Some((2, 3));
    cluster.run(300);
    assert!(cluster.node(3).is_ready() && cluster.node(3).unreached_member().is_none());
}

#[test]
fn member_that_is_down_does_not_delay_readiness() {
    let mut cluster = restarted_with_a_broken_link();
    cluster.kill(2);
    cluster.until("it is ready", |cluster| cluster.node(3).is_ready());
    assert_eq!(cluster.node(3).unreached_member(), None);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn link_that_stays_broken_ends_in_readiness_with_an_alarm() {
    let mut cluster = restarted_with_a_broken_link();
    let timeout = cluster.node(3).core.cx.options.ticks(FIRST_CONTACT_TIMEOUT);
    while cluster.node(3).core.cx.now < timeout {
        assert!(!cluster.node(3).is_ready());
        cluster.tick();
    }
    cluster.until("it is ready", |cluster| cluster.node(3).is_ready());
    assert!(cluster.node(3).unreached_member().unwrap().contains("replica 2"));
    cluster.apart = None;
    cluster.until("the alarm ends", |cluster| cluster.node(3).unreached_member().is_none());
    assert!(cluster.node(3).is_ready());
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn replacing_each_disk_once_the_others_are_ready_loses_nothing() {
    for mode in [RecoveryMode::Classic, RecoveryMode::Speedy, RecoveryMode::OnDemand, RecoveryMode::Handoff] {
        // A replay, and a hand-off.
        for keys in [busy(60), busy(900)] {
            let mut cluster = Cluster::of(3, mode);
            write(&mut cluster, &keys);
            for (number, other) in [(3, 1), (2, 1), (1, 2)] {
                until_all_are_ready(&mut cluster);
                cluster.start_empty(number, other);
            }
            // What a ready replica holds must be on its disk.
            for number in [2, 3] {
                cluster.power_cut(number);
            }
            cluster.heal();
            until_all_are_ready(&mut cluster);
            (1..=3).for_each(|number| cluster.is_there(number, &keys));
        }
    }
}

#[test]
fn replica_serves_during_a_handoff_but_is_ready_only_after_saving_it() {
    let mut cluster = begun();
    cluster.slow_down();
    cluster.until("it serves", |cluster| cluster.node(3).is_serving());
    cluster.until("the hand-off is done", |cluster| {
        assert!(!cluster.node(3).is_ready());
        report(cluster, 3).is_done
    });
    cluster.run(100);
    assert!(!cluster.node(3).is_ready());
    cluster.speed_up();
    until_all_are_ready(&mut cluster);
}

#[test]
fn outage_does_not_end_readiness_but_a_handoff_does() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    until_all_are_ready(&mut cluster);
    cluster.cut_off(3);
    write(&mut cluster, &busy(900));
    cluster.check_equal(&[1, 2]);
    cluster.run(1200);
    assert!(!cluster.node(3).is_serving());
    assert!((1..=3).all(|number| cluster.node(number).is_ready() && !cluster.node(number).is_state_lost()));
    cluster.heal();
    cluster.until("a hand-off begins", |cluster| cluster.node(3).handoff().is_some());
    assert!(!cluster.node(3).is_ready());
    until_all_are_ready(&mut cluster);
}

#[test]
fn new_disks_in_the_majority_are_reported_even_while_a_member_is_down() {
    let mut cluster = Cluster::new(5);
    cluster.put(1, "key");
    cluster.kill(2);
    (3..=5).for_each(|number| cluster.start_empty(number, 1));
    cluster.until("all report it", |cluster| [1, 3, 4, 5].iter().all(|it| cluster.node(*it).is_majority_lost()));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn erasing_the_last_complete_copy_is_reported() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    write(&mut cluster, &busy(900));
    cluster.run(30);
    cluster.loses =
        Some(|message| matches!(message, PeerMessage::Handoff(Handoff::Range { .. } | Handoff::Changes { .. })));
    for number in [3, 2] {
        cluster.start_empty(number, 1);
        cluster.until("it serves", |cluster| cluster.node(number).is_serving());
    }
    cluster.start_empty(1, 2);
    cluster.loses = None;
    cluster.until("all report it", |cluster| (1..=3).all(|number| cluster.node(number).is_state_lost()));
    assert!((1..=3).all(|number| !cluster.node(number).is_ready() && !cluster.node(number).is_serving()));
}
