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
//!
//! Each transition is an ordered [`ShardChange`], which conflicts with all other commands. While a cluster is not
//! active, the store refuses [data requests](super::Command::is_data_request) before it evaluates them.

use super::reply::CommandError;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

/// The number of ended splits that a cluster remembers.
const MAX_ENDED_SPLITS: usize = 8;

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

impl fmt::Display for ShardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.split() {
            Some(split) => write!(f, "{} in split {split}", self.name()),
            None => f.write_str(self.name()),
        }
    }
}

/// The latest splits after which a cluster became active, newest first. If it retired for one of them again, parts that
/// lack the writes in between could replace it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EndedSplits([Option<SplitId>; MAX_ENDED_SPLITS]);

impl EndedSplits {
    /// Returns the split that has ended last, if any.
    pub fn last(&self) -> Option<SplitId> {
        self.0[0]
    }

    fn contains(&self, split: SplitId) -> bool {
        self.0.contains(&Some(split))
    }

    fn with(mut self, split: SplitId) -> EndedSplits {
        if !self.contains(split) {
            self.0.rotate_right(1);
            self.0[0] = Some(split);
        }
        self
    }
}

/// A transition between two [states](ShardState).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitStep {
    /// From active to retired.
    Retire,
    /// From retired to active.
    Cancel,
    /// From retired to replaced.
    Replace,
    /// From pending to active.
    Activate,
}

/// Takes a step of a split. It succeeds if the cluster is in the state before or after that step of that split.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardChange {
    /// The step.
    pub step: SplitStep,
    /// The split.
    pub split: SplitId,
    /// The [last ended split](EndedSplits::last) when the change was proposed. An active cluster retires only if no
    /// other has ended since, because a proposal can be ordered long after its client has given up.
    pub last_ended: Option<SplitId>,
}

impl ShardChange {
    pub(super) fn apply(
        self,
        state: ShardState,
        ended: EndedSplits,
    ) -> Result<(ShardState, EndedSplits), CommandError> {
        let ShardChange { step, split, last_ended } = self;
        let (before, after) = match step {
            SplitStep::Retire => (ShardState::Active, ShardState::Retired(split)),
            SplitStep::Cancel => (ShardState::Retired(split), ShardState::Active),
            SplitStep::Replace => (ShardState::Retired(split), ShardState::Replaced(split)),
            SplitStep::Activate => (ShardState::Pending(split), ShardState::Active),
        };
        let obstacle = match state {
            _ if state != before && state != after => format!("this step needs a cluster that is {before}"),
            ShardState::Active if step == SplitStep::Retire && ended.contains(split) => {
                format!("split {split} has ended, so use a new id")
            }
            ShardState::Active if step == SplitStep::Retire && ended.last() != last_ended => {
                "another split has ended since this request was sent".into()
            }
            // A cancellation also ends a split whose retirement is still in flight.
            _ if after == ShardState::Active => return Ok((after, ended.with(split))),
            _ => return Ok((after, ended)),
        };
        Err(CommandError::Other(format!("the cluster is {state}, and nothing has changed: {obstacle}").into()))
    }
}

#[cfg(test)]
mod tests {
    use super::ShardState::{Active, Pending, Replaced, Retired};
    use super::SplitStep::{Activate, Cancel, Replace, Retire};
    use super::{EndedSplits, MAX_ENDED_SPLITS, ShardChange, ShardState, SplitId, SplitStep};

    const ONE: SplitId = SplitId(1);
    const OTHER: SplitId = SplitId(2);

    type State = (ShardState, EndedSplits);

    fn after((state, ended): State, step: SplitStep, split: SplitId) -> Option<State> {
        ShardChange { step, split, last_ended: ended.last() }.apply(state, ended).ok()
    }

    #[test]
    fn steps_follow_the_diagram_and_can_be_repeated() {
        for (state, expected) in [
            (Active, [Some(Retired(ONE)), Some(Active), None, Some(Active)]),
            (Retired(ONE), [Some(Retired(ONE)), Some(Active), Some(Replaced(ONE)), None]),
            (Replaced(ONE), [None, None, Some(Replaced(ONE)), None]),
            (Pending(ONE), [None, None, None, Some(Active)]),
            (Retired(OTHER), [None; 4]),
            (Replaced(OTHER), [None; 4]),
            (Pending(OTHER), [None; 4]),
        ] {
            for (step, expected) in [Retire, Cancel, Replace, Activate].into_iter().zip(expected) {
                let once = after((state, EndedSplits::default()), step, ONE);
                assert_eq!(once.map(|(state, _)| state), expected, "{step:?} while {state}");
                assert_eq!(once.and_then(|once| after(once, step, ONE)), once, "{step:?} again");
            }
        }
    }

    #[test]
    fn late_retirement_is_refused() {
        for (state, step) in [(Retired(ONE), Cancel), (Active, Cancel), (Pending(ONE), Activate)] {
            let mut state = after((state, EndedSplits::default()), step, ONE).unwrap();
            let stranded = ShardChange { step: Retire, split: SplitId(99), last_ended: None };
            assert!(stranded.apply(state.0, state.1).is_err());
            for later in (2..).map(SplitId).take(MAX_ENDED_SPLITS) {
                assert_eq!(after(state, Retire, ONE), None);
                state = after(after(state, Retire, later).unwrap(), Cancel, later).unwrap();
            }
        }
    }
}
