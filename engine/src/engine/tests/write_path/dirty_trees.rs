//! What must hold while a tree is newer than its records.

use super::{Policy, Replica, SEGMENTS, add, batch_of, on_list, push, transaction, with_collections};
use crate::command::family::collection::Indexes;
use crate::command::family::keyspace::ExpiryRule;
use crate::command::family::list::{ListOperation, Side};
use crate::command::family::set::{SetOperation, SetOperator};
use crate::command::{
    Command, Context, DatabaseCommand, Expiry, Head, KeyspaceCommand, ListCommand, Precondition, Put, PutMode,
    ReadTime, Reply, SetCommand, StringCommand, Transaction,
};
use crate::engine::tests::full_disk::fill;
use crate::engine::{Engine, EngineOptions, Store, Version};
use crate::env::memory::MemoryBudget;
use crate::env::sim::environment;
use crate::error::Fault;
use crate::key::{Key, KeyBuf, ValueType};
use crate::position::{Instance, LogPosition};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

fn held(store: &Store) -> u64 {
    store.held_bytes().sum()
}

fn read(store: &Store, command: &Command) -> Reply {
    store.read_local(command, ReadTime::at(0)).unwrap().unwrap()
}

fn pop(side: Side, count: u64) -> Command {
    on_list("list", ListOperation::Pop { side, count: Some(count) })
}

fn expire(key: &'static str, at_ms: i64) -> Command {
    KeyspaceCommand::SetExpiry { key: key.into(), expiry: Expiry::AtMs(at_ms), rule: ExpiryRule::Always }.into()
}

/// Asserts that a history leaves the same records and tombstones with dirty trees as without.
fn assert_like_reference(history: impl Fn(&mut Replica)) {
    let [reference, dirty] = [Policy::Always, Policy::Never].map(|policy| {
        let mut replica = with_collections(policy);
        history(&mut replica);
        replica.state()
    });
    assert_eq!(dirty, reference);
}

/// Flips a bit in a record, `offset` bytes after its start. Returns the file.
fn damage(replica: &Replica, key: Key<'_>, offset: u64) -> std::path::PathBuf {
    let store = replica.engine.store();
    let guard = store.lock_segment(store.hash(key).segment(SEGMENTS).index()).unwrap();
    let start = guard.installed().newest(store.hash(key), key).unwrap().unwrap().offset();
    let path = store.place().segment_path(guard.id(), guard.installed().generation());
    drop(guard);
    replica.disk.flip_bit(&path, start + offset, 0).unwrap();
    path
}

#[test]
fn hot_collection_is_written_once() {
    let replica = with_collections(Policy::Never);
    let store = replica.engine.store();
    assert!(held(store) > 4 * store.live_bytes(), "{} are held, {} are live", held(store), store.live_bytes());
    replica.state();
    assert_eq!(held(store), 0);
    assert!(store.written_bytes() <= 2 * store.live_bytes(), "{} for {}", store.written_bytes(), store.live_bytes());
}

#[test]
fn reads_and_changes_of_expiry_write_nothing_back() {
    let mut replica = with_collections(Policy::Never);
    let (source, destination) = ("list".into(), "other".into());
    replica.execute(&batch_of(2, 1000, vec![push("other"); 20]));
    let before = held(replica.engine.store());
    let commands = [
        on_list("list", ListOperation::Range(Indexes::ALL)),
        KeyspaceCommand::Exists { keys: vec!["list".into(), "set".into()] }.into(),
        ListCommand::Move { source, from: Side::Left, destination, to: Side::Left }.into(),
        expire("list", 5000),
        push("list"),
        DatabaseCommand::Scan { cursor: 0, limit: 100, pattern: None, type_name: None }.into(),
        DatabaseCommand::RandomKey { seed: 1 }.into(),
    ];
    assert!(!replica.execute(&batch_of(3, 1000, commands)).iter().any(Reply::is_failure));
    let store = replica.engine.store();
    assert_eq!(store.size_of(Key::from(b"list")).elements, 400);
    assert_eq!(store.revision_of(Key::from(b"list")), Some(Instance::new(3).unwrap().revision(4)));
    assert!(held(store) >= before, "{} of {before} bytes are still held", held(store));
}

