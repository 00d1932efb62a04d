//! A plan: a command together with all that is known about it before it is evaluated.
//!
//! ```text
//! parse or decode --> Plan --> permissions, slots, admission, batch header, parallelizer, locks
//! ```
//!
//! A replica describes a command once, when it builds the plan. Every later stage reads the plan. A command that is
//! replaced by another, such as a pop with redelivery, gets a new one.
//!
//! The *parts* of a transaction are its commands. Any other command is its own only part.
//!
//! Each part's `Description` gives its keys, its *usage* of them (such as read, overwrite or delete), its *reach* into
//! their values (such as only the heads), and its *kind* of write, which decides how much of the disk's reserve it may
//! use. Its *footprint* says whether it touches only the keys that it names.

mod slots;

use super::action::{Action, Command, Precondition, Transaction};
use super::description::{Access, CostModel, Description, Footprint, Keys, KindRule, Reach, Usage, WriteKind};
use super::encoding::varint;
use super::reply::CommandError;
use super::sizes::MAX_KEYS_PER_COMMAND;
use crate::key::{Key, KeyHash, Space};
use crate::version::Since;
use smallvec::SmallVec;
use std::num::NonZeroU32;

/// The bytes that each part and each key add to a [size](Plan::size). A key's digest takes up to 6. The rest keeps a
/// batch of tiny commands from growing too much when it is decoded.
const PART_OVERHEAD: usize = 16;
const KEY_OVERHEAD: usize = 10;

/// A command with its keys, their hashes, its usage, its size and its cost model. Moving it moves one pointer.
#[derive(Debug, Clone)]
pub struct Plan(Box<Planned>);

#[derive(Debug, Clone)]
struct Planned {
    command: Command,
    encoded_len: usize,
    /// The seed of the keys' hashes.
    seed: u64,
    overall: Overall,
    /// One for each of the command's [parts](Command::parts).
    parts: SmallVec<Part, 1>,
    /// The keys of each part in turn, and then those of the preconditions.
    keys: SmallVec<KeyEntry, 1>,
    /// Their names, one after the other. A copy is cheaper than a shared reference count.
    names: SmallVec<u8, 48>,
}

/// What follows from all parts together. Most stages ask for some of it.
#[derive(Debug, Clone, Copy)]
struct Overall {
    footprint: Footprint,
    is_read_only: bool,
    /// Whether each part overwrites its keys.
    only_overwrites: bool,
    sets_expiry: bool,
    since: Since,
    /// The highest kind of write among the parts. If one of them `consumes`, `Plan::write_kind` caps it at `Consume`.
    kind: WriteKind,
    consumes: bool,
    reaches_nodes: bool,
}

impl Overall {
    /// That of no parts.
    const EMPTY: Overall = Overall {
        footprint: Footprint::Keys,
        is_read_only: true,
        only_overwrites: true,
        sets_expiry: false,
        since: Since::Always,
        kind: WriteKind::LogOnly,
        consumes: false,
        reaches_nodes: false,
    };

    #[inline(always)]
    fn and(self, part: &Part) -> Overall {
        Overall {
            footprint: self.footprint.max(part.footprint),
            is_read_only: self.is_read_only && part.effect.access() == Access::Read,
            only_overwrites: self.only_overwrites && part.effect == Usage::Overwrite,
            sets_expiry: self.sets_expiry || part.sets_expiry,
            since: self.since.max(part.since),
            kind: self.kind.max(part.kind),
            consumes: self.consumes || part.consumes,
            reaches_nodes: self.reaches_nodes || part.reach.includes_nodes(),
        }
    }
}

/// What the description of one part says, apart from the names of its keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct Part {
    pub(super) cost: CostModel,
    pub(super) key_count: usize,
    /// What it does with its keys, or with its sources if its last key is a destination.
    pub(super) usage: Usage,
    pub(super) has_destination: bool,
    /// Like `usage`, but `Write` if it has a destination other than a delivery's record. It is not a record's effect.
    pub(super) effect: Usage,
    /// Its kind of write, before `consumes` is taken into account.
    pub(super) kind: WriteKind,
    /// Whether it removes elements of a collection, or delivers a stream's entries ([`KindRule::Consumes`]).
    pub(super) consumes: bool,
    pub(super) reach: Reach,
    footprint: Footprint,
    since: Since,
    sets_expiry: bool,
}

