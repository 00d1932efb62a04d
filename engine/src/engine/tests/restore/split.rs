//! Restoring one part of a split: it has exactly the records of its slots, or the directory cannot be opened.

use super::{LOG_FILE_LEN, PROXIES, backup, copy_folder, data, open, target};
use crate::backup::verify::verify;
use crate::command::family::delivery::{DeliveryRecord, DeliverySlot};
use crate::command::family::list::{ListOperation, Side};
use crate::command::{Command, Context, DeliveryCommand, KeyspaceCommand, ListCommand, Settings, ShardState, SplitId};
use crate::directory::manifest::Manifest;
use crate::engine::tests::model::{check, instance};
use crate::engine::{
    Engine, EngineOptions, Interrupt, Lineage, RestoreError, RestoreInfo, RestoreOptions, RestoreSource, ShardEntry,
};
use crate::env::sim::{Faults, SimDisk, environment};
use crate::env::{Disk, Environment};
use crate::key::slot::{Slot, SlotSet};
use crate::key::{KeyBuf, Space};
use crate::position::LogPosition;
use crate::testing::model::Model;
use crate::testing::strategies::{MAX_VALUE_LEN, START_MS, Step, history};
use bytes::Bytes;
use proptest::proptest;
use proptest::test_runner::Config;
use std::path::Path;

const SPLIT: SplitId = SplitId(7);
const RETIRED: ShardState = ShardState::Retired(SPLIT);
/// The slots of the key `b`, but not of `a`.
const LOW: &str = "0-8191";

fn context(number: usize) -> Context {
    Context { revision: instance(number).revision(0), now_ms: 0, max_value_len: MAX_VALUE_LEN }
}

fn delete(key: &KeyBuf) -> Command {
    Command::new(key.space, KeyspaceCommand::Delete { keys: vec![key.name.clone()] })
}

fn part(slots: &str) -> ShardEntry {
    ShardEntry { slots: slots.parse().unwrap(), is_from_split: true }
}

/// The cluster that is split.
struct Source {
    environment: Environment,
    disk: SimDisk,
    engine: Engine,
    log_end: LogPosition,
    model: Model,
}

impl Source {
    fn new(slots: Option<SlotSet>) -> Source {
        let (environment, disk, _) = environment(5, 1 << 20);
        let (log_file_len, max_value_len) = (LOG_FILE_LEN, MAX_VALUE_LEN as u32);
        let options = EngineOptions { segments: 3, log_file_len, max_value_len, slots, ..EngineOptions::default() };
        let (engine, opened) = Engine::open(environment.clone(), data(), options).unwrap();
        Source { environment, disk, engine, log_end: opened.writer.end(), model: Model::new() }
    }

    /// Has the lists `a` and `b` in a database, each with nodes and an open delivery.
    fn with_queues(slots: Option<SlotSet>, database: Space) -> Source {
        let mut source = Source::new(slots);
        for (number, key) in [(1, "a"), (3, "b")].map(|(number, key)| (number, Bytes::from(key))) {
            let (side, elements) = (Side::Left, vec![Bytes::from("element"); 20]);
            let operation = ListOperation::Push { side, elements: elements.into(), only_if_exists: false };
            source.run(&Command::new(database, ListCommand::One { key: key.clone(), operation }), context(number));
            let slot = DeliverySlot([number as u8; 16]);
            let take = DeliveryCommand::Take { keys: vec![key], is_kept: vec![true], side, slot, names_key: false };
            source.run(&Command::new(database, take), context(number + 1));
        }
        source
    }

    fn run(&mut self, command: &Command, context: Context) {
        self.model.execute(command, context);
        self.engine.store().execute(command, context).unwrap();
    }

    /// Returns all keys and deliveries, each with the database and the name that decide where it belongs.
    fn records(&self) -> Vec<(KeyBuf, Space, Bytes)> {
        let keys = self.model.entries().keys().filter(|key| key.space != Space::SCRIPTS);
        let delivery = |key: &KeyBuf| {
            self.engine.store().read(key.as_key(), 0, |it| DeliveryRecord::decode(it?.value)).unwrap().unwrap()
        };
        keys.map(|key| match (key.space == Space::DELIVERIES).then(|| delivery(key)) {
            Some(delivery) => (key.clone(), delivery.database, delivery.key),
            None => (key.clone(), key.space, key.name.clone()),
        })
        .collect()
    }

    fn back_up(self, shard_state: ShardState) -> Source {
        let Source { engine, disk, .. } = &self;
        engine.store().set_settings(Settings { shard_state, ..engine.store().settings() });
        let cut = engine.checkpoints().cut(instance(1000), START_MS, self.log_end, PROXIES.into(), Vec::new()).unwrap();
        engine.checkpoint(&cut, false).unwrap();
        copy_folder(disk, &Manifest::folder(&data().join("checkpoints"), cut.instance), backup());
        self
    }

    fn restore(&self, root: &Path, entry: ShardEntry) -> Result<RestoreInfo, RestoreError> {
        let rewrite = &mut |_: &_, _: Option<&mut _>| Ok((START_MS, PROXIES.into()));
        let lineage = Lineage::Shard { instance: instance(2000), rewrite, entry };
        let options = RestoreOptions { log_file_len: Some(LOG_FILE_LEN), is_on_demand: false };
        RestoreSource::open(&self.environment, backup())?.restore(root, options, lineage, &Interrupt::default())
    }

