//! The assignments of a change. What an ordinary `UPDATE` accepts keeps its meaning, so `19.90` keeps its digits, and
//! `price = price + 0.1` is exact. Anything else is an SQL expression, which the query computes.

use crate::repl::mistakes::parse_all;
use crate::repl::sql::error::QueryError;
use crate::repl::sql::text::{Sql, unquoted};
use bytes::Bytes;
use skink_commands::command::{Action, Amount, Expiry, KeyspaceCommand, RowCommand, RowOperation};
use skink_protocol::statement::{Literal, Statement};
use sqlite3_parser::lexer::sql::TokenType;
use std::collections::HashMap;
use std::ops::Range;

/// The functions that would merge all rows into one, besides `min` and `max` of one argument.
const AGGREGATES: &str = "avg count group_concat json_group_array json_group_object jsonb_group_array \
    jsonb_group_object median percentile percentile_cont percentile_disc string_agg sum total";
/// The words that can follow an operand in an expression.
const OPERATORS: &str = "AND OR IS IN NOT LIKE GLOB BETWEEN COLLATE ISNULL NOTNULL";

/// One `field = value`.
#[derive(Debug, Clone)]
pub struct Assignment {
    pub field: Bytes,
    pub value: NewValue,
    /// The index of its first token.
    start: usize,
}

/// What a field gets.
#[derive(Debug, Clone)]
pub enum NewValue {
    Constant(Bytes),
    /// Its own value plus this amount.
    Sum(Amount),
    /// The value of the expression with these tokens. It `may_remove` the field if it asks for `NULL` in so many words.
    Computed {
        tokens: Range<usize>,
        may_remove: bool,
    },
}

impl Assignment {
    /// Parses some tokens.
    ///
    /// # Errors
    /// Fails if they are no assignment, or if the value is probably a text that lacks its quotes.
    pub fn parse(sql: &Sql, tokens: Range<usize>) -> Result<Assignment, QueryError> {
        let start = tokens.start;
        let Some(equals) = sql.outermost(tokens.clone()).find(|at| sql.is(*at, "=")) else {
            return parse_ordinary(sql, start, "", tokens, "");
        };
        let in_sql_quotes = |at: usize| sql.token(at).starts_with(['"', '`', '[']).then(|| unquoted(sql.token(at)));
        let field = match in_sql_quotes(start).filter(|_| equals == start + 1) {
            Some(name) => name.into(),
            None => parse_ordinary(sql, start, "", start..equals + 1, " 0")?.field,
        };
        let (name, value) = (Literal(&field), equals + 1..tokens.end);
        let ordinary = match in_sql_quotes(value.start) {
            Some(first) if first == field && value.len() > 1 => {
                parse_ordinary(sql, start, &format!("{name} = {name} "), value.start + 1..value.end, "")
            }
            _ => parse_ordinary(sql, start, &format!("{name} = "), value.clone(), ""),
        };
        if ordinary.is_ok() || is_mistyped_constant(sql, value.clone()) {
            return ordinary;
        }
        check_expression(sql, value.clone())?;
        if sql.string(start).is_some()
            && let Some(at) = value.clone().find(|at| sql.string(*at).is_some_and(|it| it == field))
        {
            let hint =
                "in an expression, a field takes double quotes; if you mean the text, put those before the = too";
            return Err(QueryError::invalid("this is a text, and not the field", Some(sql.start(at)), hint));
        }
        let asks_for_null = |at| sql.is(at, "NULL") && !sql.is(at - 1, "IS NOT") || sql.is_phrase(at, "nullif (");
        let may_remove = value.clone().any(asks_for_null);
        Ok(Assignment { field, value: NewValue::Computed { tokens: value, may_remove }, start })
    }

    /// Returns the tokens of its expression, if the query computes its value.
    pub fn expression(&self) -> Option<Range<usize>> {
        if let NewValue::Computed { tokens, .. } = &self.value { Some(tokens.clone()) } else { None }
    }

    /// Refuses a name that would become a new field, although it means something else in a table with this alias.
    ///
    /// # Errors
    /// Fails for such a name, unless it is in single quotes.
    pub fn check_in_table(&self, sql: &Sql, alias: Option<&str>) -> Result<(), QueryError> {
        let advice = match self.start {
            at if sql.is(at, "key") => "RENAME gives a key another name",
            at if sql.is(at, "expires_at_ms") => "set the expiry with EXPIRE 1h or EXPIRE NEVER",
            at if alias.is_some_and(|alias| sql.is(at, alias)) && sql.is(at + 1, ".") => "leave out the alias",
            _ => return Ok(()),
        };
        let hint = format!("{advice}; if you mean a field of this name, write {}", Literal(&self.field));
        Err(QueryError::invalid("SET takes only fields", Some(sql.start(self.start)), hint))
    }
}

