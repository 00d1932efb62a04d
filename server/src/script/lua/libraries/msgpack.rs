//! `cmsgpack`. It uses `rmp` without serde, whose strings must be UTF-8.

use super::call::{LibraryCall, MAX_RESULTS, Output, define, shape};
use super::{MAX_DEPTH, check_limits};
use crate::script::lua::direct::{Shortcut, Stack};
use crate::script::lua::limits::Reservation;
use crate::script::lua::run::Run;
use crate::script::lua::to_lua::{self, Element};
use mlua::{Either, Error, ExternalResult, IntoLua, Lua, MultiValue, Table, Value};
use rmp::{Marker, encode};

/// Tables that are nested more deeply are packed as nil, which also ends cycles.
const MAX_PACK_DEPTH: i32 = 16;

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table_from([("_NAME", "cmsgpack"), ("_VERSION", "lua-cmsgpack 0.4.0")])?;
    define(lua, &library, "pack", |call| {
        if call.arguments.is_empty() {
            return Err(call.bad_argument(0, "MessagePack pack needs input."));
        }
        let mut output = Output::new(call.lua);
        call.arguments.iter().try_for_each(|value| pack(&mut output, value, 1))?;
        output.finish()
    })?;
    define(lua, &library, "unpack", |call| unpack(&call, 0, 0))?;
    define(lua, &library, "unpack_one", |call| unpack(&call, 1, call.integer_or(2, 0)?))?;
    define(lua, &library, "unpack_limit", |call| unpack(&call, call.number(2)? as i32, call.integer_or(3, 0)?))?;
    Ok(library)
}

fn pack(output: &mut Output, value: &Value, depth: i32) -> mlua::Result<()> {
    let lua = output.lua;
    check_limits(lua)?;
    let buffer = output.buffer_for(9)?;
    match *value {
        Value::Boolean(truth) => encode::write_bool(buffer, truth).into_lua_err(),
        Value::Integer(integer) => encode::write_sint(buffer, integer).map(drop).into_lua_err(),
        // Negative zero.
        Value::Number(0.0) => pack(output, &Value::Integer(0), depth),
        Value::Number(number) if f64::from(number as f32) == number => {
            encode::write_f32(buffer, number as f32).into_lua_err()
        }
        Value::Number(number) => encode::write_f64(buffer, number).into_lua_err(),
        Value::String(ref text) => {
            let bytes = text.as_bytes();
            encode::write_str_len(buffer, bytes.len() as u32).into_lua_err()?;
            output.append(&bytes)
        }
        Value::Table(ref table) if depth <= MAX_PACK_DEPTH => {
            let (entries, highest_index) = shape(lua, table)?;
            if highest_index == Some(entries) {
                encode::write_array_len(buffer, entries).into_lua_err()?;
                return (1..=entries).try_for_each(|index| pack(output, &table.raw_get(index)?, depth + 1));
            }
            encode::write_map_len(buffer, entries).into_lua_err()?;
            table.for_each(|key, value| [key, value].iter().try_for_each(|item| pack(output, item, depth + 1)))
        }
        _ => encode::write_nil(buffer).into_lua_err(),
    }
}

/// Returns the next offset (-1 at the end) and up to `limit` values, or only all the values if both numbers are 0.
fn unpack(call: &LibraryCall, limit: i32, offset: i32) -> mlua::Result<MultiValue> {
    let input = call.bytes(1)?;
    let length = input.len();
    let wants_all = limit == 0 && offset == 0;
    if limit < 0 || offset < 0 {
        // Redis, too, shows the length in place of the limit.
        return Err(Error::runtime(format!(
            "Invalid request to unpack with offset of {offset} and limit of {length}."
        )));
    }
    let beyond_end = || Error::runtime(format_args!("Start offset {offset} greater than input length {length}."));
    let mut decoder = Decoder { lua: call.lua, rest: input.get(offset as usize..).ok_or_else(beyond_end)? };
    let mut values = MultiValue::new();
    let _reservation = Reservation::new(call.lua, decoder.rest.len());
    while !decoder.rest.is_empty() && (wants_all || values.len() < limit as usize) {
        if values.len() == MAX_RESULTS {
            return Err(Error::runtime(
                "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)",
            ));
        }
        values.push_back(decoder.value(1)?.into_lua(call.lua)?);
    }
    if !wants_all {
        let left = decoder.rest.len();
        values.push_front(Value::Number(if left == 0 { -1.0 } else { (length - left) as f64 }));
    }
    Ok(values)
}

/// The direct path of `cmsgpack.unpack`, for a single value in which the keys of all maps are strings.
pub(super) struct Unpack;

impl Shortcut for Unpack {
    fn call(_: &Run<'_>, stack: &mut Stack<'_>) -> Option<()> {
        let mut rest = stack.string_argument()?;
        stack.reserve(rest.len())?;
        push(stack, &mut rest).filter(|()| rest.is_empty())
    }
}

