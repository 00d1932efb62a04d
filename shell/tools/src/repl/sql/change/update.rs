//! Turns an `UPDATE` into the guarded statement for one key. A key that cannot take it stops the whole change, before
//! anything is written.

use super::assignment::{Assignment, NewValue};
use crate::client::Reply;
use crate::repl::sql::columns::Seen;
use crate::repl::sql::error::QueryError;
use crate::repl::sql::key_scan::{Hints, KeyRow, KeyScan, Selection};
use crate::repl::sql::snapshot::Snapshot;
use crate::repl::sql::value::Value;
use bytes::Bytes;
use skink_commands::command::family::keyspace::ExpiryRule;
use skink_commands::command::{
    Command, Condition, Expiry, KeyspaceCommand, Precondition, Put, PutMode, RowCommand, RowOperation, Transaction,
};
use skink_commands::key::{KeyBuf, Space, ValueType};
use skink_commands::position::Revision;
use skink_protocol::redis::MAX_SCAN_FIELDS;
use skink_protocol::statement::{Field, Literal};

/// What an `UPDATE` does to each key.
#[derive(Debug, Clone, Default)]
pub struct Update {
    pub assignments: Vec<Assignment>,
    /// The new expiry, unless the keys keep theirs.
    pub expiry: Option<Expiry>,
    /// Whether the statement names a table, which is then the first of its query.
    pub names_table: bool,
    /// Whether it has no conditions, so that it names one key, which must exist.
    pub needs_key: bool,
}

impl Update {
    /// Starts a scan of some keys, with the contents that [`Update::command`] needs. `has_nulls` says whether any of
    /// their computed values is `NULL`.
    pub fn scan(&self, snapshot: &Snapshot, keys: &Selection, has_nulls: bool) -> KeyScan {
        let adds_to_string = matches!(self.of_string(), Some(Assignment { value: NewValue::Sum(_), .. }));
        let types = [adds_to_string.then_some(ValueType::String), has_nulls.then_some(ValueType::Hash)];
        let is_narrow = has_nulls && self.assignments.len() <= MAX_SCAN_FIELDS;
        let fields = self.assignments.iter().filter(|_| is_narrow).map(|it| it.field.to_vec()).collect();
        KeyScan::with_contents(
            snapshot,
            keys,
            types.into_iter().flatten().collect(),
            Hints { fields, ..Hints::default() },
        )
    }

    /// Returns its only assignment, if a string can take that. A table shows a string in the column `value`.
    fn of_string(&self) -> Option<&Assignment> {
        self.assignments.first().filter(|it| self.assignments.len() == 1 && it.field.eq_ignore_ascii_case(b"value"))
    }

    /// Refuses to add a field beside one that differs only in case, which SQL would have read in its place.
    ///
    /// # Errors
    /// Fails if the rows that were `seen` have only the other field.
    pub fn check_spellings(&self, seen: &Seen) -> Result<(), QueryError> {
        for Assignment { field, .. } in self.assignments.iter().filter(|it| !it.field.eq_ignore_ascii_case(b"value")) {
            if !seen.fields().iter().any(|it| it == field)
                && let Some(other) = seen.fields().iter().find(|it| it.eq_ignore_ascii_case(field))
            {
                let (field, other) = (Field(field), Field(other));
                return Err(refusal("ERR", format!("{field} would be a new field\nhint: in SET, write {other}")));
            }
        }
        Ok(())
    }

