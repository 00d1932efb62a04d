//! The cost of a command, before it is ordered. Admission, the throttles, the bounds of a pipeline and the estimate of
//! a replay all derive from it. It only paces and admits: the limits are enforced during evaluation.
//!
//! | Method | For | Looks up sizes |
//! | --- | --- | --- |
//! | [`Plan::fixed_demand`] | A small write: one whose effect is small in any state | No |
//! | [`Plan::upper_bound`] | A longer write whose effect is not much more than it carries | No |
//! | [`Plan::cost`] | Any other command, or one whose bound does not fit | Yes |
//!
//! An estimate errs on the high side. It never refuses a write by itself: one that seems too large is evaluated first.
//! It follows the growth of values through the parts of a transaction, and reports that growth for later estimates.
//!
//! A *part* is one command of a transaction, or else the whole command. A write *carries* the bytes of its own
//! encoding, and *rewrites* stored bytes that it must write again, such as the rest of a leaf. A write is *in flight*
//! from its admission until it has executed.
//!
//! The `cost` of a part is not a `Cost`, but the `CostModel` that its family states. Its `elements` are the most that
//! it visits in each collection, and it is *scattered* if each may be in another leaf. It has `rewrites` if it writes a
//! stored value again, and that number is the length to which it may pad the value. A part's last key may be a
//! *destination*, as in `COPY`; its other keys are *sources*. An element takes one *entry* of its tree, or two if it is
//! indexed, as in a sorted set.

use super::action::{Action, Command};
use super::description::{Access, CostModel, Footprint, Reach, Usage, WorstCase, WriteKind};
use super::evaluation::tree::WORK_PER_ENTRY;
use super::family::dump::Contents;
use super::family::library::MAX_LIBRARIES_LEN;
use super::family::script_index::{INDEX_NAME, MAX_CLASS_LEN};
use super::plan::{Part, Plan, PlannedKey};
use super::sizes::{
    CHANGE_OVERHEAD, CHUNK_LEN, MAX_EFFECTS, MAX_REPLY_LEN, MAX_WORK, MAX_WRITTEN_LEN, chunk_len, min_chunked_len,
};
use crate::key::{Key, KeyHash, Space, record_len};
use smallvec::SmallVec;
use std::collections::HashMap;

/// The most bytes in the [size](Plan::size) of a small write.
const SMALL_WRITE_LEN: u64 = 1024;
/// The most commands in a transaction whose cost can be bounded without sizes.
const FEW_PARTS: usize = 16;
/// The work of adding an element to a new collection.
const WORK_PER_RESTORED: u64 = 1 << 10;
/// Visiting this many elements is too cheap to be worth looking up a collection's size.
const FEW_ELEMENTS: u64 = 4;
/// The least work of a command that visits a whole collection. Writes in flight may have made it much larger, so a
/// batch must not hold thousands of such commands.
const MIN_LINEAR_WORK: u64 = 2 << 10;
/// Up to this many commands, each may rewrite 32 KiB before their transaction exceeds a limit.
const MANY_PARTS: usize = MAX_WRITTEN_LEN / (32 << 10);
/// Up to this many changed elements, each may take 16,384 units of work: it can read and write several nodes.
const MANY_ELEMENTS: u64 = MAX_WORK / (16 << 10);
/// The bytes of a typical leaf of a collection, and of the longest head.
const LEAF_LEN: u64 = 768;
const HEAD_LEN: u64 = 4608;
/// The bytes of a node's record, unless it holds a long element.
const NODE_LEN: u64 = 1152;
/// The nodes between a head and a leaf in a large collection.
const PATH_NODES: u64 = 4;
/// The bytes that an element takes in a leaf beyond its own, on average.
const ELEMENT_OVERHEAD: u64 = 4;
/// The same in the sorted set that a command computes from it, and in a consumer group's pending list.
const INDEXED_OVERHEAD: u64 = 96;
/// The bytes of the hash or score that orders a field or member.
const SORT_KEY_LEN: u64 = 8;
/// The fewest bytes that a stream entry takes.
const MIN_STREAM_ENTRY: u64 = 16;
/// A node's tombstone is at most one part in this many of the node.
const TOMBSTONE_PART: u64 = 6;
/// The bytes that a chunk of a string takes beyond its own: the header and padding of its node, and its link.
const CHUNK_OVERHEAD: u64 = 384;
/// Replacing a string by one of up to this many bytes is not reported as growth. Such writes do not add up.
const SHORT_STRING: u64 = 256;

