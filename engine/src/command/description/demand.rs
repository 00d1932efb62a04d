//! Estimates the disk space and memory that a write takes at every replica, before it is ordered.
//!
//! The estimate errs on the high side. It never refuses a write by itself: one that seems too large is evaluated first.
//! It follows the growth of values through the parts of a transaction, and reports that growth for later estimates.

use crate::command::family::script_index::{INDEX_NAME, MAX_CLASS_LEN};
use crate::command::sizes::{CHANGE_OVERHEAD, chunk_len, min_chunked_len};
use crate::command::{
    Access, Action, Command, Description, Keys, MAX_EFFECTS, MAX_REPLY_LEN, MAX_WRITTEN_LEN, Size, Usage, WriteKind,
};
use crate::key::{Key, Space, record_len};
use smallvec::SmallVec;
use std::collections::HashMap;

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
/// About the most stream entries that one command can make pending within its limit on work.
const MAX_PENDING_ENTRIES: u64 = 1 << 18;
/// The fewest bytes that a stream entry takes.
const MIN_STREAM_ENTRY: u64 = 16;
/// A node's tombstone is at most one part in this many of the node.
const TOMBSTONE_PART: u64 = 6;
/// The bytes that a chunk of a string takes beyond its own: the header and padding of its node, and its link.
const CHUNK_OVERHEAD: u64 = 384;
/// Replacing a string by one of up to this many bytes is not reported as growth. Such writes do not add up.
const SHORT_STRING: u64 = 256;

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
        }
    }
}

/// What a command may do that neither its arguments nor the sizes of its keys foretell.
#[derive(Debug, Clone, Copy)]
pub(in crate::command) enum WorstCase {
    None,
    /// It deletes any number of a collection's nodes.
    DeletesNodes,
    /// It removes up to this many elements from anywhere, and rewrites their leaves.
    RewritesNodes(u64),
    /// It makes up to `entries` stream entries pending. Each repeats its consumer's name, of `name_len` bytes.
    AddsPending {
        entries: u32,
        name_len: u32,
    },
    /// It deletes any number of keys.
    DeletesKeys,
    /// It writes all stored scripts again.
    RewritesScripts,
    /// It multiplies other keys' values.
    Unbounded,
}

impl WorstCase {
    pub(in crate::command) fn adds_pending(entries: u64, consumer: &[u8]) -> WorstCase {
        WorstCase::AddsPending { entries: entries.min(MAX_PENDING_ENTRIES) as u32, name_len: consumer.len() as u32 }
    }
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
    elements: u64,
    unseen_len: u64,
    growth: Growth,
}

impl Value {
    fn new(size: Size, growth: Growth, max_value_len: u64) -> Value {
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
            elements: size.elements,
            unseen_len: size.unseen_len,
            growth,
        }
    }

    /// Returns the most bytes that any `count` of its elements have.
    fn elements_len(self, count: u64) -> u64 {
        count.saturating_mul(self.longest_record.max(NODE_LEN)).min(self.len)
    }
}

/// Adds up the demand of a command's parts.
struct Estimator<'a, 'c> {
    max_value_len: u64,
    look_up: &'a dyn Fn(Key<'_>) -> (Size, Growth),
    report: &'a mut dyn FnMut(Key<'_>, Growth),
    /// The growth by the earlier parts, in a transaction.
    earlier: Option<HashMap<Key<'c>, Growth>>,
    /// The bytes of the records that the command carries or computes, and of the nodes that it rewrites on the way.
    written: u64,
    rewritten_nodes: u64,
    /// Further disk space, which is rarely used.
    margin: u64,
    reply: u64,
    /// The most that one part holds while it is evaluated.
    scratch: u64,
    worst_case: u64,
    excess: Excess,
}

