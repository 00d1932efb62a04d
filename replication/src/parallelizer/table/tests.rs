//! Large-scale tests of the last-accessor table: memory use, hot keys and tag wraparound.

use super::accessors::MIN_SWEEP_INTERVAL;
use super::{Finder, TableParallelizer, tag};
use crate::parallelizer::{self, BatchNumber, Footprints, Parallelizer, Touch, Unit};
use skink_engine::command::Access;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::Ordering;

/// A command, identified by its batch and its position in the batch.
type Place = (u64, usize);

/// Returns a well-distributed digest for a number.
fn digest(number: u64) -> u32 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    ((number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 32) as u32
}

fn batch(touches: impl IntoIterator<Item = (u32, Access)>) -> Footprints {
    let mut footprints = Footprints::default();
    touches.into_iter().for_each(|(digest, access)| footprints.push_keys([Touch { digest, access }]));
    footprints
}

struct Feed {
    parallelizer: TableParallelizer,
    batches: u64,
}

impl Feed {
    fn starting_at(number: u64) -> Feed {
        Feed { parallelizer: TableParallelizer::starting_at(number), batches: 0 }
    }

    fn admit(&mut self, footprints: &Footprints) {
        self.batches += 1;
        self.parallelizer.admit(BatchNumber::new(self.batches), footprints);
    }

    fn finder(&mut self) -> &mut Finder {
        &mut self.parallelizer.finder.as_mut().unwrap().0
    }

