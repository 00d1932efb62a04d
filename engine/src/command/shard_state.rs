//! Whether a cluster serves its slots. A split moves them from an old cluster to new ones, its parts.
//!
//! ```text
//! old cluster:  Active <====> Retired(id) ----> Replaced(id)
//!                                 |
//!                                 | backup, restore
//!                                 v
//! each part:                  Pending(id) ----> Active
//! ```
//!
//! The old cluster's log alone decides a split: a part is activated only after the old cluster is `Replaced` with the
//! same id, and that state is final. At most one cluster therefore serves a slot (P1).

use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

/// Identifies one attempt at a split. It is random, and written as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitId(pub u64);

impl fmt::Display for SplitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for SplitId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<SplitId, ParseIntError> {
        u64::from_str_radix(text, 16).map(SplitId)
    }
}

/// A cluster's part in a split. Only an active cluster accepts data requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ShardState {
    /// It serves its slots.
    #[default]
    Active,
    /// It has stopped serving for a split, which can still be cancelled.
    Retired(SplitId),
    /// Its slots belong to the parts of the split, permanently.
    Replaced(SplitId),
    /// It was restored as a part of the split, and is not activated yet.
    Pending(SplitId),
}

impl ShardState {
    /// Returns the state with this [name](ShardState::name) and split, if there is one.
    pub fn from_parts(name: &str, split: Option<SplitId>) -> Option<ShardState> {
        match (name, split) {
            ("active", None) => Some(ShardState::Active),
            ("retired", Some(split)) => Some(ShardState::Retired(split)),
            ("replaced", Some(split)) => Some(ShardState::Replaced(split)),
            ("pending", Some(split)) => Some(ShardState::Pending(split)),
            _ => None,
        }
    }

    /// Returns the state's name, in lower case.
    pub fn name(self) -> &'static str {
        match self {
            ShardState::Active => "active",
            ShardState::Retired(_) => "retired",
            ShardState::Replaced(_) => "replaced",
            ShardState::Pending(_) => "pending",
        }
    }

    /// Returns the split that the cluster takes part in, unless it is active.
    pub fn split(self) -> Option<SplitId> {
        match self {
            ShardState::Active => None,
            ShardState::Retired(split) | ShardState::Replaced(split) | ShardState::Pending(split) => Some(split),
        }
    }
}
