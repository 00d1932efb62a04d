//! Reading versions and changes from a pinned cut for a hand-off.

use super::{context, options, put};
use crate::command::{Command, DatabaseCommand, KeyspaceCommand};
use crate::engine::{Among, Engine, EngineOptions, Found, Opened, PinnedCut};
use crate::env::Environment;
use crate::env::sim::environment;
use crate::key::SegmentId;
use crate::position::{Instance, Revision};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

#[test]
fn cut_walk_respects_value_budget() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let engine = Arc::new(engine);
    for number in 1..=400 {
        put(&engine, number, &format!("k{number}"), vec![1; 1000]);
    }
    let cut = engine.store().pin(Instance::new(400).unwrap(), 0);
    let is_old = |revision: Revision| revision.instance().get() <= 100;
    let mut seen = Vec::new();
    for segment in (0..4).map(SegmentId) {
        let mut next = Some(0);
        while let Some(from) = next {
            let (mut read, before) = (0, seen.len());
            let to = cut.versions(segment, from, Among::All, (50, 2500), &is_old, &mut |hash, revision, found| {
                assert_eq!(found == Found::Unread, is_old(revision));
                read += usize::from(found != Found::Unread);
                seen.push((segment, hash.digest(), revision));
            });
            let to = to.unwrap();
            assert!(
                read <= 3
                    && seen[before..].iter().all(|(_, digest, _)| (from.into()..to).contains(&u64::from(*digest)))
            );
            next = u32::try_from(to).ok();
        }
    }
    assert!(seen.is_sorted_by_key(|(segment, digest, _)| (*segment, *digest)));
    let mut revisions: Vec<u64> = seen.iter().map(|(.., revision)| revision.instance().get()).collect();
    revisions.sort_unstable();
    assert!(revisions.into_iter().eq(1..=400));
}

#[test]
fn cut_tracks_tombstone_gc_horizon() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let (engine, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
    let engine = Arc::new(engine);
    let tombstone_horizon = |number: u64| {
        let cut = engine.store().pin(Instance::new(number).unwrap(), 0);
        (0..4).map(|segment| cut.tombstone_horizon(SegmentId(segment)).unwrap().get()).max().unwrap()
    };
    for number in 1..=2000 {
        put(&engine, number, &format!("key:{number}"), vec![1; 1000]);
    }
    let remove = |number: u64| {
        let command = Command::from(KeyspaceCommand::Delete { keys: vec![format!("key:{}", number - 2000).into()] });
        engine.store().execute(&command, context(number)).unwrap();
    };
    (2001..=3500).for_each(remove);
    assert_eq!(tombstone_horizon(3500), 0, "the tombstones still exist");
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert!((3400..=3500).contains(&tombstone_horizon(3500)), "compaction dropped them: {}", tombstone_horizon(3500));
    (3501..=3600).for_each(remove);
    assert!(tombstone_horizon(3600) <= 3500);
    engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(3601)).unwrap();
    assert_eq!(tombstone_horizon(3601), 3601);
    let cut =
        engine.checkpoints().cut(Instance::new(3700).unwrap(), 0, opened.writer.end(), Vec::new(), Vec::new()).unwrap();
    engine.checkpoint(&cut, true).unwrap();
    drop((engine, opened));
    let engine = Arc::new(Engine::open(Environment::real(), &root, options()).unwrap().0);
    let cut = engine.store().pin(Instance::new(3700).unwrap(), 0);
    assert_eq!(cut.tombstone_horizon(SegmentId(1)).unwrap().get(), 3700, "deletions before a restart are unknown");
}

fn at(number: u64) -> Instance {
    Instance::new(number).unwrap()
}

/// Keys, and the instances that wrote them.
type State = BTreeMap<Vec<u8>, u64>;

/// A single-segment engine and its write history.
struct Donor {
    environment: Environment,
    open: Option<(Arc<Engine>, Opened)>,
    /// For each instance from 1: its key, and whether the key exists afterwards.
    history: Vec<(Vec<u8>, bool)>,
}

impl Donor {
    fn new() -> Donor {
        let mut donor = Donor { environment: environment(1, 64 << 20).0, open: None, history: Vec::new() };
        donor.start();
        donor
    }

    fn start(&mut self) {
        self.open = None;
        let options = EngineOptions { segments: 1, ..options() };
        let (engine, opened) = Engine::open(self.environment.clone(), Path::new("/data"), options).unwrap();
        self.open = Some((Arc::new(engine), opened));
    }

    fn engine(&self) -> &Arc<Engine> {
        &self.open.as_ref().unwrap().0
    }

    fn executed(&self) -> u64 {
        self.history.len() as u64
    }

    /// Writes values of length `len`, or deletes the keys if it is `None`.
    fn write(&mut self, numbers: impl IntoIterator<Item = usize>, len: Option<usize>) {
        for key in numbers.into_iter().map(|number| format!("k{number}")) {
            self.history.push((key.clone().into_bytes(), len.is_some()));
            match len {
                Some(len) => put(self.engine(), self.executed(), &key, vec![1; len]),
                None => {
                    let command = Command::from(KeyspaceCommand::Delete { keys: vec![key.into()] });
                    self.engine().store().execute(&command, context(self.executed())).unwrap();
                }
            }
        }
    }

    fn checkpoint(&self) {
        let (engine, opened) = self.open.as_ref().unwrap();
        let cut =
            engine.checkpoints().cut(at(self.executed()), 0, opened.writer.end(), Vec::new(), Vec::new()).unwrap();
        engine.checkpoint(&cut, true).unwrap();
    }