    fn run_dry(&mut self) -> usize {
        let mut units = 0;
        while let Some(unit) = self.parallelizer.next_ready(0, 64) {
            self.parallelizer.complete(unit);
            units += 1;
        }
        assert_eq!(self.parallelizer.outstanding(), 0);
        units
    }
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn million_commands_fit_32_mib_and_free_memory() {
    for with_reads in [false, true] {
        let mut feed = Feed::starting_at(0);
        // With reads, each key has two commands, which either both read or both write.
        let touch = |number: u64| match with_reads {
            true if number % 4 < 2 => (digest(number / 2), Access::Read),
            true => (digest(number / 2), Access::Write),
            false => (digest(number), Access::Write),
        };
        for number in 0..20_000 {
            feed.admit(&batch((number * 50..(number + 1) * 50).map(touch)));
        }
        let most = feed.parallelizer.memory_bytes();
        assert_eq!(feed.parallelizer.outstanding(), 1_000_000);
        // Slightly under 500,000 because of digest collisions.
        assert!(feed.finder().accessors.reader_count() > 499_000 || !with_reads);
        assert!(most <= 32 << 20, "{most} bytes");
        feed.run_dry();
        // Enough commands for two more sweeps.
        for number in 0..600 {
            feed.admit(&batch(
                (number * 1_000..(number + 1) * 1_000).map(|key| (digest(key ^ 1 << 40), Access::Write)),
            ));
            feed.run_dry();
        }
        assert_eq!(feed.finder().accessors.reader_count(), 0);
        let kept = feed.parallelizer.memory_bytes();
        assert!(kept <= 1 << 20, "{kept} bytes are kept");
    }
}

#[test]
fn completed_readers_of_hot_key_are_dropped() {
    let mut feed = Feed::starting_at(0);
    let mut running = VecDeque::new();
    for _ in 0..100_000 {
        feed.admit(&batch([(7, Access::Read)]));
        running.extend(feed.parallelizer.next_ready(0, 1));
        if running.len() == 100 {
            feed.parallelizer.complete(running.pop_front().unwrap());
        }
        let readers = feed.finder().accessors.reader_count();
        assert!(readers <= 100 + MIN_SWEEP_INTERVAL, "{readers} readers are kept for 100 running");
    }
    feed.admit(&batch([(7, Access::Write)]));
    assert!(feed.parallelizer.next_ready(0, 1).is_none());
    assert_eq!(feed.finder().accessors.reader_count(), 0);
    running.drain(..).for_each(|unit| feed.parallelizer.complete(unit));
    let write = feed.parallelizer.next_ready(0, 1).unwrap();
    assert_eq!(write.batch().get(), feed.batches);
    feed.parallelizer.complete(write);
    assert_eq!(feed.parallelizer.outstanding(), 0);
}

#[test]
fn old_tags_are_swept_before_they_alias() {
    let mut feed = Feed::starting_at(0);
    let touch = |access| batch([(5, access), (6, Access::Read), (6, Access::Read)]);
    feed.admit(&touch(Access::Write));
    feed.run_dry();
    // Jump ahead to just before the tags wrap around.
    let later = (1_u64 << 31) - 2;
    let age = |feed: &mut Feed, is_swept: bool| {
        if is_swept {
            // Commands without keys use up tags too, so they must cause a sweep.
            let mut keyless = Footprints::default();
            (0..MIN_SWEEP_INTERVAL).for_each(|_| keyless.push_keys([]));
            feed.admit(&keyless);
            feed.run_dry();
        }
        feed.parallelizer.window = super::Window::starting_at(later);
        feed.parallelizer.watermark.store(later, Ordering::Release);
        feed.parallelizer.cursor = later;
        feed.finder().next = later;
        // One of these commands gets the old writer's tag.
        feed.admit(&batch([1, 2, 3, 4, 5].map(|digest| (digest, Access::Write))));
        let units: Vec<_> = std::iter::from_fn(|| feed.parallelizer.next_ready(0, 1)).collect();
        assert!((0..5).any(|number| tag(later + number) == 0));
        let count = units.len();
        units.into_iter().for_each(|unit| feed.parallelizer.complete(unit));
        count
    };
    assert_eq!(age(&mut feed, true), 5, "no command waits for the old writer");
    assert_eq!(feed.parallelizer.outstanding(), 0);
    let mut feed = Feed::starting_at(0);
    feed.admit(&touch(Access::Write));
    feed.run_dry();
    assert!(age(&mut feed, false) < 5, "without the sweep, one does");
}

/// Uses many keys and a window of thousands of commands, so that the maps are swept repeatedly. Each command is checked
/// against the last accessors of its key.
#[test]
fn dependencies_survive_growth_and_sweeps() {
    for start in [0, (1 << 31) - 30_000] {
        let mut feed = Feed::starting_at(start);
        let mut random = 1_u64;
        let mut next = move |below: u64| {
            random += 1;
            u64::from(digest(random)) % below
        };
        // Per key: the commands that must complete before its next writer, and before its next reader.
        let mut accessors: HashMap<u64, (Vec<Place>, Option<Place>)> = HashMap::new();
        let mut waits: HashMap<Place, Vec<Place>> = HashMap::new();
        let mut complete = HashSet::new();
        let mut running = Vec::new();
        for round in 0..3_000 {
            let keys = if round % 1_000 < 500 { 100 } else { 50_000 };
            let number = feed.batches + 1;
            let mut footprints = Footprints::default();
            for place in 0..20 {
                let key = next(keys);
                let access = if next(3) == 0 { Access::Read } else { Access::Write };
                footprints.push_keys([Touch { digest: digest(key), access }]);
                let (all, writer) = accessors.entry(key).or_default();
                if access == Access::Write {
                    waits.insert((number, place), std::mem::take(all));
                    *writer = Some((number, place));
                } else {
                    waits.insert((number, place), writer.iter().copied().collect());
                }
                all.push((number, place));
            }
            feed.admit(&footprints);
            let most_running = if round % 700 < 300 { 5 } else { 1_500 };
            while let Some(unit) = feed.parallelizer.next_ready(0, 3) {
                let mut here = Vec::new();
                for place in unit.commands() {
                    let waits = waits.remove(&(unit.batch().get(), place)).unwrap();
                    let may_begin = |earlier| complete.contains(earlier) || here.contains(earlier);
                    assert!(waits.iter().all(may_begin), "E1");
                    here.push((unit.batch().get(), place));
                }
                running.push(unit);
                while running.len() > most_running {
                    let unit = running.swap_remove(next(running.len() as u64) as usize);
                    complete.extend(unit.commands().map(|place| (unit.batch().get(), place)));
                    feed.parallelizer.complete(unit);
                }
            }
        }
        while let Some(unit) = running.pop().or_else(|| feed.parallelizer.next_ready(0, 3)) {
            feed.parallelizer.complete(unit);
        }
        assert_eq!(feed.parallelizer.outstanding(), 0);
    }
}

#[test]
fn hot_key_chain_and_independent_commands_are_grouped() {
    let mut feed = Feed::starting_at(0);
    let writes = |digests: &[u32]| batch(digests.iter().map(|digest| (*digest, Access::Write)));
    feed.admit(&writes(&[7, 1, 7, 2, 7, 3]));
    feed.admit(&writes(&[7, 4]));
    let mut next = || feed.parallelizer.next_ready(0, 16).map(|unit| (unit.commands().collect::<Vec<_>>(), unit));
    let (chain, first) = next().unwrap();
    assert_eq!(chain, [0, 2, 4], "a chain stays within its batch");
    assert_eq!(next().unwrap().0, [1, 3, 5]);
    assert_eq!(next().unwrap().0, [1], "the write to the hot key waits");
    assert!(next().is_none());
    feed.parallelizer.complete(first);
    assert_eq!(feed.parallelizer.next_ready(0, 16).unwrap().commands().collect::<Vec<_>>(), [0]);
}

#[test]
fn commands_with_dependents_are_taken_alone() {
    let mut feed = Feed::starting_at(0);
    let writes = |digests: &[u32]| batch(digests.iter().map(|digest| (*digest, Access::Write)));
    feed.admit(&writes(&[1, 2, 7, 3]));
    feed.admit(&writes(&[7, 4, 5]));
    feed.admit(&writes(&[7]));
    let mut take = || {
        let units: Vec<Unit> = parallelizer::take(&mut feed.parallelizer, 0, 16).collect();
        let places = units.iter().flat_map(|unit| unit.commands().map(|place| (unit.batch().get(), place)));
        (places.collect::<Vec<_>>(), units)
    };
    assert_eq!(take().0, [(1, 0), (1, 1), (1, 3)], "the hot key is left to the next worker");
    let (hot, units) = take();
    assert_eq!(hot, [(1, 2)], "which takes nothing else");
    assert_eq!(take().0, [(2, 1), (2, 2)]);
    assert!(take().0.is_empty());
    units.into_iter().for_each(|unit| feed.parallelizer.complete(unit));
    assert_eq!(parallelizer::take(&mut feed.parallelizer, 0, 16).count(), 1);
}
