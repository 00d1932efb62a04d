//! Segment installation: makes a segment's file ready for command execution. This file also creates segment files, and
//! has `Place`: the paths and settings that all segments share.
//!
//! Installing maps the file and its index image, verifies the headers, then verifies and indexes the records that the
//! image does not cover. A corrupt or missing image only costs time, because the file has all the data. A corrupt file
//! causes a fault that reports the offset.
//!
//! Commands wait for the install, and after a reboot every page comes from disk. For a large file, only the image and
//! the records after it are therefore read, sequentially.
//!
//! The records are checked against two values in the cut: its *totals* (S3), and its *pointer sum*, the sum of the
//! pointers to each key's newest record, which reveals a write that the disk has lost.

use super::backup_backed::{self, BackupBacked};
use super::file::{AppendFile, RecordFile};
use super::image::Image;
use super::installed::{ImageAt, Installed};
use super::rebuild::{DISAGREES, ImageRepairs, OUTDATED};
use super::{SegmentCut, Totals};
use crate::env::map::Appender;
use crate::env::{Environment, Open};
use crate::error::Fault;
use crate::files::page::{self, PAGE_LEN};
use crate::key::{FileId, Generation, SegmentId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

pub(crate) const SEGMENT_MAGIC: &[u8; 8] = b"SKINKSEG";

/// Largest covered length, in bytes, for which an install recomputes the totals (S3). That takes one random read in the
/// covered part per record after the image, so larger files are left to the scrubber.
const MAX_COUNTED: u64 = 1 << 20;

/// Header page of a segment file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentFileHeader {
    /// The segment.
    pub segment: SegmentId,
    /// The generation.
    pub generation: Generation,
    /// The id that the records' checksums depend on.
    pub file: FileId,
    /// Total number of segments.
    pub segments: u16,
    /// Version of the key hash.
    pub hash_version: u16,
    /// The seed of the key hash.
    pub seed: u64,
}

impl fmt::Display for SegmentFileHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SegmentFileHeader { segment, generation, file, segments, hash_version, seed } = self;
        write!(f, "segment {segment} of {segments}, generation {generation}, file id {:016x}, ", file.0)?;
        write!(f, "hash version {hash_version}, seed {seed:016x}")
    }
}

/// Paths and settings shared by all segments of a data directory.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) environment: Environment,
    pub(crate) folder: Arc<PathBuf>,
    /// Directory for the index images that this process builds.
    pub(crate) images: Arc<PathBuf>,
    /// Directory of the newest checkpoint, which holds the images of segments not yet installed.
    pub(crate) checkpoint: Arc<Mutex<Option<PathBuf>>>,
    pub(crate) image_repairs: Arc<ImageRepairs>,
    pub(crate) seed: u64,
    pub(crate) segments: u16,
    /// Segments that exist only in the backup being restored.
    pub(crate) backup_backed: Arc<BackupBacked>,
    /// Maximum length of a segment file, in bytes.
    pub(crate) capacity: u64,
    /// Set if the files are those of a restore point or a backup, to which nothing is appended. Any other image in its
    /// folder may belong to other records.
    pub(crate) listed_images: Option<Arc<BTreeSet<SegmentId>>>,
    /// The free bytes of the disk that preallocation and index images must leave (S6).
    pub(crate) reserved_bytes: Arc<AtomicU64>,
}

impl Place {
    /// Returns the length above which a segment file counts as nearly full: three quarters of its capacity or of the
    /// file size limit, whichever is lower.
    pub(crate) fn nearly_full_len(&self) -> u64 {
        self.capacity.min(self.environment.disk.limits().file_len) / 4 * 3
    }

    /// Returns the length up to which a segment file can expect to stay in the page cache. Keys are spread evenly, and
    /// a quarter of the memory is left for the indexes and the heap.
    pub(crate) fn cache_share(&self) -> u64 {
        self.environment.disk.limits().memory / 4 * 3 / u64::from(self.segments)
    }

    pub(crate) fn segment_name(segment: SegmentId, generation: Generation) -> String {
        format!("{segment}.{generation}.seg")
    }

    pub(crate) fn image_name(segment: SegmentId, generation: Generation) -> String {
        format!("{segment}.{generation}.idx")
    }

