//! The libraries of `FUNCTION LOAD` in the VM: their compilation, their registration, and calls of their functions.
//!
//! A library's *top level* is its source, run as a script, which registers its functions. The first call runs it, and
//! the library then stays *loaded*, with its variables, until the VM unloads all. The *prelude* is `prelude.lua`, whose
//! `loader` and `runner` run a top level and a function, and catch their errors.

use super::compiler::{FLAGS, Script};
use super::errors;
use super::run::Run;
use super::{Abort, Host, Sha, Vm, direct, libraries, sha1};
use crate::redis::{RequestError, invalid};
use crate::resp::{Arguments, Frame, ReplyWriter};
use bytes::Bytes;
use mlua::{LuaString, Table, Value};
use skink_engine::command::family::library::Function;
use std::cell::RefCell;
use std::collections::HashMap;

/// The function that a [`Script`] calls after it has run as the top level of its library.
#[derive(Debug, Clone)]
pub(crate) struct Callee {
    name: String,
    /// What the statistics of scripts show for the library.
    pub(crate) label: String,
}

/// Identifies a library's source among compiled scripts. It is no script's digest, so `EVAL` cannot reach the library.
pub(crate) fn library_id(source: &[u8]) -> Sha {
    sha1(source).map(|byte| !byte)
}

impl Script {
    /// Turns a compiled library into the call of one of its functions.
    pub(crate) fn calling(self, library: &str, function: &Function) -> Script {
        let callee = Callee { name: function.name.clone(), label: format!("#!lua name={library}") };
        Script { callee: Some(Box::new(callee)), ..self.with_flags(&function.flags) }
    }
}

/// The loaded libraries, by their [ids](library_id).
pub(super) type Loaded = RefCell<HashMap<Sha, Library>>;

/// What a loaded library keeps between its calls.
pub(super) struct Library {
    /// The prelude's table of its functions.
    functions: Table,
    settings: libraries::Settings,
}

/// The host of a library's top level, which may run no commands.
struct Loading;

const NO_COMMANDS: &str = "commands can only be called inside a function, not while its library is loaded";

impl Host for Loading {
    fn call(&mut self, _: Arguments) -> Result<Frame, Abort> {
        Ok(Frame::error(format!("ERR {NO_COMMANDS}")))
    }

    fn is_allowed(&self, _: Arguments) -> Result<bool, RequestError> {
        Err(invalid(NO_COMMANDS))
    }
}

/// The top level of a library has failed. This is the error reply, with its code.
struct LoadError(String);

impl Vm {
    /// Compiles and caches a library. `Err` is the error reply.
    pub(crate) fn compile_library(&mut self, source: &[u8]) -> Result<Script, RequestError> {
        let script = Script::compile_library(&self.lua, library_id(source), source)?;
        self.keep(&script);
        Ok(script)
    }

    /// Runs the top level of a compiled library, and returns the functions that it registers, or the error reply.
    ///
    /// # Errors
    /// The library has exceeded a limit.
    pub(crate) fn register(&mut self, library: &Script) -> Result<Result<Vec<Function>, RequestError>, Abort> {
        let mut functions = Ok(Vec::new());
        self.limits.enforce(&self.lua, || {
            let loaded = self.load(library);
            self.environment.leave(&self.lua)?;
            functions = match loaded? {
                Ok(registered) => {
                    Ok(registered.sequence_values().map(|it| describe(&it?)).collect::<Result<_, _>>()?)
                }
                Err(LoadError(text)) => Err(invalid(format!("Error registering functions: {text}"))),
            };
            Ok(())
        })?;
        Ok(functions.and_then(|it| if it.is_empty() { Err(invalid("No functions registered")) } else { Ok(it) }))
    }

    /// Runs the top level of a library. Returns the prelude's table of its functions, or its error.
    fn load(&self, library: &Script) -> mlua::Result<Result<Table, LoadError>> {
        libraries::reset(&self.lua);
        self.environment.enter_library(&self.lua)?;
        let mut host = Loading;
        let run = Run::new(&self.lua, &self.limits, &mut host);
        let result = direct::with_current(&run, || self.environment.loader.call(&library.function));
        run.resume_panic();
        Ok(match result? {
            (true, Value::Table(registered)) => Ok(registered),
            (_, error) => Err(LoadError(errors::in_library(&error))),
        })
    }

    /// Resets the variables of all libraries.
    pub(crate) fn unload_libraries(&self) {
        if !self.loaded.take().is_empty() {
            self.limits.release_survivors(&self.lua);
        }
    }

    /// Returns the table of a library's functions, and loads the library if necessary.
    fn functions_of(&self, library: &Script) -> mlua::Result<Result<Table, LoadError>> {
        if let Some(loaded) = self.loaded.borrow().get(&library.sha) {
            libraries::replace_settings(&self.lua, loaded.settings);
            return self.environment.enter_library(&self.lua).map(|()| Ok(loaded.functions.clone()));
        }
        let keep = |functions: &Table| Library { functions: functions.clone(), settings: Default::default() };
        Ok(self.load(library)?.inspect(|functions| _ = self.loaded.borrow_mut().insert(library.sha, keep(functions))))
    }

    /// Calls a function of a library, and writes the reply.
    pub(super) fn call_function(
        &self,
        (library, callee): (&Script, &Callee),
        inputs: [&[Bytes]; 2],
        run: &Run<'_>,
        reply: &mut ReplyWriter<'_>,
    ) -> mlua::Result<()> {
        let entry = self.functions_of(library)?.and_then(|registered| {
            let entry = registered.raw_get::<Table>(callee.name.to_ascii_lowercase());
            entry.map_err(|_| LoadError("ERR the library has not registered this function again".into()))
        });
        let callback: mlua::Function = match entry {
            Ok(entry) => entry.raw_get("callback")?,
            Err(LoadError(text)) => {
                reply.error(text);
                return Ok(());
            }
        };
        let [keys, arguments] = self.environment.tables(&self.lua, self.has_direct_path.then_some(run), inputs)?;
        let (succeeded, result, line): (bool, Value, Option<usize>) =
            direct::with_current(run, || self.environment.runner.call((callback, keys, arguments)))?;
        if let Some(loaded) = self.loaded.borrow_mut().get_mut(&library.sha) {
            loaded.settings = libraries::replace_settings(&self.lua, Default::default());
        }
        if succeeded {
            return self.write_result(run, &result, reply);
        }
        reply.error(format!(
            "{} script: {}, on @user_function:{}.",
            errors::in_library(&result),
            callee.name,
            line.unwrap_or(1)
        ));
        Ok(())
    }
}

/// Converts an entry of the prelude's table, which has checked and bounded its fields.
fn describe(entry: &Table) -> mlua::Result<Function> {
    let (description, flags): (Option<LuaString>, Table) = (entry.raw_get("description")?, entry.raw_get("flags")?);
    let flags = FLAGS.into_iter().filter(|flag| flags.raw_get(*flag).unwrap_or(false));
    Ok(Function {
        name: entry.raw_get("name")?,
        description: description.map(|text| text.as_bytes().to_vec()),
        flags: flags.map(String::from).collect(),
    })
}
