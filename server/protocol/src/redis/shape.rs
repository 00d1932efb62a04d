//! Turns the engine's replies into the values that clients get. Every reply has a plain form. A request's `Shape`
//! selects another, or marks the reply as one that a blocking command may keep from its client.

use crate::resp::Frame;
use crate::statement::Literal;
use bytes::Bytes;
use skink_commands::command::rdb::version_9;
use skink_commands::command::{CommandError, Entry, Reply, Versioned};
use skink_commands::key::ValueType;
use std::time::Duration;

/// The start of the error for a range that does not fit in one reply.
pub const RESULT_TOO_LARGE: &str = "ERR result exceeds the reply limit of 65536 rows or 32 MiB";

/// How a reply is presented. A reply that a shape does not apply to keeps its plain form.
#[derive(Debug, Clone, PartialEq)]
pub enum Shape {
    /// As Redis replies.
    Plain,
    /// Like [`Shape::Plain`], but instead of sending a null, a connection waits for these sources.
    Blocking(Box<Sources>),
    /// For one execution of a blocking command, in its non-blocking form. This is unrelated to an attempt on a tree.
    Attempt,
    /// For a read that tells a blocking command when to execute.
    Probe,
    /// For a statement without rows. A read of one collection gets only its elements.
    Statement,
    /// A range as an array of [key, value, revision, expiry in milliseconds since 1970 or nil]. In all shapes, the
    /// value of a collection is [type, size], or [type, size, first elements].
    Rows,
    /// Like [`Shape::Rows`], for a read of these keys. Missing keys have no row.
    RowsOf(Vec<Bytes>),
    /// For a statement that runs as a transaction, to check or to return a revision: the reply of its last command.
    Guarded,
    /// For a published message: this number of subscribers.
    Receivers(usize),
    /// For `DUMP` at cluster version 9, which may encode a stream in a way that crashes Redis: an error in that case.
    Version9Dump,
    /// An array with one element for each shape.
    Transaction(Vec<Shape>),
    /// In a transaction: a fixed reply, for an entry that is not an engine command.
    Answer(Frame),
}

/// What a blocking command waits for.
#[derive(Debug, Clone, PartialEq)]
pub struct Sources {
    /// The keys, in the command's order.
    pub keys: Vec<Bytes>,
    /// What it expects there.
    pub awaited: Awaited,
    /// The most elements that one execution takes.
    pub demand: u64,
    /// The longest wait. `None` is for ever.
    pub timeout: Option<Duration>,
}

/// What ends the wait of a blocking command.
#[derive(Debug, Clone, PartialEq)]
pub enum Awaited {
    /// An element of a list.
    Element,
    /// A member of a sorted set.
    Member,
    /// A stream entry after the ID that the command names.
    Entry,
    /// A stream entry that is new to a consumer group, or that its consumers have left pending.
    GroupEntry {
        /// The group's name.
        group: Bytes,
        /// How long an entry must have been pending. With `None`, only new entries count.
        min_idle_ms: Option<u64>,
    },
}

impl Shape {
    /// Returns whether a reply goes to the connection's *waiter*, the state of its blocking command, instead of the
    /// client. Its command has taken nothing.
    pub fn withholds(&self, reply: &Reply) -> bool {
        match (self, reply) {
            (Shape::Probe, _) | (Shape::Attempt, Reply::Null | Reply::NullArray) => true,
            (Shape::Attempt, Reply::Failed(error)) => {
                matches!(error, CommandError::WrongType(_) | CommandError::NoGroup(_))
            }
            _ => false,
        }
    }

    /// Returns the shapes for the [parts](skink_commands::command::Command::parts) of its command.
    pub fn of_parts(&mut self) -> impl Iterator<Item = &mut Shape> {
        let shapes = match self {
            Shape::Transaction(shapes) => &mut shapes[..],
            shape => std::slice::from_mut(shape),
        };
        shapes.iter_mut().filter(|shape| !matches!(shape, Shape::Answer(_)))
    }

    /// Returns the value to send for a reply.
    pub fn present(&self, reply: Reply) -> Frame {
        match (self, reply) {
            (Shape::Rows, Reply::Entries { entries, is_truncated: false }) => Frame::Array(
                entries.into_iter().map(|it| row(it.key.clone(), value_of(&it, None), &it.version)).collect(),
            ),
            (Shape::RowsOf(keys), Reply::Array(replies)) => rows_of(keys, replies),
            (Shape::RowsOf(keys), reply @ (Reply::Value(_) | Reply::Missing | Reply::Collection { .. })) => {
                rows_of(keys, vec![reply])
            }
            (Shape::Statement, Reply::Collection { elements: Some(elements), .. }) => plain(*elements),
            (Shape::Statement, Reply::Collection { entry, elements: None }) => {
                Frame::error(entry.value_type.error_without_elements(&format!("a {}", entry.value_type.name())))
            }
            (Shape::Statement | Shape::Rows | Shape::RowsOf(_), Reply::Failed(error)) => {
                Frame::error(format!("{} {}", error.code(), statement_error(&error)))
            }
            (Shape::Transaction(shapes), Reply::Transaction(replies)) => {
                let mut replies = replies.into_iter();
                let frames = shapes.iter().filter_map(|shape| match shape {
                    Shape::Answer(frame) => Some(frame.clone()),
                    shape => replies.next().map(|reply| shape.present(reply)),
                });
                Frame::Array(frames.collect())
            }
            (Shape::Guarded, Reply::Transaction(mut replies)) => replies.pop().map_or(Frame::Null, plain),
            (Shape::Guarded, Reply::Aborted) => {
                Frame::error("CONDITIONFAILED the condition does not hold; the key has another revision, or is missing")
            }
            (Shape::Receivers(count), Reply::Integer(_)) => Frame::Integer(*count as i64),
            (Shape::Version9Dump, Reply::Bytes(payload)) => match version_9::check_dump(&payload) {
                Ok(()) => Frame::Bulk(payload),
                Err(error) => plain(Reply::Failed(error.into())),
            },
            (_, reply) => plain(reply),
        }
    }
}

