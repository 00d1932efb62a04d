//! The global variables of scripts: runs the prelude, and supplies the functions that it cannot express in Lua.

use super::errors::{self, PRELUDE_CHUNK};
use super::limits::Reservation;
use super::{sha1, to_lua};
use crate::redis::REDIS_VERSION;
use crate::util::hex;
use crate::util::log_limiter::LogLimiter;
use bytes::Bytes;
use mlua::{Function, Lua, LuaString, Table};
use std::cell::Cell;
use std::rc::Rc;

pub(super) struct Environment {
    /// The function that the prelude returns.
    pub(super) runner: Function,
    globals: Table,
    input_names: [LuaString; 2],
    random_state: Rc<Cell<u64>>,
}

impl Environment {
    pub(super) fn install(lua: &Lua) -> mlua::Result<Environment> {
        let random_state = Rc::new(Cell::new(0));
        let drawn = random_state.clone();
        let seeded = random_state.clone();
        let limiter = LogLimiter::default();
        let seed = move |_: &Lua, seed: f64| {
            seeded.set((seed as i64 as u64) << 16 | 0x330e);
            Ok(())
        };
        let log = move |_: &Lua, (level, text): (u8, LuaString)| {
            log(&limiter, level, &errors::excerpt(&text.as_bytes()));
            Ok(())
        };
        let native = lua.create_table_from([
            ("translate", lua.create_function(errors::translate)?),
            ("current_line", lua.create_function(|lua, ()| Ok(errors::current_line(lua)))?),
            ("sha1hex", lua.create_function(|_, text: LuaString| Ok(hex(&sha1(&text.as_bytes()))))?),
            ("random", lua.create_function(move |_, ()| Ok(random(&drawn)))?),
            ("seed", lua.create_function(seed)?),
            ("log", lua.create_function(log)?),
        ])?;
        let number = REDIS_VERSION.split('.').flat_map(str::parse::<u32>).fold(0, |number, part| number << 8 | part);
        native.raw_set("version", REDIS_VERSION)?;
        native.raw_set("version_number", number)?;
        let runner = lua.load(include_str!("prelude.lua")).set_name(PRELUDE_CHUNK).call(native)?;
        let input_names = [lua.create_string("KEYS")?, lua.create_string("ARGV")?];
        Ok(Environment { runner, globals: lua.globals(), input_names, random_state })
    }

    /// Sets `KEYS`, `ARGV` and the random seed for the next script, and freezes the globals.
    pub(super) fn enter(&self, lua: &Lua, keys: &[Bytes], arguments: &[Bytes]) -> mlua::Result<()> {
        self.random_state.set(rand::random());
        let _reservation = Reservation::new(lua, keys.iter().chain(arguments).map(|string| string.len() + 1).sum());
        self.set_inputs([Some(sequence(lua, keys)?), Some(sequence(lua, arguments)?)])?;
        self.globals.set_readonly(true);
        // Lets the prelude call builtins directly. Code that is loaded under this flag keeps the globals that it finds,
        // so it is set only during a run: making the table writable clears it.
        self.globals.set_safeenv(true);
        Ok(())
    }

    /// Drops `KEYS` and `ARGV`, and with them whatever the script stored there.
    pub(super) fn leave(&self, lua: &Lua) -> mlua::Result<()> {
        let _reservation = Reservation::new(lua, 0);
        self.set_inputs([None, None])
    }

    fn set_inputs(&self, tables: [Option<Table>; 2]) -> mlua::Result<()> {
        self.globals.set_readonly(false);
        self.input_names.iter().zip(tables).try_for_each(|(name, table)| self.globals.raw_set(name, table))
    }
}

fn sequence(lua: &Lua, strings: &[Bytes]) -> mlua::Result<Table> {
    to_lua::array(lua, strings.len(), |index| to_lua::string(lua, &strings[index]))
}

/// Returns a number in `[0, 1)` from POSIX's `lrand48`, so that a seed gives the same sequence as in Redis.
fn random(state: &Cell<u64>) -> f64 {
    state.set(state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(11) % (1 << 48));
    f64::from((state.get() >> 17) as i32 % i32::MAX) / f64::from(i32::MAX)
}

fn log(limiter: &LogLimiter, level: u8, text: &str) {
    match level {
        3 if limiter.may_log() => tracing::warn!(?text, "script message"),
        2 if tracing::enabled!(tracing::Level::INFO) && limiter.may_log() => tracing::info!(?text, "script message"),
        ..2 => tracing::debug!(?text, "script message"),
        _ => {}
    }
}
