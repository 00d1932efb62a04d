//! The work that one command or transaction has left.

use super::Context;
use crate::command::{CommandError, MAX_WORK};
use std::cell::Cell;

/// Counts work against [`MAX_WORK`]. A command pays before it computes.
pub(super) struct Budget {
    max: u64,
    spent: Cell<u64>,
}

impl Budget {
    /// Creates a full budget, which always suffices to examine one value.
    pub(super) fn new(context: Context) -> Budget {
        Budget { max: MAX_WORK.max(context.max_value_len as u64), spent: Cell::new(0) }
    }

    /// Adds work, and fails if the total is over the limit.
    pub(super) fn spend(&self, work: u64) -> Result<(), CommandError> {
        self.spent.set(self.spent.get().saturating_add(work));
        if self.spent.get() > self.max { Err(CommandError::TooMuchWork { max: self.max }) } else { Ok(()) }
    }
}
