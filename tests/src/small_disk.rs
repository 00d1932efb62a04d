//! A small private file system that a test can fill or stall. Mounting requires root.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// A small file system, which is unmounted on drop.
pub struct SmallDisk {
    folder: TempDir,
}

impl SmallDisk {
    /// Mounts a tmpfs of `mb` MiB. The log file of a server on `data` is linked outside the disk, so that logging never
    /// runs out of space.
    ///
    /// # Panics
    /// Panics if the file system cannot be mounted.
    pub fn mount(mb: u32) -> SmallDisk {
        let folder = tempfile::tempdir().expect("a folder for the disk");
        let disk = Self::mount_in(folder, &["-t", "tmpfs", "-o", &format!("size={mb}m"), "skink-test"]);
        std::os::unix::fs::symlink(disk.folder.path().join("log"), disk.path("data.log"))
            .expect("a link on a new disk");
        disk
    }

    /// Mounts a 300 MiB tmpfs with only `files` inodes, so that creating files fails while existing ones can grow.
    ///
    /// # Panics
    /// As [`SmallDisk::mount`].
    pub fn mount_of_few_files(files: u32) -> SmallDisk {
        let folder = tempfile::tempdir().expect("a folder for the disk");
        Self::mount_in(folder, &["-t", "tmpfs", "-o", &format!("size=300m,nr_inodes={files}"), "skink-test"])
    }

    /// Mounts a loopback ext4 file system of `mb` MiB that can [stall](SmallDisk::stall).
    ///
    /// # Panics
    /// As [`SmallDisk::mount`].
    pub fn mount_that_stalls(mb: u32) -> SmallDisk {
        SmallDisk::mount_image_in(&std::env::temp_dir(), mb)
    }

    /// Mounts a loopback ext4 file system of `mb` MiB, whose image is in `parent`.
    ///
    /// # Panics
    /// As [`SmallDisk::mount`].
    pub fn mount_image_in(parent: &Path, mb: u32) -> SmallDisk {
        let folder = tempfile::tempdir_in(parent).expect("a folder for the disk");
        let image = folder.path().join("image");
        let file = File::create(&image).expect("a file in a new folder");
        file.set_len(u64::from(mb) << 20).expect("a file with a hole");
        let image = image.to_str().expect("a temporary path is text");
        let made = Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0", image]).stdin(Stdio::null()).output();
        assert!(made.as_ref().is_ok_and(|output| output.status.success()), "cannot create a file system: {made:?}");
        Self::mount_in(folder, &["-o", "loop", image])
    }

    fn mount_in(folder: TempDir, arguments: &[&str]) -> SmallDisk {
        let disk = folder.path().join("disk");
        std::fs::create_dir(&disk).expect("a folder in a folder");
        match Command::new("mount").args(arguments).arg(disk).stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => SmallDisk { folder },
            other => panic!("cannot mount a file system: {other:?}"),
        }
    }

    /// Freezes or thaws the file system, which blocks all writes while frozen. Returns whether that succeeded.
    pub fn stall(&self, stalls: bool) -> bool {
        let how = if stalls { "--freeze" } else { "--unfreeze" };
        let status = Command::new("fsfreeze").arg(how).arg(self.folder.path().join("disk")).status();
        status.is_ok_and(|status| status.success())
    }

    /// Returns a path on the disk.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("disk").join(name)
    }

    /// Writes a file of `len` bytes, stopping early if the disk fills up.
    ///
    /// # Panics
    /// Panics if the file cannot be created.
    pub fn put(&self, name: &str, len: usize) {
        let mut file = File::create(self.path(name)).expect("an empty file needs no space");
        let block = [7; 4096];
        for _ in 0..len / block.len() {
            if file.write_all(&block).is_err() {
                return;
            }
        }
    }

    /// Removes a file from the disk.
    ///
    /// # Panics
    /// Panics if the file does not exist.
    pub fn remove(&self, name: &str) {
        std::fs::remove_file(self.path(name)).expect("the file is there");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A failed test may have left the disk frozen or a file open.
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.folder.path().join("disk")).output();
        let _ = Command::new("umount").arg("-l").arg(self.folder.path().join("disk")).status();
    }
}
