//! The execution progress that can be derived from headers alone.

use crate::types::deduplication::{IdWindow, Verdict};
use crate::types::header::Header;
use skink_engine::directory::manifest::Manifest;
use skink_engine::position::Instance;

/// The position, time and deduplication window after the last delivered instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The last delivered instance.
    pub(crate) instance: Instance,
    /// The monotonic time of that instance.
    pub(crate) time_ms: u64,
    /// The deduplication window.
    pub(crate) ids: IdWindow,
}

impl Progress {
    pub(crate) fn at(manifest: &Manifest) -> Progress {
        Progress {
            instance: manifest.instance,
            time_ms: manifest.time_ms,
            ids: IdWindow::from_manifest(&manifest.proxies),
        }
    }

    /// Records the next delivered header. Returns its monotonic time and whether to execute it.
    pub(crate) fn deliver(&mut self, instance: Instance, header: &Header) -> (u64, Verdict) {
        assert_eq!(instance, self.instance.next(), "instances have no gaps");
        self.instance = instance;
        self.time_ms = self.time_ms.max(header.time_ms);
        (self.time_ms, self.ids.deliver(&header.id))
    }

    /// Records a delivered instance that holds no batch.
    pub(crate) fn pass(&mut self, instance: Instance) {
        assert_eq!(instance, self.instance.next(), "instances have no gaps");
        self.instance = instance;
    }
}
