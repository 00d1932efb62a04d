//! Checkpoints on a simulated disk, interrupted at every step.

use super::{context, get, put};
use crate::backup::verify::verify;
use crate::command::{Command, DatabaseCommand};
use crate::engine::{Engine, EngineOptions, RestoreOptions};
use crate::env::sim::{Faults, SimDisk, environment};
use crate::env::{Environment, Open};
use crate::key::SegmentId;
use crate::position::{Instance, LogPosition};
use crate::segment::Place;
use crate::testing::watched::{Touch, watched};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

fn options() -> EngineOptions {
    EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 1000, ..EngineOptions::default() }
}

fn root() -> &'static Path {
    Path::new("/data")
}

fn checkpoint(environment: &Environment, instance: u64) -> bool {
    let Ok((engine, opened)) = Engine::open(environment.clone(), root(), options()) else { return false };
    let cut = engine
        .checkpoints()
        .cut(Instance::new(instance).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
        .unwrap();
    engine.checkpoint(&cut, true).is_ok()
}

/// Cuts the power at each disk change that `work` makes. `work` returns whether it completed.
fn cut_everywhere(before: impl Fn(&Environment), work: impl Fn(&Environment) -> bool, after: impl Fn(&Environment)) {
    for seed in 0..8 {
        let mut changes = 0;
        loop {
            let (environment, disk, _): (_, SimDisk, _) = environment(seed, 4 << 20);
            before(&environment);
            disk.set_faults(Faults { changes_until_power_cut: Some(changes), ..Faults::default() });
            let is_done = work(&environment);
            disk.power_cut();
            after(&environment);
            if is_done {
                break;
            }
            changes += 1;
        }
    }
}

#[test]
fn replacing_the_only_checkpoint_never_leaves_none() {
    // Nothing was ordered before the shutdown, so the new checkpoint has the same instance as the existing one.
    cut_everywhere(
        |environment| drop(Engine::open(environment.clone(), root(), options()).unwrap()),
        |environment| checkpoint(environment, 0),
        |environment| {
            let (engine, opened) = Engine::open(environment.clone(), root(), options()).unwrap();
            assert_eq!((opened.manifest.instance, engine.store().key_count()), (Instance::ZERO, 0));
        },
    );
}

#[test]
fn failed_rename_loses_no_checkpoint() {
    // Two cases: replacing the only checkpoint, and adding one that evicts the oldest.
    for (instance, is_final) in [(0, true), (4, false)] {
        let (environment, disk, _) = environment(1, 4 << 20);
        let renames = AtomicU64::new(0);
        let disk = watched(disk, move |path, touch| {
            let is_given_up = touch == Touch::Rename
                && path.starts_with("/data/checkpoints")
                && path.extension() == Some("old".as_ref());
            if is_given_up && renames.fetch_add(1, Ordering::Relaxed) == 0 {
                Err(std::io::ErrorKind::StorageFull.into())
            } else {
                Ok(())
            }
        });
        let (engine, opened) =
            Engine::open(Environment { disk: Arc::clone(&disk), ..environment.clone() }, root(), options()).unwrap();
        for number in instance.min(1)..=instance {
            let cut = engine
                .checkpoints()
                .cut(Instance::new(number).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
                .unwrap();
            assert_eq!(engine.checkpoint(&cut, false).is_err_and(|fault| !fault.is_transient()), is_final);
            let names = disk.list(&root().join("checkpoints")).unwrap();
            let counting = names.iter().filter(|name| !name.contains('.')).count();
            assert!(is_final || counting == engine.checkpoints().retained_checkpoints().len(), "{names:?}");
        }
        drop((engine, opened));
        assert!(checkpoint(&environment, instance));
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn checkpoint_removal_is_atomic() {
    cut_everywhere(
        |environment| {
            let (engine, opened) = Engine::open(environment.clone(), root(), options()).unwrap();
            for instance in 1..3 {
                put(&engine, instance, &format!("k{instance}"), "v");
                put(&engine, instance, "both", format!("{instance}"));
                engine.checkpoints().images().refresh_images(0).unwrap();
                let cut = engine
                    .checkpoints()
                    .cut(Instance::new(instance).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
                    .unwrap();
                engine.checkpoint(&cut, true).unwrap();
            }
        },
        |environment| checkpoint(environment, 3),
        |environment| {
            let report = verify(environment, root()).unwrap();
            assert!(report.is_clean() && !report.checkpoints.is_empty(), "{:?}", report.damage);
            let (engine, _) = Engine::open(environment.clone(), root(), options()).unwrap();
            assert_eq!((get(&engine, "k1"), get(&engine, "both")), (Some(b"v".to_vec()), Some(b"2".to_vec())));
            assert!(environment.disk.list(&root().join("checkpoints")).unwrap().len() <= 3);
        },
    );
}

#[test]
fn pending_cut_keeps_its_files() {
    let (environment, _, _) = environment(1, 4 << 20);
    let (engine, opened) = Engine::open(environment.clone(), root(), options()).unwrap();
    let cut = |instance| {
        engine
            .checkpoints()
            .cut(Instance::new(instance).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
            .unwrap()
    };
    let flush =
        |instance| engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(instance)).unwrap();
    put(&engine, 1, "a", "1");
    let first = cut(1);
    flush(2);
    put(&engine, 3, "b", "2");
    // The second cut is taken, and its files are replaced, while the first is still being made durable.
    let second = cut(3);
    flush(4);
    engine.checkpoint(&first, false).unwrap();
    engine.checkpoint(&second, false).unwrap();
    assert!(verify(&environment, root()).unwrap().is_clean());
    // The files that the two flushes replaced are no longer needed.
    engine.checkpoint(&cut(5), false).unwrap();
    assert_eq!(environment.disk.list(&root().join("segments")).unwrap(), Vec::<String>::new());
}

/// Writes after a cut go to the same file and can double its size.
#[test]
fn replaced_file_keeps_only_checkpointed_data() {
    let (environment, disk, _) = environment(1, 16 << 20);
    let (engine, opened) = Engine::open(environment.clone(), root(), options()).unwrap();
    let write = |first: u64, keys: u64| {
        for key in 0..keys {
            put(&engine, first + key, &format!("k{key}"), vec![(first % 251) as u8; 900 + 8 * (first / 1000) as usize]);
        }
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
    };
    write(1, 1200);
    let cut = engine
        .checkpoints()
        .cut(Instance::new(1200).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
        .unwrap();
    let generations = || engine.store().segment_cuts().iter().map(|segment| segment.generation).collect::<Vec<_>>();
    let named: Vec<_> = cut.segments.iter().map(|segment| segment.generation).collect();

    write(2000, 400);
    assert_eq!(generations(), named, "a third of the keys are not worth a copy of the rest");
    write(3000, 1200);
    write(5000, 1200);
    for (number, segment) in cut.segments.iter().enumerate() {
        assert_ne!(generations()[number], segment.generation);
        let name = Place::segment_name(SegmentId(number as u16), segment.generation);
        let file = environment.disk.metadata(&root().join("segments").join(name)).unwrap();
        assert_eq!(file.allocated, segment.length.next_multiple_of(4096));
        assert!(file.len > file.allocated, "a file that is being copied must not shrink");
    }

    engine.checkpoint(&cut, false).unwrap();
    drop((engine, opened));
    disk.power_cut();
    assert!(verify(&environment, root()).unwrap().is_clean());
    let (engine, _) = Engine::open(environment, root(), options()).unwrap();
    assert_eq!((engine.store().key_count(), get(&engine, "k7")), (1200, Some(vec![1; 900])));
}

/// A large backup takes minutes. If checkpoints paused meanwhile, the WAL would grow until writes were rejected.
#[test]
fn checkpoints_continue_during_backup() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let engine: Arc<OnceLock<Engine>> = Arc::default();
    let taken = Arc::new(AtomicU64::new(0));
    let looking = {
        let (engine, taken) = (Arc::clone(&engine), Arc::clone(&taken));
        let is_copied = |path: &Path| path.starts_with("/backup") && !path.ends_with("MANIFEST.new");
        watched(disk.clone(), move |path: &Path, touch| {
            let Some(engine) = engine.get().filter(|_| is_copied(path) && touch == Touch::Open(Open::CreateNew)) else {
                return Ok(());
            };
            let number = 10 + taken.fetch_add(1, Ordering::Relaxed);
            put(engine, number, "k1", vec![number as u8; 300]);
            let cut = engine
                .checkpoints()
                .cut(Instance::new(number).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new())
                .unwrap();
            engine.checkpoint(&cut, false).unwrap();
            Ok(())
        })
    };
    let environment = Environment { disk: looking, ..environment };
    let (opened, _) = Engine::open(environment.clone(), root(), options()).unwrap();
    (1..=9).for_each(|number| put(&opened, number, &format!("k{number}"), vec![1; 300]));
    let cut =
        opened.checkpoints().cut(Instance::new(9).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
    opened.checkpoint(&cut, false).unwrap();
    let engine = engine.get_or_init(|| opened);
    let made = engine.backups().backup(Path::new("/backup")).unwrap();
    assert_eq!((made.instance.get(), made.keys), (9, 9));
    assert!(taken.load(Ordering::Relaxed) >= 2, "the checkpoint that is copied is no longer kept by then");
    let how = RestoreOptions { log_file_len: Some(128 << 10), ..RestoreOptions::default() };
    let restored = Engine::restore(&environment, Path::new("/backup"), Path::new("/restored"), how).unwrap();
    assert_eq!(restored.instance.get(), 9);
    let (restored, _) = Engine::open(environment, Path::new("/restored"), options()).unwrap();
    assert_eq!(get(&restored, "k1"), Some(vec![1; 300]));
}

#[test]
fn acknowledged_backup_survives_power_cut() {
    for seed in 0..20 {
        let (environment, disk, _) = environment(seed, 4 << 20);
        let (engine, _) = Engine::open(environment.clone(), root(), options()).unwrap();
        put(&engine, 1, "k", vec![1; 300]);
        let cut =
            engine.checkpoints().cut(Instance::new(1).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
        engine.checkpoint(&cut, false).unwrap();
        let backup = Path::new("/backups/of/today");
        engine.backups().backup(backup).unwrap();
        drop(engine);
        disk.power_cut();
        let how = RestoreOptions { log_file_len: Some(128 << 10), ..RestoreOptions::default() };
        assert_eq!(Engine::restore(&environment, backup, Path::new("/restored"), how).unwrap().instance.get(), 1);
    }
}

#[test]
fn held_checkpoint_is_not_replaced() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let (engine, opened) = Engine::open(environment, root(), options()).unwrap();
    put(&engine, 1, "k", vec![1; 300]);
    let checkpoint = |time_ms| {
        let cut = engine
            .checkpoints()
            .cut(Instance::new(1).unwrap(), time_ms, opened.writer.end(), Vec::new(), Vec::new())
            .unwrap();
        engine.checkpoint(&cut, false).unwrap();
    };
    checkpoint(10);
    let held = engine.checkpoints().hold_checkpoint(std::time::Duration::from_secs(60)).unwrap();
    let time_in_folder = || crate::directory::manifest::Manifest::read(&disk, &held).unwrap().time_ms;
    checkpoint(20);
    assert_eq!(time_in_folder(), 10);
    engine.checkpoints().release_holds().unwrap();
    checkpoint(30);
    assert_eq!(time_in_folder(), 30);
}
