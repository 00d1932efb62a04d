//! WAL files: recycled, missing or foreign files, and full or failing disks.

use super::{FILE_LEN, FrameKind, Log, LogWriter, first, folder, frames_of, read_all, scan};
use crate::env::sim::Faults;
use crate::env::{BLOCK, Disk, Open};
use crate::error::Fault;
use crate::position::LogPosition;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::Ordering;

fn spares(log: &Log) -> usize {
    log.disk.list(folder()).unwrap().iter().filter(|name| name.starts_with("spare-")).count()
}

#[test]
#[ignore = "slow: takes several seconds"]
fn recycled_files_hide_old_frames() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut log = Log::create(seed);
        // Frames of the same lengths at the same offsets: the old ones lie exactly where new ones could.
        let frames = frames_of(&mut random);
        let mut from = 0;
        for _ in 0..200 {
            log.write(&frames);
            match random.random_range(0..10) {
                0 => {
                    from = random.random_range(from..log.writes.len());
                    log.files.drop_below(log.writes[from].start).unwrap();
                    assert!(log.files.list().unwrap()[0].plus(FILE_LEN) > log.writes[from].start);
                    let start = log.files.start().unwrap();
                    assert!(start <= log.writes[from].start && start.plus(FILE_LEN) > log.writes[from].start);
                }
                1 => log.files.prepare(log.writer.next_file()).unwrap(),
                2 => {
                    if random.random_bool(0.5) {
                        log.disk.kill()
                    } else {
                        log.disk.power_cut()
                    }
                    let scan = scan(&log.files, log.writes[from].start, false).unwrap();
                    log.files = super::files(&log.environment);
                    log.writer = LogWriter::resume(Arc::clone(&log.files), &scan).unwrap();
                }
                _ => {}
            }
            assert_eq!(
                read_all(&log.files, log.writes[from].start, false).unwrap(),
                log.expected_from(from),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn preparing_active_file_is_noop() {
    // The background thread asks for the next file's position, but the writer reaches that file before the thread
    // prepares it.
    let mut log = Log::create(1);
    let next = log.writer.next_file();
    while log.writer.next_file() == next {
        log.write(&[(FrameKind::Payload, vec![5; 3000])]);
    }
    log.files.prepare(next).unwrap();
    log.files.prepare(LogPosition::ZERO).unwrap();
    log.write(&[(FrameKind::Payload, vec![6; 3000])]);
    assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected());
    // The same holds for a process that resumes in that file.
    log.reopen(false);
    log.files.prepare(next).unwrap();
    assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected());
}

#[test]
fn concurrent_prepare_and_take_create_one_file() {
    for round in 0..30 {
        let root = tempfile::tempdir().unwrap();
        let options = super::LogOptions { file_len: FILE_LEN, spares: 2 };
        let files = Arc::new(super::LogFiles::new(&crate::env::Environment::real(), root.path(), options, 1));
        let mut writer = LogWriter::create(Arc::clone(&files)).unwrap();
        let expected = std::thread::scope(|scope| {
            let (next, files) = (writer.next_file(), &files);
            scope.spawn(move || files.prepare(next).unwrap());
            let mut expected = Vec::new();
            for number in 0..12 {
                let body = vec![number; 8000];
                writer.append(FrameKind::Payload, &[&body]).unwrap();
                writer.flush().unwrap();
                expected.push(super::summary(FrameKind::Payload, &body));
            }
            expected
        });
        assert_eq!(read_all(&files, first(), false).unwrap(), expected, "round {round}");
    }
}

#[test]
fn waiting_writer_cuts_zeroing_short() {
    let root = tempfile::tempdir().unwrap();
    let options = super::LogOptions { file_len: 8 << 20, spares: 2 };
    let environment = crate::env::Environment::real();
    let files = super::LogFiles::new(&environment, root.path(), options, 1);
    let path = root.path().join("new");
    std::fs::write(&path, vec![1; 8 << 20]).unwrap();
    let file = environment.disk.open(&path, Open::ReadWrite).unwrap();
    let zeroed = |is_awaited| {
        files.is_awaited.store(is_awaited, Ordering::Relaxed);
        files.zero(file.as_ref(), true).unwrap();
        std::fs::read(&path).unwrap().iter().position(|byte| *byte == 1)
    };
    assert_eq!((zeroed(true), zeroed(false)), (Some(512 << 10), None));
}

