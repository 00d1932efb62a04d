//! Full disks: rejected operations have no effect and leave no files, and background work terminates.

use super::{context, get, put};
use crate::command::family::list::{ListOperation, Side};
use crate::command::{Command, DatabaseCommand, KeyspaceCommand, ListCommand, Put, PutMode, Transaction, WriteKind};
use crate::engine::{Engine, EngineOptions, OrphanCursor};
use crate::env::sim::{Faults, SimDisk, environment};
use crate::env::{Disk, Open};
use crate::position::{Instance, LogPosition};
use crate::wal::FrameKind;
use std::path::Path;

fn open(segments: u16) -> (Engine, SimDisk) {
    let (environment, disk, _) = environment(1, 64 << 20);
    let options = EngineOptions { segments, log_file_len: 1 << 20, max_value_len: 500_000, ..EngineOptions::default() };
    let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
    (engine, disk)
}

/// Limits the disk so that `free` bytes remain.
pub(super) fn fill(disk: &SimDisk, free: u64) {
    let used: u64 = disk.paths().iter().map(|path| disk.metadata(path).unwrap().len).sum();
    disk.set_faults(Faults { capacity: used + free, ..Faults::default() });
}

#[test]
fn rejected_flush_has_no_effect() {
    let (engine, disk) = open(4);
    for number in 0..100 {
        put(&engine, number + 1, &format!("k{number}"), "v");
    }
    let flush = Command::from(Transaction {
        preconditions: Vec::new(),
        commands: vec![
            Command::from(DatabaseCommand::FlushAll),
            Command::from(Put::new(PutMode::Upsert, "new", vec![1; 100_000])),
        ],
        all_or_nothing: true,
    });
    let paths = disk.paths();
    for free in [0, 50_000, 100_000] {
        fill(&disk, free);
        for _ in 0..3 {
            assert!(engine.store().execute(&flush, context(200)).unwrap_err().is_transient());
            assert_eq!(disk.paths(), paths);
            assert_eq!(engine.store().key_count(), 100);
        }
    }
    disk.set_faults(Faults::default());
    assert!(!engine.store().execute(&flush, context(200)).unwrap().is_failure());
    assert_eq!(
        (engine.store().key_count(), get(&engine, "k1"), get(&engine, "new")),
        (1, None, Some(vec![1; 100_000]))
    );
}

#[test]
fn write_after_flush_allocates_only_its_segment() {
    let (engine, disk) = open(64);
    let commands = vec![
        Command::from(DatabaseCommand::FlushAll),
        Command::from(Put::new(PutMode::Upsert, "new", vec![1; 100_000])),
    ];
    let flush = Command::from(Transaction { preconditions: Vec::new(), commands, all_or_nothing: true });
    fill(&disk, 200_000);
    assert!(!engine.store().execute(&flush, context(1)).unwrap().is_failure());
    assert_eq!(disk.list(Path::new("/data/segments")).unwrap().len(), 1);
}

#[test]
fn maintenance_terminates_without_space_for_image() {
    let (engine, disk) = open(1);
    for number in 0..120 {
        put(&engine, number + 1, &format!("k{number}"), vec![1; 90_000]);
    }
    fill(&disk, 0);
    let steps = (0..20).take_while(|_| engine.maintenance().maintain(&|_| ()).unwrap_or(false)).count();
    assert!(steps <= 1, "the same work was repeated {steps} times");
    assert_eq!(get(&engine, "k7"), Some(vec![1; 90_000]));
    // Once there is space, the image is written before shutdown.
    disk.set_faults(Faults::default());
    engine.checkpoints().images().refresh_images(1000).unwrap();
    assert_eq!(disk.list(Path::new("/data/images")).unwrap(), ["0000.0.idx"]);
}

