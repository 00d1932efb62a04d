//! Resident trees, runs, deferred versions and drafted write sets must leave exactly the state that plain evaluation
//! does.
//!
//! The reference decodes every tree and writes every record for each command.

use super::full_disk::fill;
use crate::command::Plan;
use crate::command::family::collection::Indexes;
use crate::command::family::keyspace::ExpiryRule;
use crate::command::family::list::{ListOperation, Side};
use crate::command::family::set::{SetOperation, SetOperator};
use crate::command::{
    Command, Context, DatabaseCommand, Expiry, Guard, KeyspaceCommand, ListCommand, Range, RangeQuery, ReadTime, Reply,
    SetCommand, Settings, Transaction,
};
use crate::engine::{Among, Draft, Engine, EngineOptions, Identity, Published, Version};
use crate::env::sim::{Faults, SimDisk, environment};
use crate::error::Fault;
use crate::key::{Key, SegmentId, ValueType};
use crate::position::{Instance, LogPosition};
use crate::segment::Totals;
use crate::testing::plan;
use crate::testing::strategies::{MAX_VALUE_LEN, history};
use bytes::Bytes;
use proptest::prelude::{any, proptest};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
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
    records_and_tombstones: BTreeSet<String>,
    totals: Vec<Totals>,
    work: u64,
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
        let digests = self.engine.store().digests();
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
        let totals: Vec<Totals> = self.engine.store().segment_cuts().iter().map(|cut| cut.totals).collect();
        assert!(totals.iter().map(|totals| totals.digest).eq(digests));
        State { records_and_tombstones: records, totals, work: self.engine.store().collection_work() }
    }

    /// Runs `execute` on a full disk, which gains a little space after each failure. No failure may have an effect.
    fn on_full_disk<T>(&self, execute: impl Fn(&Engine) -> Result<T, Fault>) -> T {
        let summary = |engine: &Engine| {
            (engine.store().written_bytes(), engine.store().digests(), engine.store().collection_work())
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

    /// Executes a batch, in runs unless this is the reference. Reads must have the same reply when they run locally.
    fn execute(&mut self, batch: &[(Command, Context)]) -> Vec<Reply> {
        let (mut replies, plans) = (Vec::new(), plans_of(&self.engine, batch));
        loop {
            let max_len = match self.policy {
                Policy::Always => 0,
                Policy::Never => usize::MAX,
                Policy::Random(random) => (random >> 40) as usize % 20,
            };
            let rest = plans[replies.len()..].iter().take(max_len).map(|(plan, context)| (plan, *context));
            replies.extend(self.on_full_disk(|engine| engine.store().execute_run(rest.clone(), |_| ())));
            let Some((command, context)) = batch.get(replies.len()) else { return replies };
            let reply = self.on_full_disk(|engine| engine.store().execute(command, *context));
            if command.is_read_only() && command.reaches_nodes() && !command.is_transaction() {
                let local = self.engine.store().read_local(command, ReadTime::at(context.now_ms)).unwrap();
                assert_eq!(local.as_ref(), Some(&reply));
            }
            replies.push(reply);
            self.disturb();
        }
    }

    fn messages(&self, instance: u64) -> Published {
        self.engine.store().take_published(Instance::new(instance).unwrap(), Instance::ZERO)
    }
}

fn plans_of(engine: &Engine, batch: &[(Command, Context)]) -> Vec<(Plan, Context)> {
    batch.iter().map(|(command, context)| (engine.store().plan(command.clone()), *context)).collect()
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

    /// Sorting the commands by key makes long runs.
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn runs_equal_single_commands(steps in history(100..=400), batch_len in 50..200_usize, seed: u64) {
        let mut reference = Replica::open(Policy::Always);
        let mut replicas = [Policy::Never, Policy::Random(seed)].map(Replica::open);
        for (steps, instance) in steps.chunks(batch_len).zip(1..) {
            let mut commands: Vec<&Command> = steps.iter().flat_map(|step| step.command.parts()).collect();
            let family = |command: &Command| format!("{:?}", std::mem::discriminant(&command.action));
            commands.sort_by_key(|command| (plan(command).run_key().map(|key| key.to_buf()), family(command)));
            let batch = batch_of(instance, steps[0].context.now_ms, commands.into_iter().cloned());
            let expected = (reference.execute(&batch), reference.state(), reference.messages(instance));
            for replica in &mut replicas {
                assert_eq!((replica.execute(&batch), replica.state(), replica.messages(instance)), expected);
            }
        }
    }

    /// A deep list grows, shrinks, is read as a whole and is cleared, all within runs.
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn runs_survive_changes_of_shape(moves in proptest::collection::vec((0..24_u64, any::<bool>(), 0..40_u64), 120)) {
        let commands = moves.into_iter().map(|(kind, is_left, count)| {
            let side = if is_left { Side::Left } else { Side::Right };
            on_list("list", match kind {
                0..12 => {
                    let elements = vec!["element".into(); count as usize + 1];
                    ListOperation::Push { side, elements, only_if_exists: false }
                }
                12..17 => ListOperation::Pop { side, count: Some(count) },
                17..19 => ListOperation::Set { index: Some(count as i64), element: "other".into() },
                19..21 => ListOperation::Remove { element: "other".into(), count: 0 },
                21..23 => ListOperation::Range(Indexes::ALL),
                _ => ListOperation::Trim(Indexes { start: 1, stop: count as i64 % 2 * 100 }),
            })
        });
        let batch = batch_of(1, 1000, commands);
        let [reference, in_runs] = [Policy::Always, Policy::Never].map(|policy| {
            let mut replica = Replica::open(policy);
            (replica.execute(&batch), replica.state(), replica.messages(1))
        });
        assert_eq!(in_runs, reference);
    }

    /// A round may commit only its first calls, or none. The rest must leave no trace at the leader.
    #[test]
    #[ignore = "slow: takes several seconds"]
    fn drafted_effects_equal_evaluation(
        steps in history(1..=150),
        round_len in 20..80_usize,
        call_len in 1..10_usize,
        committed in proptest::collection::vec(0..20_usize, 8),
        seeds in any::<[u64; 2]>(),
    ) {
        let [mut follower, mut leader] = seeds.map(Policy::Random).map(Replica::open);
        for ((round, instance), committed) in steps.chunks(round_len).zip(1..).zip(committed) {
            let (revision, now_ms) = (Instance::new(instance).unwrap().revision(0), round[0].context.now_ms);
            let (mut draft, mut drafted) = (Draft::new(&leader.engine, Guard { revision, now_ms }, 1 << 20), Vec::new());
            for call in round.chunks(call_len) {
                for command in call.iter().flat_map(|step| step.command.parts()).filter(|part| !part.is_transaction()) {
                    draft.evaluate(command).unwrap();
                    leader.disturb();
                }
                drafted.extend(draft.close().unwrap().map(Plan::into_command));
            }
            drafted.truncate(committed);
            let expected = follower.execute(&batch_of(instance, now_ms, drafted.iter().map(decoded)));
            assert_eq!(leader.execute(&batch_of(instance, now_ms, drafted)), expected);
            assert_eq!(leader.engine.store().digests(), follower.engine.store().digests());
            assert_eq!(leader.messages(instance), follower.messages(instance));
        }
        assert_eq!(leader.state(), follower.state());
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
                    batch.extend(draft.close().unwrap().map(|plan| decoded(plan.command())));
                }
                let flushes: Vec<_> = batch.iter().map(Command::flush).collect();
                replica.execute(&batch_of(instance, guard.now_ms, batch));
                results.push((State { work: 0, ..replica.state() }, replica.messages(instance), flushes));
            }
            assert_eq!(results[0], results[1]);
        }
    }
}