#[test]
fn transaction_changes_its_trees_in_place_or_not_at_all() {
    let too_long = vec![vec![0; 1 << 20].into()].into();
    let fails = on_list("list", ListOperation::Push { side: Side::Left, elements: too_long, only_if_exists: false });
    let commands = [
        transaction(vec![push("list"), add("set", 100), pop(Side::Right, 30), push("list")], false),
        transaction(vec![pop(Side::Left, 30), add("set", 101), fails.clone(), push("list")], false),
        transaction(vec![pop(Side::Left, 30), add("set", 102), fails], true),
    ];
    assert_like_reference(|replica| drop(replica.execute(&batch_of(2, 1000, commands.clone()))));
    let mut replica = with_collections(Policy::Never);
    let before = replica.engine.store().live_bytes();
    replica.execute(&batch_of(2, 1000, commands[..1].to_vec()));
    assert_eq!(replica.engine.store().live_bytes(), before);
}

/// A read leaves a small collection in memory without an index.
#[test]
fn range_is_removed_from_a_tree_that_was_only_read() {
    let mut replica = Replica::open(Policy::Always);
    replica.execute(&batch_of(1, 1000, vec![push("list"); 2]));
    replica.policy = Policy::Never;
    for _ in 0..2 {
        read(replica.engine.store(), &on_list("list", ListOperation::Range(Indexes::ALL)));
    }
    assert!(!replica.execute(&batch_of(2, 1000, [pop(Side::Left, 1)]))[0].is_failure());
    assert_eq!(read(replica.engine.store(), &on_list("list", ListOperation::Length)), Reply::Integer(1));
}

