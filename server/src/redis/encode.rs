//! Encodes an engine reply as RESP, according to its shape.

use super::{Property, Shape};
use crate::resp::{ProtocolVersion, ReplyWriter};
use crate::statement::Literal;
use bytes::{Bytes, BytesMut};
use skink_engine::command::{CommandError, Description, MAX_EXAMINED_KEYS, Match, Reply, TimeToLive, Versioned};
use skink_engine::key::record_len;
use std::fmt::Debug;

/// The start of the error for a range that does not fit in one reply.
pub const RESULT_TOO_LARGE: &str = "ERR result exceeds the reply limit of 65536 rows or 32 MiB";

/// Appends the encoding of `reply` in the given shape to `out`.
pub fn encode_reply(reply: &Reply, shape: &Shape, version: ProtocolVersion, out: &mut BytesMut) {
    write_reply(reply, shape, &mut ReplyWriter::new(out, version));
}

fn write_reply(reply: &Reply, shape: &Shape, writer: &mut ReplyWriter<'_>) {
    match (shape, reply) {
        (Shape::Deleted, Reply::Failed(CommandError::ConditionFailed { .. } | CommandError::KeyMissing)) => {
            writer.integer(0)
        }
        (_, Reply::Failed(error)) => writer.error(format_args!("{} {error}", code(error))),
        (_, Reply::RolledBack { index, error }) => writer.error(format_args!(
            "{} transaction rolled back at command {}: {error}",
            code(error),
            shape.command_number(*index)
        )),
        (Shape::Status, Reply::Written(_) | Reply::Done | Reply::Integer(_)) => writer.ok(),
        (Shape::Status | Shape::Value, Reply::Missing) => writer.null(),
        (Shape::Flag, Reply::Written(_)) => writer.integer(1),
        (Shape::Flag, Reply::Missing) => writer.integer(0),
        (Shape::Value, Reply::Value(version)) => writer.bulk(&version.value),
        (Shape::Values, Reply::Values(versions)) => {
            writer.array(versions.len());
            for version in versions {
                writer.optional_bulk(version.as_ref().map(|version| version.value.as_ref()));
            }
        }
        (Shape::Bytes, Reply::Bytes(bytes)) => writer.bulk(bytes),
        (Shape::Integer | Shape::Deleted, Reply::Integer(number)) => writer.integer(*number),
        (Shape::Integer | Shape::Deleted, Reply::RangeDeleted { count, .. }) => writer.integer((*count).into()),
        (Shape::Integer, Reply::Integers(numbers)) if numbers.len() == 1 => write_integers(numbers, writer),
        (Shape::Integers, Reply::Integers(numbers)) => {
            writer.array(numbers.len());
            write_integers(numbers, writer);
        }
        (Shape::Matches { with_lens }, Reply::Matches { matches, len }) => {
            write_matches(matches, *len, *with_lens, writer);
        }
        (Shape::ErrorUnlessMissing { if_missing, .. }, Reply::TimeToLive(TimeToLive::Missing)) => {
            writer.integer(*if_missing);
        }
        (Shape::ErrorUnlessMissing { error, .. }, Reply::TimeToLive(_)) => writer.error(error),
        (Shape::TtlSeconds, Reply::TimeToLive(time)) => writer.integer(time_left(time, |_, in_ms| rounded(in_ms))),
        (Shape::TtlMs, Reply::TimeToLive(time)) => writer.integer(time_left(time, |_, in_ms| in_ms)),
        (Shape::ExpireTimeSeconds, Reply::TimeToLive(time)) => {
            writer.integer(time_left(time, |at_ms, _| rounded(at_ms)));
        }
        (Shape::ExpireTimeMs, Reply::TimeToLive(time)) => writer.integer(time_left(time, |at_ms, _| at_ms)),
        (Shape::Type, Reply::TimeToLive(TimeToLive::Missing)) => writer.simple("none"),
        (Shape::Type, Reply::TimeToLive(_)) => writer.simple("string"),
        (Shape::Property(_), Reply::Missing) => writer.null(),
        (Shape::Property(property), Reply::Described(description)) => write_property(*property, description, writer),
        (Shape::RandomKey, Reply::Scanned { keys, cursor: 0 }) => writer.optional_bulk(keys.first().map(Bytes::as_ref)),
        (Shape::RandomKey, Reply::Scanned { .. }) => writer.error(format_args!(
            "ERR all of the {MAX_EXAMINED_KEYS} keys examined have expired; try again when they have been removed"
        )),
        (Shape::Scan | Shape::ScanOfNone, Reply::Scanned { keys, cursor }) => {
            let keys = if *shape == Shape::Scan { keys.as_slice() } else { &[] };
            writer.array(2);
            writer.bulk(itoa::Buffer::new().format(*cursor).as_bytes());
            writer.array(keys.len());
            keys.iter().for_each(|key| writer.bulk(key));
        }
        (Shape::Keys, Reply::Entries { next: Some(_), .. }) => {
            writer.error("ERR too many keys match for one reply; use SCAN");
        }
        (Shape::Keys, Reply::Entries { entries, next: None }) => {
            writer.array(entries.len());
            entries.iter().for_each(|entry| writer.bulk(&entry.key));
        }
        (Shape::Entries(asked) | Shape::Rows(asked), Reply::Entries { entries, next: Some(last) })
            if (entries.len() as u64) < u64::from(*asked) =>
        {
            // A truncated result would be mistaken for a complete one.
            let (count, last) = (entries.len(), Literal(last));
            writer.error(format_args!(
                "{RESULT_TOO_LARGE}: use STATEMENT CURSOR, or add LIMIT {count} and continue after the key {last}"
            ));
        }
        (Shape::Entries(_), Reply::Entries { entries, .. }) => {
            writer.array(entries.len());
            for entry in entries {
                writer.array(2);
                writer.bulk(&entry.key);
                writer.bulk(&entry.version.value);
            }
        }
        (Shape::Rows(_), Reply::Entries { entries, .. }) => {
            writer.array(entries.len());
            entries.iter().for_each(|entry| write_row(&entry.key, &entry.version, writer));
        }
        (Shape::RowsOf(keys), Reply::Values(versions)) if keys.len() == versions.len() => {
            writer.array(versions.iter().flatten().count());
            for (key, version) in keys.iter().zip(versions) {
                version.iter().for_each(|version| write_row(key, version, writer));
            }
        }
        (Shape::RowsOf(keys), Reply::Value(version)) if keys.len() == 1 => {
            writer.array(1);
            write_row(&keys[0], version, writer);
        }
        (Shape::RowsOf(_), Reply::Missing) => writer.array(0),
        (Shape::Pick { .. }, Reply::Transaction(replies)) if replies.len() == shape.width() => {
            write_group(replies, shape, writer);
        }
        (Shape::Transaction(shapes), Reply::Transaction(replies))
            if shapes.iter().map(Shape::width).sum::<usize>() == replies.len() =>
        {
            writer.array(shapes.len());
            let mut rest = replies.as_slice();
            for shape in shapes {
                let (group, later) = rest.split_at(shape.width());
                write_group(group, shape, writer);
                rest = later;
            }
        }
        (Shape::Transaction(_), Reply::Aborted) => writer.null_array(),
        _ => write_mismatch(reply, shape, writer),
    }
}