    /// Compares a part with the model. Returns its number of nodes and anchors.
    fn check_part(&self, root: &Path, slots: SlotSet) -> u64 {
        let report = verify(&self.environment, root).unwrap();
        assert!(report.is_clean(), "{:?}", report.damage);
        assert_eq!((report.slots, report.shard_state), (Some(slots), ShardState::Pending(SPLIT)));
        let files = self.disk.list(&root.join("segments")).unwrap();
        assert_eq!((files.len(), report.checkpoints.len()), (report.segment_files, 1), "{files:?}");
        let engine = open(&self.environment, root).unwrap();
        let (store, mut model) = (engine.store(), self.model.clone());
        assert!(store.segment_cuts().iter().all(|cut| cut.dead_bytes() == 0));
        for (key, _, name) in self.records() {
            let is_kept = slots.contains(Slot::of(&name));
            assert_eq!(store.contains(key.as_key()).unwrap(), is_kept, "{key:?}");
            if !is_kept {
                model.execute(&delete(&key), context(2000));
            }
        }
        store.set_settings(Settings { shard_state: ShardState::Active, ..store.settings() });
        check(&model, 0, |command| store.execute(command, context(0)).unwrap());
        tree_records(&engine)
    }
}

fn tree_records(engine: &Engine) -> u64 {
    engine.store().key_count_in(Space::NODES) + engine.store().key_count_in(Space::ANCHORS)
}

proptest! {
    #![proptest_config(Config { cases: 60, ..Config::default() })]

    #[test]
    #[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
    fn parts_divide_all_records(steps in history(1..=80), last_low in 0..Slot::COUNT - 1, with_images: bool) {
        let mut source = Source::new(None);
        steps.iter().for_each(|Step { command, context }| source.run(command, *context));
        for (number, (key, database, _)) in (100..).zip(source.records()) {
            if database != Space::DEFAULT {
                source.run(&delete(&key), context(number));
            }
        }
        if with_images {
            source.engine.checkpoints().images().refresh_images(0).unwrap();
        }
        let source = source.back_up(RETIRED);
        let mut nodes = 0;
        for (root, slots) in [("/low", format!("0-{last_low}")), ("/high", format!("{}-16383", last_low + 1))] {
            let restored = source.restore(Path::new(root), part(&slots)).unwrap();
            assert_eq!(restored.keys + restored.split.unwrap().dropped_keys, source.engine.store().key_count());
            nodes += source.check_part(Path::new(root), part(&slots).slots);
        }
        assert_eq!(nodes, tree_records(&source.engine));
    }
}

#[test]
fn only_a_retired_owner_of_the_slots_is_split() {
    let (other_database, pending) = (Space::database(3).unwrap(), ShardState::Pending(SPLIT));
    for (slots, database, state, entry, expected) in [
        (None, Space::DEFAULT, ShardState::Active, part(LOW), "is not retired"),
        (None, Space::DEFAULT, ShardState::Active, part("0-16383"), "is not retired"),
        (Some("0-16383"), Space::DEFAULT, pending, part(LOW), "is itself a part of split 0000000000000007"),
        (Some("1-16383"), Space::DEFAULT, RETIRED, part(LOW), "do not include this shard's slots 0-8191"),
        (None, Space::DEFAULT, RETIRED, ShardEntry { is_from_split: false, ..part(LOW) }, "lacks `from_split"),
        (None, other_database, RETIRED, part(LOW), "has keys in database 3"),
    ] {
        let source = Source::with_queues(slots.map(|slots| part(slots).slots), database).back_up(state);
        let error = source.restore(target(), entry).unwrap_err().to_string();
        assert!(error.contains(expected) && source.disk.list(target()).is_err(), "{error}");
    }

    let mut source = Source::with_queues(None, other_database);
    source
        .run(&Command::new(other_database, KeyspaceCommand::Delete { keys: vec!["a".into(), "b".into()] }), context(9));
    let error = source.back_up(RETIRED).restore(target(), part(LOW)).unwrap_err().to_string();
    assert!(error.contains("jobs that are not confirmed in database 3"), "{error}");

    for state in [ShardState::Active, pending] {
        let source = Source::with_queues(Some(SlotSet::ALL), Space::DEFAULT).back_up(state);
        let restored = source.restore(target(), part("0-16383")).unwrap();
        assert_eq!((restored.keys, restored.shard_state, restored.split), (2, state, None));
    }
}

#[test]
#[ignore = "slow: takes several seconds"]
fn interrupted_split_leaves_nothing_that_opens() {
    let power_cut: fn(u64, u64) -> Faults =
        |step, _| Faults { changes_until_power_cut: Some(step as _), ..Faults::default() };
    let full_disk = |step, used| Faults { capacity: used + LOG_FILE_LEN + step * 4096, ..Faults::default() };
    for faults in [power_cut, full_disk] {
        let mut failures = 0;
        for step in 0.. {
            let source = Source::with_queues(None, Space::DEFAULT).back_up(ShardState::Replaced(SPLIT));
            let Source { environment, disk, .. } = &source;
            disk.set_faults(faults(step, u64::MAX - disk.free_bytes(target()).unwrap()));
            let result = source.restore(target(), part(LOW));
            disk.power_cut();
            disk.set_faults(Faults::default());
            let is_made = disk.metadata(&target().join("FORMAT")).is_ok();
            match is_made.then(|| open(environment, target()).map(drop)) {
                Some(Ok(())) => {}
                outcome => {
                    assert!(outcome.is_none_or(|it| it.unwrap_err().to_string().contains("half restored")));
                    assert!(result.is_err(), "step {step}");
                    source.restore(target(), part(LOW)).unwrap();
                    failures += 1;
                }
            }
            let source = Source { engine: open(environment, data()).unwrap(), ..source };
            assert!(source.check_part(target(), part(LOW).slots) > 0);
            if result.is_ok() {
                break;
            }
        }
        assert!(failures > 5, "{failures}");
    }
}