/// A key keeps moving between two names, of which one call must see exactly one.
#[test]
fn local_scan_sees_one_state_and_writes_nothing_back() {
    let replica = with_collections(Policy::Never);
    let (store, scan) =
        (replica.engine.store(), DatabaseCommand::Scan { cursor: 0, limit: 9999, pattern: None, type_name: None });
    let (before, scan) = (held(store), Command::from(scan));
    let count = || match read(store, &scan) {
        Reply::Array(ref page) if let [_, Reply::Array(keys)] = &page[..] => keys.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(count(), 2);
    assert!(matches!(read(store, &DatabaseCommand::RandomKey { seed: 1 }.into()), Reply::Bytes(_)));
    assert_eq!(held(store), before);

    let name = |number: usize| Bytes::from(format!("name {}", number % 7));
    store.execute(&Put::new(PutMode::Upsert, name(0), "value").into(), batch_of(2, 1000, [push("")])[0].1).unwrap();
    let rename = |it| KeyspaceCommand::Rename { source: name(it), destination: name(it + 1), replace: true }.into();
    with_concurrent_reads(store, vec![batch_of(3, 1000, (0..2000).map(rename))], || assert_eq!(count(), 3));
}

#[test]
fn chunked_string_changes_in_place() {
    let append = || StringCommand::Append { key: "string".into(), bytes: "ab".into() }.into();
    let overwrite = |offset| StringCommand::WritePart { key: "string".into(), offset, bytes: "xyz".into() }.into();
    let [reference, dirty] = [Policy::Always, Policy::Never].map(|policy| {
        let mut replica = Replica::open(policy);
        let commands = (0..10).map(|_| append()).chain((0..17).map(overwrite));
        let replies = replica.execute(&batch_of(1, 1000, commands));
        let is_dirty = held(replica.engine.store()) > 0;
        let value = read(replica.engine.store(), &StringCommand::Read { key: "string".into() }.into());
        (is_dirty, (replies, value, replica.state()))
    });
    assert_eq!((reference.0, dirty.0), (false, true));
    assert_eq!(dirty.1, reference.1);
}

#[test]
fn watch_sees_a_change_in_place() {
    let mut replica = with_collections(Policy::Never);
    let watched = |replica: &Replica| {
        let revision = replica.engine.store().read(Key::from(b"list"), 0, |stored| Some(stored?.revision)).unwrap();
        let preconditions = vec![Precondition { key: Key::from(b"list").to_buf(), revision }];
        let commands = vec![push("other")];
        Command::from(Transaction { preconditions, commands, all_or_nothing: false })
    };
    let commands = [push("list"), watched(&replica)];
    assert_eq!(replica.execute(&batch_of(2, 1000, commands))[1], Reply::Aborted);
    replica.execute(&batch_of(3, 1000, [push("list")]));
    assert_ne!(replica.execute(&batch_of(4, 1000, [watched(&replica)]))[0], Reply::Aborted);
}

#[test]
fn node_that_was_never_written_leaves_a_tombstone() {
    assert_like_reference(|replica| {
        replica.execute(&batch_of(2, 1000, vec![pop(Side::Left, 30); 13]));
        assert!(
            replica.state().records_and_tombstones.iter().filter(|(it, _)| it.starts_with("Removed")).count() > 100
        );
    });
}

#[test]
fn dirty_tree_that_expires_leaves_its_nodes_to_the_reaper() {
    for last in [KeyspaceCommand::Sweep { keys: vec!["list".into()] }.into(), push("list")] {
        assert_like_reference(|replica| {
            replica.execute(&batch_of(2, 1000, [expire("list", 2000), pop(Side::Right, 10), push("list")]));
            replica.execute(&batch_of(3, 2000, [last.clone()]));
            assert_eq!(replica.engine.store().orphan_count(), 1);
        });
    }
}

#[test]
fn write_in_place_wakes_a_blocked_reader() {
    let mut replica = with_collections(Policy::Never);
    let changes = Arc::clone(replica.engine.store().changes());
    changes.watch(Key::from(b"list").to_buf());
    let poll = || changes.poll_changed(&std::task::Context::from_waker(Waker::noop())).is_ready();
    assert!(!poll());
    replica.execute(&batch_of(2, 1000, [push("list")]));
    assert!(poll());
}

#[test]
fn compaction_keeps_the_space_of_dirty_trees() {
    let (reference, replica) = (with_collections(Policy::Always), with_collections(Policy::Never));
    let (store, before) = (replica.engine.store(), held(replica.engine.store()));
    for index in 0..SEGMENTS.into() {
        store.generations().compact_segment(index, &|_| false, &|_, _| Ok(())).unwrap();
    }
    assert_eq!(held(store), before);
    fill(&replica.disk, 0);
    let cut = replica.engine.checkpoints().cut(Instance::new(1).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new());
    assert!(cut.unwrap().segments.iter().map(|cut| cut.totals).eq(reference.state().totals));
}

#[test]
fn handoff_compares_with_the_dirty_version() {
    let replica = with_collections(Policy::Never);
    let (store, key) = (replica.engine.store(), Key::from(b"list"));
    let (digests, revision) = (store.digests().unwrap(), store.revision_of(key).unwrap());
    assert_eq!(revision.index(), 399);
    let older = Instance::new(1).unwrap().revision(398);
    let version = Version { key, value_type: ValueType::String, value: b"older", revision: older, expires_at_ms: 0 };
    store.set_adopting(true);
    store.handoff_receiver().adopt(&version).unwrap();
    assert_eq!(store.digests().unwrap(), digests);
}

/// Returns a replica whose list is only in its records, and the key of the list's last leaf.
fn with_cold_list() -> (Replica, KeyBuf) {
    let replica = with_collections(Policy::Never);
    let store = replica.engine.store();
    [0, 1].into_iter().for_each(|choice| store.disturb(choice).unwrap());
    let tree = store.read(Key::from(b"list"), 0, |stored| Head::of(stored?)?.tree).unwrap().unwrap();
    // The root has moved to node 1 and was split. All later elements were pushed to the left.
    let last = tree.node(2).key().to_buf();
    (replica, last)
}

/// Makes the list dirty, and then executes a command that changes many leaves before it reaches the last one.
fn change_all_leaves(replica: &mut Replica) -> Fault {
    replica.execute(&batch_of(2, 1000, vec![push("list"); 20]));
    let (store, length) = (replica.engine.store(), on_list("list", ListOperation::Length));
    assert!(held(store) > 0);
    let digests = store.digests().unwrap();
    let (remove, context) =
        batch_of(3, 1000, [on_list("list", ListOperation::Remove { element: "element".into(), count: 0 })]).remove(0);
    let fault = store.execute(&remove, context).unwrap_err();
    assert_eq!((read(store, &length), store.digests().unwrap()), (Reply::Integer(420), digests));
    assert_eq!(replica.execute(&batch_of(4, 1000, [push("list")])), [Reply::Integer(421)]);
    fault
}

#[test]
fn corrupt_node_fails_a_command_and_costs_no_earlier_write() {
    let (mut replica, last) = with_cold_list();
    let path = damage(&replica, last.as_key(), crate::key::record_len(last.name.len(), 0) + 4);
    let fault = change_all_leaves(&mut replica);
    assert!(matches!(&fault, Fault::Corrupt { path: found, .. } if *found == path), "{fault}");
}

#[test]
fn undelivered_node_fails_a_command_and_costs_no_earlier_write() {
    let (mut replica, last) = with_cold_list();
    replica.engine.store().set_adopting(true);
    replica.engine.store().handoff_receiver().disown(std::slice::from_ref(&last), Instance::ZERO.revision(0)).unwrap();
    let fault = change_all_leaves(&mut replica);
    assert!(matches!(&fault, Fault::Missing(keys) if *keys == [last]), "{fault}");
}

#[test]
fn corruption_under_a_dirty_head_fails_the_cut_and_the_pin() {
    let replica = with_collections(Policy::Never);
    let (store, path) = (replica.engine.store(), damage(&replica, Key::from(b"list"), 33));
    let cut = replica.engine.checkpoints().cut(Instance::new(1).unwrap(), 0, LogPosition::ZERO, Vec::new(), Vec::new());
    assert!(matches!(cut, Err(Fault::Corrupt { path: found, .. }) if found == path));
    let length = on_list("list", ListOperation::Length);
    assert!(matches!(store.pin(Instance::MAX, 0).read(&length), Err(Fault::Corrupt { .. })));
    assert_eq!(read(store, &length), Reply::Integer(400));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn all_trees_share_one_limit_and_a_cut_is_prepared_in_slices() {
    let (environment, ..) = environment(1, 32 << 20);
    let options =
        EngineOptions { segments: 16, log_file_len: 8 << 20, max_value_len: 1 << 20, ..EngineOptions::default() };
    let (engine, _) = Engine::open(environment, Path::new("/data"), options).unwrap();
    let (store, budget, mut peak) = (engine.store(), MemoryBudget::new(512 << 20), (0, 0));
    store.set_memory_budget(budget);
    for (number, instance) in (0..80_000_u64).zip(1..) {
        // One set of twice the limit that is written at random places, and many small ones that are each hot briefly.
        let key = if number % 2 == 0 { "large".into() } else { format!("small {}", number / 8).into() };
        let operation = SetOperation::Add(vec![format!("{number:0400}").into()]);
        let context =
            Context { revision: Instance::new(instance).unwrap().revision(0), now_ms: 0, max_value_len: 1 << 20 };
        assert_eq!(store.execute(&SetCommand::One { key, operation }.into(), context).unwrap(), Reply::Integer(1));
        if number % 16 == 0 {
            peak = (peak.0.max(held(store)), peak.1.max(store.resident_bytes()));
        }
    }
    assert!((3 << 20..=4 << 20).contains(&peak.0) && (15 << 20..=18 << 20).contains(&peak.1), "{peak:?}");
    assert!(!store.prepare_cut().unwrap());
    assert!((0..4).any(|_| store.prepare_cut().unwrap()));
    assert!(held(store) <= 1 << 20);
    let length = SetCommand::One { key: "large".into(), operation: SetOperation::Length };
    assert_eq!(read(store, &length.into()), Reply::Integer(40_000));
}

/// Executes each batch on a thread of its own, while another one calls `read` and disturbs the trees.
fn with_concurrent_reads(store: &Store, batches: Vec<Vec<(Command, Context)>>, read: impl Fn() + Sync) {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let execute = |(command, context): &(Command, Context)| drop(store.execute(command, *context).unwrap());
        let writers = Vec::from_iter(batches.iter().map(|batch| scope.spawn(move || batch.iter().for_each(execute))));
        scope.spawn(|| {
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                read();
                store.disturb(round).unwrap();
            }
        });
        let results: Vec<_> = writers.into_iter().map(|writer| writer.join()).collect();
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok));
    });
}

