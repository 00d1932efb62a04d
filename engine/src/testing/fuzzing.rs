//! Fuzz targets for the readers of the on-disk formats.
//!
//! The targets fix up checksums first, which a fuzzer could not guess, so that the code behind the checks is exercised.
//! No reader may panic or allocate memory based on an untrusted length.

pub use skink_commands::testing::fuzzing::{rdb, rdb_seeds};

use crate::directory::manifest::{Manifest, Shape};
use crate::directory::{Directory, Format, place};
use crate::env::map::PrivateBytes;
use crate::env::sim::{SimClock, SimDisk};
use crate::env::{BLOCK, Disk, Environment, Open};
use crate::files::page::{self, PAGE_LEN};
use crate::key::{FileId, Generation, SegmentId};
use crate::position::LogPosition;
use crate::segment::{Image, Place, Record, Segment, SegmentCut, check_segment_file};
use crate::segment::{head_checksum, value_checksum};
use crate::version::ClusterVersion;
use crate::wal::{self, BodyReader, FrameHead, FrameKind, HEAD_LEN, LogFiles, LogOptions, LogWriter, WalIndex};
use std::path::Path;
use std::sync::Arc;

/// Wraps `body` in a valid small file or header page.
fn page_around(magic: &[u8; 8], body: &[u8]) -> Vec<u8> {
    let mut bytes = magic.to_vec();
    bytes.extend_from_slice(&(ClusterVersion::NEWEST as u32).to_le_bytes());
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(body);
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Fuzzes the `FORMAT`, catalog and label decoders, with `data` as the raw file and as the body of a valid page.
pub fn page(data: &[u8]) {
    let _ = crate::directory::catalog::decode(&page_around(b"SKINKCAT", data));
    let _ = page::decode::<Vec<u8>>(b"SKINKLAB", &page_around(b"SKINKLAB", data));
    let _ = page::decode::<Format>(b"SKINKDIR", data);
    if let Ok(format) = page::decode::<Format>(b"SKINKDIR", &page_around(b"SKINKDIR", data)) {
        assert_eq!(page::decode(b"SKINKDIR", &page::encode(b"SKINKDIR", &format)), Ok(format));
    }
}

/// Fuzzes the manifest decoder with `data` as the body.
pub fn manifest(data: &[u8]) {
    if let Ok(manifest) = Manifest::decode(&page_around(b"SKINKMAN", data)) {
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    }
}

/// Fuzzes the index image reader with `data` as the raw file, and with its first half wrapped in a valid header page.
/// Each file is also tried with a matching checksum, and read in full if it opens.
pub fn image(data: &[u8]) {
    read_image(data.to_vec());
    let (header, body) = data.split_at(data.len() / 2);
    let mut file = page_around(b"SKINKIDX", header);
    file.resize(file.len().max(PAGE_LEN), 0);
    file.extend_from_slice(body);
    read_image(file);
}

fn read_image(mut file: Vec<u8>) {
    let _ = Image::open(PrivateBytes::Owned(file.clone()));
    Image::put_checksum_right(&mut file);
    let Ok((_, image)) = Image::open(PrivateBytes::Owned(file)) else { return };
    let is_readable = (0..image.len()).all(|position| image.sorted(position).is_ok())
        && image.pointers_between(0, 1 << 32, usize::MAX).is_ok()
        && image.is_consistent(|pointer| Some(pointer.offset() as u32)).is_ok()
        && image.snapshot().is_ok();
    assert!(is_readable, "an image that opens must pass the checks of its lines");
}

/// Fuzzes the record reader at every aligned offset, then verifies and installs `data` as a segment file.
pub fn segment(data: &[u8]) {
    let get = |offset: u64, len: usize| {
        let offset = usize::try_from(offset).ok()?;
        data.get(offset..offset.checked_add(len)?)
    };
    for offset in (0..data.len() as u64).step_by(8) {
        let _ = Record::read(get, FileId(3), offset).and_then(|record| record.stored().map(|_| ()));
    }

    let (environment, disk) = environment(PAGE_LEN + data.len());
    let directory = Directory::at(Path::new("/data"));
    let shape = Shape { cluster: 1, segments: 1, seed: 2, hash_version: crate::key::HASH_VERSION, max_value_len: 100 };
    let place = place(&environment, &directory, &shape);
    let mut bytes = place.header_page(SegmentId(0), Generation(1), FileId(3));
    bytes.extend_from_slice(data);
    put_record_checksums_right(&mut bytes[PAGE_LEN..], FileId(3));
    let length = bytes.len() as u64 / 8 * 8;
    let path = directory.segments().join(Place::segment_name(SegmentId(0), Generation(1)));
    write(&disk, &path, &bytes);
    let cut = SegmentCut { generation: Generation(1), file: FileId(3), length, ..SegmentCut::default() };
    let checked = check_segment_file(&place, SegmentId(0), &cut, &path, &mut |_| Ok(()));
    let installed = Segment::waiting(SegmentId(0), cut).lock(&place).map(|_| ());
    assert!(installed.is_ok() || checked.is_err(), "a verified segment must be installable: {installed:?}");
}

/// Fixes the checksums of everything that parses as a record.
fn put_record_checksums_right(mut bytes: &mut [u8], file: FileId) {
    let mut offset = PAGE_LEN;
    while bytes.len() >= 48 {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]) as usize;
        let (record_len, value_len) = (word(4), word(20));
        let key_end = 48 + usize::from(u16::from_le_bytes([bytes[18], bytes[19]]));
        let Some(value) = bytes.get(key_end..key_end.saturating_add(value_len)) else { return };
        let checksum = value_checksum(value);
        bytes[24..28].copy_from_slice(&checksum.to_le_bytes());
        let checksum = head_checksum(&bytes[..key_end], file, offset as u64);
        offset += record_len.max(8);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        match bytes.split_at_mut_checked(record_len.max(8)) {
            Some((_, rest)) => bytes = rest,
            None => return,
        }
    }
}

