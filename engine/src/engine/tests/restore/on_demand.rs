//! On-demand restore: the state is available immediately, and segments are copied from the backup while in use.

use super::super::model::{check, instance};
use super::corruption::remove_all;
use super::{assert_restored, backup, open, target, with_backup};
use crate::backup::verify::verify;
use crate::command::{Command, Context, DatabaseCommand, Put, PutMode, WriteKind};
use crate::engine::{Engine, RestoreError, RestoreInfo, RestoreOptions};
use crate::env::sim::{Faults, SimDisk};
use crate::env::{Disk, Environment, Open};
use crate::testing::model::Model;
use crate::testing::strategies::{Step, history};
use proptest::proptest;
use proptest::test_runner::Config;

const ON_DEMAND: RestoreOptions = RestoreOptions { log_file_len: Some(super::LOG_FILE_LEN), is_on_demand: true };

fn restore(environment: &Environment) -> Result<RestoreInfo, RestoreError> {
    Engine::restore(environment, backup(), target(), ON_DEMAND)
}

fn assert_has(engine: &Engine, model: &Model) {
    let context = Context { revision: instance(0).revision(0), now_ms: 0, max_value_len: 4096 };
    check(model, 0, |command| engine.store().execute(command, context).unwrap());
}

/// Returns the number of segment files in the only checkpoint's folder.
fn linked(disk: &SimDisk) -> usize {
    let folder = crate::directory::manifest::Manifest::folder(&target().join("checkpoints"), instance(50));
    disk.list(&folder).unwrap().iter().filter(|name| name.ends_with(".seg")).count()
}

#[test]
fn state_is_readable_before_and_after_copy() {
    let (environment, disk, model) = with_backup(1);
    let restored = restore(&environment).unwrap();
    assert_eq!((restored.instance, restored.segment_files), (instance(50), 3));
    let report = verify(&environment, target()).unwrap();
    assert!(report.is_clean() && report.backup_backed_files == 3, "{report:?}");
    {
        let engine = open(&environment, target()).unwrap();
        assert_eq!((engine.store().backup_backed_count(), linked(&disk)), (3, 0));
        assert_has(&engine, &model);
        assert_eq!(engine.store().backup_backed_count(), 3, "a command copies nothing");
        assert!(engine.maintenance().maintain(&|_| ()).unwrap());
        assert_eq!((engine.store().backup_backed_count(), linked(&disk)), (2, 1));
        assert_has(&engine, &model);
    }
    let report = verify(&environment, target()).unwrap();
    assert!(report.is_clean() && report.backup_backed_files == 2, "{report:?}");
    let engine = open(&environment, target()).unwrap();
    assert_eq!(engine.store().backup_backed_count(), 2, "restored segments are not copied again");
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!((engine.store().backup_backed_count(), linked(&disk)), (0, 3));
    remove_all(&disk, backup());
    assert_has(&engine, &model);
    drop(engine);
    assert!(disk.metadata(&target().join("BACKUP")).is_err());
    assert_restored(&environment, &model, "without the backup");
}

