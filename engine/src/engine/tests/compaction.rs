//! When segments are compacted.

use super::{options, put};
use crate::engine::{Engine, EngineOptions};
use crate::env::sim::environment;
use std::ops::Range;
use std::path::Path;

/// An engine whose keys are written in turn, again and again.
struct Rewritten {
    engine: Engine,
    keys: u64,
}

impl Rewritten {
    fn new(segments: u16, keys: u64) -> Rewritten {
        let options = EngineOptions { segments, ..options() };
        let engine = Engine::open(environment(1, 4 << 20).0, Path::new("/data"), options).unwrap().0;
        let rewritten = Rewritten { engine, keys };
        rewritten.write(0..keys);
        while rewritten.engine.maintain(&|_| ()).unwrap() {}
        rewritten
    }

    /// Each round has another length, so that nothing is overwritten in its place.
    fn write(&self, numbers: Range<u64>) {
        for number in numbers {
            let (round, key) = (number / self.keys, number % self.keys);
            put(&self.engine, number + 1, &format!("k{key:05}"), vec![1; 1000 + 8 * round as usize]);
        }
    }

    /// How many segments are compacted by all the maintenance that there is to do.
    fn compacted(&self, maintain: impl Fn(&Engine) -> bool) -> usize {
        let before = self.engine.segment_cuts();
        while maintain(&self.engine) {}
        let after = self.engine.segment_cuts();
        before.iter().zip(after).filter(|(before, after)| before.generation != after.generation).count()
    }
}

#[test]
fn segments_that_are_rewritten_evenly_are_compacted_one_after_the_other() {
    let (segments, keys, step) = (16, 6400, 100);
    let rewritten = Rewritten::new(segments, keys);
    let (mut all, mut at_once) = (0, 0);
    for start in (keys..5 * keys).step_by(step) {
        rewritten.write(start..start + step as u64);
        let compacted = rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap());
        (all, at_once) = (all + compacted, at_once.max(compacted));
        let files: u64 = rewritten.engine.segment_cuts().iter().map(|cut| cut.length).sum();
        assert!(files < rewritten.engine.live_bytes() / 10 * 16, "{files} bytes");
    }
    assert!(at_once <= 4, "{at_once} at once, where all are half dead at the end of each round");
    assert!(all <= 5 * usize::from(segments), "{all} in all: no more is copied than was written, about");
}

#[test]
fn while_the_disk_is_busy_only_what_is_half_dead_is_compacted() {
    let sparingly = |engine: &Engine| engine.maintain_sparingly().unwrap();
    let rewritten = Rewritten::new(4, 2000);
    rewritten.write(2000..3600);
    assert_eq!(rewritten.compacted(sparingly), 0);
    assert_eq!(rewritten.compacted(|engine| engine.maintain(&|_| ()).unwrap()), 1, "it was the turn of one");
    rewritten.write(3600..4200);
    assert_eq!(rewritten.compacted(sparingly), 3);
}
