//! `cjson.decode`.
//!
//! serde_json checks the grammar and unescapes strings. It receives its input one token at a time, because `cjson`
//! accepts more than JSON (strings of any bytes, and the numbers of C) and its errors name the offending token.

use super::json::{ARRAY_MARKER, Settings};
use super::{MAX_DEPTH, check_limits};
use crate::script::lua::limits::Reservation;
use mlua::{Error, Lua, Table, Value};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use skink_engine::command::Double;
use std::{cell::Cell, fmt, io};
use winnow::ascii::{Caseless, digit1};
use winnow::combinator::{alt, opt};
use winnow::token::{one_of, take_while};
use winnow::{Parser, error::EmptyError};

pub(super) fn decode(lua: &Lua, settings: Settings, text: &[u8]) -> mlua::Result<Value> {
    if text.get(..2).is_some_and(|start| start.contains(&0)) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let _reservation = Reservation::new(lua, text.len());
    let mut marker = None;
    if settings.mark_arrays {
        let table = lua.create_table_from([(ARRAY_MARKER, true)])?;
        table.set_readonly(true);
        marker = Some(table);
    }
    let token = Cell::new((Token::End, 0));
    let previous = Cell::new(Token::End);
    let decoder = Decoder { lua, settings, marker, token, previous, error: FirstError::default() };
    let mut parser = serde_json::Deserializer::from_reader(Feed { decoder: &decoder, text, at: 0, pending: b"" });
    parser.disable_recursion_limit();
    let value = Builder { decoder: &decoder, depth: 1 }.deserialize(&mut parser);
    let value = value.map_err(|_| decoder.error.take().unwrap_or_else(|| decoder.expected("value")))?;
    parser.end().map_err(|_| decoder.expected("the end"))?;
    Ok(value)
}

/// The names in the variants are those that errors show.
#[derive(Clone, Copy)]
enum Token<'a> {
    /// An opening bracket, a comma or a colon, which a value or a key follows.
    Prefix(&'static str),
    /// A closing bracket or a keyword.
    Literal(&'static str),
    Number(f64),
    /// The contents of a string without escapes.
    Plain(&'a [u8]),
    Escaped,
    Invalid(&'static str),
    End,
}

/// Returns the first token and its length or, if it is invalid, the offset of the mistake.
fn token(text: &[u8], allows_invalid_numbers: bool) -> (Token<'_>, usize) {
    match text {
        [] | [0, ..] => (Token::End, 0),
        [b'{', ..] => (Token::Prefix("T_OBJ_BEGIN"), 1),
        [b'[', ..] => (Token::Prefix("T_ARR_BEGIN"), 1),
        [b',', ..] => (Token::Prefix("T_COMMA"), 1),
        [b':', ..] => (Token::Prefix("T_COLON"), 1),
        [b'}', ..] => (Token::Literal("T_OBJ_END"), 1),
        [b']', ..] => (Token::Literal("T_ARR_END"), 1),
        [b'"', ..] => string(text),
        _ if text.starts_with(b"true") => (Token::Literal("T_BOOLEAN"), 4),
        _ if text.starts_with(b"false") => (Token::Literal("T_BOOLEAN"), 5),
        _ if text.starts_with(b"null") => (Token::Literal("T_NULL"), 4),
        [first, ..] => {
            let magnitude = text.strip_prefix(b"-").unwrap_or(text);
            let is_invalid = matches!(magnitude, [b'+' | b'A'.., ..] | [b'0', b'0'..=b'9' | b'x' | b'X', ..]);
            let is_allowed = *first != b'.' && (allows_invalid_numbers || !is_invalid);
            match number(text) {
                Some(number) if is_allowed => {
                    (Token::Number(Double::parse_saturating(number).map_or(f64::NAN, |double| double.0)), number.len())
                }
                _ if matches!((first, allows_invalid_numbers), (b'-' | b'0', _) | (b'+', true)) => {
                    (Token::Invalid("invalid number"), 0)
                }
                _ => (Token::Invalid("invalid token"), 0),
            }
        }
    }
}

/// Returns the prefix that C's `strtod` reads.
fn number(mut text: &[u8]) -> Option<&[u8]> {
    fn finite<'a>(radix: u32, exponent: &'static str) -> impl Parser<&'a [u8], &'a [u8], EmptyError> {
        let digits = || take_while(0.., move |byte: u8| char::from(byte).is_digit(radix));
        let mantissa = (digits(), opt('.'), digits()).take().verify(|text: &[u8]| !matches!(text, b"" | b"."));
        (mantissa, opt((Caseless(exponent), opt(one_of(b"+-")), digit1))).take()
    }
    let hexadecimal = (Caseless("0x"), finite(16, "p")).take();
    let magnitude = alt((hexadecimal, finite(10, "e"), Caseless("infinity"), Caseless("inf"), Caseless("nan")));
    (opt(one_of(b"+-")), magnitude).take().parse_next(&mut text).ok()
}

/// Like [`token`], for a text that starts with a quote.
fn string(text: &[u8]) -> (Token<'_>, usize) {
    let code_unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |unit, digit| Some(unit * 16 + char::from(*digit).to_digit(16)?))
    };
    let mut from = 1;
    loop {
        let at = memchr::memchr3(b'"', b'\\', 0, &text[from..]).map_or(text.len(), |offset| from + offset);
        from = match text[at..] {
            [b'"', ..] => return (if from == 1 { Token::Plain(&text[1..at]) } else { Token::Escaped }, at + 1),
            [b'\\', b'u', ..] => match code_unit(at) {
                Some(..0xd800 | 0xe000..) => at + 6,
                Some(0xd800..0xdc00) if matches!(code_unit(at + 6), Some(0xdc00..0xe000)) => at + 12,
                _ => return (Token::Invalid("invalid unicode escape code"), at),
            },
            [b'\\', escape, ..] if br#""\/bfnrt"#.contains(&escape) => at + 2,
            [b'\\', ..] => return (Token::Invalid("invalid escape code"), at),
            _ => return (Token::Invalid("unexpected end of string"), at),
        };
    }
}

