//! What is known about a command before it is evaluated. Locks, key digests, permissions and admission all follow from
//! its [`Description`], which has no defaults and does not allocate.

pub(super) mod demand;

use super::family::delivery::DeliverySlot;
use super::sizes::CHUNK_LEN;
use super::tree::{OrphanPart, WORK_PER_ENTRY};
use super::{
    Action, Command, DatabaseCommand, KeyspaceCommand, MAX_KEYS_PER_COMMAND, MAX_REPLY_LEN, MAX_WORK, MAX_WRITTEN_LEN,
    Pattern, RangeQuery, StringCommand,
};
use crate::key::{Key, Space};
use crate::version::Since;
use bytes::Bytes;
use demand::WorstCase;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// Visiting this many elements is too cheap to be worth looking up a collection's size.
const FEW_ELEMENTS: u64 = 4;
/// The least work of a command that visits a whole collection. Writes in flight may have made it much larger, so a
/// batch must not hold thousands of such commands.
const MIN_LINEAR_WORK: u64 = 2 << 10;
/// The bytes of a typical leaf of a collection.
const LEAF_LEN: u64 = 768;
/// Up to this many commands, each may rewrite 32 KiB before their transaction exceeds a limit.
const MANY_PARTS: usize = MAX_WRITTEN_LEN / (32 << 10);
/// Up to this many changed elements, each may take 16,384 units of work: it can read and write several nodes.
const MANY_ELEMENTS: u64 = MAX_WORK / (16 << 10);

/// The keys, flags and cost of a command other than a transaction.
#[derive(Debug, Clone, Copy)]
pub struct Description<'a> {
    /// The first cluster version that has the command, with the options that it uses.
    pub since: Since,
    /// The keys that it can reach. Evaluation must not access any other.
    pub keys: Keys<'a>,
    /// What it may do with them.
    pub usage: Usage,
    /// Whether it gives a key a new expiry. Keeping or removing one does not count.
    pub(super) sets_expiry: bool,
    pub(super) cost: Cost,
}

