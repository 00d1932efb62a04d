//! Engine tests on real and simulated disks.

mod backups;
mod checkpoints;
mod collection_defects;
mod compaction;
mod corruption;
mod deliveries;
mod expiry;
mod full_disk;
mod handoff;
mod hard_links;
mod images;
mod install;
mod model;
mod obsolete_files;
mod pages;
mod reaping;
mod restore;
mod salvage;
mod scrub;
mod syncs;
mod threads;
mod write_cost;
mod write_path;

use super::{Engine, EngineOptions, ExpiryCursor, Identity, Pinning, Version};
use crate::command::{
    Command, Context, DatabaseCommand, KeyspaceCommand, Put, PutMode, Range, RangeQuery, Reply, StringCommand,
    Transaction,
};
use crate::directory::OpenDirectory;
use crate::env::Environment;
use crate::key::{KeyBuf, Space, ValueType};
use crate::pacing::writeback::Writeback;
use crate::position::{Instance, Revision};
use crate::segment::{Place, Segment};
use crate::testing::state::scan_all;
use bytes::Bytes;
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

pub(crate) fn options() -> EngineOptions {
    EngineOptions { segments: 4, log_file_len: 1 << 20, max_value_len: 100_000, ..EngineOptions::default() }
}

pub(crate) fn writeback(engine: &Engine) -> &Writeback {
    engine.maintenance().writeback()
}

/// Opens an engine whose segment files hold at most 1 MiB.
fn open_with_small_segments(root: &Path, options: EngineOptions) -> Engine {
    let (data, writer) = OpenDirectory::open(Environment::real(), root, options).unwrap();
    Engine::load(Place { capacity: 1 << 20, ..data.place() }, data, writer, None).unwrap().0
}

fn context(number: u64) -> Context {
    Context { revision: Instance::new(number).unwrap().revision(0), now_ms: 1_000, max_value_len: 100_000 }
}

pub(crate) fn put(engine: &Engine, number: u64, key: &str, value: impl Into<Bytes>) {
    let command = Command::from(Put::new(PutMode::Upsert, Bytes::from(key.to_string()), value));
    let reply = engine.store().execute(&command, context(number)).unwrap();
    assert_eq!(reply, Reply::Written(context(number).revision));
}

pub(crate) fn get(engine: &Engine, key: &str) -> Option<Vec<u8>> {
    engine.store().read(key.as_bytes().into(), 1_000, |stored| stored.map(|stored| stored.value.to_vec())).unwrap()
}

/// Returns the keys that have expired at `now_ms`. The first search maps what the installs have not read.
pub(crate) fn expired_keys(engine: &Engine, now_ms: u64) -> Vec<KeyBuf> {
    (0..engine.store().segment_count()).for_each(|segment| drop(engine.store().install_segment(segment)));
    let search = || engine.maintenance().expired_keys(&mut ExpiryCursor::default(), now_ms, |_| true);
    search();
    search().keys
}

fn keys(reply: Reply) -> Vec<String> {
    let Reply::Entries { entries, .. } = reply else { panic!("{reply:?}") };
    entries.iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()).collect()
}

/// Returns the disk space of the segment files, images and checkpoints. Hard links have the same name, and count once.
fn allocated_bytes(engine: &Engine) -> u64 {
    let (disk, directory) = (&engine.environment().disk, engine.directory());
    let mut folders = vec![directory.segments(), directory.images()];
    folders.extend(disk.list(&directory.checkpoints()).unwrap().iter().map(|name| directory.checkpoints().join(name)));
    let mut sizes = std::collections::BTreeMap::new();
    for folder in folders {
        for name in disk.list(&folder).unwrap() {
            let allocated = disk.metadata(&folder.join(&name)).unwrap().allocated;
            sizes.entry(name).or_insert(allocated);
        }
    }
    sizes.values().sum()
}

#[test]
fn overwrite_preserves_newer_out_of_order_write() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    engine.store().note_ahead(Instance::new(5).unwrap());
    put(&engine, 5, "a", "new");
    let entries = vec![("a".into(), "old".into()), ("b".into(), "old".into())];
    engine
        .store()
        .execute(&Command::from(StringCommand::PutMany { entries, only_if_none_exists: false }), context(3))
        .unwrap();
    assert_eq!([get(&engine, "a"), get(&engine, "b")], [Some(b"new".to_vec()), Some(b"old".to_vec())]);
    let revisions = ["a", "b", "c"].map(|key| engine.store().revision_of(key.as_bytes().into()));
    assert_eq!(revisions, [Some(context(5).revision), Some(context(3).revision), None]);
}

