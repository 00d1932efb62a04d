//! Backups whose target directory is used concurrently by others.

use super::put;
use crate::engine::{Engine, EngineOptions, RestoreOptions};
use crate::env::sim::environment;
use crate::env::{Disk, Environment, Open};
use crate::position::{Instance, LogPosition};
use crate::testing::watched::{Touch, watched};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

fn folder() -> &'static Path {
    Path::new("/backup")
}

/// Creates an engine with `count` keys in its checkpoint.
fn with_keys(on: Environment, root: &str, count: u64) -> Engine {
    let options = EngineOptions { segments: 2, log_file_len: 128 << 10, max_value_len: 1000, ..Default::default() };
    let (engine, _) = Engine::open(on, Path::new(root), options).unwrap();
    (1..=count).for_each(|number| put(&engine, number, &format!("k{number}"), vec![1; 300]));
    let cut =
        engine.checkpoints().cut(Instance::new(count).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
    engine.checkpoint(&cut, false).unwrap();
    engine
}

fn keys_in_backup(environment: &Environment) -> u64 {
    let how = RestoreOptions { log_file_len: Some(128 << 10), ..RestoreOptions::default() };
    Engine::restore(environment, folder(), Path::new("/restored"), how).unwrap().keys
}

#[test]
fn one_of_two_racing_backups_succeeds_intact() {
    for at in 0.. {
        let (plain, disk, _) = environment(1, 4 << 20);
        let (other, names) = (with_keys(plain.clone(), "/other", 5), Arc::clone(&plain.disk));
        let (touches, outcome) = (AtomicU64::new(0), Arc::new(OnceLock::new()));
        let told = Arc::clone(&outcome);
        let looking = watched(disk, move |path: &Path, _| {
            if path.starts_with(folder()) && touches.fetch_add(1, Ordering::Relaxed) == at {
                // Succeeds only while it is empty, as if the other backup had checked before it was created.
                let _ = names.remove_folder(folder());
                told.set(other.backups().backup(folder()).is_ok()).unwrap();
            }
            Ok(())
        });
        let own = with_keys(Environment { disk: looking, ..plain.clone() }, "/data", 9).backups().backup(folder());
        let Some(&has_other_won) = outcome.get() else {
            assert!(at > 3 && own.is_ok());
            break;
        };
        assert_eq!(own.is_err(), has_other_won, "touch {at}: {own:?}");
        assert_eq!(keys_in_backup(&plain), if has_other_won { 5 } else { 9 }, "touch {at}");
    }
}

/// An operator may presume a slow backup dead, remove its directory and start another.
#[test]
fn superseded_backup_leaves_its_replacement_intact() {
    let (plain, disk, _) = environment(1, 4 << 20);
    let (other, names) = (with_keys(plain.clone(), "/other", 5), Arc::clone(&plain.disk));
    let opened = AtomicU64::new(0);
    let looking = watched(disk, move |path: &Path, touch| {
        let is_segment = path.extension().is_some_and(|extension| extension == "seg");
        let is_source = path.starts_with("/data/checkpoints") && touch == Touch::Open(Open::Read);
        if is_segment && is_source && names.metadata(folder()).is_ok() && opened.fetch_add(1, Ordering::Relaxed) == 1 {
            crate::files::remove_folder(names.as_ref(), folder()).unwrap();
            other.backups().backup(folder()).unwrap();
        }
        Ok(())
    });
    let fault =
        with_keys(Environment { disk: looking, ..plain.clone() }, "/data", 9).backups().backup(folder()).unwrap_err();
    assert!(fault.to_string().contains("was removed or replaced"), "{fault}");
    assert_eq!(keys_in_backup(&plain), 5);
}

#[test]
fn failed_backup_removes_only_its_own_files() {
    let (plain, disk, _) = environment(1, 4 << 20);
    let names = Arc::clone(&plain.disk);
    let looking = watched(disk.clone(), move |path: &Path, touch| {
        if path.starts_with(folder()) && touch == Touch::Rename {
            names.open(&folder().join("skink.toml"), Open::CreateNew)?;
            return Err(io::Error::other("no"));
        }
        Ok(())
    });
    assert!(with_keys(Environment { disk: looking, ..plain }, "/data", 9).backups().backup(folder()).is_err());
    assert_eq!(disk.list(folder()).unwrap(), ["skink.toml"]);
}

/// An automounter's directory, for example, cannot be synced.
#[test]
fn backup_tolerates_unsyncable_ancestor_directory() {
    let (plain, disk, _) = environment(1, 4 << 20);
    let looking = watched(disk, |path: &Path, touch| match touch {
        Touch::SyncFolder if path == Path::new("/net") => Err(ErrorKind::InvalidInput.into()),
        _ => Ok(()),
    });
    with_keys(Environment { disk: looking, ..plain }, "/data", 9)
        .backups()
        .backup(Path::new("/net/host/today"))
        .unwrap();
}

#[test]
fn restore_rejects_directory_with_replica_label() {
    let (environment, disk, _) = environment(1, 4 << 20);
    with_keys(environment.clone(), "/data", 9).backups().backup(folder()).unwrap();
    let target = Path::new("/used");
    disk.create_folder(target).unwrap();
    crate::directory::label::write(&environment, target, b"of a founder").unwrap();
    let error = Engine::restore(&environment, folder(), target, RestoreOptions::default()).unwrap_err();
    assert!(error.to_string().contains("a replica of a cluster was started there"), "{error}");
}
