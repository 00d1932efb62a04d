//! Compactions that an operator has requested.
//!
//! A request lists the files that held dead bytes when it was made, so it ends under any write load. A file that has
//! been replaced since is skipped, so concurrent requests share their work.

use crate::key::Generation;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};

enum State {
    /// The segment files that remain. The last one is next.
    Running(Vec<(usize, Generation)>),
    Failed(String),
}

/// A requested compaction, which maintenance performs one segment at a time. Dropping it cancels the rest.
pub struct Compaction(Arc<Mutex<State>>);

impl Compaction {
    /// Returns `None` while segments remain, and then the outcome. The error says what to do.
    pub fn outcome(&self) -> Option<Result<(), String>> {
        match &*self.0.lock() {
            State::Running(files) => files.is_empty().then_some(Ok(())),
            State::Failed(why) => Some(Err(why.clone())),
        }
    }

    /// Returns the next file to compact.
    pub(super) fn next(&self) -> Option<(usize, Generation)> {
        match &*self.0.lock() {
            State::Running(files) => files.last().copied(),
            State::Failed(_) => None,
        }
    }

    /// Records the result for the file that [`Compaction::next`] returned.
    pub(super) fn advance(&self, result: Result<(), String>) {
        match (&mut *self.0.lock(), result) {
            (State::Running(files), Ok(())) => _ = files.pop(),
            (state, Err(why)) => *state = State::Failed(why),
            (State::Failed(_), Ok(())) => {}
        }
    }
}

/// The unfinished requests, oldest first.
#[derive(Default)]
pub(super) struct Requests(Mutex<VecDeque<Weak<Mutex<State>>>>);

impl Requests {
    pub(super) fn add(&self, files: Vec<(usize, Generation)>) -> Compaction {
        let state = Arc::new(Mutex::new(State::Running(files)));
        let mut queue = self.0.lock();
        queue.retain(|request| request.strong_count() > 0);
        queue.push_back(Arc::downgrade(&state));
        Compaction(state)
    }

    /// Returns the oldest request that has work left and that somebody still waits for.
    pub(super) fn oldest(&self) -> Option<Compaction> {
        let mut queue = self.0.lock();
        loop {
            match queue.front()?.upgrade().map(Compaction) {
                Some(request) if request.next().is_some() => return Some(request),
                _ => _ = queue.pop_front(),
            }
        }
    }
}
