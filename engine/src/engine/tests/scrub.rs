//! Damage that the scrubber finds before anybody reads it.

use super::{options, put};
use crate::engine::{Engine, EngineOptions};
use crate::env::sim::environment;
use crate::env::{Disk, Open};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::segment::compact;
use std::path::Path;

#[test]
fn scrubbing_names_file_and_offset_of_what_is_damaged() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let options = EngineOptions { segments: 1, ..options() };
    let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
    put(&engine, 1, "first", "the first value");
    let second = engine.segment_cuts()[0].length;
    put(&engine, 2, "second", "the second value");
    put(&engine, 3, "third", "the third value");
    engine.scrub(0).unwrap();
    let path = engine.place.segment_path(SegmentId(0), engine.segment_cuts()[0].generation);
    let bytes = disk.read(&path, u64::MAX).unwrap();
    let find = |what: &[u8]| bytes.windows(what.len()).position(|window| window == what).unwrap() as u64;
    let (key, value) = (find(b"second"), find(b"the second value"));
    assert!(second < key && key < value);
    for at in [second, second + 1, key, key + 5, value, value + 15] {
        for bit in 0..8 {
            disk.flip_bit(&path, at, bit).unwrap();
            match engine.scrub(0) {
                Err(Fault::Corrupt { path: damaged, offset, .. }) => assert_eq!((&damaged, offset), (&path, second)),
                other => panic!("bit {bit} at {at}: {other:?}"),
            }
            disk.flip_bit(&path, at, bit).unwrap();
        }
    }
    engine.scrub(0).unwrap();
}

#[test]
fn scrubbing_finds_a_record_that_is_whole_and_from_before_a_lost_write() {
    let (environment, disk, _) = environment(1, 4 << 20);
    let (engine, _) =
        Engine::open(environment, Path::new("/data"), EngineOptions { segments: 1, ..options() }).unwrap();
    put(&engine, 1, "key", "old");
    let cut = engine.segment_cuts()[0];
    let path = engine.place.segment_path(SegmentId(0), cut.generation);
    let before = disk.read(&path, u64::MAX).unwrap();
    put(&engine, 2, "key", "new");
    engine.scrub(0).unwrap();
    disk.open(&path, Open::ReadWrite).unwrap().write_all_at(&before[..cut.length as usize], 0).unwrap();
    let fault = engine.scrub(0).unwrap_err();
    assert!(matches!(&fault, Fault::Corrupt { what, .. } if what.starts_with("S3")), "{fault}");
    // So does compaction, if it comes first.
    let compacted = compact(&engine.segments[0], engine.new_generation(), &engine.layout, &|| Some(false), &|_| ());
    assert!(matches!(compacted, Err(Fault::Corrupt { path: damaged, .. }) if damaged == path));
}
