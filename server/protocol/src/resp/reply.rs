//! The reply encoder for RESP2 and RESP3.
//!
//! | reply | RESP2 | RESP3 |
//! | --- | --- | --- |
//! | status | `+OK\r\n` | the same |
//! | error | `-CODE text\r\n` | the same |
//! | integer | `:42\r\n` | the same |
//! | bulk string | `$2\r\nab\r\n` | the same |
//! | array of N | `*N\r\n`, then the elements | the same |
//! | no value | `$-1\r\n` | `_\r\n` |
//! | no array | `*-1\r\n` | `_\r\n` |
//! | boolean | `:1\r\n`, `:0\r\n` | `#t\r\n`, `#f\r\n` |
//! | double | as a bulk string | `,1.5\r\n` |
//! | big number | as a bulk string | `(42\r\n` |
//! | verbatim string | as a bulk string | `=6\r\ntxt:ab\r\n` |
//! | map of N pairs | `*2N\r\n`, then keys and values in turn | `%N\r\n`, then the same |
//! | set of N | `*N\r\n`, then the elements | `~N\r\n`, then the same |
//! | push of N | `*N\r\n`, then the elements | `>N\r\n`, then the same |

mod frame;

#[cfg(test)]
mod tests;

pub use frame::Frame;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};
use skink_commands::command::Double;
use std::fmt::{self, Write};

/// The version of the protocol that a connection speaks; `HELLO` changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum ProtocolVersion {
    /// The default for a new connection.
    #[default]
    Resp2,
    /// Adds maps, sets and booleans, and has a single null type.
    Resp3,
}

impl ProtocolVersion {
    /// Returns the version number used by `HELLO`.
    pub fn number(self) -> i64 {
        match self {
            ProtocolVersion::Resp2 => 2,
            ProtocolVersion::Resp3 => 3,
        }
    }
}

/// Appends replies to a buffer.
#[derive(Debug)]
pub struct ReplyWriter<'a> {
    out: &'a mut BytesMut,
    version: ProtocolVersion,
}

