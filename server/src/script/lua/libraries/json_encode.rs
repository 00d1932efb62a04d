//! `cjson.encode`. It drives serde_json's formatter directly, because the serializer takes only UTF-8 keys and strings.

use super::call::{Output, number_text, shape, type_name};
use super::json::{ARRAY_MARKER, Settings, SharedSettings};
use super::{MAX_DEPTH, check_limits};
use crate::script::lua::direct::{self, Shortcut, Stack};
use crate::script::lua::run::Run;
use mlua::{Error, Lua, LuaString, Result, Table, Value};
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};
use std::mem::{replace, take};

pub(super) fn encode(lua: &Lua, settings: Settings, value: &Value) -> Result<LuaString> {
    let mut encoder = Encoder { output: Output::new(lua), settings };
    encoder.value(value, 1)?;
    encoder.output.finish()
}

struct Encoder<'a> {
    output: Output<'a>,
    settings: Settings,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: i32) -> Result<()> {
        check_limits(self.output.lua)?;
        match value {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Boolean(truth) => Ok(CompactFormatter.write_bool(self.output.buffer_for(5)?, *truth)?),
            Value::Integer(integer) if integer.unsigned_abs() < 10_u64.pow(self.settings.precision as u32) => {
                Ok(CompactFormatter.write_i64(self.output.buffer_for(15)?, *integer)?)
            }
            Value::Integer(integer) => self.number(*integer as f64),
            Value::Number(number) => self.number(*number),
            Value::Table(_) if depth > self.settings.encode_depth.min(MAX_DEPTH) => {
                Err(Error::runtime(format_args!("Cannot serialise, excessive nesting ({depth})")))
            }
            Value::Table(table) => match self.array_length(table)? {
                Some(length) => self.array(table, length, depth),
                None => self.object(table, depth),
            },
            _ if value.is_nil() || value.is_null() => self.output.append(b"null"),
            _ => Err(refusal(type_name(value), "type not supported")),
        }
    }

    fn number(&mut self, number: f64) -> Result<()> {
        match self.settings.encode_invalid {
            Some(false) if !number.is_finite() => Err(refusal("number", "must not be NaN or Inf")),
            None if !number.is_finite() => self.output.append(b"null"),
            _ => self.output.append(number_text(number, self.settings.precision).as_bytes()),
        }
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.output.append(b"\"")?;
        let mut written = 0;
        for (at, byte) in text.iter().enumerate() {
            let Some(escape) = escape(*byte) else { continue };
            check_limits(self.output.lua)?;
            self.output.append(&text[written..at])?;
            CompactFormatter.write_char_escape(self.output.buffer_for(6)?, escape)?;
            written = at + 1;
        }
        self.output.append(&text[written..])?;
        self.output.append(b"\"")
    }

    /// Returns `None` if the table is an object.
    fn array_length(&self, table: &Table) -> Result<Option<u32>> {
        if table.has_metatable() {
            // `metatable` panics if it cannot allocate a reference, so leave it a free one.
            drop(self.output.lua.create_string("")?);
            if table.metatable().map_or(Ok(false), |metatable| metatable.raw_get(ARRAY_MARKER))? {
                return Ok(Some(table.raw_len() as u32));
            }
        }
        let (entries, Some(length @ 1..)) = shape(self.output.lua, table)? else { return Ok(None) };
        let Settings { sparse_convert, sparse_ratio, sparse_safe, .. } = self.settings;
        let longest = (i64::from(entries) * i64::from(sparse_ratio)).max(sparse_safe.into());
        if sparse_ratio == 0 || i64::from(length) <= longest {
            return Ok(Some(length));
        }
        if sparse_convert { Ok(None) } else { Err(refusal("table", "excessively sparse array")) }
    }

    fn array(&mut self, table: &Table, length: u32, depth: i32) -> Result<()> {
        self.output.append(b"[")?;
        for index in 1..=length {
            CompactFormatter.begin_array_value(self.output.buffer_for(1)?, index == 1)?;
            self.value(&table.raw_get(index)?, depth + 1)?;
        }
        self.output.append(b"]")
    }

    fn object(&mut self, table: &Table, depth: i32) -> Result<()> {
        self.output.append(b"{")?;
        let mut is_first = true;
        table.for_each(|key: Value, value: Value| {
            CompactFormatter.begin_object_key(self.output.buffer_for(1)?, take(&mut is_first))?;
            self.key(&key)?;
            self.output.append(b":")?;
            self.value(&value, depth + 1)
        })?;
        self.output.append(b"}")
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        match key {
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Integer(_) | Value::Number(_) => {
                self.output.append(b"\"")?;
                self.value(key, 1)?;
                self.output.append(b"\"")
            }
            _ => Err(refusal(type_name(key), "table key must be a number or string")),
        }
    }
}

