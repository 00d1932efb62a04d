//! The parsers for keys, fields and values.

use super::error::Failure;
use super::search::Operand;
use super::token::{Token, Tokens};
use bytes::Bytes;

/// Maximum number of keys in a text, equal to the argument limit. A short key takes 20 times its length in memory.
const MAX_KEYS_PER_TEXT: usize = 1 << 20;

/// Parses a field. Without quotes it must be ASCII, so that typographic quotes and spaces do not become part of it.
pub(super) fn field(tokens: &mut Tokens<'_>) -> Result<Bytes, Failure> {
    let (field, offset) = tokens.require_quotable("a field, as a word or in single quotes", |token| match token {
        Token::Word(word) if word.is_ascii() => Some(Bytes::copy_from_slice(word)),
        Token::Text(text) => Some(text.clone()),
        _ => None,
    })?;
    count_name(tokens, offset).map(|()| field)
}

pub(super) fn key(tokens: &mut Tokens<'_>) -> Result<Bytes, Failure> {
    let (key, offset) = tokens.text("a key in single quotes", "key", usize::MAX)?;
    count_name(tokens, offset).map(|()| key)
}

fn count_name(tokens: &mut Tokens<'_>, offset: usize) -> Result<(), Failure> {
    tokens.keys += 1;
    if tokens.keys > MAX_KEYS_PER_TEXT {
        return Err(Failure::new(offset, format!("a request may name at most {MAX_KEYS_PER_TEXT} keys and fields")));
    }
    Ok(())
}

/// Parses a value. A number stands for its text.
pub(super) fn value(tokens: &mut Tokens<'_>) -> Result<Bytes, Failure> {
    let (Operand::Number(value) | Operand::Text(value)) = operand(tokens)?;
    Ok(value)
}

/// Parses a number or a string.
pub(super) fn operand(tokens: &mut Tokens<'_>) -> Result<Operand, Failure> {
    let max_len = tokens.limits().max_value_len;
    let number = |token: &Token<'_>| match token {
        Token::Word(word) if word.len() <= max_len && is_decimal(word) => Some(Bytes::copy_from_slice(word)),
        _ => None,
    };
    match tokens.take("a number", number)? {
        Some((number, _)) => Ok(Operand::Number(number)),
        None => Ok(Operand::Text(tokens.text("a value in single quotes", "value", max_len)?.0)),
    }
}

/// Returns whether a word is a number such as `5` or `-0.25`. Leading zeros are excluded, because SQL would drop them
/// and a string would keep them.
fn is_decimal(word: &[u8]) -> bool {
    let is_digits = |part: &[u8]| !part.is_empty() && part.iter().all(u8::is_ascii_digit);
    let mut parts = word.strip_prefix(b"-").unwrap_or(word).splitn(2, |byte| *byte == b'.');
    parts.next().is_some_and(|whole| is_digits(whole) && (whole == b"0" || !whole.starts_with(b"0")))
        && parts.all(is_digits)
}
