//! Server replies, in RESP2 or RESP3.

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
