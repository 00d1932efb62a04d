//! [`Command`] and [`Action`]: the commands of all families as one type, which passes each to its family.

mod apply;
mod encoding;
mod settings;
mod transaction;

pub use apply::Apply;
pub use transaction::{Precondition, Transaction};

use super::cache::CacheDeclaration;
use super::description::{Access, Description, Footprint, Keys, Reach, Usage};
use super::evaluation::{Evaluated, Evaluation};
use super::family::bitmap::BitmapCommand;
use super::family::database::{DatabaseCommand, Flush};
use super::family::delivery::{DeliveryCommand, DeliverySlot};
use super::family::dump::DumpCommand;
use super::family::geo::GeoCommand;
use super::family::hash::HashCommand;
use super::family::hyperloglog::HyperLogLogCommand;
use super::family::keyspace::KeyspaceCommand;
use super::family::list::ListCommand;
use super::family::migration::Page;
use super::family::row::RowCommand;
use super::family::set::SetCommand;
use super::family::sort::SortCommand;
use super::family::sorted_set::SortedSetCommand;
use super::family::stream::StreamCommand;
use super::family::string::{Put, StringCommand};
use super::notification::{Notifications, Publish};
use super::ownership::OwnershipChange;
use super::reply::{CommandError, Reply};
use super::restore_point::PointNote;
use crate::key::{Key, Space};
use crate::version::{ClusterVersion, Since};
use bytes::Bytes;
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
    /// Takes a step of a move of slots: [`Reply::Written`]. It is never part of a transaction.
    ChangeOwnership(Box<OwnershipChange>),
    /// A command on the serialized form of a value.
    Dump(DumpCommand),
    /// Writes or deletes keys of slots that the shard does not own. It is never part of a transaction.
    Migrate(Page),
    /// Tells the replicas about their restore points: [`Reply::Written`]. It is never part of a transaction.
    Note(Box<PointNote>),
    /// Says which keys a replica wants evicted: [`Reply::Written`]. It is never part of a transaction.
    DeclareCache(CacheDeclaration),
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
    Dump(DumpCommand),
    Row(RowCommand),
    ChangeOwnership(OwnershipChange),
    Note(PointNote),
    DeclareCache(CacheDeclaration),
    Migrate(Page),
}

impl From<Put> for Action {
    #[inline]
    fn from(command: Put) -> Action {
        Action::String(StringCommand::Put(command))
    }
}

/// A transaction is described and evaluated through its parts, so here it stands for a nested one.
impl Action {
    #[inline]
    pub(super) fn describe(&self) -> Description<'_> {
        let description = match self {
            Action::Transaction(_) => Description::NOTHING,
            Action::Database(command) => command.describe(),
            Action::Keyspace(command) => command.describe(),
            Action::String(command) => command.describe(),
            Action::Bitmap(command) => command.describe(),
            Action::HyperLogLog(command) => command.describe(),
            Action::Hash(command) => command.describe(),
            Action::Row(command) => command.describe(),
            Action::Dump(command) => command.describe(),
            Action::Migrate(page) => page.describe(),
            Action::List(command) => command.describe(),
            Action::Set(command) => command.describe(),
            Action::SortedSet(command) => command.describe(),
            Action::Geo(command) => command.describe(),
            Action::Sort(command) => command.describe(),
            Action::Stream(command) => command.describe(),
            Action::Publish(command) => command.describe(),
            Action::Delivery(command) => command.describe(),
            Action::Apply(_) | Action::SetNotifications(_) | Action::ChangeOwnership(_) => {
                Description::barrier(Since::Always)
            }
            Action::Finalize(version) => Description::barrier((*version).into()),
            Action::Note(_) | Action::DeclareCache(_) => Description::barrier(Since::V10),
        };
        #[cfg(any(test, feature = "testing"))]
        super::description::counts::count(&description);
        description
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
            Action::Dump(command) => command.evaluate(cx),
            Action::Migrate(page) => page.evaluate(cx),
            Action::List(command) => command.evaluate(cx),
            Action::Set(command) => command.evaluate(cx),
            Action::SortedSet(command) => command.evaluate(cx),
            Action::Geo(command) => command.evaluate(cx),
            Action::Sort(command) => command.evaluate(cx),
            Action::Stream(command) => command.evaluate(cx),
            Action::Publish(command) => command.evaluate(cx),
            Action::Delivery(command) => command.evaluate(cx),
            // The settings are not a record, so the store changes them itself.
            Action::Finalize(_)
            | Action::SetNotifications(_)
            | Action::ChangeOwnership(_)
            | Action::Note(_)
            | Action::DeclareCache(_) => Ok(Reply::Written(cx.context.revision)),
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

