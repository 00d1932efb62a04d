//! Recovery modes and progress reports. A mode determines what a restarted replica does before it serves clients.
//!
//! `classic` is the traditional recovery of the paper's section III.C, `speedy` is its speedy recovery (section V.A),
//! and `on-demand` adds its on-demand state recovery (section V.B). Section V.C compares the three. `handoff` is
//! Skink's own extension.

use crate::node::{Fallback, HandoffReport, TransferReport};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;
use thiserror::Error;

/// The steps that a recovering replica completes before serving clients (section V of the paper). All modes share one
/// code path with steps switched off, so they can be compared fairly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecoveryMode {
    /// Installs all segments and executes all old commands first.
    Classic,
    /// Installs all segments first, then executes the commands that clients wait for ahead of other old commands.
    Speedy,
    /// Installs segments on first use, and executes the commands that clients wait for ahead of other old commands. If
    /// the local checkpoint is unusable, segments come from a donor, as in a hand-off.
    OnDemand,
    /// Executes no old commands: a donor sends what they wrote, starting with the keys that clients wait for. Falls
    /// back to on-demand recovery if little was missed or no donor is available.
    #[default]
    Handoff,
}

impl RecoveryMode {
    /// All modes, from the slowest to the fastest.
    pub const ALL: [RecoveryMode; 4] =
        [RecoveryMode::Classic, RecoveryMode::Speedy, RecoveryMode::OnDemand, RecoveryMode::Handoff];

    /// Returns whether the whole state is installed before anything else.
    pub fn installs_first(self) -> bool {
        matches!(self, RecoveryMode::Classic | RecoveryMode::Speedy)
    }

    /// Returns whether a donor is asked for the writes of old commands.
    pub fn uses_handoff(self) -> bool {
        self == RecoveryMode::Handoff
    }

    /// Whether a replay may start with the newest overwrites. The paper's modes replay in log order.
    pub fn replays_newest_first(self) -> bool {
        matches!(self, RecoveryMode::OnDemand | RecoveryMode::Handoff)
    }

    /// Returns whether commands may be executed out of order.
    pub fn executes_ahead(self) -> bool {
        self != RecoveryMode::Classic
    }
}

impl fmt::Display for RecoveryMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RecoveryMode::Classic => "classic",
            RecoveryMode::Speedy => "speedy",
            RecoveryMode::OnDemand => "on-demand",
            RecoveryMode::Handoff => "handoff",
        })
    }
}

/// The error for an unknown recovery mode name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("unknown recovery mode {0:?}: expected classic, speedy, on-demand or handoff")]
pub struct UnknownMode(String);

impl FromStr for RecoveryMode {
    type Err = UnknownMode;

    fn from_str(name: &str) -> Result<RecoveryMode, UnknownMode> {
        RecoveryMode::ALL.into_iter().find(|mode| mode.to_string() == name).ok_or_else(|| UnknownMode(name.to_owned()))
    }
}

/// The phase of a replica's recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecoveryState {
    /// The replica does not yet know what it has missed.
    #[default]
    Connecting,
    /// The replica is executing what it missed while serving clients.
    CatchingUp,
    /// The replica has executed all old commands and nearly all new ones.
    UpToDate,
}

impl fmt::Display for RecoveryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RecoveryState::Connecting => "connecting",
            RecoveryState::CatchingUp => "catching up",
            RecoveryState::UpToDate => "up to date",
        })
    }
}

/// The progress of the current or last recovery. Times count from process start, or from when a running replica found
/// itself far behind.
#[derive(Debug, Clone, Default)]
pub struct RecoveryReport {
    /// The recovery mode.
    pub mode: RecoveryMode,
    /// The current phase.
    pub state: RecoveryState,
    /// The time elapsed so far, or the total once recovery is complete.
    pub since_start: Duration,
    /// Batches between the replica's checkpoint and the decided position at the start of recovery.
    pub old_batches: u64,
    /// Old batches not yet executed. During a hand-off, this is scaled by the fraction of segments still missing.
    pub left_batches: u64,
    /// Recent execution rate, in batches per second.
    pub batches_per_second: u64,
    /// Estimated time remaining; `None` if there is no estimate.
    pub time_left: Option<Duration>,
    /// When the first request was answered.
    pub first_answer: Option<Duration>,
    /// Time spent installing all segments up front, in the modes that do so.
    pub installation: Option<Duration>,
    /// When all old batches were executed.
    pub last_old: Option<Duration>,
    /// When the replica had also caught up with the new batches.
    pub up_to_date: Option<Duration>,
    /// The hand-off from a donor, if there was one.
    pub handoff: Option<HandoffReport>,
    /// Recent hand-off rate, in bytes per second.
    pub handoff_rate: u64,
    /// The full checkpoint transfer, if one took place instead.
    pub transfer: Option<TransferReport>,
    /// Why a requested hand-off did not take place.
    pub fallback: Option<Fallback>,
}

#[cfg(test)]
mod tests {
    use super::RecoveryMode;

    #[test]
    fn mode_names_round_trip() {
        for mode in RecoveryMode::ALL {
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        assert!("fast".parse::<RecoveryMode>().is_err());
        assert_eq!(RecoveryMode::default(), RecoveryMode::Handoff);
    }
}
