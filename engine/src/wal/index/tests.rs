//! Checks the WAL index against its WAL after kills, power cuts, torn writes and corruption.

use super::{LogPosition, WalIndex, encode_head, encode_record};
use crate::env::sim::{SimDisk, environment};
use crate::env::{BLOCK, Disk, Environment, Open};
use crate::testing::watched::watched;
use crate::wal::{FrameKind, LogFiles, LogOptions, LogScan, LogWriter, scan, scan_with};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

fn files(environment: &Environment) -> Arc<LogFiles> {
    let options = LogOptions { file_len: 64 << 10, spares: 2 };
    Arc::new(LogFiles::new(environment, Path::new("/log"), options, 7).with_index(Path::new("/outline")))
}

fn first() -> LogPosition {
    LogPosition::new(BLOCK as u64)
}

fn begin() -> (Environment, SimDisk, LogWriter) {
    let (environment, disk, _) = environment(1, 1 << 20);
    disk.create_folder(Path::new("/log")).unwrap();
    disk.sync_folder(Path::new("/")).unwrap();
    let writer = LogWriter::create(files(&environment)).unwrap();
    (environment, disk, writer)
}

fn write(writer: &mut LogWriter, number: usize) {
    writer.append(FrameKind::Payload, &[&vec![number as u8; 3000]]).unwrap();
    writer.append(FrameKind::Ordering, &[&number.to_le_bytes()]).unwrap();
    writer.flush().unwrap();
}

fn outlines(disk: &SimDisk) -> Vec<PathBuf> {
    disk.list(Path::new("/outline")).unwrap_or_default().iter().map(|name| Path::new("/outline").join(name)).collect()
}

/// Covers only the heads: the bytes between them are frames in the WAL's own format.
#[test]
fn layout_matches_version_1() {
    assert_eq!(&encode_head(7), b"SKINKOUT\x01\x00\x00\x004\xea\x8ev\x07\x00\x00\x00\x00\x00\x00\x00");
    let mut record = Vec::new();
    encode_record(LogPosition::new(4096), LogPosition::new(8192), &[], &mut record);
    assert_eq!(record, b"^=\x0a\x84\x00\x00\x00\x00\x00\x10\x00\x00\x00\x00\x00\x00\x00 \x00\x00\x00\x00\x00\x00");
}

#[test]
fn all_but_last_write_are_durable() {
    let (environment, disk, mut writer) = begin();
    (0..40).for_each(|number| write(&mut writer, number));
    let files = files(&environment);
    let wal_index = files.wal_index();
    let alone = scan(&files, first(), false).unwrap();
    let starts: Vec<LogPosition> = wal_index.writes.keys().copied().collect();
    let behind = files.index_from(starts[30]);
    assert_eq!(behind.writes, wal_index.writes.range(starts[30]..).map(|(at, it)| (*at, it.clone())).collect());
    assert_eq!(behind.known_end(alone.end), wal_index.known_end(alone.end));
    // WAL indexes of earlier WAL files are not read at all.
    disk.remove_file(outlines(&disk).iter().min().unwrap()).unwrap();
    assert_eq!(files.index_from(starts[30]).writes, behind.writes);
    assert!(starts.len() > 40 && starts[0] == first());
    let epoch = |position: LogPosition| wal_index.writes[&position].frames.first().map_or(0, |(head, _)| head.epoch);
    let durable = |position: &&LogPosition| wal_index.durable(**position, epoch(**position)).is_some();
    assert_eq!(starts.iter().filter(durable).count(), starts.len() - 1);
    assert!(wal_index.durable(starts[1], epoch(starts[1]).wrapping_add(1)).is_none(), "epoch of a recycled file");
    assert_eq!(wal_index.known_end(alone.end), Some(alone.end));
}

#[test]
fn startup_skips_writes_in_outline() {
    let (environment, disk, mut writer) = begin();
    (0..12).for_each(|number| write(&mut writer, number));
    // Durable writes in the WAL index are not read from the WAL.
    let log = Path::new("/log/0000000000000000.log");
    let file = disk.open(log, Open::ReadWrite).unwrap();
    file.write_all_at(&[0xee; BLOCK], 2 * BLOCK as u64).unwrap();
    let files = files(&environment);
    assert!(scan(&files, first(), false).is_err());
    let found = scan_with(&files, first(), false, &files.wal_index()).unwrap();
    assert_eq!(found.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering).count(), 12);
    // A power cut may lose the last records, so the end of the WAL must be searched for.
    disk.power_cut();
    assert!(files.wal_index().known_end(found.end).is_none());
}

