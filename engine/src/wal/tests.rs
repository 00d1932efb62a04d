//! WAL tests on a simulated disk: round trips, file recycling, torn writes and corruption.
//!
//! ```text
//! write (flushes of random frames) -> crash, tear, flip -> scan -> equal to what was flushed, or Fault::Corrupt
//! ```

mod corruption;
mod durable;
mod files;
mod overlap;
mod removal;
mod torn;
mod watermark;

use super::{BodyReader, FrameKind, LogFiles, LogOptions, LogScan, LogWriter, scan, scan_with};
use crate::env::sim::{SimDisk, environment};
use crate::env::{BLOCK, Disk, Environment};
use crate::error::Fault;
use crate::position::LogPosition;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE_LEN: u64 = 64 << 10;

/// The test's record of one flush: its half-open byte range and its frames.
#[derive(Debug, Clone)]
struct Write {
    start: LogPosition,
    end: LogPosition,
    frames: Vec<(FrameKind, Vec<u8>)>,
}

/// A WAL on a simulated disk and the record of its writes.
struct Log {
    disk: SimDisk,
    environment: Environment,
    files: Arc<LogFiles>,
    writer: LogWriter,
    writes: Vec<Write>,
}

/// Returns the position of a WAL's first write.
fn first() -> LogPosition {
    LogPosition::new(BLOCK as u64)
}

fn folder() -> &'static Path {
    Path::new("/log")
}

fn watermark_path() -> &'static Path {
    Path::new("/catalog/watermark")
}

fn files(environment: &Environment) -> Arc<LogFiles> {
    let options = LogOptions { file_len: FILE_LEN, spares: 2 };
    let files = LogFiles::new(environment, folder(), options, 77);
    Arc::new(files.with_index(Path::new("/outline")).with_watermark(watermark_path()))
}

impl Log {
    fn create(seed: u64) -> Log {
        let (environment, disk, _) = environment(seed, 1 << 20);
        disk.create_folder(folder()).unwrap();
        disk.sync_folder(Path::new("/")).unwrap();
        let files = files(&environment);
        let writer = LogWriter::create(Arc::clone(&files)).unwrap();
        Log { disk, environment, files, writer, writes: Vec::new() }
    }

    /// Appends frames and flushes them; a write that had to be split over two files counts as two.
    fn write(&mut self, frames: &[(FrameKind, Vec<u8>)]) {
        let mut positions = Vec::new();
        for (kind, body) in frames {
            // Pass the body in several parts, as payloads are.
            let (left, right) = body.split_at(body.len() / 3);
            positions.push(self.writer.append(*kind, &[left, right]).unwrap());
        }
        let end = self.writer.flush().unwrap();
        let file_of = |position: LogPosition| position.get() / FILE_LEN;
        let split = positions.iter().position(|&position| file_of(position) == file_of(end)).unwrap();
        for (from, to) in [(0, split), (split, frames.len())] {
            if from < to {
                let end = if to == frames.len() { end } else { LogPosition::new(u64::MAX) };
                self.writes.push(Write { start: positions[from], end, frames: frames[from..to].to_vec() });
            }
        }
    }

    /// Reopens the WAL as a new process would.
    fn reopen(&mut self, was_clean: bool) -> LogScan {
        let files = files(&self.environment);
        let scan = scan_both(&files, first(), was_clean).unwrap();
        self.writer = LogWriter::resume(Arc::clone(&files), &scan).unwrap();
        self.files = files;
        scan
    }

    fn expected(&self) -> Vec<Summary> {
        self.expected_from(0)
    }

    /// Returns the frames of all writes from index `write` on.
    fn expected_from(&self, write: usize) -> Vec<Summary> {
        self.writes[write..].iter().flat_map(|write| &write.frames).map(|(kind, body)| summary(*kind, body)).collect()
    }

    fn path_and_offset(&self, position: LogPosition) -> (PathBuf, u64) {
        let first = self.files.first_of(position);
        (self.files.path_of(first), position.since(first))
    }
}

/// A printable summary of a frame: kind, body length and body checksum.
type Summary = (FrameKind, usize, u32);

fn summary(kind: FrameKind, body: &[u8]) -> Summary {
    (kind, body.len(), crc32fast::hash(body))
}

/// Scans with and without the WAL index and asserts that the results match, apart from payload frames.
fn scan_both(files: &LogFiles, from: LogPosition, was_clean: bool) -> Result<LogScan, Fault> {
    let wal_index = files.wal_index();
    let alone = scan(files, from, was_clean)?;
    let noted = scan_with(files, from, was_clean, &wal_index).unwrap();
    let ordering = |scan: &LogScan| -> Vec<super::Frame> {
        scan.frames.iter().filter(|frame| frame.kind == FrameKind::Ordering).cloned().collect()
    };
    assert_eq!(ordering(&alone), ordering(&noted));
    assert_eq!((alone.end, alone.torn > 0, alone.is_clean_end), (noted.end, noted.torn > 0, noted.is_clean_end));
    assert_eq!(alone.last_file.is_some(), noted.last_file.is_some());
    Ok(alone)
}