/// Each writer keeps the two lists of its own at the same length, which a reader must never see otherwise.
#[test]
fn concurrent_reads_see_whole_transactions() {
    let replica = Replica::open(Policy::Never);
    let (store, pairs) = (replica.engine.store(), [["a", "b"], ["c", "d"]]);
    let batch = |keys: [_; 2], instance| batch_of(instance, 0, vec![transaction(keys.map(push).into(), false); 200]);
    with_concurrent_reads(store, vec![batch(pairs[0], 1), batch(pairs[1], 2)], || {
        for keys in pairs {
            let all = keys.map(|key| on_list(key, ListOperation::Range(Indexes::ALL)));
            if let Some(reply) = store.read_local(&transaction(all.into(), false), ReadTime::at(0)).unwrap() {
                assert!(matches!(&reply, Reply::Transaction(lists) if lists[0] == lists[1]), "{reply:?}");
            }
        }
    });
    assert_eq!(read(store, &on_list("d", ListOperation::Length)), Reply::Integer(200));
}

/// Members move between two sets in place, so their union never changes. The sets also become empty and are created.
#[test]
fn reads_of_several_keys_are_atomic_against_writes_in_place() {
    const MEMBERS: usize = 12;
    let mut replica = Replica::open(Policy::Never);
    replica.execute(&batch_of(1, 0, (0..MEMBERS).map(|member| add("a", member))));
    let moves = (0..100 * MEMBERS).map(|number| {
        let [source, destination] = if (number / MEMBERS).is_multiple_of(2) { ["a", "b"] } else { ["b", "a"] };
        let member = (number % MEMBERS).to_string().into();
        SetCommand::Move { source: source.into(), destination: destination.into(), member }.into()
    });
    let union: Command =
        SetCommand::Combine { operator: SetOperator::Union, sources: vec!["a".into(), "b".into()], destination: None }
            .into();
    let lengths = ["a", "b"].map(|key| SetCommand::One { key: key.into(), operation: SetOperation::Length }.into());
    let (store, lengths) = (replica.engine.store(), transaction(lengths.into(), false));
    with_concurrent_reads(store, vec![batch_of(2, 0, moves)], || {
        for command in [&union, &union, &lengths] {
            match store.read_local(command, ReadTime::at(0)).unwrap() {
                Some(Reply::Sequence(members)) => assert_eq!(members.elements(), MEMBERS),
                Some(Reply::Transaction(lengths)) => {
                    assert!(matches!(lengths[..], [Reply::Integer(a), Reply::Integer(b)] if a + b == MEMBERS as i64));
                }
                other => assert_eq!(other, None),
            }
        }
    });
}
