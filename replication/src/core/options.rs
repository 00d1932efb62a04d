//! The settings of a node.

use crate::constants::sizes::MAX_BODY_LEN;
use crate::paxos;
use std::fmt;
use std::time::Duration;

/// Default number of batches that a server executes before it handles heartbeats and messages again.
pub const DEFAULT_SLICE_BATCHES: usize = 64;
/// Default backlog, in batches, above which out-of-order execution starts. A few bursts clear a smaller one as quickly.
pub const DEFAULT_OUT_OF_ORDER_LAG: usize = 4 * DEFAULT_SLICE_BATCHES;
/// Default memory budget, in bytes, for the commands of partially executed batches.
pub const DEFAULT_OUT_OF_ORDER_BYTES: usize = 32 << 20;
/// Default number of payload bytes by which the replicated log may run ahead of the slowest member. This is more than
/// proxies have in flight, and half the size of the payload cache.
pub const DEFAULT_FLOW_WINDOW: u64 = 32 << 20;
/// Default work, in bytes, after which the leader requests a checkpoint.
pub const DEFAULT_CHECKPOINT_LOG_BYTES: u64 = 256 << 20;
/// Default replay for one key that justifies a checkpoint. It grows with a `checkpoint_log_bytes` above the default.
pub const DEFAULT_CHECKPOINT_REPLAY: Duration = Duration::from_millis(100);

/// Configuration of a node.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Options of the Paxos layer.
    pub order: paxos::Options,
    /// Time between two ticks.
    pub tick: Duration,
    /// Work, in bytes of WAL or of records written, after which the leader requests a checkpoint.
    pub checkpoint_log_bytes: u64,
    /// Time after which the leader requests a checkpoint if anything was written.
    pub checkpoint_interval: Duration,
    /// Estimated replay for one key after which a replica takes a checkpoint on its own, if that is cheap enough.
    pub checkpoint_replay: Duration,
    /// How long a request waits for a quorum.
    pub request_timeout: Duration,
    /// How long a script may run.
    pub script_timeout: Duration,
    /// The recovery mode.
    pub recovery: RecoveryMode,
    /// Maximum number of batches executed before messages are handled again.
    pub slice_batches: usize,
    /// Options for hand-off.
    pub handoff: HandoffOptions,
    /// Backlog of delivered batches above which the commands that clients wait for are executed out of order.
    pub out_of_order_lag: usize,
    /// Bytes of commands of partially executed batches that stay cached between time slices, so that their payloads
    /// need not be read again.
    pub out_of_order_bytes: usize,
    /// Approximate number of payload bytes that a member may have left to execute before the leader waits for it.
    pub flow_window: u64,
}

impl NodeOptions {
    /// Converts a duration to ticks, of which there is at least one.
    pub(crate) fn ticks(&self, duration: Duration) -> u64 {
        (duration.as_nanos() / self.tick.as_nanos().max(1)).max(1) as u64
    }

    /// Returns the request timeout in ticks.
    pub(crate) fn request_ticks(&self) -> u64 {
        self.ticks(self.request_timeout)
    }
}

/// Hand-off options, for both the donor and the receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoffOptions {
    /// Number of missed batches from which hand-off is preferred to replay. A large batch counts once for every 8 KiB
    /// of its payload or every 16 keys, whichever gives more. Work on collections adds one for every 32 µs.
    pub lag: usize,
    /// Number of keys that those batches must also access if a running replica has to pause its clients to start a
    /// hand-off. The default is about half a second of replay.
    pub busy_keys: usize,
    /// Approximate bytes of versions per chunk. The default takes a few tenths of a millisecond to read and apply.
    pub part: usize,
    /// The rate limit of all transfers to recovering peers, in bytes per tick (R4).
    pub per_tick: usize,
    /// Maximum ticks for which transfers pause after large messages have exceeded that rate. The default pays for two
    /// values of 16 MiB at the lowest rate, and is below the receivers' timeouts.
    pub max_pause: u16,
    /// Ticks after a hand-off at which the received state is made durable, unless a checkpoint has done so already.
    pub cut_after: u64,
}

impl Default for HandoffOptions {
    fn default() -> HandoffOptions {
        HandoffOptions {
            lag: 1024,
            busy_keys: 64 << 10,
            part: 128 << 10,
            per_tick: 2 << 20,
            max_pause: 400,
            cut_after: 100,
        }
    }
}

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

/// Returns the maximum bytes of headers in a sync to a follower that lacks the whole retained log. They may arrive as
/// one message, and become one frame in one file of its WAL (rule 1).
pub(crate) fn max_sync_len(log_file_len: u64) -> u64 {
    log_file_len.min(MAX_BODY_LEN as u64)
}

#[cfg(test)]
mod tests {
    use super::RecoveryMode;

    #[test]
    fn handoff_is_the_default_mode() {
        assert_eq!(RecoveryMode::default(), RecoveryMode::Handoff);
    }
}
