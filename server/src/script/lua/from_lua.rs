//! Converts Lua values to a command's arguments and to a script's reply. No metamethod runs.
//!
//! A small heap can refer to one string or table many times, so both conversions bound their output.

use super::Abort;
use super::limits::{abort, check_limits, max_memory, out_of_memory};
use crate::resp::{Arguments, ProtocolVersion, ReplyWriter};
use bytes::{Bytes, BytesMut};
use mlua::{Lua, LuaString, MultiValue, Table, Value};
use skink_engine::command::Double;

/// Maximum nesting of tables in a reply.
pub(super) const MAX_DEPTH: usize = 1000;
/// The bytes of the buffer that the short arguments of one command share. It is small, because a write keeps all of it.
const SHARED_BUFFER_LEN: usize = 128;

/// Returns a command's arguments, or the error reply if the values cannot be arguments. Aborts beyond `max_bytes`.
pub(super) fn arguments(
    lua: &Lua,
    values: &MultiValue,
    max_bytes: usize,
) -> mlua::Result<Result<Arguments, &'static str>> {
    if values.is_empty() {
        return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
    }
    let mut arguments = Arguments::with_capacity(values.len());
    let mut shared = BytesMut::with_capacity(SHARED_BUFFER_LEN);
    let mut bytes_left = max_bytes;
    for value in values {
        let bytes: &[u8] = match (value, number(value)) {
            (Value::String(text), _) => &text.as_bytes(),
            // Negative zero counts as an integer.
            (_, Some(0.0)) => b"0",
            (_, Some(number)) => &Double(number).text(),
            _ => return Ok(Err("ERR Lua redis lib command arguments must be strings or integers")),
        };
        bytes_left = bytes_left.checked_sub(bytes.len() + size_of::<Bytes>()).ok_or_else(|| out_of_memory(lua))?;
        if bytes.len() <= shared.capacity() {
            shared.extend_from_slice(bytes);
            arguments.push(shared.split().freeze());
        } else {
            arguments.push(Bytes::copy_from_slice(bytes));
        }
    }
    Ok(Ok(arguments))
}

fn number(value: &Value) -> Option<f64> {
    value.as_number().or(value.as_integer().map(|integer| integer as f64))
}

/// Writes the results of scripts.
pub(super) struct ReplyEncoder {
    /// The fields that make a table something other than an array, in order of precedence.
    tags: Vec<(&'static str, LuaString)>,
}

impl ReplyEncoder {
    pub(super) fn new(lua: &Lua) -> mlua::Result<ReplyEncoder> {
        let tags = ["err", "ok", "double", "big_number", "verbatim_string", "map", "set"];
        let tags = tags.into_iter().map(|tag| Ok((tag, lua.create_string(tag)?))).collect::<mlua::Result<_>>()?;
        Ok(ReplyEncoder { tags })
    }

    /// Writes one reply. `script_version` is what the script chose with `redis.setresp`.
    pub(super) fn write(
        &self,
        lua: &Lua,
        value: &Value,
        script_version: ProtocolVersion,
        out: &mut ReplyWriter<'_>,
    ) -> mlua::Result<()> {
        let max_len = out.buffered_len() + max_memory(lua);
        Encoding { lua, tags: &self.tags, script_version, out, max_len }.value(value, 0)
    }
}

struct Encoding<'a, 'b> {
    lua: &'a Lua,
    tags: &'a [(&'static str, LuaString)],
    script_version: ProtocolVersion,
    out: &'a mut ReplyWriter<'b>,
    max_len: usize,
}

impl Encoding<'_, '_> {
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        check_limits(self.lua)?;
        match value {
            Value::String(text) => self.out.bulk(&text.as_bytes()),
            Value::Integer(number) => self.out.integer(*number),
            Value::Number(number) if number.abs() < i64::MAX as f64 => self.out.integer(*number as i64),
            // What Redis replies on x86-64 for NaN and for numbers out of range.
            Value::Number(_) => self.out.integer(i64::MIN),
            Value::Boolean(value) if self.script_version == ProtocolVersion::Resp3 => self.out.boolean(*value),
            Value::Boolean(true) => self.out.integer(1),
            Value::Table(_) if depth == MAX_DEPTH => self.out.error("ERR reached lua stack limit"),
            Value::Table(table) => self.table(table, depth + 1)?,
            _ => self.out.null(),
        }
        if self.out.buffered_len() > self.max_len {
            let text = format!(
                "script exceeded the reply limit of {} MiB and had no effect; return less at a time",
                max_memory(self.lua) >> 20
            );
            return Err(abort(self.lua, Abort::Rejected(text)));
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        for (tag, key) in self.tags {
            match (*tag, table.raw_get(key)?) {
                ("err", Value::String(text)) => self.out.binary_error(&text.as_bytes()),
                ("ok", Value::String(text)) => self.out.binary_simple(&text.as_bytes()),
                ("double", Value::Integer(number)) => self.out.double(number as f64),
                ("double", Value::Number(number)) => self.out.double(number),
                ("big_number", Value::String(digits)) => self.out.big_number(&digits.as_bytes()),
                ("verbatim_string", Value::Table(inner)) => {
                    match (inner.raw_get("format")?, inner.raw_get("string")?) {
                        (Value::String(format), Value::String(text)) => {
                            self.out.verbatim(&format.as_bytes(), &text.as_bytes());
                        }
                        _ => continue,
                    }
                }
                ("map" | "set", Value::Table(entries)) => self.entries(&entries, *tag == "map", depth)?,
                _ => continue,
            }
            return Ok(());
        }
        // Any value converts to a `bool`, for which mlua creates no reference.
        let mut len = 0;
        table.for_each_value(|_: bool| {
            len += 1;
            Ok(())
        })?;
        self.out.array(len);
        (1..=len).try_for_each(|index| self.value(&table.raw_get(index)?, depth))
    }

    fn entries(&mut self, table: &Table, is_map: bool, depth: usize) -> mlua::Result<()> {
        let len = table.pairs::<bool, bool>().try_fold(0, |len, entry| entry.map(|_| len + 1))?;
        if is_map {
            self.out.map(len)
        } else {
            self.out.set(len)
        }
        let mut pairs = table.pairs::<Value, Value>();
        for _ in 0..len {
            // A weak table can lose entries after they were counted.
            let (key, value) = pairs.next().transpose()?.unwrap_or_default();
            self.value(&key, depth)?;
            if is_map {
                self.value(&value, depth)?;
            }
        }
        Ok(())
    }
}
