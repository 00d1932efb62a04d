//! One generation of a segment's file with its index, ready to execute commands on.
//!
//! The index is the [image](super::image) and the [delta](super::delta); each key is in exactly one of the two, with a
//! pointer to its newest record. The image is a mapped file, and the delta has the keys that were added since it was
//! built. Each record is one *version* of its key, and links to the previous one. Tombstones (deletions) stay in the
//! index until compaction, so that an older cut can be read by walking the chain of versions from any key.
//!
//! A version is updated in place by a successor of the same length ([`Installed::write`]) if it is in no cut, is not
//! visible to readers outside the lock, and has not been submitted for writeback. Otherwise the new version is
//! appended.

use super::backup_backed::whole_pages;
use super::delta::{Among, Delta, DeltaSlot};
use super::expiry_map::ExpiryMap;
use super::file::{AppendFile, RecordFile, SegmentFile};
use super::image::{Image, ImageSlot};
use super::rebuild::ReadError;
use super::record::{Kind, Pointer, Record, RecordHead};
use super::totals::{Contribution, SpaceCount};
use super::zone_map::ZoneMap;
use super::{SegmentCut, Totals, install};
use crate::command::Access;
use crate::command::Stored;
use crate::env::map::{Appender, Needed};
use crate::env::{DiskFile, Open};
use crate::error::Fault;
use crate::key::{Generation, Key, KeyHash, SegmentId, Space};
use crate::position::Revision;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

/// Location of a segment's index image file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageAt {
    /// No usable image file exists.
    Nowhere,
    /// In the newest checkpoint, which passes it on to the next one.
    Checkpoint,
    /// In this process's images directory, and not in any checkpoint.
    Images,
}

/// Maximum bytes of a record to prefetch before its head is read: as many as a CPU core can have in flight.
pub(crate) const PREFETCH_MAX: u64 = 1152;

/// What deleting a key that has no version does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absent {
    /// It writes nothing.
    Skip,
    /// It writes a tombstone, because the key may have had a version at another replica.
    Bury,
}

/// A key's slot in the index.
#[derive(Debug, Clone, Copy)]
enum Found {
    Image(ImageSlot),
    Delta(DeltaSlot),
}

/// One generation of a segment.
pub(crate) struct Installed {
    pub(super) id: SegmentId,
    pub(super) generation: Generation,
    pub(super) place: super::Place,
    pub(super) file: RecordFile,
    /// Any [read](Installed::read_image) may have to rebuild it.
    pub(super) image: RefCell<Image>,
    /// Offset of the last record that was added to the index, or 0.
    pub(super) last_indexed: u64,
    /// Offset of the corrupt record at which the last rebuild of the image failed.
    pub(super) unreadable: Cell<Option<u64>>,
    /// Length of the file that the image on disk covers. A restart indexes the records after it.
    pub(super) covered: u64,
    /// Location of the image file.
    pub(super) image_at: ImageAt,
    /// File length covered by the image in use. It exceeds `covered` if that image exists only in memory because the
    /// disk was full, or if its file is outdated.
    pub(super) imaged: u64,
    pub(super) delta: Delta,
    /// See [`SegmentCut::pointer_sum`].
    pub(super) pointer_sum: u64,
    pub(super) totals: Totals,
    /// Tombstone GC horizon: the revision of the newest tombstone that compaction dropped.
    pub(super) tombstone_horizon: Revision,
    /// Zone map of the records written since this generation was installed or created.
    pub(super) zone_map: ZoneMap,
    pub(super) expiry_map: ExpiryMap,
}

impl Installed {
    /// Creates an empty generation. The first write creates its file.
    pub(crate) fn empty(place: &super::Place, id: SegmentId, generation: Generation) -> Installed {
        Installed {
            id,
            generation,
            place: place.clone(),
            file: RecordFile::Nothing,
            image: RefCell::new(Image::empty()),
            last_indexed: 0,
            unreadable: Cell::default(),
            covered: 0,
            image_at: ImageAt::Nowhere,
            imaged: 0,
            delta: Delta::default(),
            pointer_sum: 0,
            totals: Totals::default(),
            tombstone_horizon: Revision::default(),
            zone_map: ZoneMap::default(),
            expiry_map: ExpiryMap::new(place.segments),
        }
    }

    /// Returns the segment's id.
    pub fn id(&self) -> SegmentId {
        self.id
    }

