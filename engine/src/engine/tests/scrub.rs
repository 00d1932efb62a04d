//! Corruption that the scrubber detects before a client reads it.

use super::{context, options, put};
use crate::command::{Command, Expiry, Put, PutMode};
use crate::engine::{Engine, EngineOptions};
use crate::env::sim::environment;
use crate::env::{Disk, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::segment::compact;
use std::path::Path;

#[test]
fn scrub_reports_file_and_offset() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let options = EngineOptions { segments: 1, ..options() };
    let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
    put(&engine, 1, "first", "the first value");
    let second = engine.store().segment_cuts()[0].length;
    put(&engine, 2, "second", "the second value");
    put(&engine, 3, "third", "the third value");
    engine.store().scrub(0).unwrap();
    let path = engine.store().place().segment_path(SegmentId(0), engine.store().segment_cuts()[0].generation);
    let bytes = disk.read(&path, u64::MAX).unwrap();
    let find = |what: &[u8]| bytes.windows(what.len()).position(|window| window == what).unwrap() as u64;
    let (key, value) = (find(b"second"), find(b"the second value"));
    assert!(second < key && key < value);
    for at in [second, second + 1, key, key + 5, value, value + 15] {
        for bit in 0..8 {
            disk.flip_bit(&path, at, bit).unwrap();
            match engine.store().scrub(0) {
                Err(Fault::Corrupt { path: damaged, offset, .. }) => assert_eq!((&damaged, offset), (&path, second)),
                other => panic!("bit {bit} at {at}: {other:?}"),
            }
            disk.flip_bit(&path, at, bit).unwrap();
        }
    }
    engine.store().scrub(0).unwrap();
}

#[test]
fn scrub_detects_lost_write() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let (engine, _) =
        Engine::open(environment, Path::new("/data"), EngineOptions { segments: 1, ..options() }).unwrap();
    put(&engine, 1, "key", "old");
    let cut = engine.store().segment_cuts()[0];
    let path = engine.store().place().segment_path(SegmentId(0), cut.generation);
    let before = disk.read(&path, u64::MAX).unwrap();
    put(&engine, 2, "key", "new");
    engine.store().scrub(0).unwrap();
    disk.open(&path, Open::ReadWrite).unwrap().write_all_at(&before[..cut.length as usize], 0).unwrap();
    let fault = engine.store().scrub(0).unwrap_err();
    assert!(matches!(&fault, Fault::Corrupt { what, .. } if what.starts_with("S3")), "{fault}");
    // Compaction detects it too, if it runs first.
    let compacted = compact(
        &engine.store().segments()[0],
        engine.store().generations().allocate().unwrap(),
        engine.store().layout().mutex(),
        &|| Some(false),
        &|_, _| Ok(()),
    );
    assert!(matches!(compacted, Err(Fault::Corrupt { path: damaged, .. }) if damaged == path));
}

/// A replica that is needed for a quorum keeps running with corruption, possibly for days.
#[test]
fn maintenance_reports_corruption_once_and_continues() {
    let (environment, disk, _) = environment(1, 64 << 20);
    let (engine, _) =
        Engine::open(environment, Path::new("/data"), EngineOptions { segments: 2, ..options() }).unwrap();
    let lease = Put { expiry: Expiry::InMs(5), ..Put::new(PutMode::Upsert, "damaged", "value") };
    engine.store().execute(&Command::from(lease), context(1)).unwrap();
    let index = engine.store().hash(b"damaged".into()).segment(2).index();
    let cut = engine.store().segment_cuts()[index];
    let path = engine.store().place().segment_path(SegmentId(index as u16), cut.generation);
    // Corrupt the record's head, just after the file's first page.
    disk.flip_bit(&path, 4096 + 1, 0).unwrap();
    (2..400).for_each(|number| put(&engine, number, &format!("k{}", number % 8), vec![0; 50_000 + number as usize]));
    let outcomes: Vec<_> = (0..20).map(|_| engine.maintenance().maintain(&|_| ())).collect();
    assert_eq!(outcomes.iter().filter(|it| matches!(it, Err(Fault::Corrupt { .. }))).count(), 1, "{outcomes:?}");
    assert!(matches!(outcomes.last(), Some(Ok(false))));
    let cuts = engine.store().segment_cuts();
    assert!(cuts[index].generation == cut.generation && cuts[1 - index].length < 1 << 20, "{cuts:?}");
    assert_eq!(super::expired_keys(&engine, u64::MAX), []);
    assert!(engine.maintenance().take_corruption().is_some() && engine.maintenance().take_corruption().is_none());
    // The cause may go away, for example when the key of a corrupt value is deleted.
    disk.flip_bit(&path, 4096 + 1, 0).unwrap();
    (400..600).for_each(|number| put(&engine, number, &format!("k{}", number % 8), vec![0; 50_000 + number as usize]));
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert!(engine.store().segment_cuts()[index].length < 1 << 20);
}

#[test]
fn idle_corrupt_segment_retries_every_five_minutes() {
    let (environment, disk, clock) = environment(1, 64 << 20);
    let options = EngineOptions { segments: 1, ..options() };
    let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
    put(&engine, 1, "damaged", "value");
    (2..100).for_each(|number| put(&engine, number, &format!("k{}", number % 8), vec![0; 50_000 + number as usize]));
    let cut = engine.store().segment_cuts()[0];
    let path = engine.store().place().segment_path(SegmentId(0), cut.generation);
    disk.flip_bit(&path, 4096 + 1, 0).unwrap();
    let failures_after = |ms: u64| {
        clock.advance(ms);
        (0..10).filter(|_| matches!(engine.maintenance().maintain(&|_| ()), Err(Fault::Corrupt { .. }))).count()
    };
    assert_eq!([0, 299_999, 1, 299_999].map(&failures_after), [1, 0, 1, 0]);
    disk.flip_bit(&path, 4096 + 1, 0).unwrap();
    assert_eq!((failures_after(0), engine.store().segment_cuts()[0]), (0, cut), "the segment is still skipped");
    assert_eq!(failures_after(1), 0);
    assert!(engine.store().segment_cuts()[0].generation > cut.generation);
}
