//! The sandboxed Luau VM that runs scripts. It reaches the database only through a [`Host`].
//!
//! All scripts share one VM. Everything that a script can reach is read-only or is replaced before the next script, so
//! no state passes between them. Only a function library keeps its own variables. The *prelude*, `lua/prelude.lua`, runs
//! once in each VM and lists what they can reach.
//!
//! Values cross into and out of the VM on two paths. The safe path uses mlua, and handles every case. The direct path
//! is a shortcut for the common ones.

mod compiler;
mod dialect;
mod direct;
mod environment;
mod errors;
mod from_lua;
mod function;
mod libraries;
mod limits;
mod literals;
mod run;
mod to_lua;

#[cfg(test)]
mod tests;

pub use compiler::Script;
pub(super) use compiler::check_source_len;
pub(super) use function::library_id;
pub(crate) use skink_protocol::library::{MAX_SOURCE_LEN, library_name};

use crate::redis::RequestError;
use crate::resp::{Arguments, Frame, ReplyWriter};
use bytes::Bytes;
use compiler::Cache;
use environment::Environment;
use from_lua::ReplyEncoder;
use function::Loaded;
use limits::{MAX_MEMORY, ScriptLimits, check_limits, out_of_memory};
use mlua::{Lua, LuaOptions, StdLib, Value};
use run::Run;
use sha1::{Digest, Sha1};
use skink_engine::env::memory::MemoryBudget;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The stack that a VM's thread needs, in bytes. Only hostile scripts touch more than a small part of it.
///
/// Luau's parser limits nesting, but parentheses around long chains such as `a.b.c` still give a syntax tree one level
/// for every two bytes of source. The compiler recurses over that tree, with about 1 KiB per level if unoptimized.
/// This is twice as much.
pub const STACK_SIZE: usize = MAX_SOURCE_LEN / 2 * 2048;

/// The SHA-1 digest of a script's source, which identifies the script.
pub type Sha = [u8; 20];

/// Returns the digest of `source`.
pub fn sha1(source: &[u8]) -> Sha {
    Sha1::digest(source).into()
}

/// Ends a script at once and without effects; the script cannot catch it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Abort {
    /// The call has exceeded a limit, or cannot run as it is. Holds the reason, without an error code.
    Rejected(String),
    /// A condition of the server, or a key that it does not serve, has ended the call. Holds the reply, with its code.
    Unavailable(String),
}

/// Executes a script's commands. `arguments` always starts with the command's name.
pub trait Host {
    /// Serves `redis.call` and `redis.pcall`. An error that the script may catch is a [`Frame::Error`].
    fn call(&mut self, arguments: Arguments) -> Result<Frame, Abort>;

    /// Serves `redis.acl_check_cmd`. `Err` is the error to raise.
    fn is_allowed(&self, arguments: Arguments) -> Result<bool, RequestError>;
}

/// A VM and its compiled scripts. It stays on the thread that created it, which needs a stack of [`STACK_SIZE`].
pub struct Vm {
    cache: Cache,
    loaded: Loaded,
    environment: Environment,
    encoder: ReplyEncoder,
    limits: Rc<ScriptLimits>,
    has_direct_path: bool,
    lua: Lua,
}

impl Vm {
    /// Creates a VM, and runs the prelude in it.
    pub fn new() -> mlua::Result<Vm> {
        Vm::create(true)
    }

    /// Creates a VM that uses only the safe path, with which tests compare the direct path.
    pub fn without_direct_path() -> mlua::Result<Vm> {
        Vm::create(false)
    }

    fn create(has_direct_path: bool) -> mlua::Result<Vm> {
        let standard = StdLib::COROUTINE | StdLib::MATH | StdLib::OS | StdLib::STRING | StdLib::TABLE;
        let lua = Lua::new_with(standard, LuaOptions::new())?;
        let limits = ScriptLimits::install(&lua);
        libraries::install(&lua)?;
        if has_direct_path {
            direct::install_interrupt(&lua);
            libraries::install_direct_path(&lua)?;
        }
        let environment = Environment::install(&lua, has_direct_path)?;
        let encoder = ReplyEncoder::new(&lua)?;
        Ok(Vm {
            cache: Cache::default(),
            loaded: Loaded::default(),
            environment,
            encoder,
            limits,
            has_direct_path,
            lua,
        })
    }

    /// Returns the bytes of the heap.
    pub fn used_memory(&self) -> usize {
        self.lua.used_memory()
    }

    /// From now on, running code aborts as soon as `flag` is set.
    pub fn set_cancel_flag(&mut self, flag: Arc<AtomicBool>) {
        self.limits.set_cancel_flag(flag);
    }

    /// From now on, scripts have the memory limit scaled to `memory`.
    pub fn set_memory_limit(&mut self, memory: MemoryBudget) {
        self.limits.set_max_memory(memory.scale(MAX_MEMORY));
    }

    /// Returns a compiled script, unless the bounded cache has dropped it.
    pub fn cached(&mut self, sha: &Sha) -> Option<Script> {
        self.cache.get(sha)
    }

    /// Returns a number that is higher for more recently compiled or fetched scripts, or 0 if the script is not cached.
    pub fn last_use(&self, sha: &Sha) -> u64 {
        self.cache.last_use(sha)
    }

    /// Compiles and caches a script, which may start with a `#!lua` line. `Err` is the error reply.
    pub fn compile(&mut self, sha: Sha, source: &[u8]) -> Result<Script, RequestError> {
        let script = Script::compile(&self.lua, sha, source)?;
        self.keep(&script);
        Ok(script)
    }

    /// Caches a compiled script.
    fn keep(&mut self, script: &Script) {
        self.cache.insert(script.clone());
        self.limits.release_garbage(&self.lua);
    }

    /// Runs a script or function that this VM compiled, and writes exactly one reply: its result or its error.
    ///
    /// # Errors
    /// The script exceeded a limit, or the host aborted it. Discard its effects and whatever was written to `reply`.
    pub fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        host: &mut dyn Host,
        reply: &mut ReplyWriter<'_>,
    ) -> Result<(), Abort> {
        libraries::reset(&self.lua);
        let run = Run::new(&self.lua, &self.limits, host);
        let direct = self.has_direct_path.then_some(&run);
        let result = self.limits.enforce(&self.lua, || {
            let result = match &script.callee {
                Some(callee) => self.call_function((script, callee), [keys, arguments], &run, reply),
                None => {
                    let entered = self.environment.enter(&self.lua, direct, keys, arguments);
                    entered.and_then(|()| self.call(script, &run, reply))
                }
            };
            result.and(self.environment.leave(&self.lua))
        });
        run.resume_panic();
        if self.limits.keeps_too_much() {
            self.unload_libraries();
        }
        result
    }

    /// Runs a script under the prelude's `runner`, which catches its errors, and writes its result or its error.
    fn call(&self, script: &Script, run: &Run<'_>, reply: &mut ReplyWriter<'_>) -> mlua::Result<()> {
        let (succeeded, result, line): (bool, Value, Option<usize>) =
            direct::with_current(run, || self.environment.runner.call(&script.function))?;
        if succeeded {
            return self.write_result(run, &result, reply);
        }
        reply.error(errors::reply(&result, &script.sha, line));
        Ok(())
    }

    #[inline]
    fn write_result(&self, run: &Run<'_>, result: &Value, reply: &mut ReplyWriter<'_>) -> mlua::Result<()> {
        if self.has_direct_path && from_lua::write_directly(run, result, reply).is_some() {
            return Ok(());
        }
        self.encoder.write(&self.lua, result, run.version(), reply)
    }
}