/// Reports a reply that does not fit its shape. This is a server bug, but it should not close any connection.
fn write_mismatch(reply: &dyn Debug, shape: &Shape, writer: &mut ReplyWriter<'_>) {
    debug_assert!(false, "no reply {reply:?} in the shape {shape:?}");
    writer.error("UNCERTAIN internal error: the command was executed, but its reply has no encoding");
}

/// Writes the replies of the commands that one shape covers.
fn write_group(replies: &[Reply], shape: &Shape, writer: &mut ReplyWriter<'_>) {
    match shape {
        Shape::Pick { index, shape, .. } => {
            let failure = replies.iter().find(|reply| reply.is_failure());
            match failure.or_else(|| replies.get(*index)) {
                Some(reply) => write_reply(reply, shape, writer),
                None => write_mismatch(&replies, shape, writer),
            }
        }
        Shape::Answer(frame) => frame.write(writer),
        _ => replies.iter().for_each(|reply| write_reply(reply, shape, writer)),
    }
}

fn write_property(property: Property, description: &Description, writer: &mut ReplyWriter<'_>) {
    /// The longest value that Redis embeds in its object header.
    const MAX_EMBEDDED_LEN: usize = 44;
    match property {
        Property::Encoding if description.is_integer => writer.bulk(b"int"),
        Property::Encoding if description.value_len <= MAX_EMBEDDED_LEN => writer.bulk(b"embstr"),
        Property::Encoding => writer.bulk(b"raw"),
        Property::References => writer.integer(1),
        Property::IdleTime => writer.integer(0),
        // Tools recognize the start of Redis's error.
        Property::Frequency => {
            writer.error(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Skink never evicts keys.",
            );
        }
        Property::Size => writer.integer(to_integer(record_len(description.key_len, description.value_len))),
    }
}