/// The keys that a command can reach.
#[derive(Debug, Clone, Copy)]
pub enum Keys<'a> {
    /// These keys.
    Listed(&'a [Bytes]),
    /// The keys of these key-value pairs.
    Entries(&'a [(Bytes, Bytes)]),
    /// Sources, and a destination that is computed from them.
    Transfer {
        /// The keys to which the description's usage applies.
        sources: &'a [Bytes],
        /// A key with the usage [`Usage::Write`].
        destination: &'a Bytes,
        /// The destination's database, or `None` for the command's.
        database: Option<Space>,
    },
    /// Lists, and the record of a delivery from one of them.
    Delivery {
        /// The lists.
        lists: &'a [Bytes],
        /// The name of the record.
        slot: &'a DeliverySlot,
    },
    /// The owners, anchors and nodes of these orphans, in any space.
    Orphans(&'a [OrphanPart]),
    /// A source, and any keys that its contents lead to. The description's usage applies to all of them.
    Indirect {
        /// The key that is read first.
        source: &'a Bytes,
        /// A key with the usage [`Usage::Write`].
        destination: Option<&'a Bytes>,
    },
    /// The keys that match a query, in key order.
    Range(&'a RangeQuery),
    /// The keys that match a pattern, in an order that may differ between replicas.
    Scan(Option<&'a Pattern>),
    /// All keys of the database: at once if no other database has keys, and otherwise in key order.
    Database,
    /// All keys at once, without visiting them.
    All,
}

/// What a command may do with a key, and what its reply may reveal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// Reveals at most the key's existence, type and length.
    Inspect,
    /// Reveals its contents.
    Read,
    /// Replaces it blindly: neither the effect nor the reply depends on the state.
    Overwrite,
    /// Changes it, and reveals no more than [`Usage::Inspect`].
    Write,
    /// Changes it and reveals its contents, if only through a condition.
    Update,
    /// Like [`Usage::Write`], but can only shrink the state.
    Delete,
    /// Like [`Usage::Update`], but can only shrink the state.
    Take,
}

/// What a write does to the amount of data. Earlier kinds may use more of the disk's
/// [reserve](crate::engine::DiskSpace), because they lead to free space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteKind {
    /// It needs no compaction and almost no records: `FLUSHALL`, or a script that only reads.
    LogOnly,
    /// It cannot add data.
    Remove,
    /// It takes or removes elements of a collection and also adds data, as a worker of a job queue does. Or it sets an
    /// expiry, which copies the value.
    Consume,
    /// Any other write.
    #[default]
    Add,
}

impl WriteKind {
    /// All kinds, in order.
    pub const ALL: [WriteKind; 4] = [WriteKind::LogOnly, WriteKind::Remove, WriteKind::Consume, WriteKind::Add];

    /// Returns the kind of a write that also has a command which [consumes](Action::consumes), if `consumes` is set.
    pub(super) fn with_consumer(self, consumes: bool) -> WriteKind {
        if consumes { self.min(WriteKind::Consume) } else { self }
    }
}

impl Action {
    /// Returns its kind, apart from what it [consumes](Action::consumes).
    #[inline]
    pub(super) fn write_kind(&self) -> WriteKind {
        match self {
            Action::Database(DatabaseCommand::FlushAll) => WriteKind::LogOnly,
            Action::Keyspace(KeyspaceCommand::SetExpiry { .. })
            | Action::String(StringCommand::ReadAndExpire { .. }) => WriteKind::Consume,
            _ if self.examine(|it| it.effect().may_grow()) => WriteKind::Add,
            _ => WriteKind::Remove,
        }
    }

    /// Returns whether it takes or removes elements of a collection, or delivers the entries of a stream.
    #[inline]
    pub(super) fn consumes(&self) -> bool {
        let usage = || self.examine(|it| it.usage);
        match self {
            Action::List(_) | Action::Set(_) | Action::SortedSet(_) | Action::Hash(_) => {
                matches!(usage(), Usage::Take | Usage::Delete)
            }
            Action::Stream(_) => matches!(usage(), Usage::Take | Usage::Delete | Usage::Update),
            _ => false,
        }
    }
}

/// How a command touches a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// The command only reads the key.
    Read,
    /// The command may write the key.
    Write,
}

/// Which keys a command may touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Footprint {
    /// Only the keys passed to the visitor of [`Command::footprint`].
    Keys,
    /// Any key. The command conflicts with every write, or with every command if it is itself a write.
    Everything,
}

/// How a command's cost depends on the lengths of its keys' values. This only paces admission: the limits are enforced
/// during evaluation, on what is really produced.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    /// Whether the reply may hold the values.
    pub(super) returns_values: bool,
    /// If it writes a value as long as the longest one: the bytes to which it may pad that value.
    pub(super) rewrites: Option<u64>,
    /// If it rewrites only a part of a chunked string: the number of chunks, apart from those that it carries or adds.
    pub(super) chunks: Option<u32>,
    /// The units of [work](MAX_WORK) that follow from its arguments.
    pub(super) work: u64,
    /// Computes its other work from the lengths of the values.
    pub(super) work_on_values: Option<fn(&[usize]) -> u64>,
    /// The most elements that it visits in each collection. If there are any, they count as that key's value.
    pub(super) elements: u64,
    /// Whether it may rewrite another leaf for each of those elements.
    pub(super) is_scattered: bool,
    /// What else it may write or hold, if only evaluating it can tell.
    pub(super) worst_case: WorstCase,
}

/// The size of a key's value, which estimates start from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// The bytes of a string, or of a collection's head.
    pub value_len: usize,
    /// Whether it is a chunked string.
    pub is_chunked: bool,
    /// The number of elements in a collection.
    pub elements: u64,
    /// Their bytes.
    pub data_len: u64,
    /// The bytes of the collection's longest leaf, if that is known to be long.
    pub longest_leaf: u64,
    /// The bytes by which the value may be larger, because this replica cannot see all writes to it.
    pub unseen_len: u64,
}

