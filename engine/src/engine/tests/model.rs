//! Model-based tests: the engine on a simulated disk and the model must produce the same replies and state for random
//! histories, interleaved with maintenance, checkpoints, crashes and pinned cuts.

use crate::backup::verify::verify;
use crate::command::{Command, Context, DatabaseCommand, Head, Move, Reply, Step as MoveStep};
use crate::engine::{Engine, EngineOptions, PinnedCut};
use crate::env::Environment;
use crate::env::sim::{SimDisk, environment};
use crate::key::record_len;
use crate::key::slot::{Slot, SlotSet};
use crate::position::{Instance, LogPosition};
use crate::segment::{Content, Totals, compact, content_digest};
use crate::testing::model::{Model, agree, entry};
use crate::testing::state::{MapState, scan_all};
use crate::testing::strategies::{MAX_VALUE_LEN, Step, databases, history};
use crate::wal::LogWriter;
use proptest::collection::vec;
use proptest::prelude::{Just, Strategy, prop_oneof};
use proptest::proptest;
use proptest::test_runner::Config;
use std::path::Path;
use std::sync::Arc;

#[derive(Debug, Clone, Copy)]
enum Between {
    Nothing,
    Maintain,
    Compact,
    Cut,
    Checkpoint,
    Reopen,
    Pin,
    Unpin,
}

fn between() -> impl Strategy<Value = Between> {
    prop_oneof![
        20 => Just(Between::Nothing),
        2 => Just(Between::Maintain),
        2 => Just(Between::Compact),
        2 => Just(Between::Cut),
        2 => Just(Between::Checkpoint),
        1 => Just(Between::Reopen),
        2 => Just(Between::Pin),
        1 => Just(Between::Unpin),
    ]
}

struct World {
    environment: Environment,
    disk: SimDisk,
    engine: Arc<Engine>,
    writer: LogWriter,
    model: Model,
    /// The records that the commands must have written, including the nodes of collections.
    records: MapState,
    done: Vec<Step>,
    cut: Option<(crate::engine::Cut, usize, MapState)>,
    /// Number of steps covered by the newest checkpoint.
    checkpointed: usize,
    pins: Vec<(PinnedCut, Model, u64)>,
}

fn open(environment: &Environment) -> (Arc<Engine>, LogWriter, Instance) {
    let options =
        EngineOptions { segments: 3, log_file_len: 128 << 10, max_value_len: 4096, ..EngineOptions::default() };
    let (engine, opened) = Engine::open(environment.clone(), Path::new("/data"), options).unwrap();
    (Arc::new(engine), opened.writer, opened.manifest.instance)
}

/// Returns the instance after `done` commands. A history's revisions count commands, so they fit as instances.
pub(super) fn instance(done: usize) -> Instance {
    Instance::new(done as u64).unwrap()
}

impl World {
    fn new() -> World {
        let (environment, disk, _) = environment(3, 4 << 20);
        let (engine, writer, _) = open(&environment);
        let (model, done, pins) = (Model::new(), Vec::new(), Vec::new());
        World {
            environment,
            disk,
            engine,
            writer,
            model,
            records: MapState::new(),
            done,
            cut: None,
            checkpointed: 0,
            pins,
        }
    }

    fn now_ms(&self) -> u64 {
        self.done.last().map_or(0, |step| step.context.now_ms)
    }

    fn step(&mut self, step: Step) {
        let expected = self.model.execute(&step.command, step.context);
        // Prefetching must have no observable effect.
        self.engine.store().prefetch([&self.engine.store().plan(step.command.clone())].into_iter());
        let reply = self.engine.store().execute(&step.command, step.context).unwrap();
        assert!(agree(&expected, &reply), "{:?}\nexpected {expected:?}\nbut got {reply:?}", step.command);
        self.records.execute(&step.command, step.context);
        self.done.push(step);
    }

