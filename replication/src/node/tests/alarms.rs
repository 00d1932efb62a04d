//! What a node contributes to alarms: lost quorum, the ordered time, and the reports of its peers.

use super::cluster::{Cluster, id};
use crate::types::alarm::{Alarm, AlarmSet};

const HOUR: u64 = 3_600_000;

#[test]
fn lost_quorum_is_noticed_without_a_request() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "key");
    cluster.cut_off(3);
    cluster.until("quorum is lost", |cluster| cluster.node(3).lacks_quorum());
    cluster.until("the others go on", |cluster| !cluster.node(1).lacks_quorum() && !cluster.node(2).lacks_quorum());
    cluster.heal();
    cluster.until("quorum is back", |cluster| !cluster.node(3).lacks_quorum());
}

#[test]
fn alarms_reach_peers_and_only_corruption_outlives_session() {
    let mut cluster = Cluster::new(3);
    let wait_for = |cluster: &mut Cluster, own: &[Alarm], seen: &[Alarm]| {
        let expected: Vec<_> = seen.iter().map(|alarm| (id(3), *alarm)).collect();
        cluster.until("the report", |cluster| {
            cluster.node(3).report_alarms(own.iter().copied().collect::<AlarmSet>());
            cluster.node(1).status().peer_alarms == expected
        });
    };
    let both = [Alarm::Corruption, Alarm::LowDisk];
    for seen_when_cut_off in [&[][..], &[Alarm::Corruption]] {
        cluster.cut_off(3);
        cluster.run(2);
        wait_for(&mut cluster, &both, seen_when_cut_off);
        cluster.heal();
        wait_for(&mut cluster, &both, &both);
    }
    wait_for(&mut cluster, &[], &[]);
}

#[test]
fn ordered_time_is_ahead_until_most_clocks_agree() {
    let mut cluster = Cluster::new(3);
    let is_ahead = |cluster: &mut Cluster| {
        cluster.run(30);
        [1, 2, 3].map(|number| {
            let node = cluster.node(number);
            node.ordered_time().excess_ms(node.machine_ms()).is_some()
        })
    };
    [1, 2].into_iter().for_each(|number| cluster.advance_clock(number, HOUR));
    cluster.run(30);
    cluster.put(1, "key");
    assert_eq!(is_ahead(&mut cluster), [false; 3], "one slow clock");
    // The simulated clocks only go forward, so the ordered time is moved past them instead.
    let ordered_ms = cluster.node(1).time_ms() + HOUR;
    [1, 2, 3].into_iter().for_each(|number| cluster.node(number).core.execution.note_time_ahead(ordered_ms));
    assert_eq!(is_ahead(&mut cluster), [true; 3]);
    cluster.advance_clock(1, HOUR);
    assert_eq!(is_ahead(&mut cluster), [true; 3], "one clock has caught up");
    cluster.advance_clock(2, HOUR);
    assert_eq!(is_ahead(&mut cluster), [false; 3]);
}