/// Returns a command as another replica receives it.
fn decoded(command: &Command) -> Command {
    postcard::from_bytes(&postcard::to_stdvec(command).unwrap()).unwrap()
}

fn on_list(key: &'static str, operation: ListOperation) -> Command {
    ListCommand::One { key: key.into(), operation }.into()
}

fn push(key: &'static str) -> Command {
    on_list(key, ListOperation::Push { side: Side::Left, elements: vec!["element".into()], only_if_exists: false })
}

fn add(key: &'static str, member: usize) -> Command {
    SetCommand::One { key: key.into(), operation: SetOperation::Add(vec![member.to_string().into()]) }.into()
}

fn delete(key: &'static str) -> Command {
    KeyspaceCommand::Delete { keys: vec![key.into()] }.into()
}

fn transaction(commands: Vec<Command>, all_or_nothing: bool) -> Command {
    Transaction { preconditions: Vec::new(), commands, all_or_nothing, guard: None, drafted: None }.into()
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

/// Each case meets collections that are resident and have deferred versions: alone, in a transaction, and in a call.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn commands_that_bypass_the_tree_see_its_changes() {
    let (source, destination) = (Bytes::from("list"), Bytes::from("other"));
    let elements = vec!["fits".into(), vec![0; 1 << 20].into()];
    let fails_halfway = on_list("list", ListOperation::Push { side: Side::Left, elements, only_if_exists: false });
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
        delete("list"),
        on_list("list", ListOperation::Trim(Indexes { start: 1, stop: 0 })),
        DatabaseCommand::FlushAll.into(),
    ];
    let after = [push("list"), add("set", 99), on_list("list", ListOperation::Range(Indexes::ALL)), push("other")];
    for case in cases {
        let around = vec![push("list"), add("set", 50), case.clone(), push("list")];
        let [reference, deferring] = [Policy::Always, Policy::Never].map(|policy| {
            let run = |form: usize| {
                let mut replica = with_collections(policy);
                let guard = Guard { revision: Instance::new(2).unwrap().revision(0), now_ms: 1000 };
                let command = match form {
                    0 => case.clone(),
                    1 => transaction(around.clone(), false),
                    2 => transaction([&around[..], std::slice::from_ref(&fails_halfway)].concat(), true),
                    _ => {
                        let mut draft = Draft::new(&replica.engine, guard, 4 << 20);
                        around.iter().for_each(|command| drop(draft.evaluate(command).unwrap()));
                        draft.close().unwrap().unwrap().into_command()
                    }
                };
                let replies = replica.execute(&batch_of(2, 1000, std::iter::once(command).chain(after.clone())));
                (replies, replica.state())
            };
            [0, 1, 2, 3].map(run)
        });
        assert_eq!(deferring, reference, "{case:?}");
    }
}

