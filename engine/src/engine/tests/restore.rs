//! Restoring backups on a simulated disk. The result is either the state at the cut or a directory that cannot be
//! opened.

mod corruption;
mod interrupted;
mod on_demand;

use super::model::{check, instance};
use super::{get, options, put};
use crate::backup::verify::verify;
use crate::command::{Command, Context, KeyspaceCommand};
use crate::directory::manifest::{Manifest, ProxyPosition};
use crate::engine::{Engine, EngineOptions, RestoreInfo, RestoreOptions};
use crate::env::sim::{SimDisk, environment};
use crate::env::{Disk, Environment, Open};
use crate::position::Instance;
use crate::testing::model::{Model, agree};
use crate::testing::strategies::{MAX_VALUE_LEN, START_MS, Step, history};
use proptest::proptest;
use proptest::test_runner::Config;
use std::path::Path;

const LOG_FILE_LEN: u64 = 128 << 10;
const PROXIES: [ProxyPosition; 1] = [ProxyPosition { proxy: 3, incarnation: 8, sequence: 21 }];

fn data() -> &'static Path {
    Path::new("/data")
}

fn backup() -> &'static Path {
    Path::new("/backups/today")
}

fn target() -> &'static Path {
    Path::new("/restored")
}

fn restore(environment: &Environment) -> Result<RestoreInfo, crate::engine::RestoreError> {
    Engine::restore(
        environment,
        backup(),
        target(),
        RestoreOptions { log_file_len: Some(LOG_FILE_LEN), ..RestoreOptions::default() },
    )
}

fn open(environment: &Environment, root: &Path) -> Result<Engine, crate::error::Fault> {
    let options =
        EngineOptions { segments: 3, log_file_len: LOG_FILE_LEN, max_value_len: 4096, ..EngineOptions::default() };
    Engine::open(environment.clone(), root, options).map(|(engine, _)| engine)
}

/// Copies a checkpoint's folder as an ordinary tool would: whole files, including data beyond the cut.
fn copy_folder(disk: &SimDisk, from: &Path, to: &Path) {
    disk.create_folder(to).unwrap();
    for name in disk.list(from).unwrap() {
        let bytes = disk.read(&from.join(&name), u64::MAX).unwrap();
        let file = disk.open(&to.join(&name), Open::CreateNew).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
        file.sync_data().unwrap();
    }
    for folder in [to, Path::new("/backups"), Path::new("/")] {
        disk.sync_folder(folder).unwrap();
    }
}

/// Creates a disk with a backup that has records before and after its index images. Also returns the backup's state.
fn with_backup(seed: u64) -> (Environment, SimDisk, Model) {
    let (environment, disk, _) = environment(seed, 1 << 20);
    let mut model = Model::new();
    let (engine, opened) = (
        open(&environment, data()).unwrap(),
        Manifest::read(&disk, &Manifest::folder(&data().join("checkpoints"), Instance::ZERO)).unwrap(),
    );
    let mut number = 0;
    let mut write = |keys: std::ops::Range<u32>, value: &str| {
        for key in keys {
            number += 1;
            let context = Context { revision: instance(number).revision(0), now_ms: 1_000, max_value_len: 4096 };
            let key = format!("key {key}");
            let command = match key.ends_with('7') {
                true => Command::from(KeyspaceCommand::Delete { keys: vec![key.into()] }),
                false => Command::from(crate::command::Put::new(
                    crate::command::PutMode::Upsert,
                    key,
                    format!("{value} {number}"),
                )),
            };
            let expected = model.execute(&command, context);
            assert!(agree(&expected, &engine.store().execute(&command, context).unwrap()));
        }
        number
    };
    write(0..30, "first");
    engine.checkpoints().images().refresh_images(0).unwrap();
    // An update in place would make the images outdated.
    let done = write(20..40, "second, longer");
    let cut =
        engine.checkpoints().cut(instance(done), 1_000, opened.log_position, PROXIES.to_vec(), Vec::new()).unwrap();
    engine.checkpoint(&cut, false).unwrap();
    copy_folder(&disk, &Manifest::folder(&data().join("checkpoints"), instance(done)), backup());
    (environment, disk, model)
}

/// Asserts that the restored directory verifies, opens and matches the model.
fn assert_restored(environment: &Environment, model: &Model, label: &str) {
    let report = verify(environment, target()).unwrap();
    assert!(report.is_clean(), "{label}: {:?}", report.damage);
    let engine = open(environment, target()).unwrap();
    assert_eq!(engine.format().shape.segments, 3, "{label}");
    let context = Context { revision: instance(0).revision(0), now_ms: 0, max_value_len: 4096 };
    check(model, 0, |command| engine.store().execute(command, context).unwrap());
}

