//! A small private file system that a test can fill, stall, damage or cut off. Mounting requires root.

use crate::tools;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

const BLOCK_LEN: usize = 4096;
/// The smallest size that `mkfs.btrfs` accepts by default, rounded up, in MiB.
const BTRFS_MB: u32 = 128;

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
        SmallDisk::mount_new_image(parent, mb, &["mkfs.ext4", "-q", "-F", "-m", "0"], "loop")
    }

    /// Returns whether the kernel supports [`SmallDisk::mount_with_checksums`].
    pub fn has_checksums() -> bool {
        std::fs::read_to_string("/proc/filesystems").is_ok_and(|names| names.contains("btrfs"))
    }

    /// Mounts a loopback btrfs file system, whose blocks can be [made unreadable](SmallDisk::make_unreadable).
    ///
    /// # Panics
    /// As [`SmallDisk::mount`].
    pub fn mount_with_checksums() -> SmallDisk {
        let make = ["mkfs.btrfs", "--quiet", "--mixed", "--metadata", "single", "--data", "single"];
        SmallDisk::mount_new_image(&std::env::temp_dir(), BTRFS_MB, &make, "loop,max_inline=0")
    }

    /// Makes reads of the block at `offset` fail with `EIO`, as for a bad sector. No process may have the file mapped.
    ///
    /// # Panics
    /// Panics unless the disk has checksums and the file has such a block.
    pub fn make_unreadable(&self, path: &Path, offset: usize) {
        let file = File::options().read(true).write(true).open(path).expect("the file is there");
        // Random bytes reveal where the block is on the device.
        let (start, mut marker) = ((offset / BLOCK_LEN * BLOCK_LEN) as u64, [0; 16]);
        rand::Rng::fill_bytes(&mut rand::rng(), &mut marker);
        file.write_all_at(&marker, start).and_then(|()| file.sync_all()).expect("a write");
        let path = self.folder.path().join("image");
        let image = File::options().read(true).write(true).open(path).expect("the disk has an image");
        let has_marker = |at: &u64| {
            let mut bytes = [0; 16];
            image.read_exact_at(&mut bytes, *at).is_ok() && bytes == marker
        };
        let at =
            (0..u64::from(BTRFS_MB) << 20).step_by(BLOCK_LEN).find(has_marker).expect("the block is on the device");
        image.write_all_at(&[!marker[0]], at).expect("a write");
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("the cache is dropped");
        assert!(file.read_exact_at(&mut marker, start).is_err(), "the block is still readable");
    }

    fn mount_new_image(parent: &Path, mb: u32, make: &[&str], options: &str) -> SmallDisk {
        let folder = tempfile::tempdir_in(parent).expect("a folder for the disk");
        let image = folder.path().join("image");
        let file = File::create(&image).expect("a file in a new folder");
        file.set_len(u64::from(mb) << 20).expect("a file with a hole");
        let image = image.to_str().expect("a temporary path is text");
        let made = Command::new(make[0]).args(&make[1..]).arg(image).stdin(Stdio::null()).output();
        assert!(made.as_ref().is_ok_and(|output| output.status.success()), "cannot create a file system: {made:?}");
        Self::mount_in(folder, &["-o", options, image])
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

    /// Imitates a power cut of an ext4 disk: what has not been synced is lost. No process may have a file open.
    ///
    /// # Panics
    /// Panics if the file system cannot be shut down and mounted again.
    pub fn cut_power(&self) {
        // This is FS_IOC_SHUTDOWN with the flag that writes neither data nor the journal.
        let shut_down = "import fcntl, os, struct, sys\n\
                         fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', 2))";
        let [disk, image] = ["disk", "image"].map(|name| self.folder.path().join(name).display().to_string());
        tools::run("python3", &["-c", shut_down, &disk], "");
        tools::run("umount", &[&disk], "");
        tools::run("mount", &["-o", "loop", &image, &disk], "");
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
        let block = [7; BLOCK_LEN];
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