#[test]
fn directory_opens_after_flush_exhausts_generations() {
    let folder = tempfile::tempdir().unwrap();
    let open = || Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    {
        let (engine, opened) = open();
        engine.store().layout().set_next_generation(u32::MAX - 2);
        for number in [1, 2] {
            engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(number)).unwrap();
        }
        put(&engine, 3, "key", "value");
        let refusal =
            engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(4)).unwrap_err().to_string();
        assert!(refusal.contains("has run out of file generation numbers"), "{refusal}");
        let cut = engine
            .checkpoints()
            .cut(Instance::new(3).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
            .unwrap();
        engine.checkpoint(&cut, true).unwrap();
    }
    assert_eq!(get(&open().0, "key"), Some(b"value".to_vec()));
}

#[test]
fn checkpoint_restores_state() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let expected: Vec<String> = (0..3000).map(|number| format!("key:{number:05}")).collect();
    {
        let (engine, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
        for (number, key) in expected.iter().enumerate() {
            put(&engine, number as u64 + 1, key, format!("value {number}"));
        }
        for number in 0..1500 {
            put(&engine, 3001 + number, &expected[number as usize], "again");
        }
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
        let cut = engine
            .checkpoints()
            .cut(Instance::new(4500).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
            .unwrap();
        engine.checkpoint(&cut, true).unwrap();
        put(&engine, 4501, "lost", "not in the checkpoint, and not in a log");
    }
    let (engine, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
    assert_eq!(opened.manifest.instance.get(), 4500);
    assert_eq!(engine.store().installed_count(), 0);
    assert_eq!(engine.store().key_count(), 3000);
    assert_eq!(get(&engine, "lost"), None);
    for (number, key) in expected.iter().enumerate() {
        let value = if number < 1500 { "again".into() } else { format!("value {number}") };
        assert_eq!(get(&engine, key), Some(value.into_bytes()), "{key}");
    }
    let all = engine
        .store()
        .execute(&Command::from(DatabaseCommand::ReadRange(RangeQuery::new(Range::all(), 10_000))), context(5000))
        .unwrap();
    assert_eq!(keys(all), expected);
    for segment in 0..4 {
        engine.store().scrub(segment).unwrap();
    }
}

#[test]
fn compaction_keeps_live_data_and_pinned_versions() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let engine = Arc::new(engine);
    for number in 0..1000 {
        put(&engine, number + 1, &format!("k{number:04}"), vec![1; 1000]);
    }
    let pinned = engine.store().pin(Instance::new(1000).unwrap(), 1_000);
    for round in 0..4 {
        for number in 0..1000 {
            // Grow the value each round: one of the same length would be updated in place.
            let value = vec![2; 1000 + 8 * round as usize];
            put(&engine, 2000 + round * 1000 + number, &format!("k{number:04}"), value);
        }
    }
    for number in 0..500 {
        let key = Bytes::from(format!("k{number:04}"));
        engine
            .store()
            .execute(&Command::from(KeyspaceCommand::Delete { keys: vec![key] }), context(10_000 + number))
            .unwrap();
    }
    let before = engine.store().segment_cuts();
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    let after = engine.store().segment_cuts();
    for (before, after) in before.iter().zip(&after) {
        assert_eq!(before.totals, after.totals);
        assert!(after.generation > before.generation && after.length < before.length / 4);
    }
    assert_eq!((get(&engine, "k0499"), get(&engine, "k0500")), (None, Some(vec![2; 1024])));
    let query =
        Command::from(DatabaseCommand::ReadRange(RangeQuery { limit: 5000, ..RangeQuery::new(Range::all(), 0) }));
    let Reply::Entries { entries, .. } = pinned.read(&query).unwrap() else { panic!() };
    assert_eq!(entries.len(), 1000);
    assert!(entries.iter().all(|entry| entry.version.value == vec![1; 1000]));
    assert_eq!(pinned.read_key(b"k0001".into(), |stored| stored.unwrap().value[0]).unwrap(), 1);
    assert_eq!(keys(engine.store().execute(&query, context(20_000)).unwrap()).len(), 500);
    drop(pinned);
}

/// Compacting would free little, because the data that the cut needs stays on disk anyway.
#[test]
fn long_lived_pin_defers_compaction() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let engine = Arc::new(engine);
    let overwrite = |round: usize| {
        for number in 0..1000 {
            let instance = 1 + round as u64 * 1000 + number;
            put(&engine, instance, &format!("k{number:04}"), vec![1; 1000 + 8 * round]);
        }
    };
    overwrite(0);
    let pinned = engine.store().pin_for(Pinning::Recovery, Instance::new(1000).unwrap(), 1_000);
    (1..3).for_each(overwrite);
    assert!(!engine.maintenance().maintain(&|_| ()).unwrap(), "two thirds are dead");
    let _of_a_read = engine.store().pin(Instance::new(3000).unwrap(), 1_000);
    drop(pinned);
    assert!(engine.maintenance().maintain(&|_| ()).unwrap(), "read pins must not defer compaction");
}