#[test]
fn restore_creates_independent_directory_at_backup_cut() {
    let (environment, disk, model) = with_backup(1);
    let original = open(&environment, data()).unwrap();
    let restored = restore(&environment).unwrap();
    assert_eq!((restored.instance, restored.segment_files), (instance(50), 3));
    assert_eq!(restored.keys, model.entries().len() as u64);
    assert!(restored.bytes > 3 * 4096 && restored.corrupt_images.is_empty());
    assert_restored(&environment, &model, "restored");

    let (engine, opened) = Engine::open(environment.clone(), target(), options()).unwrap();
    assert_eq!((opened.manifest.instance, opened.manifest.time_ms), (instance(50), 1_000));
    assert_eq!(opened.manifest.proxies, PROXIES, "ids that were executed stay known");
    assert!(opened.log.frames.is_empty() && opened.log.torn == 0 && opened.manifest.is_clean_stop);
    let (ours, theirs) = (engine.format().shape, original.format().shape);
    assert_eq!((ours.seed, ours.max_value_len), (theirs.seed, theirs.max_value_len));
    assert!(ours.cluster != theirs.cluster && engine.format().directory != original.format().directory);
    // The backup's index images are restored too.
    let names = disk.list(&Manifest::folder(&target().join("checkpoints"), instance(50))).unwrap();
    assert_eq!(names.iter().filter(|name| name.ends_with(".idx")).count(), 3, "{names:?}");
    put(&engine, 51, "new", "value");
    let cut = engine.checkpoints().cut(instance(51), 2_000, opened.writer.end(), Vec::new(), Vec::new()).unwrap();
    engine.checkpoint(&cut, true).unwrap();
    drop((engine, opened));
    let engine = open(&environment, target()).unwrap();
    assert_eq!(get(&engine, "new"), Some(b"value".to_vec()));
    assert_eq!(get(&original, "new"), None);
}

#[test]
fn server_made_backup_is_restored() {
    let folder = tempfile::tempdir().unwrap();
    let [root, copy, target] = ["data", "copy", "restored"].map(|name| folder.path().join(name));
    let environment = Environment::real();
    let (engine, opened) = Engine::open(environment.clone(), &root, options()).unwrap();
    // Make the files larger than one read.
    for number in 0..40 {
        put(&engine, number + 1, &format!("k{number}"), vec![number as u8; 60_000 + number as usize]);
    }
    engine
        .checkpoint(
            &engine.checkpoints().cut(instance(40), 1_000, opened.writer.end(), Vec::new(), Vec::new()).unwrap(),
            false,
        )
        .unwrap();
    // A data directory may contain only the engine's own files, even when reached through a symlink.
    std::os::unix::fs::symlink(root.join("log"), folder.path().join("link")).unwrap();
    for inside in ["data/x", "data/new/x/y", "data/segments/x", "data/checkpoints/x", "link/x"] {
        let (inside, names) = (folder.path().join(inside), environment.disk.list(&root).unwrap());
        assert!(
            engine.backups().backup(&inside).unwrap_err().to_string().contains("inside a data directory"),
            "{inside:?}"
        );
        let refusal = Engine::open(environment.clone(), &inside, options()).err().unwrap().to_string();
        assert!(refusal.contains("inside another data directory"), "{refusal}");
        assert_eq!((inside.exists(), environment.disk.list(&root).unwrap()), (false, names));
    }
    let made = engine.backups().backup(&copy).unwrap();
    let restored = Engine::restore(&environment, &copy, &target, RestoreOptions::default()).unwrap();
    assert_eq!((restored.instance, restored.bytes), (made.instance, made.bytes));
    assert!(verify(&environment, &target).unwrap().is_clean());
    let (engine, _) = Engine::open(environment.clone(), &target, options()).unwrap();
    assert_eq!(engine.format().log_file_len, EngineOptions::default().log_file_len);
    for number in 0..40 {
        assert_eq!(get(&engine, &format!("k{number}")), Some(vec![number as u8; 60_000 + number as usize]));
    }
    let refusal = Engine::restore(&environment, &copy, &target, RestoreOptions::default()).unwrap_err();
    assert!(refusal.to_string().contains("in use") && !refusal.is_half_restored, "{refusal}");
    drop(engine);
    let refusal = Engine::restore(&environment, &copy, &target, RestoreOptions::default()).unwrap_err();
    assert!(refusal.to_string().contains("already a data directory") && !refusal.is_half_restored, "{refusal}");
    assert!(Engine::open(environment, &target, options()).is_ok());
}