impl Size {
    /// Returns the size of a string of `value_len` bytes.
    pub fn of_string(value_len: usize) -> Size {
        Size { value_len, ..Size::default() }
    }
}

impl Cost {
    /// The cost follows from the command's own size.
    pub(super) const SMALL: Cost = Cost {
        returns_values: false,
        rewrites: None,
        chunks: None,
        work: 0,
        work_on_values: None,
        elements: 0,
        is_scattered: false,
        worst_case: WorstCase::None,
    };
    pub(super) const RETURNS: Cost = Cost { returns_values: true, ..Cost::SMALL };
    pub(super) const REWRITES: Cost = Cost { rewrites: Some(0), ..Cost::SMALL };

    /// The same cost, with a worst case.
    pub(super) const fn at_worst(self, worst_case: WorstCase) -> Cost {
        Cost { worst_case, ..self }
    }

    /// It rewrites a plain string, or this many chunks of a chunked one, and may pad either to `padded_len` bytes.
    pub(super) const fn edits(chunks: u32, padded_len: u64) -> Cost {
        Cost { rewrites: Some(padded_len), chunks: Some(chunks), ..Cost::SMALL }
    }

    /// It passes up to this many elements of each collection.
    pub(super) const fn examines(elements: u64) -> Cost {
        Cost { elements, ..Cost::SMALL }
    }

    /// Its reply holds up to this many elements of each collection.
    pub(super) const fn returns(elements: u64) -> Cost {
        Cost { elements, ..Cost::RETURNS }
    }

    /// It writes up to this many elements of each source to its destination.
    pub(super) const fn copies(elements: u64) -> Cost {
        Cost { elements, ..Cost::REWRITES }
    }

    /// It adds, changes or removes up to this many elements, anywhere in a collection.
    pub(super) const fn changes(elements: u64) -> Cost {
        Cost { elements, is_scattered: true, ..Cost::SMALL }
    }
}

/// What a command is expected to cost beyond its own [size](Command::size), up to the limits of evaluation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The number of stored values in its reply.
    pub returned_values: usize,
    /// Their bytes.
    pub reply_bytes: usize,
    /// The same if it returns the longest elements that are known.
    pub max_reply_bytes: usize,
    /// The value bytes that it writes without carrying them.
    pub rewritten_bytes: usize,
    /// The bytes by which it grows values without carrying them.
    pub growth_bytes: usize,
    /// The bytes of the collections that it moves to other keys without visiting them.
    pub moved_bytes: usize,
    /// The bytes of the elements that it passes.
    pub visited_bytes: usize,
    /// Its units of [work](MAX_WORK), which also exceed the bytes of any reply that is computed.
    pub work: u64,
}

impl Usage {
    /// Returns the access that conflicts are detected by.
    #[inline]
    pub fn access(self) -> Access {
        match self {
            Usage::Inspect | Usage::Read => Access::Read,
            Usage::Overwrite | Usage::Write | Usage::Update | Usage::Delete | Usage::Take => Access::Write,
        }
    }

    /// Returns whether the reply depends on the key's contents.
    pub fn reveals(self) -> bool {
        match self {
            Usage::Read | Usage::Update | Usage::Take => true,
            Usage::Inspect | Usage::Overwrite | Usage::Write | Usage::Delete => false,
        }
    }

    pub(super) fn may_grow(self) -> bool {
        match self {
            Usage::Overwrite | Usage::Write | Usage::Update => true,
            Usage::Inspect | Usage::Read | Usage::Delete | Usage::Take => false,
        }
    }
}

impl<'a> Keys<'a> {
    pub(super) fn one(key: &'a Bytes) -> Keys<'a> {
        Keys::Listed(std::slice::from_ref(key))
    }

    /// Sources and a destination in the command's database.
    pub(super) fn transfer(sources: &'a [Bytes], destination: &'a Bytes) -> Keys<'a> {
        Keys::Transfer { sources, destination, database: None }
    }
}