/// Reads and verifies all frames from `from` on.
fn read_all(files: &LogFiles, from: LogPosition, was_clean: bool) -> Result<Vec<Summary>, Fault> {
    let mut frames = Vec::new();
    for frame in scan_both(files, from, was_clean)?.frames {
        let body = BodyReader::new(files).read(frame.position)?;
        assert_eq!(body.len(), frame.body_len as usize);
        assert!(frame.kind == FrameKind::Payload || frame.body == body);
        frames.push(summary(frame.kind, &body));
    }
    Ok(frames)
}

fn frames_of(random: &mut StdRng) -> Vec<(FrameKind, Vec<u8>)> {
    let count = random.random_range(1..6);
    (0..count).map(|_| frame_of(random)).collect()
}

fn frame_of(random: &mut StdRng) -> (FrameKind, Vec<u8>) {
    let kind = if random.random_bool(0.5) { FrameKind::Payload } else { FrameKind::Ordering };
    let len = match random.random_range(0..6) {
        0 => 0,
        1 => random.random_range(1..40),
        // Lengths near block boundaries, with or without the 40-byte head.
        2 => (random.random_range(1..4) * BLOCK + random.random_range(0..96)) - 48,
        3 => random.random_range(40..2000),
        _ => random.random_range(0..5 * BLOCK),
    };
    (kind, (0..len).map(|_| random.random()).collect())
}

#[test]
#[ignore = "slow: takes several seconds"]
fn flushed_frames_survive_file_switches_and_restarts() {
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut log = Log::create(seed);
        for _ in 0..random.random_range(1..60) {
            match random.random_range(0..12) {
                0 => {
                    log.writer.seal().unwrap();
                }
                1 => log.files.prepare(log.writer.next_file()).unwrap(),
                2 => {
                    log.disk.kill();
                    assert_eq!(log.reopen(false).torn, 0, "seed {seed}");
                }
                3 => {
                    log.disk.power_cut();
                    assert_eq!(log.reopen(false).torn, 0, "seed {seed}");
                }
                _ => log.write(&frames_of(&mut random)),
            }
        }
        assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected(), "seed {seed}");
        // A scan from any write finds all later frames.
        for (number, write) in log.writes.iter().enumerate() {
            assert_eq!(read_all(&log.files, write.start, false).unwrap(), log.expected_from(number), "seed {seed}");
        }
    }
}

#[test]
fn frames_round_trip_at_block_and_file_boundaries() {
    let mut log = Log::create(1);
    let longest = log.files.max_body_len();
    let lengths =
        (0..130).chain(BLOCK - 100..BLOCK + 20).chain(2 * BLOCK - 60..2 * BLOCK).chain(longest - 20..=longest);
    for (number, len) in lengths.enumerate() {
        let kind = if number % 2 == 0 { FrameKind::Payload } else { FrameKind::Ordering };
        log.write(&[(kind, vec![number as u8; len])]);
    }
    assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected());
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn writes_after_clean_shutdown_are_found() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut log = Log::create(seed);
        for _ in 0..random.random_range(0..30) {
            log.write(&frames_of(&mut random));
        }
        let stop = log.writer.flush().unwrap();
        for after in 0..3 {
            log.disk.kill();
            assert_eq!(read_all(&log.files, stop, true).unwrap().len(), after, "seed {seed}");
            let scan = scan(&log.files, stop, true).unwrap();
            log.writer = LogWriter::resume(Arc::clone(&log.files), &scan).unwrap();
            log.write(&[frame_of(&mut random)]);
        }
        assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected(), "seed {seed}");
    }
}

/// A cut records the end of the WAL, which can coincide with the end of a file while the next one is still empty.
#[test]
fn scan_from_file_end_continues_in_next_file() {
    let mut log = Log::create(6);
    while log.writes.last().is_none_or(|write| write.start.get() < 2 * FILE_LEN) {
        log.write(&[(FrameKind::Ordering, vec![7; 5000])]);
    }
    for file in 0..3 {
        let end = LogPosition::new(file * FILE_LEN);
        let next = log.writes.iter().position(|write| write.start >= end).unwrap();
        assert_eq!(read_all(&log.files, end, false).unwrap(), log.expected_from(next), "{end}");
    }
}