#[test]
fn files_are_zeroed_only_for_short_writes() {
    let mut log = Log::create(1);
    let file = log.disk.open("/new".as_ref(), Open::CreateNew).unwrap();
    for (len, expected) in [(100, 0), (40_000, 1), (100, 0)] {
        for _ in 0..200 {
            log.write(&[(FrameKind::Payload, vec![7; len])]);
            log.files.drop_below(log.writer.end()).unwrap();
        }
        let mut byte = [1];
        file.write_all_at(&byte, 0).unwrap();
        log.files.zero(file.as_ref(), true).unwrap();
        file.read_exact_at(&mut byte, 0).unwrap();
        assert_eq!(byte, [expected], "after writes of {len} bytes");
    }
}

#[test]
fn short_writes_zero_ahead_in_unzeroed_file() {
    let mut log = Log::create(1);
    for _ in 0..100 {
        log.write(&[(FrameKind::Payload, vec![7; 40_000])]);
    }
    let start = log.files.first_of(log.writer.end());
    let file = log.disk.open(&log.files.path_of(start), Open::ReadWrite).unwrap();
    let mut last = [1];
    file.write_all_at(&last, FILE_LEN - 1).unwrap();
    (0..100).for_each(|_| log.files.note_write_len(BLOCK));
    let end = log.writer.end();
    log.write(&[(FrameKind::Payload, vec![8; 100])]);
    file.read_exact_at(&mut last, FILE_LEN - 1).unwrap();
    assert_eq!((last, file.len().unwrap(), log.writer.end()), ([0], FILE_LEN, end.plus(BLOCK as u64)));
    log.write(&[(FrameKind::Payload, vec![9; 100])]);
    log.disk.power_cut();
    assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected_from(0));
}

#[test]
fn waiting_writer_signals_file_preparation() {
    let log = Log::create(1);
    let (files, next) = (&log.files, log.writer.next_file());
    let is_awaited = || files.is_awaited.load(Ordering::Relaxed);
    std::thread::scope(|scope| {
        let making = files.making.lock();
        let writer = scope.spawn(|| files.take(next).map(|file| file.first));
        while !is_awaited() {
            std::thread::yield_now();
        }
        drop(making);
        assert_eq!(writer.join().unwrap().unwrap(), next);
    });
    assert!(!is_awaited());
}

#[test]
fn missing_file_is_reported_by_name() {
    let mut log = Log::create(1);
    while log.files.list().unwrap().len() < 4 {
        log.write(&[(FrameKind::Payload, vec![7; 5000])]);
    }
    for first_of_file in log.files.list().unwrap() {
        let path = log.files.path_of(first_of_file);
        let aside = folder().join("spare-aside.log");
        log.disk.rename(&path, &aside).unwrap();
        let text = match read_all(&log.files, first(), false) {
            Err(fault @ Fault::Corrupt { .. }) => fault.to_string(),
            other => panic!("{path:?}: {other:?}"),
        };
        assert!(text.contains(path.to_str().unwrap()), "{text}");
        log.disk.rename(&aside, &path).unwrap();
    }
}

#[test]
fn foreign_file_is_reported_by_name() {
    let mut log = Log::create(1);
    log.write(&[(FrameKind::Payload, vec![7; 5000])]);
    for name in ["notes.txt", "0000000000000001.log", "123.log", "000000000000000g.log"] {
        log.disk.open(&folder().join(name), Open::CreateNew).unwrap();
        let Err(Fault::Refused(text)) = log.files.list() else { panic!("{name} was taken") };
        assert!(text.contains(name), "{text}");
        log.disk.remove_file(&folder().join(name)).unwrap();
    }
    // A file that belongs to another data directory.
    let other = super::LogFiles::new(&log.environment, folder(), log.files.options, 78);
    assert!(matches!(scan(&other, first(), false), Err(Fault::Corrupt { offset: 0, .. })));
}

