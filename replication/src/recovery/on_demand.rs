//! On-demand state recovery (paper, section V.B): the replica starts without installing its checkpoint.
//!
//! The engine installs a segment when a command first accesses it, and a background thread installs the rest. What this
//! mode adds here is pacing: a replayed batch would install dozens of segments while clients wait, so in-order
//! execution lets the background thread go first.

use crate::core::Core;
use crate::core::context::Context;
use crate::core::execution::Execution;
use std::time::Duration;

/// Ticks without a newly installed segment after which execution stops waiting: the rest are corrupt or in a backup.
const INSTALL_TICKS: u64 = 100;
/// Lowest assumed indexing rate, in bytes per tick, for a segment without an index image.
const SLOWEST_READING: u64 = 128 << 10;
/// A segment installation that takes longer than this is reading from the disk.
const SLOW_INSTALLATION: Duration = Duration::from_millis(2);
/// Ticks of waiting after which a request is assumed to need in-order execution, as `DBSIZE` does.
const NEEDED_TICKS: u64 = 30;

/// Tracks the background installation of segments.
#[derive(Default)]
pub(super) struct SegmentWait {
    /// Ticks allowed for indexing one segment. Set if the segments come from another replica's checkpoint and have no
    /// index images.
    reading_ticks: Option<u64>,
    /// The number of installed segments, and the tick at which it last changed.
    installed: usize,
    changed: u64,
}
impl SegmentWait {
    /// Checks whether installation has finished, or makes no more progress.
    pub(super) fn poll(&mut self, cx: &Context, execution: &mut Execution) {
        if execution.are_installed() {
            return;
        }
        let count = cx.engine.store().installed_count();
        // Segments that are still in a backup are not installed in the background.
        if count != self.installed && !cx.needs_backup() {
            (self.installed, self.changed) = (count, cx.now);
        }
        let is_stuck = cx.now >= self.changed + INSTALL_TICKS + self.reading_ticks.unwrap_or(0);
        execution.set_installed(is_stuck || count == cx.engine.store().segment_count());
    }

    /// Makes execution wait for background indexing of a received checkpoint of `bytes` bytes. Without index images,
    /// installing a segment reads all of it; one batch needs most segments and would leave this thread unresponsive.
    pub(super) fn await_indexes(&mut self, cx: &Context, execution: &mut Execution, bytes: u64) {
        if bytes > cx.options.out_of_order_bytes as u64 {
            let reading_ticks = Some(bytes / cx.engine.store().segment_count() as u64 / SLOWEST_READING);
            *self = SegmentWait { reading_ticks, installed: 0, changed: cx.now };
            execution.set_installed(false);
        }
    }

    /// Returns whether in-order execution should wait for background installation. One batch installs dozens of
    /// segments, which would delay a payload that a client waits for, and every request if they are read from disk.
    pub(super) fn defers_execution(&self, core: &Core, expects_payload: bool, longest_wait: impl Fn() -> u64) -> bool {
        let is_needed = || longest_wait() >= NEEDED_TICKS || core.cx.needs_backup();
        let are_slow =
            || core.is_behind() && core.cx.engine.store().mean_installation_time() >= SLOW_INSTALLATION && !is_needed();
        !core.execution.are_installed() && (self.reading_ticks.is_some() || expects_payload || are_slow())
    }
}
