//! Power cuts and fault injection on the simulated disk.

use super::{Faults, environment};
use crate::env::{Disk, Open};
use std::path::Path;

#[test]
fn power_cut_keeps_synced_and_some_unsynced_data() {
    let (mut lost, mut kept) = (0, 0);
    for seed in 0..50 {
        let (_, disk, _) = environment(seed, 1 << 20);
        disk.create_folder(Path::new("/d")).unwrap();
        disk.sync_folder(Path::new("/")).unwrap();
        let path = Path::new("/d/f");
        let file = disk.open(path, Open::CreateNew).unwrap();
        file.write_all_at(&[1; 1024], 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_folder(Path::new("/d")).unwrap();
        file.write_all_at(&[2; 512], 512).unwrap();
        disk.power_cut();
        assert!(file.len().is_err(), "the old handle is dead");
        let bytes = disk.read(path, 1 << 20).unwrap();
        assert_eq!(&bytes[..512], [1; 512]);
        match bytes[512] {
            1 => lost += 1,
            _ => kept += 1,
        }
    }
    assert!(lost > 0 && kept > 0, "{lost} {kept}");
}

#[test]
fn full_disk_reports_disk_full() {
    let (_, disk, _) = environment(1, 1 << 20);
    disk.create_folder(Path::new("/d")).unwrap();
    let file = disk.open(Path::new("/d/f"), Open::CreateNew).unwrap();
    disk.set_faults(Faults { capacity: 4096, ..Faults::default() });
    file.allocate(4096).unwrap();
    assert!(crate::env::is_disk_full(&file.allocate(4097).unwrap_err()));
    assert_eq!(disk.free_bytes(Path::new("/d")).unwrap(), 0);
}

#[test]
fn injected_power_cut_fails_all_operations() {
    let (_, disk, _) = environment(1, 1 << 20);
    disk.create_folder(Path::new("/d")).unwrap();
    disk.set_faults(Faults { changes_until_power_cut: Some(1), ..Faults::default() });
    assert!(disk.open(Path::new("/d/a"), Open::CreateNew).is_ok());
    assert!(disk.open(Path::new("/d/b"), Open::CreateNew).is_err());
    assert!(!disk.is_powered() && disk.list(Path::new("/d")).is_err());
    disk.power_cut();
    assert!(disk.is_powered());
}

#[test]
fn lying_disk_loses_synced_writes() {
    let (mut old, mut new) = (0, 0);
    for seed in 0..50 {
        let (_, disk, _) = environment(seed, 1 << 20);
        disk.create_folder(Path::new("/d")).unwrap();
        disk.sync_folder(Path::new("/")).unwrap();
        let path = Path::new("/d/f");
        let file = disk.open(path, Open::CreateNew).unwrap();
        file.write_all_at(&[1; 1024], 0).unwrap();
        file.sync_data().unwrap();
        disk.sync_folder(Path::new("/d")).unwrap();
        let then = disk.durable_snapshot();
        file.write_all_at(&[2; 1024], 0).unwrap();
        file.sync_data().unwrap();
        disk.power_cut_since(then);
        match disk.read(path, 1 << 20).unwrap()[600] {
            1 => old += 1,
            _ => new += 1,
        }
    }
    assert!(old > 0 && new > 0, "{old} {new}");
}