    fn between(&mut self, what: Between) {
        match what {
            Between::Nothing => {}
            Between::Maintain => {
                while self.engine.maintenance().maintain(&|_| ()).unwrap() {}
                self.engine.checkpoints().images().refresh_images(0).unwrap();
            }
            Between::Compact => self.compact(),
            Between::Cut => {
                let end = self.writer.end();
                let cut = self
                    .engine
                    .checkpoints()
                    .cut(instance(self.done.len()), self.now_ms(), end, Vec::new(), Vec::new())
                    .unwrap();
                self.cut = Some((cut, self.done.len(), self.records.clone()));
            }
            Between::Checkpoint => self.checkpoint(),
            Between::Reopen => self.reopen(),
            Between::Pin => {
                let pin = self.engine.store().pin(instance(self.done.len()), self.now_ms());
                self.pins.push((pin, self.model.clone(), self.now_ms()));
            }
            Between::Unpin => {
                if !self.pins.is_empty() {
                    self.pins.remove(self.done.len() % self.pins.len());
                }
            }
        }
        self.check_pins();
    }

    /// Compacts every segment unconditionally.
    fn compact(&self) {
        for segment in self.engine.store().segments() {
            let generation = self.engine.store().generations().allocate().unwrap();
            let is_pinned = || Some(!self.pins.is_empty());
            if let Some(old) =
                compact(segment, generation, self.engine.store().layout().mutex(), &is_pinned, &|_, _| Ok(())).unwrap()
            {
                let (store, id) = (&self.engine.store, segment.id());
                let (file, image) =
                    (store.place().segment_path(id, old.generation), store.place().image_path(id, old.generation));
                store.layout().add_garbage(file, 0, image);
            }
        }
    }

    fn checkpoint(&mut self) {
        let Some((cut, done, model)) = self.cut.take() else { return };
        let info = self.engine.checkpoint(&cut, false).unwrap();
        self.checkpointed = done;
        let totals = self.totals(&model);
        let sum = totals.iter().fold(0_u64, |sum, totals| sum.wrapping_add(totals.digest));
        let keys = model.entries().keys().filter(|key| key.space.is_database()).count();
        assert_eq!((info.digest, info.keys), (sum, keys as u64), "S3");
        assert_eq!(cut.segments.iter().map(|cut| cut.totals).collect::<Vec<_>>(), totals, "S3");
        let report = verify(&self.environment, Path::new("/data")).unwrap();
        assert!(report.is_clean(), "{:?}", report.damage);
    }

    /// Computes each segment's totals from the model.
    fn totals(&self, model: &MapState) -> Vec<Totals> {
        let mut all = vec![Totals::default(); 3];
        for (key, version) in model.entries() {
            let hash = self.engine.store().hash(key.as_key());
            let content = Content {
                value: Some(&version.value),
                value_type: version.value_type,
                revision: version.revision,
                expires_at_ms: version.expires_at_ms,
            };
            let totals = &mut all[hash.segment(3).index()];
            totals.live_records += 1;
            totals.live_bytes += record_len(key.name.len(), version.value.len());
            let has_field_expiry = Head::has_field_expiry(version.value_type, &version.value);
            totals.expiring_records += u64::from(version.expires_at_ms != 0 || has_field_expiry);
            totals.digest = totals.digest.wrapping_add(content_digest(key.as_key(), &content, hash.get()));
            totals.spaces.trees += u32::from(Head::has_nodes(version.value_type, &version.value));
            let count = &mut totals.spaces.each[key.space.index()];
            count.keys += 1;
            count.expiring += u32::from(version.expires_at_ms != 0);
        }
        all
    }

    /// Kills the process, reopens, and replays the steps after the checkpoint.
    fn reopen(&mut self) {
        self.pins.clear();
        self.cut = None;
        self.disk.kill();
        let (engine, writer, at) = open(&self.environment);
        assert_eq!(at, instance(self.checkpointed));
        (self.engine, self.writer) = (engine, writer);
        for step in &self.done[self.checkpointed..] {
            self.engine.store().execute(&step.command, step.context).unwrap();
        }
        self.check_all();
    }

