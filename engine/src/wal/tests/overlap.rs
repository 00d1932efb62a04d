//! Several writes in flight: they become durable in order, and a crash leaves a prefix of them for good.

use super::{FILE_LEN, FrameKind, Log, LogWriter, Summary, Write, files, first, frame_of, read_all, scan, summary};
use crate::env::BLOCK;
use crate::env::sim::Faults;
use crate::error::Fault;
use crate::position::LogPosition;
use crate::version::ClusterVersion::{V9, V10};
use crate::wal::{LogScan, MAX_WRITES_IN_FLIGHT, PendingWrite};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// Returns a WAL with one durable write.
fn begun(seed: u64) -> Log {
    let mut log = Log::create(seed);
    log.write(&[(FrameKind::Ordering, vec![9; 10])]);
    log
}

impl Log {
    /// Submits a write of one block.
    fn submit(&mut self, number: u8) -> PendingWrite {
        self.writer.append(FrameKind::Payload, &[&[number; 100]]).unwrap();
        self.writer.append(FrameKind::Ordering, &[&[number]]).unwrap();
        self.writer.submit(V10).unwrap()
    }

    fn complete(&mut self, write: PendingWrite) {
        self.writer.complete(write.perform()).unwrap();
    }

    /// Returns the numbers of the writes that a scan finds.
    fn numbers(&self) -> Result<Vec<u8>, Fault> {
        Ok(scan(&self.files, first(), false)?.frames.iter().filter_map(|frame| frame.body.first().copied()).collect())
    }
}

#[test]
fn write_is_durable_only_with_all_before_it() {
    let mut log = begun(1);
    let start = log.writer.durable();
    let [one, two, three] = [1, 2, 3].map(|number| log.submit(number));
    log.complete(three);
    log.complete(one);
    assert_eq!(log.writer.durable(), start.plus(BLOCK as u64));
    log.complete(two);
    assert_eq!((log.writer.durable(), log.writer.buffered_bytes()), (start.plus(3 * BLOCK as u64), 0));
}

#[test]
fn few_writes_overlap_and_none_at_version_9() {
    let mut log = begun(1);
    let _oldest = log.submit(0);
    for number in 1..=MAX_WRITES_IN_FLIGHT {
        log.writer.append(FrameKind::Ordering, &[b"more"]).unwrap();
        assert!(log.writer.submit(V9).is_none());
        assert_eq!(log.writer.submit(V10).is_some(), number < MAX_WRITES_IN_FLIGHT);
    }
}

#[test]
fn seal_and_change_of_file_wait_for_earlier_writes() {
    let mut log = begun(1);
    let write = log.submit(1);
    log.writer.append_seal().unwrap();
    let position = log.writer.append(FrameKind::Payload, &[&vec![0; log.files.max_body_len()]]).unwrap();
    assert!(position.get() > FILE_LEN);
    let mut writes = vec![write];
    // The seal, the end of the file and the payload.
    for _ in 0..3 {
        assert!(log.writer.submit(V10).is_none());
        log.complete(writes.remove(0));
        writes.extend(log.writer.submit(V10));
    }
    assert_eq!(writes[0].summary().start, position);
}

#[test]
fn no_write_counts_after_a_failed_one() {
    let mut log = begun(1);
    let durable = log.writer.durable();
    let [one, two] = [1, 2].map(|number| log.submit(number));
    let one = one.perform();
    log.disk.set_faults(Faults { syncs_until_failure: Some(0), ..Faults::default() });
    assert!(log.writer.complete(two.perform()).is_err() && log.writer.complete(one).is_err());
    assert_eq!(log.writer.durable(), durable);
}

#[test]
fn hole_is_corruption_only_if_a_later_write_proves_it() {
    let mut log = begun(1);
    let [one, two] = [1, 2].map(|number| log.submit(number));
    let (path, offset) = log.path_and_offset(one.summary().start);
    log.complete(two);
    assert_eq!(log.numbers().unwrap(), [9]);
    log.complete(one);
    let three = log.submit(3);
    log.disk.flip_bit(&path, offset, 0).unwrap();
    assert_eq!(log.numbers().unwrap(), [9], "it could have been torn");
    log.complete(three);
    assert!(matches!(log.numbers(), Err(Fault::Corrupt { offset: at, .. }) if at == offset));
}

