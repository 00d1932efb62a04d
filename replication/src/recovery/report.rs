//! Reports on the progress of recovery, for operators.

use crate::core::options::RecoveryMode;
use crate::paxos::ReplicaId;
use skink_engine::position::Instance;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The progress of a replica's recovery, as shown to operators.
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
    /// The current state.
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
    /// When the first request was answered, if that was before the replica was up to date.
    pub first_answer: Option<Duration>,
    /// Time spent installing all segments up front, in the modes that do so.
    pub installation: Option<Duration>,
    /// When all old batches were executed.
    pub last_old: Option<Duration>,
    /// When the replica had also caught up with the new batches.
    pub up_to_date: Option<Duration>,
    /// The hand-off from a donor, if there was one.
    pub handoff: Option<HandoffReport>,
    /// During a hand-off, the percentage of each segment that has been received.
    pub handoff_percent: Option<Arc<[u8]>>,
    /// Recent hand-off rate, in bytes per second.
    pub handoff_rate: u64,
    /// The full checkpoint transfer, if one took place instead.
    pub transfer: Option<TransferReport>,
    /// Why a requested hand-off did not take place.
    pub fallback: Option<Fallback>,
}

/// The progress of a hand-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoffReport {
    /// The most recent donor.
    pub donor: ReplicaId,
    /// The last instance of its cut.
    pub instance: Instance,
    /// The number of segments received, and the total.
    pub segments: (u64, u64),
    /// Keys covered by the received chunks, whether changed or not. Each node of a collection counts as a key.
    pub keys: u64,
    /// Keys fetched individually because a client was waiting for them.
    pub pulled_keys: u64,
    /// Versions received.
    pub versions: u64,
    /// Bytes of versions received.
    pub bytes: u64,
    /// Whether the hand-off is complete.
    pub is_done: bool,
}

/// Why a replica replays the missed commands instead of receiving a hand-off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    /// So little was missed that replay is just as fast.
    SmallLag,
    /// No connected peer has a complete, up-to-date state.
    Refused,
    /// The peer that was asked timed out or disconnected.
    Silence,
    /// The offered cut is incompatible with the local state.
    Unusable,
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fallback::SmallLag => "too few batches were missed",
            Fallback::Refused => "no other replica is up to date",
            Fallback::Silence => "no other replica responded",
            Fallback::Unusable => "the donor's state is not usable",
        })
    }
}

/// The progress of the last checkpoint transfer to this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferReport {
    /// The sender.
    pub donor: ReplicaId,
    /// Bytes received, and the total.
    pub bytes: (u64, u64),
    /// The download time so far.
    pub download: Duration,
    /// The time taken to verify and install the checkpoint, once that is done.
    pub installation: Option<Duration>,
}

/// Counters of out-of-order execution during recovery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OutOfOrderCounts {
    /// Reads that are currently waiting for old commands on their keys.
    pub parked_reads: u64,
    /// Local batches that are currently waiting for old commands.
    pub parked_batches: u64,
    /// Reads answered since startup without waiting for older, unexecuted commands.
    pub reads: u64,
    /// Commands executed out of order since startup.
    pub commands: u64,
    /// Attempts to execute one that lacked nodes of a collection.
    pub misses: u64,
    /// The longest wait of a request since startup, in ticks, while old commands were outstanding.
    pub longest_wait: u64,
}