/// If their tombstones were dropped, older versions from the donor would resurrect the keys.
#[test]
fn deletes_during_handoff_survive_running_compaction() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    for round in 0..3 {
        for number in 0..1000 {
            let instance = 1 + round as u64 * 1000 + number;
            put(&engine, instance, &format!("k{number:04}"), vec![1; 1000 + 8 * round]);
        }
    }
    let has_begun = Cell::new(false);
    let meanwhile = |_| {
        if !has_begun.replace(true) {
            engine.store().set_adopting(true);
            for number in 0..1000 {
                let key = Bytes::from(format!("k{number:04}"));
                engine
                    .store()
                    .execute(&Command::from(KeyspaceCommand::Delete { keys: vec![key] }), context(10_000 + number))
                    .unwrap();
            }
        }
    };
    while engine.maintenance().maintain(&meanwhile).unwrap() {}
    assert!(has_begun.get());
    for number in 0..1000 {
        let key = format!("k{number:04}");
        let revision = Instance::new(3000).unwrap().revision(0);
        engine
            .store()
            .handoff_receiver()
            .adopt(&Version {
                key: key.as_bytes().into(),
                value_type: ValueType::String,
                value: b"old",
                revision,
                expires_at_ms: 0,
            })
            .unwrap();
        assert_eq!(get(&engine, &key), None, "{key}");
    }
}

/// With back-to-back range reads, some cut is pinned at every moment.
#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn retired_generations_are_kept_only_while_pinned() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let engine = Arc::new(engine);
    let mut instance = 0;
    let mut overwrite = || {
        for round in 0..6 {
            for number in 0..1000 {
                instance += 1;
                put(&engine, instance, &format!("k{number:04}"), vec![1; 1000 + 8 * round]);
            }
        }
        while engine.maintenance().maintain(&|_| ()).unwrap() {}
        Instance::new(instance).unwrap()
    };
    let pin = |at| engine.store().pin(at, 1_000);
    let kept = || engine.store().segments().iter().map(Segment::retired).max();
    let mut pinned = pin(overwrite());
    for _ in 0..4 {
        let at = overwrite();
        let next = pin(at);
        assert_eq!(kept(), Some(1));
        let count = pinned.read(&Command::from(DatabaseCommand::Count)).unwrap();
        assert_eq!(count, Reply::Integer(1000));
        drop(std::mem::replace(&mut pinned, next));
        assert_eq!(kept(), Some(0), "generations older than the pinned cut are freed");
    }
    drop(pinned);
    // Freeing what a hand-off pinned is slow and the unpinning thread serves clients, so maintenance does it.
    let lasting = engine.store().pin_for(Pinning::Recovery, overwrite(), 1_000);
    overwrite();
    drop(lasting);
    assert_eq!(kept(), Some(1));
    engine.maintenance().maintain(&|_| ()).unwrap();
    assert_eq!(kept(), Some(0));
    // A generation created and replaced while a cut is pinned is not retained.
    let pinned = pin(overwrite());
    for _ in 0..3 {
        overwrite();
    }
    assert_eq!(kept(), Some(1));
    drop(pinned);
    assert_eq!(kept(), Some(0));
}