#[test]
fn backup_and_restore_skip_bad_images() {
    let folder = tempfile::tempdir().unwrap();
    let [root, copy, target] = ["data", "copy", "restored"].map(|name| folder.path().join(name));
    let environment = Environment::real();
    let (engine, opened) = Engine::open(environment.clone(), &root, options()).unwrap();
    (1..=40).for_each(|number| put(&engine, number, &format!("k{number}"), vec![1; 100]));
    engine.checkpoints().images().refresh_images(0).unwrap();
    engine
        .checkpoint(
            &engine.checkpoints().cut(instance(40), 1_000, opened.writer.end(), Vec::new(), Vec::new()).unwrap(),
            false,
        )
        .unwrap();
    let an_image = |folder: &Path| {
        folder.join(environment.disk.list(folder).unwrap().iter().find(|name| name.ends_with(".idx")).unwrap())
    };
    let image = an_image(&Manifest::folder(&engine.directory().checkpoints(), instance(40)));
    environment.disk.open(&image, Open::ReadWrite).unwrap().write_all_at(b"damage", 20).unwrap();
    engine.backups().backup(&copy).unwrap();
    assert!(verify(&environment, &copy).unwrap().is_clean());
    let image = an_image(&copy);
    std::fs::remove_file(&image).and_then(|()| std::fs::create_dir(&image)).unwrap();
    let restored = Engine::restore(&environment, &copy, &target, RestoreOptions::default()).unwrap();
    assert_eq!(restored.corrupt_images.len(), 1);
    assert!(verify(&environment, &target).unwrap().is_clean());
}

#[test]
fn restored_wal_files_fit_largest_value() {
    use crate::directory::create::{check_log_file_len, fitting_log_file_len};
    assert_eq!(fitting_log_file_len(16 << 20), 64 << 20);
    for max_value_len in [0, 1, 16 << 20, 64 << 20, 512 << 20] {
        check_log_file_len(fitting_log_file_len(max_value_len), max_value_len).unwrap();
    }
    let (environment, disk, _) = with_backup(1);
    for (len, what) in [(100_000, "multiple of 4096"), (32 << 10, "increase --log-file-mb")] {
        let refusal = Engine::restore(
            &environment,
            backup(),
            target(),
            RestoreOptions { log_file_len: Some(len), ..RestoreOptions::default() },
        )
        .unwrap_err();
        assert!(refusal.to_string().contains(what) && !refusal.is_half_restored, "{refusal}");
    }
    assert!(disk.metadata(target()).is_err());
}

proptest! {
    #![proptest_config(Config { cases: 100, ..Config::default() })]

    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn restored_state_continues_from_cut(
        before in history(1..=60), mut after in history(1..=30), with_images in proptest::bool::ANY
    ) {
        let (environment, disk, _) = environment(5, 1 << 20);
        let (engine, opened) = Engine::open(
            environment.clone(),
            data(),
            EngineOptions { segments: 3, log_file_len: LOG_FILE_LEN, max_value_len: MAX_VALUE_LEN as u32, ..EngineOptions::default() },
        ).unwrap();
        // A revision is never used twice, and a state's value limit never changes.
        for (step, number) in after.iter_mut().zip(61..) {
            step.context.revision = instance(number).revision(0);
            step.context.max_value_len = before[0].context.max_value_len;
        }
        let mut model = Model::new();
        for Step { command, context } in &before {
            model.execute(command, *context);
            engine.store().execute(command, *context).unwrap();
        }
        if with_images {
            engine.checkpoints().images().refresh_images(0).unwrap();
        }
        let (last, log_end) = (instance(before.len()), opened.writer.end());
        let cut = engine.checkpoints().cut(last, START_MS, log_end, PROXIES.to_vec(), Vec::new()).unwrap();
        engine.checkpoint(&cut, false).unwrap();
        copy_folder(&disk, &Manifest::folder(&data().join("checkpoints"), cut.instance), backup());
        // Writes after the cut are not part of the backup.
        for Step { command, context } in after.iter().rev() {
            engine.store().execute(command, *context).unwrap();
        }
        restore(&environment).unwrap();
        assert_restored(&environment, &model, "restored");
        let engine = open(&environment, target()).unwrap();
        for Step { command, context } in after {
            let expected = model.execute(&command, context);
            let reply = engine.store().execute(&command, context).unwrap();
            assert!(agree(&expected, &reply), "{command:?}\nexpected {expected:?}\nbut got {reply:?}");
        }
    }
}
