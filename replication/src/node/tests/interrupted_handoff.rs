//! Restarts of a replica whose hand-offs never complete, so that it takes no checkpoint.

use super::cluster::{Cluster, id};
use super::handoff::{busy, report, write};
use super::handoff_faults::{begun, serves};
use skink_engine::position::Instance;

/// Batches written in each run and in each outage. Fewer than a log keeps below a checkpoint, so there is no gap.
const BATCHES: usize = 200;

/// Limits what the donors send in a tick, in bytes.
fn throttle(cluster: &mut Cluster, per_tick: usize) {
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = per_tick);
}

/// Returns a cluster in which replica 3 has fast-forwarded, and its hand-off is too slow to complete.
fn stuck() -> Cluster {
    let mut cluster = begun();
    throttle(&mut cluster, 1);
    cluster
}

/// Writes in many WAL writes.
fn load(cluster: &mut Cluster) {
    busy(BATCHES).chunks(10).for_each(|keys| write(cluster, keys));
}

/// Interrupts replica 3 under load, and starts it after an outage. Returns the bytes of frames that the start decoded.
fn interrupt(cluster: &mut Cluster, stop: fn(&mut Cluster, u8)) -> u64 {
    load(cluster);
    assert!(!report(cluster, 3).is_done, "test precondition");
    stop(cluster, 3);
    load(cluster);
    cluster.run(30);
    cluster.start(3);
    decoded(cluster)
}

fn decoded(cluster: &mut Cluster) -> u64 {
    cluster.node(3).core.ordering.wal.frame_bytes()
}

fn headers(cluster: &mut Cluster) -> usize {
    cluster.node(3).core.ordering.paxos.headers_after(Instance::ZERO).len()
}

fn await_donor(cluster: &mut Cluster) {
    cluster.heal();
    cluster.until("a donor has pinned a cut", |cluster| cluster.node(3).handoff().is_some());
}

fn complete(cluster: &mut Cluster) {
    throttle(cluster, 1 << 20);
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    cluster.has(3, &busy(500));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn interruptions_do_not_add_to_startup_work() {
    let mut cluster = stuck();
    let mut bytes = Vec::new();
    for round in 0..5 {
        bytes.push(interrupt(&mut cluster, Cluster::kill));
        await_donor(&mut cluster);
        serves(&mut cluster, &format!("round/{round}"), "busy/9");
        assert!(bytes[round] <= bytes[0] * 3 / 2, "bytes of frames decoded by each start: {bytes:?}");
        assert!(headers(&mut cluster) < BATCHES / 4, "{} headers were read or fetched", headers(&mut cluster));
    }
    complete(&mut cluster);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn full_scan_starts_at_last_fast_forward() {
    let mut cluster = stuck();
    let mut bytes = Vec::new();
    for round in 0..5 {
        interrupt(&mut cluster, Cluster::kill);
        // The peers connect too late for the scan to be skipped.
        cluster.cut_off(3);
        cluster.run(25);
        assert!(!cluster.node(3).has_unread_wal());
        bytes.push(decoded(&mut cluster));
        assert!(bytes[round] <= bytes[0] * 3 / 2, "bytes of frames decoded by each start: {bytes:?}");
        await_donor(&mut cluster);
    }
    complete(&mut cluster);
}

/// Cuts the power after each of the first cycles: before the donor's answer, between the two durable writes of the
/// fast-forward, and after them.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn power_cuts_while_resuming_keep_promise_and_log() {
    let mut cluster = stuck();
    for cycles in 0..6 {
        interrupt(&mut cluster, Cluster::power_cut);
        cluster.heal();
        for _ in 0..cycles {
            [3, 1, 2].into_iter().for_each(|number| _ = cluster.cycle(id(number)));
        }
        let paxos = &cluster.node(3).core.ordering.paxos;
        let before = (paxos.manifest_promise(), paxos.accepted_round(), paxos.durable());
        cluster.power_cut(3);
        cluster.start(3);
        cluster.cut_off(3);
        cluster.run(5);
        let paxos = &cluster.node(3).core.ordering.paxos;
        let after = (paxos.promise(), paxos.accepted_round(), paxos.accepted());
        assert!(after.0 >= before.0 && after.1 == before.1 && after.2 >= before.2, "O2: {before:?}, then {after:?}");
        await_donor(&mut cluster);
    }
    complete(&mut cluster);
}

/// The only other copy of a write is in a WAL whose scan starts at a fast-forward.
#[test]
fn votes_after_second_fast_forward_survive_power_cut() {
    let mut cluster = stuck();
    interrupt(&mut cluster, Cluster::kill);
    await_donor(&mut cluster);
    cluster.kill(2);
    cluster.put(1, "voted");
    cluster.power_cut(3);
    cluster.kill(1);
    cluster.start(2);
    cluster.start(3);
    cluster.check_equal(&[2, 3]);
    cluster.has(2, &["voted".into()]);
}

#[test]
fn resumes_without_fast_forward_if_none_is_possible() {
    for is_idle in [false, true] {
        let mut cluster = stuck();
        cluster.run(30);
        let cut = cluster.node(3).executed();
        if !is_idle {
            load(&mut cluster);
        }
        cluster.kill(3);
        if !is_idle {
            // The donor alone is no quorum.
            cluster.kill(2);
        }
        cluster.start(3);
        cluster.until("a donor has pinned a cut", |cluster| cluster.node(3).handoff().is_some());
        assert_eq!((cluster.node(3).executed(), cluster.node(3).core.ordering.held_sessions()), (cut, 0));
        serves(&mut cluster, "other", "busy/9");
        cluster.heal();
        complete(&mut cluster);
    }
}
