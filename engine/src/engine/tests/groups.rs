//! Groups and drafted effects must leave exactly the state that single commands do.

use super::full_disk::fill;
use crate::command::family::list::{ListOperation, Side};
use crate::command::{Command, Context, Guard, KeyspaceCommand, ListCommand, Reply, Settings};
use crate::engine::{Among, Draft, Engine, EngineOptions, Identity};
use crate::env::sim::{Faults, SimDisk, environment};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::position::Instance;
use crate::segment::Totals;
use crate::testing::strategies::{MAX_VALUE_LEN, history};
use proptest::collection::vec;
use proptest::prelude::proptest;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// The first write to a segment needs disk space, so with many of them a full disk strikes at varying points.
const SEGMENTS: u16 = 12;

/// An engine with tiny nodes, which emits all keyspace notifications.
struct Replica {
    engine: Arc<Engine>,
    disk: SimDisk,
    disk_faults: usize,
}

#[derive(Debug, PartialEq)]
struct State {
    records_and_tombstones: BTreeSet<String>,
    totals: Vec<Totals>,
    work: u64,
}

impl Replica {
    fn open() -> Replica {
        let (environment, disk, _) = environment(1, 1 << 20);
        let options = EngineOptions {
            segments: SEGMENTS,
            log_file_len: 256 << 10,
            max_value_len: MAX_VALUE_LEN as u32,
            identity: Some(Identity { cluster: 1, seed: 7 }),
            ..EngineOptions::default()
        };
        let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
        engine.store().set_settings(Settings { notifications: "KEAn".parse().unwrap(), ..engine.store().settings() });
        Replica { engine: Arc::new(engine), disk, disk_faults: 0 }
    }

    fn state(&self) -> State {
        let (cut, mut records) = (self.engine.store().pin(Instance::MAX, 0), BTreeSet::new());
        for segment in (0..SEGMENTS).map(SegmentId) {
            let mut from = 0;
            while let Ok(digest) = u32::try_from(from) {
                let (among, limits) = (Among::ChangedSince(Instance::ZERO), (1 << 16, 1 << 30));
                let end = cut.versions(segment, digest, among, limits, &|_| false, &mut |_, revision, found| {
                    records.insert(format!("{found:?} at {revision:?}"));
                });
                from = end.unwrap();
            }
        }
        let totals = self.engine.store().segment_cuts().iter().map(|cut| cut.totals).collect();
        State { records_and_tombstones: records, totals, work: self.engine.store().collection_work() }
    }

    /// Runs `execute` on a full disk, which gains a little space after each failure. No failure may have an effect.
    fn on_full_disk<T>(&mut self, execute: impl Fn(&Engine) -> Result<T, Fault>) -> T {
        let summary = |engine: &Engine| {
            (engine.store().written_bytes(), engine.store().live_bytes(), engine.store().collection_work())
        };
        let (before, mut free) = (summary(&self.engine), 0);
        loop {
            fill(&self.disk, free);
            let result = execute(&self.engine);
            self.disk.set_faults(Faults::default());
            match result {
                Ok(value) => return value,
                Err(fault) => assert!(fault.is_transient() && summary(&self.engine) == before, "{fault}"),
            }
            self.disk_faults += 1;
            free += 32 << 10;
        }
    }

    fn execute_singly(&self, batch: &[(Command, Context)]) -> Vec<Reply> {
        batch.iter().map(|(command, context)| self.engine.store().execute(command, *context).unwrap()).collect()
    }

    /// Executes a batch in groups of at most these lengths. After an empty group, a command executes alone.
    fn execute_in_groups(
        &mut self,
        batch: &[(Command, Context)],
        lens: &mut dyn Iterator<Item = &usize>,
    ) -> Vec<Reply> {
        let mut replies = Vec::new();
        while let rest @ [(first, context), ..] = &batch[replies.len()..] {
            let commands = rest.iter().take(*lens.next().unwrap()).map(|(command, context)| (command, *context));
            let group = self.on_full_disk(|engine| engine.store().execute_group(commands.clone(), || ()));
            if group.is_empty() {
                replies.push(self.on_full_disk(|engine| engine.store().execute(first, *context)));
            }
            replies.extend(group);
        }
        replies
    }

    fn assert_equals(&self, reference: &Replica, instance: u64) {
        assert_eq!(self.state(), reference.state());
        let messages =
            |replica: &Replica| replica.engine.store().take_published(Instance::new(instance).unwrap(), Instance::ZERO);
        assert_eq!(messages(self), messages(reference));
    }
}

fn batch_of(instance: u64, now_ms: u64, commands: impl IntoIterator<Item = Command>) -> Vec<(Command, Context)> {
    let revisions = (0..).map(|index| Instance::new(instance).unwrap().revision(index));
    let contexts = revisions.map(|revision| Context { revision, now_ms, max_value_len: MAX_VALUE_LEN });
    commands.into_iter().zip(contexts).collect()
}