impl Command {
    /// Estimates the demand of a write of this [size](Command::size). `look_up` returns a key's size and its growth by
    /// the writes in flight. `report` learns how this write grows keys.
    #[inline]
    pub fn demand(
        &self,
        size: usize,
        max_value_len: usize,
        look_up: &dyn Fn(Key<'_>) -> (Size, Growth),
        report: &mut dyn FnMut(Key<'_>, Growth),
    ) -> Demand {
        let size = size as u64;
        // Most writes carry one short string, and must not pay for the general case.
        if let Action::String(command) = &self.action
            && let Description { keys: Keys::Listed([_]), usage, cost, .. } = command.describe()
            && size <= SHORT_STRING
            && cost.rewrites.is_none()
            && !cost.returns_values
        {
            let disk = 2 * size + record_len(0, 0);
            let kind = if usage.may_grow() { WriteKind::Add } else { WriteKind::Remove };
            return Demand { disk, memory: size, worst_case: 0, kind, excess: Excess::None };
        }
        let estimator = Estimator {
            max_value_len: max_value_len as u64,
            look_up,
            report,
            earlier: self.is_transaction().then(HashMap::new),
            written: 0,
            rewritten_nodes: 0,
            margin: 0,
            reply: 0,
            scratch: 0,
            worst_case: 0,
            excess: Excess::None,
        };
        estimator.estimate(self, size)
    }
}

impl<'c> Estimator<'_, 'c> {
    fn estimate(mut self, command: &'c Command, size: u64) -> Demand {
        for part in command.parts() {
            self.add(part, if command.is_transaction() { part.encoded_len() as u64 } else { size });
        }
        let evaluation = self.written + self.scratch + self.reply.min(MAX_REPLY_LEN as u64);
        // One long element must not make the writes to its collection wait for memory. They execute one at a time.
        let nodes = self.rewritten_nodes.saturating_sub(2 * self.max_value_len);
        Demand {
            disk: size + self.written + self.rewritten_nodes + self.margin,
            memory: size + evaluation + nodes,
            worst_case: self.worst_case,
            kind: command.write_kind(),
            excess: self.excess,
        }
    }

    fn value(&self, key: Key<'c>) -> Value {
        let (size, in_flight) = (self.look_up)(key);
        let earlier = self.earlier.as_ref().and_then(|earlier| earlier.get(&key).copied());
        Value::new(size, in_flight.and(earlier.unwrap_or_default()), self.max_value_len)
    }

    fn grow(&mut self, key: Key<'c>, growth: Growth) {
        if growth.added == 0 && growth.longest <= SHORT_STRING && !growth.covers_removals {
            return;
        }
        // No command writes more, and a chain of unions must not overflow.
        let max = 4 * MAX_WRITTEN_LEN as u64;
        let growth = Growth { added: growth.added.min(max), longest: growth.longest.min(max), ..growth };
        (self.report)(key, growth);
        if let Some(earlier) = &mut self.earlier {
            let total = earlier.entry(key).or_default();
            *total = total.and(growth);
        }
    }

    /// Adds a command whose encoding has `carried` bytes.
    fn add(&mut self, part: &'c Command, carried: u64) {
        let description = part.action.describe();
        let mut sources = SmallVec::<[Key<'c>; 2]>::new();
        description.named_keys(part.database, |key, usage| {
            sources.push(key);
            if usage.access() == Access::Write {
                self.written += record_len(key.name.len(), 0);
            }
        });
        let destination = match description.keys {
            Keys::Transfer { .. } | Keys::Indirect { destination: Some(_), .. } | Keys::Delivery { .. } => {
                sources.pop()
            }
            _ => None,
        };
        // A script or another replica's client may enlarge the source before the copy is ordered.
        if destination.is_some() && description.usage.access() == Access::Read {
            self.margin += self.max_value_len;
            self.excess = Excess::Copy;
        }
        match (&part.action, description.keys) {
            (_, Keys::Entries(entries)) => {
                for (key, (_, value)) in sources.into_iter().zip(entries) {
                    self.written += value.len() as u64;
                    self.grow(key, Growth::replaces(value.len() as u64));
                }
            }
            (Action::String(_) | Action::Bitmap(_) | Action::HyperLogLog(_) | Action::Keyspace(_), _) => {
                self.add_on_values(&description, carried, &sources, destination);
            }
            // A sorted set holds each member twice.
            (Action::SortedSet(_) | Action::Geo(_), _) => {
                self.add_on_elements(&description, carried, &sources, destination, 2)
            }
            _ => self.add_on_elements(&description, carried, &sources, destination, 1),
        }
        self.worst_case = self.worst_case.max(match description.cost.worst_case {
            WorstCase::DeletesKeys => (MAX_WRITTEN_LEN + MAX_EFFECTS * CHANGE_OVERHEAD) as u64,
            WorstCase::RewritesScripts if self.value(Key::new(Space::SCRIPTS, INDEX_NAME)).len == 0 => 0,
            WorstCase::RewritesScripts => 2 * MAX_CLASS_LEN as u64,
            WorstCase::Unbounded => u64::MAX,
            WorstCase::None | WorstCase::DeletesNodes | WorstCase::RewritesNodes(_) | WorstCase::AddsPending { .. } => {
                0
            }
        });
    }

    /// Adds a command on strings, or on keys of any type.
    fn add_on_values(
        &mut self,
        description: &Description<'_>,
        carried: u64,
        sources: &[Key<'c>],
        destination: Option<Key<'c>>,
    ) {
        let cost = description.cost;
        let (mut rewritten, mut moved) = (0, 0);
        for key in sources.iter().filter(|_| cost.returns_values || cost.rewrites.is_some()) {
            let value = self.value(*key);
            // Only a copy writes the nodes of a collection.
            let len = if cost.elements > 0 { value.len + value.unseen_len } else { value.head };
            self.reply += if cost.returns_values { len } else { 0 };
            rewritten = rewritten.max(len);
            moved = moved.max(value.len);
        }
        if !description.effect().may_grow() {
            return;
        }
        if cost.rewrites.is_some() {
            self.excess = self.excess.max(Excess::Rewrite);
        }
        let padded = cost.rewrites.map(|len| len.min(self.max_value_len));
        let len = carried + padded.map_or(0, |padded| rewritten.max(padded));
        self.written += len;
        // Even a chunked string counts in full, because another write may replace or delete it first.
        let max_value_len = self.max_value_len as usize;
        if padded.is_some() && len >= min_chunked_len(max_value_len) as u64 {
            self.rewritten_nodes += len.div_ceil(chunk_len(max_value_len) as u64) * CHUNK_OVERHEAD + 2 * NODE_LEN;
            self.scratch = self.scratch.max(len);
        }
        match (destination, sources, padded) {
            (Some(destination), ..) => self.grow(destination, Growth::replaces(moved)),
            (None, [key], Some(padded)) => {
                self.grow(*key, Growth { added: carried, longest: padded, ..Growth::default() })
            }
            (None, [key], None) => self.grow(*key, Growth::replaces(carried)),
            (None, ..) => {}
        }
    }

    /// Adds a command on collections that keep `entries` entries for each element.
    fn add_on_elements(
        &mut self,
        description: &Description<'_>,
        carried: u64,
        sources: &[Key<'c>],
        destination: Option<Key<'c>>,
        entries: u64,
    ) {
        let Description { cost, usage, .. } = *description;
        let sort_keys = if cost.is_scattered { cost.elements.min(carried) * SORT_KEY_LEN } else { 0 };
        let carried = (carried + sort_keys) * entries * 3 / 2;
        let (mut passed, mut copied) = (0, 0);
        for key in sources {
            let value = self.value(*key);
            let (count, len) = (cost.elements.min(value.elements), value.elements_len(cost.elements));
            passed += value.len.checked_div(value.elements).map_or(len, |average| average * count);
            if usage.access() == Access::Read {
                copied += (len + value.unseen_len) * entries + count * INDEXED_OVERHEAD * (entries - 1);
                continue;
            }
            copied = copied.max(len);
            self.add_change(description, value, entries);
            self.add_worst_case(cost.worst_case, *key, value, entries);
            if usage.may_grow() {
                self.written += carried;
                let elements = if cost.is_scattered { cost.elements.max(1) } else { 1 };
                self.grow(*key, Growth { added: carried, longest: carried / elements, ..Growth::default() });
            }
        }
        self.reply += if cost.returns_values { passed } else { 0 };
        if usage.access() == Access::Read {
            self.scratch = self.scratch.max(passed);
        }
        match destination {
            None => {}
            // The record of a delivery is written by a take, and pushed back by a return.
            Some(slot) if slot.space == Space::DELIVERIES => {
                self.rewritten_nodes += if usage == Usage::Take { copied } else { self.value(slot).head };
            }
            Some(key) if usage == Usage::Take => {
                self.add_change(description, self.value(key), entries);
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
    fn add_change(&mut self, description: &Description<'_>, value: Value, entries: u64) {
        self.excess = self.excess.max(Excess::Rewrite);
        let cost = description.cost;
        let leaves = if cost.is_scattered { cost.elements.max(1) } else { 1 };
        let shared = leaves.saturating_mul(entries).saturating_mul(value.longest_shared_record).min(value.len);
        let rewritten = shared + entries * PATH_NODES * NODE_LEN;
        self.rewritten_nodes += rewritten.min(value.len + NODE_LEN);
        if description.usage == Usage::Take {
            self.written += cost.elements.saturating_mul(NODE_LEN).min(value.len) / TOMBSTONE_PART;
        }
    }

    /// Adds what a change to a collection writes at worst.
    fn add_worst_case(&mut self, worst_case: WorstCase, key: Key<'c>, value: Value, entries: u64) {
        let removal = match worst_case {
            WorstCase::DeletesNodes => (value.len / TOMBSTONE_PART).min(MAX_EFFECTS as u64 * INDEXED_OVERHEAD),
            // The entries of a sorted set's range are adjacent in one of its two orders.
            WorstCase::RewritesNodes(count) => value.elements_len(count).min(value.len / entries),
            WorstCase::AddsPending { entries, name_len } => {
                let in_flight = (value.growth.added + value.growth.longest) / MIN_STREAM_ENTRY;
                let longest = u64::from(name_len) * 3 / 2 + INDEXED_OVERHEAD;
                let added = u64::from(entries).min(value.elements + in_flight) * longest;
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