#[test]
fn failed_compaction_leaves_segment_unchanged() {
    let (engine, disk) = open(1);
    for number in 0..280 {
        // Grow the value each time: one of the same length would be updated in place, leaving nothing to compact.
        put(&engine, number + 1, &format!("k{}", number % 70), vec![number as u8; 99_000 + number as usize]);
    }
    // Compaction does not start while writes are rejected.
    for free in [0, 10_000, 400_000, 5_500_000] {
        fill(&disk, free);
        assert!(!engine.maintenance().maintain(&|_| ()).unwrap());
    }
    fill(&disk, 20 << 20);
    // During the compaction, a key is written and another process fills the disk.
    let before = std::cell::OnceCell::new();
    let meanwhile = |_| {
        before.get_or_init(|| {
            put(&engine, 281, "meanwhile", vec![1; 99_000]);
            fill(&disk, 0);
            engine.store().segment_cuts()
        });
    };
    assert!(engine.maintenance().maintain(&meanwhile).unwrap_err().is_transient());
    let before = before.into_inner().unwrap();
    assert_eq!(engine.store().segment_cuts(), before);
    let refused = disk.paths().iter().filter(|path| path.starts_with("/data/segments")).count();
    assert_eq!(refused, 1, "the partial file would take space from the next attempt");
    disk.set_faults(Faults::default());
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!(engine.store().segment_cuts()[0].totals, before[0].totals);
    assert_eq!(get(&engine, "k69"), Some(vec![23; 99_279]));
}

/// A replica that catches up executes WAL entries which its last checkpoint had to keep.
#[test]
fn write_after_the_cut_lets_the_next_checkpoint_free_wal_files() {
    let (environment, ..) = environment(1, 64 << 20);
    let (engine, mut opened) = Engine::open(environment, Path::new("/data"), super::options()).unwrap();
    let start = opened.writer.end();
    for _ in 0..3 {
        opened.writer.append(FrameKind::Payload, &[&[1; 500_000]]).unwrap();
        opened.writer.flush().unwrap();
    }
    let cut = |number| engine.checkpoints().cut(Instance::new(number).unwrap(), 0, start, Vec::new(), Vec::new());
    put(&engine, 1, "before", "value");
    let first = cut(1).unwrap();
    put(&engine, 2, "meanwhile", "value");
    engine.checkpoint(&first, false).unwrap();
    assert!(engine.checkpoints().can_free_space());
    engine.checkpoint(&cut(2).unwrap(), false).unwrap();
    assert!(!engine.checkpoints().can_free_space());
}

#[test]
fn spare_files_are_removed_when_space_is_low() {
    let (engine, disk) = open(1);
    let log = Path::new("/data/log");
    for number in 0..3 {
        disk.open(&log.join(format!("spare-{number}.log")), Open::CreateNew).unwrap().allocate(1 << 20).unwrap();
    }
    let spares = || disk.list(log).unwrap().iter().filter(|name| name.starts_with("spare-")).count();
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!(spares(), 3);
    for (free, kept) in [(4 << 20, 2), (0, 1)] {
        fill(&disk, free);
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
        assert_eq!(spares(), kept, "only as many as needed are removed, and the WAL keeps one");
    }
}

