//! In-place updates never touch data that belongs to a cut or is being read without the lock (S1).

use super::harness::{append, place};
use crate::env::sim::{SimDisk, environment};
use crate::env::{Disk, Open};
use crate::key::{Generation, Key, SegmentId};
use crate::position::Instance;
use crate::segment::{Place, Segment, SegmentCut, compact, refresh_at};
use parking_lot::Mutex;
use std::path::Path;

const KEYS: u64 = 50;

struct State {
    disk: SimDisk,
    place: Place,
    segment: Segment,
    writes: u64,
}

impl State {
    /// A segment in which every key was written once.
    fn new() -> State {
        let (environment, disk, _) = environment(1, 4 << 20);
        let place = place(&environment, Path::new("/"));
        let segment = Segment::waiting(SegmentId(0), SegmentCut::default());
        let mut state = State { disk, place, segment, writes: 0 };
        state.write_all(100);
        state
    }

    /// Rewrites every key and returns the number of bytes by which the file grew.
    fn write_all(&mut self, len: usize) -> u64 {
        let before = self.segment.cut().length;
        for key in 0..KEYS {
            self.writes += 1;
            let revision = Instance::new(self.writes).unwrap().revision(0);
            append(
                &self.segment,
                &self.place,
                Key::from(&key.to_be_bytes()),
                Some(&vec![self.writes as u8; len]),
                revision,
            );
        }
        self.segment.cut().length.saturating_sub(before)
    }

    fn compact(&self, generation: u32) {
        compact(&self.segment, Generation(generation), &Mutex::new(()), &|| Some(false), &|_, _| Ok(())).unwrap();
    }

    /// Checks that each key has its last written value and that a fresh install yields the same totals.
    fn check(&self) {
        let cut = self.segment.cut();
        let reinstalled = Segment::waiting(SegmentId(0), cut);
        for segment in [&self.segment, &reinstalled] {
            let guard = segment.lock(&self.place).unwrap();
            for key in 0..KEYS {
                let key_bytes = key.to_be_bytes();
                let stored = guard
                    .installed()
                    .stored(guard.installed().hash(Key::from(&key_bytes)), Key::from(&key_bytes))
                    .unwrap()
                    .unwrap();
                assert_eq!(stored.value[0], (self.writes - KEYS + key + 1) as u8);
                assert_eq!(stored.revision, Instance::new(self.writes - KEYS + key + 1).unwrap().revision(0));
            }
        }
    }
}

#[test]
fn same_length_version_is_updated_in_place() {
    let mut state = State::new();
    assert_eq!(state.write_all(100), 0);
    assert!(state.write_all(200) > 0, "it doesn't fit");
    assert_eq!(state.write_all(200), 0);
    state.check();
}

#[test]
fn data_below_cut_is_not_overwritten() {
    let mut state = State::new();
    let cut = state.segment.freeze();
    let path = state.place.segment_path(SegmentId(0), cut.generation);
    let before = state.disk.read(&path, u64::MAX).unwrap();
    assert!(state.write_all(100) > 0);
    assert_eq!(state.write_all(100), 0, "what came after the cut is overwritten");
    let length = cut.length as usize;
    assert_eq!(state.disk.read(&path, u64::MAX).unwrap()[..length], before[..length]);
    state.check();
}

#[test]
fn installed_data_is_not_overwritten() {
    let mut state = State::new();
    state.segment = Segment::waiting(SegmentId(0), state.segment.cut());
    assert!(state.write_all(100) > 0);
    state.check();
}

#[test]
fn data_visible_to_readers_is_not_overwritten() {
    let mut state = State::new();
    let file = state.segment.lock(&state.place).unwrap().installed().share().unwrap();
    let offset = crate::files::page::PAGE_LEN as u64;
    let before = file.record(offset).unwrap().value().unwrap().to_vec();
    assert!(state.write_all(100) > 0);
    assert_eq!(file.record(offset).unwrap().value().unwrap(), before);
    assert_eq!(state.write_all(100), 0, "these versions are not visible to the reader");
    state.segment.lock(&state.place).unwrap().installed().show();
    assert!(state.write_all(100) > 0);
    drop(file);
    assert_eq!(state.write_all(100), 0);
    state.check();
}

#[test]
fn new_generation_updates_in_place_until_cut() {
    let mut state = State::new();
    state.segment.freeze();
    assert!(state.write_all(100) > 0);
    state.compact(1);
    assert_eq!(state.write_all(100), 0);
    state.segment.freeze();
    assert!(state.write_all(100) > 0);
    state.check();
}

#[test]
fn update_in_place_makes_the_image_file_unusable() {
    let mut state = State::new();
    let _ = refresh_at(&state.segment, None).unwrap();
    assert_eq!(state.write_all(100), 0, "an image alone does not freeze data");
    let cut = state.segment.freeze();
    assert!(!state.segment.has_image_for(&cut));
    assert!(refresh_at(&state.segment, Some(&cut)).unwrap() && state.segment.has_image_for(&cut));
    // Copy the image as a checkpoint would, then write after the cut.
    let name = Place::image_name(SegmentId(0), cut.generation);
    let image = state.disk.read(&state.place.images.join(&name), u64::MAX).unwrap();
    state.disk.create_folder(Path::new("/checkpoint")).unwrap();
    let file = state.disk.open(&Path::new("/checkpoint").join(&name), Open::CreateNew).unwrap();
    file.write_all_at(&image, 0).unwrap();
    *state.place.checkpoint.lock() = Some("/checkpoint".into());
    assert!(state.write_all(100) > 0);
    state.check();
    // The install fails with S3 if the image's totals are wrong.
    drop(Segment::waiting(SegmentId(0), cut).lock(&state.place).unwrap());
}

#[test]
fn image_is_unusable_for_earlier_cut() {
    let mut state = State::new();
    let cut = state.segment.freeze();
    state.write_all(100);
    let _ = refresh_at(&state.segment, None).unwrap();
    assert!(!state.segment.has_image_for(&cut));
}
