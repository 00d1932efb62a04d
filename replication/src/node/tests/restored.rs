//! A lazily restored cluster, whose segments are still read from the backup.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use super::members::remove;
use crate::node::message::PeerMessage;
use crate::recovery::RecoveryMode;
use skink_engine::engine::{Engine, RestoreOptions};
use skink_engine::env::{Environment, Open};
use std::path::Path;

/// Restores a cluster on demand from a backup with these keys. Segments are copied only by a checkpoint, and
/// checkpoints are delayed.
fn restored(keys: &[String], recovery: RecoveryMode) -> Cluster {
    let backup = Path::new("/backup");
    let mut before = Cluster::new(3);
    before.put(1, "quiet");
    write(&mut before, keys);
    before.check_equal(&[1, 2, 3]);
    before.node(1).core.cx.engine.backups().backup(backup).unwrap();
    let from = &before.machines[&id(1)].environment.disk;
    let restore = |environment: &Environment| {
        environment.disk.create_folder(backup).unwrap();
        for path in from.list(backup).unwrap().into_iter().map(|name| backup.join(name)) {
            let file = environment.disk.open(&path, Open::CreateNew).unwrap();
            file.write_all_at(&from.read(&path, u64::MAX).unwrap(), 0).unwrap();
            file.sync_data().unwrap();
        }
        [backup, Path::new("/")].into_iter().for_each(|folder| environment.disk.sync_folder(folder).unwrap());
        let options = RestoreOptions { log_file_len: Some(1 << 20), is_on_demand: true };
        Engine::restore(environment, backup, Path::new("/data"), options).unwrap().instance
    };
    let mut cluster = Cluster::on(3, recovery, restore);
    cluster.slow_down();
    cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
    cluster
}

fn old_keys() -> Vec<String> {
    (0..50).map(|number| format!("old/{number}")).collect()
}

fn are_backup_backed(cluster: &mut Cluster) -> [bool; 3] {
    [1, 2, 3].map(|number| cluster.node(number).core.cx.engine.store().backup_backed_count() > 0)
}

fn check_end(cluster: &mut Cluster) {
    cluster.speed_up();
    cluster.check_equal(&[1, 2, 3]);
    assert_eq!(are_backup_backed(cluster), [false; 3]);
    (1..=3).for_each(|number| cluster.has(number, &[old_keys(), busy(500)].concat()));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn serves_and_survives_power_loss_before_copying() {
    for recovery in RecoveryMode::ALL {
        let mut cluster = restored(&old_keys(), recovery);
        cluster.is_there(2, &old_keys());
        cluster.power_cut(3);
        write(&mut cluster, &busy(900));
        cluster.run(30);
        cluster.heal();
        cluster.is_there(3, &busy(500));
        assert_eq!(cluster.node(3).handoff(), None);
        (1..=3).for_each(|number| cluster.power_cut(number));
        cluster.heal();
        cluster.until("all serve", |cluster| (1..=3).all(|number| cluster.serves(number)));
        cluster.is_there(1, &[old_keys(), busy(500)].concat());
        assert_eq!(are_backup_backed(&mut cluster), [true; 3]);
        check_end(&mut cluster);
    }
}

/// The backup's state predates the latest configuration in the log.
#[test]
fn membership_can_change_before_copying() {
    let mut cluster = restored(&old_keys(), RecoveryMode::Handoff);
    write(&mut cluster, &busy(900));
    assert_eq!(cluster.change(1, remove(3)), Ok(()));
    cluster.run(30);
    cluster.put(1, "after");
    cluster.kill(3);
    for _ in 0..2 {
        (1..=2).for_each(|number| cluster.power_cut(number));
        (1..=2).for_each(|number| cluster.start(number));
        cluster.until("both serve", |cluster| cluster.serves(1) && cluster.serves(2));
        cluster.finish_first_checkpoints();
    }
    cluster.speed_up();
    cluster.check_equal(&[1, 2]);
    cluster.has(1, &[old_keys(), busy(500), vec!["after".into()]].concat());
}

/// R3.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn segments_in_backup_are_not_donated() {
    for recovery in RecoveryMode::ALL {
        let mut cluster = restored(&old_keys(), recovery);
        write(&mut cluster, &busy(900));
        cluster.run(30);
        cluster.start_empty(3, 1);
        cluster.loses = Some(|message| {
            assert!(!matches!(message, PeerMessage::Transfer(_)), "{message:?}");
            false
        });
        cluster.run(300);
        assert_eq!(cluster.node(3).handoff(), None);
        cluster.loses = None;
        check_end(&mut cluster);
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn lagging_replica_finishes_restore_before_transfer() {
    for recovery in RecoveryMode::ALL {
        let mut cluster = restored(&old_keys(), recovery);
        cluster.kill(3);
        cluster.speed_up();
        for _ in 0..8 {
            write(&mut cluster, &busy(900));
            cluster.check_equal(&[1, 2]);
        }
        cluster.slow_down();
        cluster.heal();
        cluster.run(300);
        assert_eq!(are_backup_backed(&mut cluster), [false, false, true]);
        assert_eq!((cluster.node(3).handoff(), cluster.node(3).transfer()), (None, None));
        check_end(&mut cluster);
        let node = cluster.node(3);
        assert!(node.handoff().is_some() || node.transfer().is_some(), "the logs did not reach back");
    }
}