impl<'a> ReplyWriter<'a> {
    /// Creates a writer that appends to `out`.
    pub fn new(out: &'a mut BytesMut, version: ProtocolVersion) -> ReplyWriter<'a> {
        ReplyWriter { out, version }
    }

    /// Writes `+OK`.
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a single-line status.
    pub fn simple(&mut self, text: impl fmt::Display) {
        self.line(b'+', text);
    }

    /// Writes an error. The text must start with the error code (`ERR`, `NOPROTO`, ...).
    pub fn error(&mut self, text: impl fmt::Display) {
        self.line(b'-', text);
    }

    /// Writes an integer.
    pub fn integer(&mut self, number: i64) {
        self.header(b':', number);
    }

    /// Writes a binary-safe string.
    pub fn bulk(&mut self, bytes: &[u8]) {
        // Sigil, up to 20 digits, twice CRLF.
        self.out.reserve(bytes.len() + 25);
        self.len_header(b'$', bytes.len());
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes a binary-safe string, or null.
    pub fn optional_bulk(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }

    /// Writes a null value.
    pub fn null(&mut self) {
        self.out.extend_from_slice(match self.version {
            ProtocolVersion::Resp2 => b"$-1\r\n",
            ProtocolVersion::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null array, as for an aborted `EXEC`.
    pub fn null_array(&mut self) {
        self.out.extend_from_slice(match self.version {
            ProtocolVersion::Resp2 => b"*-1\r\n",
            ProtocolVersion::Resp3 => b"_\r\n",
        });
    }

    /// Starts an array; `len` replies must follow.
    pub fn array(&mut self, len: usize) {
        self.len_header(b'*', len);
    }

    /// Starts a map; `len` pairs of replies must follow.
    pub fn map(&mut self, len: usize) {
        match self.version {
            ProtocolVersion::Resp2 => self.len_header(b'*', 2 * len),
            ProtocolVersion::Resp3 => self.len_header(b'%', len),
        }
    }

    /// Starts a set; `len` replies must follow.
    pub fn set(&mut self, len: usize) {
        match self.version {
            ProtocolVersion::Resp2 => self.len_header(b'*', len),
            ProtocolVersion::Resp3 => self.len_header(b'~', len),
        }
    }

    /// Starts a message for a subscriber; `len` replies must follow.
    pub fn push(&mut self, len: usize) {
        match self.version {
            ProtocolVersion::Resp2 => self.len_header(b'*', len),
            ProtocolVersion::Resp3 => self.len_header(b'>', len),
        }
    }

    /// Writes a boolean.
    pub fn boolean(&mut self, value: bool) {
        self.out.extend_from_slice(match (self.version, value) {
            (ProtocolVersion::Resp2, true) => b":1\r\n",
            (ProtocolVersion::Resp2, false) => b":0\r\n",
            (ProtocolVersion::Resp3, true) => b"#t\r\n",
            (ProtocolVersion::Resp3, false) => b"#f\r\n",
        });
    }

    /// Writes a floating-point number.
    pub fn double(&mut self, number: f64) {
        self.decimal(&Double(number).text());
    }

    /// Writes a single-line status that need not be UTF-8.
    pub fn binary_simple(&mut self, text: &[u8]) {
        self.binary_line(b'+', text);
    }

    /// Writes an error that need not be UTF-8.
    pub fn binary_error(&mut self, text: &[u8]) {
        self.binary_line(b'-', text);
    }

    /// Writes an integer of any size, given as decimal digits.
    pub fn big_number(&mut self, digits: &[u8]) {
        match self.version {
            ProtocolVersion::Resp2 => self.len_header(b'$', digits.len()),
            ProtocolVersion::Resp3 => self.out.extend_from_slice(b"("),
        }
        self.out.extend_from_slice(digits);
        self.end_line(self.out.len() - digits.len());
    }

    /// Writes a string with its format, such as `txt`, which is cut or padded to three bytes.
    pub fn verbatim(&mut self, format: &[u8], text: &[u8]) {
        if self.version == ProtocolVersion::Resp2 {
            return self.bulk(text);
        }
        self.len_header(b'=', text.len() + 4);
        self.out.extend(format.iter().chain(b"   ").take(3));
        [b":", text, b"\r\n"].iter().for_each(|it| self.out.extend_from_slice(it));
    }

    /// Returns the number of bytes in the buffer, including those that preceded this writer.
    pub fn buffered_len(&self) -> usize {
        self.out.len()
    }

    /// Discards what was written since [`ReplyWriter::buffered_len`] returned `len`.
    pub fn truncate(&mut self, len: usize) {
        self.out.truncate(len);
    }

    fn decimal(&mut self, text: &[u8]) {
        match self.version {
            ProtocolVersion::Resp2 => self.bulk(text),
            ProtocolVersion::Resp3 => [b",", text, b"\r\n"].iter().for_each(|it| self.out.extend_from_slice(it)),
        }
    }

    #[inline(always)]
    fn len_header(&mut self, sigil: u8, len: usize) {
        // Most lengths are short, and a copy of a fixed size is no call.
        let digit = |power: usize| b'0' + (len / power % 10) as u8;
        match len {
            ..10 => self.out.extend_from_slice(&[sigil, digit(1), b'\r', b'\n']),
            10..100 => self.out.extend_from_slice(&[sigil, digit(10), digit(1), b'\r', b'\n']),
            _ => self.header(sigil, i64::try_from(len).unwrap_or(i64::MAX)),
        }
    }

    fn header(&mut self, sigil: u8, number: i64) {
        self.out.reserve(23);
        self.out.extend_from_slice(&[sigil]);
        self.out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        self.out.extend_from_slice(b"\r\n");
    }

    fn line(&mut self, sigil: u8, text: impl fmt::Display) {
        self.out.extend_from_slice(&[sigil]);
        let start = self.out.len();
        // Writing to memory fails only if the `Display` implementation does; keep what it wrote.
        let _ = write!(self.out, "{text}");
        self.end_line(start);
    }

    fn binary_line(&mut self, sigil: u8, text: &[u8]) {
        self.out.extend_from_slice(&[sigil]);
        self.out.extend_from_slice(text);
        self.end_line(self.out.len() - text.len());
    }

    /// Ends the line that begins at `start`, replacing CR and LF with spaces so that it cannot inject another reply.
    fn end_line(&mut self, start: usize) {
        for byte in &mut self.out[start..] {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.out.extend_from_slice(b"\r\n");
    }
}
