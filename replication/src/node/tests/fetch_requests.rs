//! How often missing data is requested, and how fast donors serve it (R4).

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::cluster::status::Condition;
use crate::node::message::PeerMessage;
use crate::paxos::Request;
use crate::recovery::RecoveryMode;
use crate::types::header::{BatchId, Content, Digests, Header};
use crate::types::wire::WireVersion;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use skink_engine::command::{Command, StringCommand};
use skink_engine::directory::manifest::Manifest;
use skink_engine::env::Open;
use skink_engine::position::Instance;
use std::path::Path;
use std::time::Duration;

/// Counts how often a leader requests a payload that never arrives, over 30 ticks of five cycles each.
fn questions(is_link_busy: bool) -> usize {
    let mut cluster = Cluster::new(3);
    cluster.put(1, "before");
    let leader = cluster.leader().unwrap();
    let proxy = leader % 3 + 1;
    let content = Content::Commands {
        guard: None,
        payload_len: 1,
        payload_crc: 0,
        max_written: 0,
        work: 0,
        digests: Digests::Everything,
    };
    let batch = BatchId { proxy: u32::from(proxy) << 16 | 9, incarnation: 1, sequence: 1 };
    cluster
        .node(leader)
        .inject(id(proxy), PeerMessage::Propose(vec![Header { id: batch, time_ms: 0, content }.into()]))
        .unwrap();
    for _ in 0..30 {
        // Advance only the node's time; Paxos would otherwise time out on its peers.
        cluster.node(leader).core.cx.now += 1;
        if is_link_busy {
            cluster.node(leader).on_link_busy();
        }
        (0..5).for_each(|_| _ = cluster.cycle(id(leader)));
    }
    asked(&mut cluster, leader, proxy)
}

pub(super) fn asked(cluster: &mut Cluster, from: u8, to: u8) -> usize {
    let said = cluster.on_its_way(from, to);
    said.iter()
        .filter(|body| matches!(PeerMessage::decode(body, WireVersion::new(body[0])), Ok(PeerMessage::Ask(_))))
        .count()
}

#[test]
fn late_payload_is_refetched_unless_link_is_busy() {
    assert_eq!((questions(false), questions(true)), (9, 0));
}

#[test]
fn repeated_fetch_goes_to_another_peer() {
    let mut cluster = Cluster::new(3);
    cluster.check_equal(&[1, 2, 3]);
    let request = Request::Payload { id: BatchId { proxy: 9, incarnation: 1, sequence: 1 }, instance: Instance::ZERO };
    for _ in 0..3 {
        cluster.node(3).core.cx.now += 3;
        cluster.node(3).fetch(id(1), request).unwrap();
    }
    cluster.cycle(id(3));
    assert_eq!([1, 2].map(|to| asked(&mut cluster, 3, to)), [2, 1]);
}

/// Replica 3 has missed 500 batches, and its peers are throttled to one byte per tick.
fn stingy(mode: RecoveryMode) -> Cluster {
    let mut cluster = Cluster::of(3, mode);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    write(&mut cluster, &busy(500));
    allow(&mut cluster, 1);
    cluster
}

fn allow(cluster: &mut Cluster, bytes: usize) {
    (1..=2).for_each(|number| cluster.node(number).core.cx.options.handoff.per_tick = bytes);
}

#[test]
fn replay_is_throttled_but_client_fetches_are_not() {
    let mut cluster = stingy(RecoveryMode::Speedy);
    cluster.heal();
    cluster.run(30);
    let answer = cluster.update(3, "busy/400");
    cluster.until("it is answered", |_| matches!(*answer.lock(), Some(Ok(_))));
    assert!((400..500).contains(&cluster.node(3).lag()), "{}", cluster.node(3).lag());
    allow(&mut cluster, 1 << 20);
    cluster.check_equal(&[1, 2, 3]);
}

/// Counts the old batches replayed in 20 ticks, while the peers send `per_tick` bytes per tick and a client writes.
fn replayed(per_tick: usize) -> u64 {
    let mut cluster = Cluster::of(3, RecoveryMode::Classic);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    for number in 1..=2 {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    }
    write(&mut cluster, &busy(1000));
    cluster.run(500);
    allow(&mut cluster, per_tick);
    cluster.heal();
    let missed = cluster.node(3).executed().get();
    cluster.until("it replays", |cluster| cluster.node(3).executed().get() > missed + 50);
    let (leader, before) = (cluster.leader().unwrap(), cluster.node(3).executed().get());
    for _ in 0..20 {
        cluster.write(leader, "new");
        cluster.tick();
    }
    cluster.node(3).executed().get() - before
}

#[test]
fn replay_speed_follows_rate_limit() {
    let [slow, fast] = [100, 400].map(replayed);
    assert!(slow > 0 && (2 * slow..6 * slow).contains(&fast), "{slow} and {fast} batches");
}