/// Fuzzes the WAL frame header decoder.
pub fn frame_head(data: &[u8]) {
    let mut bytes = [0; HEAD_LEN];
    let len = data.len().min(HEAD_LEN);
    bytes[..len].copy_from_slice(&data[..len]);
    let _ = FrameHead::decode(&bytes);
    let crc = crc32fast::hash(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    if let Some(head) = FrameHead::decode(&bytes) {
        assert!(head.len() >= HEAD_LEN as u64);
        assert_eq!(FrameHead::decode(&head.encode()), Some(head));
    }
}

const EPOCH: u64 = 7;
const LOG_FILE_LEN: u64 = 8 * BLOCK as u64;

/// Fuzzes WAL recovery with a file of valid frames, mutated frames and raw bytes generated from `data`. If the scan
/// succeeds, appends a frame and checks that a second scan finds it.
pub fn log(data: &[u8]) {
    let (environment, disk) = environment(LOG_FILE_LEN as usize);
    let folder = Path::new("/log");
    let _ = disk.create_folder(folder);
    let options = LogOptions { file_len: LOG_FILE_LEN, spares: 0 };
    let files = Arc::new(LogFiles::new(&environment, folder, options, 1));
    let Ok(writer) = LogWriter::create(Arc::clone(&files)) else { unreachable!("an empty disk") };
    drop(writer);
    let hostile = log_bytes(data);
    let path = folder.join("0000000000000000.log");
    if let Ok(file) = disk.open(&path, Open::ReadWrite) {
        let _ = file.write_all_at(&hostile, BLOCK as u64);
    }
    let start = LogPosition::new(BLOCK as u64);
    for was_clean in [false, true] {
        let Ok(found) = wal::scan(&files, start, was_clean) else { continue };
        let Ok(mut writer) = LogWriter::resume(Arc::clone(&files), &found) else { continue };
        let (frames, end) = (found.frames.len(), found.end);
        // Skip torn tails: a later write can reveal that they were corruption, which a clean-stop scan does not search
        // for.
        if found.torn > 0 || writer.append(FrameKind::Ordering, &[b"more"]).and_then(|_| writer.flush()).is_err() {
            continue;
        }
        if let Ok(again) = wal::scan(&files, start, false) {
            assert!(again.frames.len() > frames && again.end > end, "the appended frame must be found");
            let mut reader = BodyReader::new(&files);
            for frame in &again.frames {
                let _ = reader.read(frame.position);
            }
        }
        break;
    }
}

/// Fuzzes the reader of the WAL's sidecar index, with `data` as the raw file and behind valid headers. The reader must
/// skip anything invalid.
pub fn wal_index(data: &[u8]) {
    let around = wal::index_around(data);
    let (environment, disk) = environment(around.len());
    let folder = Path::new("/outline");
    write(&disk, &folder.join("0000000000000000-1.out"), data);
    write(&disk, &folder.join("0000000000000000-2.out"), &around);
    for from in [0, BLOCK as u64, LOG_FILE_LEN, u64::MAX] {
        let _ = WalIndex::read(environment.disk.as_ref(), folder, LogPosition::new(from));
    }
}

/// Generates the bytes that follow a WAL file's header page.
fn log_bytes(data: &[u8]) -> Vec<u8> {
    let room = LOG_FILE_LEN as usize - BLOCK;
    let mut bytes: Vec<u8> = Vec::new();
    let mut rest = data;
    let mut write_start = BLOCK as u64;
    while let Some((&[choice, len, change], after)) = rest.split_first_chunk::<3>() {
        let (body, after) = after.split_at(usize::from(len).min(after.len()));
        rest = after;
        if choice & 0x80 != 0 {
            bytes.extend_from_slice(body);
            continue;
        }
        if choice & 0x40 != 0 {
            bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
            write_start = (BLOCK + bytes.len()) as u64;
        }
        let kinds = [FrameKind::Payload, FrameKind::Ordering, FrameKind::Seal, FrameKind::End];
        let head = FrameHead {
            kind: kinds[usize::from(choice & 3)],
            is_last: choice & 4 != 0,
            overlap: u16::from(choice >> 4 & 3),
            body_len: if change & 1 != 0 { u32::from(change) << 24 } else { body.len() as u32 },
            body_crc: crc32fast::hash(body) ^ u32::from(change & 2),
            epoch: EPOCH as u32 ^ u32::from(change & 4),
            nonce: u32::from(choice & 8),
            position: LogPosition::new((BLOCK + bytes.len()) as u64 ^ u64::from(change & 8)),
            write_start: LogPosition::new(write_start.wrapping_add(u64::from(change & 0xf0) << 6)),
        };
        bytes.extend_from_slice(&head.encode());
        bytes.extend_from_slice(body);
        bytes.resize(bytes.len().next_multiple_of(8), 0);
    }
    bytes.truncate(room);
    bytes
}

fn environment(max_file_len: usize) -> (Environment, SimDisk) {
    let disk = SimDisk::new(1, max_file_len.next_multiple_of(BLOCK));
    let environment = Environment {
        disk: Arc::new(disk.clone()),
        clock: Arc::new(SimClock::default()),
        random: Arc::new(|| EPOCH),
        ..Environment::real()
    };
    (environment, disk)
}

fn write(disk: &SimDisk, path: &Path, bytes: &[u8]) {
    let attempt = || {
        disk.create_folder(path.parent().unwrap_or(Path::new("/")))?;
        let file = disk.open(path, Open::CreateNew)?;
        file.allocate(bytes.len() as u64)?;
        file.write_all_at(bytes, 0)
    };
    let result: std::io::Result<()> = attempt();
    assert!(result.is_ok(), "writing to the simulated disk failed: {result:?}");
}