/// What a command is expected to cost, up to the limits of evaluation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// The bytes of the stored values in its reply.
    pub reply_bytes: usize,
    /// The same if it returns the longest elements that are known.
    pub max_reply_bytes: usize,
    /// The value bytes that it writes without carrying them.
    pub rewritten_bytes: usize,
    /// Its units of [work](MAX_WORK), which also exceed the bytes of any reply that is computed.
    pub work: u64,
    /// Whether it comes so near a limit that it should go to the leader, which evaluates it on a draft like a script.
    pub is_large: bool,
    /// Its disk space and memory, if it writes.
    pub demand: Demand,
}

impl Cost {
    /// Returns the bytes that the command rewrites or computes on without carrying them.
    #[inline]
    pub fn weight(&self) -> u64 {
        self.rewritten_bytes as u64 + self.work
    }

    /// Returns whether the reply may come near [`MAX_REPLY_LEN`].
    pub fn may_have_long_reply(&self) -> bool {
        self.max_reply_bytes > MAX_REPLY_LEN / 2
    }
}

/// What a write is expected to take at each replica, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Demand {
    /// Disk space, in the WAL and in segments.
    pub disk: u64,
    /// Memory, for the command, its evaluation and its reply.
    pub memory: u64,
    /// What it may take of either in a rare case, such as a trim that removes most of a collection. It is `u64::MAX` if
    /// there is no bound.
    pub worst_case: u64,
    /// Which part of the disk's reserve it may use.
    pub kind: WriteKind,
    /// What follows if it finds larger values than the estimate has assumed.
    pub excess: Excess,
}

/// What a write takes beyond its estimate if another write enlarges its keys first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excess {
    /// Nothing: its size does not depend on the state.
    #[default]
    None,
    /// Records that replace others, so compaction regains the space.
    Rewrite,
    /// Additional data.
    Copy,
}

/// How writes that are not executed yet may have grown a key's value, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Growth {
    /// The sum of what they add.
    pub added: u64,
    /// The longest value or element that one of them writes.
    pub longest: u64,
    /// Whether one of them has the disk space to remove any elements. Each element can be removed only once.
    pub covers_removals: bool,
    /// The largest collection that one of them puts under the key, such as by renaming it.
    pub collection: Size,
}

impl Growth {
    fn adds(len: u64) -> Growth {
        Growth { added: len, longest: len, ..Growth::default() }
    }

    fn replaces(len: u64) -> Growth {
        Growth { longest: len, ..Growth::default() }
    }

    /// Returns the growth by these writes and `other`, in any order.
    pub fn and(self, other: Growth) -> Growth {
        Growth {
            added: self.added + other.added,
            longest: self.longest.max(other.longest),
            covers_removals: self.covers_removals || other.covers_removals,
            collection: self.collection.or_collection(other.collection),
        }
    }
}

/// How writes grow keys, by the keys' hashes.
pub type KeyGrowth = Vec<(KeyHash, Growth)>;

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

    /// Returns a size that also covers a collection.
    fn or_collection(self, other: Size) -> Size {
        Size {
            elements: self.elements.max(other.elements),
            data_len: self.data_len.max(other.data_len),
            longest_leaf: self.longest_leaf.max(other.longest_leaf),
            ..self
        }
    }
}

