//! The parser for `WHERE`, `ORDER BY` and `LIMIT` clauses.

use super::error::Failure;
use super::token::Tokens;
use bytes::Bytes;
use skink_engine::command::family::database::MAX_RANKED_KEYS;
use skink_engine::command::{DatabaseCommand, MAX_RANGE_LIMIT, Order, Pattern, Range, RangeQuery};
use std::ops::Bound;

/// Parses the conditions after `WHERE`, joined by `AND`.
pub(super) fn conditions(tokens: &mut Tokens<'_>) -> Result<RangeQuery, Failure> {
    let mut query = RangeQuery::new(Range::all(), MAX_RANGE_LIMIT);
    loop {
        tokens.require_keyword("KEY")?;
        let (_, offset) = tokens.peek()?;
        let range = if tokens.keyword("LIKE")? {
            if query.pattern.is_some() {
                return Err(Failure::new(offset, "only one LIKE is allowed"));
            }
            let (pattern, _) = tokens.text("a pattern in single quotes", "pattern", usize::MAX)?;
            query.pattern = Some(Pattern::Like(pattern));
            Range::all()
        } else {
            comparison(tokens)?
        };
        query.range = query.range.intersect(range);
        if !tokens.keyword("AND")? {
            return Ok(query);
        }
    }
}

/// Parses the rest of a `READ` of a range, if one comes next.
pub(super) fn read(tokens: &mut Tokens<'_>) -> Result<Option<DatabaseCommand>, Failure> {
    let has_conditions = tokens.keyword("WHERE")?;
    if !has_conditions && !tokens.is_at("ORDER")? {
        return Ok(None);
    }
    let query = if has_conditions { conditions(tokens)? } else { RangeQuery::new(Range::all(), 0) };
    let is_ordered = order_by(tokens)?;
    if is_ordered && tokens.keyword("SIZE")? {
        let order = direction(tokens)?.unwrap_or(Order::Ascending);
        let limit = limit(tokens, MAX_RANKED_KEYS)?
            .ok_or_else(|| tokens.unexpected().hint("the largest keys are ORDER BY SIZE DESC LIMIT 10"))?;
        Ok(Some(DatabaseCommand::RankBySize(RangeQuery { order, limit, with_values: false, ..query })))
    } else if has_conditions {
        Ok(Some(DatabaseCommand::ReadRange(in_key_order(tokens, query, is_ordered, u32::MAX - 1)?)))
    } else {
        Err(tokens.unexpected().hint("ORDER BY KEY needs a condition, such as WHERE KEY LIKE '%'"))
    }
}

/// Parses the rest of a `DELETE WHERE`.
pub(super) fn delete(tokens: &mut Tokens<'_>) -> Result<DatabaseCommand, Failure> {
    let query = RangeQuery { with_values: false, ..conditions(tokens)? };
    let is_ordered = order_by(tokens)?;
    in_key_order(tokens, query, is_ordered, MAX_RANGE_LIMIT).map(DatabaseCommand::DeleteRange)
}

/// Takes `ORDER BY`, if it comes next.
fn order_by(tokens: &mut Tokens<'_>) -> Result<bool, Failure> {
    if tokens.keyword("ORDER")? { tokens.require_keyword("BY").map(|()| true) } else { Ok(false) }
}

/// Parses the rest of `ORDER BY KEY` if `is_ordered`, and an optional `LIMIT`. Without one, all rows are requested.
fn in_key_order(
    tokens: &mut Tokens<'_>,
    mut query: RangeQuery,
    is_ordered: bool,
    max_limit: u32,
) -> Result<RangeQuery, Failure> {
    if is_ordered {
        tokens.require_keyword("KEY")?;
        query.order = direction(tokens)?.unwrap_or(Order::Ascending);
    }
    Ok(RangeQuery { limit: limit(tokens, max_limit)?.unwrap_or(u32::MAX), ..query })
}

/// Parses an optional `ASC` or `DESC`.
pub(super) fn direction(tokens: &mut Tokens<'_>) -> Result<Option<Order>, Failure> {
    Ok(if tokens.keyword("ASC")? {
        Some(Order::Ascending)
    } else {
        tokens.keyword("DESC")?.then_some(Order::Descending)
    })
}

/// Parses an optional `LIMIT`.
pub(super) fn limit(tokens: &mut Tokens<'_>, max: u32) -> Result<Option<u32>, Failure> {
    if !tokens.keyword("LIMIT")? {
        return Ok(None);
    }
    let (number, offset) = tokens.number("a number")?;
    match number.parse() {
        Ok(limit) if limit <= max => Ok(Some(limit)),
        _ => Err(Failure::new(offset, format!("LIMIT must be a number from 0 to {max}"))),
    }
}

fn comparison(tokens: &mut Tokens<'_>) -> Result<Range, Failure> {
    let (start, end) = if tokens.symbol("=")? {
        let key = bound(tokens)?;
        (Bound::Included(key.clone()), Bound::Included(key))
    } else if tokens.symbol("<")? {
        (Bound::Unbounded, Bound::Excluded(bound(tokens)?))
    } else if tokens.symbol("<=")? {
        (Bound::Unbounded, Bound::Included(bound(tokens)?))
    } else if tokens.symbol(">")? {
        (Bound::Excluded(bound(tokens)?), Bound::Unbounded)
    } else if tokens.symbol(">=")? {
        (Bound::Included(bound(tokens)?), Bound::Unbounded)
    } else if tokens.keyword("BETWEEN")? {
        let start = bound(tokens)?;
        tokens.require_keyword("AND")?;
        (Bound::Included(start), Bound::Included(bound(tokens)?))
    } else {
        return Err(tokens.unexpected());
    };
    Ok(Range { start, end })
}

fn bound(tokens: &mut Tokens<'_>) -> Result<Bytes, Failure> {
    Ok(tokens.text("a key in single quotes", "key", usize::MAX)?.0)
}
