//! Client passwords, read from a file with one per line. Any of them is accepted, so passwords can be rotated one
//! client at a time.
//!
//! Like the cluster secret, they are stored in plain text rather than as slow hashes. A user who can read the file can
//! also read the data, and a slow check would let unauthenticated clients delay everyone else.

use crate::auth::throttle::AuthThrottle;
use crate::hot_reload::HotReloaded;
use crate::log_limiter::LogLimiter;
use crate::net::origin::Origin;
use crate::redis::{Credentials, WRONG_PASSWORD};
use crate::resp::Frame;
use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use subtle::ConstantTimeEq;
use thiserror::Error;

/// Shortest password, in bytes. Throttling slows a guesser down but never blocks it.
const MIN_LEN: usize = 16;
/// Maximum password length in bytes, which is the most that an unauthenticated client may send.
const MAX_LEN: usize = 1024;
/// Maximum file size in bytes.
const MAX_FILE_LEN: u64 = 64 << 10;

const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user. \
                           Are you sure your configuration is correct?";

/// An error in loading the password file.
#[derive(Debug, Error)]
pub enum PasswordError {
    /// The file cannot be read.
    #[error("cannot read the password file {path}: {source}")]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A password is too short or too long.
    #[error(
        "the password in line {line} of {path} has {len} bytes, and must have {MIN_LEN} to {MAX_LEN}; remove it, and add one with: \
         head -c 32 /dev/urandom | base64 >> {path}"
    )]
    WrongLength {
        /// The path of the file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The password's length in bytes, without surrounding whitespace.
        len: usize,
    },
    /// The file contains no password.
    #[error("{path} holds no password; make one with: head -c 32 /dev/urandom | base64 > {path}")]
    Empty {
        /// The path of the file.
        path: PathBuf,
    },
}

/// The currently valid passwords.
#[derive(Debug)]
pub(crate) struct Passwords {
    file: HotReloaded<Lines, PasswordError>,
    /// Number of failed authentication attempts.
    refused: AtomicU64,
    log_limiter: LogLimiter,
    throttle: AuthThrottle,
}

/// The passwords, redacted in `Debug` output.
struct Lines(Vec<Vec<u8>>);

impl std::fmt::Debug for Lines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} passwords", self.0.len())
    }
}

impl Passwords {
    /// Loads the password file.
    ///
    /// # Errors
    /// The file is unreadable, empty, or contains a password of invalid length.
    pub(crate) fn open(path: PathBuf) -> Result<Passwords, PasswordError> {
        let file = HotReloaded::open(vec![path], |paths| paths.first().map_or(Ok(Lines(Vec::new())), read))?;
        Ok(Passwords {
            file,
            refused: AtomicU64::new(0),
            log_limiter: LogLimiter::default(),
            throttle: AuthThrottle::new(Instant::now()),
        })
    }

    /// Reads the file again, and logs the outcome.
    pub(crate) fn reload(&self) {
        self.file.reload();
    }

    /// Returns the number of failed authentication attempts.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Records the outcome of an authentication attempt, and returns how long its reply must be delayed.
    pub(crate) fn reply_delay(&self, origin: Origin, succeeded: bool) -> Duration {
        self.throttle.record(origin, succeeded, Instant::now())
    }

    fn accept(&self, password: &[u8]) -> bool {
        // Compare with every password, so that timing does not reveal which one matched.
        let lines = self.file.get();
        lines.0.iter().fold(false, |found, line| found | bool::from(line.as_slice().ct_eq(password)))
    }

    fn refuse(&self, client: Option<IpAddr>) {
        let refused = 1 + self.refused.fetch_add(1, Ordering::Relaxed);
        if self.log_limiter.may_log() {
            let client = client.map_or_else(|| "a client".to_string(), |address| address.to_string());
            tracing::warn!(refused, "{client} sent a wrong password");
        }
    }
}

/// Returns the reply to an authentication attempt. As in Redis, the only user is `default`, and if no passwords are
/// configured it may send any password.
pub(crate) fn answer(passwords: Option<&Passwords>, credentials: &Credentials, client: Option<IpAddr>) -> Frame {
    let is_user = credentials.user.as_deref().is_none_or(|user| user == b"default");
    match passwords {
        None if credentials.user.is_none() => Frame::error(NO_PASSWORD),
        None if is_user => Frame::OK,
        Some(passwords) if is_user && passwords.accept(credentials.password.reveal()) => Frame::OK,
        passwords => {
            passwords.inspect(|passwords| passwords.refuse(client));
            Frame::error(WRONG_PASSWORD)
        }
    }
}

fn read(path: &PathBuf) -> Result<Lines, PasswordError> {
    let mut text = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE_LEN).read_to_end(&mut text));
    read.map_err(|source| PasswordError::Unreadable { path: path.clone(), source })?;
    let mut lines = Vec::new();
    for (at, line) in text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).enumerate() {
        match line.len() {
            0 => {}
            MIN_LEN..=MAX_LEN => lines.push(line.to_vec()),
            len => return Err(PasswordError::WrongLength { path: path.clone(), line: at + 1, len }),
        }
    }
    if lines.is_empty() { Err(PasswordError::Empty { path: path.clone() }) } else { Ok(Lines(lines)) }
}

#[cfg(test)]
mod tests {
    use super::{NO_PASSWORD, PasswordError, Passwords, answer};
    use crate::hot_reload::replace;
    use crate::redis::{Credentials, Password, WRONG_PASSWORD};
    use crate::resp::Frame;
    use bytes::Bytes;

    const FIRST: &str = "the first password";
    const SECOND: &str = "#and another one, with blanks";

    fn who(user: Option<&'static str>, password: &'static str) -> Credentials {
        let text = |text: &'static str| Bytes::from_static(text.as_bytes());
        Credentials { user: user.map(text), password: Password::new(text(password)) }
    }

    #[test]
    fn default_user_needs_no_password_if_none_configured() {
        assert_eq!(answer(None, &who(Some("default"), "any"), None), Frame::OK);
        assert_eq!(answer(None, &who(Some("ann"), "any"), None), Frame::error(WRONG_PASSWORD));
        assert_eq!(answer(None, &who(None, "any"), None), Frame::error(NO_PASSWORD));
    }

    #[test]
    fn each_line_is_valid_until_removed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("passwords");
        std::fs::write(&path, format!("{FIRST}\n\n  {SECOND}\r\n")).unwrap();
        let passwords = Passwords::open(path.clone()).unwrap();
        let is_right = |user, password| answer(Some(&passwords), &who(user, password), None) == Frame::OK;
        assert!(is_right(None, FIRST) && is_right(Some("default"), SECOND));
        for (user, password) in
            [(Some("ann"), FIRST), (None, ""), (None, "the first passwore"), (None, "the first passwor")]
        {
            assert!(!is_right(user, password), "{password}");
        }
        assert_eq!(passwords.refused(), 4);
        replace(&path, SECOND);
        assert!(!is_right(None, FIRST) && is_right(None, SECOND));
        assert!(!format!("{passwords:?}").contains("another"));
    }

    #[test]
    fn invalid_password_file_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("passwords");
        assert!(matches!(Passwords::open(path.clone()), Err(PasswordError::Unreadable { .. })));
        std::fs::write(&path, "\n \n").unwrap();
        assert!(matches!(Passwords::open(path.clone()), Err(PasswordError::Empty { .. })));
        std::fs::write(&path, format!("{FIRST}\nshort\n")).unwrap();
        let error = Passwords::open(path).unwrap_err();
        assert!(error.to_string().contains("the password in line 2 of "), "{error}");
    }
}
