//! Recovery over links with a delay: counts round trips and requests in flight.

use super::cluster::{Cluster, ENGINE};
use super::handoff::{busy, write};
use crate::core::peers::message::handoff::{Handoff, MAX_CHUNKS};
use crate::node::ReadyReads;
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use crate::types::wire::WireVersion;
use skink_engine::engine::{Engine, EngineOptions};
use skink_engine::position::Instance;
use std::path::Path;
use std::time::Duration;

/// Returns a cluster whose replica 3 has missed `batches` batches, and has just opened its sessions.
fn restarted(mode: RecoveryMode, batches: usize) -> Cluster {
    let mut cluster = Cluster::on(3, mode, |environment| {
        drop(Engine::open(environment.clone(), Path::new("/data"), EngineOptions { segments: 64, ..ENGINE }).unwrap());
        Instance::ZERO
    });
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    for number in [1, 2] {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    }
    busy(batches).chunks(10).for_each(|keys| write(&mut cluster, keys));
    cluster.run(30);
    cluster.heal();
    cluster.node(3).core.cx.engine.store().install_all().unwrap();
    cluster
}

/// Counts the round trips until the condition holds. Sending the first message takes no time.
pub(super) fn round_trips(cluster: &mut Cluster, mut holds: impl FnMut(&mut Cluster) -> bool) -> usize {
    let delays = (0..4000).position(|_| {
        cluster.tick_with_delay();
        holds(cluster)
    });
    delays.expect("the condition never held").div_ceil(2)
}

#[test]
fn first_read_takes_few_round_trips() {
    // The donor's answer, the prepare phase and the sync take one each. A replay then needs the payloads.
    for (batches, most) in [(300, 3), (90, 4)] {
        let mut cluster = restarted(RecoveryMode::Handoff, batches);
        cluster.node(3).core.cx.options.out_of_order_lag = 256;
        let read = cluster.touches("busy/89");
        let told = cluster.ask(3, vec![read]);
        let is_answer = |(reads, is_ok): &(ReadyReads, bool)| *is_ok && *reads != ReadyReads::Some(Vec::new());
        let taken = round_trips(&mut cluster, |_| told.lock().iter().any(is_answer));
        assert!(taken <= most, "{taken} round trips after {batches} batches");
        assert_eq!(cluster.node(3).handoff().is_some(), batches == 300);
        cluster.has(3, &["busy/89".into()]);
    }
}

#[test]
fn replica_that_replays_its_wal_before_it_connects_still_asks_for_a_donor() {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    (0..3).for_each(|_| cluster.put(1, "early"));
    cluster.run(30);
    cluster.kill(3);
    cluster.cut_off(3);
    for number in [1, 2] {
        cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX;
    }
    write(&mut cluster, &busy(120));
    cluster.start(3);
    cluster.until("the WAL is replayed", |cluster| cluster.node(3).counts().0 == 3);
    cluster.heal();
    assert!(cluster.node(3).recovery.phase().is_seeking_donor());
    cluster.check_equal(&[1, 2, 3]);
    assert!(cluster.node(3).handoff().is_some());
}

#[test]
fn keys_of_waiting_requests_are_fetched_as_soon_as_a_donor_answers() {
    let mut cluster = restarted(RecoveryMode::Handoff, 300);
    let read = cluster.touches("busy/1");
    cluster.ask(3, vec![read]);
    cluster.update(3, "busy/2");
    assert_eq!(round_trips(&mut cluster, |it| it.node(3).handoff().is_some_and(|report| report.pulled_keys == 2)), 2);
}

#[test]
fn handoff_keeps_many_chunks_in_flight() {
    let (mut cluster, mut most) = (restarted(RecoveryMode::Handoff, 500), 0);
    let taken = round_trips(&mut cluster, |cluster| {
        let sent = cluster.on_its_way(3, 1).into_iter().flat_map(|it| PeerMessage::decode(&it, WireVersion::NEWEST));
        most = most.max(sent.filter(|it| matches!(it, PeerMessage::Handoff(Handoff::PullRange { .. }))).count());
        cluster.node(3).handoff().is_some_and(|report| report.is_done)
    });
    assert!(taken <= 8 && (16..=MAX_CHUNKS).contains(&most), "{taken} round trips, {most} chunks in flight");
    cluster.check_equal(&[1, 2, 3]);
}

fn replay(cluster: &mut Cluster, mut each_tick: impl FnMut(&mut Cluster)) -> usize {
    round_trips(cluster, |cluster| {
        each_tick(cluster);
        cluster.node(3).executed() == cluster.node(1).executed()
    })
}

#[test]
fn replay_keeps_many_payloads_in_flight() {
    let taken = replay(&mut restarted(RecoveryMode::Classic, 1000), |_| {});
    assert!(taken <= 8, "{taken} round trips");
}

#[test]
#[ignore = "slow: takes several seconds"]
fn busy_donor_slows_a_replay_but_does_not_stop_it() {
    let [idle, busy] = [0, 7].map(|busy_ms| {
        let mut cluster = restarted(RecoveryMode::Classic, 1000);
        replay(&mut cluster, |cluster| {
            for number in [1, 2] {
                let node = cluster.node(number);
                node.core.cx.options.handoff.per_tick = 400;
                node.throttle.cycle_began(Duration::ZERO);
                node.throttle.cycle_ended(Duration::from_millis(busy_ms));
            }
        })
    });
    assert!((3 * idle..=16 * idle).contains(&busy), "{idle} and {busy} round trips");
}
