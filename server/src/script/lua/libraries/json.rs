//! `cjson`: its functions and settings.

use super::call::{LibraryCall, define};
use super::{MAX_DEPTH, json_decode, json_encode};
use mlua::{Lua, MultiValue, Result, Table, Value};
use std::{cell::Cell, rc::Rc};

/// A table is an array, even if it is empty, if this field of its metatable is true.
pub(super) const ARRAY_MARKER: &str = "__is_cjson_array";

/// The settings of one instance of the library, shared by its functions.
pub(super) type SharedSettings = Rc<Cell<Settings>>;

#[derive(Clone, Copy, PartialEq)]
pub(in crate::script::lua) struct Settings {
    /// Whether an excessively sparse array becomes an object rather than an error.
    pub sparse_convert: bool,
    /// An array is excessively sparse if it is longer than this multiple of its entries, unless this is 0.
    pub sparse_ratio: i32,
    /// No array of up to this length is excessively sparse.
    pub sparse_safe: i32,
    pub encode_depth: i32,
    pub decode_depth: i32,
    /// Significant decimal digits.
    pub precision: i32,
    /// Whether NaN and infinities are written or refused. `None` replaces them with null.
    pub encode_invalid: Option<bool>,
    /// Whether NaN, infinities, hexadecimal numbers, plus signs and leading zeros are read.
    pub decode_invalid: bool,
    /// Whether decoded arrays get the [`ARRAY_MARKER`].
    pub mark_arrays: bool,
    /// Has no effect.
    keep_buffer: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            sparse_convert: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encode_depth: MAX_DEPTH,
            decode_depth: MAX_DEPTH,
            precision: 14,
            encode_invalid: Some(false),
            decode_invalid: true,
            mark_arrays: false,
            keep_buffer: true,
        }
    }
}

/// Changes a setting unless its argument is nil, and returns its value.
type Setter = fn(&LibraryCall, &mut Settings) -> Result<Value>;

/// The configuration functions, with one setter for each argument.
const CONFIGURATION: [(&str, &[Setter]); 8] = [
    ("decode_array_with_array_mt", &[|call, settings| switch(call, &mut settings.mark_arrays)]),
    ("decode_invalid_numbers", &[|call, settings| switch(call, &mut settings.decode_invalid)]),
    ("decode_max_depth", &[|call, settings| integer(call, 1, &mut settings.decode_depth, 1, i32::MAX)]),
    ("encode_invalid_numbers", &[|call, settings| switch_or_null(call, &mut settings.encode_invalid)]),
    ("encode_keep_buffer", &[|call, settings| switch(call, &mut settings.keep_buffer)]),
    ("encode_max_depth", &[|call, settings| integer(call, 1, &mut settings.encode_depth, 1, i32::MAX)]),
    ("encode_number_precision", &[|call, settings| integer(call, 1, &mut settings.precision, 1, 14)]),
    (
        "encode_sparse_array",
        &[
            |call, settings| switch(call, &mut settings.sparse_convert),
            |call, settings| integer(call, 2, &mut settings.sparse_ratio, 0, i32::MAX),
            |call, settings| integer(call, 3, &mut settings.sparse_safe, 0, i32::MAX),
        ],
    ),
];

pub(super) fn library(lua: &Lua, shared: &SharedSettings) -> Result<Table> {
    let library = lua.create_table_from([("_NAME", "cjson"), ("_VERSION", "2.1.0")])?;
    library.raw_set("null", Value::NULL)?;
    define(lua, &library, "new", |call| self::library(call.lua, &SharedSettings::default()))?;
    let conversion = |name, convert: fn(&LibraryCall, Settings) -> Result<Value>| {
        let shared = shared.clone();
        define(lua, &library, name, move |call| match call.arguments.len() {
            1 => convert(&call, shared.get()),
            _ => Err(call.bad_argument(1, "expected 1 argument")),
        })
    };
    conversion("encode", |call, settings| json_encode::encode(call.lua, settings, call.value(1)).map(Value::String))?;
    conversion("decode", |call, settings| json_decode::decode(call.lua, settings, &call.bytes(1)?))?;
    for (name, setters) in CONFIGURATION {
        let shared = shared.clone();
        define(lua, &library, name, move |call| {
            if call.arguments.len() > setters.len() {
                return Err(call.bad_argument(setters.len() + 1, "found too many arguments"));
            }
            let mut settings = shared.get();
            let values: Result<MultiValue> = setters.iter().map(|set| set(&call, &mut settings)).collect();
            shared.set(settings);
            values
        })?;
    }
    Ok(library)
}

fn integer(call: &LibraryCall, position: usize, setting: &mut i32, min: i32, max: i32) -> Result<Value> {
    let value = call.integer_or(position, *setting)?;
    if !(min..=max).contains(&value) {
        return Err(call.bad_argument(1, format_args!("expected integer between {min} and {max}")));
    }
    *setting = value;
    Ok(Value::Number((*setting).into()))
}

fn switch(call: &LibraryCall, setting: &mut bool) -> Result<Value> {
    *setting = match call.value(1) {
        Value::Nil => *setting,
        Value::Boolean(is_on) => *is_on,
        _ => match &*call.bytes(1)? {
            b"on" => true,
            b"off" => false,
            other => {
                let shown = other.get(..128).unwrap_or(other).escape_ascii();
                return Err(call.bad_argument(1, format_args!("invalid option '{shown}'")));
            }
        },
    };
    Ok(Value::Boolean(*setting))
}

fn switch_or_null(call: &LibraryCall, setting: &mut Option<bool>) -> Result<Value> {
    match call.value(1) {
        Value::Nil => {}
        Value::String(text) if *text == "null" => *setting = None,
        _ => *setting = switch(call, &mut false)?.as_boolean(),
    }
    setting.map_or_else(|| call.lua.create_string("null").map(Value::String), |is_on| Ok(Value::Boolean(is_on)))
}