#[derive(Debug, Clone, Copy)]
struct KeyEntry {
    hash: KeyHash,
    name_len: u32,
    space: Space,
    usage: Usage,
}

/// A key that a command names.
#[derive(Debug, Clone, Copy)]
pub struct PlannedKey<'a> {
    /// The key.
    pub key: Key<'a>,
    /// Its hash under the cluster's seed.
    pub hash: KeyHash,
    /// What the command may do with it.
    pub usage: Usage,
}

/// One of a command's [parts](Command::parts), with its share of the plan.
#[derive(Clone, Copy)]
pub(super) struct PlannedPart<'a> {
    pub(super) command: &'a Command,
    pub(super) facts: &'a Part,
    keys: &'a [KeyEntry],
    /// Begins with the names of its keys.
    names: &'a [u8],
}

impl<'a> PlannedPart<'a> {
    #[inline]
    pub(super) fn keys(self) -> impl Iterator<Item = PlannedKey<'a>> {
        planned_keys(self.keys, self.names)
    }

    #[inline]
    pub(super) fn key_count(self) -> usize {
        self.keys.len()
    }

    /// Returns whether it touches only the keys that it names.
    #[inline]
    pub(super) fn names_all_keys(self) -> bool {
        self.facts.footprint == Footprint::Keys
    }

    /// See [`Plan::reaches_nodes`].
    #[inline]
    pub(super) fn reaches_nodes(self) -> bool {
        self.facts.reach.includes_nodes()
    }
}

impl Part {
    #[inline]
    fn new(description: &Description<'_>, key_count: usize, footprint: Footprint) -> Part {
        let Description { since, keys, usage, sets_expiry, cost, reach, kind } = *description;
        let effect = description.effect();
        let consumes = kind == KindRule::Consumes;
        let kind = match kind {
            KindRule::Fixed(kind) => kind,
            KindRule::ByUsage | KindRule::Consumes if effect.may_grow() => WriteKind::Add,
            KindRule::ByUsage | KindRule::Consumes => WriteKind::Remove,
        };
        let has_destination =
            matches!(keys, Keys::Transfer { .. } | Keys::Indirect { destination: Some(_), .. } | Keys::Delivery { .. });
        Part { cost, key_count, usage, has_destination, effect, kind, consumes, reach, footprint, since, sets_expiry }
    }
}

impl Plan {
    /// The bytes of memory that the plan of a short command takes besides the command. A quarter is added for the
    /// allocator.
    pub const OVERHEAD: usize = size_of::<Planned>() * 5 / 4 - size_of::<Command>();

    /// Plans a command for a cluster that hashes keys with `seed`. The engine's `Store::plan` supplies the seed.
    #[inline]
    pub fn new(command: Command, seed: u64) -> Plan {
        let encoded_len = command.encoded_len();
        Plan::of_encoded(command, encoded_len, seed)
    }

    /// Like [`Plan::new`], for a command that was decoded from `encoded_len` bytes.
    #[inline]
    pub fn of_encoded(command: Command, encoded_len: usize, seed: u64) -> Plan {
        let mut plan = Plan::without_parts(command, encoded_len, seed);
        plan.describe_parts(seed);
        plan
    }

