//! The families of commands: one for each data type, and a few for commands on keys of any type.
//!
//! A family is one module with an enum, its description and its evaluation. It reads and writes only through an
//! `Evaluation`, and keeps a collection in a `Tree`; it knows nothing of transactions, locks or files. This file passes
//! each [`Action`] to its family.

// The data types.
pub mod bitmap;
pub mod geo;
pub mod hash;
pub mod hyperloglog;
pub mod list;
pub mod set;
pub mod sorted_set;
pub mod stream;
pub mod string;

// Commands on several types, or on none.
pub mod database;
pub mod keyspace;
pub(super) mod publish;
pub(super) mod row;
pub mod sort;

// Internal records: popped jobs and stored scripts.
pub mod delivery;
pub(crate) mod script_index;

// What families share.
mod chunks;
pub mod collection;
pub(super) mod double;
pub(super) mod float;
pub(super) mod options;
mod portion;
mod preview;

use super::evaluation::{Evaluated, Evaluation};
use super::{Action, CommandError, Description, Reply};
use crate::version::Since;

/// A transaction is described and evaluated through its parts, so here it stands for a nested one.
impl Action {
    /// Passes the description to `examine`. For strings, both are inlined, so only the part that it uses is computed.
    #[inline(always)]
    pub(super) fn examine<'a, T>(&'a self, examine: impl FnOnce(Description<'a>) -> T) -> T {
        if let Action::String(command) = self { examine(command.describe()) } else { examine(self.describe()) }
    }

    pub(super) fn describe(&self) -> Description<'_> {
        match self {
            Action::Transaction(_) => Description::NOTHING,
            Action::Database(command) => command.describe(),
            Action::Keyspace(command) => command.describe(),
            Action::String(command) => command.describe(),
            Action::Bitmap(command) => command.describe(),
            Action::HyperLogLog(command) => command.describe(),
            Action::Hash(command) => command.describe(),
            Action::Row(command) => command.describe(),
            Action::List(command) => command.describe(),
            Action::Set(command) => command.describe(),
            Action::SortedSet(command) => command.describe(),
            Action::Geo(command) => command.describe(),
            Action::Sort(command) => command.describe(),
            Action::Stream(command) => command.describe(),
            Action::Publish(command) => command.describe(),
            Action::Delivery(command) => command.describe(),
            Action::Apply(_) | Action::SetNotifications(_) | Action::ChangeShard(_) => {
                Description::barrier(Since::Always)
            }
            Action::Finalize(version) => Description::barrier((*version).into()),
        }
    }

    #[inline]
    pub(super) fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
        match self {
            Action::Transaction(_) | Action::Apply(_) => Err(CommandError::NestedTransaction.into()),
            Action::Database(command) => command.evaluate(cx),
            Action::Keyspace(command) => command.evaluate(cx),
            Action::String(command) => command.evaluate(cx),
            Action::Bitmap(command) => command.evaluate(cx),
            Action::HyperLogLog(command) => command.evaluate(cx),
            Action::Hash(command) => command.evaluate(cx),
            Action::Row(command) => command.evaluate(cx),
            Action::List(command) => command.evaluate(cx),
            Action::Set(command) => command.evaluate(cx),
            Action::SortedSet(command) => command.evaluate(cx),
            Action::Geo(command) => command.evaluate(cx),
            Action::Sort(command) => command.evaluate(cx),
            Action::Stream(command) => command.evaluate(cx),
            Action::Publish(command) => command.evaluate(cx),
            Action::Delivery(command) => command.evaluate(cx),
            // The settings are not a record, so the store changes them itself.
            Action::Finalize(_) | Action::SetNotifications(_) | Action::ChangeShard(_) => {
                Ok(Reply::Written(cx.context.revision))
            }
        }
    }
}