    fn pin(&self) -> PinnedCut {
        self.engine().store().pin(at(self.executed()), 0)
    }

    fn state_at(&self, instance: u64) -> State {
        let mut state = State::new();
        for ((key, is_there), number) in self.history.iter().zip(1..=instance) {
            if *is_there {
                state.insert(key.clone(), number)
            } else {
                state.remove(key)
            };
        }
        state
    }

    /// Checks that applying the cut's changes to the state at `base` yields the cut's state. Returns the number of
    /// records examined in each step.
    fn check_changes(&self, cut: &PinnedCut, base: u64, limit: usize) -> Vec<usize> {
        let (mut state, mut seen, mut steps) = (self.state_at(base), BTreeSet::new(), Vec::new());
        let (among, is_old) = (Among::ChangedSince(at(base)), |revision: Revision| revision.instance() <= at(base));
        let mut next = Some(0);
        while let Some(from) = next {
            let mut digests = Vec::new();
            let to = cut.versions(SegmentId(0), from, among, (limit, 50_000), &is_old, &mut |hash, revision, found| {
                assert!(seen.insert(hash), "each key is visited once");
                digests.push(u64::from(hash.digest()));
                match found {
                    Found::Version(version) => state.insert(version.key.name.to_vec(), revision.instance().get()),
                    Found::Removed(key) => state.remove(key.name),
                    Found::Unread => None,
                };
            });
            let to = to.unwrap();
            assert!(to > from.into() && digests.iter().all(|digest| (from.into()..to).contains(digest)));
            steps.push(digests.len());
            next = u32::try_from(to).ok();
        }
        assert_eq!(state, self.state_at(cut.instance().get()), "since {base}");
        steps
    }
}

#[test]
fn changes_are_found_without_full_scan() {
    let mut donor = Donor::new();
    donor.write(0..10_000, Some(1000));
    donor.checkpoint();
    assert_eq!(donor.check_changes(&donor.pin(), 10_000, 50), [0], "nothing has changed");
    for is_started_again in [false, true] {
        if is_started_again {
            donor.checkpoint();
            donor.start();
        }
        let base = donor.executed();
        donor.write((0..12_000).step_by(100), Some(1000));
        donor.write((base as usize % 97..10_000).step_by(1000), None);
        donor.engine().checkpoints().images().refresh_images(0).unwrap();
        let looked_at: usize = donor.check_changes(&donor.pin(), base, 50).iter().sum();
        assert!((120..200).contains(&looked_at), "{looked_at} records");
    }
}

#[test]
fn step_limit_applies_to_delta_keys() {
    let mut donor = Donor::new();
    donor.write(0..1000, Some(10));
    let steps = donor.check_changes(&donor.pin(), 0, 50);
    assert!(steps.iter().all(|keys| *keys <= 50), "{steps:?}");
}

#[test]
fn write_during_compaction_is_not_deletion() {
    let mut donor = Donor::new();
    (0..3).for_each(|round| donor.write(0..300, Some(1000 + 8 * round)));
    let (engine, written) = (Arc::clone(donor.engine()), std::cell::Cell::new(900));
    let write = |_| {
        written.set(written.get() + 1);
        put(&engine, written.get(), "k0", vec![1; 1016]);
    };
    assert!(
        engine.maintenance().maintain(&write).unwrap()
            && engine.store().segment_cuts()[0].generation.0 > 0
            && written.get() > 900
    );
    assert_eq!(engine.store().pin(at(written.get()), 0).tombstone_horizon(SegmentId(0)).unwrap(), Instance::ZERO);
}

#[derive(Debug, Clone)]
enum Step {
    /// First key number, key count, and value length (`None` deletes the keys).
    Write(usize, usize, Option<usize>),
    Maintain,
    Image,
    Checkpoint,
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let len = prop_oneof![Just(None), Just(Some(2000)), Just(Some(2000)), Just(Some(2008))];
    prop_oneof![
        8 => (0..200_usize, 1..100_usize, len).prop_map(|(first, count, len)| Step::Write(first, count, len)),
        2 => Just(Step::Maintain),
        1 => Just(Step::Image),
        1 => Just(Step::Checkpoint),
    ]
}

fn take(donor: &mut Donor, step: &Step) {
    match *step {
        Step::Write(first, count, len) => donor.write(first..first + count, len),
        Step::Maintain => while donor.engine().maintenance().maintain(&|_| ()).unwrap() {},
        Step::Image => donor.engine().checkpoints().images().refresh_images(0).unwrap(),
        Step::Checkpoint => donor.checkpoint(),
        Step::Restart => {
            donor.checkpoint();
            donor.start();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "slow: takes several seconds"]
    fn changes_since_gc_horizon_reproduce_cut(
        before in proptest::collection::vec(prop_oneof![20 => step(), 1 => Just(Step::Restart)], 1..30),
        behind in proptest::collection::vec(step(), 0..8),
        limit in 1..60_usize,
    ) {
        let mut donor = Donor::new();
        before.iter().for_each(|step| take(&mut donor, step));
        let cut = donor.pin();
        behind.iter().for_each(|step| take(&mut donor, step));
        let (first, last) = (cut.tombstone_horizon(SegmentId(0)).unwrap().get(), cut.instance().get());
        prop_assert!(first <= last);
        for eighths in 0..=8 {
            donor.check_changes(&cut, first + (last - first) * eighths / 8, limit);
        }
    }
}
