//! Files that the process before left, and that nobody needs any more.

use super::{get, options, put};
use crate::engine::{Engine, EngineOptions};
use crate::env::Disk;
use crate::env::sim::{Faults, SimDisk, environment};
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
        let (environment, disk, _) = environment(1, 4 << 20);
        let (engine, opened) = Engine::open(environment, root(), engine_options()).unwrap();
        let mut rounds = Rounds { engine: Arc::new(engine), disk, log_position: opened.writer.end(), done: 0 };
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
        while self.engine.maintain(&|_| ()).unwrap() {}
        assert!(before.iter().zip(self.engine.segment_cuts()).all(|(old, new)| old.generation != new.generation));
    }

    fn checkpoint(&self) {
        let cut = self.engine.cut(Instance::new(self.done).unwrap(), 0, self.log_position, Vec::new(), Vec::new());
        self.engine.checkpoint(&cut, false).unwrap();
    }

    fn names(&self) -> Vec<String> {
        self.disk.list(&root().join("segments")).unwrap()
    }

    fn reopen(self) -> Rounds {
        let Rounds { engine, disk, log_position, done } = self;
        let environment = engine.environment().clone();
        drop(engine);
        let engine = Arc::new(Engine::open(environment, root(), engine_options()).unwrap().0);
        Rounds { engine, disk, log_position, done }
    }

    fn has_round(&self, round: u64) {
        assert!((0..KEYS).all(|key| get(&self.engine, &format!("k{key}")) == Some(value(round))));
        assert!(verify(self.engine.environment(), root()).unwrap().is_clean());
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
