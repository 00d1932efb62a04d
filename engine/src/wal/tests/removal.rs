//! WAL files are renamed before removal: removal truncates them first, and a reader must find a file complete or not at
//! all.

use super::{FILE_LEN, FrameKind, LogFiles, LogOptions, LogWriter};
use crate::env::sim::environment;
use crate::env::{Disk, Environment, Open};
use crate::testing::watched::{Touch, watched};
use std::path::Path;
use std::sync::Arc;

#[test]
fn removal_renames_first_and_resumes_after_crash() {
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
    // A file left by a process that died during a removal.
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
fn spares_follow_demand_and_shrink_gradually() {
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
        assert_eq!(count(), 10, "no file is removed, and none is created while spares exist");
    }
    clock.advance(60_000);
    for left in (3..10).rev() {
        assert!(files.remove_surplus().unwrap() && !files.remove_surplus().unwrap());
        assert_eq!(count(), left);
        clock.advance(1000);
    }
    assert!(!files.remove_surplus().unwrap(), "two are always kept");
}

#[test]
fn spares_of_a_past_peak_are_removed_under_load() {
    let (environment, disk, clock) = environment(1, 1 << 20);
    disk.create_folder(super::folder()).unwrap();
    let files = super::files(&environment);
    let mut writer = LogWriter::create(Arc::clone(&files)).unwrap();
    for interval in [20].into_iter().chain([4; 60]) {
        while files.list().unwrap().len() < interval {
            writer.append(FrameKind::Payload, &[&[7; 20_000]]).unwrap();
            writer.flush().unwrap();
        }
        files.drop_below(writer.end()).unwrap();
        clock.advance(1000);
        files.remove_surplus().unwrap();
    }
    assert_eq!(disk.list(super::folder()).unwrap().len(), 5);
}