proptest! {
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn groups_equal_single_commands(
        steps in history(1..=150),
        batch_len in 20..80_usize,
        lens in vec(0..40_usize, 1..6),
    ) {
        let (reference, mut grouped, mut lens) = (Replica::open(), Replica::open(), lens.iter().cycle());
        for (steps, instance) in steps.chunks(batch_len).zip(1..) {
            let batch = batch_of(instance, steps[0].context.now_ms, steps.iter().map(|step| step.command.clone()));
            assert_eq!(grouped.execute_in_groups(&batch, &mut lens), reference.execute_singly(&batch));
            grouped.assert_equals(&reference, instance);
        }
    }

    #[test]
    #[ignore = "slow: takes several seconds"]
    fn drafted_effects_equal_evaluation(
        steps in history(1..=150),
        round_len in 20..80_usize,
        call_len in 1..10_usize,
        lens in vec(0..6_usize, 1..6),
    ) {
        let (follower, mut leader, mut lens) = (Replica::open(), Replica::open(), lens.iter().cycle());
        for (round, instance) in steps.chunks(round_len).zip(1..) {
            let (revision, now_ms) = (Instance::new(instance).unwrap().revision(0), round[0].context.now_ms);
            let (mut draft, mut drafted) = (Draft::new(&leader.engine, Guard { revision, now_ms }, 1 << 20), Vec::new());
            for call in round.chunks(call_len) {
                for command in call.iter().flat_map(|step| step.command.parts()).filter(|part| !part.is_transaction()) {
                    draft.evaluate(command).unwrap();
                }
                drafted.extend(draft.close().unwrap());
            }
            let received = drafted.iter().map(decoded);
            let expected = follower.execute_singly(&batch_of(instance, now_ms, received));
            let batch = batch_of(instance, now_ms, drafted);
            assert_eq!(leader.execute_in_groups(&batch, &mut lens), expected);
            leader.assert_equals(&follower, instance);
        }
    }

    /// The last call of each round is large, so its records must not include those of the earlier calls.
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn records_equal_commands(
        steps in history(1..=150),
        call_len in 1..30_usize,
        calls in 1..4_usize,
        max_size in 64..400_usize,
    ) {
        let mut replicas = [Replica::open(), Replica::open()];
        for (round, instance) in steps.chunks(calls * call_len).zip(1..) {
            let guard = Guard { revision: Instance::new(instance).unwrap().revision(0), now_ms: round[0].context.now_ms };
            let mut results = Vec::new();
            for (replica, last_size) in replicas.iter_mut().zip([1 << 20, max_size]) {
                let (mut draft, mut batch) = (Draft::new(&replica.engine, guard, 1 << 20), Vec::new());
                for (call, number) in round.chunks(call_len).zip(1..) {
                    if number == calls {
                        draft.log_records_beyond(last_size);
                    }
                    for part in call.iter().flat_map(|step| step.command.parts()).filter(|part| !part.is_transaction()) {
                        draft.evaluate(part).unwrap();
                    }
                    batch.extend(draft.close().unwrap().as_ref().map(decoded));
                }
                let flushes: Vec<_> = batch.iter().map(Command::flush).collect();
                replica.execute_in_groups(&batch_of(instance, guard.now_ms, batch), &mut [3].iter().cycle());
                let messages = replica.engine.store().take_published(guard.revision.instance(), Instance::ZERO);
                results.push((State { work: 0, ..replica.state() }, messages, flushes));
            }
            assert_eq!(results[0], results[1]);
        }
    }
}

/// Returns a command as another replica receives it.
fn decoded(command: &Command) -> Command {
    postcard::from_bytes(&postcard::to_stdvec(command).unwrap()).unwrap()
}

fn push(key: &'static str) -> Command {
    let operation = ListOperation::Push { side: Side::Left, elements: vec!["element".into()], only_if_exists: false };
    ListCommand::One { key: key.into(), operation }.into()
}

#[test]
fn group_writes_each_record_once_and_waits_for_space() {
    let (reference, mut grouped) = (Replica::open(), Replica::open());
    let batch = batch_of(1, 1000, vec![push("list"); 200]);
    assert_eq!(grouped.execute_in_groups(&batch, &mut [200].iter()), reference.execute_singly(&batch));
    grouped.assert_equals(&reference, 1);
    assert_eq!(grouped.engine.store().written_bytes(), grouped.engine.store().live_bytes());
    assert!(grouped.disk_faults > 1, "the disk must be full in the middle of the group");
}

#[test]
fn record_that_a_group_creates_and_deletes_leaves_a_tombstone() {
    let mut grouped = Replica::open();
    let batch = batch_of(1, 1000, [push("list"), KeyspaceCommand::Delete { keys: vec!["list".into()] }.into()]);
    grouped.execute_in_groups(&batch, &mut [2].iter());
    assert!(grouped.state().records_and_tombstones.first().unwrap().starts_with("Removed"));
}

#[test]
fn nothing_is_grouped_out_of_order_or_during_a_handoff() {
    let batch = batch_of(1, 1000, [push("list"), push("list")]);
    let (ahead, adopting) = (Replica::open(), Replica::open());
    ahead.engine.store().note_ahead(batch[0].1.revision.instance());
    adopting.engine.store().set_adopting(true);
    for replica in [ahead, adopting] {
        let commands = batch.iter().map(|(command, context)| (command, *context));
        assert_eq!(replica.engine.store().execute_group(commands, || ()).unwrap(), []);
    }
}
