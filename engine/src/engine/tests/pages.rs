//! Reading a pinned cut in pages.

use super::{context, options, put};
use crate::command::family::hash::HashOperation;
use crate::command::{Command, DatabaseCommand, HashCommand, KeyspaceCommand, Order, Range, RangeQuery, RangeView};
use crate::command::{Reply, Stored, Walk};
use crate::engine::{Engine, Pinning};
use crate::env::Environment;
use crate::key::Space;
use crate::position::Instance;
use bytes::Bytes;

/// Keys of several lengths, which agree in more bytes than a merge keeps of them.
fn key(number: u64) -> String {
    format!("{}{}", ["a", "a long common prefix of keys:", "z"][number as usize % 3], number * 7919 % 10_007)
}

fn compact(engine: &Engine) {
    let _request = engine.maintenance().request_compaction();
    while engine.maintenance().maintain(&|_| ()).unwrap() {}
}

#[test]
fn pages_have_each_pinned_key_once_while_the_state_changes() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    for number in 1..=3000 {
        put(&engine, number, &key(number), "pinned");
        if number == 2000 {
            // The later keys are not in the image.
            compact(&engine);
        }
    }
    let (cut, mut instance) = (engine.store().pin(Instance::new(3000).unwrap(), 1_000), 3000);
    for (range, order) in [Range::all(), Range::prefix(b"a l")]
        .into_iter()
        .flat_map(|range| [Some(Order::Ascending), Some(Order::Descending), None].map(|order| (range.clone(), order)))
    {
        let mut found: Vec<Bytes> = Vec::new();
        for page in 1.. {
            let (last, before) = (found.last().cloned(), found.len());
            let mut visit = |key: &[u8], stored: Stored<'_>| {
                assert_eq!(stored.value, b"pinned");
                found.push(Bytes::copy_from_slice(key));
                if found.len() - before < page * 5 { Walk::On } else { Walk::Stop }
            };
            match (order, last) {
                (Some(order), Some(last)) => cut.walk(Space::DEFAULT, &range.after(last, order), order, &mut visit),
                (Some(order), None) => cut.walk(Space::DEFAULT, &range, order, &mut visit),
                (None, last) => cut.walk_unsorted(Space::DEFAULT, &range, last.as_ref(), &mut visit),
            }
            .unwrap();
            if found.len() == before {
                break;
            }
            // The same keys change again and again, with values that would fit in place.
            for number in (page as u64 % 2 + 1..4000).step_by(40) {
                instance += 2;
                put(&engine, instance - 1, &key(number), format!("{page:06}"));
                let delete = KeyspaceCommand::Delete { keys: vec![key(number + 2).into()] };
                engine.store().execute(&delete.into(), context(instance)).unwrap();
            }
            if page == 10 {
                compact(&engine);
            }
        }
        let mut expected = Vec::from_iter((1..=3000).map(|it| Bytes::from(key(it))).filter(|key| range.contains(key)));
        expected.sort_by(|a, b| order.unwrap_or(Order::Ascending).compare(a, b));
        if order.is_none() {
            found.sort();
        }
        assert!(found == expected, "{range:?} {order:?}");
    }
}

#[test]
fn pin_for_names_writes_back_no_tree() {
    let folder = tempfile::tempdir().unwrap();
    let (engine, _) = Engine::open(Environment::real(), &folder.path().join("data"), options()).unwrap();
    for number in 1..=2000_u64 {
        let entries = vec![(Bytes::from(number.to_string()), Bytes::from(vec![1; 50]))].into();
        let set = HashCommand { key: "hash".into(), operation: HashOperation::Set { entries, counts: true } };
        engine.store().execute(&set.into(), context(number)).unwrap();
    }
    let (store, instance) = (engine.store(), Instance::new(2000).unwrap());
    let before = store.file_bytes();
    let list = Command::from(DatabaseCommand::ListRange(RangeQuery::new(Range::all(), u32::MAX)));
    let listed = store.pin_for(Pinning::Names, instance, 1_000).read(&list).unwrap();
    assert_eq!((listed, store.file_bytes()), (Reply::Array(vec![Reply::Bytes("hash".into())]), before));
    drop(store.pin(instance, 1_000));
    assert!(store.file_bytes() > before, "the tree was dirty");
}