fn escape(byte: u8) -> Option<CharEscape> {
    Some(match byte {
        b'"' => CharEscape::Quote,
        b'\\' => CharEscape::ReverseSolidus,
        b'/' => CharEscape::Solidus,
        b'\x08' => CharEscape::Backspace,
        b'\x0c' => CharEscape::FormFeed,
        b'\n' => CharEscape::LineFeed,
        b'\r' => CharEscape::CarriageReturn,
        b'\t' => CharEscape::Tab,
        _ if byte.is_ascii_control() => CharEscape::AsciiControl(byte),
        _ => return None,
    })
}

/// The direct path, for the default settings, arrays without holes, and objects whose keys are strings.
pub(super) struct Encode;

impl Shortcut for Encode {
    fn call(run: &Run<'_>, stack: &mut Stack<'_>) -> Option<()> {
        let settings = run.lua.app_data_ref::<SharedSettings>()?.get();
        if settings != Settings::default() {
            return None;
        }
        let mut out = Vec::with_capacity(256);
        write_directly(stack.argument()?, settings.precision, &mut out)?;
        stack.reserve(out.len())?;
        stack.push_string(&out)
    }
}

fn write_directly(value: direct::Value<'_>, precision: i32, out: &mut Vec<u8>) -> Option<()> {
    match value {
        direct::Value::Nil => out.extend_from_slice(b"null"),
        direct::Value::Boolean(truth) => CompactFormatter.write_bool(out, truth).ok()?,
        // The bits tell negative zero from zero.
        direct::Value::Number(number)
            if (number as i64 as f64).to_bits() == number.to_bits()
                && (number as i64).unsigned_abs() < 10_u64.pow(precision as u32) =>
        {
            CompactFormatter.write_i64(out, number as i64).ok()?;
        }
        direct::Value::Number(number) if number.is_finite() => out.extend(number_text(number, precision).bytes()),
        direct::Value::String(text) if text.len() <= direct::MAX_LEN => {
            out.push(b'"');
            for byte in text {
                match escape(*byte) {
                    Some(escape) => CompactFormatter.write_char_escape(out, escape).ok()?,
                    None => out.push(*byte),
                }
            }
            out.push(b'"');
        }
        direct::Value::Table(table) if table.len() > 0 => {
            let mut separator = b'[';
            table.for_each_element(|element| {
                out.push(replace(&mut separator, b','));
                write_directly(element, precision, out)
            })?;
            out.push(b']');
        }
        direct::Value::Table(table) => {
            let mut separator = b'{';
            table.for_each(|key, value| {
                let direct::Value::String(_) = key else { return None };
                out.push(replace(&mut separator, b','));
                write_directly(key, precision, out)?;
                out.push(b':');
                write_directly(value, precision, out)
            })?;
            out.extend_from_slice(if separator == b'{' { b"{}" } else { b"}" });
        }
        _ => return None,
    }
    (out.len() <= direct::MAX_LEN).then_some(())
}

fn refusal(type_name: &str, reason: &str) -> Error {
    Error::runtime(format_args!("Cannot serialise {type_name}: {reason}"))
}