    pub(crate) fn segment_path(&self, segment: SegmentId, generation: Generation) -> PathBuf {
        self.folder.join(Place::segment_name(segment, generation))
    }

    pub(crate) fn image_path(&self, segment: SegmentId, generation: Generation) -> PathBuf {
        self.images.join(Place::image_name(segment, generation))
    }

    pub(super) fn header(&self, segment: SegmentId, generation: Generation, file: FileId) -> SegmentFileHeader {
        SegmentFileHeader {
            segment,
            generation,
            file,
            segments: self.segments,
            hash_version: crate::key::HASH_VERSION,
            seed: self.seed,
        }
    }

    /// Draws the id of a new segment file.
    pub(super) fn new_file_id(&self) -> FileId {
        FileId((self.environment.random)())
    }

    /// Encodes the first page of a segment file.
    pub(crate) fn header_page(&self, segment: SegmentId, generation: Generation, file: FileId) -> Vec<u8> {
        page::encode_page(SEGMENT_MAGIC, &self.header(segment, generation, file))
    }
}

/// Creates the file of a new generation and reserves `len` bytes for records.
pub(super) fn create_file(place: &Place, id: SegmentId, generation: Generation, len: u64) -> Result<AppendFile, Fault> {
    let path = place.segment_path(id, generation);
    let (disk, file_id) = (&place.environment.disk, place.new_file_id());
    let attempt = || -> std::io::Result<Appender> {
        let file = match disk.open(&path, Open::CreateNew) {
            // Left by an attempt that ran out of disk space or crashed.
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                disk.remove_file(&path)?;
                disk.open(&path, Open::CreateNew)?
            }
            result => result?,
        };
        let mut appender = file.map_append(place.capacity, 0)?;
        appender.set_cache_share(place.cache_share());
        appender.set_reserved_bytes(Arc::clone(&place.reserved_bytes));
        appender.reserve(PAGE_LEN as u64 + len)?;
        let header = place.header_page(id, generation, file_id);
        appender.append(PAGE_LEN, |room| room.copy_from_slice(&header));
        Ok(appender)
    };
    Ok(AppendFile::new(attempt().map_err(Fault::io("creating", &path))?, file_id, path))
}

/// Installs a segment at a cut.
pub(super) fn install(place: &Place, id: SegmentId, cut: &SegmentCut) -> Result<Installed, Fault> {
    let mut installed = Installed::empty(place, id, cut.generation);
    if cut.length == 0 {
        return Ok(installed);
    }
    let path = place.segment_path(id, cut.generation);
    let mut appender = match place.backup_backed.has(id) {
        true => backup_backed::borrow(place, id, cut, &path)?,
        false => map(place, cut, &path)?,
    };
    appender.set_cache_share(place.cache_share());
    appender.set_reserved_bytes(Arc::clone(&place.reserved_bytes));
    let file = AppendFile::new(appender, cut.file, path);
    check_header(place, id, cut.generation, &file)?;
    installed.file = RecordFile::Appended(file);
    // While this guard lives, the file is prepared for reading most of it.
    let _read_around = installed.file.read_around();
    let image_path = place.checkpoint.lock().as_ref().map(|folder| folder.join(Place::image_name(id, cut.generation)));
    let mut corruption = None;
    // Startup never uses images outside checkpoints, because they may cover records lost in a crash.
    if let Some(path) = image_path.filter(|_| place.listed_images.as_ref().is_none_or(|images| images.contains(&id))) {
        match open_image(place, id, cut.generation, &path) {
            Ok(Some((covered, totals, image))) if covered <= cut.length => {
                installed.pointer_sum = image.pointer_sum();
                (installed.image, installed.image_at) = (image.into(), ImageAt::Checkpoint);
                installed.totals = totals;
                let Err(fault) = installed.index_tail(covered, cut) else { return Ok(installed) };
                if !installed.has_intact_records(covered, cut.length) {
                    return Err(fault);
                }
                // The image may be what is wrong. The records alone decide that.
                corruption = Some(Fault::corrupt(&path, 0, DISAGREES));
                installed = Installed { file: installed.file, ..Installed::empty(place, id, cut.generation) };
            }
            Ok(_) => {}
            Err(fault @ Fault::Corrupt { .. }) => corruption = Some(fault),
            Err(fault) => {
                tracing::warn!(%fault, "index image is unusable; rebuilding the index from the segment's records");
            }
        }
    }
    installed.index_tail(PAGE_LEN as u64, cut)?;
    if let Some(fault) = corruption {
        place.image_repairs.request(id, fault);
    }
    Ok(installed)
}