/// What an estimate knows about the state.
pub struct Sizes<'a> {
    /// The longest value allowed, in bytes.
    pub max_value_len: usize,
    /// Returns a key's size, and its growth by the writes in flight other than small ones.
    pub look_up: &'a dyn Fn(Key<'_>) -> (Size, Growth),
    /// The total [size](Plan::size) of the small writes in flight. Any of them may add to any collection.
    pub small_writes_len: u64,
}

/// A value as a command will find it. Lengths are in bytes.
#[derive(Clone, Copy)]
struct Value {
    /// The record under its key.
    head: u64,
    /// All of its records.
    len: u64,
    longest_record: u64,
    /// The longest record that a change may rewrite without carrying it. A long element has a leaf of its own.
    longest_shared_record: u64,
    size: Size,
    growth: Growth,
}

impl Value {
    fn new(size: Size, growth: Growth, max_value_len: u64) -> Value {
        let size = size.or_collection(growth.collection);
        // Nodes have headers, padding and links.
        let nodes_len = (size.data_len + size.elements * ELEMENT_OVERHEAD) * 3 / 2;
        let head = (size.value_len as u64).max(growth.longest).min(max_value_len);
        let len = nodes_len.max(size.value_len as u64).max(growth.longest) + growth.added;
        let average = size.data_len / size.elements.max(1);
        Value {
            head: if size.elements == 0 { len.min(max_value_len) } else { head },
            len,
            longest_record: head.max(average).max(size.longest_leaf).min(len),
            longest_shared_record: head.max(NODE_LEN),
            size,
            growth,
        }
    }

    /// Returns the most bytes that any `count` of its elements have.
    fn elements_len(self, count: u64) -> u64 {
        count.saturating_mul(self.longest_record.max(NODE_LEN)).min(self.len)
    }
}

impl CostModel {
    /// Returns whether the work of a command can be more than a little.
    #[inline]
    fn has_work(&self) -> bool {
        self.work > 0 || self.elements > FEW_ELEMENTS || self.work_on_values.is_some()
    }

    /// Returns whether the reply, the work or the rewritten bytes of a command can be more than a little.
    #[inline]
    fn depends_on_sizes(&self) -> bool {
        self.returns_values || self.rewrites.is_some() || self.has_work()
    }
}

impl Plan {
    /// Returns whether the command writes little more than it carries in any state, and returns no value.
    #[inline]
    fn is_bounded(&self) -> bool {
        let is_bounded = |part: &Part| {
            !part.cost.depends_on_sizes()
                && matches!(part.cost.worst_case, WorstCase::None)
                && !part.has_destination
                && part.key_count <= FEW_ELEMENTS as usize
        };
        self.parts().len() <= FEW_PARTS && self.parts().iter().all(is_bounded) && self.footprint() == Footprint::Keys
    }

    /// Returns the demand of a small write. It has no other cost, and its growth is not tracked by key.
    #[inline]
    pub fn fixed_demand(&self) -> Option<Demand> {
        let size = self.size() as u64;
        if size > SMALL_WRITE_LEN || !self.is_bounded() {
            return None;
        }
        // The command's bytes count once for the WAL, and once for the segments.
        let (mut disk, mut excess) = (2 * size, Excess::None);
        for part in self.parts() {
            let keys = part.key_count as u64;
            disk += keys * record_len(0, 0);
            if let Some(entries) = part.reach.entries_per_element() {
                let path = HEAD_LEN + entries * (part.cost.elements.max(1) + PATH_NODES) * NODE_LEN;
                (disk, excess) = (disk + keys * (path + 2 * entries * size), Excess::Rewrite);
            }
        }
        Some(Demand { disk, memory: size, worst_case: 0, kind: self.write_kind(), excess })
    }

    /// Returns a cost that holds in any state, if the command has one that is of any use.
    pub fn upper_bound(&self, max_value_len: usize) -> Option<(Cost, KeyGrowth)> {
        let largest = Size { value_len: HEAD_LEN as usize, elements: 1 << 32, data_len: 1 << 40, ..Size::default() };
        let sizes = Sizes { max_value_len, look_up: &|_| (largest, Growth::default()), small_writes_len: 0 };
        // Only the real sizes can tell whether a transaction must become a call.
        let bound = self.is_bounded().then(|| self.cost(&sizes));
        bound.filter(|(cost, _)| !(cost.is_large && self.command().is_transaction()))
    }

