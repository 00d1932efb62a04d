//! Corrupt, incomplete and invalid backups are detected, and the error names the file.

use super::{assert_restored, backup, restore, target, with_backup};
use crate::backup::verify::verify;
use crate::directory::manifest::Manifest;
use crate::engine::{Engine, RestoreOptions};
use crate::env::sim::SimDisk;
use crate::env::{Disk, Environment, Open};
use crate::error::Fault;
use std::path::{Path, PathBuf};

/// Returns the backup's files and the significant length of each.
fn files(disk: &SimDisk) -> Vec<(PathBuf, u64)> {
    let manifest = Manifest::read(disk, backup()).unwrap();
    let names = disk.list(backup()).unwrap().into_iter();
    let counts = |name: &str| {
        let segment = manifest.files().find(|(id, cut)| name == format!("{id}.{}.seg", cut.generation));
        segment.map_or(disk.metadata(&backup().join(name)).unwrap().len, |(_, cut)| cut.length)
    };
    names.map(|name| (backup().join(&name), counts(&name))).collect()
}

fn is_image(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "idx")
}

/// Removes a folder recursively.
pub(super) fn remove_all(disk: &SimDisk, folder: &Path) {
    for name in disk.list(folder).unwrap_or_default() {
        let path = folder.join(name);
        match disk.metadata(&path).unwrap().is_folder {
            true => remove_all(disk, &path),
            false => disk.remove_file(&path).unwrap(),
        }
    }
    // Sync, so that the old contents cannot reappear during the next attempt.
    let _ = disk.sync_folder(folder);
    let _ = disk.remove_folder(folder);
    disk.sync_folder(folder.parent().unwrap()).unwrap();
}

/// Asserts that a restore reports `path` as corrupt and leaves nothing behind.
fn expect_found(environment: &Environment, path: &Path, label: &str) {
    let error = restore(environment).expect_err(label);
    let Fault::Corrupt { path: named, .. } = &error.fault else { panic!("{label}: {error}") };
    assert_eq!(named, path, "{label}: {error}");
    assert!(!error.is_half_restored && environment.disk.metadata(target()).is_err(), "{label}");
}