#[test]
#[cfg_attr(feature = "quick-test", ignore = "slow unless optimized")]
fn segment_is_compacted_before_reaching_capacity() {
    let folder = tempfile::tempdir().unwrap();
    let engine = open_with_small_segments(&folder.path().join("data"), options());
    // Live data fills three fifths of the capacity.
    for instance in 0..20_000_u64 {
        put(&engine, instance + 1, &format!("k{:04}", instance % 2400), vec![1; 1000 + 8 * (instance / 2400) as usize]);
        if instance % 100 == 0 {
            while engine.maintenance().maintain(&|_| ()).unwrap() {}
        }
    }
    assert_eq!(engine.store().key_count(), 2400);
}

#[test]
fn scan_visits_keys_once_and_flush_clears_all() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    for number in 0..5000 {
        put(&engine, number + 1, &format!("k{number}"), "v");
        if number == 3000 {
            while engine.maintenance().maintain(&|_| ()).unwrap() {}
        }
    }
    let mut found = scan_all(Space::DEFAULT, 10, |command| engine.store().execute(command, context(6000)).unwrap());
    assert_eq!(found.len(), 5000);
    found.sort();
    found.dedup();
    assert_eq!(found.len(), 5000);
    engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(7000)).unwrap();
    assert_eq!((engine.store().key_count(), get(&engine, "k1")), (0, None));
    put(&engine, 7001, "k1", "new");
    assert_eq!(get(&engine, "k1"), Some(b"new".to_vec()));
    let revision = engine.store().read(b"k1".into(), 0, |stored| stored.unwrap().revision).unwrap();
    assert!(revision > Revision::ZERO);
}

#[test]
fn flushed_files_are_removed_unless_cut_needs_them() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, opened) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let engine = Arc::new(engine);
    let fill = |first: u64| (first..first + 99).for_each(|number| put(&engine, number, &format!("k{number}"), "v"));
    fill(1);
    let cut = engine
        .checkpoints()
        .cut(Instance::new(99).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
        .unwrap();
    for round in 1..=10 {
        engine.store().execute(&Command::from(DatabaseCommand::FlushAll), context(100 * round)).unwrap();
        fill(100 * round + 1);
        drop(engine.store().pin(Instance::new(100 * round + 99).unwrap(), 1_000));
    }
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
    assert_eq!(std::fs::read_dir(engine.directory().segments()).unwrap().count(), 2 * 4);
    assert_eq!(engine.checkpoint(&cut, false).unwrap().keys, 99);
}

#[test]
fn single_key_transaction_locks_only_its_segments() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let write = |key: &'static str| Command::from(Put::new(PutMode::Upsert, key, "v"));
    let delete = Command::from(KeyspaceCommand::Delete { keys: vec!["a".into()] });
    let commands = vec![write("a"), delete, write("b")];
    let transaction = Transaction { preconditions: Vec::new(), commands, all_or_nothing: true };
    let reply = engine.store().execute(&Command::from(transaction), context(1)).unwrap();
    assert!(matches!(reply, Reply::Transaction(replies) if replies.len() == 3));
    assert_eq!((get(&engine, "a"), get(&engine, "b"), engine.store().key_count()), (None, Some(b"v".to_vec()), 1));
}