    /// Returns the generation number.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the used length of the file in bytes.
    #[inline]
    pub fn length(&self) -> u64 {
        match &self.file {
            RecordFile::Appended(file) => file.appender.tail(),
            _ => 0,
        }
    }

    /// Returns this segment's part of a cut taken now.
    #[inline]
    pub fn cut(&self) -> SegmentCut {
        SegmentCut {
            generation: self.generation,
            file: self.file.id(),
            length: self.length(),
            pointer_sum: self.pointer_sum,
            totals: self.totals,
        }
    }

    /// Returns the count of one space.
    #[inline]
    pub fn count(&self, space: Space) -> SpaceCount {
        self.totals.spaces.of(space)
    }

    /// Returns the tombstone GC horizon: the newest deletion whose tombstone was dropped since the segment was
    /// installed.
    pub fn tombstone_horizon(&self) -> Revision {
        self.tombstone_horizon
    }

    /// Returns the number of keys in the image and in the delta, including tombstones.
    pub fn index_len(&self) -> (usize, usize) {
        (self.image.borrow().len(), self.delta.len())
    }

    /// Hashes a key with the cluster's seed.
    #[inline]
    pub fn hash(&self, key: Key<'_>) -> KeyHash {
        KeyHash::of(key, self.place.seed)
    }

    /// Returns the number of bytes to prefetch per record: the average record length, capped.
    #[inline]
    pub(super) fn usual_len(&self) -> u64 {
        (self.totals.live_bytes / self.totals.live_records.max(1)).min(PREFETCH_MAX)
    }

    /// Returns the image bucket to prefetch for a key.
    #[inline]
    pub fn slot_of(&self, hash: KeyHash) -> Option<Needed> {
        self.image.borrow().needed(hash.digest())
    }

    /// Reports the memory to prefetch for a key: its probable record and, for a write, the destination of the new
    /// version.
    pub fn records_of(&self, hash: KeyHash, access: Access, frozen: u64, needed: &mut impl FnMut(Needed)) {
        let RecordFile::Appended(AppendFile { appender, .. }) = &self.file else { return };
        let (len, frozen) = (self.usual_len(), frozen.max(self.given()));
        let (image, digest) = (self.image.borrow(), hash.digest());
        if let Some(checksum) = image.needed_checksum(digest) {
            checksum.ask();
        }
        match self.guess(digest) {
            Some(offset) if offset >= frozen || access == Access::Read => needed(appender.needed(offset, len)),
            None if access == Access::Read => {}
            Some(offset) => {
                needed(appender.needed(offset, 1));
                needed(appender.needed(appender.tail(), len));
            }
            None => needed(appender.needed(appender.tail(), len)),
        }
    }

    /// Returns the probable offset of a key's record, without reading any.
    #[inline]
    fn guess(&self, digest: u32) -> Option<u64> {
        self.image.borrow().guess(digest).or_else(|| {
            let Ok(found) = self.delta.find(digest, Among::All, |_| Ok::<bool, Infallible>(true));
            found.map(|(_, pointer)| pointer.offset())
        })
    }

    /// Returns that offset, and a handle for reading the record without the lock.
    pub(crate) fn probable_record(&self, hash: KeyHash) -> Option<(SegmentFile, u64)> {
        self.guess(hash.digest()).and_then(|offset| Some((self.share()?, offset)))
    }

    /// Finds a key's newest record. Candidates at or above the offset `whole_from` are prefetched in full.
    #[inline]
    fn find(
        &self,
        hash: KeyHash,
        key: Key<'_>,
        among: Among,
        whole_from: u64,
    ) -> Result<Option<(Found, Record<'_>)>, Fault> {
        let file = &self.file;
        if !file.is_there() {
            return Ok(None);
        }
        let len = self.usual_len();
        let mut record = None;
        let mut is_it = |pointer: Pointer| {
            if pointer.offset() >= whole_from {
                file.ask(pointer.offset(), len);
            }
            let candidate = file.follow(pointer)?;
            // Tags and digests can collide, so compare the key.
            if candidate.key == key {
                record = Some(candidate);
            }
            Ok::<bool, Fault>(record.is_some())
        };
        let found = match self.read_image(|image| image.find(hash.digest(), |pointer| Ok(is_it(pointer)?)))? {
            Some(slot) => Some(Found::Image(slot)),
            None => self.delta.find(hash.digest(), among, &mut is_it)?.map(|(slot, _)| Found::Delta(slot)),
        };
        Ok(found.zip(record))
    }

