//! The names in a repository.

use crate::env::{Disk, Open};
use crate::error::Fault;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// The empty file that marks a repository.
pub(super) const MARKER: &str = "SKINK-BACKUPS";
/// The file that lists the shards of the newest complete set, one name per line.
pub(super) const SHARDS: &str = "SKINK-SHARDS";
/// The file that tells [apart](super::origins) the restores of one backup.
pub(super) const ORIGINS: &str = "SKINK-ORIGINS";
/// The folder of the backup in progress.
pub(super) const PARTIAL: &str = "partial";
/// The extension of a backup that is being removed.
pub(super) const PRUNED: &str = "pruned";

/// The most bytes of a list that are read.
const MAX_LIST_LEN: u64 = 1 << 20;
/// The last millisecond of the year 9999.
const MAX_TIME_MS: u64 = 253_402_300_799_999;

/// A backup's name, such as `000007-20270101T030000Z`. The number orders the backups, because a clock can go back.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupName {
    pub(super) number: u64,
    text: String,
}

impl BackupName {
    /// Names the backup that follows `last`. `now_ms` is in milliseconds since the Unix epoch.
    pub(super) fn after(last: Option<&BackupName>, now_ms: u64) -> BackupName {
        let number = last.map_or(1, |last| last.number.saturating_add(1));
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(now_ms.min(MAX_TIME_MS)));
        BackupName { number, text: format!("{number:06}-{}", time.to_string().replace(['-', ':'], "")) }
    }

    pub(super) fn parse(text: &str) -> Option<BackupName> {
        let (number, time) = text.split_once('-')?;
        let (day, second) = time.strip_suffix('Z')?.split_once('T')?;
        let is_valid = (number.len() >= 6 && day.len() == 8 && second.len() == 6)
            && [number, day, second].concat().bytes().all(|byte| byte.is_ascii_digit());
        Some(BackupName { number: number.parse().ok().filter(|_| is_valid)?, text: text.into() })
    }

    pub(super) fn path(&self, root: &Path) -> PathBuf {
        root.join(&self.text)
    }
}

/// Returns a repository's backups, oldest first. A symbolic link is not a backup.
pub(super) fn backups(disk: &dyn Disk, root: &Path) -> Result<Vec<BackupName>, Fault> {
    let names = disk.list(root).map_err(Fault::io("listing", root))?;
    let mut backups: Vec<BackupName> = names.iter().filter_map(|name| BackupName::parse(name)).collect();
    backups.retain(|backup| disk.metadata(&backup.path(root)).is_ok_and(|metadata| metadata.is_folder));
    backups.sort();
    Ok(backups)
}

/// Returns the text of the file `name` in a repository, if it exists.
pub(super) fn read_list(disk: &dyn Disk, root: &Path, name: &str) -> Result<Option<String>, Fault> {
    // A missing or unreadable folder is reported when the caller opens `root`.
    if !disk.list(root).is_ok_and(|names| names.iter().any(|it| it == name)) {
        return Ok(None);
    }
    let path = root.join(name);
    let read = || {
        let file = disk.open(&path, Open::Read)?;
        let mut bytes = vec![0; file.len()?.min(MAX_LIST_LEN) as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(Some(String::from_utf8_lossy_owned(bytes)))
    };
    read().map_err(Fault::io("reading", &path))
}

pub(super) fn is_pruned(name: &str) -> bool {
    name.split_once('.').is_some_and(|(backup, extension)| extension == PRUNED && BackupName::parse(backup).is_some())
}

/// Returns whether `folder` holds backups.
pub fn is_repository(disk: &dyn Disk, folder: &Path) -> bool {
    disk.metadata(&folder.join(MARKER)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::{BackupName, is_pruned};

    #[test]
    fn names_order_by_number_and_match_strictly() {
        let first = BackupName::after(None, 1_798_772_400_000);
        assert_eq!(first.text, "000001-20270101T030000Z");
        let late = BackupName::parse("999999-20270101T030000Z").unwrap();
        let later = BackupName::after(Some(&late), 0);
        assert!(first < late && late < later && BackupName::parse(&later.text) == Some(later));
        assert_eq!(BackupName::after(None, u64::MAX).text, "000001-99991231T235959Z");
        for name in ["partial", "000001-keep", "1-20270101T030000Z", "+00001-20270101T030000Z", "000001-20270101T0300Z"]
        {
            assert_eq!(BackupName::parse(name), None, "{name}");
        }
        assert!(is_pruned("000001-20270101T030000Z.pruned") && !is_pruned("mine.pruned") && !is_pruned(&first.text));
    }
}
