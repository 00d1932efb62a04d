//! The one file of a bare server, written directly and durably, round and round.

use rustix::fs::OFlags;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Direct IO wants addresses, lengths and places in multiples of this.
const PAGE_BYTES: usize = 4096;
/// Bytes of the file, all written before the first request; its end is followed by its start.
const FILE_BYTES: u64 = 256 << 20;

/// Bytes on their way to the file.
pub(super) struct Kept {
    file: File,
    at: u64,
    buffer: Vec<u8>,
    /// Where in `buffer` the first aligned address is.
    start: usize,
    /// Bytes that have gathered behind it.
    gathered: usize,
}

impl Kept {
    pub(super) fn create(folder: &Path) -> io::Result<Self> {
        let flags = (OFlags::DIRECT | OFlags::DSYNC).bits() as i32;
        let path = folder.join("kept");
        let file = OpenOptions::new().create(true).truncate(true).write(true).custom_flags(flags).open(path)?;
        let mut kept = Self { file, at: 0, buffer: Vec::new(), start: 0, gathered: 0 };
        let zeros = vec![0; 1 << 20];
        for _ in 0..FILE_BYTES >> 20 {
            kept.append(&zeros);
            kept.write()?;
        }
        Ok(kept)
    }

    pub(super) fn append(&mut self, bytes: &[u8]) {
        let end = self.gathered + bytes.len();
        if self.start + end.next_multiple_of(PAGE_BYTES) > self.buffer.len() {
            let mut buffer = vec![0; 2 * end.next_multiple_of(PAGE_BYTES) + PAGE_BYTES];
            let start = buffer.as_ptr().align_offset(PAGE_BYTES);
            buffer[start..][..self.gathered].copy_from_slice(&self.buffer[self.start..][..self.gathered]);
            (self.buffer, self.start) = (buffer, start);
        }
        self.buffer[self.start + self.gathered..][..bytes.len()].copy_from_slice(bytes);
        self.gathered = end;
    }

    /// Writes what has gathered, filled up to a whole page.
    pub(super) fn write(&mut self) -> io::Result<()> {
        if self.gathered == 0 {
            return Ok(());
        }
        let bytes = self.gathered.next_multiple_of(PAGE_BYTES);
        if self.at + bytes as u64 > FILE_BYTES {
            self.at = 0;
        }
        self.file.write_all_at(&self.buffer[self.start..][..bytes], self.at)?;
        self.at += bytes as u64;
        self.gathered = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_kept_is_in_the_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut kept = Kept::create(folder.path()).expect("a file");
        let (first, second) = (vec![1; 5000], vec![2; 300_000]);
        kept.at = 0;
        kept.append(&first);
        kept.append(&second);
        kept.write().expect("room");
        let file = std::fs::read(folder.path().join("kept")).expect("readable");
        assert_eq!(file.len() as u64, FILE_BYTES);
        assert_eq!(file[..305_000], [first, second].concat());
        assert_eq!(kept.at, 307_200);
    }
}