    /// Plans a transaction of the commands of these plans, without describing them again.
    pub fn of_transaction(plans: Vec<Plan>, preconditions: Vec<Precondition>, seed: u64) -> Plan {
        let total = |len: fn(&Planned) -> usize| plans.iter().map(|Plan(plan)| len(plan)).sum::<usize>();
        let mut parts = SmallVec::<Part, 1>::with_capacity(plans.len());
        let mut keys = SmallVec::with_capacity(total(|plan| plan.keys.len()));
        let mut names = SmallVec::with_capacity(total(|plan| plan.names.len()));
        // In the encoding, the commands follow their number, which takes one byte if it is 0.
        let commands_len = varint::len(plans.len() as u64) - 1 + total(|plan| plan.encoded_len);
        let mut commands = Vec::with_capacity(plans.len());
        for Plan(plan) in plans {
            assert!(!plan.command.is_transaction(), "transactions cannot be nested");
            parts.extend_from_slice_copy(&plan.parts);
            keys.extend_from_slice_copy(&plan.keys);
            names.extend_from_slice_copy(&plan.names);
            commands.push(plan.command);
        }
        let mut command = Command::from(Transaction { preconditions, ..Transaction::of(Vec::new()) });
        let (encoded_len, overall) =
            (command.encoded_len() + commands_len, parts.iter().fold(Overall::EMPTY, Overall::and));
        if let Action::Transaction(transaction) = &mut command.action {
            transaction.commands = commands;
        }
        debug_assert_eq!(encoded_len, command.encoded_len());
        let mut plan = Plan(Box::new(Planned { command, encoded_len, seed, overall, parts, keys, names }));
        plan.add_preconditions(seed);
        plan
    }

    #[inline(always)]
    fn without_parts(command: Command, encoded_len: usize, seed: u64) -> Plan {
        // Allocating first lets the compiler build the value on the heap, without a copy.
        let (place, parts, keys, names) = (Box::new_uninit(), SmallVec::new(), SmallVec::new(), SmallVec::new());
        Plan(Box::write(place, Planned { command, encoded_len, seed, overall: Overall::EMPTY, parts, keys, names }))
    }

    fn describe_parts(&mut self, seed: u64) {
        let Planned { command, overall, parts, keys, names, .. } = &mut *self.0;
        // Most parts have one short key.
        if let count @ 2.. = command.parts().len() {
            parts.reserve(count);
            keys.reserve(count);
            names.reserve(24 * count);
        }
        for part in command.parts() {
            let (description, earlier_keys) = (part.action.describe(), keys.len());
            let footprint = description.named_keys(part.database, |key, usage| add_key(keys, names, key, usage, seed));
            let part = Part::new(&description, keys.len() - earlier_keys, footprint);
            *overall = overall.and(&part);
            parts.push(part);
        }
        self.add_preconditions(seed);
    }

    #[inline]
    fn add_preconditions(&mut self, seed: u64) {
        let Planned { command, keys, names, .. } = &mut *self.0;
        command.preconditions().iter().for_each(|it| add_key(keys, names, it.key.as_key(), Usage::Inspect, seed));
    }

    /// Returns the command.
    #[inline]
    pub fn command(&self) -> &Command {
        &self.0.command
    }

    /// Returns the command, and drops the rest.
    pub fn into_command(self) -> Command {
        self.0.command
    }

    /// Sets [`Command::max_written`].
    #[inline]
    pub fn limit_written(&mut self, max_bytes: u64) {
        // No command can write 4 GiB.
        self.0.command.max_written = u32::try_from(max_bytes).ok().and_then(NonZeroU32::new);
    }

    #[inline]
    pub(super) fn parts(&self) -> &[Part] {
        &self.0.parts
    }

