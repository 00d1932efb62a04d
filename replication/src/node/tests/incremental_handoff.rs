//! Incremental hand-offs, which list only changed keys, and the cases that need a full listing.

use super::cluster::Cluster;
use super::handoff::{report, write};
use crate::core::peers::message::handoff::{Handoff, changes_removing};
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use skink_engine::command::{Command, KeyspaceCommand, Put, PutMode};
use std::ops::Range;
use std::sync::Arc;

fn keys(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("key/{number}")).collect()
}

fn execute(cluster: &mut Cluster, commands: impl Iterator<Item = Command>) {
    let answers: Vec<_> = commands.map(|command| cluster.execute(1, command)).collect();
    cluster.until("all are answered", |_| answers.iter().all(|answer| answer.lock().is_some()));
}

fn put(keys: Vec<String>, len: usize) -> impl Iterator<Item = Command> {
    keys.into_iter().map(move |key| Command::from(Put::new(PutMode::Upsert, key, vec![1_u8; len])))
}

/// Replica 3 has a checkpoint of 1,000 keys, and has missed the deletion of 100 of them and writes to 50 keys.
fn missed() -> Cluster {
    let mut cluster = Cluster::of(3, RecoveryMode::Handoff);
    execute(&mut cluster, put(keys(0..1000), 900));
    cluster.check_equal(&[1, 2, 3]);
    cluster.node(3).checkpoint(Box::new(|_| ()));
    cluster.run(30);
    cluster.kill(3);
    execute(
        &mut cluster,
        keys(0..100).into_iter().map(|key| Command::from(KeyspaceCommand::Delete { keys: vec![key.into()] })),
    );
    write(&mut cluster, &keys(980..1030));
    cluster.check_equal(&[1, 2]);
    cluster
}

fn rejoin(cluster: &mut Cluster) {
    cluster.run(30);
    cluster.heal();
    cluster.until("it is handed over", |cluster| cluster.node(3).handoff().is_some_and(|report| report.is_done));
    cluster.check_equal(&[1, 2, 3]);
    cluster.is_there(3, &keys(100..1030));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn unchanged_keys_are_not_listed() {
    let mut cluster = missed();
    // The hand-off would never end if it needed a full listing.
    cluster.loses = Some(|message| matches!(message, PeerMessage::Handoff(Handoff::Range { .. })));
    rejoin(&mut cluster);
    let report = report(&mut cluster, 3);
    assert_eq!((report.versions, report.keys, report.pulled_keys), (50, 930, 0));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn deletions_apply_after_tombstones_are_collected() {
    let mut cluster = missed();
    // Vary the length, or the values would be updated in place.
    for len in [908, 916, 924] {
        execute(&mut cluster, put(keys(100..1000), len));
    }
    cluster.check_equal(&[1, 2]);
    for number in [1, 2] {
        let (engine, executed) = (Arc::clone(&cluster.node(number).core.cx.engine), cluster.node(number).executed());
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
        let tombstone_horizon =
            engine.store().pin(executed, 0).tombstone_horizon(engine.store().hash(b"key/0".into()).segment(2)).unwrap();
        assert!(tombstone_horizon.get() > 1000, "test precondition");
    }
    rejoin(&mut cluster);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn deletions_before_donor_restart_apply() {
    let mut cluster = missed();
    for number in [1, 2] {
        cluster.node(number).checkpoint(Box::new(|_| ()));
        cluster.run(30);
    }
    for number in [1, 2] {
        cluster.kill(number);
        cluster.start(number);
        cluster.check_equal(&[1, 2]);
    }
    rejoin(&mut cluster);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn donor_sending_invalid_deletions_is_dropped() {
    for (segment, times) in [(1, 1), (0, 20_000)] {
        let mut cluster = missed();
        cluster.run(30);
        cluster.heal();
        cluster.until("it has a donor", |cluster| cluster.node(3).handoff().is_some());
        let (before, engine) = (report(&mut cluster, 3), Arc::clone(&cluster.node(3).core.cx.engine));
        let key = keys(100..200)
            .into_iter()
            .find(|key| engine.store().hash(key.as_bytes().into()).segment(2).0 == segment)
            .unwrap();
        let changes = changes_removing(before.instance, 0, vec![key.into(); times]);
        cluster.node(3).inject(before.donor, changes).unwrap();
        assert_eq!(report(&mut cluster, 3).segments.0, 0);
        rejoin(&mut cluster);
    }
}