    /// Estimates the command's cost in a state, and how it grows keys.
    pub fn cost(&self, sizes: &Sizes<'_>) -> (Cost, KeyGrowth) {
        let command = self.command();
        let mut estimator = Estimator {
            sizes,
            max_value_len: sizes.max_value_len as u64,
            grown: KeyGrowth::new(),
            earlier: command.is_transaction().then(HashMap::new),
            cost: Cost::default(),
            visited_bytes: 0,
            written: 0,
            rewritten_nodes: 0,
            margin: 0,
            scratch: 0,
            worst_case: 0,
            excess: Excess::None,
        };
        let (size, is_read_only, mut keys) = (self.size() as u64, self.is_read_only(), self.keys());
        for (part_command, part) in command.parts().iter().zip(self.parts()) {
            let carried = (!is_read_only)
                .then(|| if command.is_transaction() { part_command.encoded_len() as u64 } else { size });
            estimator.add(part_command, part, keys.by_ref().take(part.key_count).collect(), carried);
        }
        let Estimator { cost, visited_bytes, written, rewritten_nodes, worst_case, excess, .. } = estimator;
        // It is large if its work or its writes exceed half of a limit, or if it is long and has many changes. Reading
        // a byte of a collection costs up to two units.
        let is_large = cost.work + 2 * visited_bytes > MAX_WORK / 2
            || cost.rewritten_bytes > MAX_WRITTEN_LEN / 2
            || command.is_transaction() && written > size + MAX_WRITTEN_LEN as u64 / 2
            || size > MANY_ELEMENTS && self.has_many_changes();
        let evaluation = written + estimator.scratch + (cost.reply_bytes * 3 / 2).min(MAX_REPLY_LEN) as u64;
        // One long element must not make the writes to its collection wait for memory. They execute one at a time.
        let memory = size + evaluation + rewritten_nodes.saturating_sub(2 * estimator.max_value_len);
        let disk = size + written + rewritten_nodes + estimator.margin;
        let demand = Demand { disk, memory, worst_case, kind: self.write_kind(), excess };
        (Cost { is_large, demand, ..cost }, estimator.grown)
    }

    /// Returns [`Cost::work`] for a read of the current state, and looks up no sizes unless it depends on them.
    #[inline]
    pub fn read_work(&self, max_value_len: usize, size_of: impl Fn(Key<'_>) -> Size) -> u64 {
        if !self.parts().iter().any(|part| part.cost.has_work()) {
            return 0;
        }
        let look_up = |key: Key<'_>| (size_of(key), Growth::default());
        self.cost(&Sizes { max_value_len, look_up: &look_up, small_writes_len: 0 }).0.work
    }

    /// Returns the units of [work](MAX_WORK) that decoding and executing the command take in any state, apart from the
    /// accesses to its keys.
    #[inline]
    pub fn fixed_work(&self) -> u64 {
        self.parts().iter().fold(self.size() as u64, |work, part| work.saturating_add(part.cost.work.min(MAX_WORK)))
    }

    fn has_many_changes(&self) -> bool {
        let scattered = self.parts().iter().filter(|part| part.cost.is_scattered);
        let elements = scattered.map(|part| part.cost.elements).fold(0, u64::saturating_add);
        // In a transaction, each element may rewrite a whole path of its tree.
        let max_elements = if self.command().is_transaction() { MANY_PARTS as u64 } else { MANY_ELEMENTS };
        elements > max_elements || self.parts().len() > MANY_PARTS || self.check_key_count().is_err()
    }
}

/// Adds up the cost of a command's parts.
struct Estimator<'a, 'c> {
    sizes: &'a Sizes<'a>,
    max_value_len: u64,
    grown: KeyGrowth,
    /// The growth by the earlier parts, in a transaction.
    earlier: Option<HashMap<Key<'c>, Growth>>,
    cost: Cost,
    /// The bytes of the elements that the command visits.
    visited_bytes: u64,
    /// The bytes of the records that it carries or computes, and of the nodes that it rewrites on the way.
    written: u64,
    rewritten_nodes: u64,
    /// Further disk space, which is rarely used.
    margin: u64,
    /// The most temporary memory that one part needs while it is evaluated.
    scratch: u64,
    /// These two become the fields of the same names in the `Demand`.
    worst_case: u64,
    excess: Excess,
}

/// Adds `more` to `total`, up to `max`.
fn add_up_to(total: &mut usize, more: u64, max: usize) {
    *total = (*total as u64).saturating_add(more).min(max as u64) as usize;
}

impl<'c> Estimator<'_, 'c> {
    /// Looks up a key, for a command that visits its elements if `is_on_elements` is set.
    fn value(&self, key: Key<'c>, is_on_elements: bool) -> Value {
        let (size, in_flight) = (self.sizes.look_up)(key);
        let earlier = self.earlier.as_ref().and_then(|earlier| earlier.get(&key).copied());
        let small_len = self.sizes.small_writes_len;
        let added = if is_on_elements { small_len * 3 / 2 } else { 0 };
        let small = Growth { added, longest: small_len.min(SMALL_WRITE_LEN), ..Growth::default() };
        Value::new(size, in_flight.and(small).and(earlier.unwrap_or_default()), self.max_value_len)
    }