impl<'a> Description<'a> {
    pub(super) const NOTHING: Description<'a> = Description {
        since: Since::Always,
        keys: Keys::Listed(&[]),
        usage: Usage::Inspect,
        sets_expiry: false,
        cost: Cost::SMALL,
    };

    /// Describes a write that conflicts with all other commands.
    pub(super) fn barrier(since: Since) -> Description<'a> {
        Description { since, keys: Keys::All, usage: Usage::Write, ..Description::NOTHING }
    }

    /// Calls `visit` with each key that a command on `database` names, in the order of the sources and the destination.
    #[inline(always)]
    pub fn named_keys(&self, database: Space, mut visit: impl FnMut(Key<'a>, Usage)) -> Footprint {
        let mut own = |name: &'a Bytes| visit(Key::new(database, name), self.usage);
        match self.keys {
            Keys::Listed(names) => names.iter().for_each(own),
            Keys::Entries(entries) => entries.iter().for_each(|(name, _)| own(name)),
            Keys::Delivery { lists, slot } => {
                lists.iter().for_each(own);
                visit(slot.key(), self.usage);
            }
            Keys::Orphans(parts) => visit_orphans(parts, &mut |key| visit(key, self.usage)),
            Keys::Transfer { sources, destination, database: other } => {
                sources.iter().for_each(own);
                visit(Key::new(other.unwrap_or(database), destination), Usage::Write);
            }
            Keys::Indirect { source, destination } => {
                own(source);
                destination.into_iter().for_each(|name| visit(Key::new(database, name), Usage::Write));
                return Footprint::Everything;
            }
            Keys::Range(_) | Keys::Scan(_) | Keys::Database | Keys::All => return Footprint::Everything,
        }
        Footprint::Keys
    }

    /// Returns the usage that decides how the command changes the state.
    #[inline]
    pub(super) fn effect(&self) -> Usage {
        match self.keys {
            Keys::Transfer { .. } | Keys::Indirect { destination: Some(_), .. } => Usage::Write,
            _ => self.usage,
        }
    }
}

/// Kept out of line, because [`Description::named_keys`] is inlined into the path of every command.
#[cold]
fn visit_orphans<'a>(parts: &'a [OrphanPart], visit: &mut dyn FnMut(Key<'a>)) {
    parts.iter().flat_map(OrphanPart::keys).for_each(visit);
}

