//! Repair of corrupt, truncated and missing segments.

use super::cluster::{Cluster, id};
use super::handoff::{busy, write};
use crate::batch::{Refusal, WriteError};
use crate::recovery::RecoveryMode;
use crate::repair_log::{MAX_INCIDENTS, RepairKind};
use skink_engine::env::Open;
use skink_engine::env::sim::Faults;
use skink_engine::key::{Key, SegmentId};
use skink_engine::position::Instance;
use std::path::PathBuf;

const KEYS: usize = 60;

/// Returns three replicas with the same checkpoint of some keys.
fn saved(mode: RecoveryMode) -> Cluster {
    let mut cluster = Cluster::of(3, mode);
    cluster.put(1, "first");
    write(&mut cluster, &busy(KEYS));
    cluster.check_equal(&[1, 2, 3]);
    cluster
}

/// Returns the `nth` saved key in a segment.
fn key_in(cluster: &mut Cluster, segment: usize, nth: usize) -> String {
    let store = cluster.node(1).core.cx.engine.store();
    let is_in = |key: &String| store.hash(Key::from(key)).segment(2).index() == segment;
    busy(KEYS).into_iter().filter(is_in).nth(nth).unwrap()
}

/// Returns the names of a segment's files, in `segments/` and in the checkpoints.
fn files_of(cluster: &Cluster, number: u8, segment: usize) -> Vec<PathBuf> {
    let is_of = |name: &str| name.starts_with(&format!("{segment:04}.")) && name.ends_with(".seg");
    let paths = cluster.disk(number).paths().into_iter();
    paths.filter(|path| is_of(path.file_name().unwrap().to_str().unwrap())).collect()
}

/// Flips a bit in the value of a key, whose value is its name.
fn corrupt(cluster: &mut Cluster, number: u8, key: &str) {
    let disk = cluster.disk(number).clone();
    let mut flipped = 0;
    for (path, bytes) in cluster.copy_files(number).into_iter().filter(|(path, _)| path.starts_with("/data/segments")) {
        let record = key.repeat(2);
        if let Some(at) = bytes.windows(record.len()).rposition(|window| window == record.as_bytes()) {
            disk.flip_bit(&path, (at + key.len()) as u64, 0).unwrap();
            flipped += 1;
        }
    }
    assert!(flipped > 0, "{key} is in no segment");
}

/// Runs the scrubber over all segments of a replica.
fn scrub(cluster: &mut Cluster, number: u8) {
    let node = cluster.node(number);
    let store = node.core.cx.engine.store();
    let faults: Vec<_> =
        (0..2).filter_map(|it| store.install_segment(it).and_then(|()| store.scrub(it)).err()).collect();
    if faults.is_empty() {
        node.on_verified().unwrap();
    }
    faults.into_iter().for_each(|fault| node.on_corruption(fault));
}

/// Waits until all replicas are ready, and checks that they have all keys, also after a power cut.
fn check_healed(cluster: &mut Cluster) {
    let is_healthy = |cluster: &mut Cluster| {
        (1..=3).all(|number| cluster.runs(number) && cluster.node(number).is_ready() && cluster.serves(number))
    };
    cluster.until("all are ready", is_healthy);
    (1..=3).for_each(|number| cluster.power_cut(number));
    cluster.heal();
    cluster.until("all are ready again", is_healthy);
    for number in 1..=3 {
        cluster.is_there(number, &busy(KEYS));
        scrub(cluster, number);
        assert_eq!(cluster.node(number).corruption(), None);
        assert_eq!(cluster.node(number).repairs().unfinished().count(), 0);
    }
    cluster.check_equal(&[1, 2, 3]);
}

fn restart_points(cluster: &mut Cluster, number: u8) -> Vec<Instance> {
    cluster.node(number).core.cx.engine.checkpoints().restart_points()
}

/// Writes a key, and takes a checkpoint at one replica only.
fn cut_locally(cluster: &mut Cluster, number: u8, key: &str) {
    cluster.put(number, key);
    cluster.run(10);
    let node = cluster.node(number);
    node.checkpoints.cut_between_markers(&mut node.core);
    cluster.run(10);
}

#[test]
fn idle_replica_fetches_only_the_damaged_segment() {
    for mode in RecoveryMode::ALL {
        let mut cluster = saved(mode);
        let (key, damaged) = (key_in(&mut cluster, 1, 0), files_of(&cluster, 3, 1));
        let records = cluster.node(3).core.cx.engine.store().segment_cuts()[1].totals.live_records;
        corrupt(&mut cluster, 3, &key);
        scrub(&mut cluster, 3);
        assert!(cluster.node(3).corruption().unwrap().contains(".seg"));
        cluster.until("it is ready", |cluster| cluster.node(3).is_ready());
        assert_eq!(cluster.began_again, [3]);
        assert_eq!(cluster.node(3).handoff().unwrap().versions, records, "{mode:?}");
        assert_eq!(cluster.node(3).repairs().count(RepairKind::Segment), 1);
        let name = damaged[0].file_name();
        assert!(files_of(&cluster, 3, 1).iter().all(|path| path.file_name() != name), "no checkpoint keeps the file");
        check_healed(&mut cluster);
    }
}