    fn check_all(&self) {
        let context = Context { revision: instance(0).revision(0), now_ms: 0, max_value_len: MAX_VALUE_LEN };
        let store = self.engine.store();
        assert_eq!(store.settings(), self.model.settings());
        check(&self.model, 0, |command| store.execute(command, context).unwrap());
        // S3 holds for the files after a write-back.
        self.engine.store().write_back_for_cut().unwrap();
        assert_eq!(
            self.engine.store().segment_cuts().iter().map(|cut| cut.totals).collect::<Vec<_>>(),
            self.totals(&self.records)
        );
        for segment in 0..3 {
            self.engine.store().scrub(segment).unwrap();
        }
    }

    fn check_pins(&self) {
        for (pin, model, now_ms) in &self.pins {
            check(model, *now_ms, |command| pin.read(command).unwrap());
            for (key, _) in self.model.entries().iter().chain(model.entries()) {
                let found =
                    pin.read_key(key.as_key(), |stored| stored.map(|it| it.to_entry(&key.name, false))).unwrap();
                // The stored size of a hash includes its expired fields.
                assert_eq!(
                    found,
                    model.get(key.as_key(), *now_ms).map(|record| entry(&key.name, record, false, 0)),
                    "{key:?} at {:?}",
                    pin.instance()
                );
            }
        }
    }
}

/// Checks that ranges, scans and counts match the model at `now_ms`.
pub(super) fn check(model: &Model, now_ms: u64, mut execute: impl FnMut(&Command) -> Reply) {
    for database in databases() {
        for (read, expected) in model.read_back(database, now_ms) {
            assert_eq!(execute(&read), expected, "{read:?}");
        }
        let ownership = model.settings().ownership;
        let visible = || model.visible(database, now_ms).filter(|(name, _)| ownership.owns(Slot::of(name)));
        let mut scanned = scan_all(database, 2, &mut execute);
        scanned.sort();
        assert_eq!(scanned, visible().map(|(name, _)| name.clone()).collect::<Vec<_>>());
        let count = model.visible(database, 0).count() as i64;
        assert_eq!(execute(&Command::new(database, DatabaseCommand::Count)), Reply::Integer(count));
    }
}

/// Returns the slots with even numbers.
fn moving_slots() -> SlotSet {
    Slot::all().step_by(2).collect()
}

fn export() -> MoveStep {
    MoveStep::Export(Move { slots: moving_slots(), peer: "other".into(), peer_cluster: 1, peer_steps: 0 })
}

/// Generates the steps of a source, in any order.
fn move_step() -> impl Strategy<Value = MoveStep> {
    prop_oneof![
        3 => Just(export()),
        4 => Just(MoveStep::Freeze),
        4 => Just(MoveStep::Release { compared_at_ms: 0 }),
        1 => Just(MoveStep::Abort("reason".into())),
        1 => Just(MoveStep::Claim(moving_slots())),
        2 => Just(MoveStep::Purged),
    ]
}

proptest! {
    #![proptest_config(Config { cases: 30, ..Config::default() })]

    #[test]
    #[ignore = "slow: takes a few seconds"]
    fn engine_matches_model_as_the_source_of_moves(
        steps in history(40..=80),
        between in vec((between(), proptest::option::weighted(0.2, move_step())), 80),
    ) {
        let mut world = World::new();
        for (index, (mut step, (between, change))) in steps.into_iter().zip(between).enumerate() {
            // Only a cluster without keys in other databases can become a shard.
            if let Some(change) = if index == 0 { Some(export()) } else { change } {
                step.command = world.model.settings().ownership.change(change).into();
            }
            world.step(step);
            world.between(between);
        }
        world.between(Between::Cut);
        world.checkpoint();
        world.reopen();
    }
}

proptest! {
    #![proptest_config(Config { cases: 250, ..Config::default() })]

    #[test]
    #[ignore = "slow: takes several seconds"]
    fn engine_matches_model(steps in history(1..=80), between in vec(between(), 80)) {
        let mut world = World::new();
        for (step, between) in steps.into_iter().zip(between) {
            world.step(step);
            world.between(between);
        }
        world.check_all();
        world.between(Between::Cut);
        world.checkpoint();
        world.reopen();
        assert!(world.writer.end() > LogPosition::ZERO);
    }
}