fn plain(reply: Reply) -> Frame {
    match reply {
        Reply::Null | Reply::Missing => Frame::Null,
        Reply::NullArray | Reply::Aborted => Frame::NullArray,
        Reply::Sequence(sequence) => Frame::Sequence(Box::new(sequence)),
        Reply::Written(_) => Frame::OK,
        Reply::Status(text) => Frame::simple(text),
        Reply::Integer(number) => Frame::Integer(number),
        Reply::RangeDeleted { count, .. } => Frame::Integer(count.into()),
        Reply::Double(number) => Frame::Double(number),
        Reply::Bytes(value) | Reply::Value(Versioned { value, .. }) => Frame::Bulk(value),
        Reply::Array(replies) | Reply::Transaction(replies) => Frame::Array(replies.into_iter().map(plain).collect()),
        Reply::Set(replies) => Frame::Set(replies.into_iter().map(plain).collect()),
        Reply::Map(pairs) => Frame::Map(pairs.into_iter().map(|(key, value)| (plain(key), plain(value))).collect()),
        Reply::PairMap(pairs) => Frame::PairMap(pairs.into_iter().map(|(key, it)| (plain(key), plain(it))).collect()),
        // A truncated result would be mistaken for a complete one.
        Reply::Entries { entries, is_truncated: true } => {
            result_too_large(entries.len(), entries.last().map_or(&[], |entry| &entry.key))
        }
        Reply::Entries { entries, is_truncated: false } => {
            let pair = |entry: Entry| Frame::Array(vec![Frame::Bulk(entry.key.clone()), value_of(&entry, None)]);
            Frame::Array(entries.into_iter().map(pair).collect())
        }
        Reply::Collection { entry, elements } => value_of(&entry, elements),
        Reply::Failed(error) => Frame::error(format!("{} {error}", error.code())),
        Reply::RolledBack { index, error } => {
            let text = statement_error(&error);
            Frame::error(format!("{} transaction rolled back at command {}: {text}", error.code(), index + 1))
        }
    }
}

/// Returns the error for a range of which only `count` rows, up to the key `last`, fit in one reply.
pub fn result_too_large(count: usize, last: &[u8]) -> Frame {
    let last = Literal(last);
    Frame::error(format!(
        "{RESULT_TOO_LARGE}: use STATEMENT CURSOR, or add LIMIT {count} and continue after the key {last}"
    ))
}

/// Returns the text of a statement's error. Unlike Redis's, that for a wrong type says what works instead.
fn statement_error(error: &CommandError) -> String {
    let CommandError::WrongType(value_type) = error else { return error.to_string() };
    format!("the key holds a {}; use {}", value_type.name(), value_type.info().advice)
}

fn rows_of(keys: &[Bytes], replies: Vec<Reply>) -> Frame {
    let found = |(key, reply): (&Bytes, Reply)| match reply {
        Reply::Value(version) => Some(row(key.clone(), Frame::Bulk(version.value.clone()), &version)),
        Reply::Collection { entry, elements } => Some(row(key.clone(), value_of(&entry, elements), &entry.version)),
        _ => None,
    };
    Frame::Array(keys.iter().zip(replies).filter_map(found).collect())
}

/// Returns the value of a string, or the type and the size of a collection, followed by any `elements`.
fn value_of(entry: &Entry, elements: Option<Box<Reply>>) -> Frame {
    if entry.value_type == ValueType::String {
        return Frame::Bulk(entry.version.value.clone());
    }
    let summary = [Frame::simple(entry.value_type.name()), Frame::Integer(entry.size as i64)];
    Frame::Array(summary.into_iter().chain(elements.map(|it| plain(*it))).collect())
}

fn row(key: Bytes, value: Frame, &Versioned { revision, expires_at_ms, .. }: &Versioned) -> Frame {
    let integer = |number: u64| Frame::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let expiry = if expires_at_ms == 0 { Frame::Null } else { integer(expires_at_ms) };
    Frame::Array(vec![Frame::Bulk(key), value, integer(revision.get()), expiry])
}
