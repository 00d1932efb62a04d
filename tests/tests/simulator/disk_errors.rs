//! Errors of a disk that leave no flipped bit: misdirected writes, lost writes, and blocks that cannot be read.

use crate::machine::{Machine, root};
use crate::random::Random;
use skink_engine::directory::Directory;
use skink_engine::env::read_errors::MARKER_PREFIX;
use skink_engine::env::{BLOCK, Disk, Open};
use std::io;
use std::path::Path;

/// What happens to one block of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskError {
    /// It gets another block of this or another file, as that is now or was earlier.
    MisdirectedWrite,
    /// It has its earlier contents again, or zeros if it is new.
    LostWrite,
    ReadError,
}

impl DiskError {
    pub fn any(random: &mut Random) -> DiskError {
        [DiskError::MisdirectedWrite, DiskError::LostWrite, DiskError::ReadError][random.below(3) as usize]
    }
}

fn block_of(bytes: &[u8], start: usize) -> Vec<u8> {
    let mut block = bytes.get(start..).unwrap_or_default().iter().copied().take(BLOCK).collect::<Vec<u8>>();
    block.resize(BLOCK, 0);
    block
}

impl Machine {
    /// Keeps the contents of all files, as the source of later errors.
    pub fn remember_files(&mut self) {
        let read = |path: std::path::PathBuf| Some((self.disk.read(&path, u64::MAX).ok()?, path));
        self.earlier_files =
            self.disk.paths().into_iter().filter_map(read).map(|(bytes, path)| (path, bytes)).collect();
    }

    /// Returns the offset of a block of a file that has been overwritten since the files were remembered.
    pub fn overwritten_block(&self, path: &Path, random: &mut Random) -> Option<u64> {
        let (earlier, now) = (self.earlier_files.get(path)?, self.disk.read(path, u64::MAX).ok()?);
        let is_overwritten = |at: &usize| earlier[*at] != 0 && now.get(*at).is_some_and(|byte| *byte != earlier[*at]);
        let offsets: Vec<usize> = (0..earlier.len()).filter(is_overwritten).collect();
        offsets.get(random.below(offsets.len().max(1) as u64) as usize).map(|offset| *offset as u64)
    }

    /// Lets an error hit the block at an offset of a file.
    pub fn inject(&self, error: DiskError, path: &Path, offset: u64, random: &mut Random) -> io::Result<()> {
        let start = offset as usize / BLOCK * BLOCK;
        let block = match error {
            DiskError::ReadError => return self.disk.make_unreadable(path, offset),
            DiskError::LostWrite => block_of(self.earlier_files.get(path).map_or(&[], Vec::as_slice), start),
            DiskError::MisdirectedWrite => {
                // Files of the same kind are hardest to tell apart, above all at the same offset.
                let is_alike = |other: &Path| other.extension() == path.extension();
                let mut sources: Vec<Vec<u8>> =
                    self.earlier_files.iter().filter(|(other, _)| is_alike(other)).map(|it| it.1.clone()).collect();
                sources.push(self.disk.read(path, u64::MAX)?);
                let source = &sources[random.below(sources.len() as u64) as usize];
                let used = source.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                let any = random.between(0, used as u64) as usize / BLOCK * BLOCK;
                block_of(source, if start <= used && random.percent(50) { start } else { any })
            }
        };
        self.disk.replace_bytes(path, start as u64, &block)
    }

    /// Leaves the marker that a process does when the kernel ends it, because a mapped file cannot be read.
    pub fn mark_unreadable(&self, path: &Path) -> io::Result<()> {
        let name = format!("{MARKER_PREFIX}{}", path.file_name().unwrap().to_string_lossy());
        self.disk.open(&Directory::at(root()).catalog().join(name), Open::CreateNew).map(drop)
    }
}
