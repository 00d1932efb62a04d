//! The watermark: a WAL that has lost its end is corrupt, and one that was only torn is not.

use super::{FrameKind, Log, first, frames_of, scan, watermark_path};
use crate::env::sim::Faults;
use crate::env::{BLOCK, Disk, Open};
use crate::error::Fault;
use crate::position::LogPosition;
use crate::wal::WatermarkWriter;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::Path;
use std::sync::Arc;

impl Log {
    /// Writes a frame and raises the watermark to it. Returns its position.
    fn write_marked(&mut self, watermark: &mut WatermarkWriter) -> LogPosition {
        self.write(&[(FrameKind::Ordering, vec![7; 100])]);
        assert!(watermark.advance().unwrap() && !watermark.advance().unwrap());
        self.writes.last().unwrap().start
    }

    fn zero_from(&self, position: LogPosition) {
        let (path, offset) = self.path_and_offset(position);
        self.disk.open(&path, Open::ReadWrite).unwrap().write_all_at(&[0; 3 * BLOCK], offset).unwrap();
    }
}

fn marked_log() -> (Log, WatermarkWriter) {
    let mut log = Log::create(1);
    let mut watermark = WatermarkWriter::new(Arc::clone(&log.files));
    log.write_marked(&mut watermark);
    (log, watermark)
}

#[test]
fn lost_end_is_reported_but_a_lost_seal_is_not() {
    let (mut log, mut watermark) = marked_log();
    let last = log.write_marked(&mut watermark);
    log.writer.seal().unwrap();
    assert!(!watermark.advance().unwrap());
    log.zero_from(last.plus(BLOCK as u64));
    assert_eq!(scan(&log.files, first(), false).unwrap().frames.len(), 2);
    log.zero_from(last);
    let found = scan(&log.files, first(), false).map(|scan| scan.end);
    assert!(matches!(found, Err(Fault::Corrupt { offset, .. }) if offset == last.get()), "{found:?}");
}

#[test]
fn next_process_marks_what_it_has_found() {
    let (mut log, _) = marked_log();
    log.write(&[(FrameKind::Ordering, vec![8; 100])]);
    log.disk.kill();
    log.reopen(false);
    assert!(WatermarkWriter::new(Arc::clone(&log.files)).advance().unwrap());
    assert_eq!(log.files.watermark(), log.writes[1].start);
}

#[test]
fn advances_on_a_full_disk_and_survives_the_loss_of_a_page() {
    for offset in [20, BLOCK as u64 + 20] {
        let (mut log, mut watermark) = marked_log();
        log.disk.set_faults(Faults { capacity: 0, ..Faults::default() });
        let [_, older, newer] = [(); 3].map(|()| log.write_marked(&mut watermark));
        assert_eq!(log.files.watermark(), newer);
        log.disk.flip_bit(watermark_path(), offset, 1).unwrap();
        assert!(log.files.watermark() >= older);
    }
}

#[test]
fn hard_link_copy_keeps_its_watermark_and_a_deleted_one_returns() {
    let (mut log, mut watermark) = marked_log();
    let copy = Path::new("/copy");
    log.disk.hard_link(watermark_path(), copy).unwrap();
    let before = log.disk.read(copy, 1 << 20).unwrap();
    log.write_marked(&mut watermark);
    assert_eq!(log.disk.read(copy, 1 << 20).unwrap(), before);
    log.disk.remove_file(watermark_path()).unwrap();
    let last = log.write_marked(&mut watermark);
    assert_eq!(log.files.watermark(), last);
}

#[test]
fn power_cuts_cause_no_false_alarm() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut log = Log::create(seed);
        let mut marked = LogPosition::ZERO;
        for _ in 0..4 {
            let mut watermark = WatermarkWriter::new(Arc::clone(&log.files));
            let changes_until_power_cut = Some(random.random_range(0..20));
            log.disk.set_faults(Faults { changes_until_power_cut, ..Faults::default() });
            while log.disk.is_powered() {
                let frames = frames_of(&mut random);
                let appended = frames.iter().try_for_each(|(kind, body)| log.writer.append(*kind, &[body]).map(drop));
                let _ = appended.and_then(|()| log.writer.flush());
                if watermark.advance().is_ok_and(|is_raised| is_raised) {
                    marked = marked.max(log.files.watermark());
                }
            }
            log.disk.power_cut();
            log.reopen(false);
            assert!(log.files.watermark() >= marked, "seed {seed}");
        }
    }
}
