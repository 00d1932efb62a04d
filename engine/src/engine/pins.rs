//! Which generations of segments pinned cuts read: a replaced one stays for as long as one of them names it.

use super::Engine;
use crate::key::Generation;
use crate::segment::SegmentCut;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The pinned cuts. They change under `layout`.
#[derive(Default)]
pub(super) struct Pins {
    cuts: Mutex<Vec<Arc<[SegmentCut]>>>,
    /// How many of them are [lasting](Engine::pin_lasting).
    pub(super) lasting: AtomicUsize,
    /// Whether something may be kept for them.
    has_kept: AtomicBool,
}

impl Pins {
    /// Whether there are any.
    pub(super) fn are_there(&self) -> bool {
        !self.cuts.lock().is_empty()
    }

    /// Whether one of them is going to stay for long.
    pub(super) fn is_any_lasting(&self) -> bool {
        self.lasting.load(Ordering::Relaxed) > 0
    }

    pub(super) fn add(&self, cut: &Arc<[SegmentCut]>) {
        self.cuts.lock().push(Arc::clone(cut));
    }

    pub(super) fn remove(&self, cut: &Arc<[SegmentCut]>) {
        self.cuts.lock().retain(|pinned| !Arc::ptr_eq(pinned, cut));
    }

    /// Whether a generation that is replaced must be kept for one of them. Asked under the segment's lock.
    pub(super) fn need(&self, segment: usize, generation: Generation) -> bool {
        let cuts = self.cuts.lock();
        let is_needed = cuts.iter().any(|cut| cut[segment].generation == generation);
        if is_needed {
            // Before the cut can go: who removes it looks at this afterwards.
            self.has_kept.store(true, Ordering::Release);
        }
        is_needed
    }
}

impl Engine {
    /// Lets go of generations that were kept for pinned cuts which are gone.
    pub(super) fn drop_retired(&self) {
        if self.pins.has_kept.swap(false, Ordering::AcqRel) {
            for (number, segment) in self.segments.iter().enumerate() {
                segment.drop_retired(|generation| self.pins.need(number, generation));
            }
        }
    }
}
