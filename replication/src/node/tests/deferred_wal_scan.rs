//! Startups that read only the tail of a long WAL.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use crate::types::wire::WireVersion;

/// Returns a cluster with long WALs since the last checkpoint, and its keys.
fn with_long_logs() -> (Cluster, Vec<String>) {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    cluster.put(1, "before");
    cluster.check_equal(&[1, 2, 3]);
    (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    let keys = busy(200);
    keys.chunks(10).for_each(|keys| write(&mut cluster, keys));
    (cluster, keys)
}

/// The same, after replica 3 has missed a write and just restarted.
fn with_one_back() -> (Cluster, Vec<String>) {
    let (mut cluster, keys) = with_long_logs();
    cluster.kill(3);
    cluster.put(1, "missed");
    cluster.run(30);
    cluster.heal();
    assert!(cluster.node(3).has_unread_wal());
    (cluster, keys)
}

#[test]
fn fast_forward_skips_deferred_wal_scan() {
    let (mut cluster, keys) = with_one_back();
    // A distant donor takes a while to answer.
    (0..10).for_each(|_| cluster.node(3).tick().unwrap());
    cluster.put(3, "new");
    let (here, there) =
        (cluster.node(3).core.ordering.wal.frame_bytes(), cluster.node(1).core.ordering.wal.frame_bytes());
    assert!(cluster.node(3).handoff().is_some() && here < there / 2, "{here} of {there} bytes of frames were seen");
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &keys);
}

#[test]
fn full_restart_scans_all_wals() {
    let (mut cluster, keys) = with_long_logs();
    (1..=3).for_each(|number| cluster.kill(number));
    cluster.heal();
    assert!((1..=3).all(|number| cluster.node(number).has_unread_wal()));
    cluster.put(2, "new");
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &keys);
}

#[test]
fn isolated_replica_scans_and_replays_wal() {
    let (mut cluster, keys) = with_one_back();
    cluster.cut_off(3);
    cluster.run(50);
    cluster.has(3, &keys[..150]);
}

#[test]
fn no_batch_is_sent_before_incarnation_persists() {
    let (mut cluster, _) = with_one_back();
    let first = cluster.node(3).core.ordering.batches.incarnation();
    cluster.write(3, "lost");
    cluster.cycle(id(3));
    for bytes in [cluster.on_its_way(3, 1), cluster.on_its_way(3, 2)].concat() {
        let message = PeerMessage::decode(&bytes, WireVersion::new(bytes[0])).unwrap();
        assert!(!matches!(message, PeerMessage::Payload { .. } | PeerMessage::Propose(_)), "O3: {message:?}");
    }
    cluster.put(3, "new");
    let node = cluster.node(3);
    let catalog = skink_engine::directory::catalog::Catalog::open(
        node.core.cx.engine.environment(),
        &node.core.cx.engine.directory().catalog(),
    );
    assert_eq!(catalog.unwrap().last_incarnation().unwrap(), first);
}