    /// Returns each of the command's parts, with its keys.
    #[inline]
    pub(super) fn each_part(&self) -> impl Iterator<Item = PlannedPart<'_>> {
        let (mut keys, mut names) = (&self.0.keys[..], &self.0.names[..]);
        self.command().parts().iter().zip(self.parts()).map(move |(command, facts)| {
            let part = PlannedPart { command, facts, keys: &keys[..facts.key_count], names };
            keys = &keys[facts.key_count..];
            names = &names[part.keys.iter().map(|key| key.name_len as usize).sum()..];
            part
        })
    }

    /// Returns the seed with which its keys are hashed.
    pub(super) fn seed(&self) -> u64 {
        self.0.seed
    }

    /// Returns every key that the command names, as often as it names it.
    #[inline]
    pub fn keys(&self) -> impl ExactSizeIterator<Item = PlannedKey<'_>> {
        planned_keys(&self.0.keys, &self.0.names)
    }

    /// Returns the hash of each of those keys, and the access to it.
    #[inline]
    pub fn hashes(&self) -> impl ExactSizeIterator<Item = (KeyHash, Access)> {
        self.0.keys.iter().map(|entry| (entry.hash, entry.usage.access()))
    }

    /// Returns the number of those keys.
    #[inline]
    pub fn key_count(&self) -> usize {
        self.0.keys.len()
    }

    /// Checks that the command names at most [`MAX_KEYS_PER_COMMAND`] keys.
    ///
    /// # Errors
    /// It names more.
    #[inline]
    pub fn check_key_count(&self) -> Result<(), CommandError> {
        let max = MAX_KEYS_PER_COMMAND;
        if self.key_count() > max { Err(CommandError::TooManyKeys { max }) } else { Ok(()) }
    }

    /// Returns whether the command touches only the keys that it names.
    #[inline]
    pub fn footprint(&self) -> Footprint {
        self.0.overall.footprint
    }

    /// Returns whether the command cannot change the state.
    #[inline]
    pub fn is_read_only(&self) -> bool {
        self.0.overall.is_read_only
    }

    /// Returns whether this is a blind write: neither its effect nor its reply depends on the state. It can execute
    /// without knowing the current versions of its keys.
    #[inline]
    pub fn is_blind(&self) -> bool {
        self.0.overall.only_overwrites && self.command().preconditions().is_empty()
    }

    /// Returns whether the command gives a key a new expiry. Keeping or removing one does not count.
    #[inline]
    pub fn sets_expiry(&self) -> bool {
        self.0.overall.sets_expiry
    }

    /// Returns whether the command may read or write the internal records of collections, which are not among its keys.
    /// See also [`Command::may_reach_nodes`].
    #[inline]
    pub fn reaches_nodes(&self) -> bool {
        self.0.overall.reaches_nodes
    }

    /// Returns the first cluster version that can execute the command.
    #[inline]
    pub fn since(&self) -> Since {
        self.0.overall.since
    }

    /// Returns what the command does to the amount of data.
    #[inline]
    pub fn write_kind(&self) -> WriteKind {
        self.0.overall.kind.with_consumer(self.0.overall.consumes)
    }

    /// Returns the bytes of the command's encoding, without any limit that was set later.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        self.0.encoded_len
    }

    /// Returns an upper bound on the command's bytes in the WAL, including its key digests.
    #[inline]
    pub fn size(&self) -> usize {
        self.encoded_len() + PART_OVERHEAD * self.parts().len().max(1) + KEY_OVERHEAD * self.key_count()
    }

    /// Estimates the bytes of memory that the plan and its command take.
    pub fn memory(&self) -> usize {
        let in_transaction = if self.command().is_transaction() { self.parts().len() } else { 0 };
        self.size() + size_of::<Planned>() + in_transaction * size_of::<(Command, Part)>()
    }
}

#[inline]
fn planned_keys<'a>(keys: &'a [KeyEntry], mut names: &'a [u8]) -> impl ExactSizeIterator<Item = PlannedKey<'a>> {
    keys.iter().map(move |&KeyEntry { hash, name_len, space, usage }| {
        let (name, rest) = names.split_at(name_len as usize);
        names = rest;
        PlannedKey { key: Key::new(space, name), hash, usage }
    })
}

#[inline]
fn add_key(keys: &mut SmallVec<KeyEntry, 1>, names: &mut SmallVec<u8, 48>, key: Key<'_>, usage: Usage, seed: u64) {
    let name_len = u32::try_from(key.name.len()).expect("a request has less than 4 GiB");
    keys.push(KeyEntry { hash: KeyHash::of(key, seed), name_len, space: key.space, usage });
    names.extend_from_slice_copy(key.name);
}
