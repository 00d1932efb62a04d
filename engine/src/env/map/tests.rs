//! Mappings of real files.

use super::{Appender, take_loaded_bytes};
use crate::env::{Disk, Open, RealDisk};
use std::path::Path;

fn appender(folder: &Path, capacity: u64) -> Appender {
    RealDisk.open(&folder.join("file"), Open::CreateNew).unwrap().map_append(capacity, 0).unwrap()
}

fn append(appender: &mut Appender, bytes: &[u8]) -> u64 {
    appender.reserve(bytes.len() as u64).unwrap();
    appender.append(bytes.len(), |room| room.copy_from_slice(bytes))
}

#[test]
fn readers_see_only_published_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 1 << 30);
    let reader = appender.reader();
    assert_eq!(append(&mut appender, b"skink"), 0);
    assert_eq!((appender.get(0, 5), appender.get(1, 5)), (Some(&b"skink"[..]), None));
    assert_eq!(reader.get(0, 1), None);
    appender.show();
    assert_eq!((reader.get(0, 5), reader.get(1, 5), reader.get(u64::MAX, 2)), (Some(&b"skink"[..]), None, None));
    assert_eq!(&std::fs::read(folder.path().join("file")).unwrap()[..5], b"skink");
}

#[test]
fn published_bytes_are_not_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 1 << 30);
    append(&mut appender, b"old");
    assert!(appender.overwrite(0, 3, |room| room.copy_from_slice(b"new")));
    let (reader, other) = (appender.reader(), appender.reader().clone());
    append(&mut appender, b"tail");
    drop(reader);
    assert!(!appender.overwrite(0, 3, |_| unreachable!("it is not written")));
    assert!(appender.overwrite(3, 4, |room| room.copy_from_slice(b"TAIL")), "these bytes were not published");
    assert_eq!((other.get(0, 3), other.get(0, 7)), (Some(&b"new"[..]), None));
    drop(other);
    assert!(appender.overwrite(0, 3, |room| room.copy_from_slice(b"NEW")));
    assert_eq!(appender.get(0, 7), Some(&b"NEWTAIL"[..]));
}

#[test]
fn evicted_pages_leave_memory_and_count_when_they_return() {
    let folder = tempfile::tempdir().unwrap();
    let (mut appender, bytes) = (appender(folder.path(), 1 << 30), vec![7; 16 << 20]);
    append(&mut appender, &bytes);
    appender.file().sync_data().unwrap();
    let (reader, half) = (appender.reader(), bytes.len() / rustix::param::page_size() / 2);
    reader.evict(half..2 * half);
    let after = reader.cached_pages();
    let [kept, left] = [0..half, half..2 * half].map(|pages| pages.filter(|page| after.has(*page)).count());
    take_loaded_bytes();
    assert!(reader.get(0, bytes.len()) == Some(&bytes[..]));
    // A file system in memory has nowhere to put its pages, and another one can keep a few.
    let is_tmpfs = rustix::fs::statfs(folder.path()).unwrap().f_type == libc::TMPFS_MAGIC;
    assert!(kept > half / 2 && (is_tmpfs || left < half / 2));
    assert!(is_tmpfs || take_loaded_bytes() >= 4 << 20);
}

#[test]
fn forgotten_pages_stay_readable_and_writable() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 1 << 30);
    let bytes: Vec<u8> = (0..100_000_u32).map(|number| (number * 31) as u8).collect();
    append(&mut appender, &bytes);
    appender.forget(5, 90_000);
    // Past the end there is nothing to forget.
    appender.forget(99_000, u64::MAX / 2);
    assert_eq!(appender.get(0, bytes.len()), Some(&bytes[..]));
    assert!(appender.overwrite(8192, 3, |room| room.copy_from_slice(b"new")));
    appender.forget(0, 100_000);
    assert_eq!(appender.get(8190, 7).unwrap(), [&bytes[8190..8192], b"new", &bytes[8195..8197]].concat());
}

#[test]
#[should_panic(expected = "overwrite past the tail")]
fn overwrite_past_tail_panics() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 1 << 30);
    append(&mut appender, b"four");
    appender.overwrite(1, 4, |_| ());
}

#[test]
fn full_map_rejects_reserve() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 1 << 16);
    appender.reserve(1 << 16).unwrap();
    assert_eq!(appender.reserve((1 << 16) + 1).unwrap_err().kind(), std::io::ErrorKind::FileTooLarge);
    assert_eq!(appender.tail(), 0);
}

