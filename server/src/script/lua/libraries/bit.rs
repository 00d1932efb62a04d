//! `bit`: the operations of LuaBitOp on signed 32-bit integers.

use super::call::{LibraryCall, define};
use mlua::{Lua, Result, Table};

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    let unary = |name, apply: fn(i32) -> i32| define(lua, &library, name, move |call| operand(&call, 1).map(apply));
    unary("tobit", |bits| bits)?;
    unary("bnot", |bits| !bits)?;
    unary("bswap", i32::swap_bytes)?;
    let fold = |name, apply: fn(i32, i32) -> i32| {
        define(lua, &library, name, move |call| {
            (2..=call.arguments.len()).try_rfold(operand(&call, 1)?, |bits, at| Ok(apply(bits, operand(&call, at)?)))
        })
    };
    fold("band", |left, right| left & right)?;
    fold("bor", |left, right| left | right)?;
    fold("bxor", |left, right| left ^ right)?;
    let shift = |name, apply: fn(i32, u32) -> i32| {
        define(lua, &library, name, move |call| Ok(apply(operand(&call, 1)?, operand(&call, 2)? as u32)))
    };
    shift("lshift", i32::wrapping_shl)?;
    shift("rshift", |bits, count| (bits as u32).wrapping_shr(count) as i32)?;
    shift("arshift", i32::wrapping_shr)?;
    shift("rol", i32::rotate_left)?;
    shift("ror", i32::rotate_right)?;
    define(lua, &library, "tohex", |call| {
        let bits = operand(&call, 1)?;
        let digits = if call.arguments.len() < 2 { 8 } else { operand(&call, 2)? };
        let mut text = if digits < 0 { format!("{bits:08X}") } else { format!("{bits:08x}") };
        Ok(text.split_off(8 - digits.unsigned_abs().min(8) as usize))
    })?;
    Ok(library)
}

/// Rounds an argument to an integer modulo 2^32. Adding 1.5 * 2^52 leaves that in the low bits of the significand.
fn operand(call: &LibraryCall, position: usize) -> Result<i32> {
    Ok((call.number(position)? + (3_u64 << 51) as f64).to_bits() as i32)
}
