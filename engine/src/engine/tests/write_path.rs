//! Trees that change in place, and drafted write sets, must leave exactly the state that plain evaluation does.
//!
//! The reference decodes every tree and writes every record for each command.

mod dirty_trees;
mod rounds;

use super::full_disk::fill;
use crate::command::family::collection::Indexes;
use crate::command::family::keyspace::{ExpiryRule, Property};
use crate::command::family::list::{ListOperation, Side};
use crate::command::family::set::{SetOperation, SetOperator};
use crate::command::{
    Command, Context, DatabaseCommand, Expiry, KeyspaceCommand, ListCommand, Put, PutMode, Range, RangeQuery, ReadTime,
    Reply, SetCommand, Settings, Transaction,
};
use crate::engine::{Among, Draft, Engine, EngineOptions, Identity, Published};
use crate::env::sim::{Faults, SimDisk, environment};
use crate::error::Fault;
use crate::key::SegmentId;
use crate::position::Instance;
use crate::segment::Totals;
use crate::testing::plan;
use crate::testing::strategies::{MAX_VALUE_LEN, history};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::{any, proptest};
use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// The first write to a segment needs disk space, so with many of them a full disk strikes at varying points.
const SEGMENTS: u16 = 12;

/// When a replica writes back and evicts.
#[derive(Clone, Copy)]
enum Policy {
    /// After every command.
    Always,
    /// Only as its limits require.
    Never,
    /// As this random number generator selects.
    Random(u64),
}

/// An engine with tiny nodes, which emits all keyspace notifications.
struct Replica {
    engine: Arc<Engine>,
    disk: SimDisk,
    policy: Policy,
}

#[derive(Debug, PartialEq)]
struct State {
    records_and_tombstones: BTreeSet<(String, u64)>,
    totals: Vec<Totals>,
}

impl Replica {
    fn open(policy: Policy) -> Replica {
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
        Replica { engine: Arc::new(engine), disk, policy }
    }

    fn state(&self) -> State {
        let digests = self.engine.store().digests().unwrap();
        let (cut, mut records) = (self.engine.store().pin(Instance::MAX, 0), BTreeSet::new());
        for segment in (0..SEGMENTS).map(SegmentId) {
            let mut from = 0;
            while let Ok(digest) = u32::try_from(from) {
                let (among, limits) = (Among::ChangedSince(Instance::ZERO), (1 << 16, 1 << 30));
                let end = cut.versions(segment, digest, among, limits, &|_| false, &mut |_, revision, found| {
                    records.insert((format!("{found:?}"), revision.get()));
                });
                from = end.unwrap();
            }
        }
        let totals: Vec<Totals> = self.engine.store().segment_cuts().iter().map(|cut| cut.totals).collect();
        assert!(totals.iter().map(|totals| totals.digest).eq(digests));
        State { records_and_tombstones: records, totals }
    }

    /// Runs `execute` on a full disk, which gains a little space after each failure. No failure may have an effect.
    fn on_full_disk<T>(&self, execute: impl Fn(&Engine) -> Result<T, Fault>) -> T {
        let summary = |engine: &Engine| {
            (engine.store().written_bytes(), engine.store().digests().unwrap(), engine.store().collection_work())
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
            free += 32 << 10;
        }
    }

    fn disturb(&mut self) {
        let store = self.engine.store();
        // W2: a write-back needs no further space.
        fill(&self.disk, 0);
        match &mut self.policy {
            Policy::Always => [0, 1].into_iter().for_each(|choice| store.disturb(choice).unwrap()),
            Policy::Never => {}
            Policy::Random(random) => {
                *random = xxh3_64(&random.to_le_bytes());
                if random.is_multiple_of(3) {
                    store.disturb(*random >> 8).unwrap();
                }
            }
        }
        self.disk.set_faults(Faults::default());
    }

    /// Executes a batch. Reads must have the same reply when they run locally.
    fn execute(&mut self, batch: &[(Command, Context)]) -> Vec<Reply> {
        let replies = batch.iter().map(|(command, context)| {
            let reply = self.on_full_disk(|engine| engine.store().execute(command, *context));
            if command.is_read_only()
                && self.engine.store().plan(command.clone()).reaches_nodes()
                && !command.is_transaction()
            {
                let local = self.engine.store().read_local(command, ReadTime::at(context.now_ms)).unwrap();
                assert_eq!(local.as_ref(), Some(&reply));
            }
            self.disturb();
            without_scans(command, reply)
        });
        replies.collect()
    }

    fn messages(&self, instance: u64) -> Published {
        self.engine.store().take_published(Instance::new(instance).unwrap(), Instance::ZERO)
    }
}

