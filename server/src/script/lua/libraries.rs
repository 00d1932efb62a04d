//! The libraries that Redis adds to Lua: `cjson`, `cmsgpack`, `bit` and `struct`.
//!
//! The VM neither interrupts these functions nor counts their buffers, so they check the deadline in their loops and
//! bound their output, recursion and results. They never call Lua code, not even a metamethod.

mod bit;
mod call;
mod json;
mod json_decode;
mod json_encode;
mod msgpack;
mod structs;
#[cfg(test)]
mod tests;

pub(super) use json::Settings;

use super::direct::{self, Shortcut};
use super::{check_limits, out_of_memory};
use mlua::{Lua, Table};

/// The deepest nesting of tables that is encoded or decoded. Each level uses the native stack.
const MAX_DEPTH: i32 = 1000;

/// Sets the four globals. Fails only if the VM is out of memory.
pub(super) fn install(lua: &Lua) -> mlua::Result<()> {
    let globals = lua.globals();
    let settings = json::SharedSettings::default();
    globals.raw_set("cjson", json::library(lua, &settings)?)?;
    lua.set_app_data(settings);
    globals.raw_set("cmsgpack", msgpack::library(lua)?)?;
    globals.raw_set("bit", bit::library(lua)?)?;
    globals.raw_set("struct", structs::library(lua)?)
}

/// Adds the direct path to `cjson.encode` and `cmsgpack.unpack`.
pub(super) fn install_direct_path(lua: &Lua) -> mlua::Result<()> {
    fn wrap<S: Shortcut>(lua: &Lua, library: &str, name: &str) -> mlua::Result<()> {
        let library: Table = lua.globals().raw_get(library)?;
        library.raw_set(name, direct::wrap::<S>(lua, library.raw_get(name)?)?)
    }
    wrap::<json_encode::Encode>(lua, "cjson", "encode")?;
    wrap::<msgpack::Unpack>(lua, "cmsgpack", "unpack")
}

/// Restores the default settings of `cjson`, so that no script depends on those that ran before it.
pub(super) fn reset(lua: &Lua) {
    replace_settings(lua, Settings::default());
}

/// Sets the settings of `cjson`, and returns the previous ones.
pub(super) fn replace_settings(lua: &Lua, settings: Settings) -> Settings {
    lua.app_data_ref::<json::SharedSettings>().map_or(settings, |shared| shared.replace(settings))
}