#[test]
fn checkpoint_transfer_is_throttled_and_reports_progress() {
    let mut cluster = far_behind();
    cluster.heal();
    cluster.until("a chunk has arrived", |cluster| cluster.node(3).transfer().is_some_and(|it| it.bytes.0 > 0));
    cluster.run(2);
    let (here, all) = cluster.node(3).transfer().unwrap().bytes;
    assert!(here < all);
    cluster.check_equal(&[1, 2, 3]);
    let report = cluster.node(3).transfer().unwrap();
    assert!(report.bytes == (all, all) && report.installation.is_some(), "{report:?}");
}

#[test]
fn transfer_on_slow_link_times_out_only_eventually() {
    let mut cluster = far_behind();
    cluster.heal();
    cluster.until("a chunk has arrived", |cluster| cluster.node(3).transfer().is_some_and(|it| it.bytes.0 > 0));
    let node = cluster.node(3);
    let donor = node.transfer().unwrap().donor;
    let waits = |_: &u64| {
        node.on_long_message(donor);
        node.core.cx.now += 1;
        node.recovery.download.tick(&mut node.core.cx, node.core.execution.executed());
        node.recovery.download.is_receiving()
    };
    assert!((5900..6000).contains(&(0..10_000).take_while(waits).count()));
}

#[test]
fn checkpoint_retries_back_off_on_full_disk() {
    let (logged, _guard) = super::log_capture::Logged::start();
    let mut cluster = far_behind();
    allow(&mut cluster, 1 << 20);
    cluster.heal();
    cluster.leave_free(3, 1 << 20);
    cluster.turns.clear();
    cluster.run(600);
    assert_eq!(cluster.turns, [], "no donor mistakes it for corruption and cuts again");
    let sent = logged.count(&["cannot accept checkpoint from another replica"]);
    assert!((3..30).contains(&sent), "{sent}");
    cluster.leave_free(3, 1 << 30);
    cluster.check_equal(&[1, 2, 3]);
}

/// Replica 3 needs a whole checkpoint, which its peers serve slowly.
fn far_behind() -> Cluster {
    let mut cluster = stingy(RecoveryMode::Classic);
    write(&mut cluster, &busy(1500));
    cluster.check_equal(&[1, 2]);
    cluster
}

fn donors(cluster: &mut Cluster) -> Vec<u8> {
    (1..=2).filter(|number| !cluster.node(*number).donations().is_empty()).collect()
}

#[test]
fn unwanted_checkpoint_transfer_is_cancelled() {
    let mut cluster = far_behind();
    cluster.heal();
    cluster.leave_free(3, 1 << 20);
    for _ in 0..100 {
        cluster.run(1);
        assert_eq!(donors(&mut cluster), []);
    }
    let mut cluster = far_behind();
    cluster.heal();
    cluster.until("it comes", |cluster| cluster.node(3).transfer().is_some());
    let first = cluster.node(3).transfer().unwrap().donor.get();
    cluster.node(3 - first).begin_donation(id(3)).unwrap();
    assert_eq!(donors(&mut cluster), [1, 2]);
    cluster.run(1);
    assert_eq!(donors(&mut cluster), [first]);
    cluster.check_equal(&[1, 2, 3]);
}

/// Truncates the checkpoint files whose names end in `end`. The live state's files are unaffected.
fn spoil_checkpoint(cluster: &mut Cluster, number: u8, end: &str) {
    change_checkpoint(cluster, number, end, |bytes| *bytes = b"short".to_vec());
}

