//! Keeps execution from taking the disk space that compaction needs (S6).
//!
//! Admission has checked each batch against the disks of its time. A replay, or a replica that lags, may meet a disk
//! with more dead data. A batch therefore waits before it begins, where a checkpoint is still possible. In the middle
//! of a batch, or after commands have been executed out of order, no checkpoint could free the compacted files.

use crate::core::context::Context;
use skink_engine::command::WriteKind;

/// With less headroom than this, or than two checkpoint intervals, a replay may have to wait for compaction.
const AMPLE_HEADROOM: u64 = 512 << 20;
/// Ticks for which a measurement of the disk is valid.
const CREDIT_TICKS: u64 = 10;

/// The disk space that batches may take before the disk is measured again.
pub(super) struct SpaceCredit {
    bytes: u64,
    /// The tick at which the credit ends.
    until: u64,
    is_ample: bool,
}

impl SpaceCredit {
    pub(super) fn new(cx: &Context) -> SpaceCredit {
        let headroom = cx.engine.disk_space().measure().headroom.get(WriteKind::Remove);
        SpaceCredit { bytes: 0, until: 0, is_ample: is_ample(cx, headroom) }
    }

    /// Returns whether a replay is unlikely to need compaction.
    pub(super) fn is_ample(&self) -> bool {
        self.is_ample
    }

    /// Takes the space for a batch if the credit covers it.
    #[inline]
    pub(super) fn take(&mut self, cx: &Context, max_written: u64) -> bool {
        let is_covered = cx.now < self.until && max_written <= self.bytes;
        if is_covered {
            self.bytes -= max_written;
        }
        is_covered
    }

    /// Measures the disk and takes the space for a batch. Returns `false` if the batch should wait. No other batch may
    /// be executing.
    pub(super) fn renew(&mut self, cx: &Context, max_written: u64) -> bool {
        let Some(headroom) = cx.engine.disk_space().admit_execution(max_written) else {
            (self.bytes, self.until, self.is_ample) = (0, 0, false);
            return false;
        };
        let bytes = headroom.saturating_sub(max_written);
        *self = SpaceCredit { bytes, until: cx.now + CREDIT_TICKS, is_ample: is_ample(cx, headroom) };
        true
    }
}

fn is_ample(cx: &Context, headroom: u64) -> bool {
    headroom >= cx.options.checkpoint_log_bytes.saturating_mul(2).min(AMPLE_HEADROOM)
}