    fn grow(&mut self, key: PlannedKey<'c>, growth: Growth) {
        if growth.added == 0
            && growth.longest <= SHORT_STRING
            && !growth.covers_removals
            && growth.collection.elements == 0
        {
            return;
        }
        // No command writes more, and a chain of unions must not overflow.
        let max = 4 * MAX_WRITTEN_LEN as u64;
        let growth = Growth { added: growth.added.min(max), longest: growth.longest.min(max), ..growth };
        self.grown.push((key.hash, growth));
        if let Some(earlier) = &mut self.earlier {
            let total = earlier.entry(key.key).or_default();
            *total = total.and(growth);
        }
    }

    /// Adds a part with these keys: its work and reply, and if the command writes, its records and its worst case.
    /// `carried` is the length of the part's encoding, or `None` if the command only reads.
    fn add(&mut self, command: &Command, part: &Part, mut keys: SmallVec<PlannedKey<'c>, 2>, carried: Option<u64>) {
        let written_keys = keys.iter().filter(|key| key.usage.access() == Access::Write);
        self.written += written_keys.map(|key| record_len(key.key.name.len(), 0)).sum::<u64>();
        let destination = if part.has_destination { keys.pop() } else { None };
        let entries = part.reach.entries_per_element();
        let needs_sizes = part.cost.depends_on_sizes() || entries.is_some() && part.effect.access() == Access::Write;
        let is_on_elements = entries.is_some() || part.cost.elements > 0;
        let values: SmallVec<Value, 2> =
            keys.iter().filter(|_| needs_sizes).map(|key| self.value(key.key, is_on_elements)).collect();
        if part.cost.depends_on_sizes() {
            self.add_work(&part.cost, &values);
        }
        let Some(carried) = carried else { return };
        // A script or another replica's client may enlarge the source before the copy is ordered.
        if destination.is_some() && part.usage.access() == Access::Read {
            self.margin += self.max_value_len;
            self.excess = Excess::Copy;
        }
        if let Action::Dump(restore) = &command.action
            && let Some(contents) = restore.contents()
        {
            return self.add_restored(keys[0], carried, contents);
        }
        match (command.pairs(), entries) {
            _ if part.reach == Reach::Nothing => {}
            (Some(pairs), _) => {
                for (key, (_, value)) in keys.into_iter().zip(pairs) {
                    self.written += value.len() as u64;
                    self.grow(key, Growth::replaces(value.len() as u64));
                }
            }
            (None, None) => self.add_on_values(part, carried, &keys, &values, destination),
            (None, Some(entries)) => self.add_on_elements(part, carried, &keys, &values, destination, entries),
        }
        self.worst_case = self.worst_case.max(match part.cost.worst_case {
            WorstCase::DeletesKeys => (MAX_WRITTEN_LEN + MAX_EFFECTS * CHANGE_OVERHEAD) as u64,
            WorstCase::RewritesScripts => {
                let is_used = |space| (self.sizes.look_up)(Key::new(space, INDEX_NAME)).0.value_len > 0;
                let scripts_len = if is_used(Space::SCRIPTS) { 2 * MAX_CLASS_LEN } else { 0 };
                (scripts_len + if is_used(Space::LIBRARIES) { 2 * MAX_LIBRARIES_LEN } else { 0 }) as u64
            }
            WorstCase::Unbounded => u64::MAX,
            WorstCase::None | WorstCase::DeletesNodes | WorstCase::RewritesNodes(_) | WorstCase::AddsPending { .. } => {
                0
            }
        });
    }

