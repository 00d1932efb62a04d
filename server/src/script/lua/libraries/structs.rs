//! `struct`: binary records, with the sizes and the default byte order of x86-64 on every platform.

use super::call::{LibraryCall, MAX_RESULTS, Output, define};
use super::check_limits;
use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

const MAX_INTEGER_BYTES: usize = 32;

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "pack", pack)?;
    define(lua, &library, "unpack", unpack)?;
    define(lua, &library, "size", size)?;
    Ok(library)
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Double,
    /// A string of the field's size, or of a variable size if that is 0.
    Characters,
    /// A string that ends with a NUL byte.
    Terminated,
    /// Bytes without a value. Options that only affect later fields have none.
    Padding,
}

struct Field {
    kind: Kind,
    /// The offset in bytes, after alignment.
    start: usize,
    size: usize,
    is_big_endian: bool,
}

/// Visits the fields of the format in the first argument, starting at `offset`, and returns the offset after them.
/// `visit` returns the actual size of a field.
fn walk(call: &LibraryCall, mut offset: usize, mut visit: impl FnMut(Field) -> Result<usize>) -> Result<usize> {
    let format = call.bytes(1)?;
    let mut format = format.iter().copied().take_while(|byte| *byte != 0).peekable();
    let mut is_big_endian = false;
    let mut max_alignment = 1;
    while let Some(option) = format.next() {
        check_limits(call.lua)?;
        let mut count_or = |default| {
            let mut count = None;
            while let Some(digit) = format.next_if(u8::is_ascii_digit) {
                count = Some(count.unwrap_or(0) * 10 + usize::from(digit - b'0'));
                if count > Some(i32::MAX as usize) {
                    return Err(Error::runtime("integral size overflow"));
                }
            }
            Ok(count.unwrap_or(default))
        };
        let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
        let (kind, size) = match option {
            b'b' | b'B' => (integer, 1),
            b'h' | b'H' => (integer, 2),
            b'l' | b'L' | b'T' => (integer, 8),
            b'i' | b'I' => (integer, count_or(4)?),
            b'f' => (Kind::Float, 4),
            b'd' => (Kind::Double, 8),
            b'c' => (Kind::Characters, count_or(1)?),
            b's' => (Kind::Terminated, 0),
            b'x' => (Kind::Padding, 1),
            b' ' => (Kind::Padding, 0),
            b'<' | b'>' => {
                is_big_endian = option == b'>';
                (Kind::Padding, 0)
            }
            b'!' => {
                max_alignment = count_or(8)?;
                if !max_alignment.is_power_of_two() {
                    return Err(Error::runtime(format_args!("alignment {max_alignment} is not a power of 2")));
                }
                (Kind::Padding, 0)
            }
            _ => return Err(call.bad_argument(1, format_args!("invalid format option '{}'", char::from(option)))),
        };
        if kind == integer && size > MAX_INTEGER_BYTES {
            return Err(Error::runtime(format!("integral size {size} is larger than limit of {MAX_INTEGER_BYTES}")));
        }
        // Redis masks even if the size is not a power of two, which differs from rounding up.
        let mask = if kind == Kind::Characters { 0 } else { size.clamp(1, max_alignment) - 1 };
        let start = offset + ((mask + 1 - (offset & mask)) & mask);
        offset = start + visit(Field { kind, start, size, is_big_endian })?;
    }
    Ok(offset)
}

fn pack(mut call: LibraryCall) -> Result<LuaString> {
    // Redis reports a missing value as nil, but not a missing format.
    call.bytes(1)?;
    call.arguments.push_back(Value::Nil);
    let mut output = Output::new(call.lua);
    let mut position = 1;
    walk(&call, 0, |Field { kind, start, size, is_big_endian }| {
        let mut bytes = [0; MAX_INTEGER_BYTES];
        output.append(&bytes[..start - output.len()])?;
        if kind != Kind::Padding {
            position += 1;
        }
        let bits = match kind {
            Kind::Padding => 0,
            Kind::Float => (call.number(position)? as f32).to_bits().into(),
            Kind::Double => call.number(position)?.to_bits(),
            // Out of range, these are the results of C's conversions on x86-64.
            Kind::Signed | Kind::Unsigned => match call.number(position)? {
                number @ ..0.0 => number as i64 as u64,
                number @ 0.0.. => u64::try_from(number as u128).unwrap_or(0),
                _ => 1 << 63,
            },
            Kind::Characters | Kind::Terminated => {
                let text = call.bytes(position)?;
                let text = if size == 0 { Some(&*text) } else { text.get(..size) };
                output.append(text.ok_or_else(|| call.bad_argument(position + 1, "string too short"))?)?;
                output.append(if kind == Kind::Terminated { b"\0" } else { b"" })?;
                return Ok(output.len() - start);
            }
        };
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        if is_big_endian {
            bytes[..size].reverse();
        }
        output.append(&bytes[..size]).map(|()| size)
    })?;
    output.finish()
}

fn unpack(call: LibraryCall) -> Result<MultiValue> {
    // An invalid format is reported before invalid data.
    call.bytes(1)?;
    let data = call.bytes(2)?;
    let mut values = MultiValue::new();
    let too_short = || call.bad_argument(2, "data string too short");
    let offset = usize::try_from(call.integer_or(3, 1)?).map_err(|_| too_short())?;
    let offset = offset.checked_sub(1).ok_or_else(|| call.bad_argument(3, "offset must be 1 or greater"))?;
    let end = walk(&call, offset, |Field { kind, start, mut size, is_big_endian }| {
        let rest = data.get(start..).ok_or_else(too_short)?;
        if kind == Kind::Terminated {
            size = memchr::memchr(0, rest).ok_or_else(|| Error::runtime("unfinished string in data"))?;
        } else if kind == Kind::Characters && size == 0 {
            let previous = call.lua.coerce_number(values.pop_back().unwrap_or(Value::Nil))?;
            size = previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))? as i64 as usize;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        let shift_in = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        let bits = || if is_big_endian { bytes.iter().fold(0, shift_in) } else { bytes.iter().rfold(0, shift_in) };
        values.push_back(match kind {
            Kind::Padding => return Ok(size),
            Kind::Signed => {
                let unused = 64 - 8 * size.clamp(1, 8);
                Value::Number(((bits() << unused) as i64 >> unused) as f64)
            }
            Kind::Unsigned => Value::Number(bits() as f64),
            Kind::Float => Value::Number(f32::from_bits(bits() as u32).into()),
            Kind::Double => Value::Number(f64::from_bits(bits())),
            Kind::Characters | Kind::Terminated => Value::String(call.lua.create_string(bytes)?),
        });
        if values.len() > MAX_RESULTS {
            return Err(Error::runtime("stack overflow (too many results)"));
        }
        Ok(size + usize::from(kind == Kind::Terminated))
    })?;
    values.push_back(Value::Number((end + 1) as f64));
    Ok(values)
}

fn size(call: LibraryCall) -> Result<usize> {
    walk(&call, 0, |field| match (field.kind, field.size) {
        (Kind::Terminated, _) => Err(call.bad_argument(1, "option 's' has no fixed size")),
        (Kind::Characters, 0) => Err(call.bad_argument(1, "option 'c0' has no fixed size")),
        (_, size) => Ok(size),
    })
}
