//! Index images in checkpoints: how much startup must index, whatever happens between a cut and its checkpoint.

use super::{context, get, put};
use crate::backup::verify::verify;
use crate::command::SetCommand;
use crate::command::family::set::SetOperation;
use crate::engine::{Cut, Engine, EngineOptions};
use crate::env::sim::{SimDisk, environment};
use crate::env::{Environment, Open};
use crate::files::page::PAGE_LEN;
use crate::key::SegmentId;
use crate::position::Instance;
use crate::testing::watched::{Touch, watched};
use crate::wal::LogWriter;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

const ROOT: &str = "/data";

/// An engine with one segment.
struct One {
    engine: Engine,
    writer: LogWriter,
    writes: u64,
}

impl One {
    fn open(environment: &Environment) -> One {
        let options = EngineOptions { segments: 1, log_file_len: 128 << 10, max_value_len: 1000, ..Default::default() };
        let (engine, opened) = Engine::open(environment.clone(), Path::new(ROOT), options).unwrap();
        One { engine, writer: opened.writer, writes: opened.manifest.instance.get() }
    }

    fn write(&mut self, keys: Range<u64>, byte: u8) {
        for key in keys {
            self.writes += 1;
            put(&self.engine, self.writes, &format!("k{key}"), vec![byte; 1000 - usize::from(byte) * 8]);
        }
    }

    fn cut(&self) -> Cut {
        self.engine
            .checkpoints()
            .cut(Instance::new(self.writes).unwrap(), 1_000, self.writer.end(), Vec::new(), Vec::new())
            .unwrap()
    }
}

/// Returns the bytes that startup must index in a 1 MB checkpoint, if `meanwhile` runs between the cut and the
/// checkpoint.
fn tail_after(meanwhile: impl Fn(&mut One)) -> u64 {
    let (environment, disk, _) = environment(1, 64 << 20);
    let mut one = One::open(&environment);
    one.write(0..1000, 1);
    let cut = one.cut();
    meanwhile(&mut one);
    one.engine.checkpoint(&cut, false).unwrap();
    drop(one);
    disk.power_cut();
    assert!(verify(&environment, Path::new(ROOT)).unwrap().is_clean());
    let One { engine, .. } = One::open(&environment);
    assert_eq!(engine.store().key_count(), 1000);
    (0..1000).for_each(|key| assert_eq!(get(&engine, &format!("k{key}")), Some(vec![1; 992])));
    assert_eq!(get(&engine, "k1000"), None);
    engine.store().lock_segment(0).unwrap().installed().tail_after_image()
}

#[test]
fn long_tail_gets_image_as_of_cut() {
    assert_eq!(tail_after(|_| ()), 0);
    assert_eq!(tail_after(|one| one.write(900..1100, 2)), 0);
}

#[test]
fn unopenable_new_image_is_not_corruption() {
    let (environment, disk, _) = environment(1, 64 << 20);
    let look = |path: &Path, touch| match touch == Touch::Open(Open::Read) && path.starts_with("/data/images") {
        true => Err(std::io::Error::other("too many open files")),
        false => Ok(()),
    };
    let mut one = One::open(&Environment { disk: watched(disk, look), ..environment.clone() });
    one.write(0..4000, 1);
    assert!(one.engine.maintenance().maintain(&|_| ()).unwrap());
    assert!(!one.engine.maintenance().maintain(&|_| ()).unwrap(), "the refresh is not retried");
    assert_eq!(one.engine.store().lock_segment(0).unwrap().installed().index_len(), (4000, 0));
    one.engine.checkpoint(&one.cut(), false).unwrap();
    drop(one);
    assert_eq!(get(&One::open(&environment).engine, "k3999"), Some(vec![1; 992]));
}

#[test]
fn refresh_with_pending_cut_builds_its_image() {
    let tail = tail_after(|one| {
        one.write(900..4000, 2);
        assert!(one.engine.maintenance().maintain(&|_| ()).unwrap());
        assert!(!one.engine.maintenance().maintain(&|_| ()).unwrap(), "the next one waits for the checkpoint");
    });
    assert_eq!(tail, 0);
}

#[test]
fn compacted_segment_leaves_image_for_pending_cut() {
    let tail = tail_after(|one| {
        (2..5).for_each(|byte| one.write(0..1000, byte));
        let generation = one.engine.store().segment_cuts()[0].generation;
        while one.engine.maintenance().maintain(&|_| ()).unwrap() {}
        assert_ne!(one.engine.store().segment_cuts()[0].generation, generation);
    });
    assert_eq!(tail, 0);
}

/// Corrupts the first record, which belongs to `k0`.
fn damage_first(one: &One, disk: &SimDisk) {
    let path = one.engine.store().place().segment_path(SegmentId(0), one.engine.store().segment_cuts()[0].generation);
    disk.flip_bit(&path, PAGE_LEN as u64 + 1, 0).unwrap();
}

#[test]
fn large_file_install_skips_covered_records() {
    let (environment, disk, _) = environment(1, 64 << 20);
    let mut one = One::open(&environment);
    for (keys, byte) in [(0..2000, 1), (0..100, 2), (50..60, 3), (2000..2010, 3)] {
        one.write(keys, byte);
        one.engine.checkpoint(&one.cut(), false).unwrap();
    }
    let cuts = one.engine.store().segment_cuts();
    damage_first(&one, &disk);
    drop(one);
    let mut one = One::open(&environment);
    for (key, byte) in [(0, 2), (55, 3), (100, 1), (2005, 3)] {
        assert_eq!(get(&one.engine, &format!("k{key}")).unwrap()[0], byte);
    }
    one.engine.store().lock_segment(0).map(|guard| assert_eq!(vec![guard.installed().cut()], cuts)).unwrap();
    assert!(one.engine.store().scrub(0).is_err());
    damage_first(&one, &disk);
    one.write(40..70, 4);
    one.engine.store().scrub(0).unwrap();
}