impl Installed {
    /// Verifies and indexes the records of a cut that follow the `covered` bytes of the image.
    fn index_tail(&mut self, covered: u64, cut: &SegmentCut) -> Result<(), Fault> {
        (self.covered, self.imaged) = (covered, covered);
        if self.totals.expiring_records > 0 {
            // The covered records are not read now, so `map_expiries` collects their expiry times later.
            self.expiry_map.set_unmapped(PAGE_LEN as u64..covered);
        }
        let mut offset = covered;
        // Whether the totals are recomputed from the records. Otherwise those of the cut are trusted.
        let counts = covered <= MAX_COUNTED || covered == cut.length;
        while offset < cut.length {
            offset = self.follow_record(offset, counts)?;
        }
        if !counts {
            self.totals = cut.totals;
        }
        if offset != cut.length || self.totals != cut.totals {
            let what = format!("S3: records add up to {}, but the checkpoint has {}", self.totals, cut.totals);
            return Err(self.damaged(cut.length, &what));
        }
        if self.pointer_sum != cut.pointer_sum {
            return Err(self.damaged(cut.length, OUTDATED));
        }
        Ok(())
    }

    /// Returns whether the records between two offsets pass their checksums.
    fn has_intact_records(&self, mut offset: u64, end: u64) -> bool {
        while offset < end {
            let Some(record) = self.record(offset).ok().filter(|record| record.stored().is_ok()) else { return false };
            offset = record.end();
        }
        true
    }
}

fn map(place: &Place, cut: &SegmentCut, path: &Path) -> Result<Appender, Fault> {
    let is_read_only = place.listed_images.is_some();
    let (how, capacity) = if is_read_only { (Open::Read, 0) } else { (Open::ReadWrite, place.capacity) };
    let file = place.environment.disk.open(path, how).map_err(Fault::io("opening", path))?;
    let mut appender = file.map_append(capacity, cut.length).map_err(|error| match error.kind() {
        std::io::ErrorKind::UnexpectedEof => Fault::corrupt(path, cut.length, error.to_string()),
        _ => Fault::io("mapping", path)(error),
    })?;
    if is_read_only {
        appender.close();
    }
    Ok(appender)
}

fn check_header(place: &Place, id: SegmentId, generation: Generation, file: &AppendFile) -> Result<(), Fault> {
    let page = file.appender.get(0, PAGE_LEN).ok_or_else(|| file.damaged(0, "file is shorter than its header"))?;
    let header: SegmentFileHeader =
        page::decode(SEGMENT_MAGIC, page).map_err(|error| file.damaged(0, &error.to_string()))?;
    let expected = place.header(id, generation, file.id);
    if header != expected {
        return Err(file.damaged(0, &format!("file header is ({header}), expected ({expected})")));
    }
    Ok(())
}

/// Opens an image, and also returns the file length that it covers and the totals there. Returns `None` if the file
/// does not exist.
pub(super) fn open_image(
    place: &Place,
    id: SegmentId,
    generation: Generation,
    path: &Path,
) -> Result<Option<(u64, Totals, Image)>, Fault> {
    let file = match place.environment.disk.open(path, Open::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Fault::io("opening", path)(error)),
    };
    let bytes = file.map_private().map_err(Fault::io("mapping", path))?;
    let (header, image) = Image::open(bytes).map_err(|what| Fault::corrupt(path, 0, what))?;
    if (header.segment, header.generation, header.seed) != (id, generation, place.seed) {
        let what = format!("index image belongs to segment {} generation {}", header.segment, header.generation);
        return Err(Fault::corrupt(path, 0, what));
    }
    Ok(Some((header.covered, header.totals, image)))
}
