//! `STATEMENT SNAPSHOT`, `SCAN` and `CALL`: any number of reads from one state. The shell answers `SELECT` with them.

use crate::redis::arguments::{ArgumentReader, keyword};
use crate::redis::error::invalid;
use crate::redis::table::{CommandSpec, Flags};
use crate::redis::{Request, RequestError};
use crate::statement::{FieldCondition, Operand, Operator, Predicate};
use bytes::Bytes;
use skink_commands::command::{Command, MAX_KEY_LEN, Order, Pattern, Range, RangeQuery};
use skink_commands::key::ValueType;
use std::ops::Bound;

/// The most rows in a page of `STATEMENT SCAN`, and the most keys that it may name.
const MAX_ROWS: usize = 8192;
/// The most `FIELD` options of `STATEMENT SCAN`, and the most `IF` options.
pub const MAX_SCAN_FIELDS: usize = 64;

/// A request that opens or reads a connection's snapshot.
#[derive(Debug, Clone, PartialEq)]
pub enum SnapshotRequest {
    /// `STATEMENT SNAPSHOT`: pin the state, and answer with the slots that it owns.
    Begin,
    /// `STATEMENT SCAN`.
    Scan(Box<KeyScan>),
    /// `STATEMENT CALL`.
    Read {
        /// The command's name in the command table.
        name: &'static str,
        /// The command, which only reads the keys that it names.
        command: Box<Command>,
    },
}

/// A request for one page of keys.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyScan {
    /// The keys.
    pub keys: KeySelection,
    /// The most rows, which is at least 1.
    pub count: usize,
    /// What the rows include.
    pub contents: Contents,
}

/// The keys of a scan.
#[derive(Debug, Clone, PartialEq)]
pub enum KeySelection {
    /// A range, in its order.
    Range(RangeQuery),
    /// A range, in the order that is fastest to read.
    Unsorted {
        /// The range.
        query: RangeQuery,
        /// The key at which the previous page has ended.
        after: Option<Bytes>,
    },
    /// These keys, in this order.
    Named(Vec<Bytes>),
}

impl KeySelection {
    /// Returns the range, unless the keys are named.
    pub fn query(&self) -> Option<&RangeQuery> {
        match self {
            KeySelection::Range(query) | KeySelection::Unsorted { query, .. } => Some(query),
            KeySelection::Named(_) => None,
        }
    }
}

/// What a [`KeyScan`] wants of the values. Names of fields are compared without case, as in SQL.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Contents {
    /// The types whose rows include the value, or the first elements.
    pub types: Vec<ValueType>,
    /// If there are any, a hash that is sent whole has only these fields.
    pub fields: Vec<Bytes>,
    /// A hash that would be sent whole is left out unless it meets all of these.
    pub conditions: Vec<FieldCondition>,
}

