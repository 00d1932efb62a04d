//! A machine that starts with a clock that is far from the others'.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::node::handoff::message::Handoff;
use crate::paxos::SessionNumber;
use crate::recovery::RecoveryMode;
use crate::wire::WireVersion;

const HOUR: u64 = 3_600_000;

#[test]
fn its_first_writes_do_not_move_the_time_of_the_order_also_where_one_other_is_all_that_it_hears() {
    for is_one_away in [false, true] {
        let mut cluster = Cluster::new(3);
        cluster.put(1, "before");
        let before = cluster.node(1).time_ms();
        cluster.kill(3);
        if is_one_away {
            cluster.kill(2);
        }
        cluster.advance_clock(3, HOUR);
        cluster.start(3);
        cluster.put(3, "before any session");
        cluster.put(3, "before the runtime has set its clock");
        assert_eq!(cluster.node(3).time_ms(), before);
        assert_eq!(cluster.node(3).take_clock_shift(), Some(-HOUR.cast_signed()));
    }
}

/// Without a jump, and before any header of what it missed.
#[test]
fn a_key_that_had_expired_at_a_donors_cut_is_not_read_by_a_clock_that_is_behind() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    cluster.advance_clock(1, 3000);
    write(&mut cluster, &busy(900));
    cluster.check_equal(&[1, 2]);
    let (instance, time_ms) = (cluster.node(1).executed(), cluster.node(1).time_ms());
    cluster.start(3);
    let node = cluster.node(3);
    node.read_whole_log().unwrap();
    node.connected(id(1), SessionNumber::new(1000), 1, WireVersion::NEWEST);
    assert!(node.machine_ms().max(node.read_time_ms()) < time_ms);
    node.handoff_arrived(id(1), Handoff::Pinned { instance, time_ms, jump: None }).unwrap();
    assert_eq!(node.handoff().map(|it| it.instance), Some(instance));
    assert_eq!(node.read_time_ms(), time_ms);
}
