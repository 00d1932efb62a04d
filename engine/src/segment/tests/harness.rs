//! Test harness: a segment on a simulated disk and a model map that receives the same writes.

use crate::command::{Order, Range};
use crate::env::sim::{SimDisk, environment};
use crate::env::{Disk, Open};
use crate::key::{Generation, Key, KeyBuf, KeyHash, SegmentId, Space, ValueType, record_len};
use crate::position::{Instance, Revision};
use crate::segment::installed::ImageAt;
use crate::segment::record::RecordHead;
use crate::segment::{Absent, Content, Place, Segment, SegmentCut, Totals, compact, refresh_at};
use bytes::Bytes;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(super) const SEED: u64 = 42;

/// A key's value and revision in the model.
type Version = (Vec<u8>, Revision);
type State = BTreeMap<KeyBuf, Version>;

/// Returns keys of several lengths, including the empty one. Each name occurs in three spaces.
pub(super) fn keys(count: usize) -> Vec<KeyBuf> {
    let key = |number: usize| match number {
        0 => Vec::new(),
        _ => [format!("{number:x}").repeat(number % 4), number.to_string()].concat().into_bytes(),
    };
    (0..count).map(|number| KeyBuf::new(space(number), key(number / 3))).collect()
}

/// Cycles through three spaces.
pub(super) fn space(number: usize) -> Space {
    Space::database([0, 1, 15][number % 3]).unwrap()
}

/// Derives the type and the expiry from the revision, so that overwrites change both.
fn content(value: &[u8], revision: Revision) -> Content<'_> {
    let value_type = ValueType::from_number((revision.instance().get() % 7) as u8).unwrap();
    Content { value: Some(value), value_type, revision, expires_at_ms: revision.get() % 3 }
}

/// Creates the directories and settings for a single segment under `root`.
pub(super) fn place(environment: &crate::env::Environment, root: &Path) -> Place {
    let folder = |name: &str| {
        let path = root.join(name);
        environment.disk.create_folder(&path).unwrap();
        Arc::new(path)
    };
    Place {
        environment: environment.clone(),
        folder: folder("segments"),
        images: folder("images"),
        listed_images: None,
        backup_backed: Arc::default(),
        checkpoint: Arc::default(),
        image_repairs: Arc::default(),
        reserved_bytes: Default::default(),
        seed: SEED,
        segments: 1,
        capacity: 1 << 30,
    }
}

/// Writes one version, as the engine does.
pub(super) fn append(segment: &Segment, place: &Place, key: Key<'_>, value: Option<&[u8]>, revision: Revision) {
    let mut guard = segment.lock(place).unwrap();
    let installed = guard.installed_mut();
    installed.reserve(record_len(key.name.len(), value.map_or(0, <[u8]>::len))).unwrap();
    let content = value.map_or(Content::tombstone(revision), |value| content(value, revision));
    let hash = installed.hash(key);
    guard.append(hash, key, &content, Absent::Skip).unwrap();
}

struct Kept {
    cut: SegmentCut,
    state: State,
    path: PathBuf,
    bytes: Vec<u8>,
    /// The image that a checkpoint of the cut would have.
    image: Option<Vec<u8>>,
}

/// The model state and the number of writes so far.
#[derive(Default)]
struct Written {
    state: State,
    writes: u64,
}

impl Written {
    /// Writes a value of length `value_len`, or a tombstone if it is `None`.
    fn write(&mut self, segment: &Segment, place: &Place, key: Key<'_>, value_len: Option<usize>) {
        self.writes += 1;
        let revision = Instance::new(self.writes).unwrap().revision(7);
        let value = value_len.map(|len| vec![self.writes as u8; len]);
        append(segment, place, key, value.as_deref(), revision);
        match value {
            Some(value) => self.state.insert(key.to_buf(), (value, revision)),
            None => self.state.remove(&key.to_buf()),
        };
    }
}

pub(super) struct Harness {
    disk: SimDisk,
    place: Place,
    segment: Segment,
    layout: Mutex<()>,
    keys: Vec<KeyBuf>,
    written: Written,
    generations: u32,
    kept: Vec<Kept>,
}

impl Harness {
    pub(super) fn new(keys: Vec<KeyBuf>) -> Harness {
        let (environment, disk, _) = environment(1, 4 << 20);
        let place = place(&environment, Path::new("/"));
        let segment = Segment::waiting(SegmentId(0), SegmentCut::default());
        let (layout, written) = (Mutex::default(), Written::default());
        Harness { disk, place, segment, layout, keys, written, generations: 0, kept: Vec::new() }
    }

