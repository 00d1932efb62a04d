//! Tracks the segment generations that pinned cuts read. A replaced generation is kept while any of them references it.

use crate::key::Generation;
use crate::segment::SegmentCut;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The pinned cuts. Changed under the layout lock.
#[derive(Default)]
pub(super) struct Pins {
    cuts: Mutex<Vec<Arc<[SegmentCut]>>>,
    /// The number of [long-lived](super::Pinning::Recovery) pins.
    long_lived: AtomicUsize,
    /// Whether a replaced generation may have been kept for a pin.
    has_kept: AtomicBool,
}

impl Pins {
    /// Returns whether any cut is pinned.
    pub(super) fn is_any(&self) -> bool {
        !self.cuts.lock().is_empty()
    }

    /// Returns whether any pin is long-lived.
    pub(super) fn is_any_long_lived(&self) -> bool {
        self.long_lived.load(Ordering::Relaxed) > 0
    }

    pub(super) fn add(&self, cut: &Arc<[SegmentCut]>, is_long_lived: bool) {
        self.cuts.lock().push(Arc::clone(cut));
        self.long_lived.fetch_add(is_long_lived.into(), Ordering::Relaxed);
    }

    pub(super) fn remove(&self, cut: &Arc<[SegmentCut]>, is_long_lived: bool) {
        self.cuts.lock().retain(|pinned| !Arc::ptr_eq(pinned, cut));
        self.long_lived.fetch_sub(is_long_lived.into(), Ordering::Relaxed);
    }

    /// Returns whether a replaced generation may have been kept for a pin since the previous call.
    pub(super) fn take_has_kept(&self) -> bool {
        self.has_kept.swap(false, Ordering::AcqRel)
    }

    /// Returns whether a pinned cut needs a generation that is being replaced. The caller must hold the segment's lock.
    pub(super) fn need(&self, segment: usize, generation: Generation) -> bool {
        let cuts = self.cuts.lock();
        let is_needed = cuts.iter().any(|cut| cut[segment].generation == generation);
        if is_needed {
            // Set the flag while `cuts` is locked: the thread that removes the pin reads it afterwards.
            self.has_kept.store(true, Ordering::Release);
        }
        is_needed
    }
}
