//! Checks on a real disk that WAL writes are durable when they return.

use super::{FILE_LEN, FrameKind, LogWriter, scan};
use crate::env::{Environment, Open};
use crate::wal::{LogFiles, LogOptions};
use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

/// Returns the name and open flags of each file in `folder` that this process has open.
fn open_flags(folder: &Path) -> Vec<(String, i32)> {
    let mut open: Vec<(String, i32)> = Vec::new();
    for descriptor in fs::read_dir("/proc/self/fd").unwrap().flatten() {
        let Ok(path) = fs::read_link(descriptor.path()) else { continue };
        if path.parent() == Some(folder) {
            let info = fs::read_to_string(Path::new("/proc/self/fdinfo").join(descriptor.file_name())).unwrap();
            let flags = info.lines().find_map(|line| line.strip_prefix("flags:")).unwrap().trim();
            let flags = i32::from_str_radix(flags, 8).unwrap();
            open.push((path.file_name().unwrap().to_string_lossy().into(), flags));
        }
    }
    open.sort_by(|left, right| left.0.cmp(&right.0));
    open
}

#[test]
fn wal_files_are_opened_with_dsync() {
    // The default temporary directory may be in memory, without direct I/O.
    let parent = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let folder = parent.path().canonicalize().unwrap().join("log");
    let environment = Environment::real();
    environment.disk.create_folder(&folder).unwrap();
    let probe = parent.path().join("probe");
    environment.disk.open(&probe, Open::CreateNew).unwrap();
    let probed = fs::OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(&probe);
    probed.expect("this test needs a target directory that supports direct I/O");
    let new_files = || Arc::new(LogFiles::new(&environment, &folder, LogOptions { file_len: FILE_LEN, spares: 2 }, 77));
    let is_durable = |names: &[&str]| {
        let open = open_flags(&folder);
        assert_eq!(open.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), names);
        // `O_SYNC` is `O_DSYNC` and one more bit, which adds a journal commit to each write.
        assert!(open.iter().all(|(_, flags)| flags & libc::O_SYNC == libc::O_DSYNC), "{open:?}");
    };
    // Three cases: created by the writer, prepared in advance, and reopened.
    let (first, second) = ("0000000000000000.log", "0000000000010000.log");
    let files = new_files();
    let mut writer = LogWriter::create(Arc::clone(&files)).unwrap();
    is_durable(&[first]);
    files.prepare(writer.next_file()).unwrap();
    is_durable(&[first, second]);
    let start = writer.durable();
    writer.append(FrameKind::Payload, &[b"body"]).unwrap();
    writer.flush().unwrap();
    drop((writer, files));
    is_durable(&[]);
    let files = new_files();
    let found = scan(&files, start, false).unwrap();
    let _writer = LogWriter::resume(Arc::clone(&files), &found).unwrap();
    is_durable(&[first]);
}
