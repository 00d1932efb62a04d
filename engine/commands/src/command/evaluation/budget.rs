//! The limits of one command or transaction. They are counts, not times, so every replica refuses the same commands.
//! Exceeding one cancels the whole transaction.
//!
//! A unit of any limit also takes at most a few bytes of memory. An evaluation that may fail at this replica alone
//! therefore [claims](memory::claim) memory as it spends.

use crate::command::reply::CommandError;
use crate::command::sizes::{BACKLOG_FACTOR, Limit, MAX_REPLY_LEN, MAX_WORK};
use crate::key::RECORD_HEAD_LEN;
use crate::memory::{self, CLAIM_STEP, MemoryBudget, OutOfMemory, Purpose};

/// Which limits apply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command) enum Allowance {
    Standard,
    /// More work, for removing a long range of elements. Each can be removed only once, so this cannot be repeated.
    LongRemoval,
    /// More work, longer replies and any number of keys, for one command of a call: a script, or a large request that
    /// runs like one. Only the leader evaluates it.
    Call,
    /// A reply as long as this replica's memory allows, and any number of keys, for a read that delays no other
    /// command. Its reply's bytes do not count as work.
    LargeRead,
}

/// What a command or transaction has used of each [`Limit`].
#[derive(Clone)]
pub(in crate::command) struct Budget {
    max_value_len: usize,
    allowance: Allowance,
    spent: [u64; Limit::ALL.len()],
    /// The sum of `spent` at which a [brief](Budget::briefly) evaluation ends, or `u64::MAX` outside of one.
    brief_until: u64,
    /// The units for which memory has been claimed, or `None` if the evaluation must not depend on local memory.
    claimed: Option<u64>,
    /// The claim that has failed, if any.
    pub(in crate::command) out_of_memory: Option<OutOfMemory>,
    /// The number of tree ids given out.
    pub(in crate::command) trees: u32,
}

impl Budget {
    pub(in crate::command) fn new(max_value_len: usize) -> Budget {
        Budget {
            max_value_len,
            allowance: Allowance::Standard,
            spent: Default::default(),
            brief_until: u64::MAX,
            claimed: None,
            out_of_memory: None,
            trees: 0,
        }
    }

    /// Returns a budget that also fails if this replica is short of memory.
    pub(in crate::command) fn local(max_value_len: usize) -> Budget {
        Budget { claimed: Some(0), ..Budget::new(max_value_len) }
    }

    /// Runs `evaluate` with so little of everything that it takes a few milliseconds at most, and may hold locks and
    /// keep a journal. If it needs more, it fails at a limit, and must be repeated with the budget as it was before.
    #[inline(always)]
    pub(in crate::command) fn briefly<T>(&mut self, evaluate: impl FnOnce(&mut Budget) -> T) -> T {
        let outer = self.brief_until;
        self.brief_until = outer.min(self.total().saturating_add(CLAIM_STEP as u64));
        let result = evaluate(self);
        self.brief_until = outer;
        result
    }

    /// Returns whether this is within [`Budget::briefly`].
    pub(in crate::command) fn is_brief(&self) -> bool {
        self.brief_until != u64::MAX
    }

    #[inline(always)]
    fn total(&self) -> u64 {
        self.spent.iter().fold(0, |total, spent| total.saturating_add(*spent))
    }

    /// Returns a [local](Budget::local) budget with [`Allowance::LargeRead`].
    pub(in crate::command) fn large_read(max_value_len: usize) -> Budget {
        Budget { allowance: Allowance::LargeRead, ..Budget::local(max_value_len) }
    }

    pub(in crate::command) fn is_large_read(&self) -> bool {
        self.allowance == Allowance::LargeRead
    }

    /// Returns a fresh budget for the next command of the call whose totals this holds.
    pub(in crate::command) fn next_in_call(&self) -> Budget {
        Budget { allowance: Allowance::Call, spent: Default::default(), claimed: Some(0), ..*self }
    }

