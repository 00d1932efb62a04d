//! Reads lines of bounded length, and tracks their positions for error messages.

use skink_commands::redis_files::{IMPORT_ADVICE, has_redis_name, has_redis_start};
use skink_protocol::files::text::TextReader;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read};
use std::path::Path;
use thiserror::Error;

/// The most characters of an error message, which may quote the input.
const MAX_MESSAGE_LEN: usize = 400;

/// Where a record starts in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Place {
    /// On this line, counted from 1.
    Line(u64),
    /// After this many bytes.
    Byte(u64),
}

impl Place {
    /// The place of a record that comes from no file.
    pub const NONE: Place = Place::Line(0);
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            &Place::NONE => f.write_str("a key"),
            Place::Line(line) => write!(f, "line {line}"),
            Place::Byte(offset) => write!(f, "byte {offset}"),
        }
    }
}

/// An error in reading a file.
#[derive(Debug, Error)]
pub enum ReadError {
    /// The input cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input consists of Redis commands, or is an RDB file where text is expected.
    #[error("{IMPORT_ADVICE}")]
    RedisFile,
    /// An RDB file cannot be decoded.
    #[error("byte {offset}: {what}")]
    Rdb {
        /// The number of bytes read.
        offset: u64,
        /// What is wrong.
        what: String,
    },
    /// The input is malformed, corrupt or truncated.
    #[error("line {line} (byte {offset}): {what}")]
    Invalid {
        /// The line on which the row starts, counted from 1.
        line: u64,
        /// The byte offset at which the row starts.
        offset: u64,
        /// What is wrong.
        what: String,
    },
}

/// The lines of a file, which end with LF, CRLF or CR, grouped into rows. A CSV row can span several lines.
pub struct Lines<R> {
    input: TextReader<R>,
    max_row_len: u64,
    /// The current line, with its line ending.
    line: Vec<u8>,
    /// The numbers of lines and of bytes read.
    read: (u64, u64),
    /// The same numbers at the start of the current row.
    row_start: (u64, u64),
    /// The bytes of the current row in UTF-8.
    row_len: u64,
}

impl<R: BufRead> Lines<R> {
    pub fn new(input: R, max_row_len: u64) -> Lines<R> {
        Lines {
            input: TextReader::new(input),
            max_row_len,
            line: Vec::new(),
            read: (0, 0),
            row_start: (0, 0),
            row_len: 0,
        }
    }

    /// Advances to the first line of the next row, skipping blank lines. Returns `false` at the end of the input.
    pub fn start_row(&mut self) -> Result<bool, ReadError> {
        loop {
            (self.row_start, self.row_len) = (self.read, 0);
            if !self.continue_row()? {
                return Ok(false);
            }
            if !self.line.trim_ascii().is_empty() {
                return Ok(true);
            }
        }
    }

    /// Advances to the next line of the same row. Returns `false` at the end of the input.
    pub fn continue_row(&mut self) -> Result<bool, ReadError> {
        match self.read_line(self.max_row_len - self.row_len) {
            Err(error) if error.kind() == ErrorKind::InvalidData => return Err(self.invalid(error.to_string())),
            result => result?,
        }
        if self.read.0 == 0 && has_redis_start(&self.line) {
            return Err(ReadError::RedisFile);
        }
        let (len, max) = (self.line.len() as u64, self.max_row_len);
        if self.row_len + len > max {
            return Err(self.invalid(format!("the row exceeds {max} bytes; look for a missing quote or line break")));
        }
        self.row_len += len;
        self.read = (self.read.0 + u64::from(len > 0), self.input.offset());
        Ok(len > 0)
    }

    /// Reads the next line, or as much as shows that it has more than `max_len` bytes.
    fn read_line(&mut self, max_len: u64) -> io::Result<()> {
        self.line.clear();
        while !self.line.ends_with(b"\n") && self.line.len() as u64 <= max_len {
            let bytes = self.input.fill_buf()?;
            let len = match self.line.ends_with(b"\r") {
                true => usize::from(bytes.starts_with(b"\n")),
                false => memchr::memchr2(b'\n', b'\r', bytes).map_or(bytes.len(), |at| at + 1),
            };
            if len == 0 {
                break;
            }
            self.line.extend_from_slice(&bytes[..len]);
            self.input.consume(len);
        }
        Ok(())
    }

    /// Returns the current line, with its line ending.
    pub fn line(&self) -> &[u8] {
        &self.line
    }

    /// Returns the line on which the current row starts, counted from 1.
    pub fn row_number(&self) -> u64 {
        self.row_start.0 + 1
    }

    /// Returns the number of bytes read.
    pub fn offset(&self) -> u64 {
        self.read.1
    }

    /// Returns an error at the start of the current row.
    pub fn invalid(&self, what: impl AsRef<str>) -> ReadError {
        let what = what.as_ref().chars().take(MAX_MESSAGE_LEN).collect();
        ReadError::Invalid { line: self.row_number(), offset: self.row_start.1, what }
    }
}

/// Returns whether a path names an RDB or AOF file, or a folder with such files.
pub fn is_redis_data(path: &Path) -> bool {
    if let Ok(entries) = path.read_dir() {
        return entries.flatten().any(|entry| has_redis_name(&entry.path()));
    }
    // Reading from a pipe would consume the input.
    let mut start = [0; 8];
    let is_read = path.is_file() && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok();
    has_redis_name(path) || is_read && has_redis_start(&start)
}