    /// Finds the slot that has a pointer, without reading any record.
    fn find_pointer(&self, hash: KeyHash, pointer: Pointer) -> Result<Option<Found>, Fault> {
        if let Some(slot) = self.read_image(|image| image.find(hash.digest(), |other| Ok(other == pointer)))? {
            return Ok(Some(Found::Image(slot)));
        }
        let Ok(found) = self.delta.find(hash.digest(), Among::All, |other| Ok::<_, Infallible>(other == pointer));
        Ok(found.map(|(slot, _)| Found::Delta(slot)))
    }

    /// Returns whether a record, whose key hashes to `hash`, is that key's newest version.
    pub(super) fn is_newest(&self, hash: KeyHash, pointer: Pointer) -> Result<bool, Fault> {
        Ok(self.find_pointer(hash, pointer)?.is_some())
    }

    /// Returns a key's newest record, which may be a tombstone.
    #[inline]
    pub fn newest(&self, hash: KeyHash, key: Key<'_>) -> Result<Option<Record<'_>>, Fault> {
        Ok(self.find(hash, key, Among::All, u64::MAX)?.map(|(_, record)| record))
    }

    /// Returns a key's newest record, unless that is a tombstone.
    #[inline]
    pub fn live(&self, hash: KeyHash, key: Key<'_>) -> Result<Option<Record<'_>>, Fault> {
        let found = self.find(hash, key, Among::Live, u64::MAX)?;
        Ok(found.map(|(_, record)| record).filter(|record| record.head.kind == Kind::Put))
    }

    /// Returns the newest records of all keys with this hash, including tombstones.
    pub(crate) fn pointers_with(&self, hash: KeyHash) -> Result<Vec<Pointer>, Fault> {
        let look = |pointer, pointers: &mut Vec<Pointer>| {
            if self.hash(self.follow(pointer)?.key) == hash {
                pointers.push(pointer);
            }
            Ok::<bool, Fault>(false)
        };
        let mut pointers = self.read_image(|image| {
            let mut pointers = Vec::new();
            image.find::<ReadError>(hash.digest(), |pointer| Ok(look(pointer, &mut pointers)?))?;
            Ok(pointers)
        })?;
        self.delta.find(hash.digest(), Among::All, |pointer| look(pointer, &mut pointers))?;
        Ok(pointers)
    }

    /// Returns a key's newest version in the file.
    #[inline]
    pub fn stored(&self, hash: KeyHash, key: Key<'_>) -> Result<Option<Stored<'_>>, Fault> {
        self.stored_unless(hash, key, |_| false)
    }

    /// Like [`Installed::stored`], but skips the value checksum if `is_checked` reports the record as already verified.
    #[inline]
    pub(crate) fn stored_unless(
        &self,
        hash: KeyHash,
        key: Key<'_>,
        is_checked: impl FnOnce(&Record<'_>) -> bool,
    ) -> Result<Option<Stored<'_>>, Fault> {
        match self.find(hash, key, Among::Live, 0)? {
            Some((_, record)) if is_checked(&record) => Ok(record.stored_unverified()),
            Some((_, record)) => self.stored_of(&record),
            None => Ok(None),
        }
    }

    pub(crate) fn stored_of<'a>(&'a self, record: &Record<'a>) -> Result<Option<Stored<'a>>, Fault> {
        self.file.load(record);
        record.stored().map_err(|what| self.damaged(record.offset(), what))
    }

    /// Reads a record that the index points to.
    pub(crate) fn follow(&self, pointer: Pointer) -> Result<Record<'_>, Fault> {
        self.file.follow(pointer)
    }

    /// Reads the record that starts at an offset.
    pub(crate) fn record(&self, offset: u64) -> Result<Record<'_>, Fault> {
        self.file.record(offset)
    }

    pub(crate) fn damaged(&self, offset: u64, what: &str) -> Fault {
        self.file.damaged(offset, what).unwrap_or_else(|| Fault::corrupt(&self.place.folder, offset, what))
    }

    /// Reserves `len` bytes, so that appending records of that total length cannot run out of space (S4).
    ///
    /// # Errors
    /// The disk is full; the segment is then unchanged.
    #[inline]
    pub fn reserve(&mut self, len: u64) -> Result<(), Fault> {
        if let RecordFile::Appended(AppendFile { appender, path, .. }) = &mut self.file {
            return appender.reserve(len).map_err(Fault::io("extending", path));
        }
        self.file = RecordFile::Appended(install::create_file(&self.place, self.id, self.generation, len)?);
        Ok(())
    }

    fn appender(&mut self) -> &mut Appender {
        match &mut self.file {
            RecordFile::Appended(file) => &mut file.appender,
            _ => unreachable!("space was reserved"),
        }
    }

    /// Writes a version into space that was [reserved](Installed::reserve) earlier, and fills in its head's `previous`.
    /// `frozen` is the file length at the latest cut.
    ///
    /// The version replaces its predecessor in place if the two have the same length, and the predecessor lies at or
    /// above both `frozen` and [`given`](Installed::given) and is not visible to readers outside the lock (S1).
    /// Otherwise it is appended.
    ///
    /// # Errors
    /// The replaced version is corrupt.
    pub(super) fn write(
        &mut self,
        hash: KeyHash,
        key: Key<'_>,
        head: RecordHead,
        value: &[u8],
        frozen: u64,
        absent: Absent,
    ) -> Result<(), Fault> {
        let (file, frozen) = (self.file.id(), frozen.max(self.given()));
        let previous =
            self.find(hash, key, Among::All, frozen)?.map(|(found, record)| (found, record.pointer, record.head));
        if head.kind == Kind::Tombstone
            && absent == Absent::Skip
            && previous.is_none_or(|(.., old)| old.kind == head.kind)
        {
            return Ok(());
        }
        let mut pointer = Pointer::NONE;
        if let Some((found, old_pointer, old)) = &previous
            && old_pointer.offset() >= frozen
            && (old.kind, old.record_len) == (head.kind, head.record_len)
        {
            let (head, offset) = (RecordHead { previous: old.previous, ..head }, old_pointer.offset());
            let write = |room: &mut [u8]| pointer = head.write(key.name, value, file, offset, room);
            if self.appender().overwrite(offset, head.record_len as usize, write) {
                self.zone_map.note(offset, head.revision.instance());
                self.expiry_map.note(offset, head.due_at_ms(value));
                self.count_overwritten(offset, key.space, Contribution::of(old, hash), Contribution::of(&head, hash));
                self.set_newest(hash, Some((*found, *old_pointer)), pointer, head.kind);
                return Ok(());
            }
        }
        let head = RecordHead { previous: previous.map_or(Pointer::NONE, |(_, pointer, _)| pointer), ..head };
        let offset = self.appender().tail();
        let write = |room: &mut [u8]| pointer = head.write(key.name, value, file, offset, room);
        self.appender().append(head.record_len as usize, write);
        self.zone_map.note(offset, head.revision.instance());
        self.expiry_map.note(offset, head.due_at_ms(value));
        self.point_to(hash, previous, &head, pointer);
        Ok(())
    }

    /// Updates the totals after an update in place, and gives up an image file that covers that offset.
    fn count_overwritten(&mut self, offset: u64, space: Space, old: Contribution, new: Contribution) {
        self.totals.replace(space, old, new);
        if offset < self.covered {
            // A checkpoint's image covers only data below a cut.
            assert_eq!(self.image_at, ImageAt::Images, "S1: what a checkpoint's image covers is not overwritten");
            // The image's file still points to the replaced version.
            (self.image_at, self.covered) = (ImageAt::Nowhere, 0);
        }
    }

    /// Verifies and indexes the first record that is not yet indexed. Returns the offset of the next record.
    pub(super) fn index_record(&mut self, offset: u64) -> Result<u64, Fault> {
        let record = self.record(offset)?;
        self.stored_of(&record)?;
        let (head, pointer, end, hash) = (record.head, record.pointer, record.end(), self.hash(record.key));
        let previous = self
            .find(hash, record.key, Among::All, u64::MAX)?
            .map(|(found, record)| (found, record.pointer, record.head));
        self.point_to(hash, previous, &head, pointer);
        Ok(end)
    }

    /// Like [`Installed::index_record`], but avoids reading other records, which may need disk reads: the key's slot is
    /// identified by the pointer to the previous version. Only if `counts` is set does it read that version and
    /// maintain the totals.
    pub(super) fn follow_record(&mut self, offset: u64, counts: bool) -> Result<u64, Fault> {
        let record = self.record(offset)?;
        self.stored_of(&record)?;
        let (head, pointer, end, hash) = (record.head, record.pointer, record.end(), self.hash(record.key));
        let due_at_ms = record.due_at_ms();
        if hash.segment(self.place.segments) != self.id {
            return Err(self.damaged(offset, "record key belongs to another segment"));
        }
        let found = self.find_pointer(hash, head.previous)?;
        if found.is_none() && head.previous != Pointer::NONE {
            return Err(self.damaged(offset, "record does not point to its key's previous version"));
        }
        self.expiry_map.note(offset, due_at_ms);
        if counts {
            let old = |found| self.follow(head.previous).map(|old| (found, old.pointer, old.head));
            self.point_to(hash, found.map(old).transpose()?, &head, pointer);
        } else {
            self.set_newest(hash, found.map(|found| (found, head.previous)), pointer, head.kind);
        }
        Ok(end)
    }

    /// Makes a record its key's newest, in both the totals and the index. `previous` is `None` for a new key.
    fn point_to(
        &mut self,
        hash: KeyHash,
        previous: Option<(Found, Pointer, RecordHead)>,
        head: &RecordHead,
        pointer: Pointer,
    ) {
        let old = previous.map_or_else(Contribution::default, |(_, _, old)| Contribution::of(&old, hash));
        self.totals.replace(head.space, old, Contribution::of(head, hash));
        self.set_newest(hash, previous.map(|(found, old, _)| (found, old)), pointer, head.kind);
    }

    /// Like `point_to`, but leaves the totals alone.
    fn set_newest(&mut self, hash: KeyHash, previous: Option<(Found, Pointer)>, pointer: Pointer, kind: Kind) {
        self.last_indexed = self.last_indexed.max(pointer.offset());
        let old = previous.map_or(0, |(_, old)| old.to_bits());
        self.pointer_sum = self.pointer_sum.wrapping_sub(old).wrapping_add(pointer.to_bits());
        match previous {
            Some((Found::Image(slot), _)) => self.image.get_mut().set(slot, pointer),
            Some((Found::Delta(slot), _)) => self.delta.set(slot, pointer, kind),
            None => self.delta.insert(hash.digest(), pointer, kind),
        }
    }

    /// Returns the length of the file prefix that has been submitted for writeback.
    #[inline]
    pub(crate) fn given(&self) -> u64 {
        match &self.file {
            RecordFile::Appended(file) => file.given,
            _ => 0,
        }
    }

    /// Prepares the file for writeback up to `end`: drops its page table entries to make writeback cheap
    /// ([`Appender::forget`]) and disables in-place updates below that offset. Returns the file and its path.
    pub(crate) fn begin_writeback(&mut self, end: u64) -> Option<(Arc<dyn DiskFile>, Arc<PathBuf>)> {
        let RecordFile::Appended(AppendFile { appender, path, given, .. }) = &mut self.file else { return None };
        let end = end.clamp(*given, appender.tail());
        appender.forget(*given, end - *given);
        *given = end;
        Some((Arc::clone(appender.file()), Arc::clone(path)))
    }

    /// Records that a checkpoint syncs this segment, which sets the step in which its file is populated.
    pub(crate) fn note_checkpoint(&mut self) {
        if let RecordFile::Appended(file) = &mut self.file {
            file.appender.note_checkpoint();
        }
    }

    /// Returns a handle for reading everything written so far without the lock.
    pub(crate) fn share(&self) -> Option<SegmentFile> {
        self.file.share()
    }

    /// Makes everything written so far visible to [shared](Installed::share) handles.
    pub(crate) fn show(&self) {
        self.file.show();
    }

    /// Switches reads from the backup to the local file, which must now hold a complete copy.
    ///
    /// # Errors
    /// Failure to open or map the file; the segment is then unchanged.
    pub(crate) fn switch_to_local_file(&mut self, cut: &SegmentCut) -> Result<(), Fault> {
        let path = self.place.segment_path(self.id, cut.generation);
        let RecordFile::Appended(file) = &mut self.file else { return Ok(()) };
        let own = self.place.environment.disk.open(&path, Open::ReadWrite).map_err(Fault::io("opening", &path))?;
        file.appender.lay(own.as_ref(), whole_pages(cut)).map_err(Fault::io("mapping", &path))
    }
}
