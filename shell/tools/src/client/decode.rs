//! RESP reply decoder. It treats the server as untrusted: depth, lengths and memory are bounded, and it never panics.
//!
//! | first byte | reply | | first byte | reply |
//! | --- | --- | --- | --- | --- |
//! | `+` | status | | `#` | boolean |
//! | `-` | error, one line | | `(` | big number |
//! | `!` | bulk error | | `*` | array |
//! | `:` | integer | | `~` | set |
//! | `$` | string | | `%` | map |
//! | `=` | verbatim string | | `>` | push |
//! | `_` | null | | `\|` | attributes of the next reply; skipped |
//! | `,` | double | | | |
//!
//! Streamed types (`$?`, `*?`) are rejected, because the server never sends them. Memory is allocated as bytes arrive,
//! not from a declared length.

use super::Reply;
use std::io::{self, BufRead, Read};
use thiserror::Error;

/// Memory for up to this many items of an aggregate is allocated before they arrive.
const TRUSTED_ITEMS: usize = 16;

/// Size limits for one reply.
#[derive(Debug, Clone, Copy)]
pub struct ReplyLimits {
    /// Maximum nesting depth of aggregates.
    pub depth: usize,
    /// Maximum total number of values, including aggregates.
    pub values: usize,
    /// Maximum length of a line, in bytes.
    pub line: usize,
    /// Maximum total length of all strings and lines, in bytes.
    pub bytes: usize,
}

impl Default for ReplyLimits {
    fn default() -> ReplyLimits {
        // A range read returns up to 65,536 rows of 5 values, and a value can be up to 512 MiB.
        // A script can return 1,000 nested tables, or a status of up to 60 MiB.
        ReplyLimits { depth: 1024, values: 4 << 20, line: 64 << 20, bytes: 1 << 30 }
    }
}

/// How much of some replies to keep in memory. The rest is read and discarded, so the connection stays usable.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// Each string is cut to this many bytes.
    pub string: usize,
    /// The bytes left for all replies. A reply that exhausts them turns into an `ERR` reply.
    pub total: usize,
}

impl Default for Budget {
    fn default() -> Budget {
        Budget { string: usize::MAX, total: usize::MAX }
    }
}

/// An error in reading a reply.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The connection failed or was closed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The input is not valid RESP.
    #[error("expected a reply, but found {0}")]
    Malformed(&'static str),
    /// The reply exceeds a limit.
    #[error("the reply has {0}")]
    TooLarge(&'static str),
}

/// Reads one reply.
pub struct Decoder<'a, R> {
    reader: &'a mut R,
    limits: ReplyLimits,
    budget: Budget,
    /// The latest line, with its type byte and its CRLF.
    line: Vec<u8>,
}

