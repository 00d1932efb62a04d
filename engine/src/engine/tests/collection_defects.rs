//! Verification finds each defect that is planted in a collection whose records all have valid checksums.

use super::reaping::{Bench, TINY_NODES};
use crate::command::family::set::SetOperation;
use crate::command::{Head, SetCommand, View};
use crate::engine::Version;
use crate::key::{KeyBuf, Space, ValueType};
use crate::position::Revision;
use crate::testing::state::{MapState, Record, Records};

/// The records of a set with several levels.
struct Planted {
    records: Records,
    anchor: KeyBuf,
    /// A leaf that has a single entry, like all others.
    leaf: KeyBuf,
    other_leaf: KeyBuf,
    branch: KeyBuf,
    unused: KeyBuf,
}

impl Planted {
    fn edit(&mut self, key: KeyBuf, edit: impl FnOnce(&mut Vec<u8>)) {
        let record = self.records.get_mut(&key).unwrap();
        let mut value = record.value.to_vec();
        edit(&mut value);
        record.value = value.into();
    }

    fn copy(&mut self, from: KeyBuf, to: KeyBuf) {
        self.records.insert(to, self.records[&from].clone());
    }

    fn remove(&mut self, key: KeyBuf) -> &mut Planted {
        self.records.remove(&key).unwrap();
        self
    }
}

/// Plants a defect, and returns what verification reports.
fn report(plant: fn(&mut Planted)) -> String {
    let (bench, mut state) = (Bench::new(TINY_NODES), MapState::new());
    let operation = SetOperation::Add((0..100).map(|member| format!("{member:20}").into()).collect());
    state.execute(&SetCommand::One { key: "set".into(), operation }.into(), bench.context);
    let tree = Head::of(state.stored("set".into()).unwrap().unwrap()).unwrap().tree.unwrap();
    let node = |height, index| {
        let mut nodes = state.entries().iter().filter(|(key, it)| key.space == Space::NODES && it.value[0] == height);
        nodes.nth(index).unwrap().0.clone()
    };
    let mut planted = Planted {
        records: state.entries().clone(),
        anchor: tree.anchor().to_buf(),
        leaf: node(0, 20),
        other_leaf: node(0, 21),
        branch: node(1, 3),
        unused: tree.node(9999).key().to_buf(),
    };
    plant(&mut planted);
    for (key, Record { value_type, value, revision, expires_at_ms }) in planted.records {
        bench
            .engine
            .store()
            .handoff_receiver()
            .adopt(&Version { key: key.as_key(), value_type, value: &value, revision, expires_at_ms })
            .unwrap();
    }
    bench.damage().iter().map(ToString::to_string).collect()
}

#[track_caller]
fn finds(expected: &str, plant: fn(&mut Planted)) {
    let report = report(plant);
    assert!(report.contains(expected), "{report:?}");
}

#[test]
fn whole_trees_and_orphans_are_no_damage() {
    assert_eq!(report(|_| ()), "");
    assert_eq!(report(|it| _ = it.remove("set".into())), "");
    assert_eq!(report(|it| _ = it.remove(it.branch.clone()).remove("set".into())), "");
}

#[test]
fn defective_heads_and_anchors_are_found() {
    finds("the set 'set' in database 0: its head cannot be decoded", |it| it.edit("set".into(), |it| it.truncate(20)));
    finds("the hash 'h' in", |it| _ = it.records.insert("h".into(), Record::new(ValueType::Hash, vec![0, 1])));
    finds("sizes in its head", |it| it.edit("set".into(), |head| head[15] -= 1));
    finds("sizes in its head", |it| it.edit("set".into(), |head| head[17] -= 1));
    finds("still to be assigned", |it| it.edit("set".into(), |head| head[14] = 0));
    finds("anchor is missing", |it| _ = it.remove(it.anchor.clone()));
    finds("names another key", |it| it.edit(it.anchor.clone(), |anchor| anchor[0] = 1));
    finds("the set 'twin' in database 0: its anchor", |it| it.copy("set".into(), "twin".into()));
    finds("anchor of a deleted collection", |it| {
        it.edit(it.anchor.clone(), Vec::clear);
        it.remove("set".into());
    });
}

#[test]
fn defective_nodes_are_found() {
    finds("is missing, or linked twice", |it| _ = it.remove(it.leaf.clone()));
    finds("cannot be decoded", |it| it.edit(it.leaf.clone(), |leaf| leaf.truncate(5)));
    finds("wrong revision", |it| it.records.get_mut(&it.leaf).unwrap().revision = Revision::from_raw(1));
    finds("wrong height", |it| it.edit(it.branch.clone(), |branch| branch[0] += 1));
    finds("wrong count", |it| it.edit(it.leaf.clone(), |leaf| leaf[1] = 0));
    finds("out of order", |it| it.copy(it.leaf.clone(), it.other_leaf.clone()));
    finds("out of order", |it| it.copy(it.other_leaf.clone(), it.leaf.clone()));
    finds("has no link to it", |it| it.copy(it.leaf.clone(), it.unused.clone()));
    finds("has no anchor", |it| _ = it.remove(it.anchor.clone()).remove("set".into()));
    finds("invalid key", |it| it.copy(it.leaf.clone(), KeyBuf::new(Space::NODES, "short")));
}
