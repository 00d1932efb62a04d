//! Commands: the operations on the state, as data and as pure functions.
//!
//! ```text
//! command --describe--> keys, their usage, cost --> locks, digests, permissions, admission
//!        '--evaluate (view, time)--> reply + effects --> the caller applies the effects
//! ```
//!
//! | Folder | Contents |
//! | --- | --- |
//! | [`family`] | The data types: what each command is and does. No code outside a family needs to know its commands. |
//! | `tree` | The B+tree in which the families keep their collections |
//! | `evaluation` | What both read and write through: views, limits, effects and transactions |
//!
//! The other modules are the vocabulary that these three share with their callers: descriptions, replies, ranges,
//! patterns, notifications, sizes and settings.
//!
//! Evaluation reads no clock, uses no randomness and does not depend on hash map order, so replicas that execute the
//! same commands in the same order reach the same state (invariant E2). All effects are known before the first is
//! applied, which makes each command atomic.
//!
//! Payloads hold the postcard encoding of these types, so variants and fields are part of the format
//! (`docs/reference/formats.md`). Never add a field. Add a variant at the end, and describe it with a
//! [`ClusterVersion`] that is not released yet.

// The three parts.
mod evaluation;
pub mod family;
mod tree;

// The vocabulary.
mod description;
mod encoding;
mod notification;
mod pattern;
mod range;
mod reply;
mod settings;
mod shard_state;
mod sizes;

#[cfg(test)]
mod tests;

pub use description::demand::{Demand, Excess, Growth};
pub use description::{Access, Description, Estimate, Footprint, Keys, Size, Usage, WriteKind};
pub use encoding::shared::{bytes as shared_bytes, share};
pub(crate) use evaluation::apply::Prepared;
pub use evaluation::apply::{Apply, Drafted};
pub use evaluation::budget::Limit;
pub use evaluation::local_read::ReadTime;
pub(crate) use evaluation::local_read::{read_large, read_local};
pub use evaluation::pending::PendingWrite;
pub(crate) use evaluation::run::{Added, Run, RunOutput};
pub(crate) use evaluation::stepwise::Stepwise;
pub use evaluation::transaction::{Guard, Precondition, Transaction};
pub use evaluation::view::{Stored, View, Walk};
pub use evaluation::{Context, Effect, Effects, Outcome, evaluate};
pub(crate) use evaluation::{evaluate_locally, evaluate_with_work};
pub use family::bitmap::BitmapCommand;
pub use family::database::{DatabaseCommand, Flush};
pub use family::delivery::DeliveryCommand;
pub use family::double::Double;
pub use family::float::Float;
pub use family::geo::GeoCommand;
pub use family::hash::HashCommand;
pub use family::hyperloglog::HyperLogLogCommand;
pub use family::keyspace::KeyspaceCommand;
pub use family::list::ListCommand;
pub use family::options::{Condition, Expiry, Unmet};
pub use family::publish::Publish;
pub use family::row::{RowCommand, RowOperation};
pub use family::script_index::ScriptId;
pub use family::set::SetCommand;
pub use family::sort::SortCommand;
pub use family::sorted_set::SortedSetCommand;
pub use family::stream::StreamCommand;
pub use family::string::{Put, PutMode, StringCommand};
pub use notification::{EventClass, InvalidNotifications, KeyEvent, Message, Notifications};
pub use pattern::{Matcher, Pattern};
pub use range::{Order, Range, RangeQuery};
pub use reply::sequence::{Form, Item, Sequence};
pub use reply::{CommandError, Corruption, Entry, Reply, Versioned};
pub(crate) use settings::AtomicSettings;
pub use settings::{EvaluationSettings, Settings};
pub use shard_state::{EndedSplits, ShardChange, ShardState, SplitId, SplitStep};
pub(crate) use sizes::CHUNK_LEN;
pub use sizes::{
    DEFAULT_MAX_VALUE_LEN, ENTRY_MARGIN, HIGHEST_MAX_VALUE_LEN, MAX_CHANNEL_LEN, MAX_DRAFT_MEMORY, MAX_EFFECTS,
    MAX_KEY_LEN, MAX_KEYS_PER_COMMAND, MAX_RANGE_LIMIT, MAX_REPLY_LEN, MAX_WORK, MAX_WRITTEN_LEN, max_entry_len,
    max_member_len,
};
pub(crate) use tree::{CheckError, OpenTrees, ResidentTrees, check_collection};
pub use tree::{Head, NodeId, OrphanPart, TreeId, max_record_value_len};

use crate::key::Space;
use crate::version::ClusterVersion;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU32;

/// One operation on the state. Converting an action into a command puts it in database 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command {
    /// The database of its keys. In a transaction, each command and precondition has its own.
    pub database: Space,
    /// What to do.
    pub action: Action,
    /// The most bytes of records that it may write. If it needs more, it has no effect and fails with
    /// [`CommandError::OverReservation`] at every replica. The parts of a transaction have no limit of their own.
    pub max_written: Option<NonZeroU32>,
}

