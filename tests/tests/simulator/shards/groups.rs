//! Groups of slots that always move together. Each request stays within one group, as a real one stays within a slot.

use crate::checkers::scripts::TAG;
use crate::operations::ACCOUNTS;
use crate::queues::{NOT_A_LIST, QUEUES};
use crate::random_commands::PREFIX;
use skink_engine::command::{Command, Footprint};
use skink_engine::key::Space;
use skink_engine::key::slot::{Slot, SlotSet};
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The index of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group(usize);

static SLOTS: LazyLock<[SlotSet; Group::COUNT]> = LazyLock::new(|| {
    let numbered = |prefix: &'static str, count: usize| (0..count).map(move |number| format!("{prefix}{number}"));
    let names: [Vec<String>; Group::COUNT - 1] = [
        numbered(PREFIX, 6).chain([TAG.into()]).collect(),
        QUEUES.into_iter().chain([NOT_A_LIST]).map(String::from).collect(),
        numbered("key/", 24).chain(numbered("long/", 6)).collect(),
        numbered("account/", ACCOUNTS).chain(numbered("pair/", 6)).chain(["account/none".into()]).collect(),
        ["h", "l"].into_iter().flat_map(|initial| numbered(initial, 2)).collect(),
        ["s", "z", "x"].into_iter().flat_map(|initial| numbered(initial, 2)).collect(),
    ];
    let mut rest = SlotSet::all();
    std::array::from_fn(|index| {
        let Some(names) = names.get(index) else { return rest.clone() };
        let slots: SlotSet = names.iter().map(|name| Slot::of(name.as_bytes())).collect();
        assert!(rest.includes(&slots), "two groups share a slot");
        rest = rest.without(&slots);
        slots
    })
});

impl Group {
    pub const COUNT: usize = 7;
    /// The keys of scripts and of random commands.
    pub const ASSORTED: Group = Group(0);
    pub const QUEUES: Group = Group(1);
    /// All slots that no other group has. They hold the tags of batches.
    pub const REST: Group = Group(Group::COUNT - 1);

    pub fn all() -> impl Iterator<Item = Group> {
        (0..Group::COUNT).map(Group)
    }

    /// Returns the groups that these slots consist of.
    pub fn among(slots: &SlotSet) -> Vec<Group> {
        Group::all().filter(|group| slots.overlaps(group.slots())).collect()
    }

    pub fn of_key(name: &[u8]) -> Group {
        let slot = Slot::of(name);
        Group::all().find(|group| group.slots().contains(slot)).unwrap()
    }

    /// Returns the groups of the keys that a command names in database 0.
    pub fn touched_by(command: &Command) -> BTreeSet<Group> {
        let mut groups = BTreeSet::new();
        command.footprint(&mut |key, _| groups.extend((key.space == Space::DEFAULT).then(|| Group::of_key(key.name))));
        groups
    }

    /// Returns the group of a command, if it names keys of one group and touches nothing else.
    pub fn of_command(command: &Command) -> Option<Group> {
        let mut is_default = true;
        let footprint = command.footprint(&mut |key, _| is_default &= key.space == Space::DEFAULT);
        let groups = Group::touched_by(command);
        groups.first().copied().filter(|_| groups.len() == 1 && is_default && footprint == Footprint::Keys)
    }

    pub fn index(self) -> usize {
        self.0
    }

    pub fn slots(self) -> &'static SlotSet {
        &SLOTS[self.0]
    }
}