#[test]
fn torn_payload_ends_the_wal_before_complete_writes() {
    let mut log = begun(1);
    let writes = [1, 2, 3].map(|number| log.submit(number));
    let (path, offset) = log.path_and_offset(writes[1].summary().start);
    writes.into_iter().for_each(|write| log.complete(write));
    log.disk.flip_bit(&path, offset + 50, 0).unwrap();
    log.disk.kill();
    log.reopen(false);
    assert_eq!(log.numbers().unwrap(), [9, 1]);
}

/// The first write of a process has one block, and so would end where the dropped write starts.
#[test]
fn dropped_write_stays_dropped_through_interrupted_starts() {
    for seed in 0..60 {
        let mut log = begun(seed);
        let [_lost, two, three] = [1, 2, 3].map(|number| log.submit(number));
        [two, three].into_iter().for_each(|write| log.complete(write));
        log.disk.kill();
        let (files, left) = (files(&log.environment), Some(seed % 6));
        let found = scan(&files, first(), false).unwrap();
        log.disk.set_faults(match seed / 6 % 2 {
            0 => Faults { changes_until_power_cut: left, ..Faults::default() },
            _ => Faults { syncs_until_failure: left, ..Faults::default() },
        });
        drop(LogWriter::resume(files, &found));
        log.disk.set_faults(Faults::default());
        if log.disk.is_powered() {
            log.disk.kill()
        } else {
            log.disk.power_cut()
        }
        for _ in 0..3 {
            log.reopen(false);
            log.writer.reserve(0).unwrap();
            log.writer.flush().unwrap();
            log.disk.power_cut();
            assert_eq!(log.numbers().unwrap(), [9], "seed {seed}");
        }
    }
}

#[test]
fn tail_does_not_start_after_a_hole() {
    let mut log = begun(1);
    (0..3).for_each(|_| log.write(&[(FrameKind::Ordering, vec![9])]));
    let [_lost, two, three] = [1, 2, 3].map(|number| log.submit(number));
    [two, three].into_iter().for_each(|write| log.complete(write));
    log.disk.kill();
    let files = files(&log.environment);
    let tails: Vec<_> = (1..6).filter_map(|writes| LogScan::of_tail(&files, LogPosition::ZERO, writes)).collect();
    assert!(!tails.is_empty() && tails.iter().flat_map(|tail| &tail.frames).all(|frame| frame.body[0] == 9));
}

/// Writes with overlap for a while, and crashes. Returns all that was appended, and how much of it was durable.
fn write_and_crash(log: &mut Log, random: &mut StdRng) -> (Vec<(FrameKind, Vec<u8>)>, usize) {
    let (mut frames, mut positions, mut in_flight) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..random.random_range(1..30) {
        let (kind, body) = frame_of(random);
        positions.push(log.writer.append(kind, &[&body]).unwrap());
        frames.push((kind, body));
        in_flight.extend(std::iter::from_fn(|| log.writer.submit(V10)));
        in_flight.shuffle(random);
        if let Some(write) = in_flight.pop_if(|_| random.random_bool(0.7)) {
            log.complete(write);
        }
    }
    // Each of the rest is lost, completes, or is left without its sync.
    for write in in_flight {
        let syncs_until_failure = random.random_bool(0.5).then_some(0);
        log.disk.set_faults(Faults { syncs_until_failure, ..Faults::default() });
        drop(random.random_bool(0.7).then(|| write.perform()));
    }
    log.disk.set_faults(Faults::default());
    if random.random_bool(0.5) {
        log.disk.kill()
    } else {
        log.disk.power_cut()
    }
    (frames, positions.partition_point(|position| *position < log.writer.durable()))
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn crash_keeps_a_prefix_with_all_that_was_durable() {
    let mut holes = 0;
    for seed in 0..150 {
        let (mut log, mut random) = (begun(seed), StdRng::seed_from_u64(seed));
        for round in 0..4 {
            let (mut frames, durable) = write_and_crash(&mut log, &mut random);
            holes += usize::from(log.reopen(false).last_dropped.is_some());
            let found = read_all(&log.files, first(), false).unwrap();
            let kept = found.len() - log.expected().len();
            let appended: Vec<Summary> = frames.iter().map(|(kind, body)| summary(*kind, body)).collect();
            assert!(kept >= durable && appended.starts_with(&found[found.len() - kept..]), "seed {seed}, {round}");
            frames.truncate(kept);
            log.writes.push(Write { start: first(), end: first(), frames });
            // What a start has found is durable.
            log.disk.power_cut();
            log.reopen(false);
            assert_eq!(read_all(&log.files, first(), false).unwrap(), log.expected(), "seed {seed}, {round}");
        }
    }
    assert!(holes > 30, "only {holes} crashes have left a hole");
}
