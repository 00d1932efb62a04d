//! Commands: the operations on the state, as data and as pure functions.
//!
//! ```text
//! command --describe--> keys, their usage, cost --> locks, digests, permissions, admission
//!        '--evaluate (view, time)--> reply + effects --> the caller applies the effects
//! ```
//!
//! Each family of commands is one module with an enum, its description and its evaluation. No code outside a family
//! needs to know its commands.
//!
//! Evaluation reads no clock, uses no randomness and does not depend on hash map order, so replicas that execute the
//! same commands in the same order reach the same state (invariant E2). All effects are known before the first is
//! applied, which makes each command atomic.
//!
//! Payloads hold the postcard encoding of these types, so variants and fields are part of the format
//! (`docs/reference/formats.md`). Never add a field. Add a variant at the end, and describe it with a
//! [`ClusterVersion`] that is not released yet.

// The families.
mod apply;
pub mod bitmap;
pub mod database;
pub mod delivery;
pub mod geo;
pub mod hash;
pub mod hyperloglog;
pub mod keyspace;
pub mod list;
mod publish;
mod row;
pub mod set;
pub mod sort;
pub mod sorted_set;
pub mod stream;
pub mod string;
mod transaction;

// What they share.
mod budget;
pub mod collection;
mod demand;
mod description;
mod double;
mod evaluation;
mod float;
mod local_read;
mod missing;
mod notification;
mod options;
mod overlay;
mod pattern;
mod pending;
mod preview;
mod range;
mod reply;
pub(crate) mod script_index;
mod sequence;
mod settings;
mod shared;
mod sizes;
mod stepwise;
mod tree;
mod varint;
mod version;
mod view;

#[cfg(test)]
mod tests;

pub use apply::Apply;
pub use bitmap::BitmapCommand;
pub use budget::Limit;
pub use database::{DatabaseCommand, Flush};
pub use delivery::DeliveryCommand;
pub use demand::{Demand, Growth};
pub use description::{Access, Description, Estimate, Footprint, Keys, Size, Usage};
pub use double::Double;
pub use evaluation::{Context, Effect, Effects, Outcome, evaluate};
pub(crate) use evaluation::{evaluate_locally, evaluate_on_trees, evaluate_with_work};
pub use float::Float;
pub use geo::GeoCommand;
pub use hash::HashCommand;
pub use hyperloglog::HyperLogLogCommand;
pub use keyspace::KeyspaceCommand;
pub use list::ListCommand;
pub use local_read::ReadTime;
pub(crate) use local_read::read_local;
pub use notification::{EventClass, InvalidNotifications, KeyEvent, Message, Notifications};
pub use options::{Condition, Expiry, Unmet};
pub use pattern::{Matcher, Pattern};
pub use pending::PendingWrite;
pub use publish::Publish;
pub use range::{Order, Range, RangeQuery};
pub use reply::{CommandError, Corruption, Entry, Reply, Versioned};
pub use row::{RowCommand, RowOperation};
pub use script_index::ScriptId;
pub use sequence::{Form, Item, Sequence};
pub use set::SetCommand;
pub(crate) use settings::AtomicSettings;
pub use settings::Settings;
pub use shared::{bytes as shared_bytes, share};
pub use sizes::{
    DEFAULT_MAX_VALUE_LEN, HIGHEST_MAX_VALUE_LEN, MAX_DRAFT_MEMORY, MAX_EFFECTS, MAX_KEY_LEN, MAX_KEYS_PER_COMMAND,
    MAX_RANGE_LIMIT, MAX_REPLY_LEN, MAX_WORK, MAX_WRITTEN_LEN,
};
pub use sort::SortCommand;
pub use sorted_set::SortedSetCommand;
pub(crate) use stepwise::Stepwise;
pub use stream::StreamCommand;
pub use string::{Put, PutMode, StringCommand};
pub use transaction::{Drafted, Guard, Precondition, Transaction};
pub(crate) use tree::{CheckError, OpenTrees, check_collection};
pub use tree::{Head, NodeId, OrphanPart, TreeId, max_record_value_len};
pub(crate) use version::AtomicVersion;
pub use version::{ClusterVersion, NotFinalized, UnsupportedVersion};
pub use view::{Stored, View, Walk};

use crate::key::Space;
use evaluation::{Evaluated, Evaluation};
use serde::{Deserialize, Serialize};

/// One operation on the state. Converting an action into a command puts it in database 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The database of its keys. In a transaction, each command and precondition has its own.
    pub database: Space,
    /// What to do.
    pub action: Action,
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

/// A transaction is described and evaluated through its parts, so here it stands for a nested one.
impl Action {
    /// Passes the description to `examine`. For strings, both are inlined, so only the part that it uses is computed.
    #[inline(always)]
    fn examine<'a, T>(&'a self, examine: impl FnOnce(Description<'a>) -> T) -> T {
        if let Action::String(command) = self { examine(command.describe()) } else { examine(self.describe()) }
    }

    fn describe(&self) -> Description<'_> {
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
            Action::Apply(_) | Action::SetNotifications(_) => Description::barrier(ClusterVersion::V7),
            Action::Finalize(version) => Description::barrier(*version),
        }
    }

    #[inline]
    fn evaluate(&self, cx: &mut Evaluation<'_>) -> Evaluated {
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
            Action::Finalize(_) | Action::SetNotifications(_) => Ok(Reply::Written(cx.context.revision)),
        }
    }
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
        Command { database, action: action.into() }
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
    #[inline]
    pub fn reaches_nodes(&self) -> bool {
        self.parts().iter().any(|part| match &part.action {
            Action::Transaction(_) | Action::Database(_) | Action::String(_) | Action::Bitmap(_) => false,
            Action::Keyspace(KeyspaceCommand::Read { types, .. }) => !types.is_empty(),
            Action::Keyspace(command) => matches!(command.describe().keys, Keys::Transfer { .. }),
            Action::HyperLogLog(_) | Action::Finalize(_) | Action::Apply(_) | Action::SetNotifications(_) => false,
            _ => true,
        })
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