#[test]
fn hot_collection_writes_each_record_at_most_twice() {
    let replica = with_collections(Policy::Never);
    let store = replica.engine.store();
    assert!(store.deferred_bytes() > 0 && store.resident_bytes() > 0);
    replica.state();
    assert_eq!(store.deferred_bytes(), 0);
    assert!(store.written_bytes() <= 3 * store.live_bytes(), "{} for {}", store.written_bytes(), store.live_bytes());
}

#[test]
fn run_writes_each_record_once_and_ends_before_a_failure() {
    let replica = Replica::open(Policy::Never);
    let (store, fails) =
        (replica.engine.store(), on_list("list", ListOperation::Set { index: Some(999), element: "".into() }));
    let batch = batch_of(1, 1000, [vec![push("list"); 200], vec![fails, push("list")]].concat());
    let replies = store
        .execute_run(plans_of(&replica.engine, &batch).iter().map(|(plan, context)| (plan, *context)), |_| ())
        .unwrap();
    assert_eq!(replies, Vec::from_iter((1..=200).map(Reply::Integer)));
    assert_eq!(store.written_bytes(), store.live_bytes());
}

#[test]
fn collection_that_a_run_creates_and_deletes_leaves_a_tombstone() {
    let mut replica = Replica::open(Policy::Never);
    replica.execute(&batch_of(
        1,
        1000,
        [push("list"), on_list("list", ListOperation::Pop { side: Side::Left, count: None })],
    ));
    assert!(replica.state().records_and_tombstones.first().unwrap().starts_with("Removed"));
}

#[test]
fn node_that_is_deleted_before_its_write_back_leaves_a_tombstone() {
    let [reference, deferring] = [Policy::Always, Policy::Never].map(|policy| {
        let mut replica = with_collections(policy);
        let pop = on_list("list", ListOperation::Pop { side: Side::Left, count: Some(390) });
        replica.execute(&batch_of(2, 1000, [pop]));
        replica.state()
    });
    assert!(deferring.records_and_tombstones.iter().any(|record| record.starts_with("Removed")));
    assert_eq!(deferring, reference);
}

#[test]
fn deferred_write_wakes_a_blocked_reader() {
    let mut replica = with_collections(Policy::Never);
    let changes = Arc::clone(replica.engine.store().changes());
    changes.watch(Key::from(b"list").to_buf());
    let poll = || changes.poll_changed(&std::task::Context::from_waker(Waker::noop())).is_ready();
    assert!(!poll());
    replica.execute(&batch_of(2, 1000, [push("list")]));
    assert!(poll());
}

#[test]
fn compaction_keeps_deferred_versions_and_their_space() {
    let (reference, replica) = (with_collections(Policy::Always), with_collections(Policy::Never));
    let (store, deferred) = (replica.engine.store(), replica.engine.store().deferred_bytes());
    for index in 0..SEGMENTS.into() {
        store.generations().compact_segment(index, &|_| false, &|_, _| Ok(())).unwrap();
    }
    assert_eq!(store.deferred_bytes(), deferred);
    fill(&replica.disk, 0);
    let cut = replica.engine.checkpoints().cut(Instance::new(1).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new());
    assert!(cut.unwrap().segments.iter().map(|cut| cut.totals).eq(reference.state().totals));
}