    /// Adds a `RESTORE` whose payload is small.
    fn add_restored(&mut self, key: PlannedKey<'c>, carried: u64, Contents { elements, len }: Contents) {
        // A node that has just been split is half empty, and a head may be padded to twice its length.
        let data_len = len + elements * INDEXED_OVERHEAD;
        self.written += 2 * data_len + NODE_LEN;
        add_up_to(&mut self.cost.rewritten_bytes, len.saturating_sub(carried), MAX_WRITTEN_LEN);
        self.cost.work = self.cost.work.saturating_add(elements * WORK_PER_RESTORED).min(MAX_WORK);
        if data_len > SMALL_WRITE_LEN {
            self.grow(
                key,
                Growth { collection: Size { elements, data_len, ..Size::default() }, ..Growth::replaces(len) },
            );
        }
    }

    /// Adds the reply, the work and the rewritten bytes of a part whose sources have these values.
    fn add_work(&mut self, model: &CostModel, values: &[Value]) {
        let cost = &mut self.cost;
        let (mut lens, mut longest_source) = (SmallVec::<usize, 2>::new(), 0);
        for &Value { size, growth, .. } in values {
            let visited = model.elements.min(size.elements);
            let visited_bytes = size.data_len / size.elements.max(1) * visited;
            // The bytes that the part reads of this value: those stored now, and those that writes in flight may add.
            let present = if visited == 0 { size.value_len as u64 } else { visited_bytes };
            let in_flight = match model.elements {
                0 => growth.longest.saturating_sub(present) + growth.added,
                count => (growth.longest + growth.added).min(growth.longest.saturating_mul(count)),
            };
            lens.push((present + in_flight) as usize);
            longest_source = longest_source.max(present).max(growth.longest);
            if model.returns_values {
                let longest = visited.saturating_mul(size.longest_leaf).min(size.data_len);
                add_up_to(&mut cost.reply_bytes, present + in_flight, MAX_REPLY_LEN);
                add_up_to(&mut cost.max_reply_bytes, longest.max(present).max(growth.longest), MAX_REPLY_LEN);
            }
            if model.is_scattered {
                add_up_to(
                    &mut cost.rewritten_bytes,
                    visited.saturating_mul(LEAF_LEN).min(size.data_len),
                    MAX_WRITTEN_LEN,
                );
            }
            self.visited_bytes = (self.visited_bytes + visited_bytes).min(MAX_WRITTEN_LEN as u64);
            cost.work = cost.work.saturating_add(visited.saturating_mul(WORK_PER_ENTRY));
        }
        if let Some(padded) = model.rewrites {
            let written = match model.chunks.filter(|_| values.last().is_some_and(|value| value.size.is_chunked)) {
                Some(chunks) => longest_source
                    .min(u64::from(chunks) * CHUNK_LEN as u64)
                    .saturating_add(padded.saturating_sub(longest_source)),
                None => longest_source.max(padded),
            };
            add_up_to(&mut cost.rewritten_bytes, written, MAX_WRITTEN_LEN);
        }
        let work = model.work.saturating_add(model.work_on_values.map_or(0, |of| of(&lens)));
        let work = work.max(if model.elements == u64::MAX { MIN_LINEAR_WORK } else { 0 });
        cost.work = cost.work.saturating_add(work).min(MAX_WORK);
    }