#[test]
fn torn_end_is_truncated_and_writing_resumes() {
    let (environment, disk, mut writer) = begin();
    (0..5).for_each(|number| write(&mut writer, number));
    let end = scan(&files(&environment), first(), false).unwrap().end;
    write(&mut writer, 5);
    let file = disk.open(Path::new("/log/0000000000000000.log"), Open::ReadWrite).unwrap();
    file.write_all_at(&[0; BLOCK], end.get()).unwrap();
    disk.kill();
    for number in 6..9 {
        let files = files(&environment);
        let found = scan_with(&files, first(), false, &files.wal_index()).unwrap();
        let mut writer = LogWriter::resume(Arc::clone(&files), &found).unwrap();
        write(&mut writer, number);
        disk.kill();
    }
    let files = files(&environment);
    let (alone, noted) =
        (scan(&files, first(), false).unwrap(), scan_with(&files, first(), false, &files.wal_index()).unwrap());
    let numbers = |scan: &crate::wal::LogScan| -> Vec<u8> {
        scan.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering).map(|frame| frame.body[0]).collect()
    };
    assert_eq!((numbers(&alone), numbers(&noted)), (vec![0, 1, 2, 3, 4, 6, 7, 8], vec![0, 1, 2, 3, 4, 6, 7, 8]));
}

/// The scan's result is the same however the WAL index is corrupted.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn corrupt_outline_costs_only_time() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let (environment, disk, mut writer) = begin();
        for number in 0..random.random_range(1..40) {
            write(&mut writer, number);
            if random.random_bool(0.1) {
                disk.kill();
                let files = files(&environment);
                let found = scan_with(&files, first(), false, &files.wal_index()).unwrap();
                writer = LogWriter::resume(Arc::clone(&files), &found).unwrap();
            }
        }
        drop(writer);
        let paths = outlines(&disk);
        let path = &paths[random.random_range(0..paths.len())];
        let file = disk.open(path, Open::ReadWrite).unwrap();
        let len = file.len().unwrap();
        match random.random_range(0..4) {
            0 => file.truncate(random.random_range(0..len)).unwrap(),
            1 => disk.remove_file(path).unwrap(),
            _ => {
                let at = random.random_range(0..len);
                let mut byte = [0];
                file.read_exact_at(&mut byte, at).unwrap();
                file.write_all_at(&[byte[0] ^ 1 << random.random_range(0..8)], at).unwrap();
            }
        }
        let files = files(&environment);
        let (alone, noted) =
            (scan(&files, first(), false).unwrap(), scan_with(&files, first(), false, &files.wal_index()).unwrap());
        let ordering = |scan: &crate::wal::LogScan| -> Vec<crate::wal::Frame> {
            scan.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering).cloned().collect()
        };
        assert_eq!((ordering(&alone), alone.end), (ordering(&noted), noted.end), "seed {seed}");
        // A write begins with its payload.
        let starts: Vec<LogPosition> =
            alone.frames.iter().filter(|frame| frame.kind == FrameKind::Payload).map(|frame| frame.position).collect();
        let from = starts.get(random.random_range(0..starts.len().max(1))).copied().unwrap_or(alone.end);
        let (alone, noted) =
            (scan(&files, from, false).unwrap(), scan_with(&files, from, false, &files.index_from(from)).unwrap());
        assert_eq!((ordering(&alone), alone.end), (ordering(&noted), noted.end), "seed {seed} from {from}");
    }
}

#[test]
fn outlines_are_dropped_with_their_wal_files() {
    let (environment, disk, mut writer) = begin();
    (0..60).for_each(|number| write(&mut writer, number));
    let before = outlines(&disk).len();
    let files = files(&environment);
    files.drop_below(LogPosition::new(130 << 10)).unwrap();
    assert_eq!(outlines(&disk).len(), before - 2);
    assert!(WalIndex::read(&disk, Path::new("/nowhere"), first()).writes.is_empty());
}