#[test]
fn corruption_during_refresh_does_not_fail_checkpoint() {
    let (environment, disk, _) = environment(1, 64 << 20);
    let mut one = One::open(&environment);
    one.write(0..1000, 1);
    damage_first(&one, &disk);
    one.engine.checkpoint(&one.cut(), false).unwrap();
    assert_eq!(one.engine.checkpoints().last_checkpoint().get(), 1000);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn large_delta_refreshes_without_awaiting_checkpoint() {
    let mut one = One::open(&environment(1, 64 << 20).0);
    one.write(0..10, 120);
    one.engine.checkpoints().images().refresh_images(0).unwrap();
    let _cut = one.cut();
    one.write(10..40_000, 120);
    assert!(one.engine.maintenance().maintain(&|_| ()).unwrap());
    assert_eq!(one.engine.store().lock_segment(0).unwrap().installed().index_len(), (40_000, 0));
}

#[test]
fn short_tail_reuses_image_without_resyncing() {
    let syncs = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&syncs);
    let (environment, disk, _) = environment(1, 64 << 20);
    // An image in an unfinished checkpoint is opened only to sync it.
    let disk = watched(disk, move |path, touch| {
        let is_new = path.parent().and_then(Path::extension).is_some_and(|extension| extension == "new");
        let is_image = path.extension().is_some_and(|extension| extension == "idx");
        counted.fetch_add(u64::from(is_new && is_image && touch == Touch::Open(Open::Read)), Ordering::Relaxed);
        Ok(())
    });
    let environment = Environment { disk, ..environment };
    let mut one = One::open(&environment);
    for keys in [0..1000, 0..10, 0..10] {
        one.write(keys, 1);
        one.engine.checkpoint(&one.cut(), false).unwrap();
    }
    assert_eq!(syncs.load(Ordering::Relaxed), 1);
    drop(one);
    let tail = One::open(&environment).engine.store().lock_segment(0).unwrap().installed().tail_after_image();
    assert!((20_000..22_000).contains(&tail), "{tail}");
}

#[test]
fn rewriting_image_totals_does_not_block_commands() {
    let (environment, disk, _) = environment(1, 64 << 20);
    let (engine, written) = (Arc::new(OnceLock::<Weak<Engine>>::new()), Arc::new(AtomicU64::new(0)));
    let (there, counted) = (Arc::clone(&engine), Arc::clone(&written));
    let disk = watched(disk, move |path, touch| {
        let is_image = path.starts_with("/data/images") && touch == Touch::Open(Open::CreateNew);
        if let Some(engine) = there.get().and_then(Weak::upgrade).filter(|_| is_image) {
            assert!(
                engine.store().segments()[0].slot_of(engine.store().hash(b"k7".into())).is_some(),
                "the segment is locked"
            );
            counted.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    });
    let mut one = One::open(&Environment { disk, ..environment });
    one.write(0..1000, 1);
    one.engine.checkpoints().images().refresh_images(0).unwrap();
    one.write(7..8, 1);
    let (cut, own) = (one.cut(), Arc::new(one.engine));
    engine.get_or_init(|| Arc::downgrade(&own));
    own.checkpoint(&cut, false).unwrap();
    assert_eq!(written.load(Ordering::Relaxed), 1);
}

#[test]
fn refresh_merges_new_keys_in_order() {
    let mut one = One::open(&environment(1, 64 << 20).0);
    let mut expected = Vec::new();
    // Lexicographically, these sort before, between and after the existing keys.
    for keys in [200..500, 0..10, 10..200, 4990..5010, 500..3000, 200..210] {
        one.write(keys.clone(), 100);
        one.engine.checkpoints().images().refresh_images(0).unwrap();
        expected.extend(keys.map(|key| format!("k{key}").into_bytes()));
        expected.sort_unstable();
        expected.dedup();
        let guard = one.engine.store().lock_segment(0).unwrap();
        let installed = guard.installed();
        assert_eq!(installed.index_len(), (expected.len(), 0));
        let pointers = installed
            .range_pointers(
                crate::key::Space::DEFAULT,
                &crate::command::Range::all(),
                crate::command::Order::Ascending,
                usize::MAX,
            )
            .unwrap();
        assert_eq!(pointers.iter().map(|at| installed.follow(*at).unwrap().key.name).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn verification_opens_each_file_once() {
    let (environment, disk, _) = environment(1, 64 << 20);
    let mut one = One::open(&environment);
    one.write(0..1000, 1);
    for key in 0..10 {
        let add = SetCommand::One { key: format!("set{key}").into(), operation: SetOperation::Add(vec!["a".into()]) };
        one.writes += 1;
        one.engine.store().execute(&add.into(), context(one.writes)).unwrap();
    }
    one.engine.checkpoint(&one.cut(), false).unwrap();
    one.engine.backups().backup(Path::new("/backup")).unwrap();
    let opened = Arc::new(std::sync::Mutex::new(Vec::new()));
    let noted = Arc::clone(&opened);
    let disk = watched(disk, move |path, touch| {
        noted.lock().unwrap().extend((touch == Touch::Open(Open::Read)).then(|| path.to_owned()));
        Ok(())
    });
    assert!(verify(&Environment { disk, ..environment }, Path::new("/backup")).unwrap().is_clean());
    let opened = opened.lock().unwrap();
    for extension in ["seg", "idx"] {
        assert_eq!(opened.iter().filter(|it| it.extension() == Some(extension.as_ref())).count(), 1, "{opened:?}");
    }
}
