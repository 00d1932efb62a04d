//! Reads a restore point or a backup in place, as a pinned cut of a store that is never written.
//!
//! That store installs a segment when it is first read, as a starting replica does. All readers share it, and borrow it
//! only for a slice of their work, so that a removal can take it from them.

use super::notes::Notes;
use crate::directory::manifest::Manifest;
use crate::directory::{Directory, OpenDirectory, place};
use crate::error::Fault;
use crate::key::Generation;
use crate::position::Instance;
use crate::segment::Place;
use crate::store::{PinnedCut, Store};
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A state of the past.
pub struct Point {
    pub(super) data: Arc<OpenDirectory>,
    pub(super) folder: PathBuf,
    pub(super) manifest: Manifest,
    pub(super) notes: Mutex<Notes>,
    reader: RwLock<Reader>,
    /// When it was last read, unless it is closed.
    used: Mutex<Option<Duration>>,
    /// The first corruption that was found in it.
    corruption: Mutex<Option<String>>,
}

enum Reader {
    Closed,
    Open(Box<PinnedCut>),
    /// The point is gone, for this reason.
    Removed(&'static str),
}

impl Point {
    pub(super) fn new(data: Arc<OpenDirectory>, folder: PathBuf, manifest: Manifest) -> Point {
        let (notes, used, corruption) = Default::default();
        Point { data, folder, manifest, notes, reader: RwLock::new(Reader::Closed), used, corruption }
    }

    /// Returns the last instance that it includes.
    pub fn instance(&self) -> Instance {
        self.manifest.instance
    }

    /// Returns the time of that instance, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.manifest.time_ms
    }

    /// Lends the state to `read`, which may wait for the disk. A removal waits for it, so it should be brief.
    ///
    /// # Errors
    /// Fails if the point has been removed, or if `read` does. No fault is [`Fault::Corrupt`], which is for the live
    /// state.
    pub fn read<T>(&self, read: impl FnOnce(&PinnedCut) -> Result<T, Fault>) -> Result<T, Fault> {
        let mut reader = self.reader.read();
        if let Reader::Closed = *reader {
            drop(reader);
            let mut exclusive = self.reader.write();
            if let Reader::Closed = *exclusive {
                *exclusive = Reader::Open(Box::new(self.open()));
            }
            reader = RwLockWriteGuard::downgrade(exclusive);
        }
        *self.used.lock() = Some(self.data.now());
        match &*reader {
            Reader::Open(cut) => read(cut).map_err(|fault| self.blame(fault)),
            Reader::Removed(why) => {
                Err(Fault::Refused(format!("restore point {} was removed: {why}", self.instance())))
            }
            Reader::Closed => unreachable!("it was just opened"),
        }
    }

    fn open(&self) -> PinnedCut {
        let place = Place {
            folder: Arc::new(self.folder.clone()),
            checkpoint: Arc::new(Mutex::new(Some(self.folder.clone()))),
            listed_images: Some(Arc::new(self.manifest.images.clone())),
            ..place(&self.data.environment, &Directory::at(&self.folder), &self.manifest.shape)
        };
        let store = Store::new(Arc::clone(&self.data), place, &self.manifest, Generation::default());
        Arc::new(store).pin(self.instance(), self.time_ms())
    }

    /// Records a fault that shows corruption, and returns the error for the reader.
    pub(super) fn blame(&self, fault: Fault) -> Fault {
        let is_missing = matches!(&fault, Fault::Io { source, .. } if source.kind() == std::io::ErrorKind::NotFound);
        if !is_missing && !matches!(fault, Fault::Corrupt { .. }) {
            return fault;
        }
        let text = format!("restore point {} is corrupt: {}", self.instance(), fault.without_advice());
        self.corruption.lock().get_or_insert_with(|| text.clone());
        Fault::Refused(format!("{text}; read it at another replica, or use another point or backup"))
    }

    /// Returns the description of its corruption, if any has been found.
    pub(super) fn corruption(&self) -> Option<String> {
        self.corruption.lock().clone()
    }

    /// Returns when it was last read, unless it is closed.
    pub(super) fn last_used(&self) -> Option<Duration> {
        *self.used.lock()
    }

    /// Frees its memory until the next read.
    pub(super) fn close(&self) {
        if let Some(mut reader) = self.reader.try_write().filter(|reader| matches!(**reader, Reader::Open(_))) {
            (*reader, *self.used.lock()) = (Reader::Closed, None);
        }
    }

    /// Ends its readers, whose next read fails with this reason. Its files are then unmapped.
    pub(super) fn end(&self, why: &'static str) {
        *self.reader.write() = Reader::Removed(why);
    }
}