    /// Returns whether the command iterates over keys that it does not name. Returns `false` for a transaction.
    #[inline]
    pub fn is_over_ranges(&self) -> bool {
        matches!(self.unnamed_keys(), Some(Keys::Range(_) | Keys::Scan(_) | Keys::Database))
    }

    /// Returns whether this command itself is `SCAN` or `RANDOMKEY`.
    #[inline]
    pub fn is_scan(&self) -> bool {
        matches!(self.action, Action::Database(DatabaseCommand::Scan { .. } | DatabaseCommand::RandomKey { .. }))
    }

    /// Returns the keys of a command on whole databases or on ranges.
    #[inline]
    pub fn unnamed_keys(&self) -> Option<Keys<'_>> {
        if let Action::Database(command) = &self.action { Some(command.describe().keys) } else { None }
    }

    /// Returns the keys and values, if this command itself sets several strings.
    #[inline]
    pub(super) fn pairs(&self) -> Option<&[(Bytes, Bytes)]> {
        match &self.action {
            Action::String(StringCommand::PutMany { entries, .. } | StringCommand::PutManyExpiring { entries, .. }) => {
                Some(entries)
            }
            _ => None,
        }
    }

    /// Returns the message, if this command itself publishes one.
    #[inline]
    pub fn message(&self) -> Option<&Publish> {
        if let Action::Publish(message) = &self.action { Some(message) } else { None }
    }

    /// Returns the messages that the command or its parts try to publish.
    #[inline]
    pub fn messages(&self) -> impl Iterator<Item = &Publish> {
        self.parts().iter().filter_map(Command::message)
    }

    /// Returns the command that confirms the deliveries in these slots.
    pub fn confirm_deliveries(slots: &[DeliverySlot]) -> Command {
        let keys = slots.iter().map(|slot| Bytes::copy_from_slice(&slot.0)).collect();
        Command::new(Space::DELIVERIES, KeyspaceCommand::Delete { keys })
    }

    /// Returns the bytes of the command's encoding.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let len = postcard::serialized_size(self);
        len.expect("every command has an encoding")
    }

    // The remaining methods describe the command at each call. A request's path reads its `Plan` instead.

    /// Returns the description of each of the command's [parts](Command::parts).
    pub fn descriptions(&self) -> impl Iterator<Item = Description<'_>> {
        self.parts().iter().map(|part| part.action.describe())
    }

    /// Returns whether the command cannot change the state.
    pub fn is_read_only(&self) -> bool {
        self.descriptions().all(|description| description.effect().access() == Access::Read)
    }

    /// Returns whether this is a [blind](super::Plan::is_blind) write.
    pub fn is_blind(&self) -> bool {
        self.preconditions().is_empty()
            && self.descriptions().all(|description| description.effect() == Usage::Overwrite)
    }

    /// Like [`Plan::reaches_nodes`](super::Plan::reaches_nodes), but includes the commands that do so only if they find
    /// a chunked string or an expired field.
    pub fn may_reach_nodes(&self) -> bool {
        self.descriptions().any(|description| description.reach.includes_nodes() || description.reach == Reach::Values)
    }

    /// Calls `visit` with every key that the command names and the kind of access.
    pub fn footprint<'a>(&'a self, visit: &mut impl FnMut(Key<'a>, Access)) -> Footprint {
        self.preconditions().iter().for_each(|it| visit(it.key.as_key(), Access::Read));
        let of_part = |(part, description): (&Command, Description<'a>)| {
            description.named_keys(part.database, |key, usage| visit(key, usage.access()))
        };
        self.parts().iter().zip(self.descriptions()).map(of_part).fold(Footprint::Keys, Ord::max)
    }
}
