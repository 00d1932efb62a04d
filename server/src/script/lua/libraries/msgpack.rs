//! `cmsgpack`. Packing uses `rmp`, the layer below rmp-serde, because serde's strings must be UTF-8.

use super::call::{Call, FirstError, MAX_RESULTS, Output, define, shape};
use super::{MAX_DEPTH, check_limits};
use crate::script::lua::limits::Reservation;
use mlua::{Error, ExternalResult, Lua, MultiValue, Table, Value};
use rmp::encode;
use rmp_serde::decode::Error::{InvalidDataRead, InvalidMarkerRead};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::fmt;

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
fn unpack(call: &Call, limit: i32, offset: i32) -> mlua::Result<MultiValue> {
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
    let mut parser = rmp_serde::Deserializer::new(input.get(offset as usize..).ok_or_else(beyond_end)?);
    let mut values = MultiValue::new();
    let error = FirstError::default();
    let _reservation = Reservation::new(call.lua, parser.get_ref().len());
    while !parser.get_ref().is_empty() && (wants_all || values.len() < limit as usize) {
        if values.len() == MAX_RESULTS {
            return Err(Error::runtime(
                "stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)",
            ));
        }
        let value = Builder { lua: call.lua, error: &error, depth: 1 }.deserialize(&mut parser);
        values.push_back(value.map_err(|cause| {
            error.take().unwrap_or(Error::runtime(match cause {
                InvalidDataRead(_) | InvalidMarkerRead(_) => "Missing bytes in input.",
                _ => "Bad data format in input.",
            }))
        })?);
    }
    if !wants_all {
        let left = parser.get_ref().len();
        values.push_front(Value::Number(if left == 0 { -1.0 } else { (length - left) as f64 }));
    }
    Ok(values)
}

/// Builds one Lua value.
#[derive(Clone, Copy)]
struct Builder<'a> {
    lua: &'a Lua,
    error: &'a FirstError,
    depth: i32,
}

impl Builder<'_> {
    fn carry<T, E: de::Error>(self, result: mlua::Result<T>) -> Result<T, E> {
        result.map_err(|error| self.error.keep(error))
    }

    /// Returns an empty table and the builder of its contents. It reserves no space, because lengths can be false.
    fn open(self) -> mlua::Result<(Table, Self)> {
        if self.depth > MAX_DEPTH {
            return Err(Error::runtime(format_args!("stack overflow (more than {MAX_DEPTH} nested arrays and maps)")));
        }
        Ok((self.lua.create_table()?, Builder { depth: self.depth + 1, ..self }))
    }
}

impl<'de> DeserializeSeed<'de> for Builder<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        self.carry(check_limits(self.lua))?;
        parser.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Builder<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a MessagePack value other than an extension")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Nil)
    }

    fn visit_bool<E>(self, truth: bool) -> Result<Value, E> {
        Ok(Value::Boolean(truth))
    }

    fn visit_i64<E>(self, integer: i64) -> Result<Value, E> {
        Ok(Value::Number(integer as f64))
    }

    /// Integers from 2^63 become negative, as in Redis.
    fn visit_u64<E: de::Error>(self, integer: u64) -> Result<Value, E> {
        self.visit_i64(integer as i64)
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        self.visit_bytes(text.as_bytes())
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Value, E> {
        self.carry(self.lua.create_string(bytes).map(Value::String))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Value, A::Error> {
        let (table, inner) = self.carry(self.open())?;
        let mut index = 0;
        while let Some(value) = array.next_element_seed(inner)? {
            index += 1;
            self.carry(table.raw_seti(index, value))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let (table, inner) = self.carry(self.open())?;
        while let Some((key, value)) = map.next_entry_seed(inner, inner)? {
            self.carry(match key {
                // The VM's own errors would come with a traceback.
                Value::Nil => Err(Error::runtime("table index is nil")),
                Value::Number(number) if number.is_nan() => Err(Error::runtime("table index is NaN")),
                _ => table.raw_set(key, value),
            })?;
        }
        Ok(Value::Table(table))
    }
}