/// How far a scan gets depends on which nodes have records, and may differ between replicas.
fn without_scans(command: &Command, reply: Reply) -> Reply {
    match reply {
        Reply::Transaction(replies) => {
            Reply::Transaction(command.parts().iter().zip(replies).map(|(part, it)| without_scans(part, it)).collect())
        }
        reply if command.is_scan() && !reply.is_failure() => Reply::Null,
        reply => reply,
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
    fn write_back_and_eviction_change_nothing(steps in history(1..=150), batch_len in 20..80_usize, seed: u64) {
        let mut reference = Replica::open(Policy::Always);
        let mut replicas = [Policy::Never, Policy::Random(seed)].map(Replica::open);
        for (steps, instance) in steps.chunks(batch_len).zip(1..) {
            let batch = batch_of(instance, steps[0].context.now_ms, steps.iter().map(|step| step.command.clone()));
            let expected = (reference.execute(&batch), reference.state(), reference.messages(instance));
            for replica in &mut replicas {
                assert_eq!((replica.execute(&batch), replica.state(), replica.messages(instance)), expected);
            }
        }
    }

    /// Without transactions, trees stay dirty for long. Many commands have one byte less disk space than they need, and
    /// so fail after all their changes, or have exactly enough.
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn commands_that_fail_in_place_leave_no_trace(steps in history(100..=300), seed: u64) {
        let mut reference = Replica::open(Policy::Always);
        let mut replicas = [Policy::Never, Policy::Random(seed)].map(Replica::open);
        for (steps, instance) in steps.chunks(100).zip(1..) {
            let commands = steps.iter().flat_map(|step| step.command.parts()).filter(|part| !part.is_transaction());
            for (mut command, context) in batch_of(instance, steps[0].context.now_ms, commands.cloned()) {
                let needed = reference.engine.store().measure_write(&plan(&command), context.now_ms).unwrap() as u32;
                let lacking = xxh3_64(&(seed ^ context.revision.get()).to_le_bytes()) as u32 % 4;
                command.max_written = NonZeroU32::new(needed.saturating_sub([0, 1, 8, needed][lacking as usize]));
                let batch = [(command, context)];
                let expected = (reference.execute(&batch), reference.engine.store().digests().unwrap());
                for replica in &mut replicas {
                    assert_eq!((replica.execute(&batch), replica.engine.store().digests().unwrap()), expected, "{batch:?}");
                }
            }
            let expected = (reference.state(), reference.messages(instance));
            replicas.iter().for_each(|replica| assert_eq!((replica.state(), replica.messages(instance)), expected));
        }
    }

    /// A deep list with some long elements grows, shrinks, is read as a whole and is cleared. Some pushes fail halfway.
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn dirty_tree_survives_changes_of_shape(moves in vec((0..28_u64, any::<bool>(), 0..40_u64), 120), seed: u64) {
        let commands = moves.into_iter().map(|(kind, is_left, count)| {
            let side = if is_left { Side::Left } else { Side::Right };
            on_list("list", match kind {
                0..12 => {
                    let elements = vec!["element".into(); count as usize + 1];
                    ListOperation::Push { side, elements: elements.into(), only_if_exists: false }
                }
                12..17 => ListOperation::Pop { side, count: Some(count) },
                17..19 => ListOperation::Set { index: Some(count as i64), element: "other".into() },
                19..21 => ListOperation::Remove { element: "other".into(), count: 0 },
                21..23 => ListOperation::Range(Indexes::ALL),
                23..27 => {
                    let last = vec![b'x'; if kind < 25 { 600 } else { 1 << 20 }].into();
                    let elements = [vec!["element".into(); count as usize], vec![last]].concat();
                    ListOperation::Push { side, elements: elements.into(), only_if_exists: false }
                }
                _ => ListOperation::Trim(Indexes { start: 1, stop: count as i64 % 2 * 100 }),
            })
        });
        let batch = batch_of(1, 1000, commands);
        let [reference, dirty, disturbed] = [Policy::Always, Policy::Never, Policy::Random(seed)].map(|policy| {
            let mut replica = Replica::open(policy);
            (replica.execute(&batch), replica.state(), replica.messages(1))
        });
        assert_eq!(dirty, reference);
        assert_eq!(disturbed, reference);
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
        let mut replicas = [Policy::Never; 2].map(Replica::open);
        for (round, instance) in steps.chunks(calls * call_len).zip(1..) {
            let now_ms = round[0].context.now_ms;
            let mut results = Vec::new();
            for (replica, last_size) in replicas.iter_mut().zip([1 << 20, max_size]) {
                let (mut draft, mut batch) = (Draft::new(&replica.engine, Instance::new(instance).unwrap().revision(0), now_ms, 1 << 20), Vec::new());
                for (call, number) in round.chunks(call_len).zip(1..) {
                    if number == calls {
                        draft.log_records_beyond(last_size);
                    }
                    for part in call.iter().flat_map(|step| step.command.parts()).filter(|part| !part.is_transaction()) {
                        draft.evaluate(part).unwrap();
                    }
                    batch.extend(draft.close().unwrap().map(|plan| decoded(plan.command())));
                }
                let flushes: Vec<_> = batch.iter().map(Command::flush).collect();
                replica.execute(&batch_of(instance, now_ms, batch));
                results.push((replica.state(), replica.messages(instance), flushes));
            }
            assert_eq!(results[0], results[1]);
        }
    }
}

/// Returns a command as another replica receives it.
fn decoded(command: &Command) -> Command {
    postcard::from_bytes(&postcard::to_vec(command).unwrap()).unwrap()
}

fn on_list(key: &'static str, operation: ListOperation) -> Command {
    ListCommand::One { key: key.into(), operation }.into()
}

fn push(key: &'static str) -> Command {
    on_list(
        key,
        ListOperation::Push { side: Side::Left, elements: vec!["element".into()].into(), only_if_exists: false },
    )
}

fn add(key: &'static str, member: usize) -> Command {
    SetCommand::One { key: key.into(), operation: SetOperation::Add(vec![member.to_string().into()]) }.into()
}

fn delete(key: &'static str) -> Command {
    KeyspaceCommand::Delete { keys: vec![key.into()] }.into()
}

fn transaction(commands: Vec<Command>, all_or_nothing: bool) -> Command {
    Transaction { preconditions: Vec::new(), commands, all_or_nothing }.into()
}

/// Returns a replica with a deep list and a deep set.
fn with_collections(policy: Policy) -> Replica {
    let mut replica = Replica::open(policy);
    let commands = (0..400).map(|_| push("list")).chain((0..40).map(|member| add("set", member)));
    for (command, context) in batch_of(1, 1000, commands) {
        replica.engine.store().execute(&command, context).unwrap();
    }
    replica.disturb();
    replica
}

/// Each case meets collections that are resident and dirty: alone, in a transaction, and in a call.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn commands_that_bypass_the_tree_see_its_changes() {
    let (source, destination) = (Bytes::from("list"), Bytes::from("other"));
    let elements = vec!["fits".into(), vec![0; 1 << 20].into()];
    let fails_halfway =
        on_list("list", ListOperation::Push { side: Side::Left, elements: elements.into(), only_if_exists: false });
    let cases: Vec<Command> = vec![
        fails_halfway.clone(),
        SetCommand::Combine {
            operator: SetOperator::Union,
            sources: vec!["set".into(); 2],
            destination: Some("set".into()),
        }
        .into(),
        ListCommand::Move { source: source.clone(), from: Side::Left, destination: source.clone(), to: Side::Right }
            .into(),
        KeyspaceCommand::Rename { source: source.clone(), destination: destination.clone(), replace: true }.into(),
        KeyspaceCommand::Copy { source: source.clone(), destination, database: None, replace: true }.into(),
        KeyspaceCommand::SetExpiry { key: source, expiry: Expiry::AtMs(5000), rule: ExpiryRule::Always }.into(),
        DatabaseCommand::ReadRange(RangeQuery::new(Range::all(), 10)).into(),
        KeyspaceCommand::SetExpiry { key: "set".into(), expiry: Expiry::AtMs(1), rule: ExpiryRule::Always }.into(),
        KeyspaceCommand::Inspect { key: "list".into(), property: Property::Size }.into(),
        Put::new(PutMode::Upsert, "list", "string").into(),
        delete("list"),
        on_list("list", ListOperation::Trim(Indexes { start: 1, stop: 0 })),
        DatabaseCommand::FlushAll.into(),
    ];
    let after = [push("list"), add("set", 99), on_list("list", ListOperation::Range(Indexes::ALL)), push("other")];
    for case in cases {
        let around = vec![push("list"), add("set", 50), case.clone(), push("list")];
        let [reference, dirty] = [Policy::Always, Policy::Never].map(|policy| {
            let run = |form: usize| {
                let mut replica = with_collections(policy);
                let command = match form {
                    0 => case.clone(),
                    1 => transaction(around.clone(), false),
                    2 => transaction([&around[..], std::slice::from_ref(&fails_halfway)].concat(), true),
                    _ => {
                        let mut draft =
                            Draft::new(&replica.engine, Instance::new(2).unwrap().revision(0), 1000, 4 << 20);
                        around.iter().for_each(|command| drop(draft.evaluate(command).unwrap()));
                        draft.close().unwrap().unwrap().into_command()
                    }
                };
                let replies = replica.execute(&batch_of(2, 1000, std::iter::once(command).chain(after.clone())));
                (replies, replica.state())
            };
            [0, 1, 2, 3].map(run)
        });
        assert_eq!(dirty, reference, "{case:?}");
    }
}