    /// Returns the command for a key, or `None` if there is nothing to do. `computed` has the value of each expression.
    ///
    /// # Errors
    /// Fails if the key cannot take the change, or if reading fails.
    pub fn command(
        &self,
        row: &KeyRow,
        computed: Vec<Value>,
        snapshot: &mut Snapshot,
    ) -> Result<Option<Command>, QueryError> {
        let (key, revision) = (Bytes::from(row.key.clone()), Revision::from_raw(row.revision));
        let (mut computed, expiry) = (computed.into_iter(), self.expiry.unwrap_or(Expiry::Keep));
        let (mut entries, mut increments, mut removed) = (Vec::new(), Vec::new(), Vec::new());
        let is_string = row.value_type == ValueType::String && self.of_string().is_some();
        if row.value_type != ValueType::Hash && !is_string && !self.assignments.is_empty() {
            let (key, name) = (Literal(&key), row.value_type.name());
            let hint = "SET changes the fields of hashes, and SET value replaces strings; leave out the other keys, as \
                        with AND type = 'hash'";
            return Err(refusal("WRONGTYPE", format!("{key} is a {name}\nhint: {hint}")));
        }
        for Assignment { field, value, .. } in &self.assignments {
            let problem = |what: &str| refusal("ERR", format!("{} of {} {what}", Field(field), Literal(&key)));
            let value = match value {
                NewValue::Constant(value) => value.clone(),
                NewValue::Sum(amount) if is_string => {
                    let sum = amount.add_to(row.contents.iter().flatten().next().map(Vec::as_slice));
                    sum.map_err(|_| problem("is not a decimal number of at most 18 digits"))?.to_string().into()
                }
                NewValue::Sum(amount) => {
                    increments.push((field.clone(), *amount));
                    continue;
                }
                NewValue::Computed { may_remove, .. } => match computed.next().unwrap_or_default() {
                    Value::Text(bytes) | Value::Blob(bytes) => bytes.into(),
                    Value::Decimal(digits) => digits.into(),
                    Value::Integer(number) => number.to_string().into(),
                    Value::Real(number) if number.is_finite() => format!("{number:?}").into(),
                    Value::Real(_) => return Err(problem("would be infinite")),
                    Value::Null if is_string => {
                        return Err(problem("would be NULL\nhint: leave out that key, or remove it with DELETE"));
                    }
                    Value::Null if !has_field(row, field, snapshot)? => continue,
                    Value::Null if *may_remove => {
                        removed.push(field.clone());
                        continue;
                    }
                    Value::Null => {
                        return Err(problem(
                            "would be NULL, which removes it\nhint: leave out the keys for which the expression IS \
                             NULL, or to remove their field, write coalesce(expression, NULL)",
                        ));
                    }
                },
            };
            entries.push((field.clone(), value));
        }
        if is_string && let Some((_, value)) = entries.pop() {
            let condition = Some(Condition::RevisionIs(revision));
            return Ok(Some(Put { expiry, condition, ..Put::new(PutMode::Update, key, value) }.into()));
        }
        // The first command has the guard. Fields are set before others are removed, so that the hash stays.
        let (mut commands, mut guard) = (Vec::<Command>::new(), Some(revision));
        let on_row = |operation| Command::from(RowCommand { key: key.clone(), operation });
        let sets_fields = !entries.is_empty() || !increments.is_empty();
        if sets_fields {
            let mode = PutMode::Update;
            commands.push(on_row(RowOperation::Set { entries, increments, mode, revision: guard.take(), expiry }));
        }
        if !removed.is_empty() {
            commands.push(on_row(RowOperation::Delete { fields: removed, revision: guard.take() }));
        }
        if !sets_fields && self.expiry.is_some_and(|it| it != Expiry::Never || row.expires_at_ms.is_some()) {
            commands.push(KeyspaceCommand::SetExpiry { key: key.clone(), expiry, rule: ExpiryRule::Always }.into());
            if guard.is_some() {
                let preconditions = vec![Precondition { key: KeyBuf::new(Space::DEFAULT, key), revision: guard }];
                return Ok(Some(Transaction { preconditions, ..Transaction::of(commands) }.into()));
            }
        }
        Ok(match commands.len() {
            0 | 1 => commands.pop(),
            _ => Some(Transaction { all_or_nothing: true, ..Transaction::of(commands) }.into()),
        })
    }
}

/// Returns whether a hash has a field. Only a large hash takes a request.
fn has_field(row: &KeyRow, field: &[u8], snapshot: &mut Snapshot) -> Result<bool, QueryError> {
    Ok(row.contents.iter().any(|element| element.first().is_some_and(|it| it == field))
        || !row.is_complete() && matches!(snapshot.call("HGET", &row.key, &[field])?, Reply::Bulk(_)))
}

fn refusal(code: &str, reason: String) -> QueryError {
    QueryError::Refused(format!("{code} nothing was changed, because {reason}"))
}
