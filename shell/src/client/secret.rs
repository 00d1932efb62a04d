//! Reads a client's password from a file, and checks the modes of secret files. No password is logged or displayed.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Maximum length of a password, in bytes.
const MAX_LEN: usize = 1024;
/// Number of bytes read from the file: enough for the password and surrounding whitespace.
const MAX_FILE_LEN: usize = 4096;

/// An error in reading a secret.
#[derive(Debug, Error)]
pub enum SecretError {
    /// The file cannot be read.
    #[error("cannot read the password in {path}")]
    Unreadable {
        /// The secret's file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// A client's password is too short or too long for any server.
    #[error(
        "invalid password in {path}: the first line must have 1 to {MAX_LEN} bytes, but has {len}; get the \
         password from the server's operator"
    )]
    NoPassword {
        /// The password file.
        path: PathBuf,
        /// The length in bytes, without surrounding whitespace.
        len: usize,
    },
}

/// A password, redacted in `Debug` output.
#[derive(Clone)]
pub struct Line(Vec<u8>);

impl Line {
    /// Wraps a password that does not come from a file.
    pub fn new(password: Vec<u8>) -> Line {
        Line(password)
    }

    /// Returns the password, for sending to the server.
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Line(..)")
    }
}

/// Reads a client password: the first non-empty line, without surrounding whitespace.
///
/// # Errors
/// Fails if the file is unreadable or the password's length is out of range.
pub fn read_line(path: &Path) -> Result<Line, SecretError> {
    let text = read_text(path)?;
    let line = text.trim_ascii().split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    // A server knows only the hash of a password in an ACL file, so it cannot require a minimum length.
    match (1..=MAX_LEN).contains(&line.len()) {
        true => Ok(Line(line.to_vec())),
        false => Err(SecretError::NoPassword { path: path.to_path_buf(), len: line.len() }),
    }
}

/// Returns the file's mode if it grants any access to the group or other users.
pub fn open_mode(path: &Path) -> Option<u32> {
    let mode = std::fs::metadata(path).ok()?.permissions().mode();
    (mode & 0o077 != 0).then_some(mode & 0o777)
}

fn read_text(path: &Path) -> Result<Vec<u8>, SecretError> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_LEN as u64).read_to_end(&mut text));
    read.map_err(|source| SecretError::Unreadable { path: path.to_path_buf(), source })?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::{SecretError, open_mode, read_line};
    use std::fs::{Permissions, set_permissions, write};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn empty_long_and_missing_passwords_are_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        for (text, len) in [(" ".repeat(50), 0), ("x".repeat(1025), 1025)] {
            write(&path, text).unwrap();
            let found = read_line(&path).err();
            assert!(matches!(found, Some(SecretError::NoPassword { len: found, .. }) if found == len), "{len}");
        }
        assert!(matches!(read_line(&folder.path().join("none")), Err(SecretError::Unreadable { .. })));
    }

    #[test]
    fn detects_file_readable_by_others() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        write(&path, "0123456789abcdef").unwrap();
        for (mode, expected) in [(0o600, None), (0o400, None), (0o640, Some(0o640)), (0o604, Some(0o604))] {
            set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            assert_eq!(open_mode(&path), expected, "{mode:o}");
        }
    }
}
