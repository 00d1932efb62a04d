//! Converts a command's reply to a Lua value.
//!
//! Any reply but an integer or a string is encoded and read back, so a script sees the same shapes as a client of the
//! same protocol version.

use super::limits::{Reservation, check_limits};
use crate::resp::{Frame, ProtocolVersion, ReplyWriter};
use bytes::BytesMut;
use mlua::{Lua, Value};

/// The most bytes of scratch space that are kept for the next reply.
const MAX_KEPT_BUFFER_LEN: usize = 1 << 20;

/// Converts `frame`, with `buffer` as scratch space.
pub(super) fn convert(
    lua: &Lua,
    frame: &Frame,
    version: ProtocolVersion,
    buffer: &mut BytesMut,
) -> mlua::Result<Value> {
    match frame {
        Frame::Integer(number) => Ok(Value::Number(*number as f64)),
        Frame::Bulk(bytes) => {
            let _reservation = Reservation::new(lua, bytes.len() + 1);
            lua.create_string(bytes).map(Value::String)
        }
        _ => {
            buffer.clear();
            frame.write(&mut ReplyWriter::new(buffer, version));
            let _reservation = Reservation::new(lua, buffer.len());
            let value = read(lua, &mut &buffer[..]);
            if buffer.len() > MAX_KEPT_BUFFER_LEN {
                *buffer = BytesMut::new();
            }
            value
        }
    }
}

/// Consumes one reply. Recursion is bounded because only the server builds frames.
fn read(lua: &Lua, input: &mut &[u8]) -> mlua::Result<Value> {
    let len = input.iter().position(|byte| *byte == b'\r').unwrap_or(0);
    let (sigil, text) = take_line(input, len)?.split_first().ok_or_else(malformed)?;
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    match (sigil, text) {
        (b'$' | b'*', b"-1") => Ok(Value::Boolean(false)),
        (b'$', _) => string(take_line(input, length(text))?),
        (b':', _) => parse(text).map(Value::Number),
        (b'_', _) => Ok(Value::Nil),
        (b'#', _) => Ok(Value::Boolean(text == b"t")),
        (b'+', _) => tagged("ok", string(text)?),
        (b'-', _) => tagged("err", string(text)?),
        (b',', _) => tagged("double", Value::Number(parse(text)?)),
        (b'%' | b'~', _) => {
            let table = lua.create_table()?;
            let is_map = *sigil == b'%';
            for _ in 0..length(text) {
                check_limits(lua)?;
                table.raw_set(read(lua, input)?, if is_map { read(lua, input)? } else { Value::Boolean(true) })?;
            }
            tagged(if is_map { "map" } else { "set" }, Value::Table(table))
        }
        (b'*' | b'>', _) => {
            let len = length(text);
            let table = lua.create_table_with_capacity(len, 0)?;
            for index in 1..=len {
                check_limits(lua)?;
                table.raw_seti(index, read(lua, input)?)?;
            }
            Ok(Value::Table(table))
        }
        _ => Err(malformed()),
    }
}

/// Consumes `len` bytes and a line break.
fn take_line<'a>(input: &mut &'a [u8], len: usize) -> mlua::Result<&'a [u8]> {
    input.split_off(..len + 2).map(|line| &line[..len]).ok_or_else(malformed)
}

fn length(digits: &[u8]) -> usize {
    digits.iter().fold(0, |length, digit| length * 10 + usize::from(digit - b'0'))
}

fn parse(text: &[u8]) -> mlua::Result<f64> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> mlua::Error {
    mlua::Error::runtime("the command's reply has no Lua form")
}