fn write_integers(numbers: &[Option<i64>], writer: &mut ReplyWriter<'_>) {
    for number in numbers {
        match number {
            Some(number) => writer.integer(*number),
            None => writer.null(),
        }
    }
}

fn write_matches(matches: &[Match], len: usize, with_lens: bool, writer: &mut ReplyWriter<'_>) {
    writer.map(2);
    writer.bulk(b"matches");
    writer.array(matches.len());
    for Match { starts, len } in matches {
        writer.array(2 + usize::from(with_lens));
        for start in starts {
            writer.array(2);
            writer.integer(*start as i64);
            writer.integer((start + len - 1) as i64);
        }
        if with_lens {
            writer.integer(*len as i64);
        }
    }
    writer.bulk(b"len");
    writer.integer(len as i64);
}

fn write_row(key: &Bytes, version: &Versioned, writer: &mut ReplyWriter<'_>) {
    writer.array(4);
    writer.bulk(key);
    writer.bulk(&version.value);
    writer.integer(to_integer(version.revision.get()));
    match version.expires_at_ms {
        0 => writer.null(),
        at_ms => writer.integer(to_integer(at_ms)),
    }
}

/// Returns the error code: the first word of an error reply, which clients use to classify it.
fn code(error: &CommandError) -> &'static str {
    match error {
        CommandError::KeyExists => "KEYEXISTS",
        CommandError::KeyMissing => "NOTFOUND",
        CommandError::ConditionFailed { .. } => "CONDITIONFAILED",
        CommandError::ReplyLost => "UNCERTAIN",
        CommandError::NotAnInteger
        | CommandError::NoSuchKey
        | CommandError::IntegerOverflow
        | CommandError::NotAFloat
        | CommandError::FloatOverflow
        | CommandError::TooMuchWork { .. }
        | CommandError::KeyTooLong { .. }
        | CommandError::ValueTooLong { .. }
        | CommandError::TooManyKeys { .. }
        | CommandError::ReplyTooLong { .. }
        | CommandError::TooMuchRewritten { .. }
        | CommandError::Damaged(_)
        | CommandError::TooManyRows { .. }
        | CommandError::TooManyDeleted { .. }
        | CommandError::TooManyExamined { .. }
        | CommandError::InvalidExpiry
        | CommandError::NestedTransaction => "ERR",
    }
}

fn time_left(time: &TimeToLive, of: impl Fn(u64, u64) -> u64) -> i64 {
    match time {
        TimeToLive::Missing => -2,
        TimeToLive::Never => -1,
        TimeToLive::Expires { at_ms, in_ms } => to_integer(of(*at_ms, *in_ms)),
    }
}

/// Rounds milliseconds to the nearest second.
fn rounded(ms: u64) -> u64 {
    ms.saturating_add(500) / 1000
}

fn to_integer(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}