/// Carries the first Lua error past a deserializer, whose own errors can hold only text.
#[derive(Default)]
struct FirstError(Cell<Option<Error>>);

impl FirstError {
    /// Keeps an error unless there is an earlier one, and returns a placeholder that stops the deserializer.
    fn keep<E: serde::de::Error>(&self, error: Error) -> E {
        self.0.set(Some(self.take().unwrap_or(error)));
        E::custom("")
    }

    /// Returns the error that was kept, if any.
    fn take(&self) -> Option<Error> {
        self.0.take()
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    settings: Settings,
    /// The metatable of arrays.
    marker: Option<Table>,
    /// The token that serde_json is reading, and its position, counted from 1.
    token: Cell<(Token<'a>, usize)>,
    previous: Cell<Token<'a>>,
    error: FirstError,
}

impl Decoder<'_> {
    fn expected(&self, what: &str) -> Error {
        let (token, position) = self.token.get();
        let found = match token {
            Token::Prefix(name) | Token::Literal(name) | Token::Invalid(name) => name,
            Token::Number(_) => "T_NUMBER",
            Token::Plain(_) | Token::Escaped => "T_STRING",
            Token::End => "T_END",
        };
        Error::runtime(format_args!("Expected {what} but found {found} at character {position}"))
    }
}

/// The input of serde_json. A placeholder stands for each token that already has its value.
struct Feed<'a, 'b> {
    decoder: &'b Decoder<'a>,
    text: &'a [u8],
    /// The end of the current token.
    at: usize,
    /// What serde_json has yet to read of the current token.
    pending: &'a [u8],
}

impl io::Read for Feed<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.pending.is_empty() {
            let start = self.at + self.text[self.at..].iter().take_while(|byte| b" \t\r\n".contains(byte)).count();
            let (token, length) = token(&self.text[start..], self.decoder.settings.decode_invalid);
            self.at = start + length;
            self.pending = match token {
                // Without the space, serde_json would fetch the next token to find the end of this one.
                Token::Number(_) => b"0 ",
                Token::Plain(_) => b"\"\"",
                Token::Invalid(_) => b"?",
                _ => &self.text[start..self.at],
            };
            let position = 1 + if matches!(token, Token::Invalid(_)) { self.at } else { start };
            self.decoder.previous.set(self.decoder.token.replace((token, position)).0);
        }
        self.pending.read(buffer)
    }
}

/// Builds one Lua value.
#[derive(Clone, Copy)]
struct Builder<'a, 'b> {
    decoder: &'b Decoder<'a>,
    depth: i32,
}

impl Builder<'_, '_> {
    fn carry<T, E: de::Error>(self, result: mlua::Result<T>) -> Result<T, E> {
        result.map_err(|error| self.decoder.error.keep(error))
    }

    /// Reports a missing `item`, or the missing `separator` before it.
    fn missing<E: de::Error>(self, separator: &str, item: &str) -> E {
        let what = if matches!(self.decoder.previous.get(), Token::Prefix(_)) { item } else { separator };
        self.decoder.error.keep(self.decoder.expected(what))
    }

    /// Returns an empty table and the builder of its contents.
    fn open(self) -> mlua::Result<(Table, Self)> {
        let depth = self.depth;
        let (_, at) = self.decoder.token.get();
        if depth > self.decoder.settings.decode_depth.min(MAX_DEPTH) {
            return Err(Error::runtime(format!("Found too many nested data structures ({depth}) at character {at}")));
        }
        Ok((self.decoder.lua.create_table()?, Builder { depth: depth + 1, ..self }))
    }
}

impl<'de> DeserializeSeed<'de> for Builder<'_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        self.carry(check_limits(self.decoder.lua))?;
        // Looking for null fetches the value's first token, so that `visit_some` can ask for strings as bytes.
        parser.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Builder<'_, '_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_some<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        match self.decoder.token.get().0 {
            Token::Number(number) => parser.deserialize_u8(de::IgnoredAny).map(|_| Value::Number(number)),
            Token::Plain(bytes) => parser.deserialize_bytes(de::IgnoredAny).and_then(|_| self.visit_bytes(bytes)),
            Token::Escaped => parser.deserialize_bytes(self),
            _ => parser.deserialize_any(self),
        }
    }

    fn visit_bool<E>(self, truth: bool) -> Result<Value, E> {
        Ok(Value::Boolean(truth))
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Value, E> {
        self.carry(self.decoder.lua.create_string(bytes).map(Value::String))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Value, A::Error> {
        let (table, inner) = self.carry(self.open())?;
        while let Some(value) =
            array.next_element_seed(inner).map_err(|_| self.missing("comma or array end", "value"))?
        {
            self.carry(table.raw_push(value))?;
        }
        self.carry(table.set_metatable(self.decoder.marker.clone()))?;
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let (table, inner) = self.carry(self.open())?;
        let missing_key = |_| self.missing("comma or object end", "object key string");
        while let Some(key) = object.next_key_seed(inner).map_err(missing_key)? {
            let value = object.next_value_seed(inner).map_err(|_| self.missing("colon", "value"))?;
            self.carry(table.raw_set(key, value))?;
        }
        Ok(Value::Table(table))
    }
}