impl<'a, R: BufRead> Decoder<'a, R> {
    /// Creates a decoder for the next reply from `reader`.
    pub fn new(reader: &'a mut R, limits: ReplyLimits) -> Decoder<'a, R> {
        Decoder { reader, limits, budget: Budget::default(), line: Vec::new() }
    }

    /// Reads the reply, blocking until it is complete.
    ///
    /// # Errors
    /// Fails on an I/O error, end of input, invalid RESP, or an exceeded limit.
    pub fn reply(mut self) -> Result<Reply, DecodeError> {
        self.value(0)
    }

    /// Like [`Decoder::reply`], but charges the reply to `budget`.
    ///
    /// # Errors
    /// Fails like [`Decoder::reply`].
    pub fn reply_within(mut self, budget: &mut Budget) -> Result<Reply, DecodeError> {
        self.budget = *budget;
        let reply = self.value(0)?;
        *budget = self.budget;
        Ok(if budget.total > 0 { reply } else { Reply::Error("ERR the reply is too large to hold in memory".into()) })
    }

    fn value(&mut self, depth: usize) -> Result<Reply, DecodeError> {
        if depth > self.limits.depth {
            return Err(DecodeError::TooLarge("too many levels of nesting"));
        }
        if let Some(bytes) = self.short_string()? {
            return Ok(Reply::Bulk(bytes));
        }
        let sigil = loop {
            match self.read_line()? {
                b'|' => drop(self.pairs(depth)?),
                sigil => break sigil,
            }
        };
        let line = self.line();
        Ok(match sigil {
            b'+' => Reply::Status(text(line.into())),
            b'-' => Reply::Error(text(line.into())),
            b':' => Reply::Integer(number(line)?),
            b'$' | b'*' if line == b"-1" => Reply::Null,
            b'$' => Reply::Bulk(self.bytes()?),
            b'!' => Reply::Error(text(self.bytes()?)),
            b'=' => {
                let bytes = self.bytes()?;
                // The text has a format prefix such as `txt:`.
                match bytes.get(3) {
                    Some(b':') => Reply::Verbatim(bytes.get(4..).unwrap_or_default().to_vec()),
                    _ => return Err(DecodeError::Malformed("a verbatim string without a format prefix")),
                }
            }
            b'_' if line.is_empty() => Reply::Null,
            b'#' => match line {
                b"t" => Reply::Boolean(true),
                b"f" => Reply::Boolean(false),
                _ => return Err(DecodeError::Malformed("a boolean that is neither true nor false")),
            },
            b',' => Reply::Double(parse(line, "an invalid double")?),
            b'(' => Reply::BigNumber(text(line.into())),
            b'*' => Reply::Array(self.items(|this| this.value(depth + 1))?),
            b'~' => Reply::Set(self.items(|this| this.value(depth + 1))?),
            b'>' => Reply::Push(self.items(|this| this.value(depth + 1))?),
            b'%' => Reply::Map(self.pairs(depth)?),
            _ => return Err(DecodeError::Malformed("an unknown type byte")),
        })
    }

    /// Reads the next value if it is a string of under 100 bytes that has arrived whole, as most are.
    #[inline]
    fn short_string(&mut self) -> Result<Option<Vec<u8>>, DecodeError> {
        let (head, len) = match *self.arrived()? {
            [b'$', ones @ b'0'..=b'9', b'\r', b'\n', ..] => (4, usize::from(ones - b'0')),
            [b'$', tens @ b'0'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
                (5, usize::from((tens - b'0') * 10 + (ones - b'0')))
            }
            _ => return Ok(None),
        };
        // The usual way applies the limits.
        let room = self.budget.string.min(self.budget.total.saturating_sub(head + size_of::<Reply>()));
        if len > room || head > self.limits.line || self.limits.values == 0 {
            return Ok(None);
        }
        let Some([bytes @ .., b'\r', b'\n']) = self.arrived()?.get(head..head + len + 2) else { return Ok(None) };
        let bytes = bytes.to_vec();
        self.reader.consume(head + len + 2);
        self.limits.values -= 1;
        self.count(head).and_then(|()| self.count(len)).map(|()| Some(bytes))
    }

    /// Returns what can be read without waiting again. It is empty if the wait was interrupted.
    #[inline]
    fn arrived(&mut self) -> io::Result<&[u8]> {
        self.reader.fill_buf().or_else(|it| if it.kind() == io::ErrorKind::Interrupted { Ok(&[][..]) } else { Err(it) })
    }

    fn pairs(&mut self, depth: usize) -> Result<Vec<(Reply, Reply)>, DecodeError> {
        self.items(|this| Ok((this.value(depth + 1)?, this.value(depth + 1)?)))
    }

    /// Reads as many items as the latest line says.
    fn items<T>(&mut self, read: impl Fn(&mut Self) -> Result<T, DecodeError>) -> Result<Vec<T>, DecodeError> {
        let len = length(self.line())?;
        let mut items = Vec::with_capacity(len.min(TRUSTED_ITEMS));
        for _ in 0..len {
            let item = read(self)?;
            items.extend((self.budget.total > 0).then_some(item));
        }
        Ok(items)
    }

    /// Reads a line, and returns its type byte.
    fn read_line(&mut self) -> Result<u8, DecodeError> {
        self.limits.values = self.limits.values.checked_sub(1).ok_or(DecodeError::TooLarge("too many values"))?;
        self.line.clear();
        // Most lines are a type byte and a digit, and have arrived.
        if let [sigil, digit @ b'0'..=b'9', b'\r', b'\n', ..] = *self.arrived()?
            && sigil != b'\n'
            && self.limits.line >= 4
        {
            self.line.extend([sigil, digit, b'\r', b'\n']);
            self.reader.consume(4);
        } else {
            self.reader.by_ref().take(self.limits.line as u64).read_until(b'\n', &mut self.line)?;
        }
        self.count(self.line.len())?;
        match self.line.as_slice() {
            [sigil, .., b'\r', b'\n'] => Ok(*sigil),
            [.., b'\n'] => Err(DecodeError::Malformed("a line without a carriage return")),
            line if line.len() >= self.limits.line => Err(DecodeError::TooLarge("a line that is too long")),
            _ => Err(ended()),
        }
    }

    /// Returns the latest line without its type byte and its CRLF.
    fn line(&self) -> &[u8] {
        if let [_, rest @ .., _, _] = self.line.as_slice() { rest } else { &[] }
    }

    /// Reads a bulk string of the length in the latest line, and its trailing CRLF.
    fn bytes(&mut self) -> Result<Vec<u8>, DecodeError> {
        let len = length(self.line())?;
        let kept = len.min(self.budget.string).min(self.budget.total);
        self.count(kept)?;
        let arrived = self.arrived()?;
        let mut bytes = arrived.get(..kept).unwrap_or(arrived).to_vec();
        self.reader.consume(bytes.len());
        if bytes.len() < len {
            self.reader.by_ref().take((kept - bytes.len()) as u64).read_to_end(&mut bytes)?;
            io::copy(&mut self.reader.by_ref().take((len - kept) as u64), &mut io::sink())?;
        }
        if bytes.len() < kept {
            return Err(ended());
        }
        let mut end = [0; 2];
        self.reader.read_exact(&mut end)?;
        if end == *b"\r\n" { Ok(bytes) } else { Err(DecodeError::Malformed("a string longer than its length")) }
    }

    /// Charges `bytes` against the remaining byte limit and the budget.
    fn count(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.budget.total = self.budget.total.saturating_sub(bytes.saturating_add(size_of::<Reply>()));
        self.limits.bytes = self.limits.bytes.checked_sub(bytes).ok_or(DecodeError::TooLarge("too many bytes"))?;
        Ok(())
    }
}

fn ended() -> DecodeError {
    DecodeError::Io(io::ErrorKind::UnexpectedEof.into())
}

fn number(line: &[u8]) -> Result<i64, DecodeError> {
    parse(line, "an invalid integer")
}

fn length(line: &[u8]) -> Result<usize, DecodeError> {
    if let [digit @ b'0'..=b'9'] = line { Ok((digit - b'0').into()) } else { parse(line, "an invalid length") }
}

fn parse<T: std::str::FromStr>(line: &[u8], otherwise: &'static str) -> Result<T, DecodeError> {
    std::str::from_utf8(line).ok().and_then(|line| line.parse().ok()).ok_or(DecodeError::Malformed(otherwise))
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::{Budget, DecodeError, Decoder, ReplyLimits};
    use crate::client::Reply;
    use proptest::prelude::{any, prop, proptest};

    fn decoded(mut bytes: &[u8]) -> Result<Reply, DecodeError> {
        let limits = ReplyLimits { depth: 4, values: 64, line: 256, bytes: 1024 };
        let reply = Decoder::new(&mut bytes, limits).reply()?;
        assert!(bytes.is_empty(), "left over: {bytes:?}");
        Ok(reply)
    }

    fn bulk(text: &str) -> Reply {
        Reply::Bulk(text.as_bytes().to_vec())
    }

    #[test]
    fn decodes_every_reply_type() {
        let cases: Vec<(&[u8], Reply)> = vec![
            (b"+OK\r\n", Reply::Status("OK".to_string())),
            (b"-ERR no\r\n", Reply::Error("ERR no".to_string())),
            (b"!8\r\nERR a\r\nb\r\n", Reply::Error("ERR a\r\nb".to_string())),
            (b":-42\r\n", Reply::Integer(-42)),
            (b"$4\r\na\r\nb\r\n", bulk("a\r\nb")),
            (b"$0\r\n\r\n", bulk("")),
            (b"$-1\r\n", Reply::Null),
            (b"*-1\r\n", Reply::Null),
            (b"_\r\n", Reply::Null),
            (b"=6\r\ntxt:hi\r\n", Reply::Verbatim(b"hi".to_vec())),
            (b"#t\r\n", Reply::Boolean(true)),
            (b",1.5\r\n", Reply::Double(1.5)),
            (b",inf\r\n", Reply::Double(f64::INFINITY)),
            (b"(12345678901234567890\r\n", Reply::BigNumber("12345678901234567890".to_string())),
            (b"*2\r\n$1\r\na\r\n*0\r\n", Reply::Array(vec![bulk("a"), Reply::Array(vec![])])),
            (b"~1\r\n:1\r\n", Reply::Set(vec![Reply::Integer(1)])),
            (b"%1\r\n+a\r\n:1\r\n", Reply::Map(vec![(Reply::Status("a".to_string()), Reply::Integer(1))])),
            (b">1\r\n:1\r\n", Reply::Push(vec![Reply::Integer(1)])),
            (b"|1\r\n+ttl\r\n:1\r\n:7\r\n", Reply::Integer(7)),
        ];
        for (bytes, reply) in cases {
            assert_eq!(decoded(bytes).unwrap(), reply, "{:?}", bytes.escape_ascii().to_string());
        }
    }

    #[test]
    fn rejects_malformed_replies() {
        let cases: &[&[u8]] = &[
            b"HTTP/1.1 200 OK\r\n",
            b"\r\n",
            b"+OK\n",
            b":\r\n",
            b":1x\r\n",
            b":99999999999999999999\r\n",
            b"$-2\r\n",
            b"$?\r\n",
            b"*?\r\n",
            b"*-2\r\n",
            b"$2\r\nabc\r\n",
            b"#x\r\n",
            b"_x\r\n",
            b",x\r\n",
            b"=2\r\nhi\r\n",
            b"=0\r\n\r\n",
            b"\xff\xfe\r\n",
        ];
        for bytes in cases {
            let outcome = decoded(bytes);
            assert!(matches!(outcome, Err(DecodeError::Malformed(_))), "{}: {outcome:?}", bytes.escape_ascii());
        }
    }

    #[test]
    fn rejects_oversized_replies_before_allocating() {
        let deep = b"*1\r\n".repeat(6);
        let attributes = [b"|9223372036854775807\r\n".as_slice(), &b":1\r\n".repeat(100)].concat();
        let long_line = [b"+".as_slice(), &[b'x'; 300], b"\r\n"].concat();
        let many = [b"*9223372036854775807\r\n".as_slice(), &b":1\r\n".repeat(100)].concat();
        for bytes in [b"$9223372036854775807\r\n".to_vec(), b"$1025\r\n".to_vec(), deep, attributes, long_line, many] {
            let outcome = decoded(&bytes);
            assert!(matches!(outcome, Err(DecodeError::TooLarge(_))), "{}: {outcome:?}", bytes.escape_ascii());
        }
    }

    #[test]
    fn budget_discards_without_losing_framing() {
        let input = format!("$5\r\nabcde\r\n*100\r\n{}:7\r\n", "$2\r\nxy\r\n".repeat(100));
        let (mut input, mut budget) = (input.as_bytes(), Budget { string: 3, total: 500 });
        let mut next = || Decoder::new(&mut input, ReplyLimits::default()).reply_within(&mut budget).unwrap();
        assert_eq!(next(), bulk("abc"));
        assert!(matches!(next(), Reply::Error(_)));
        assert_eq!(input, b":7\r\n");
    }

    #[test]
    fn truncated_reply_is_io_error() {
        let whole: &[u8] = b"*3\r\n$3\r\nabc\r\n%1\r\n+k\r\n:12\r\n=5\r\ntxt:x\r\n";
        decoded(whole).unwrap();
        for end in 0..whole.len() {
            let outcome = decoded(&whole[..end]);
            assert!(matches!(outcome, Err(DecodeError::Io(_))), "up to {end}: {outcome:?}");
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let limits = ReplyLimits { depth: 4, values: 64, line: 256, bytes: 1024 };
            let _ = Decoder::new(&mut bytes.as_slice(), limits).reply();
        }

        #[test]
        fn resp_like_garbage_never_panics(text in r"([-+:$*!=_,#(~%>|][-0-9?tf]{0,3}\r\n){0,20}") {
            let limits = ReplyLimits { depth: 4, values: 64, line: 256, bytes: 1024 };
            let _ = Decoder::new(&mut text.as_bytes(), limits).reply();
        }
    }
}