/// Parses the arguments after `STATEMENT SCAN`.
pub(super) fn scan(mut reader: ArgumentReader) -> Result<SnapshotRequest, RequestError> {
    let all = RangeQuery::new(Range::all(), u32::MAX);
    let (mut query, mut count, mut contents) = (all.clone(), MAX_ROWS, Contents::default());
    let (mut is_unsorted, mut after) = (false, None);
    let keys = loop {
        let Some(option) = reader.next() else {
            match (is_unsorted, query.order, after) {
                (false, _, None) => break KeySelection::Range(query),
                (true, Order::Ascending, after) => break KeySelection::Unsorted { query, after },
                _ => return Err(RequestError::Syntax),
            }
        };
        match &option.to_ascii_uppercase()[..] {
            b"LIKE" => match reader.required()? {
                pattern if pattern.len() <= 2 * MAX_KEY_LEN => query.pattern = Some(Pattern::Like(pattern)),
                _ => return Err(invalid(format!("the pattern must have at most {} bytes", 2 * MAX_KEY_LEN))),
            },
            b"MIN" => query.range.start = bound(reader.required()?)?,
            b"MAX" => query.range.end = bound(reader.required()?)?,
            b"DESC" => query.order = Order::Descending,
            b"UNSORTED" => is_unsorted = true,
            b"AFTER" => after = Some(reader.required()?),
            b"COUNT" => count = reader.at_least(1, "COUNT must be positive")?.min(MAX_ROWS as u64) as usize,
            b"CONTENTS" => {
                let types = ValueType::COLLECTIONS.into_iter().chain([ValueType::String]);
                let names = Vec::from_iter(types.map(|it| (it.name(), it)));
                let value_type = keyword(&reader.required()?, &names).ok_or(RequestError::Syntax)?;
                contents.types.extend(Some(value_type).filter(|it| !contents.types.contains(it)));
            }
            b"FIELD" => contents.fields.push(reader.required()?),
            b"IF" => contents.conditions.push(condition(&mut reader)?),
            // `KEYS` takes all remaining arguments, and excludes the options of a range.
            b"KEYS" if query == all && count == MAX_ROWS && !is_unsorted && after.is_none() => match reader.all() {
                keys if keys.len() <= MAX_ROWS => break KeySelection::Named(keys),
                _ => return Err(invalid(format!("STATEMENT SCAN names at most {MAX_ROWS} keys"))),
            },
            _ => return Err(RequestError::Syntax),
        }
        if contents.fields.len().max(contents.conditions.len()) > MAX_SCAN_FIELDS {
            return Err(invalid(format!("STATEMENT SCAN takes FIELD and IF at most {MAX_SCAN_FIELDS} times each")));
        }
    };
    Ok(SnapshotRequest::Scan(Box::new(KeyScan { keys, count, contents })))
}

/// Parses `field operator <TEXT|NUMBER> operand`.
fn condition(reader: &mut ArgumentReader) -> Result<FieldCondition, RequestError> {
    let (field, operator) = (reader.required()?, reader.one_of(&Operator::ALL.map(|it| (it.symbol(), it)))?);
    let operand: fn(Bytes) -> Operand =
        reader.one_of(&[("TEXT", Operand::Text as _), ("NUMBER", Operand::Number as _)])?;
    match reader.required()? {
        text if text.len() <= MAX_KEY_LEN => {
            Ok(FieldCondition { field, predicate: Predicate::Compare(operator, operand(text)) })
        }
        _ => Err(invalid(format!("the operand of IF must have at most {MAX_KEY_LEN} bytes"))),
    }
}

fn bound(text: Bytes) -> Result<Bound<Bytes>, RequestError> {
    match text.first() {
        Some(b'[') => Ok(Bound::Included(text.slice(1..))),
        Some(b'(') => Ok(Bound::Excluded(text.slice(1..))),
        _ => Err(invalid("MIN and MAX start with [ to include the key, or with ( to exclude it")),
    }
}

/// Parses the arguments after `STATEMENT CALL`.
pub(super) fn call(reader: ArgumentReader) -> Result<SnapshotRequest, RequestError> {
    match read_of_named_keys(reader)? {
        (spec, Some(command)) => Ok(SnapshotRequest::Read { name: spec.name, command }),
        (_, None) => Err(invalid("STATEMENT CALL runs only commands that read named keys")),
    }
}

/// Finds the command that the remaining arguments spell, and parses it if it only reads the keys that it names. Any
/// other command comes back as `None`.
pub(super) fn read_of_named_keys(
    reader: ArgumentReader,
) -> Result<(&'static CommandSpec, Option<Box<Command>>), RequestError> {
    let arguments = crate::resp::Arguments::from(reader.all());
    let spec = crate::redis::find(&arguments)?;
    // Parsing nothing else rules out nesting, with which a request could overflow the stack.
    let reads_keys = spec.flags.has(Flags::READ_ONLY) && !spec.keys.is_empty();
    Ok(match reads_keys.then(|| spec.parse(arguments)).transpose()? {
        Some(Request::Execute { command, .. }) if command.is_read_only() => (spec, Some(Box::new(command))),
        _ => (spec, None),
    })
}