fn change_checkpoint(cluster: &mut Cluster, number: u8, end: &str, change: fn(&mut Vec<u8>)) {
    let engine = &cluster.node(number).core.cx.engine;
    let disk = &engine.environment().disk;
    let folder = Manifest::folder(&engine.directory().checkpoints(), engine.checkpoints().last_checkpoint());
    for file in disk.list(&folder).unwrap().iter().filter(|file| file.ends_with(end)) {
        let mut bytes = disk.read(&folder.join(file), 16 << 20).unwrap();
        change(&mut bytes);
        disk.remove_file(&folder.join(file)).unwrap();
        disk.open(&folder.join(file), Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn donor_with_corrupt_checkpoint_is_repaired() {
    for damaged in [1, 2] {
        let mut cluster = far_behind();
        spoil_checkpoint(&mut cluster, damaged, ".seg");
        cluster.heal();
        cluster.node(damaged).begin_donation(id(3)).unwrap();
        cluster.until("it restarts", |cluster| cluster.began_again.contains(&damaged));
        allow(&mut cluster, 1 << 20);
        cluster.check_equal(&[1, 2, 3]);
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn sole_donor_replaces_checkpoint_with_bad_manifest() {
    for is_gone in [false, true] {
        let mut cluster = far_behind();
        spoil_checkpoint(&mut cluster, 1, "MANIFEST");
        if is_gone {
            let engine = &cluster.node(1).core.cx.engine;
            let folder = Manifest::folder(&engine.directory().checkpoints(), engine.checkpoints().last_checkpoint());
            engine.environment().disk.rename(&folder, Path::new("/elsewhere")).unwrap();
        }
        cluster.cut_off(2);
        cluster.start(3);
        cluster.until("it is done", |cluster| cluster.node(3).transfer().is_some_and(|it| it.installation.is_some()));
        cluster.heal();
        cluster.run(1000);
        cluster.check_equal(&[1, 2, 3]);
    }
}

/// Simulates compaction having replaced the corrupt file since. Only the recipient detects a flipped bit.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn sole_donor_replaces_checkpoint_with_corrupt_segments() {
    let changes: [fn(&mut Vec<u8>); 2] = [|bytes| bytes.truncate(5), |bytes| bytes[4200] ^= 1];
    for change in changes {
        let mut cluster = far_behind();
        change_checkpoint(&mut cluster, 1, ".seg", change);
        allow(&mut cluster, 1 << 20);
        cluster.cut_off(2);
        cluster.start(3);
        cluster.until("it is done", |cluster| cluster.node(3).transfer().is_some_and(|it| it.installation.is_some()));
        cluster.has(3, &busy(500));
    }
}

#[test]
fn rejected_checkpoint_is_not_resent() {
    let (logged, _guard) = super::log_capture::Logged::start();
    let mut cluster = far_behind();
    change_checkpoint(&mut cluster, 1, ".seg", |bytes| bytes[4200] ^= 1);
    allow(&mut cluster, 1 << 20);
    cluster.cut_off(2);
    cluster.slow_down();
    cluster.start(3);
    cluster.run(400);
    assert_eq!(logged.count(&["cannot accept checkpoint from another replica"]), 1);
    cluster.speed_up();
    cluster.check_equal(&[1, 3]);
}

/// The peers have the headers of the missed batches, but not their payloads.
#[test]
fn checkpoint_comes_from_one_donor_only() {
    let mut cluster = stingy(RecoveryMode::Classic);
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..4 {
        for _ in 0..10 {
            let mut value = vec![0; 1000];
            let mut entry = |key: usize| {
                random.fill_bytes(&mut value);
                (format!("long/{key}").into(), value.clone().into())
            };
            let entries = (0..100).map(&mut entry).collect();
            cluster.execute(1, Command::from(StringCommand::PutMany { entries, only_if_none_exists: false }));
            cluster.run(2);
        }
        cluster.check_equal(&[1, 2]);
    }
    cluster.heal();
    cluster.until("a checkpoint is installed", |cluster| {
        let donations: usize = (1..=2).map(|number| cluster.node(number).donations().len()).sum();
        assert!(donations <= 1, "{donations} are sent at once");
        cluster.node(3).transfer().is_some_and(|report| report.installation.is_some())
    });
    cluster.check_equal(&[1, 2, 3]);
}

#[test]
fn transferred_segments_are_installed_in_background() {
    let mut cluster = far_behind();
    write(&mut cluster, &busy(10));
    cluster.heal();
    cluster.until("it is done", |cluster| cluster.node(3).transfer().is_some_and(|it| it.installation.is_some()));
    cluster.run(20);
    assert_eq!((cluster.node(3).core.cx.engine.store().installed_count(), cluster.node(3).lag()), (0, 10));
    cluster.node(3).core.cx.engine.store().install_all().unwrap();
    cluster.run(2);
    assert_eq!(cluster.node(3).lag(), 0);
}

/// Replica 3 is stuck in a slow replay, and `intervals` checkpoint intervals have passed without a checkpoint.
fn with_a_replay(intervals: f64) -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Speedy);
    cluster.check_equal(&[1, 2, 3]);
    cluster.kill(3);
    for number in [1, 2] {
        let options = &mut cluster.node(number).core.cx.options;
        (options.checkpoint_log_bytes, options.checkpoint_interval) = (u64::MAX, Duration::from_secs(3600));
    }
    write(&mut cluster, &busy(1500));
    allow(&mut cluster, 1);
    cluster.heal();
    cluster.run(30);
    let leader = cluster.leader().unwrap();
    let node = cluster.node(leader);
    assert_eq!(node.core.cx.peers.statuses.recent_condition(id(3)), Some(Condition::CatchingUp));
    node.core.cx.options.checkpoint_interval = node.core.cx.options.tick.mul_f64(node.core.cx.now as f64 / intervals);
    cluster.turns.clear();
    cluster
}

#[test]
fn replay_delays_checkpoint_by_one_interval_at_most() {
    let mut cluster = with_a_replay(2.0);
    cluster.run(5);
    assert_ne!(cluster.turns, []);

    let mut cluster = with_a_replay(1.1);
    cluster.run(5);
    assert_eq!(cluster.turns, []);
    cluster.kill(3);
    cluster.run(5);
    assert_ne!(cluster.turns, [], "a dead replica does not delay the checkpoint");
}