#[test]
fn write_to_damaged_key_is_executed_after_the_repair() {
    for mode in RecoveryMode::ALL {
        let mut cluster = saved(mode);
        let (key, leader) = (key_in(&mut cluster, 0, 0), cluster.leader().unwrap());
        corrupt(&mut cluster, leader, &key);
        let answer = cluster.update(leader % 3 + 1, &key);
        cluster.until("it is answered", |_| answer.lock().is_some());
        assert!(answer.lock().take().unwrap().is_ok());
        assert_eq!(cluster.began_again, [leader]);
        check_healed(&mut cluster);
    }
}

#[test]
fn startup_repairs_missing_and_truncated_segments() {
    for mode in RecoveryMode::ALL {
        let mut cluster = saved(mode);
        cluster.kill(3);
        let disk = cluster.machines[&id(3)].environment.disk.clone();
        files_of(&cluster, 3, 0).iter().for_each(|path| disk.remove_file(path).unwrap());
        disk.open(&files_of(&cluster, 3, 1)[0], Open::ReadWrite).unwrap().truncate(4100).unwrap();
        cluster.heal();
        assert!(!cluster.node(3).is_ready());
        check_healed(&mut cluster);
        assert_eq!(cluster.began_again, []);
    }
}

#[test]
fn corrupt_manifest_is_replaced_without_a_restart() {
    let mut cluster = saved(RecoveryMode::Handoff);
    let is_manifest = |path: &PathBuf| path.ends_with("MANIFEST");
    let newest = cluster.disk(3).paths().into_iter().filter(is_manifest).max().unwrap();
    cluster.disk(3).flip_bit(&newest, 30, 0).unwrap();
    let node = cluster.node(3);
    let fault = node.core.cx.engine.checkpoints().newest_checkpoint().map(drop).unwrap_err();
    node.on_corruption(fault);
    cluster.until("it is replaced", |cluster| cluster.node(3).core.cx.engine.checkpoints().newest_checkpoint().is_ok());
    assert_eq!(cluster.began_again, []);
}

#[test]
fn replica_keeps_its_vote_during_the_repair() {
    let mut cluster = saved(RecoveryMode::Handoff);
    let key = key_in(&mut cluster, 0, 0);
    cluster.kill(2);
    cluster.until("two replicas serve", |cluster| cluster.serves(1) && cluster.serves(3));
    cluster.node(1).core.cx.options.handoff.per_tick = 1;
    cluster.node(1).core.cx.options.handoff.part = 1;
    corrupt(&mut cluster, 3, &key);
    scrub(&mut cluster, 3);
    cluster.until("the repair has a donor", |cluster| cluster.node(3).handoff().is_some());
    cluster.put(1, "during");
    assert!(!cluster.node(3).handoff().unwrap().is_done && !cluster.node(3).is_ready());
    cluster.node(1).core.cx.options.handoff.per_tick = 1 << 20;
    cluster.heal();
    check_healed(&mut cluster);
}

/// Damages one key at each replica, of which only the second is in segment 1, and writes to all of them.
fn stop_all_replicas(cluster: &mut Cluster) {
    let keys = [key_in(cluster, 0, 0), key_in(cluster, 1, 0), key_in(cluster, 0, 1)];
    (1..=3).zip(&keys).for_each(|(number, key)| corrupt(cluster, number, key));
    let leader = cluster.leader().unwrap();
    keys.iter().for_each(|key| drop(cluster.update(leader, key)));
    cluster.until("all have restarted", |cluster| (1..=3).all(|number| cluster.began_again.contains(&number)));
}

#[test]
fn damage_at_all_replicas_heals_from_their_checkpoints() {
    for mode in RecoveryMode::ALL {
        let mut cluster = saved(mode);
        cluster.put(1, "only in the WAL");
        stop_all_replicas(&mut cluster);
        check_healed(&mut cluster);
        (1..=3).for_each(|number| cluster.has(number, &["only in the WAL".into()]));
    }
}

#[test]
fn older_checkpoint_with_the_damage_is_retired_when_the_repair_ends() {
    let mut cluster = saved(RecoveryMode::Handoff);
    cluster.tune = |options| options.checkpoint_log_bytes = u64::MAX;
    (1..=3).for_each(|number| cluster.node(number).core.cx.options.checkpoint_log_bytes = u64::MAX);
    cluster.put(1, "later");
    cluster.check_equal(&[1, 2, 3]);
    assert!((1..=3).all(|number| restart_points(&mut cluster, number).len() == 2));
    stop_all_replicas(&mut cluster);
    cluster.until("all are ready", |cluster| (1..=3).all(|it| cluster.runs(it) && cluster.node(it).is_ready()));
    for number in 1..=3 {
        let checkpoints = cluster.node(number).core.cx.engine.checkpoints();
        for instance in checkpoints.restart_points() {
            (0..2).for_each(|segment| checkpoints.verify_segment(instance, SegmentId(segment)).unwrap());
        }
    }
    check_healed(&mut cluster);
}