/// What a command does, by family.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Several commands that execute atomically.
    Transaction(Transaction),
    /// A command on whole databases or on ranges of keys.
    Database(DatabaseCommand),
    /// A command on keys of any type.
    Keyspace(KeyspaceCommand),
    /// A command on strings.
    String(StringCommand),
    /// A command on the bits of strings.
    Bitmap(BitmapCommand),
    /// A command on strings that are HyperLogLogs.
    HyperLogLog(HyperLogLogCommand),
    /// A command on a hash.
    Hash(HashCommand),
    /// A command on lists.
    List(ListCommand),
    /// A command on sets.
    Set(SetCommand),
    /// A command on sorted sets.
    SortedSet(SortedSetCommand),
    /// A command on a geospatial index.
    Geo(GeoCommand),
    /// Sorts a collection.
    Sort(Box<SortCommand>),
    /// A command on streams.
    Stream(StreamCommand),
    /// A message for subscribers.
    Publish(Publish),
    /// Raises the cluster version to at least this one: [`Reply::Written`]. It is never part of a transaction.
    Finalize(ClusterVersion),
    /// A pop that keeps its element until it is confirmed, or the return of such an element.
    Delivery(DeliveryCommand),
    /// The changed records of a call that has outgrown a transaction.
    Apply(Box<Apply>),
    /// Selects the keyspace notifications: [`Reply::Written`]. It is never part of a transaction.
    SetNotifications(Notifications),
    /// The command of a statement on one collection.
    Row(RowCommand),
    /// Takes a step of a split: [`Reply::Written`]. It is never part of a transaction.
    ChangeShard(ShardChange),
}

/// Implements the conversion of each family's command into its variant of [`Action`].
macro_rules! into_action {
    ($($variant:ident($family:ty),)*) => {
        $(impl From<$family> for Action {
            #[inline]
            fn from(command: $family) -> Action {
                Action::$variant(command.into())
            }
        })*
    };
}

into_action! {
    Transaction(Transaction),
    Database(DatabaseCommand),
    Keyspace(KeyspaceCommand),
    String(StringCommand),
    Bitmap(BitmapCommand),
    HyperLogLog(HyperLogLogCommand),
    Hash(HashCommand),
    List(ListCommand),
    Set(SetCommand),
    SortedSet(SortedSetCommand),
    Geo(GeoCommand),
    Sort(SortCommand),
    Stream(StreamCommand),
    Publish(Publish),
    Delivery(DeliveryCommand),
    Apply(Apply),
    Row(RowCommand),
}

impl<A: Into<Action>> From<A> for Command {
    #[inline]
    fn from(action: A) -> Command {
        Command::new(Space::DEFAULT, action)
    }
}

impl Command {
    /// Creates a command on a database.
    #[inline]
    pub fn new(database: Space, action: impl Into<Action>) -> Command {
        Command { database, action: action.into(), max_written: None }
    }

    /// Returns the commands of a transaction, or else this command.
    #[inline]
    pub fn parts(&self) -> &[Command] {
        if let Action::Transaction(it) = &self.action { &it.commands } else { std::slice::from_ref(self) }
    }

    /// Returns the preconditions of a transaction. Other commands have none.
    #[inline]
    pub fn preconditions(&self) -> &[Precondition] {
        if let Action::Transaction(it) = &self.action { &it.preconditions } else { &[] }
    }

    /// Returns the guard of a transaction. Other commands have none.
    #[inline]
    pub fn guard(&self) -> Option<Guard> {
        if let Action::Transaction(it) = &self.action { it.guard } else { None }
    }

    /// Returns whether the command may read or write the nodes and anchors of collections, which no footprint names.
    /// See also [`Command::may_reach_nodes`].
    #[inline]
    pub fn reaches_nodes(&self) -> bool {
        self.parts().iter().any(|part| match &part.action {
            Action::Transaction(_) | Action::Database(_) | Action::String(_) | Action::Bitmap(_) => false,
            Action::Keyspace(KeyspaceCommand::Read { types, .. }) => !types.is_empty(),
            Action::Keyspace(command) => matches!(command.describe().keys, Keys::Transfer { .. }),
            Action::HyperLogLog(_) | Action::Apply(_) => false,
            Action::Finalize(_) | Action::SetNotifications(_) | Action::ChangeShard(_) => false,
            _ => true,
        })
    }

    /// Like [`Command::reaches_nodes`], but includes the commands that do so only if they find a chunked string.
    pub fn may_reach_nodes(&self) -> bool {
        let on_string = |part: &Command| match &part.action {
            Action::String(_) | Action::Bitmap(_) | Action::HyperLogLog(_) => !part.is_blind(),
            Action::Keyspace(command) => command.describe().usage != Usage::Delete,
            Action::Database(command) => matches!(command, DatabaseCommand::ReadRange(_)),
            _ => false,
        };
        self.reaches_nodes() || self.parts().iter().any(on_string)
    }

    /// Returns the widest flush that the command contains.
    pub fn flush(&self) -> Option<Flush> {
        let flushes = self.parts().iter().filter_map(|part| match &part.action {
            Action::Database(DatabaseCommand::Flush) => Some(Flush::Database(part.database)),
            Action::Database(DatabaseCommand::FlushAll) => Some(Flush::All),
            Action::Apply(apply) => apply.flush,
            _ => None,
        });
        flushes.max()
    }

    /// Returns whether this is a transaction.
    #[inline]
    pub fn is_transaction(&self) -> bool {
        matches!(self.action, Action::Transaction(_))
    }

    /// Returns whether the command is free of nested transactions. Only such commands can be decoded again.
    #[inline]
    pub fn is_flat(&self) -> bool {
        !self.parts().iter().any(Command::is_transaction)
    }
}
