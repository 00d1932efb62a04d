//! Removal of obsolete files, including those left by the previous process.

use super::{get, options, put};
use crate::backup::verify::verify;
use crate::directory::manifest::Manifest;
use crate::engine::{Engine, EngineOptions};
use crate::env::Disk;
use crate::env::sim::{Faults, SimDisk, environment};
use crate::position::{Instance, LogPosition};
use std::path::Path;
use std::sync::Arc;

const SEGMENTS: u16 = 30;
const KEYS: u64 = 1500;
const LEN: usize = 4000;

/// An engine that rewrites all of its keys in each round.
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

/// Uses a different length in each round, so that nothing is updated in place.
fn value(round: u64) -> Vec<u8> {
    vec![round as u8; LEN + 8 * round as usize]
}

impl Rounds {
    fn new() -> Rounds {
        let (environment, disk, clock) = environment(1, 4 << 20);
        let (engine, mut opened) = Engine::open(environment, root(), engine_options()).unwrap();
        opened.writer.seal().unwrap();
        // Let that WAL write age, so that the engine compacts as it does when idle.
        clock.advance(10_000);
        engine.maintenance().maintain(&|_| ()).unwrap();
        let mut rounds = Rounds { engine: Arc::new(engine), disk, log_position: opened.writer.end(), done: 0 };
        rounds.write();
        rounds.checkpoint();
        rounds
    }

    fn write(&mut self) {
        self.done += 1;
        (0..KEYS).for_each(|key| put(&self.engine, self.done, &format!("k{key}"), value(self.done)));
    }

    /// Writes two more rounds and compacts every segment.
    fn compact(&mut self) {
        let before = self.engine.store().segment_cuts();
        (0..2).for_each(|_| self.write());
        while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
        assert!(
            before.iter().zip(self.engine.store().segment_cuts()).all(|(old, new)| old.generation != new.generation)
        );
    }

    fn checkpoint(&self) {
        let cut = self
            .engine
            .checkpoints()
            .cut(Instance::new(self.done).unwrap(), 0, self.log_position, Vec::new(), Vec::new())
            .unwrap();
        self.engine.checkpoint(&cut, false).unwrap();
    }

    fn names(&self) -> Vec<String> {
        self.disk.list(&root().join("segments")).unwrap()
    }

    fn retired(&self) -> Vec<String> {
        let names = self.disk.list(&root().join("checkpoints")).unwrap();
        names.into_iter().filter(|name| name.ends_with(".old")).collect()
    }

    fn leave_free(&self, bytes: u64) {
        let used = Faults::default().capacity - self.disk.free_bytes(root()).unwrap();
        self.disk.set_faults(Faults { capacity: used + bytes, ..Faults::default() });
    }

    /// Creates a state with an evicted checkpoint that holds the last links to its files.
    fn with_retired() -> Rounds {
        let mut rounds = Rounds::new();
        let reader = rounds.engine.checkpoints().newest_checkpoint().unwrap();
        rounds.compact();
        rounds.checkpoint();
        rounds.write();
        rounds.checkpoint();
        drop(reader);
        assert_eq!(rounds.retired().len(), 1);
        rounds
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
fn low_space_startup_removes_obsolete_files_immediately() {
    let mut rounds = Rounds::new();
    let named = rounds.names();
    rounds.compact();
    let rounds = rounds.reopen();
    assert!(rounds.names().len() > named.len());
    rounds.leave_free(20 << 20);
    assert_eq!(rounds.reopen().names(), named);
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn obsolete_files_are_removed_lazily_without_name_clashes() {
    let mut rounds = Rounds::new();
    rounds.compact();
    let left = rounds.names();
    let mut rounds = rounds.reopen();
    assert_eq!(rounds.names(), left, "startup renames nothing");
    rounds.has_round(1);
    rounds.compact();
    rounds.checkpoint();
    while rounds.engine.maintenance().remove_obsolete_file().unwrap() {}
    let named = rounds.engine.checkpoints().newest_checkpoint().unwrap().manifest().clone();
    let named: Vec<String> = named.files().map(|(id, cut)| format!("{id}.{}.seg", cut.generation)).collect();
    assert_eq!(rounds.names(), named);
    let durable = rounds.done;
    rounds.reopen().has_round(durable);
}

#[test]
fn checkpoint_removes_retired_checkpoints() {
    let mut rounds = Rounds::with_retired();
    rounds.write();
    rounds.checkpoint();
    assert!(rounds.retired().is_empty());
}

#[test]
fn startup_defers_checkpoint_removal_unless_space_is_low() {
    let rounds = Rounds::with_retired().reopen();
    assert_eq!(rounds.retired().len(), 1);
    rounds.leave_free(20 << 20);
    assert!(rounds.reopen().retired().is_empty());
}

#[test]
fn evicted_checkpoint_names_are_unique_across_restarts() {
    let rounds = Rounds::new();
    let left = Manifest::folder(&root().join("checkpoints"), Instance::new(1).unwrap());
    let left = left.with_extension("1.old");
    rounds.disk.create_folder(&left).unwrap();
    crate::files::write_atomically(&rounds.disk, &Manifest::path(&left), b"bytes").unwrap();
    let rounds = rounds.reopen();
    rounds.checkpoint();
    assert_eq!((rounds.engine.checkpoints().retired_count(), rounds.retired().len()), (2, 0));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn checkpoint_removal_resumes_after_power_cut() {
    let mut rounds = Rounds::with_retired();
    for steps in [0, 1, 20] {
        assert!((0..steps).all(|_| rounds.engine.maintenance().remove_obsolete_file().unwrap()));
        rounds.disk.power_cut();
        rounds = rounds.reopen();
        rounds.has_round(rounds.done);
    }
    assert_eq!(rounds.retired().len(), 1);
    while rounds.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert!(rounds.retired().is_empty());
    rounds.has_round(rounds.done);
}

#[test]
fn pinned_old_checkpoint_is_not_removed() {
    let mut rounds = Rounds::new();
    let read = rounds.engine.checkpoints().newest_checkpoint().unwrap();
    for _ in 0..2 {
        rounds.write();
        rounds.checkpoint();
    }
    while rounds.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert_eq!(rounds.retired().len(), 1);
    drop(read);
    while rounds.engine.maintenance().remove_obsolete_file().unwrap() {}
    assert!(rounds.retired().is_empty());
}

#[test]
fn full_disk_removes_evicted_checkpoint_first() {
    let rounds = Rounds::with_retired();
    rounds.leave_free(3 << 20);
    assert!(rounds.engine.disk_space().is_disk_full());
    while rounds.engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!((rounds.retired().len(), rounds.engine.checkpoints().retained_checkpoints().len()), (0, 2));
}