#[test]
fn overlay_replaces_pages_until_restored() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 1 << 30);
    let backup_backed: Vec<u8> = (0..20_000_u32).map(|number| (number * 31) as u8).collect();
    std::fs::write(folder.path().join("other"), &backup_backed).unwrap();
    let other = RealDisk.open(&folder.path().join("other"), Open::Read).unwrap();
    // Bytes outside the overlay come from the file itself: here, appended zeros.
    append(&mut appender, &[0; 20_000]);
    appender.lay(other.as_ref(), 16_384).unwrap();
    append(&mut appender, &[7; 90_000]);
    let reader = appender.reader();
    assert_eq!(reader.get(0, 16_384), Some(&backup_backed[..16_384]));
    assert_eq!(reader.get(16_384, 3_616), Some(&[0; 3_616][..]));
    assert_eq!(reader.get(20_000, 90_000), Some(&[7; 90_000][..]));
    let own = RealDisk.open(&folder.path().join("file"), Open::ReadWrite).unwrap();
    assert_eq!(std::fs::read(folder.path().join("file")).unwrap()[..16_384], [0; 16_384]);
    own.write_all_at(&backup_backed[..16_384], 0).unwrap();
    appender.lay(own.as_ref(), 16_384).unwrap();
    std::fs::write(folder.path().join("other"), vec![1; 20_000]).unwrap();
    assert_eq!(reader.get(0, 16_384), Some(&backup_backed[..16_384]));
    assert_eq!(appender.lay(other.as_ref(), 20_480).unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
}

#[test]
fn readers_and_laid_pages_survive_remapping() {
    let folder = tempfile::tempdir().unwrap();
    // A quarter of the capacity is mapped at first.
    let mut appender = appender(folder.path(), 4 << 20);
    let (backup_backed, page) = (vec![7; 64 << 10], vec![9; 64 << 10]);
    append(&mut appender, &vec![0; backup_backed.len()]);
    std::fs::write(folder.path().join("other"), &backup_backed).unwrap();
    appender.lay(RealDisk.open(&folder.path().join("other"), Open::Read).unwrap().as_ref(), 64 << 10).unwrap();
    let reader = appender.reader();
    let borrowed = reader.get(0, backup_backed.len()).unwrap();
    let last = (0..40).map(|_| append(&mut appender, &page)).last().unwrap();
    appender.show();
    assert!(appender.shared.backings.lock().len() > 1);
    assert!(borrowed == backup_backed && reader.get(0, backup_backed.len()).unwrap() == backup_backed);
    assert!(reader.get(last, page.len()).unwrap() == page);
    drop(reader);
    appender.prepare_copy(1 << 20, appender.growth()).unwrap();
    assert_eq!(appender.shared.backings.lock().len(), 1);
    appender.close();
    assert!(
        appender.get(0, backup_backed.len()).unwrap() == backup_backed
            && appender.get(last, page.len()).unwrap() == page
    );
}

/// Returns whether the kernel has read-around turned off for the appender's mapping.
fn is_random(appender: &Appender) -> bool {
    let (start, maps) = (appender.get(0, 1).unwrap().as_ptr().addr(), std::fs::read_to_string("/proc/self/smaps"));
    let maps = maps.unwrap();
    let mut lines = maps.lines().skip_while(|line| !line.starts_with(&format!("{start:x}-")));
    lines.find(|line| line.starts_with("VmFlags:")).unwrap().contains(" rr")
}

#[test]
fn file_beyond_its_cache_share_is_read_around_only_by_scans() {
    let folder = tempfile::tempdir().unwrap();
    let mut appender = appender(folder.path(), 4 << 20);
    appender.set_cache_share(200_000);
    append(&mut appender, &vec![1; 100_000]);
    assert!(!is_random(&appender));
    append(&mut appender, &vec![2; 200_000]);
    assert!(is_random(&appender));
    let (first, second) = (appender.read_around(), appender.reader().read_around());
    drop(first);
    assert!(!is_random(&appender));
    drop(second);
    assert!(is_random(&appender));
    append(&mut appender, &vec![3; 2 << 20]);
    assert!(is_random(&appender), "a new mapping inherits the advice");
}
