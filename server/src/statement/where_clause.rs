//! The parser for `WHERE`, `ORDER BY` and `LIMIT` clauses.

use super::error::Failure;
use super::token::Tokens;
use bytes::Bytes;
use skink_engine::command::{MAX_KEY_LEN, MAX_RANGE_LIMIT, Order, Pattern, Range, RangeQuery};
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
            let (pattern, _) = tokens.text("a pattern in single quotes", "pattern", MAX_KEY_LEN)?;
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

/// Parses the conditions, an optional `ORDER BY KEY` and an optional `LIMIT`. Without a limit, all rows are requested.
pub(super) fn selection(tokens: &mut Tokens<'_>, max_limit: u32) -> Result<RangeQuery, Failure> {
    let mut query = RangeQuery { limit: u32::MAX, ..conditions(tokens)? };
    if tokens.keyword("ORDER")? {
        tokens.require_keyword("BY")?;
        tokens.require_keyword("KEY")?;
        if !tokens.keyword("ASC")? && tokens.keyword("DESC")? {
            query.order = Order::Descending;
        }
    }
    if tokens.keyword("LIMIT")? {
        let (number, offset) = tokens.number("a number")?;
        let limit = number.parse().ok().filter(|limit| *limit <= max_limit);
        query.limit =
            limit.ok_or_else(|| Failure::new(offset, format!("LIMIT must be a number from 0 to {max_limit}")))?;
    }
    Ok(query)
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
    Ok(tokens.text("a key in single quotes", "key", MAX_KEY_LEN)?.0)
}
