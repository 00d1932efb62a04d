//! Damage to a server's WAL. Writes are found by their values, so those must be too short to be compressed.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const BLOCK: usize = 4096;

/// Returns the WAL file that has `value`, and the offset of its block there.
fn find(data: &Path, value: &[u8]) -> Option<(PathBuf, u64)> {
    let files = fs::read_dir(data.join("log")).ok()?.flatten();
    files.filter(|file| !file.file_name().to_string_lossy().contains('-')).find_map(|file| {
        let at = fs::read(file.path()).ok()?.windows(value.len()).position(|window| window == value)?;
        Some((file.path(), (at / BLOCK * BLOCK) as u64))
    })
}

/// Returns the higher position in the two pages of the watermark.
fn watermark(data: &Path) -> Option<u64> {
    let position = |page: &[u8]| {
        // The body has two varints: the directory's id, and the position.
        let varint = page.get(16..)?.split_inclusive(|byte| *byte < 0x80).nth(1)?;
        Some(varint.iter().rev().fold(0, |sum, byte| sum << 7 | u64::from(byte & 0x7f)))
    };
    fs::read(data.join("catalog/watermark")).ok()?.chunks(BLOCK).filter_map(position).max()
}

/// Waits until the watermark has reached the write of `value`.
///
/// # Panics
/// Panics on a timeout.
pub fn wait_for_watermark(data: &Path, value: &[u8]) {
    let position = || {
        let (file, offset) = find(data, value)?;
        Some(u64::from_str_radix(file.file_stem()?.to_str()?, 16).ok()? + offset)
    };
    let is_reached = || position().is_some_and(|position| watermark(data) >= Some(position));
    crate::cluster::wait_until("the watermark", is_reached, || format!("{:?} of {:?}", watermark(data), position()));
}

/// Zeroes a stopped server's WAL file from the write of `value` on, and deletes the WAL index, as a power cut may.
///
/// # Panics
/// Panics if the WAL lacks the value.
pub fn lose_end(data: &Path, value: &[u8]) {
    let (path, offset) = find(data, value).expect("the WAL has the value");
    let file = fs::File::options().write(true).open(path).expect("the file can be opened");
    let len = file.metadata().expect("the file has a length").len();
    file.write_all_at(&vec![0; (len - offset) as usize], offset).expect("the file can be written");
    fs::remove_dir_all(data.join("outline")).expect("there is a WAL index");
}
