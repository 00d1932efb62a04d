//! What is read from files that may change while the server runs: passwords are changed, certificates renewed.

use parking_lot::Mutex;
use std::error::Error;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time after which files that could not be read are tried again, though they are as they were: what was wrong may have been something else.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// What tells that a file is not the one that was read, or that other users may read it; `None` where there is none.
type Stamp = Option<(u64, u64, i64, i64)>;

/// The newest value that files gave.
#[derive(Debug)]
pub(crate) struct Watched<T, E> {
    paths: Vec<PathBuf>,
    read: fn(&[PathBuf]) -> Result<T, E>,
    present: Mutex<Present<T>>,
}

#[derive(Debug)]
struct Present<T> {
    value: Arc<T>,
    /// Of the files when they were last read.
    stamps: Vec<Stamp>,
    /// When that failed.
    failed: Option<Instant>,
}

impl<T, E: Error> Watched<T, E> {
    /// Reads the files.
    ///
    /// # Errors
    /// Those of reading them.
    pub(crate) fn open(paths: Vec<PathBuf>, read: fn(&[PathBuf]) -> Result<T, E>) -> Result<Watched<T, E>, E> {
        // Before they are read: what changes meanwhile is read again.
        let stamps = stamps(&paths);
        let value = Arc::new(read(&paths)?);
        Ok(Watched { paths, read, present: Mutex::new(Present { value, stamps, failed: None }) })
    }

    /// What the files say now, or said last when they were right.
    pub(crate) fn get(&self) -> Arc<T> {
        let mut present = self.present.lock();
        let have_changed = stamps(&self.paths) != present.stamps;
        if have_changed || present.failed.is_some_and(|at| at.elapsed() >= TRY_AGAIN) {
            self.read_into(&mut present, have_changed);
        }
        Arc::clone(&present.value)
    }

    /// Reads the files whether or not they have changed, and logs the outcome.
    pub(crate) fn reload(&self) {
        self.read_into(&mut self.present.lock(), true);
    }

    fn read_into(&self, present: &mut Present<T>, logs_failure: bool) {
        present.stamps = stamps(&self.paths);
        match (self.read)(&self.paths) {
            Ok(value) => {
                let mut files: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
                files.dedup();
                tracing::info!("reloaded {}", files.join(" and "));
                (present.value, present.failed) = (Arc::new(value), None);
            }
            Err(error) => {
                if logs_failure {
                    tracing::warn!("reload failed, the previous contents stay in use: {error}");
                }
                present.failed = Some(Instant::now());
            }
        }
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let found = std::fs::metadata(path).ok()?;
        Some((found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
    };
    paths.iter().map(stamp).collect()
}

/// Puts a file in the place of another one, as a program does that renews it.
#[cfg(test)]
pub(crate) fn replace(path: &std::path::Path, text: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, path)).expect("the folder is there");
}

#[cfg(test)]
mod tests {
    use super::{Watched, replace};
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn what_changes_is_read_again_and_what_is_wrong_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let replace = |text: &str| replace(&path, text);
        let read = |paths: &[std::path::PathBuf]| fs::read_to_string(&paths[0]).unwrap_or_default().parse::<u64>();
        assert!(Watched::open(vec![path.clone()], read).is_err());
        replace("1");
        let watched = Watched::open(vec![path.clone()], read).unwrap();
        let same = watched.get();
        assert!(*same == 1 && std::sync::Arc::ptr_eq(&same, &watched.get()));
        replace("2");
        assert_eq!(*watched.get(), 2);
        replace("two");
        assert_eq!(*watched.get(), 2);
        fs::remove_file(&path).unwrap();
        assert_eq!(*watched.get(), 2);
        replace("3");
        assert_eq!(*watched.get(), 3);
    }

    #[test]
    fn what_could_not_be_read_is_tried_again() {
        static IS_BROKEN: AtomicBool = AtomicBool::new(false);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        replace(&path, "1");
        let read = |paths: &[std::path::PathBuf]| match IS_BROKEN.load(Ordering::Relaxed) {
            true => Err(std::io::Error::other("too many open files")),
            false => fs::read_to_string(&paths[0]),
        };
        let watched = Watched::open(vec![path.clone()], read).unwrap();
        IS_BROKEN.store(true, Ordering::Relaxed);
        replace(&path, "2");
        assert_eq!(*watched.get(), "1");
        IS_BROKEN.store(false, Ordering::Relaxed);
        while *watched.get() != "2" {
            std::thread::sleep(super::TRY_AGAIN / 10);
        }
        // Another owner or mode makes it another file, too.
        let before = watched.get();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
        assert!(!std::sync::Arc::ptr_eq(&before, &watched.get()));
    }
}
