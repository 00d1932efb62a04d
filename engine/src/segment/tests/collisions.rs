//! Digest collisions: found by brute force for segment tests, and synthesized for image tests.

use super::harness::{SEED, place, space};
use crate::env::sim::environment;
use crate::key::{Key, KeyBuf, KeyHash, SegmentId};
use crate::position::Revision;
use crate::segment::image::{BadLine, Image, ImageBuilder};
use crate::segment::record::Pointer;
use crate::segment::{Absent, Content, Segment, SegmentCut};
use std::path::Path;
use std::sync::OnceLock;

/// Returns keys whose digests collide in pairs, within a space or across two.
pub(super) fn keys(count: usize) -> Vec<KeyBuf> {
    static FOUND: OnceLock<Vec<KeyBuf>> = OnceLock::new();
    let found = FOUND.get_or_init(|| {
        // A million keys contain about 116 colliding pairs.
        let mut digests: Vec<(u32, u32)> = (0..1_000_000_u32)
            .map(|number| (KeyHash::of(Key::new(space(number as usize), &number.to_le_bytes()), SEED).digest(), number))
            .collect();
        digests.sort_unstable();
        let pairs = digests.windows(2).filter(|pair| pair[0].0 == pair[1].0);
        pairs.flatten().map(|(_, number)| KeyBuf::new(space(*number as usize), number.to_le_bytes().to_vec())).collect()
    });
    assert!(found.len() >= count, "only {} keys collide", found.len());
    found[..count].to_vec()
}

fn has(image: &Image, digest: u32, pointer: Pointer) -> bool {
    image.find::<BadLine>(digest, |other| Ok(other == pointer)).unwrap().is_some()
}

/// Returns the pointer of the record with this number, counting from 1.
fn pointer(number: u64) -> Pointer {
    Pointer::new(number * 8, number as u16)
}

/// Checks that every entry is found by digest, in key order, and by a scan.
fn check(digests: &[u32]) {
    let entries: Vec<(u32, Pointer)> = digests.iter().copied().zip((1..).map(pointer)).collect();
    let image = ImageBuilder::of(&entries).finish();
    assert_eq!(image.len(), entries.len());
    for (number, &(digest, pointer)) in entries.iter().enumerate() {
        assert!(has(&image, digest, pointer) && !has(&image, digest, Pointer::new(pointer.offset(), !pointer.check())));
        assert_eq!(image.sorted(number), Ok(pointer));
    }
    for limit in [1, 5, 1000] {
        let (mut from, mut found) = (0_u64, Vec::new());
        while let Ok(digest) = u32::try_from(from) {
            let (pointers, covered) = image.pointers_between(digest, 1 << 32, limit).unwrap();
            let digest_of = |pointer: &Pointer| u64::from(entries[pointer.offset() as usize / 8 - 1].0);
            found.extend(pointers.into_iter().filter(|pointer| (from..covered).contains(&digest_of(pointer))));
            assert!(covered > from);
            from = covered;
        }
        found.sort_unstable_by_key(|pointer| pointer.offset());
        assert_eq!(found, entries.iter().map(|(_, pointer)| *pointer).collect::<Vec<_>>());
    }
}

#[test]
fn image_finds_keys_with_equal_digests() {
    for digest in [0, 1, 1 << 31, u32::MAX - 1, u32::MAX] {
        for count in [1, 9, 10, 45, 81] {
            check(&vec![digest; count]);
        }
    }
}

#[test]
fn image_finds_keys_clustered_at_end() {
    let crowd = (0..1000_u32).map(|number| u32::MAX - number * 30_000);
    check(&crowd.chain((0..1000).map(|number| number << 20)).collect::<Vec<_>>());
    check(&(0..3000_u32).map(|number| number.wrapping_mul(0x9e37_79b9)).collect::<Vec<_>>());
}

/// Models a segment of which the first twentieth has arrived in a hand-off.
#[test]
fn clustered_low_digests_keep_lookups_short() {
    let digest = |number: u32| KeyHash::of(Key::from(&number.to_le_bytes()), SEED).digest() / 20;
    let entries: Vec<(u32, Pointer)> = (1..=20_000).map(|number| (digest(number), pointer(number.into()))).collect();
    let image = ImageBuilder::of(&entries).finish();
    let looked_at: usize =
        (1..=100).map(|number| image.pointers_between(digest(number), 1 << 32, 1).unwrap().0.len()).sum();
    assert!(looked_at < 100 * 1000, "{looked_at} keys in 100 lookups");
    assert!(entries.iter().all(|&(digest, pointer)| has(&image, digest, pointer)));
}

#[test]
fn space_distinguishes_equal_names_with_equal_hashes() {
    let place = place(&environment(1, 4 << 20).0, Path::new("/"));
    let (segment, hash) = (Segment::waiting(SegmentId(0), SegmentCut::default()), KeyHash::from_raw(7));
    let (keys, tombstone) = ([0, 1, 2].map(|it| Key::new(space(it), b"name")), Content::tombstone(Revision::ZERO));
    let mut guard = segment.lock(&place).unwrap();
    guard.installed_mut().reserve(1000).unwrap();
    for key in keys {
        guard.append(hash, key, &Content { value: Some(&[key.space.get()]), ..tombstone }, Absent::Skip).unwrap();
    }
    guard.append(hash, keys[1], &tombstone, Absent::Skip).unwrap();
    let values = keys.map(|key| guard.installed().stored(hash, key).unwrap().map(|it| it.value[0]));
    assert_eq!(values, [Some(0), None, Some(15)]);
}