#[test]
fn extended_tail_equals_full_scan() {
    let ordering = |scan: &LogScan| -> Vec<_> {
        scan.frames.iter().filter(|it| it.kind == FrameKind::Ordering).cloned().collect()
    };
    for (writes, cuts_power) in (8..50).flat_map(|writes| [(writes, false), (writes, true)]) {
        let (environment, disk, mut writer) = begin();
        (0..writes).for_each(|number| write(&mut writer, number));
        if cuts_power {
            disk.power_cut();
        }
        let files = files(&environment);
        let whole = scan(&files, first(), false).unwrap();
        let Some(mut tail) = LogScan::of_tail(&files, first(), 3) else {
            assert!(cuts_power, "{writes} writes");
            continue;
        };
        assert!(tail.end == whole.end && (cuts_power || ordering(&tail).len() <= 3));
        tail.extend_back(&files, first()).unwrap();
        assert_eq!(ordering(&tail), ordering(&whole), "{writes} writes");
    }
}

/// Kills the process and resumes the WAL.
fn restart(environment: &Environment, disk: &SimDisk) -> LogWriter {
    disk.kill();
    let files = files(environment);
    let found = scan_with(&files, first(), false, &files.wal_index()).unwrap();
    LogWriter::resume(files, &found).unwrap()
}

#[test]
fn tail_opens_no_outline_of_earlier_processes() {
    let (environment, disk, mut writer) = begin();
    for _ in 0..8 {
        (0..20).for_each(|number| write(&mut writer, number));
        writer = restart(&environment, &disk);
        let opened = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&opened);
        let disk = watched(disk.clone(), move |path, _| {
            counter.fetch_add(usize::from(path.extension().is_some_and(|it| it == "out")), Ordering::Relaxed);
            Ok(())
        });
        assert!(LogScan::of_tail(&files(&Environment { disk, ..environment.clone() }), first(), 3).is_some());
        // The tail spans at most two files. Each is opened to locate the tail, and to read it.
        assert!((2..=4).contains(&opened.load(Ordering::Relaxed)), "{opened:?} outline files were opened");
    }
}

#[test]
fn tail_reaches_back_past_processes_that_wrote_no_frame() {
    let (environment, disk, mut writer) = begin();
    (0..40).for_each(|number| write(&mut writer, number));
    for _ in 0..2 {
        let mut writer = restart(&environment, &disk);
        writer.reserve(0).unwrap();
        writer.flush().unwrap();
        let tail = LogScan::of_tail(&files(&environment), first(), 5).expect("the whole WAL would be scanned");
        let numbers: Vec<u8> = tail.frames.iter().filter_map(|frame| frame.body.first().copied()).collect();
        assert!(numbers.len() < 5 && numbers.ends_with(&[38, 39]), "{numbers:?}");
    }
}

#[test]
fn missing_file_is_reported_when_extending_tail() {
    let (environment, disk, mut writer) = begin();
    (0..40).for_each(|number| write(&mut writer, number));
    disk.remove_file(Path::new("/log/0000000000010000.log")).unwrap();
    let files = files(&environment);
    let fault = LogScan::of_tail(&files, first(), 3).unwrap().extend_back(&files, first()).unwrap_err();
    assert!(fault.to_string().contains("0000000000010000.log is damaged"), "{fault}");
}

#[test]
fn outline_pointing_past_wal_yields_no_tail() {
    let (environment, disk, mut writer) = begin();
    (0..3).for_each(|number| write(&mut writer, number));
    let (start, mut record) = (writer.end().plus(2 * BLOCK as u64), Vec::new());
    encode_record(start, start.plus(BLOCK as u64), &[], &mut record);
    let file = disk.open(Path::new("/outline/0000000000000000-9.out"), Open::CreateNew).unwrap();
    file.write_all_at(&[&encode_head(0)[..], &record].concat(), 0).unwrap();
    assert!(LogScan::of_tail(&files(&environment), first(), 1).is_none());
    // A longer tail starts at a real write.
    assert_eq!(LogScan::of_tail(&files(&environment), first(), 3).map(|tail| tail.end), Some(writer.end()));
}

#[test]
fn failed_outline_write_invalidates_known_end() {
    let (environment, disk, mut writer) = begin();
    write(&mut writer, 0);
    let (files, end) = (files(&environment), writer.durable());
    let found = scan_with(&files, first(), false, &files.wal_index()).unwrap();
    let mut writer = LogWriter::resume(Arc::clone(&files), &found).unwrap();
    // The WAL file is preallocated, so only the WAL index runs out of space.
    disk.set_faults(crate::env::sim::Faults { capacity: 0, ..Default::default() });
    (1..4).for_each(|number| write(&mut writer, number));
    assert_eq!(files.wal_index().known_end(end), None);
}