#[test]
fn handoff_compares_with_the_deferred_version() {
    let replica = with_collections(Policy::Never);
    let (store, key) = (replica.engine.store(), Key::from(b"list"));
    let (digests, revision) = (store.digests(), store.revision_of(key).unwrap());
    assert_eq!(revision.index(), 399);
    let older = Instance::new(1).unwrap().revision(398);
    let version = Version { key, value_type: ValueType::String, value: b"older", revision: older, expires_at_ms: 0 };
    store.set_adopting(true);
    store.handoff_receiver().adopt(&version).unwrap();
    assert_eq!(store.digests(), digests);
}

#[test]
fn corruption_under_a_deferred_version_fails_the_cut_and_the_pin() {
    let replica = with_collections(Policy::Never);
    let (store, key) = (replica.engine.store(), Key::from(b"list"));
    let id = store.hash(key).segment(SEGMENTS);
    let guard = store.lock_segment(id.index()).unwrap();
    let offset = guard.installed().newest(store.hash(key), key).unwrap().unwrap().offset();
    let path = store.place().segment_path(id, guard.installed().generation());
    drop(guard);
    replica.disk.flip_bit(&path, offset + 33, 0).unwrap();
    let cut = replica.engine.checkpoints().cut(Instance::new(1).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new());
    assert!(matches!(cut, Err(Fault::Corrupt { path: found, .. }) if found == path));
    let length = on_list("list", ListOperation::Length);
    assert!(matches!(store.pin(Instance::MAX, 0).read(&length), Err(Fault::Corrupt { .. })));
    assert_eq!(store.read_local(&length, ReadTime::at(0)).unwrap(), Some(Reply::Integer(400)));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn memory_is_bounded_and_a_cut_is_prepared_in_slices() {
    let (environment, ..) = environment(1, 16 << 20);
    let options =
        EngineOptions { segments: 16, log_file_len: 8 << 20, max_value_len: 1 << 20, ..EngineOptions::default() };
    let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
    let (store, mut peak) = (engine.store(), (0, 0));
    for (number, instance) in (0..24_000_u64).zip(1..) {
        // One long list, and many short ones.
        let key = if number % 2 == 0 { "long".into() } else { format!("short {}", number % 6000).into() };
        let operation =
            ListOperation::Push { side: Side::Left, elements: vec![vec![0; 480].into()], only_if_exists: false };
        let context =
            Context { revision: Instance::new(instance).unwrap().revision(0), now_ms: 0, max_value_len: 1 << 20 };
        store.execute(&ListCommand::One { key, operation }.into(), context).unwrap();
        peak = (peak.0.max(store.deferred_bytes()), peak.1.max(store.resident_bytes()));
    }
    assert!((2 << 20..=4 << 20).contains(&peak.0) && peak.1 <= 12 << 20, "{peak:?}");
    assert!(!store.prepare_cut().unwrap());
    assert!((0..8).any(|_| store.prepare_cut().unwrap()));
    assert!(store.deferred_bytes() <= 1 << 20);
}

/// Each writer keeps the two lists of its own at the same length, which a reader must never see otherwise.
#[test]
fn concurrent_reads_see_whole_commands() {
    let replica = Replica::open(Policy::Never);
    let (store, is_done, pairs) = (replica.engine.store(), AtomicBool::new(false), [["a", "b"], ["c", "d"]]);
    let read = |keys: [&'static str; 2]| {
        let all = keys.map(|key| on_list(key, ListOperation::Range(Indexes::ALL)));
        if let Some(reply) = store.read_local(&transaction(all.into(), false), ReadTime::at(0)).unwrap() {
            assert!(matches!(&reply, Reply::Transaction(lists) if lists[0] == lists[1]), "{reply:?}");
        }
    };
    std::thread::scope(|scope| {
        let writers = pairs.into_iter().zip(1..).map(|(keys, instance)| {
            let batch = batch_of(instance, 0, vec![transaction(keys.map(push).into(), false); 200]);
            scope.spawn(move || {
                batch.iter().for_each(|(command, context)| drop(store.execute(command, *context).unwrap()))
            })
        });
        let writers: Vec<_> = writers.collect();
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                pairs.into_iter().for_each(read);
                store.disturb(round).unwrap();
            }
        });
        let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok));
    });
    let length = store.read_local(&on_list("d", ListOperation::Length), ReadTime::at(0)).unwrap();
    assert_eq!(length, Some(Reply::Integer(200)));
}
