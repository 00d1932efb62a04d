//! The backlog: log entries that are decided and delivered, but not yet executed in order.

use crate::paxos::{Delivered, DeliveredContent};
use crate::types::header::{BatchId, Content, Digests};
use skink_engine::position::Instance;
use std::collections::VecDeque;

/// Backlog of payload bytes that a replica which keeps up never reaches: twice the limit on undecided bytes.
const HEAVY_BYTES: u64 = 128 << 20;

/// The delivered entries, in log order.
#[derive(Default)]
pub(crate) struct Backlog {
    entries: VecDeque<Delivered>,
    /// Total payload bytes.
    bytes: u64,
    weight: usize,
}
impl Backlog {
    pub(super) fn extend(&mut self, delivered: Vec<Delivered>) {
        self.bytes += delivered.iter().map(Delivered::payload_len).sum::<u64>();
        self.weight += delivered.iter().map(weight_of).sum::<usize>();
        if delivered.len() <= self.entries.capacity() {
            return self.entries.extend(delivered);
        }
        // The whole missed range arrives at once. Move the entries from the local WAL instead, as there are fewer.
        let before = std::mem::replace(&mut self.entries, delivered.into());
        before.into_iter().rev().for_each(|earlier| self.entries.push_front(earlier));
    }

    /// Removes and returns the first entry, if its instance is at most `last`.
    pub(super) fn pop_up_to(&mut self, last: Instance) -> Option<Delivered> {
        let next = self.entries.pop_front_if(|next| next.instance <= last)?;
        self.bytes -= next.payload_len();
        self.weight -= weight_of(&next);
        Some(next)
    }

    pub(super) fn drop_up_to(&mut self, last: Instance) {
        while self.pop_up_to(last).is_some() {}
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total [weight](crate::types::header::Header::weight) of the entries.
    pub(crate) fn weight(&self) -> usize {
        self.weight
    }

    /// Returns the number of entries, or their weight if the backlog is [heavy](Backlog::is_heavy).
    pub(crate) fn lag(&self) -> usize {
        if self.is_heavy() { self.weight } else { self.len() }
    }

    pub(crate) fn get(&self, index: usize) -> Option<&Delivered> {
        self.entries.get(index)
    }

    /// Returns the instance of the newest entry.
    pub(crate) fn last(&self) -> Option<Instance> {
        self.entries.back().map(|last| last.instance)
    }

    pub(crate) fn iter(&self) -> std::collections::vec_deque::Iter<'_, Delivered> {
        self.entries.iter()
    }

    pub(crate) fn batches(&self) -> impl Iterator<Item = BatchId> {
        self.iter().filter_map(Delivered::batch)
    }

    /// Returns whether the backlog has so many bytes that it is slow to fetch and execute, however few batches it has.
    pub(crate) fn is_heavy(&self) -> bool {
        self.bytes > HEAVY_BYTES
    }

    /// Returns whether the backlog is on its way to becoming [heavy](Backlog::is_heavy).
    pub(super) fn is_growing_heavy(&self) -> bool {
        self.bytes > HEAVY_BYTES / 8
    }

    /// Estimates the number of commands in the next `batches` batches from their key counts.
    pub(crate) fn expected_commands(&self, batches: usize) -> usize {
        let keys = |delivered: &Delivered| match &delivered.content {
            DeliveredContent::Header { header, .. } => match &header.content {
                Content::Commands { digests: Digests::Keys(keys), .. } => keys.len(),
                _ => 0,
            },
            _ => 0,
        };
        self.iter().take(batches).map(keys).sum()
    }
}

fn weight_of(delivered: &Delivered) -> usize {
    if let DeliveredContent::Header { header, .. } = &delivered.content { header.weight() } else { 1 }
}