impl Command {
    /// Returns the description of each of the command's [parts](Command::parts).
    #[inline]
    pub fn descriptions(&self) -> impl Iterator<Item = Description<'_>> {
        self.parts().iter().map(|part| part.action.describe())
    }

    /// Returns the first cluster version that can execute the command.
    #[inline]
    pub fn since(&self) -> Since {
        let versions = self.parts().iter().map(|part| part.action.examine(|description| description.since));
        versions.fold(Since::Always, Ord::max)
    }

    /// Returns whether the command cannot change the state.
    pub fn is_read_only(&self) -> bool {
        self.parts().iter().all(|part| part.action.examine(|it| it.effect().access() == Access::Read))
    }

    /// Returns what the command does to the amount of data.
    pub fn write_kind(&self) -> WriteKind {
        let kind = self.parts().iter().map(|part| part.action.write_kind()).fold(WriteKind::LogOnly, Ord::max);
        kind.with_consumer(kind == WriteKind::Add && self.parts().iter().any(|part| part.action.consumes()))
    }

    /// Returns whether the command gives a key a new expiry. Keeping or removing one does not count.
    pub fn sets_expiry(&self) -> bool {
        self.parts().iter().any(|part| part.action.examine(|it| it.sets_expiry))
    }

    /// Returns whether this is a blind write: neither its effect nor its reply depends on the state. It can execute
    /// without knowing the current versions of its keys.
    pub fn is_blind(&self) -> bool {
        self.preconditions().is_empty()
            && self.guard().is_none()
            && self.parts().iter().all(|part| part.action.examine(|it| it.effect() == Usage::Overwrite))
    }

    /// Returns whether the command iterates over keys that it does not name. Returns `false` for a transaction.
    pub fn is_over_ranges(&self) -> bool {
        matches!(self.action.describe().keys, Keys::Range(_) | Keys::Scan(_) | Keys::Database)
    }

    /// Calls `visit` with every key that the command names and the kind of access.
    pub fn footprint<'a>(&'a self, visit: &mut impl FnMut(Key<'a>, Access)) -> Footprint {
        self.preconditions().iter().for_each(|it| visit(it.key.as_key(), Access::Read));
        let mut whole = Footprint::Keys;
        for part in self.parts() {
            let footprint = part.action.examine(
                #[inline(always)]
                |it| it.named_keys(part.database, |key, usage| visit(key, usage.access())),
            );
            if footprint == Footprint::Everything {
                whole = footprint;
            }
        }
        whole
    }

    /// Returns an upper bound on the command's bytes in the WAL, including its key digests.
    pub fn size(&self) -> usize {
        // A digest takes up to 6 bytes. The rest keeps a batch of tiny commands from growing too much when decoded.
        let mut overhead = 16 * self.parts().len().max(1);
        self.footprint(&mut |_, _| overhead += 10);
        overhead + self.encoded_len()
    }

    /// Returns the bytes of the command's encoding.
    pub fn encoded_len(&self) -> usize {
        let len = postcard::serialize_with_flavor(self, postcard::ser_flavors::Size::default());
        len.expect("every command has an encoding")
    }

    /// Returns whether a write with this estimate and [size](Command::size) comes so near a limit that it should be
    /// [drafted](crate::engine::Draft). The estimate does not know how the write itself grows its values.
    #[inline]
    pub fn is_large(&self, estimate: Estimate, size: usize) -> bool {
        let most_rewritten_growth = (size + estimate.growth_bytes).saturating_mul(self.parts().len());
        // Reading a byte of a collection costs up to two units.
        estimate.work + 2 * estimate.visited_bytes as u64 > MAX_WORK / 2
            || estimate.rewritten_bytes > MAX_WRITTEN_LEN / 2
            || (size as u64 > MANY_ELEMENTS && self.has_many_changes())
            || (most_rewritten_growth > MAX_WRITTEN_LEN / 2 && self.rewritten_growth() > MAX_WRITTEN_LEN / 2)
    }

    /// Estimates the bytes that the parts of a transaction rewrite of what earlier parts have written.
    fn rewritten_growth(&self) -> usize {
        let (mut lens, mut total) = (HashMap::<Key<'_>, usize>::new(), 0_usize);
        for part in self.parts().iter().filter(|part| !part.reaches_nodes()) {
            let (rewrites, carried) = (part.action.describe().cost.rewrites, part.encoded_len());
            part.footprint(&mut |key, _| {
                let len = lens.entry(key).or_default();
                total = total.saturating_add(rewrites.map_or(0, |_| *len));
                *len = len.saturating_add(carried).max(rewrites.unwrap_or(0) as usize);
            });
        }
        total
    }

    fn has_many_changes(&self) -> bool {
        let scattered = self.descriptions().filter(|description| description.cost.is_scattered);
        let elements = scattered.map(|description| description.cost.elements).fold(0, u64::saturating_add);
        // In a transaction, each element may rewrite a whole path of its tree.
        let max_elements = if self.is_transaction() { MANY_PARTS as u64 } else { MANY_ELEMENTS };
        elements > max_elements || self.parts().len() > MANY_PARTS || self.has_too_many_keys()
    }

    /// Returns whether the command names more than [`MAX_KEYS_PER_COMMAND`] keys.
    pub fn has_too_many_keys(&self) -> bool {
        let mut count = 0;
        self.footprint(&mut |_, _| count += 1);
        count > MAX_KEYS_PER_COMMAND
    }

    /// Estimates the command's cost. `size_of` returns the size of a key's current value.
    pub fn estimate(&self, size_of: &impl Fn(Key<'_>) -> Size) -> Estimate {
        self.estimate_if(size_of, |cost| cost.returns_values || cost.rewrites.is_some())
    }

    /// Returns [`Estimate::work`], and looks up no lengths that it does not depend on.
    pub fn work(&self, size_of: &impl Fn(Key<'_>) -> Size) -> u64 {
        self.estimate_if(size_of, |_| false).work
    }

    #[inline]
    fn estimate_if(&self, size_of: &impl Fn(Key<'_>) -> Size, matters: impl Fn(Cost) -> bool) -> Estimate {
        let mut estimate = Estimate::default();
        for part in self.parts() {
            let cost = part.action.examine(|it| it.cost);
            if matters(cost) || cost.work > 0 || cost.elements > FEW_ELEMENTS || cost.work_on_values.is_some() {
                estimate.add(part, size_of);
            }
        }
        estimate
    }
}

impl Estimate {
    /// Returns whether the reply may come near [`MAX_REPLY_LEN`]. Writes that are in flight can add to it.
    pub fn may_have_long_reply(self) -> bool {
        self.max_reply_bytes > MAX_REPLY_LEN / 2
    }

    fn add(&mut self, part: &Command, size_of: &dyn Fn(Key<'_>) -> Size) {
        let mut description = part.action.describe();
        let (cost, mut has_destination) = (description.cost, false);
        if let Keys::Transfer { sources, .. } = description.keys {
            (description.keys, has_destination) = (Keys::Listed(sources), true);
        } else if let Keys::Indirect { source, destination } = description.keys {
            (description.keys, has_destination) = (Keys::one(source), destination.is_some());
        } else if let Keys::Delivery { lists, .. } = description.keys {
            description.keys = Keys::Listed(lists);
        }
        let mut lens = smallvec::SmallVec::<[usize; 2]>::new();
        let add = |total: &mut usize, more: usize, max| *total = total.saturating_add(more).min(max);
        let mut chunks = None;
        description.named_keys(part.database, |key, _| {
            let Size { value_len, is_chunked, elements, data_len, longest_leaf, .. } = size_of(key);
            chunks = cost.chunks.filter(|_| is_chunked);
            let visited = cost.elements.min(elements);
            let visited_bytes = (data_len / elements.max(1) * visited) as usize;
            lens.push(if visited == 0 { value_len } else { visited_bytes });
            if cost.returns_values {
                let longest = visited.saturating_mul(longest_leaf).min(data_len) as usize;
                add(&mut self.max_reply_bytes, longest.max(visited_bytes).max(value_len), MAX_REPLY_LEN);
            }
            if has_destination && cost.elements == 0 && cost.rewrites.is_some() {
                add(&mut self.moved_bytes, data_len as usize, MAX_REPLY_LEN);
            }
            add(&mut self.visited_bytes, visited_bytes, MAX_WRITTEN_LEN);
            self.work = self.work.saturating_add(visited.saturating_mul(WORK_PER_ENTRY));
            if cost.is_scattered {
                add(
                    &mut self.rewritten_bytes,
                    visited.saturating_mul(LEAF_LEN).min(data_len) as usize,
                    MAX_WRITTEN_LEN,
                );
            }
        });
        if cost.returns_values {
            self.returned_values += lens.len();
            add(&mut self.reply_bytes, lens.iter().copied().fold(0, usize::saturating_add), MAX_REPLY_LEN);
        }
        if let Some(padded) = cost.rewrites.map(|len| len as usize) {
            let longest = lens.iter().copied().max().unwrap_or(0);
            let (written, padding) = match chunks {
                Some(chunks) => {
                    let padding = padded.saturating_sub(longest);
                    (longest.min(chunks as usize * CHUNK_LEN) + padding, padding)
                }
                None => (longest.max(padded), padded),
            };
            add(&mut self.rewritten_bytes, written, MAX_WRITTEN_LEN);
            add(&mut self.growth_bytes, if has_destination { longest.max(padded) } else { padding }, MAX_WRITTEN_LEN);
        }
        let work = cost.work.saturating_add(cost.work_on_values.map_or(0, |of| of(&lens)));
        let work = work.max(if cost.elements == u64::MAX { MIN_LINEAR_WORK } else { 0 });
        self.work = self.work.saturating_add(work).min(MAX_WORK);
    }
}