/// Tables grow as on the safe path, because their capacity decides the order of `pairs` and the length with holes.
fn push(stack: &mut Stack<'_>, rest: &mut &[u8]) -> Option<()> {
    match token(rest).ok()? {
        Token::Nil => stack.push_nil(),
        Token::Boolean(truth) => stack.push_boolean(truth),
        Token::Number(number) => stack.push_number(number),
        Token::String(bytes) => stack.push_string(bytes),
        Token::Array(len) => stack.push_array(len, 0, |stack, _| push(stack, rest)),
        Token::Map(len) => stack.push_map(len, 0, |stack| push(stack, rest).and_then(|()| push(stack, rest))),
    }
}

/// A scalar, or the start of a table with its number of entries.
enum Token<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Array(usize),
    Map(usize),
}

/// Why the input has no next token.
#[derive(Debug, thiserror::Error)]
enum Malformed {
    #[error("Missing bytes in input.")]
    Truncated,
    /// An extension, or the reserved marker.
    #[error("Bad data format in input.")]
    Unsupported,
}

/// Consumes one token.
#[inline]
fn token<'a>(rest: &mut &'a [u8]) -> Result<Token<'a>, Malformed> {
    let mut bytes = |len: u64| rest.split_off(..len as usize).ok_or(Malformed::Truncated);
    let mut unsigned = |len| Ok(bytes(len)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)));
    let marker = Marker::from_u8(unsigned(1)? as u8);
    // The number or the length, which is in the marker or follows it.
    let field = match marker {
        Marker::FixPos(field) | Marker::FixStr(field) | Marker::FixArray(field) | Marker::FixMap(field) => field.into(),
        Marker::U8 | Marker::I8 | Marker::Str8 | Marker::Bin8 | Marker::Ext8 => unsigned(1)?,
        Marker::U16 | Marker::I16 | Marker::Str16 | Marker::Bin16 | Marker::Ext16 => unsigned(2)?,
        Marker::U32 | Marker::I32 | Marker::Str32 | Marker::Bin32 | Marker::Ext32 => unsigned(4)?,
        Marker::Array16 | Marker::Map16 => unsigned(2)?,
        Marker::Array32 | Marker::Map32 | Marker::F32 => unsigned(4)?,
        Marker::U64 | Marker::I64 | Marker::F64 => unsigned(8)?,
        _ => 0,
    };
    Ok(match marker {
        Marker::Null => Token::Nil,
        Marker::True => Token::Boolean(true),
        Marker::False => Token::Boolean(false),
        Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 => Token::Number(field as f64),
        Marker::FixNeg(number) => Token::Number(number.into()),
        Marker::I8 => Token::Number((field as i8).into()),
        Marker::I16 => Token::Number((field as i16).into()),
        Marker::I32 => Token::Number((field as i32).into()),
        // Integers from 2^63 become negative, as in Redis.
        Marker::I64 | Marker::U64 => Token::Number(field as i64 as f64),
        Marker::F32 => Token::Number(f32::from_bits(field as u32).into()),
        Marker::F64 => Token::Number(f64::from_bits(field)),
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => Token::String(bytes(field)?),
        Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => Token::String(bytes(field)?),
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => Token::Array(field as usize),
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => Token::Map(field as usize),
        _ => return Err(Malformed::Unsupported),
    })
}

/// Builds Lua values from the start of its input.
struct Decoder<'a> {
    lua: &'a Lua,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn value(&mut self, depth: i32) -> mlua::Result<Element<'a>> {
        check_limits(self.lua)?;
        Ok(Either::Right(match token(&mut self.rest).map_err(Error::runtime)? {
            Token::Nil => Value::Nil,
            Token::Boolean(truth) => Value::Boolean(truth),
            Token::Number(number) => Value::Number(number),
            Token::String(bytes) => return to_lua::string(self.lua, bytes),
            Token::Array(len) => Value::Table(self.array(len, depth)?),
            Token::Map(len) => Value::Table(self.map(len, depth)?),
        }))
    }

    /// Returns an empty table. It reserves no space, because lengths can be false.
    fn table(&self, depth: i32) -> mlua::Result<Table> {
        if depth > MAX_DEPTH {
            return Err(Error::runtime(format_args!("stack overflow (more than {MAX_DEPTH} nested arrays and maps)")));
        }
        self.lua.create_table()
    }

    fn array(&mut self, len: usize, depth: i32) -> mlua::Result<Table> {
        let table = self.table(depth)?;
        for index in 0..len {
            table.raw_seti(index + 1, self.value(depth + 1)?)?;
        }
        Ok(table)
    }

    fn map(&mut self, len: usize, depth: i32) -> mlua::Result<Table> {
        let table = self.table(depth)?;
        for _ in 0..len {
            let (key, value) = (self.value(depth + 1)?, self.value(depth + 1)?);
            match key {
                // The VM's own errors would come with a traceback.
                Either::Right(Value::Nil) => return Err(Error::runtime("table index is nil")),
                Either::Right(Value::Number(number)) if number.is_nan() => {
                    return Err(Error::runtime("table index is NaN"));
                }
                _ => table.raw_set(key, value)?,
            }
        }
        Ok(table)
    }
}
