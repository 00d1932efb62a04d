//! What the log tells the replicas about their restore points: why each was taken, and what changed after it.
//!
//! A restore point is not part of the state. Each replica keeps its own, and a recovering one may miss some. Only an
//! erasure is recorded in the [`Settings`](super::Settings), so that it reaches those replicas too.

use super::range::RangeQuery;
use crate::key::Space;
use crate::position::{Instance, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A note about the restore point that is named by its instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PointNote {
    /// A change is about to follow the point. The revision of this note identifies it.
    Change(Instance, Change),
    /// A change has written some keys.
    Keys(Instance, ChangedKeys),
    /// All earlier points must be removed.
    Erase,
}

/// A reason for a restore point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its kind.
    pub cause: Cause,
    /// The user, or empty if it is unknown.
    pub user: String,
    /// The name that an admin has given the point, or empty.
    pub name: String,
    /// The keys that it deletes, as far as a command says so.
    pub deletes: Vec<Deletion>,
}

impl Change {
    /// Returns a change without a name or deletions.
    pub fn new(cause: Cause, user: &str) -> Change {
        Change { cause, user: user.into(), name: String::new(), deletes: Vec::new() }
    }
}

/// The kind of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    /// `FLUSHALL`.
    FlushAll,
    /// `FLUSHDB`.
    FlushDb,
    /// `DELETE WHERE`.
    DeleteWhere,
    /// Stands for all deletions beyond the most that one point lists.
    MoreDeletions,
    /// The shell deletes the keys that a query has found.
    Delete,
    /// The shell updates them.
    Update,
    /// An import may overwrite keys.
    Import,
    /// `skink undo`.
    Undo,
    /// An admin has asked for the point.
    Named,
    /// Another hour has begun.
    Hourly,
}

impl Cause {
    const NAMES: [(Cause, &str); 10] = [
        (Cause::FlushAll, "FLUSHALL"),
        (Cause::FlushDb, "FLUSHDB"),
        (Cause::DeleteWhere, "DELETE WHERE"),
        (Cause::MoreDeletions, "more deletions"),
        (Cause::Delete, "DELETE"),
        (Cause::Update, "UPDATE"),
        (Cause::Import, "import"),
        (Cause::Undo, "undo"),
        (Cause::Named, "named"),
        (Cause::Hourly, "hourly"),
    ];

    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        Cause::NAMES[self as usize].1
    }

    /// Returns the cause with this name, in any case.
    pub fn named(name: &[u8]) -> Option<Cause> {
        Cause::NAMES.iter().find(|(_, it)| it.as_bytes().eq_ignore_ascii_case(name)).map(|(cause, _)| *cause)
    }

    /// Returns whether it deletes many keys.
    pub fn is_deletion(self) -> bool {
        self <= Cause::Delete
    }

    /// Returns whether it is a mistake that `skink undo` looks for.
    pub fn is_mass_change(self) -> bool {
        self <= Cause::Import
    }
}

/// The keys of one database that a command deletes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The database.
    pub database: Space,
    /// Those in this range that match its pattern, or `None` for all.
    pub query: Option<RangeQuery>,
}

/// One part of the keys that a query or an import has written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedKeys {
    /// The change.
    pub change: Revision,
    /// The number of the part, from 0. A gap shows that a replica has missed one.
    pub part: u32,
    /// Whether the change has ended.
    pub is_last: bool,
    /// The database and name of each key, and its new revision unless it was deleted.
    pub keys: Vec<(Space, Bytes, Option<Revision>)>,
}
