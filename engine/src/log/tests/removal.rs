//! The log's files go under another name than their own: they are shortened first, and whoever reads one must find it whole
//! or not at all.

use super::{FILE_LEN, FrameKind, LogFiles, LogOptions, LogWriter};
use crate::env::sim::environment;
use crate::env::{Disk, Environment, Open};
use crate::testing::watched::{Touch, watched};
use std::path::Path;
use std::sync::Arc;

#[test]
fn files_are_removed_under_another_name_and_what_is_left_of_them_at_the_next_time() {
    let (environment, disk, clock) = environment(1, 1 << 20);
    let looking = watched(disk.clone(), |path: &Path, touch| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_log_file = name.starts_with(|first: char| first.is_ascii_hexdigit());
        assert!(!(is_log_file && touch == Touch::Remove), "{name} is removed under its name");
        Ok(())
    });
    let environment = Environment { disk: looking, ..environment };
    let folder = Path::new("/log");
    disk.create_folder(folder).unwrap();
    let options = LogOptions { file_len: FILE_LEN, spares: 1 };
    let files = Arc::new(LogFiles::new(&environment, folder, options, 1));
    let mut writer = LogWriter::create(Arc::clone(&files)).unwrap();
    for _ in 0..30 {
        writer.append(FrameKind::Payload, &[&[7; 20_000]]).unwrap();
        writer.flush().unwrap();
    }
    // As a process leaves it that ends meanwhile.
    drop(disk.open(&folder.join("gone-77.log"), Open::CreateNew).unwrap());
    let before = files.list().unwrap().len();
    assert!(before > 4);
    clock.advance(60_000);
    files.drop_below(writer.end()).unwrap();
    let names = disk.list(folder).unwrap();
    assert!(names.iter().all(|name| !name.starts_with("gone-")), "{names:?}");
    assert_eq!(files.list().unwrap().len(), 1, "{names:?}");
}

#[test]
fn files_are_kept_while_the_log_needs_as_many_and_go_one_by_one_after_that() {
    let (environment, disk, clock) = environment(1, 1 << 20);
    disk.create_folder(super::folder()).unwrap();
    let files = super::files(&environment);
    let mut writer = LogWriter::create(Arc::clone(&files)).unwrap();
    let count = || disk.list(super::folder()).unwrap().len();
    for _ in 0..20 {
        while files.list().unwrap().len() < 10 {
            writer.append(FrameKind::Payload, &[&[7; 20_000]]).unwrap();
            writer.flush().unwrap();
        }
        files.drop_below(writer.end()).unwrap();
        clock.advance(10_000);
        assert!(!files.remove_surplus().unwrap());
        assert_eq!(count(), 10, "none is removed, and none made beside spare ones");
    }
    clock.advance(60_000);
    for left in (3..10).rev() {
        assert!(files.remove_surplus().unwrap() && !files.remove_surplus().unwrap());
        assert_eq!(count(), left);
        clock.advance(1000);
    }
    assert!(!files.remove_surplus().unwrap(), "two are always kept");
}
