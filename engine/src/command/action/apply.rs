//! Write sets that a draft has computed. They are committed without evaluation, and only where their guard passes (L2).
//!
//! - A transaction has its write set attached as [`Drafted`], in the process that has drafted it.
//! - A large call is logged as an [`Apply`]: the records that it has changed, instead of its commands. Only the
//!   leader's draft does the work of such a call, and it can be cancelled. Applying the result costs the same for each
//!   record, however it was computed. The command names no keys, so it conflicts with all others.

use super::{Action, Command, Guard, Transaction};
use crate::command::evaluation::tree::max_record_value_len;
use crate::command::evaluation::{Context, Effect, Effects};
use crate::command::family::database::Flush;
use crate::command::notification::Message;
use crate::command::reply::{CommandError, Reply};
use crate::command::sizes::MAX_KEY_LEN;
use serde::{Deserialize, Serialize};

/// The work of decoding one record. It makes a checkpoint follow soon, so that recovery rarely replays a large call.
const WORK_PER_RECORD: u64 = 2200;

/// What evaluating a guarded transaction would produce, so that the leader need not do so a second time.
#[derive(Debug, PartialEq)]
pub struct Drafted {
    pub(in crate::command) replies: Vec<Reply>,
    pub(in crate::command) effects: Effects,
    pub(in crate::command) messages: Vec<Message>,
    pub(in crate::command) work: u64,
}

impl Eq for Drafted {}

/// A write set whose guard passes, ready to be committed.
pub(crate) struct Prepared<'c> {
    pub(crate) reply: Reply,
    pub(crate) effects: &'c [Effect],
    pub(crate) messages: &'c [Message],
    /// In units of [work](crate::command::MAX_WORK).
    pub(crate) work: u64,
}

impl Command {
    /// Returns the write set that the command carries, if it can be committed in this context. That of a transaction
    /// holds only if the state `is_in_order`. Without one, the command must be evaluated.
    #[inline]
    pub(crate) fn prepared(&self, context: Context, is_in_order: impl Fn() -> bool) -> Option<Prepared<'_>> {
        match &self.action {
            Action::Apply(apply) if apply.refusal(context).is_none() => {
                let Apply { effects, messages, .. } = &**apply;
                Some(Prepared { reply: Reply::Written(context.revision), effects, messages, work: apply.work() })
            }
            Action::Transaction(Transaction { guard, drafted: Some(drafted), .. })
                if *guard == Some(Guard::of(context)) && is_in_order() =>
            {
                let Drafted { replies, effects, messages, work } = &**drafted;
                Some(Prepared { reply: Reply::Transaction(replies.clone()), effects, messages, work: *work })
            }
            _ => None,
        }
    }
}

/// Applies the outcome of a [draft](crate::engine::Draft), and replies with [`Reply::Written`]. It is never part of a
/// transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Apply {
    /// If this differs from where the command executes, it has no effect and the reply is [`Reply::Aborted`].
    pub guard: Guard,
    /// The changes, at most one per key, in key order.
    pub effects: Vec<Effect>,
    /// The messages and keyspace notifications, in order.
    pub messages: Vec<Message>,
    /// The widest flush among the commands, for the report of a point-in-time restore.
    pub flush: Option<Flush>,
}

impl Apply {
    /// Returns the reply if the command has no effect here.
    pub(crate) fn refusal(&self, context: Context) -> Option<Reply> {
        if self.guard != Guard::of(context) {
            Some(Reply::Aborted)
        } else if !self.is_valid(context.max_value_len) {
            Some(Reply::Failed(CommandError::Other("the changes of a script are malformed".into())))
        } else {
            None
        }
    }

    /// Returns the units of [work](crate::command::MAX_WORK) of applying the effects.
    fn work(&self) -> u64 {
        WORK_PER_RECORD * self.effects.len() as u64
    }

    /// Returns whether a segment can store the effects. A flush has no key, so it sorts first.
    fn is_valid(&self, max_value_len: usize) -> bool {
        let fits = |effect: &Effect| match effect {
            Effect::Put { key, value, .. } => {
                key.name.len() <= MAX_KEY_LEN && value.len() <= max_record_value_len(max_value_len)
            }
            Effect::Delete { key } => key.name.len() <= MAX_KEY_LEN,
            Effect::Flush => true,
        };
        self.effects.iter().all(fits) && self.effects.is_sorted_by(|one, next| one.key() < next.key())
    }
}