#[test]
fn failed_write_poisons_wal() {
    let mut log = Log::create(1);
    log.write(&[(FrameKind::Payload, vec![7; 5000])]);
    log.disk.set_faults(Faults { syncs_until_failure: Some(0), ..Faults::default() });
    log.writer.append(FrameKind::Payload, &[b"lost"]).unwrap();
    assert!(matches!(log.writer.flush(), Err(Fault::Io { .. })));
    // The disk recovers, but the WAL stays poisoned.
    log.disk.set_faults(Faults::default());
    assert!(matches!(log.writer.flush(), Err(Fault::Io { .. })));
    assert!(matches!(log.writer.append(FrameKind::Payload, &[b"more"]), Err(Fault::Io { .. })));
    assert!(matches!(log.writer.seal(), Err(Fault::Io { .. })));
    assert!(matches!(log.writer.reserve(1), Err(Fault::Io { .. })));
}

#[test]
fn wal_resumes_after_full_disk() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut log = Log::create(seed);
        log.disk.set_faults(Faults { capacity: 2 * FILE_LEN, ..Faults::default() });
        let body = vec![9; random.random_range(1..9000)];
        let mut refusals = 0;
        while refusals < 5 {
            match log.writer.append(FrameKind::Ordering, &[&body]) {
                Ok(_) => {
                    let end = log.writer.flush().unwrap();
                    log.writes.push(super::Write {
                        start: end,
                        end,
                        frames: vec![(FrameKind::Ordering, body.clone())],
                    });
                }
                Err(Fault::Full { .. }) => refusals += 1,
                Err(other) => panic!("seed {seed}: {other}"),
            }
        }
        assert_eq!(spares(&log), 0, "the incomplete file is removed");
        assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected(), "seed {seed}");
        if random.random_bool(0.5) {
            log.disk.kill();
            log.reopen(false);
        }
        log.disk.set_faults(Faults::default());
        for _ in 0..10 {
            log.write(&[(FrameKind::Ordering, body.clone())]);
        }
        assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected(), "seed {seed}");
    }
}

#[test]
fn full_disk_never_fails_active_file_write() {
    // A power cut never shortens a WAL file, so a full disk causes a rejected append rather than a failed write.
    for seed in 0..60 {
        let mut log = Log::create(seed);
        let next = log.writer.next_file();
        log.disk.open(&folder().join("spare-0-9.log"), Open::CreateNew).unwrap();
        log.disk.sync_folder(folder()).unwrap();
        while log.writer.next_file() == next {
            log.write(&[(FrameKind::Payload, vec![5; 3000])]);
        }
        log.disk.power_cut();
        log.reopen(false);
        let used: u64 = log.disk.paths().iter().map(|path| log.disk.metadata(path).unwrap().len).sum();
        log.disk.set_faults(Faults { capacity: used, ..Faults::default() });
        for _ in 0..20 {
            match log.writer.append(FrameKind::Payload, &[&[6; BLOCK]]) {
                Ok(_) => assert!(log.writer.flush().is_ok(), "seed {seed}: a write ran out of space"),
                Err(fault) => assert!(fault.is_transient(), "seed {seed}: {fault}"),
            }
        }
    }
}

/// A process killed while creating a spare leaves it too short.
#[test]
fn short_spare_file_is_discarded() {
    let log = Log::create(1);
    let (next, stub) = (log.writer.next_file(), folder().join("spare-0-9.log"));
    log.disk.open(&stub, Open::CreateNew).unwrap().allocate(FILE_LEN / 2).unwrap();
    assert!(log.files.needs_space(next) && !log.files.has_next());
    log.files.remove_spare().unwrap();
    assert_eq!(spares(&log), 0, "its space is freed");
}