/// Checks that only constants are assigned to a field twice, as in an ordinary `UPDATE`.
///
/// # Errors
/// Fails at the second assignment.
pub fn check_repeats(sql: &Sql, assignments: &[Assignment]) -> Result<(), QueryError> {
    let mut earlier = HashMap::new();
    let repeats = |it: &&Assignment| {
        let is_constant = matches!(it.value, NewValue::Constant(_));
        earlier.insert(it.field.clone(), is_constant).is_some_and(|was_constant| !was_constant || !is_constant)
    };
    assignments.iter().find(repeats).map_or(Ok(()), |it| {
        let hint = "every expression reads the values from before the change";
        Err(QueryError::invalid("a field must be named only once in SET", Some(sql.start(it.start)), hint))
    })
}

/// Parses `EXPIRE` and what follows it.
///
/// # Errors
/// Fails as an ordinary `UPDATE` would.
pub fn parse_expiry(sql: &Sql, tokens: Range<usize>) -> Result<Expiry, QueryError> {
    match parse_update(sql, "", tokens.clone(), "")? {
        Some(Action::Keyspace(KeyspaceCommand::SetExpiry { expiry, .. })) => Ok(expiry),
        _ => Err(QueryError::invalid("expected a duration", Some(sql.start(tokens.start)), "write EXPIRE 1h")),
    }
}

/// Parses some tokens, between `before` and `after`, as an ordinary assignment that begins at the token `start`.
fn parse_ordinary(
    sql: &Sql,
    start: usize,
    before: &str,
    tokens: Range<usize>,
    after: &str,
) -> Result<Assignment, QueryError> {
    if let Some(Action::Row(RowCommand { operation, .. })) = parse_update(sql, &format!("SET {before}"), tokens, after)?
        && let RowOperation::Set { entries, increments, revision: None, expiry: Expiry::Keep, .. } = operation
    {
        let constants = entries.into_iter().map(|(field, value)| (field, NewValue::Constant(value)));
        let sums = increments.into_iter().map(|(field, amount)| (field, NewValue::Sum(amount)));
        if let Ok([(field, value)]) = <[_; 1]>::try_from(Vec::from_iter(constants.chain(sums))) {
            return Ok(Assignment { field, value, start });
        }
    }
    Err(QueryError::invalid("expected one assignment", Some(sql.start(start)), "write SET field = 1"))
}

/// Parses some tokens, between `before` and `after`, as the end of an ordinary `UPDATE`.
fn parse_update(sql: &Sql, before: &str, tokens: Range<usize>, after: &str) -> Result<Option<Action>, QueryError> {
    let (head, bytes) = (format!("UPDATE '' {before}"), sql.bytes(tokens));
    let parsed = parse_all([&head, &sql.text()[bytes.clone()], after].concat().as_bytes()).map_err(|error| {
        let offset = Some((bytes.start + error.offset.saturating_sub(head.len())).min(bytes.end));
        QueryError::Invalid { message: error.message, offset, hint: error.hint }
    })?;
    Ok(match <[_; 1]>::try_from(parsed) {
        Ok([Statement::Command { command, .. }]) => Some(command.action),
        _ => None,
    })
}

/// Returns whether a value is more likely a constant with a mistake than an expression. SQL would compute another value
/// from `007` or `2024-01-31`, and has less helpful errors for the others.
fn is_mistyped_constant(sql: &Sql, value: Range<usize>) -> bool {
    let (text, first) = (sql.slice(value.clone()), value.start);
    let is_number = matches!(sql.kind(first), Some(TokenType::TK_INTEGER | TokenType::TK_FLOAT));
    let is_operand = |at| sql.string(at).is_some() || sql.name(at).is_some() && !sql.is(at, OPERATORS);
    text.bytes().all(|byte| byte.is_ascii_digit() || b"+-./".contains(&byte))
        || text.contains([':', '@']) && !text.contains(['\'', '"', '(', '`', '['])
        || text.starts_with(|it: char| !it.is_ascii() && !it.is_alphabetic())
        || sql.kind(first) == Some(TokenType::TK_ANY)
        || is_number && value.len() == 1
        || (is_number || is_operand(first) && !sql.is(first, "CASE")) && value.len() > 1 && is_operand(first + 1)
}

/// Checks that an expression, put in parentheses, is one result column with a value for each row.
fn check_expression(sql: &Sql, value: Range<usize>) -> Result<(), QueryError> {
    let invalid = |at, message, hint| Err(QueryError::invalid(message, Some(sql.start(at)), hint));
    let is_stray = |at: &usize| sql.is(*at, ") SELECT WITH VALUES") || sql.is(*at, "(") && sql.closer(*at).is_none();
    if let Some(at) = sql.outermost(value.clone()).find(is_stray) {
        return invalid(at, "the parentheses do not match", "close each one, and give a subquery a pair of its own");
    }
    let mut at = value.start;
    while at < value.end {
        if let Some(end) = sql.closer(at + 1)
            && !sql.is(end + 1, "OVER")
            && (sql.is(at, AGGREGATES)
                || sql.is(at, "min max") && !sql.outermost(at + 2..end).any(|it| sql.is(it, ",")))
        {
            let hint = "put it into a subquery, as in (SELECT count(*) FROM 'order:%')";
            return invalid(at, "SET cannot total the rows that it changes", hint);
        }
        at = 1 + sql.closer(at).filter(|_| sql.is(at + 1, "SELECT WITH")).unwrap_or(at);
    }
    Ok(())
}