    /// Adds what such a command has spent, and fails if a total is over its limit.
    pub(in crate::command) fn add(&mut self, command: &Budget) -> Result<(), CommandError> {
        self.trees = command.trees;
        Limit::ALL.into_iter().try_for_each(|limit| self.spend(limit, command.spent(limit)))
    }

    pub(in crate::command) fn allow(&mut self, allowance: Allowance) {
        self.allowance = self.allowance.max(allowance);
    }

    /// Returns whether the command may name any number of keys.
    pub(in crate::command) fn allows_any_key_count(&self) -> bool {
        self.allowance >= Allowance::Call
    }

    /// Adds to what is spent, and fails if the total is over the limit.
    #[inline]
    pub(in crate::command) fn spend(&mut self, limit: Limit, amount: u64) -> Result<(), CommandError> {
        let spent = &mut self.spent[limit as usize];
        *spent = spent.saturating_add(amount);
        // Only a total above the limit or above `CLAIM_STEP` is checked, which keeps small commands fast.
        if *spent > limit.max(self.max_value_len).min(CLAIM_STEP as u64) { self.check(limit) } else { Ok(()) }
    }

    /// Fails if a brief evaluation has used up its share, if the limit is exceeded, or if memory cannot be claimed.
    fn check(&mut self, limit: Limit) -> Result<(), CommandError> {
        if self.total() > self.brief_until {
            return Err(CommandError::OverLimit { limit, max: CLAIM_STEP as u64 });
        }
        if self.spent(limit) > limit.max(self.max_value_len) {
            self.check_allowance(limit)?;
        }
        if let Some(claimed) = &mut self.claimed {
            let spent: u64 = self.spent.iter().sum();
            if spent >= *claimed + CLAIM_STEP as u64 {
                // Work that is paid in advance mostly takes time. No single allocation is much longer than a value.
                let len = ((spent - *claimed) as usize).min(CLAIM_STEP + self.max_value_len);
                if let Err(error) = memory::claim(Purpose::Request, len) {
                    self.out_of_memory = Some(error);
                    return Err(CommandError::OutOfMemory(error));
                }
                *claimed = spent;
            }
        }
        Ok(())
    }

    /// Fails unless the allowance covers a total that exceeds the standard limit.
    #[cold]
    fn check_allowance(&self, limit: Limit) -> Result<(), CommandError> {
        let standard = limit.max(self.max_value_len);
        let max = match (limit, self.allowance) {
            (Limit::Work, Allowance::LongRemoval | Allowance::Call) => BACKLOG_FACTOR * MAX_WORK,
            (Limit::ChunkWork, Allowance::Call) => BACKLOG_FACTOR * standard,
            (Limit::ReplyBytes, Allowance::Call) => standard.max(BACKLOG_FACTOR * MAX_REPLY_LEN as u64),
            (Limit::ReplyBytes, Allowance::LargeRead) => standard.max(MemoryBudget::of_process().max_read_reply()),
            _ => standard,
        };
        let exempt = match (limit, self.allowance) {
            (Limit::Work | Limit::ChunkWork, Allowance::LargeRead) => self.spent(Limit::ReplyBytes),
            _ => 0,
        };
        if self.spent(limit).saturating_sub(exempt) > max {
            Err(CommandError::OverLimit { limit, max })
        } else {
            Ok(())
        }
    }

    /// Returns the bytes of the records that have been paid for, without their padding.
    #[inline]
    pub(in crate::command) fn records_len(&self) -> u64 {
        self.spent(Limit::WrittenBytes) + self.spent(Limit::Effects) * RECORD_HEAD_LEN as u64
    }

    /// Returns the units of both kinds of work.
    pub(in crate::command) fn all_work(&self) -> u64 {
        self.spent(Limit::Work) + self.spent(Limit::ChunkWork)
    }

    pub(in crate::command) fn spent(&self, limit: Limit) -> u64 {
        self.spent[limit as usize]
    }
}
