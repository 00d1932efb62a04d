//! The node's WAL writes. The node submits them, the runtime performs them on any thread, and each completes as an
//! event.
//!
//! ```text
//! loop {
//!     while let Some(write) = node.take_write()? {
//!         // Either pass it to another thread, and call `on_written` in a later cycle, or:
//!         node.on_written(write.perform(), duration)?;
//!     }
//!     if !node.must_await_write() { break; }
//!     // Wait for another thread's write, and pass it to `on_written`.
//! }
//! ```
//!
//! A runtime runs that loop before each [`Step::Write`](super::Step::Write).

use super::Node;
use crate::constants::timeouts::{BUSY_REPORT_TICKS, BUSY_THRESHOLD};
use crate::core::context::output::Channel;
use crate::core::peers::message::PeerMessage;
use crate::recovery::learner;
use skink_engine::error::Fault;
use skink_engine::wal::{CompletedWrite, PendingWrite};
use std::time::Duration;

impl Node {
    /// Submits a WAL write if one is due.
    ///
    /// # Errors
    /// Returns disk faults, after which the replica must stop.
    pub fn take_write(&mut self) -> Result<Option<PendingWrite>, Fault> {
        if self.is_sealing {
            self.core.ordering.wal.seal()?;
        }
        if self.is_write_due() { self.core.ordering.wal.submit(&self.core.cx) } else { Ok(None) }
    }

    /// Handles a write that was performed in the time `duration`. Writes may complete in any order.
    ///
    /// # Errors
    /// The write has failed, and the replica must stop.
    pub fn on_written(&mut self, write: CompletedWrite, duration: Duration) -> Result<(), Fault> {
        let summary = write.summary();
        if summary.has_records {
            self.health.disk_speed.on_write(summary.len, duration);
        }
        self.has_written = true;
        self.core.ordering.write_completed(write, duration)
    }

    /// Returns whether the cycle must not continue, and the node must get no other event, until a write has completed.
    pub fn must_await_write(&self) -> bool {
        let (cx, ordering) = (&self.core.cx, &self.core.ordering);
        ordering.wal.is_writing()
            && (self.is_sealing
                || self.recovery.needs_written_wal()
                // Further entries then wait at the leader. A leader orders none, and goes on serving reads.
                || ordering.wal.is_backed_up() && !ordering.leads()
                // Its clients have been sent elsewhere, so it may as well fall silent.
                || !ordering.paxos.is_standalone() && self.write_stall() > cx.options.request_timeout)
    }

    /// Makes the runtime's next loop write all that is appended and then seal the WAL, for a graceful shutdown.
    /// Otherwise, corruption of the last writes before the next start would be mistaken for a torn write.
    pub fn seal_wal(&mut self) {
        self.is_sealing = !self.has_unread_wal();
    }

    /// Returns by how much the oldest write in flight is older than its size explains.
    pub(crate) fn write_stall(&self) -> Duration {
        let oldest = self.core.ordering.wal.oldest_write(&self.core.cx);
        oldest.map_or(Duration::ZERO, |(age, explained)| age.saturating_sub(explained))
    }

    /// Returns how soon the next write is due, or `None` if that depends on another event.
    pub(super) fn time_to_write(&self) -> Option<Duration> {
        let has_followers = || self.core.ordering.leads() && !self.core.paxos().is_standalone();
        let time = self.core.ordering.wal.time_to_write(&self.core.cx, has_followers)?;
        (self.is_sealing || !learner::may_defer_write(&self.core, &self.recovery)).then_some(time)
    }

    pub(super) fn is_write_due(&self) -> bool {
        self.time_to_write() == Some(Duration::ZERO)
    }

    /// Keeps a large write from counting as a stall (rule 13), and pauses the timeouts of the requests behind it.
    pub(super) fn tick_large_write(&mut self) {
        let (cx, ordering) = (&mut self.core.cx, &mut self.core.ordering);
        let Some((age, _)) = ordering.wal.oldest_write(cx).filter(|(age, explained)| age < explained) else { return };
        ordering.paxos.excuse_slow_write();
        if age >= BUSY_THRESHOLD {
            cx.request_clock.on_busy();
            if cx.now.is_multiple_of(BUSY_REPORT_TICKS) {
                cx.broadcast(Channel::Control, &PeerMessage::Busy);
            }
        }
    }
}