    pub(super) fn write(&mut self, key: usize, value_len: Option<usize>) {
        self.written.write(&self.segment, &self.place, self.keys[key].as_key(), value_len);
    }

    pub(super) fn refresh(&mut self) {
        let _ = self.segment.lock(&self.place).unwrap();
        refresh_at(&self.segment, None).unwrap();
        self.check_all();
    }

    /// Builds an image as of the last cut and attaches it to that cut.
    pub(super) fn refresh_at_cut(&mut self) {
        let _ = self.segment.lock(&self.place).unwrap();
        let Some(cut) = self.kept.last().map(|kept| kept.cut) else { return };
        if refresh_at(&self.segment, Some(&cut)).unwrap() {
            self.kept.last_mut().unwrap().image = self.image(&cut);
        }
        self.check_all();
    }

    pub(super) fn compact(&mut self, writes: Vec<(usize, Option<usize>)>) {
        let _ = self.segment.lock(&self.place).unwrap();
        // Generations are never reused, even after reverting to an older cut.
        self.generations += 1;
        let generation = Generation(self.generations);
        let (mut writes, keys, place, segment) = (writes.into_iter(), &self.keys, &self.place, &self.segment);
        let written = RefCell::new((&mut self.written, &mut writes));
        let step = |_: &mut crate::segment::Installed, _| {
            let (written, writes) = &mut *written.borrow_mut();
            for (key, len) in writes.by_ref().take(3) {
                written.write(segment, place, keys[key].as_key(), len);
            }
            Ok(())
        };
        compact(segment, generation, &self.layout, &|| Some(true), &step).unwrap();
        self.check_all();
    }

    pub(super) fn cut(&mut self) {
        let cut = self.segment.freeze();
        if cut.length == 0 {
            return;
        }
        let path = self.place.segment_path(SegmentId(0), cut.generation);
        let mut bytes = self.disk.read(&path, u64::MAX).unwrap();
        bytes.truncate(cut.length as usize);
        let image = self.image(&cut);
        self.kept.push(Kept { cut, state: self.written.state.clone(), path, bytes, image });
    }

    fn image(&self, cut: &SegmentCut) -> Option<Vec<u8>> {
        let image_at = self.segment.lock(&self.place).unwrap().installed().image_at;
        let folder = match image_at {
            ImageAt::Nowhere => return None,
            ImageAt::Checkpoint => self.place.checkpoint.lock().clone().unwrap(),
            ImageAt::Images => {
                assert!(self.segment.has_image_for(cut));
                self.place.images.as_ref().clone()
            }
        };
        Some(self.disk.read(&folder.join(Place::image_name(SegmentId(0), cut.generation)), u64::MAX).unwrap())
    }

    /// Restarts from the last cut, as after a crash.
    pub(super) fn reinstall(&mut self) {
        let Some(kept) = self.kept.pop() else { return };
        let checkpoint = Path::new("/").join(format!("checkpoint-{}", self.written.writes));
        let path = checkpoint.join(Place::image_name(SegmentId(0), kept.cut.generation));
        self.disk.create_folder(&checkpoint).unwrap();
        let _ = self.disk.remove_file(&path);
        if let Some(image) = kept.image {
            self.disk.open(&path, Open::CreateNew).unwrap().write_all_at(&image, 0).unwrap();
        }
        *self.place.checkpoint.lock() = Some(checkpoint);
        self.segment = Segment::waiting(SegmentId(0), kept.cut);
        self.written.state = kept.state;
        self.check_all();
    }

    pub(super) fn check_all(&mut self) {
        self.check_totals();
        self.check_keys();
        (0..3).for_each(|space| self.check_range(space, usize::MAX, usize::MAX));
        self.check_scan(7);
        self.check_cuts();
    }

    /// Checks the segment's totals against the model (S3).
    pub(super) fn check_totals(&self) {
        let totals = self.written.state.iter().fold(Totals::default(), |mut sum, (key, (value, revision))| {
            let (key, content) = (key.as_key(), content(value, *revision));
            sum.spaces.each[key.space.index()].keys += 1;
            sum.spaces.each[key.space.index()].expiring += u32::from(content.expires_at_ms != 0);
            let flags = value.first().filter(|_| content.value_type != ValueType::String).copied().unwrap_or(0);
            let has_field_expiry = content.value_type == ValueType::Hash && flags & 2 != 0;
            sum.spaces.trees += u32::from(flags & 1);
            let digest = RecordHead::new(key, &content).content_digest(KeyHash::of(key, SEED).get());
            Totals {
                live_records: sum.live_records + 1,
                live_bytes: sum.live_bytes + record_len(key.name.len(), value.len()),
                expiring_records: sum.expiring_records + u64::from(content.expires_at_ms != 0 || has_field_expiry),
                digest: sum.digest.wrapping_add(digest),
                spaces: sum.spaces,
            }
        });
        assert_eq!(self.segment.cut().totals, totals, "S3");
    }

