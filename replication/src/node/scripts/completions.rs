//! Keeps the calls of a client in order while it has several submissions in flight.
//!
//! A submission names the one that it follows. It may run only if all calls of that have run, in the same round or in an
//! earlier one that it builds on. It then takes effect only if they do (L2). Any other is declined, and its client sends
//! it again. So forgetting a completion is always safe, and only costs a round trip.

use super::links::Route;
use std::collections::{BTreeSet, VecDeque};

/// The most completions that are remembered.
const MAX_COMPLETIONS: usize = 8192;
/// No submission may follow one with more bytes of replies. That bounds the replies of a client that reads none.
const MAX_REPLIES_LEN: usize = 256 << 10;

/// The origins and ids of recent submissions whose calls have all run, in rounds that have not failed.
#[derive(Default)]
pub(super) struct Completions {
    all: BTreeSet<(Route, u64)>,
    oldest_first: VecDeque<(Route, u64)>,
}

impl Completions {
    /// Records that all calls of a submission have run, and have `replies_len` bytes of replies.
    pub(super) fn add(&mut self, origin: Route, id: u64, replies_len: usize) {
        if replies_len <= MAX_REPLIES_LEN && self.all.insert((origin, id)) {
            self.oldest_first.push_back((origin, id));
        }
        if self.oldest_first.len() > MAX_COMPLETIONS
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.all.remove(&oldest);
        }
    }

    /// Returns whether a submission may follow this one.
    pub(super) fn contains(&self, origin: Route, id: u64) -> bool {
        self.all.contains(&(origin, id))
    }
}
