//! A disk whose syncs are as slow as a network volume's. `slow_sync.c`, preloaded into a server, imitates it.

use std::ffi::OsString;
use std::fs;
use tempfile::TempDir;

/// The settings of a slow disk. Several servers can share one.
pub struct SlowDisk {
    folder: TempDir,
    jitter_us: u32,
}

impl SlowDisk {
    /// Returns a disk that adds 1 ms to each sync, and a random time of up to `jitter_us`. A write that is interrupted
    /// meanwhile is torn.
    ///
    /// # Panics
    /// Panics without a C compiler.
    pub fn new(jitter_us: u32) -> SlowDisk {
        let folder = tempfile::tempdir().expect("a folder for the library");
        let library = folder.path().join("slow_sync.so");
        let library = library.to_str().expect("a temporary path is text");
        let arguments = ["-O2", "-shared", "-fPIC", "-o", library, "-x", "c", "-", "-ldl"];
        crate::tools::run("cc", &arguments, include_str!("slow_sync.c"));
        SlowDisk { folder, jitter_us }
    }

    /// Makes every sync wait, or lets them proceed.
    ///
    /// # Panics
    /// Panics if the disk is not stalled and `stalls` is false.
    pub fn stall(&self, stalls: bool) {
        let hold = self.folder.path().join("hold");
        if stalls { fs::write(hold, "") } else { fs::remove_file(hold) }.expect("a file in a temporary folder");
    }

    /// Returns the variables that put a process on this disk.
    pub(crate) fn environment(&self) -> Vec<(&'static str, OsString)> {
        vec![
            ("LD_PRELOAD", self.folder.path().join("slow_sync.so").into()),
            ("SLOW_SYNC_US", "1000".into()),
            ("SLOW_SYNC_JITTER_US", self.jitter_us.to_string().into()),
            ("SLOW_SYNC_TEARS", "1".into()),
            ("SLOW_SYNC_HOLD", self.folder.path().join("hold").into()),
        ]
    }
}