#[test]
fn uninstalled_segments_need_no_maintenance() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let (engine, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
    put(&engine, 1, "k", "v");
    engine
        .checkpoint(
            &engine
                .checkpoints()
                .cut(Instance::new(1).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
                .unwrap(),
            true,
        )
        .unwrap();
    drop((engine, opened));
    let (engine, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
    assert!(!engine.maintenance().maintain(&|_| ()).unwrap());
    engine.checkpoints().images().refresh_images(0).unwrap();
    engine.store().scrub(0).unwrap();
    engine
        .checkpoint(
            &engine
                .checkpoints()
                .cut(Instance::new(2).unwrap(), 1_000, opened.writer.end(), Vec::new(), Vec::new())
                .unwrap(),
            true,
        )
        .unwrap();
    assert_eq!(engine.store().installed_count(), 0);
    assert_eq!(get(&engine, "k"), Some(b"v".to_vec()));
}

#[test]
fn replicas_with_same_identity_share_shape() {
    let folder = tempfile::tempdir().unwrap();
    let identity = Identity { cluster: 7, seed: 8 };
    let options = EngineOptions { identity: Some(identity), ..options() };
    let open = |name: &str, options| Engine::open(Environment::real(), &folder.path().join(name), options).unwrap().0;
    let (first, second) = (open("first", options), open("second", options));
    assert_eq!(first.format().shape, second.format().shape);
    assert_eq!((first.format().shape.cluster, first.format().shape.seed), (7, 8));
    assert_ne!(first.format().directory, second.format().directory);
    let other = open("third", self::options());
    assert_ne!(other.format().shape.cluster, open("fourth", self::options()).format().shape.cluster);
    drop((first, other));
    // An existing directory keeps its identity.
    let refused = Engine::open(Environment::real(), &folder.path().join("third"), options).err().unwrap();
    assert!(refused.to_string().contains("holds the data of another cluster"), "{refused}");
    assert_eq!(open("first", options).format().shape, second.format().shape);
}

#[test]
fn checkpoint_preserves_ordering_state() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let (engine, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
    assert!(opened.manifest.ordering.is_empty());
    let cut = engine
        .checkpoints()
        .cut(Instance::new(1).unwrap(), 1_000, opened.writer.end(), Vec::new(), b"promise".to_vec())
        .unwrap();
    engine.checkpoint(&cut, false).unwrap();
    drop((engine, opened));
    let (_, opened) = Engine::open(Environment::real(), &root, options()).unwrap();
    assert_eq!(opened.manifest.ordering, b"promise");
}

#[test]
fn unusable_directory_is_rejected_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path().join("data");
    let refusal = |root: &std::path::Path| match Engine::open(Environment::real(), root, options()) {
        Ok(_) => panic!("opened"),
        Err(fault) => fault.to_string(),
    };
    std::fs::create_dir(&root).unwrap();
    std::fs::write(root.join("notes.txt"), "x").unwrap();
    assert!(refusal(&root).contains("notes.txt"));
    std::fs::remove_file(root.join("notes.txt")).unwrap();
    let (engine, _) = Engine::open(Environment::real(), &root, options()).unwrap();
    assert!(refusal(&root).contains("in use"));
    drop(engine);
    std::fs::write(root.join("notes.txt"), "x").unwrap();
    assert!(refusal(&root).contains("notes.txt"));
    std::fs::remove_file(root.join("notes.txt")).unwrap();
    std::fs::write(root.join("log/notes.txt"), "x").unwrap();
    assert!(refusal(&root).contains("notes.txt"));
    std::fs::remove_file(root.join("log/notes.txt")).unwrap();
    let manifest = root.join("checkpoints/0000000000000000/MANIFEST");
    std::fs::rename(&manifest, folder.path().join("aside")).unwrap();
    let text = refusal(&root);
    assert!(text.contains("MANIFEST is damaged at offset 0: the file is missing"), "{text}");
    std::fs::rename(folder.path().join("aside"), &manifest).unwrap();
    std::fs::remove_dir_all(root.join("log")).unwrap();
    assert!(refusal(&root).contains("partly deleted"));
    std::fs::create_dir(root.join("log")).unwrap();
    assert!(refusal(&root).contains("missing"));
    std::fs::remove_file(root.join("FORMAT")).unwrap();
    std::fs::remove_file(root.join("FORMAT.copy")).unwrap();
    assert!(refusal(&root).contains("partly deleted"));
    assert!(refusal(&folder.path().join("data/LOCK")).contains("not a folder"));
}

#[test]
fn write_transaction_locks_only_its_segments() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    let commands = |count: usize| {
        let mut commands = vec![
            Command::from(StringCommand::Increment { key: "n".into(), by: 5 }),
            Command::from(KeyspaceCommand::Delete { keys: vec!["n".into()] }),
            Command::from(StringCommand::Increment { key: "n".into(), by: 7 }),
        ];
        commands.extend((0..count).map(|_| Command::from(DatabaseCommand::Count)));
        commands
    };
    let transaction = |commands| {
        Command::from(crate::command::Transaction { preconditions: Vec::new(), commands, all_or_nothing: true })
    };
    let reply = engine.store().execute(&transaction(commands(0)), context(1)).unwrap();
    assert_eq!(reply, Reply::Transaction(vec![Reply::Integer(5), Reply::Integer(1), Reply::Integer(7)]));
    let Reply::Transaction(replies) = engine.store().execute(&transaction(commands(1)), context(2)).unwrap() else {
        panic!()
    };
    assert_eq!(replies.last(), Some(&Reply::Integer(1)), "a count makes it lock every segment");
}