    /// Adds the records of a command on strings, or on keys of any type. `values` has the sizes of the `sources`, or is
    /// empty if the cost does not depend on them.
    fn add_on_values(
        &mut self,
        part: &Part,
        carried: u64,
        sources: &[PlannedKey<'c>],
        values: &[Value],
        destination: Option<PlannedKey<'c>>,
    ) {
        if !part.effect.may_grow() {
            return;
        }
        // The most bytes that are written again for any source, and the size of the value that a destination gets.
        let (cost, mut rewritten, mut moved) = (part.cost, 0, 0);
        for value in values {
            // Only a copy writes the nodes of a collection.
            rewritten = rewritten.max(if cost.elements > 0 { value.len + value.size.unseen_len } else { value.head });
            moved = moved.max(value.len);
        }
        if cost.rewrites.is_some() {
            self.excess = self.excess.max(Excess::Rewrite);
        }
        let padded = cost.rewrites.map(|len| len.min(self.max_value_len));
        let mut len = carried + padded.map_or(0, |padded| rewritten.max(padded));
        if let (Some(chunks), [value @ Value { size: Size { is_chunked: true, .. }, .. }]) = (cost.chunks, values) {
            // Another write may replace or delete the string first, so the rest of it needs disk space too.
            let added = padded.unwrap_or(0).saturating_sub(value.size.value_len as u64);
            let changed = len.min(carried + added + u64::from(chunks) * CHUNK_LEN as u64);
            self.margin += (len - changed) * (CHUNK_LEN as u64 + CHUNK_OVERHEAD) / CHUNK_LEN as u64;
            self.rewritten_nodes += (u64::from(chunks) + 1) * (CHUNK_OVERHEAD + PATH_NODES * NODE_LEN);
            len = changed;
        }
        self.written += len;
        let max_value_len = self.max_value_len as usize;
        if padded.is_some() && len >= min_chunked_len(max_value_len) as u64 {
            self.rewritten_nodes += len.div_ceil(chunk_len(max_value_len) as u64) * CHUNK_OVERHEAD + 2 * NODE_LEN;
            self.scratch = self.scratch.max(len);
        }
        match (destination, sources, padded) {
            // A collection that is renamed keeps its nodes.
            (Some(destination), ..)
                if let ([source], 0) = (values, cost.elements)
                    && source.size.elements > 0 =>
            {
                let data_len = source.size.data_len.max(source.growth.longest) + source.growth.added;
                let collection = Size { data_len, ..source.size };
                self.grow(destination, Growth { collection, ..Growth::replaces(source.head) });
            }
            (Some(destination), ..) => self.grow(destination, Growth::replaces(moved)),
            (None, [key], Some(padded)) => {
                self.grow(*key, Growth { added: carried, longest: padded, ..Growth::default() })
            }
            (None, [key], None) => self.grow(*key, Growth::replaces(carried)),
            (None, ..) => {}
        }
    }

    /// Adds the records of a command on collections that keep `entries` entries for each element.
    fn add_on_elements(
        &mut self,
        part: &Part,
        carried: u64,
        sources: &[PlannedKey<'c>],
        values: &[Value],
        destination: Option<PlannedKey<'c>>,
        entries: u64,
    ) {
        let Part { cost, usage, .. } = *part;
        let sort_keys = if cost.is_scattered { cost.elements.min(carried) * SORT_KEY_LEN } else { 0 };
        // As in `Value::new`, half as much again is for the headers, padding and links of the nodes.
        let carried = (carried + sort_keys) * entries * 3 / 2;
        // The bytes that it reads from the sources at their average length, and the most that it gives a destination.
        let (mut passed, mut copied) = (0, 0);
        for (&key, &value) in sources.iter().zip(values) {
            let (count, len) = (cost.elements.min(value.size.elements), value.elements_len(cost.elements));
            passed += value.len.checked_div(value.size.elements).map_or(len, |average| average * count);
            if usage.access() == Access::Read {
                copied += (len + value.size.unseen_len) * entries + count * INDEXED_OVERHEAD * (entries - 1);
                continue;
            }
            copied = copied.max(len);
            self.add_change(part, value, entries);
            self.add_worst_case(cost.worst_case, key, value, entries);
            if usage.may_grow() {
                self.written += carried;
                let elements = if cost.is_scattered { cost.elements.max(1) } else { 1 };
                self.grow(key, Growth { added: carried, longest: carried / elements, ..Growth::default() });
            }
        }
        if usage.access() == Access::Read {
            self.scratch = self.scratch.max(passed);
        }
        match destination {
            None => {}
            // The record of a delivery is written by a take, and pushed back by a return.
            Some(record) if record.key.space == Space::DELIVERIES => {
                self.rewritten_nodes += if usage == Usage::Take { copied } else { self.value(record.key, false).head };
            }
            // Elements move into an existing collection, as with `LMOVE`.
            Some(key) if usage == Usage::Take => {
                self.add_change(part, self.value(key.key, true), entries);
                self.rewritten_nodes += copied + carried;
                self.grow(key, Growth::adds(copied.max(carried)));
            }
            Some(key) => {
                // The new collection also has a head.
                self.written += copied + NODE_LEN;
                self.grow(key, Growth::replaces(copied));
            }
        }
    }

    /// Adds the nodes that a change to a collection rewrites or deletes.
    fn add_change(&mut self, part: &Part, value: Value, entries: u64) {
        self.excess = self.excess.max(Excess::Rewrite);
        let cost = part.cost;
        let leaves = if cost.is_scattered { cost.elements.max(1) } else { 1 };
        let shared = leaves.saturating_mul(entries).saturating_mul(value.longest_shared_record).min(value.len);
        let rewritten = shared + entries * PATH_NODES * NODE_LEN;
        self.rewritten_nodes += rewritten.min(value.len + NODE_LEN);
        if part.usage == Usage::Take {
            self.written += cost.elements.saturating_mul(NODE_LEN).min(value.len) / TOMBSTONE_PART;
        }
    }

    /// Adds what a change to a collection writes at worst. Of the removals in flight on one key, only the first
    /// reserves disk space for that, as its `margin`.
    fn add_worst_case(&mut self, worst_case: WorstCase, key: PlannedKey<'c>, value: Value, entries: u64) {
        let removal = match worst_case {
            WorstCase::DeletesNodes => (value.len / TOMBSTONE_PART).min(MAX_EFFECTS as u64 * INDEXED_OVERHEAD),
            // The entries of a sorted set's range are adjacent in one of its two orders.
            WorstCase::RewritesNodes(count) => value.elements_len(count).min(value.len / entries),
            WorstCase::AddsPending { entries, name_len } => {
                let in_flight = (value.growth.added + value.growth.longest) / MIN_STREAM_ENTRY;
                let longest = u64::from(name_len) * 3 / 2 + INDEXED_OVERHEAD;
                let added = u64::from(entries).min(value.size.elements + in_flight) * longest;
                self.rewritten_nodes += added;
                self.excess = Excess::Copy;
                return self.grow(key, Growth { added, longest, ..Growth::default() });
            }
            WorstCase::None | WorstCase::DeletesKeys | WorstCase::RewritesScripts | WorstCase::Unbounded => return,
        };
        if value.growth.covers_removals {
            self.worst_case = self.worst_case.max(removal);
        } else {
            self.worst_case = self.worst_case.saturating_add(removal);
            self.margin += removal;
            self.grow(key, Growth { covers_removals: true, ..Growth::default() });
        }
    }
}