#[test]
fn damage_at_all_replicas_heals_from_an_older_shared_checkpoint() {
    let mut cluster = saved(RecoveryMode::Handoff);
    // Each checkpoint trims the whole log, and no marker interferes.
    cluster.tune = |options| (options.order.kept_entries, options.checkpoint_log_bytes) = (0, 1 << 30);
    (1..=3).for_each(|number| cluster.kill(number));
    cluster.heal();
    cluster.check_equal(&[1, 2, 3]);
    let shared = restart_points(&mut cluster, 1)[0];
    let keys: Vec<String> = (0..6).map(|number| format!("later/{number}")).collect();
    for (key, number) in keys.iter().zip((1..=3).cycle()) {
        cut_locally(&mut cluster, number, key);
        // A restart must not forget which checkpoint is shared.
        cluster.kill(number);
        cluster.heal();
        cluster
            .until("all serve", |cluster| cluster.leader().is_some() && (1..=3).all(|number| cluster.serves(number)));
    }
    for number in 1..=3 {
        let points = restart_points(&mut cluster, number);
        assert!(points.len() == 2 && points[1] == shared, "the shared one outlasts two local ones: {points:?}");
    }
    stop_all_replicas(&mut cluster);
    check_healed(&mut cluster);
    (1..=3).for_each(|number| cluster.has(number, &keys));
}

#[test]
fn scrubbed_damage_at_all_replicas_heals_in_turn() {
    let mut cluster = saved(RecoveryMode::Handoff);
    for (number, segment, nth) in [(1, 0, 0), (2, 1, 0), (3, 1, 1)] {
        let key = key_in(&mut cluster, segment, nth);
        corrupt(&mut cluster, number, &key);
        scrub(&mut cluster, number);
    }
    cluster.until("all have been repaired", |cluster| {
        assert!((1..=3).any(|number| !cluster.node(number).recovery.phase().is_handoff()));
        (1..=3).all(|number| cluster.node(number).is_ready())
    });
    check_healed(&mut cluster);
}

#[test]
fn damage_that_no_peer_can_repair_keeps_all_files_and_the_service() {
    let mut cluster = saved(RecoveryMode::Handoff);
    let key = key_in(&mut cluster, 0, 0);
    let files = [1, 2, 3].map(|number| files_of(&cluster, number, 0));
    for number in 1..=3 {
        corrupt(&mut cluster, number, &key);
        scrub(&mut cluster, number);
    }
    cluster.run(450);
    assert_eq!(cluster.began_again, [1]);
    cluster.put(2, "other");
    let answer = cluster.write(1, "other").lock().take().unwrap();
    assert!(matches!(answer, Err(WriteError::Refused(Refusal::Unavailable(_)))), "{answer:?}");
    for (number, files) in (1..=3).zip(files) {
        assert!(cluster.node(number).corruption().is_some() && !cluster.node(number).is_ready());
        let name = files[0].file_name();
        assert!(files_of(&cluster, number, 0).iter().any(|path| path.file_name() == name));
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn power_cut_at_any_step_of_a_repair_loses_nothing() {
    for is_everywhere in [false, true] {
        let was_cut = |changes| {
            let mut cluster = saved(RecoveryMode::Handoff);
            cut_locally(&mut cluster, 1, "later");
            cluster.survives_power_cuts = true;
            if is_everywhere {
                stop_all_replicas(&mut cluster);
                // The others must wait for replica 1.
                cluster.apart = Some((2, 3));
            } else {
                let key = key_in(&mut cluster, 0, 0);
                corrupt(&mut cluster, 1, &key);
                scrub(&mut cluster, 1);
            }
            cluster.disk(1).set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
            cluster.until("it is repaired or down", |cluster| !cluster.runs(1) || cluster.node(1).is_ready());
            let was_cut = !cluster.runs(1);
            cluster.power_cut(1);
            cluster.apart = None;
            cluster.heal();
            cluster.until("it serves", |cluster| cluster.serves(1));
            scrub(&mut cluster, 1);
            check_healed(&mut cluster);
            cluster.has(1, &["later".into()]);
            was_cut
        };
        assert!((0..1000).step_by(3).find(|changes| !was_cut(*changes)).is_some_and(|changes| changes > 20));
    }
}

#[test]
fn disk_that_keeps_corrupting_stops_its_replica_unless_it_is_needed() {
    let mut cluster = saved(RecoveryMode::Handoff);
    for round in 0..=MAX_INCIDENTS {
        if round == MAX_INCIDENTS {
            cluster.kill(2);
            cluster.until("two replicas serve", |cluster| cluster.serves(1) && cluster.serves(3));
        }
        let key = key_in(&mut cluster, round % 2, round);
        corrupt(&mut cluster, 3, &key);
        scrub(&mut cluster, 3);
        cluster.until("it is repaired", |cluster| !cluster.node(3).health.corruption.is_active());
        scrub(&mut cluster, 3);
    }
    cluster.put(3, "needed");
    cluster.faults.insert(id(3), None);
    cluster.heal();
    cluster.until("it stops", |cluster| !cluster.runs(3));
    assert!(cluster.faults[&id(3)].as_ref().unwrap().contains("the disk keeps corrupting data"));
}
