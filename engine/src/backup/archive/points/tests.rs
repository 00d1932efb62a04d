//! Restore points on a simulated disk: their times, their limits, power cuts and corruption.

use super::{Points, Preparation};
use crate::command::restore_point::{Cause, Change, Deletion, PointNote};
use crate::command::{Command, Context, DatabaseCommand};
use crate::engine::tests::{options, put};
use crate::engine::{Engine, Opened};
use crate::env::sim::{SimClock, SimDisk, environment};
use crate::env::{Clock, Disk, Environment};
use crate::error::Fault;
use crate::key::{Key, Space};
use crate::position::{Instance, Revision};
use std::cell::Cell;
use std::path::Path;

const HOUR_MS: u64 = 3_600_000;

struct Replica {
    environment: Environment,
    disk: SimDisk,
    clock: SimClock,
    engine: Engine,
    opened: Opened,
    last: Cell<Instance>,
}

fn flush_all() -> Change {
    Change { deletes: vec![Deletion { database: Space::DEFAULT, query: None }], ..Change::new(Cause::FlushAll, "ann") }
}

impl Replica {
    fn new() -> Replica {
        let (environment, disk, clock) = environment(1, 16 << 20);
        let replica = Replica::open(environment, disk, clock);
        replica.maintain();
        replica
    }

    fn open(environment: Environment, disk: SimDisk, clock: SimClock) -> Replica {
        let (engine, opened) = Engine::open(environment.clone(), Path::new("/data"), options()).unwrap();
        engine.archive().points().turn_on();
        Replica { environment, disk, clock, last: opened.manifest.instance.into(), engine, opened }
    }

    fn power_cut(self) -> Replica {
        let Replica { environment, disk, clock, engine, opened, .. } = self;
        drop((engine, opened));
        disk.power_cut();
        let replica = Replica::open(environment, disk, clock);
        replica.maintain();
        replica
    }

    fn points(&self) -> &Points {
        self.engine.archive().points()
    }

    fn next(&self) -> Instance {
        self.last.set(self.last.get().next());
        self.last.get()
    }

    fn run(&self, command: impl Into<Command>) {
        let context = Context { revision: self.next().revision(0), now_ms: self.clock.now_ms(), max_value_len: 1000 };
        self.engine.store().execute(&command.into(), context).unwrap();
    }

    /// Writes values of `len` bytes that do not compress.
    fn fill(&self, keys: usize, len: usize) {
        for key in 0..keys {
            let value = Vec::from_iter((0..len / 8).flat_map(|_| (self.environment.random)().to_le_bytes()));
            put(&self.engine, self.next().get(), &format!("key{key}"), value);
        }
    }

    fn checkpoint(&self, is_point: bool) -> Instance {
        let (instance, end) = (self.next(), self.opened.writer.end());
        let mut cut =
            self.engine.checkpoints().cut(instance, self.clock.now_ms(), end, Vec::new(), Vec::new()).unwrap();
        cut.is_point = is_point;
        self.engine.checkpoint(&cut, false).unwrap();
        self.maintain();
        instance
    }

    fn maintain(&self) {
        while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
    }

    /// Deletes all keys after a point of their own, and returns that.
    fn flush(&self) -> Instance {
        let point = self.checkpoint(true);
        self.run(PointNote::Change(point, flush_all()));
        self.run(DatabaseCommand::FlushAll);
        self.maintain();
        point
    }

    /// Replaces all files, and lets an hour pass.
    fn hour(&self, keys: usize) {
        self.run(DatabaseCommand::FlushAll);
        self.fill(keys, 10_000);
        self.checkpoint(false);
        self.clock.advance(HOUR_MS);
        self.maintain();
    }

    fn listed(&self) -> Vec<Instance> {
        self.points().list().iter().map(|point| point.instance).collect()
    }

    fn has(&self, point: Instance, key: &str) -> Result<bool, Fault> {
        self.points().get(point).unwrap().read(|cut| cut.read_key(Key::from(key.as_bytes()), |it| it.is_some()))
    }
}

#[test]
fn point_outlasts_checkpoints_and_power_cuts_for_a_day() {
    let replica = Replica::new();
    replica.fill(20, 100);
    let point = replica.flush();
    for _ in 0..3 {
        replica.checkpoint(false);
    }
    let replica = replica.power_cut();
    let [listed] = &replica.points().list()[..] else { panic!("{:?}", replica.listed()) };
    assert_eq!((listed.keys, Vec::from_iter(listed.changes.values())), (20, vec![&flush_all()]));
    assert_eq!(["key19", "key20"].map(|key| replica.has(point, key).unwrap()), [true, false]);
    replica.clock.advance(24 * HOUR_MS - 1);
    replica.maintain();
    let reader = replica.points().get(point).unwrap();
    replica.clock.advance(1);
    replica.maintain();
    assert!(!replica.listed().contains(&point));
    assert!(reader.read(|_| Ok(())).unwrap_err().to_string().contains("was removed"));
}

