//! Files that nobody needs any more: those that are written over, and those that the process before left.

use super::{get, options, put};
use crate::engine::{Engine, EngineOptions};
use crate::env::Disk;
use crate::env::sim::{Faults, SimClock, SimDisk, environment};
use crate::position::{Instance, LogPosition};
use crate::verify::verify;
use std::path::Path;
use std::sync::Arc;

const SEGMENTS: u16 = 30;
const KEYS: u64 = 1500;
const LEN: usize = 4000;

/// An engine all of whose keys are written again in each round.
struct Rounds {
    engine: Arc<Engine>,
    disk: SimDisk,
    clock: SimClock,
    log_position: LogPosition,
    done: u64,
}

fn root() -> &'static Path {
    Path::new("/data")
}

fn engine_options() -> EngineOptions {
    EngineOptions { segments: SEGMENTS, max_value_len: 2 * LEN as u32, ..options() }
}

/// Each round has another length, so that nothing is overwritten in its place.
fn value(round: u64) -> Vec<u8> {
    vec![round as u8; LEN + 8 * round as usize]
}

impl Rounds {
    fn new() -> Rounds {
        let (environment, disk, clock) = environment(1, 4 << 20);
        let (engine, opened) = Engine::open(environment, root(), engine_options()).unwrap();
        let mut rounds = Rounds { engine: Arc::new(engine), disk, clock, log_position: opened.writer.end(), done: 0 };
        rounds.write();
        rounds.checkpoint();
        rounds
    }

    fn write(&mut self) {
        self.done += 1;
        (0..KEYS).for_each(|key| put(&self.engine, self.done, &format!("k{key}"), value(self.done)));
    }

    /// Two more rounds, after which every segment has another file.
    fn compact(&mut self) {
        let before = self.engine.segment_cuts();
        (0..2).for_each(|_| self.write());
        self.maintain();
        assert!(before.iter().zip(self.engine.segment_cuts()).all(|(old, new)| old.generation != new.generation));
    }

    fn maintain(&self) {
        while self.engine.maintain(&|_| ()).unwrap() {}
    }

    fn checkpoint(&self) {
        let cut = self.engine.cut(Instance::new(self.done).unwrap(), 0, self.log_position, Vec::new(), Vec::new());
        self.engine.checkpoint(&cut, false).unwrap();
    }

    /// Checkpoints after which none names a file that was replaced.
    fn release(&mut self) {
        for _ in 0..2 {
            self.checkpoint();
            self.write();
        }
    }

    fn names(&self) -> Vec<String> {
        self.disk.list(&root().join("segments")).unwrap()
    }

    /// How many there are, and their bytes.
    fn spares(&self) -> (usize, u64) {
        let names = self.names().into_iter().filter(|name| name.starts_with("spare-"));
        let lengths = names.map(|name| self.disk.metadata(&root().join("segments").join(name)).unwrap().len);
        lengths.fold((0, 0), |(count, bytes), len| (count + 1, bytes + len))
    }

    fn reopen(self) -> Rounds {
        let Rounds { engine, disk, clock, log_position, done } = self;
        let environment = engine.environment().clone();
        drop(engine);
        let engine = Arc::new(Engine::open(environment, root(), engine_options()).unwrap().0);
        Rounds { engine, disk, clock, log_position, done }
    }

    fn has_round(&self, round: u64) {
        assert!((0..KEYS).all(|key| get(&self.engine, &format!("k{key}")) == Some(value(round))));
        assert!(verify(self.engine.environment(), root()).unwrap().is_clean());
    }
}

#[test]
fn what_checkpoints_let_go_of_is_written_over_and_a_power_cut_shows_nothing_of_it() {
    let mut rounds = Rounds::new();
    rounds.compact();
    rounds.release();
    let (count, bytes) = rounds.spares();
    assert!(count >= usize::from(SEGMENTS) / 3 && bytes <= rounds.engine.live_bytes() / 2, "{count}, {bytes} bytes");
    rounds.maintain();
    assert_eq!(rounds.spares().0, 0, "compaction has taken them");
    rounds.checkpoint();
    let durable = rounds.done;
    rounds.compact();
    rounds.disk.power_cut();
    rounds.reopen().has_round(durable);
}

#[test]
fn spare_files_go_when_the_load_is_over() {
    let mut rounds = Rounds::new();
    rounds.compact();
    // Neither of them leaves anything to compact.
    for _ in 0..2 {
        rounds.done += 1;
        rounds.checkpoint();
    }
    rounds.maintain();
    assert!(rounds.spares().0 > 8);
    rounds.clock.advance(1000);
    rounds.maintain();
    assert_eq!(rounds.spares().0, 8);
}

#[test]
fn a_file_that_a_backup_links_or_a_pinned_cut_reads_is_not_written_over() {
    for is_pinned in [false, true] {
        let mut rounds = Rounds::new();
        let pinned = is_pinned.then(|| rounds.engine.pin(Instance::new(1).unwrap(), 0));
        let (checkpoints, backup) = (root().join("checkpoints"), Path::new("/backup"));
        let folder = checkpoints.join(rounds.disk.list(&checkpoints).unwrap().pop().unwrap());
        rounds.disk.create_folder(backup).unwrap();
        for name in rounds.disk.list(&folder).unwrap().iter().filter(|_| !is_pinned) {
            rounds.disk.hard_link(&folder.join(name), &backup.join(name)).unwrap();
        }
        rounds.compact();
        rounds.release();
        assert_eq!(rounds.spares().0, 0);
        rounds.maintain();
        let Some(pinned) = pinned else {
            assert!(verify(rounds.engine.environment(), backup).unwrap().is_clean());
            continue;
        };
        let mut found = 0;
        for key in 0..KEYS {
            let hash = rounds.engine.hash(format!("k{key}").as_bytes());
            pinned.versions_with(hash, &mut |_, version| found += u64::from(version.value == value(1))).unwrap();
        }
        assert_eq!(found, KEYS);
    }
}

#[test]
fn what_the_process_before_left_goes_at_once_where_room_is_short() {
    let mut rounds = Rounds::new();
    let named = rounds.names();
    rounds.compact();
    let rounds = rounds.reopen();
    assert!(rounds.engine.can_keep_leftovers() && rounds.names().len() > named.len());
    let used = Faults::default().capacity - rounds.disk.free_bytes(root()).unwrap();
    rounds.disk.set_faults(Faults { capacity: used + (20 << 20), ..Faults::default() });
    assert!(!rounds.engine.can_keep_leftovers());
    assert_eq!(rounds.reopen().names(), named);
}

#[test]
fn what_the_process_before_left_stays_until_there_is_time_and_no_new_file_has_its_name() {
    let mut rounds = Rounds::new();
    rounds.compact();
    let left = rounds.names();
    let mut rounds = rounds.reopen();
    assert_eq!(rounds.names(), left, "a start renames nothing");
    rounds.has_round(1);
    rounds.compact();
    rounds.checkpoint();
    while rounds.engine.remove_leftover().unwrap() {}
    let named = rounds.engine.newest_checkpoint().unwrap().manifest().clone();
    let named: Vec<String> = named.files().map(|(id, cut)| format!("{id}.{}.seg", cut.generation)).collect();
    assert_eq!(rounds.names().into_iter().filter(|name| !name.starts_with("spare-")).collect::<Vec<_>>(), named);
    let durable = rounds.done;
    rounds.reopen().has_round(durable);
}