#[test]
fn checkpoint_copies_remaining_segments() {
    let (environment, disk, mut model) = with_backup(2);
    restore(&environment).unwrap();
    let (engine, opened) = Engine::open(environment.clone(), target(), super::options()).unwrap();
    let context = Context { revision: instance(51).revision(0), now_ms: 1_000, max_value_len: 4096 };
    let command = Command::from(Put::new(PutMode::Upsert, "new", "value"));
    model.execute(&command, context);
    engine.store().execute(&command, context).unwrap();
    engine
        .checkpoint(
            &engine.checkpoints().cut(instance(51), 1_000, opened.writer.end(), Vec::new(), Vec::new()).unwrap(),
            false,
        )
        .unwrap();
    assert_eq!(engine.store().backup_backed_count(), 0);
    drop((engine, opened));
    remove_all(&disk, backup());
    assert_restored(&environment, &model, "after a checkpoint");
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn power_cut_loses_no_backup_data() {
    let mut left = Vec::new();
    for changes in 0.. {
        let label = format!("change {changes}");
        let (environment, disk, model) = with_backup(3);
        restore(&environment).unwrap();
        disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let attempt = || {
            let engine = open(&environment, target())?;
            engine.store().install_all()?;
            while engine.maintenance().maintain(&|_| ())? {}
            Ok::<_, crate::error::Fault>(())
        };
        let is_done = attempt().is_ok();
        disk.power_cut();
        {
            let engine = open(&environment, target()).unwrap();
            left.push(engine.store().backup_backed_count());
            assert_has(&engine, &model);
            while engine.maintenance().maintain(&|_| ()).unwrap() {}
        }
        remove_all(&disk, backup());
        assert_restored(&environment, &model, &label);
        if is_done {
            break;
        }
    }
    left.dedup();
    assert_eq!(left, [3, 2, 1, 0]);
}

/// Changing the encoding requires a new version: see `docs/reference/formats.md`.
#[test]
fn backup_location_is_written_unchanged() {
    let (environment, disk, _) = with_backup(4);
    restore(&environment).unwrap();
    let expected = b"SKINKBAK\x09\x00\x00\x00\x0f\x00\x00\x00\x0e/backups/today\x1e\xe6LJ";
    assert_eq!(disk.read(&target().join("BACKUP"), 100).unwrap(), expected);
}

#[test]
fn live_checkpoint_is_rejected_as_source() {
    let (environment, disk, _) = with_backup(4);
    let own = crate::directory::manifest::Manifest::folder(&super::data().join("checkpoints"), instance(50));
    let refusal = Engine::restore(&environment, &own, target(), ON_DEMAND).unwrap_err();
    assert!(refusal.to_string().contains("copy it elsewhere") && !refusal.is_half_restored, "{refusal}");
    assert!(disk.metadata(target()).is_err());
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn power_cut_does_not_resurrect_partial_files() {
    let (environment, disk, model) = with_backup(10);
    for changes in 0..60 {
        remove_all(&disk, target());
        restore(&environment).unwrap();
        // One process creates files and is killed; the next recreates them and loses power.
        open(&environment, target()).unwrap().store().install_all().unwrap();
        disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
        let attempt = || {
            let engine = open(&environment, target())?;
            while engine.maintenance().maintain(&|_| ())? {}
            Ok::<_, crate::error::Fault>(())
        };
        let _ = attempt();
        disk.power_cut();
        let engine = open(&environment, target()).unwrap();
        assert_has(&engine, &model);
    }
}

#[test]
fn space_is_reserved_for_uncopied_segments() {
    let (environment, disk, _) = with_backup(11);
    restore(&environment).unwrap();
    let engine = open(&environment, target()).unwrap();
    let used = u64::MAX - disk.free_bytes(target()).unwrap();
    let backup_backed: u64 = engine.store().backup_backed_bytes();
    let with_free = |free: u64| disk.set_faults(Faults { capacity: used + free, ..Faults::default() });
    let needed = engine.disk_space().min_free_for_writes();
    with_free(needed - 1);
    assert!(engine.disk_space().check_disk_space(WriteKind::Add).unwrap_err().is_transient());
    with_free(needed);
    engine.disk_space().check_disk_space(WriteKind::Add).unwrap();
    engine.store().install_all().unwrap();
    assert!(backup_backed > 0);
    assert_eq!(engine.disk_space().min_free_for_writes(), needed - backup_backed);
}

#[test]
fn open_fails_without_backup() {
    let (environment, disk, model) = with_backup(4);
    restore(&environment).unwrap();
    let elsewhere = std::path::Path::new("/elsewhere");
    disk.rename(backup(), elsewhere).unwrap();
    let refusal = open(&environment, target()).map(drop).unwrap_err().to_string();
    assert!(refusal.contains("3 segments of /restored") && refusal.contains("put that backup back"), "{refusal}");
    assert_eq!(verify(&environment, target()).unwrap().damage.len(), 3);
    let (_, other, _) = with_backup(5);
    super::copy_folder(&disk, elsewhere, backup());
    let manifest = crate::directory::manifest::Manifest::path(backup());
    disk.remove_file(&manifest).unwrap();
    let mut changed = crate::directory::manifest::Manifest::read(&other, backup()).unwrap();
    changed.segments[0].totals.digest ^= 1;
    disk.open(&manifest, Open::CreateNew).unwrap().write_all_at(&changed.encode(), 0).unwrap();
    let refusal = open(&environment, target()).map(drop).unwrap_err().to_string();
    assert!(refusal.contains("holds another backup"), "{refusal}");
    remove_all(&disk, backup());
    disk.rename(elsewhere, backup()).unwrap();
    assert_has(&open(&environment, target()).unwrap(), &model);
}

#[test]
fn corrupt_backup_is_detected_and_not_copied() {
    let (environment, disk, model) = with_backup(6);
    restore(&environment).unwrap();
    let engine = open(&environment, target()).unwrap();
    engine.store().install_all().unwrap();
    let first = disk.list(backup()).unwrap().into_iter().find(|name| name.ends_with(".seg")).unwrap();
    disk.flip_bit(&backup().join(&first), 4096 + 60, 3).unwrap();
    let fault = engine.maintenance().maintain(&|_| ()).unwrap_err().to_string();
    assert!(fault.contains(&format!("/backups/today/{first}")) && fault.contains("4096"), "{fault}");
    assert_eq!((engine.store().backup_backed_count(), linked(&disk)), (3, 0));
    drop(engine);
    disk.flip_bit(&backup().join(&first), 4096 + 60, 3).unwrap();
    let engine = open(&environment, target()).unwrap();
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_has(&engine, &model);
}

#[test]
fn flush_during_restore_is_preserved() {
    for copied in 0..4 {
        let (environment, disk, mut model) = with_backup(9);
        restore(&environment).unwrap();
        let (engine, opened) = Engine::open(environment.clone(), target(), super::options()).unwrap();
        let engine = std::sync::Arc::new(engine);
        for _ in 0..copied {
            engine.maintenance().maintain(&|_| ()).unwrap();
        }
        let pinned = engine.store().pin(instance(50), 1_000);
        let put = |key: u64| Command::from(Put::new(PutMode::Upsert, format!("new {key}"), "value"));
        let commands = std::iter::once(Command::from(DatabaseCommand::FlushAll)).chain((0..20).map(put));
        for (number, command) in (51..).zip(commands) {
            let context = Context { revision: instance(number).revision(0), now_ms: 1_000, max_value_len: 4096 };
            model.execute(&command, context);
            engine.store().execute(&command, context).unwrap();
        }
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
        remove_all(&disk, backup());
        assert_has(&engine, &model);
        assert!(pinned.read_key(b"key 1".into(), |it| it.is_some()).unwrap());
        drop(pinned);
        let cut = engine.checkpoints().cut(instance(71), 1_000, opened.writer.end(), Vec::new(), Vec::new()).unwrap();
        engine.checkpoint(&cut, false).unwrap();
        drop((engine, opened));
        assert_restored(&environment, &model, "after a flush");
    }
}

#[test]
fn corrupt_images_are_skipped() {
    let (environment, disk, model) = with_backup(7);
    let images = disk.list(backup()).unwrap().into_iter().filter(|name| name.ends_with(".idx"));
    for name in images {
        disk.flip_bit(&backup().join(name), 4100, 1).unwrap();
    }
    restore(&environment).unwrap();
    let engine = open(&environment, target()).unwrap();
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_has(&engine, &model);
    drop(engine);
    assert_restored(&environment, &model, "without images");
}

proptest! {
    #![proptest_config(Config { cases: 60, ..Config::default() })]

    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn backup_backed_segments_match_model(steps in history(1..=60), copied in 0_usize..4, at in 0_usize..60) {
        let (environment, _, mut model) = with_backup(8);
        restore(&environment).unwrap();
        let engine = open(&environment, target()).unwrap();
        for (number, Step { command, context }) in steps.into_iter().enumerate() {
            if number == at {
                for _ in 0..copied {
                    engine.maintenance().maintain(&|_| ()).unwrap();
                }
            }
            let context = Context { revision: instance(number + 51).revision(0), ..context };
            let expected = model.execute(&command, context);
            let reply = engine.store().execute(&command, context).unwrap();
            assert!(crate::testing::model::agree(&expected, &reply), "{command:?}\nexpected {expected:?}\nbut got {reply:?}");
        }
    }
}