    fn check_keys(&self) {
        let guard = self.segment.lock(&self.place).unwrap();
        let installed = guard.installed();
        for key in &self.keys {
            let stored = installed.stored(installed.hash(key.as_key()), key.as_key()).unwrap();
            assert!(stored.is_none_or(|it| it.value_type == content(it.value, it.revision).value_type));
            let found = stored.map(|stored| (stored.value.to_vec(), stored.revision));
            assert_eq!(found.as_ref(), self.written.state.get(key), "{key:?}");
        }
    }

    pub(super) fn check_range(&mut self, start: usize, end: usize, limit: usize) {
        let space = space(start);
        let bound = |number: usize| match (self.keys.get(number / 2 % (self.keys.len() + 1)), number % 2) {
            (None, _) => Bound::Unbounded,
            (Some(key), 0) => Bound::Included(key.name.clone()),
            (Some(key), _) => Bound::Excluded(key.name.clone()),
        };
        let range = if end == usize::MAX { Range::all() } else { Range { start: bound(start), end: bound(end) } };
        let mut guard = self.segment.lock(&self.place).unwrap();
        let installed = guard.installed_mut();
        installed.sort().unwrap();
        let mut descending = installed.range_pointers(space, &range, Order::Descending, usize::MAX).unwrap();
        descending.reverse();
        assert_eq!(descending, installed.range_pointers(space, &range, Order::Ascending, usize::MAX).unwrap());
        // Page through the range, `limit` keys at a time.
        let (mut found, mut rest) = (Vec::new(), range.clone());
        loop {
            let pointers = installed.range_pointers(space, &rest, Order::Ascending, limit).unwrap();
            let records: Vec<_> = pointers.iter().map(|&pointer| installed.follow(pointer).unwrap()).collect();
            let Some(last) = records.last() else { break };
            rest.start = Bound::Excluded(Bytes::copy_from_slice(last.key.name));
            assert!(records.iter().is_sorted_by_key(|record| record.key) && records.len() <= limit);
            found.extend(records.iter().filter(|record| record.stored().unwrap().is_some()).map(|record| record.key));
        }
        let expected: Vec<Key<'_>> = self
            .written
            .state
            .keys()
            .map(KeyBuf::as_key)
            .filter(|key| key.space == space && range.contains(key.name))
            .collect();
        if limit > 0 {
            assert_eq!(found, expected, "{range:?} in steps of {limit}");
        } else {
            assert!(found.is_empty());
        }
    }

    pub(super) fn check_scan(&self, limit: usize) {
        let guard = self.segment.lock(&self.place).unwrap();
        let installed = guard.installed();
        let (mut from, mut found) = (0_u64, Vec::new());
        while let Ok(digest) = u32::try_from(from) {
            let covered = installed
                .scan(digest, limit, &mut |record| {
                    if installed.stored_of(record)?.is_some() {
                        found.push(record.key.to_buf());
                    }
                    Ok(())
                })
                .unwrap();
            assert!(covered > from, "the scan makes progress");
            from = covered;
        }
        found.sort();
        assert_eq!(found, self.written.state.keys().cloned().collect::<Vec<_>>(), "each key once");
    }

    /// Checks that the bytes below each cut are unchanged and that its keys can be read from its generation (S1).
    fn check_cuts(&self) {
        let mut guard = self.segment.lock(&self.place).unwrap();
        for kept in &self.kept {
            let bytes = self.disk.read(&kept.path, u64::MAX).unwrap();
            assert!(bytes.starts_with(&kept.bytes), "S1: bytes below {:?} changed", kept.cut);
            // Generations from before a reinstall did not survive the simulated crash.
            let Some(installed) = guard.generation_mut(kept.cut.generation) else { continue };
            let Some(file) = installed.share() else { continue };
            for key in &self.keys {
                let newest = installed.newest(installed.hash(key.as_key()), key.as_key()).unwrap();
                let version = newest.and_then(|record| {
                    file.version_at(file.record(record.offset()).unwrap(), kept.cut.length).unwrap()
                });
                let stored = version.and_then(|record| record.stored().unwrap());
                assert!(stored.is_none_or(|it| it.value_type == content(it.value, it.revision).value_type));
                let found = stored.map(|stored| (stored.value.to_vec(), stored.revision));
                assert_eq!(found.as_ref(), kept.state.get(key), "{key:?} at {:?}", kept.cut);
            }
        }
    }
}