#[test]
fn each_hour_with_changes_has_a_point() {
    let replica = Replica::new();
    for hour in 1..=30 {
        replica.hour(1);
        assert!((hour.min(23)..=hour.min(25)).contains(&replica.listed().len()), "{hour}: {:?}", replica.listed());
    }
    let newest = replica.listed().pop();
    for _ in 0..3 {
        replica.checkpoint(false);
        replica.clock.advance(HOUR_MS);
        replica.maintain();
    }
    assert_eq!(replica.listed().pop(), newest);
}

#[test]
fn hourly_points_take_a_tenth_of_the_disk_and_go_first() {
    let replica = Replica::new();
    replica.disk.set_size(40 << 20);
    replica.fill(100, 10_000);
    let flushed = replica.flush();
    (0..10).for_each(|_| replica.hour(100));
    // The newest one shares its files with the live state.
    assert!((3..=6).contains(&replica.listed().len()) && replica.listed()[0] == flushed, "{:?}", replica.listed());
    let mut size = 40 << 20;
    // Removing the newest two frees nothing, because the checkpoints have their files.
    assert!(replica.listed().len() > 3);
    while replica.listed().len() > 3 {
        size -= 256 << 10;
        replica.disk.set_size(size);
        replica.maintain();
        assert!(replica.listed()[0] == flushed && !replica.engine.disk_space().is_disk_full());
    }
    while !replica.engine.disk_space().is_disk_full() {
        size -= 256 << 10;
        replica.disk.set_size(size);
        replica.maintain();
    }
    assert_eq!((replica.listed(), replica.points().prepare(&flush_all(), Revision::ZERO)), (vec![], Preparation::Done));
}

#[test]
fn many_small_flushes_do_not_displace_a_large_one() {
    let replica = Replica::new();
    replica.fill(1, 100);
    replica.flush();
    replica.fill(50, 100);
    let large = replica.flush();
    for _ in 0..50 {
        replica.fill(3, 100);
        replica.clock.advance(11_000);
        replica.flush();
    }
    assert!(replica.listed().len() <= 33 && replica.has(large, "key49").unwrap(), "{:?}", replica.listed());
}

#[test]
fn change_shares_only_a_recent_point_that_has_its_data() {
    let replica = Replica::new();
    replica.fill(10, 1000);
    let point = replica.flush();
    let (update, prepare) =
        (Change::new(Cause::Update, "bob"), |change, after| replica.points().prepare(change, after));
    assert_eq!(prepare(&update, point.revision(0)), Preparation::Note(point, update.clone()));
    assert_eq!(prepare(&update, point.next().revision(0)), Preparation::Take);
    let flush = flush_all();
    replica.fill(10, 1000);
    assert_eq!(prepare(&flush, Revision::ZERO), Preparation::Done);
    replica.fill(30, 1000);
    assert_eq!(prepare(&flush, Revision::ZERO), Preparation::Take);
    replica.run(DatabaseCommand::FlushAll);
    replica.clock.advance(10_000);
    assert_eq!(prepare(&flush, Revision::ZERO), Preparation::Take);
}

#[test]
fn erasure_removes_the_files_of_earlier_points_only() {
    let replica = Replica::new();
    replica.fill(10, 100);
    replica.flush();
    replica.run(PointNote::Erase);
    assert_eq!(replica.listed(), []);
    replica.fill(1, 100);
    let later = replica.flush();
    let replica = replica.power_cut();
    assert_eq!(replica.listed(), [later]);
    assert_eq!(replica.disk.list(Path::new("/data/archive/points")).unwrap().len(), 1);
}

#[test]
fn corrupt_point_is_reported_and_gives_no_wrong_answer() {
    for (extension, offset) in [("seg", 4096 + 90), ("seg", 20), ("change", 20), ("", 40)] {
        let replica = Replica::new();
        replica.fill(40, 1000);
        let point = replica.flush();
        replica.checkpoint(false);
        let is_it = |path: &&std::path::PathBuf| {
            path.starts_with("/data/archive/points")
                && (path.extension().is_some_and(|it| it == extension)
                    || extension.is_empty() && path.ends_with("MANIFEST"))
        };
        replica.disk.flip_bit(replica.disk.paths().iter().find(is_it).unwrap(), offset, 1).unwrap();
        let replica = replica.power_cut();
        if extension == "seg" {
            let answers = Vec::from_iter((0..40).map(|key| replica.has(point, &format!("key{key}"))));
            assert!(answers.iter().all(|it| matches!(it, Ok(true) | Err(Fault::Refused(_)))), "{answers:?}");
            assert!(answers.iter().any(Result::is_err));
            replica.maintain();
        }
        assert_eq!((replica.listed(), replica.points().take_corrupt().len()), (vec![], 1), "{extension} {offset}");
    }
}

#[test]
fn scrubber_finds_a_corrupt_point_that_nobody_reads() {
    let replica = Replica::new();
    replica.fill(40, 1000);
    replica.flush();
    let paths = replica.disk.paths();
    let path = paths.iter().find(|it| it.starts_with("/data/archive") && it.extension().is_some_and(|it| it == "seg"));
    replica.disk.flip_bit(path.unwrap(), 4096 + 90, 1).unwrap();
    replica.engine.store().segments().iter().for_each(|segment| replica.engine.archive().scrub(segment.id()));
    replica.maintain();
    assert_eq!((replica.listed(), replica.points().take_corrupt().len()), (vec![], 1));
}
