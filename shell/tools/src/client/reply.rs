//! Server replies, in RESP2 or RESP3.

use std::fmt;

/// A decoded reply.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// A status, such as `OK`.
    Status(String),
    /// An error, whose first word is the error code.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A binary-safe string.
    Bulk(Vec<u8>),
    /// A string to be displayed without quoting.
    Verbatim(Vec<u8>),
    /// The null value.
    Null,
    /// A boolean.
    Boolean(bool),
    /// A floating-point number.
    Double(f64),
    /// An arbitrarily large integer, in decimal.
    BigNumber(String),
    /// An ordered list of replies.
    Array(Vec<Reply>),
    /// An unordered collection of replies.
    Set(Vec<Reply>),
    /// Key-value pairs.
    Map(Vec<(Reply, Reply)>),
    /// An out-of-band message that does not answer a request.
    Push(Vec<Reply>),
}

impl Reply {
    /// Returns the items of an array or a set.
    pub fn items(&self) -> Option<&[Reply]> {
        if let Reply::Array(items) | Reply::Set(items) = self { Some(items) } else { None }
    }

    /// Like [`Reply::items`], without copying.
    pub fn into_items(self) -> Option<Vec<Reply>> {
        if let Reply::Array(items) | Reply::Set(items) = self { Some(items) } else { None }
    }

    /// Returns an integer that is not negative, or parses a string of digits.
    pub fn number(&self) -> Option<u64> {
        match self {
            Reply::Bulk(digits) => std::str::from_utf8(digits).ok()?.parse().ok(),
            Reply::Integer(number) => u64::try_from(*number).ok(),
            _ => None,
        }
    }

    /// Converts the reply to `TIME` to milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> Option<u64> {
        let [seconds, microseconds] = self.items()? else { return None };
        seconds.number()?.checked_mul(1000)?.checked_add(microseconds.number()? / 1000)
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Status(text) | Reply::Error(text) | Reply::BigNumber(text) => f.write_str(text),
            Reply::Integer(number) => write!(f, "{number}"),
            Reply::Bulk(bytes) | Reply::Verbatim(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Reply::Null => f.write_str("(nil)"),
            Reply::Boolean(value) => write!(f, "{value}"),
            // This is exact, and has an exponent instead of hundreds of zeros.
            Reply::Double(number) => f.write_str(format!("{number:?}").trim_end_matches(".0")),
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
                let items: Vec<String> = items.iter().map(Reply::to_string).collect();
                write!(f, "[{}]", items.join(", "))
            }
            Reply::Map(pairs) => {
                let pairs: Vec<String> = pairs.iter().map(|(key, value)| format!("{key}: {value}")).collect();
                write!(f, "{{{}}}", pairs.join(", "))
            }
        }
    }
}
