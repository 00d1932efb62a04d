//! The limits of one command or transaction. They are counts, not times, so every replica refuses the same commands.
//! Exceeding one cancels the whole transaction.

use super::{CommandError, MAX_EFFECTS, MAX_KEY_LEN, MAX_RANGE_LIMIT, MAX_REPLY_LEN, MAX_WORK, MAX_WRITTEN_LEN};

/// A resource of which a command or transaction may use only so much.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// See [`MAX_WORK`].
    Work,
    /// See [`MAX_REPLY_LEN`].
    ReplyBytes,
    /// See [`MAX_WRITTEN_LEN`].
    WrittenBytes,
    /// See [`MAX_EFFECTS`].
    Effects,
    /// Keys that range deletions remove; see [`MAX_RANGE_LIMIT`].
    RangeDeletions,
}

impl Limit {
    /// Returns the limit's value. It always allows for one value of `max_value_len` bytes.
    #[inline]
    pub fn max(self, max_value_len: usize) -> u64 {
        match self {
            Limit::Work => MAX_WORK,
            Limit::ReplyBytes => MAX_REPLY_LEN.max(max_value_len + MAX_KEY_LEN) as u64,
            Limit::WrittenBytes => (MAX_WRITTEN_LEN + max_value_len) as u64,
            Limit::Effects => MAX_EFFECTS as u64,
            Limit::RangeDeletions => MAX_RANGE_LIMIT.into(),
        }
    }

    /// Returns the error text for exceeding `max`.
    pub(super) fn message(self, max: u64) -> String {
        match self {
            Limit::Work => format!(
                "the command or transaction needs more than {max} units of work, so it had no effect; use shorter \
                 values or ranges, or fewer keys, elements or commands at a time"
            ),
            Limit::ReplyBytes => {
                format!("the reply would have more than {max} bytes; ask for fewer keys or elements at a time")
            }
            Limit::WrittenBytes => format!(
                "the command or transaction would write more than {max} bytes, so it had no effect; split it, and \
                 note that commands such as APPEND, EXPIRE and COPY each rewrite the whole value"
            ),
            Limit::Effects => format!(
                "the command or transaction would change more than {max} keys, so it had no effect; to empty a large \
                 database while others have keys, repeat \
                 STATEMENT \"DELETE WHERE KEY LIKE '%' LIMIT {MAX_RANGE_LIMIT}\""
            ),
            Limit::RangeDeletions => format!(
                "more than {max} keys match, so nothing was changed; add LIMIT {max}, and repeat until 0 keys \
                 are deleted"
            ),
        }
    }
}

/// What a command or transaction has used of each [`Limit`].
#[derive(Clone)]
pub(super) struct Budget {
    max_value_len: usize,
    spent: [u64; 5],
    /// The number of tree ids given out.
    pub(super) trees: u32,
}

impl Budget {
    pub(super) fn new(max_value_len: usize) -> Budget {
        Budget { max_value_len, spent: Default::default(), trees: 0 }
    }

    /// Adds to what is spent, and fails if the total is over the limit.
    #[inline]
    pub(super) fn spend(&mut self, limit: Limit, amount: u64) -> Result<(), CommandError> {
        let (spent, max) = (&mut self.spent[limit as usize], limit.max(self.max_value_len));
        *spent = spent.saturating_add(amount);
        if *spent > max { Err(CommandError::OverLimit { limit, max }) } else { Ok(()) }
    }

    pub(super) fn spent(&self, limit: Limit) -> u64 {
        self.spent[limit as usize]
    }
}