/// Asserts that opening or verifying the directory reports the partial restore and how to fix it.
pub(super) fn expect_half_restored(environment: &Environment, label: &str) {
    let told = [
        super::open(environment, target()).map(drop).unwrap_err().to_string(),
        verify(environment, target()).unwrap_err().to_string(),
    ];
    for text in told {
        assert!(text.contains("half restored") && text.contains("remove the folder"), "{label}: {text}");
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn corruption_is_detected_in_every_file() {
    let (environment, disk, model) = with_backup(1);
    for (path, counts) in files(&disk) {
        let bytes = disk.read(&path, u64::MAX).unwrap();
        let len = bytes.len() as u64;
        let header_end = 20 + u64::from(u32::from_le_bytes(bytes[12..16].try_into().unwrap()));
        // Every byte at the start, then samples, and the bytes around the significant length.
        let offsets = (0..len).filter(|offset| *offset < 300 || offset % 201 == 0 || offset.abs_diff(counts) < 3);
        for (number, offset) in offsets.enumerate() {
            let label = format!("{} at {offset} of {counts}", path.display());
            let bit = (number % 8) as u8;
            disk.flip_bit(&path, offset, bit).unwrap();
            if is_image(&path) {
                let restored = restore(&environment).unwrap();
                match restored.corrupt_images.as_slice() {
                    [Fault::Corrupt { path: named, .. }] => assert_eq!(named, &path, "{label}"),
                    // The rest of the header page is never read.
                    [] => assert!((header_end..4096).contains(&offset), "{label}"),
                    other => panic!("{label}: {other:?}"),
                }
                assert_restored(&environment, &model, &label);
            } else if offset >= counts {
                restore(&environment).unwrap();
                assert_restored(&environment, &model, &label);
            } else {
                expect_found(&environment, &path, &label);
            }
            remove_all(&disk, target());
            disk.flip_bit(&path, offset, bit).unwrap();
        }
    }
    restore(&environment).unwrap();
    assert_restored(&environment, &model, "undamaged");
}

#[test]
fn missing_or_short_files_fail_up_front() {
    let (environment, disk, model) = with_backup(2);
    for (path, counts) in files(&disk) {
        let bytes = disk.read(&path, u64::MAX).unwrap();
        let put_back = || {
            let _ = disk.remove_file(&path);
            disk.open(&path, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
        };
        let label = path.display().to_string();
        disk.remove_file(&path).unwrap();
        if is_image(&path) {
            assert!(restore(&environment).unwrap().corrupt_images.is_empty(), "images are optional");
            assert_restored(&environment, &model, &label);
            remove_all(&disk, target());
            put_back();
            continue;
        }
        let error = restore(&environment).expect_err(&label);
        let text = error.to_string();
        let is_named = text.contains("holds no MANIFEST") || text.contains(&label) && text.contains("missing");
        assert!(is_named && !error.is_half_restored, "{label}: {text}");
        for len in [0, 100, counts - 1] {
            put_back();
            disk.open(&path, Open::ReadWrite).unwrap().truncate(len).unwrap();
            let error = restore(&environment).expect_err(&label);
            assert!(!error.is_half_restored && matches!(error.fault, Fault::Corrupt { .. }), "{label}: {error}");
        }
        put_back();
        assert!(disk.metadata(target()).is_err(), "nothing was made");
    }
}

#[test]
fn invalid_or_incompatible_backup_is_rejected() {
    let (environment, disk, _) = with_backup(3);
    let refusal = |folder: &str| {
        let error = Engine::restore(&environment, Path::new(folder), target(), RestoreOptions::default()).unwrap_err();
        assert!(!error.is_half_restored && disk.metadata(target()).is_err());
        error.to_string()
    };
    assert!(refusal("/nothing").contains("there is no folder /nothing"));
    assert!(refusal("/backups").contains("no MANIFEST"));
    assert!(refusal("/data").contains("choose a folder in /data/checkpoints"));
    assert!(refusal("/data/log").contains("no MANIFEST"));
    let path = Manifest::path(backup());
    let manifest = Manifest::read(&disk, backup()).unwrap();
    let put = |bytes: &[u8]| {
        disk.remove_file(&path).unwrap();
        disk.open(&path, Open::CreateNew).unwrap().write_all_at(bytes, 0).unwrap();
        refusal("/backups/today")
    };
    let mut bytes = manifest.encode();
    bytes[8] = 8;
    let end = bytes.len() - 4;
    let crc = crc32fast::hash(&bytes[..end]);
    bytes[end..].copy_from_slice(&crc.to_le_bytes());
    assert!(put(&bytes).contains("was written by skink 0.5.0 or older"));
    let mut other = manifest.clone();
    other.shape.hash_version += 1;
    assert!(put(&other.encode()).contains("and hash version 2"));
    let mut none = manifest;
    (none.shape.segments, none.segments) = (0, Vec::new());
    assert!(put(&none.encode()).contains("has 0 segments"));
}

#[test]
fn file_from_another_backup_is_detected() {
    let (environment, disk, _) = with_backup(4);
    let (_, other, _) = with_backup(5);
    let path = files(&disk).into_iter().map(|(path, _)| path).find(|path| path.extension().unwrap() == "seg").unwrap();
    let bytes = other.read(&path, u64::MAX).unwrap();
    disk.remove_file(&path).unwrap();
    disk.open(&path, Open::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    expect_found(&environment, &path, "a segment of another backup");
}

#[test]
fn restore_requires_empty_directory() {
    let (environment, disk, model) = with_backup(6);
    disk.create_folder(target()).unwrap();
    // Startup would treat `incoming` as its own and remove it.
    for name in ["notes", "incoming"] {
        disk.create_folder(&target().join(name)).unwrap();
        assert!(restore(&environment).unwrap_err().to_string().contains(name));
        disk.remove_folder(&target().join(name)).unwrap();
    }
    restore(&environment).unwrap();
    assert_restored(&environment, &model, "an empty folder");
    assert!(restore(&environment).unwrap_err().to_string().contains("already a data directory"));
    assert_restored(&environment, &model, "what was there is untouched");
}
