//! A machine that starts with a badly skewed clock.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::core::peers::message::handoff::{CutOffer, Handoff};
use crate::paxos::SessionNumber;
use crate::recovery::RecoveryMode;
use crate::types::wire::WireVersion;
use skink_engine::command::Settings;
use skink_engine::version::ClusterVersion;

const HOUR: u64 = 3_600_000;

#[test]
fn skewed_clock_does_not_advance_ordered_time() {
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
        cluster.put(3, "after the clocks are compared");
        assert_eq!(cluster.node(3).time_ms(), before);
        assert_eq!(cluster.node(3).cluster_time_ms(), Some(before));
    }
}

/// Covers a hand-off without a fast-forward, before any missed header has arrived.
#[test]
fn reads_use_donor_time_when_clock_lags() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    [1, 2].into_iter().for_each(|number| cluster.advance_clock(number, 3000));
    write(&mut cluster, &busy(900));
    cluster.check_equal(&[1, 2]);
    let record = Box::new(cluster.node(1).fast_forward_for(id(3), Default::default()).unwrap());
    let (instance, time_ms) = (record.instance, record.time_ms);
    cluster.start(3);
    let node = cluster.node(3);
    node.scan_wal().unwrap();
    node.connected(id(1), SessionNumber::new(1000), 1, WireVersion::NEWEST);
    assert!(node.machine_ms().max(node.read_time_ms()) < time_ms);
    node.inject(
        id(1),
        Handoff::Pinned(CutOffer { record, may_fast_forward: false, settings: Settings::at(ClusterVersion::NEWEST) }),
    )
    .unwrap();
    assert_eq!(node.handoff().map(|it| it.instance), Some(instance));
    assert_eq!(node.read_time_ms(), time_ms);
}