#[test]
fn spare_files_do_not_cause_rejected_writes() {
    let (engine, disk) = open(1);
    for number in 0..4 {
        let path = format!("/data/log/spare-{number}.log");
        disk.open(Path::new(&path), Open::CreateNew).unwrap().allocate(1 << 20).unwrap();
    }
    // The reserve for the largest segment exceeds the reserve for a WAL file.
    for number in 0..30 {
        put(&engine, number + 1, &format!("k{number}"), vec![1; 100_000]);
    }
    fill(&disk, 6 << 20);
    assert!(engine.disk_space().check_disk_space_for_log_file().is_ok() && engine.disk_space().is_disk_full());
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert!(!engine.disk_space().is_disk_full());
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn deletes_free_space_on_full_disk() {
    const LEN: usize = 5_000;
    let (engine, disk) = open(16);
    disk.set_faults(Faults { capacity: 48 << 20, ..Faults::default() });
    let mut instance = 0;
    let mut next = || {
        instance += 1;
        instance
    };
    let checkpoint = |at| {
        let cut =
            engine.checkpoints().cut(Instance::new(at).unwrap(), 1, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
        engine.checkpoint(&cut, false).unwrap();
    };
    let mut keys = 0;
    while engine.disk_space().check_disk_space(WriteKind::Add).is_ok() {
        put(&engine, next(), &format!("k{keys}"), vec![1; LEN]);
        keys += 1;
        if keys % 2000 == 0 {
            checkpoint(next());
        }
    }
    for key in 0..keys / 2 {
        assert!(engine.disk_space().check_disk_space(WriteKind::Remove).is_ok(), "{key} of {keys} are deleted");
        let delete = Command::from(KeyspaceCommand::Delete { keys: vec![format!("k{key}").into()] });
        engine.store().execute(&delete, context(next())).unwrap();
    }
    let mut checkpoints = 0;
    while engine.disk_space().is_disk_full() {
        let has_worked = engine.maintenance().maintain(&|_| ()).unwrap();
        if !has_worked {
            assert!(engine.checkpoints().wants_space() && checkpoints < 50, "a checkpoint frees the replaced files");
            checkpoint(next());
            checkpoints += 1;
        }
    }
    assert_eq!(
        (engine.store().key_count(), get(&engine, &format!("k{}", keys - 1))),
        (keys - keys / 2, Some(vec![1; LEN]))
    );
}

#[test]
fn low_space_startup_removes_obsolete_files_first() {
    let (engine, disk) = open(4);
    for number in 0..100 {
        put(&engine, number + 1, &format!("k{number}"), vec![1; 10_000]);
    }
    let aside = engine.directory().segments_aside();
    let is_there = |disk: &SimDisk| disk.list(&aside).is_ok_and(|names| !names.is_empty());
    let environment = engine.environment().clone();
    drop(engine);
    let options = EngineOptions { segments: 4, ..EngineOptions::default() };
    let reopen = || Engine::open(environment.clone(), Path::new("/data"), options).unwrap();
    drop(reopen());
    assert!(is_there(&disk), "it is removed in the background");
    let (engine, _) = reopen();
    put(&engine, 1000, "k", vec![1; 10_000]);
    drop(engine);
    fill(&disk, 2 << 20);
    drop(reopen());
    assert!(!is_there(&disk));
}

#[test]
fn oversized_backup_is_rejected_up_front() {
    let (engine, disk) = open(4);
    (1..=20).for_each(|number| put(&engine, number, &format!("k{number}"), vec![1; 100_000]));
    let cut =
        engine.checkpoints().cut(Instance::new(20).unwrap(), 1_000, LogPosition::ZERO, Vec::new(), Vec::new()).unwrap();
    engine.checkpoint(&cut, false).unwrap();
    let used = Faults::default().capacity - disk.free_bytes(Path::new("/")).unwrap();
    disk.set_faults(Faults { capacity: used + (5 << 20) + 100, ..Faults::default() });
    let fault = engine.backups().backup(Path::new("/backup")).unwrap_err().to_string();
    assert!(
        fault.contains("has 5 MiB free, and the backup needs") && disk.metadata(Path::new("/backup")).is_err(),
        "{fault}"
    );
    disk.set_faults(Faults::default());
    engine.backups().backup(Path::new("/backup")).unwrap();
}

/// Waiting for the usual share of dead bytes would let the tombstones use up the space that compaction needs.
#[test]
fn reaped_nodes_are_compacted_early() {
    let (engine, disk) = open(2);
    let elements = vec![vec![1; 100_000].into(); 1000];
    let operation = ListOperation::Push { side: Side::Right, elements: elements.into(), only_if_exists: false };
    engine.store().execute(&ListCommand::One { key: "list".into(), operation }.into(), context(1)).unwrap();
    fill(&disk, engine.disk_space().min_free_for_writes() - (3 << 19));
    engine.store().execute(&KeyspaceCommand::Delete { keys: vec!["list".into()] }.into(), context(2)).unwrap();
    let (before, mut cursor) = (engine.store().file_bytes(), OrphanCursor::default());
    while engine.store().live_bytes() > before - (1 << 20) {
        engine.store().execute(&engine.maintenance().find_orphans(&mut cursor, 1).unwrap()[0], context(3)).unwrap();
    }
    assert!(engine.disk_space().is_disk_full());
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert!(engine.store().file_bytes() < before);
}
