//! Cancellation and the memory limit.
//!
//! Luau calls an interrupt at every call, return and loop iteration. Once a script is aborted, every interrupt raises
//! an error, so a script that catches one gets no further than the next.
//!
//! The interrupt is always installed, because it also collects garbage before the heap reaches its limit. If a timer
//! armed it instead, a script would fit its memory or not depending on how late the timer was.

use super::Abort;
use mlua::{Lua, VmState};
use skink_engine::env::memory::{self, CLAIM_STEP, Purpose};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The bytes by which a script may grow the heap, before they are scaled to the memory budget.
pub(super) const MAX_MEMORY: usize = 256 << 20;
/// The bytes that a [`Reservation`] leaves for new pages, of which each size class may need one.
const PAGE_MARGIN: usize = 2 << 20;
/// The least growth of the heap between full collections, in bytes. It also bounds the garbage that a script inherits.
const MIN_COLLECTED: usize = 4 << 20;
/// Between scripts, the heap may keep one part in this many of what a script may use.
const KEPT_PART: usize = 4;
/// The most bytes of heap that one byte of input becomes. In MessagePack it can be a table (up to 64) and a slot in its
/// parent (48 while the parent doubles).
pub(super) const MAX_EXPANSION: usize = 128;

/// The limits of the running script. Sizes are those of the whole heap, in bytes.
#[derive(Default)]
pub(super) struct ScriptLimits {
    cancel_flag: RefCell<Arc<AtomicBool>>,
    abort: RefCell<Option<Abort>>,
    /// The bytes by which each script may grow the heap.
    max_memory: Cell<usize>,
    max_size: Cell<usize>,
    /// The size at which the running script's garbage is collected.
    collection_size: Cell<usize>,
    /// The size after the last collection between scripts.
    idle_size: Cell<usize>,
}

impl ScriptLimits {
    pub(super) fn install(lua: &Lua) -> Rc<ScriptLimits> {
        let limits = Rc::new(ScriptLimits { max_memory: Cell::new(MAX_MEMORY), ..ScriptLimits::default() });
        lua.set_app_data(limits.clone());
        let shared = limits.clone();
        lua.set_interrupt(move |lua| shared.check(lua).map(|()| VmState::Continue));
        limits
    }

    pub(super) fn set_cancel_flag(&self, flag: Arc<AtomicBool>) {
        self.cancel_flag.replace(flag);
    }

    pub(super) fn max_memory(&self) -> usize {
        self.max_memory.get()
    }

    pub(super) fn set_max_memory(&self, bytes: usize) {
        self.max_memory.set(bytes);
    }

    /// Calls `run` under the limits. It must turn a script's ordinary errors into replies, since any `Err` aborts.
    pub(super) fn enforce(&self, lua: &Lua, run: impl FnOnce() -> mlua::Result<()>) -> Result<(), Abort> {
        self.max_size.set(lua.used_memory() + self.max_memory());
        self.schedule_collection(lua);
        let result = lua.set_memory_limit(self.max_size.get()).and_then(|_| run());
        let result = result.and(lua.set_memory_limit(0));
        self.release_garbage(lua);
        match (self.abort.take(), result) {
            (Some(abort), _) => Err(abort),
            (None, Ok(_)) => Ok(()),
            (None, Err(error)) => Err(match root_cause(&error) {
                mlua::Error::MemoryError(_) | mlua::Error::StackError => memory_abort(lua),
                _ => {
                    Abort::Rejected("script failed while the VM handled its result or error, and had no effect".into())
                }
            }),
        }
    }

    /// Collects garbage between scripts, if there may be much of it.
    pub(super) fn release_garbage(&self, lua: &Lua) {
        if lua.used_memory() > self.idle_size.get() + MIN_COLLECTED {
            self.collect(lua);
        }
    }

    /// Collects what has survived between scripts and is garbage now, if that may be much. Otherwise the next script's
    /// limit would begin above it.
    pub(super) fn release_survivors(&self, lua: &Lua) {
        if self.idle_size.get() > MIN_COLLECTED {
            self.collect(lua);
        }
    }

    fn collect(&self, lua: &Lua) {
        if lua.gc_collect().is_ok() {
            self.idle_size.set(lua.used_memory());
        }
    }

    /// Returns whether so much survived the last collection that the variables of libraries must go.
    pub(super) fn keeps_too_much(&self) -> bool {
        self.idle_size.get() > self.max_memory() / KEPT_PART
    }

    /// Returns whether the script is aborted or cancelled.
    #[inline]
    pub(super) fn is_stopped(&self) -> bool {
        self.abort.borrow().is_some() || self.cancel_flag.borrow().load(Ordering::Relaxed)
    }

    /// Returns whether [`check_limits`] would do anything.
    #[inline]
    pub(super) fn is_check_due(&self, lua: &Lua) -> bool {
        self.is_stopped() || self.is_collection_due(lua)
    }

    fn is_collection_due(&self, lua: &Lua) -> bool {
        lua.used_memory() > self.collection_size.get()
    }

    fn check(&self, lua: &Lua) -> mlua::Result<()> {
        if self.is_stopped() {
            return Err(abort(lua, Abort::Rejected("script exceeded the time limit and had no effect".into())));
        }
        // Luau does not collect when an allocation fails, and its incremental collector falls behind on long strings.
        if self.is_collection_due(lua) {
            lua.gc_collect()?;
            memory::claim(Purpose::Request, CLAIM_STEP)
                .map_err(|error| abort(lua, Abort::Rejected(error.to_string())))?;
            self.schedule_collection(lua);
        }
        Ok(())
    }

    fn schedule_collection(&self, lua: &Lua) {
        let size = lua.used_memory();
        self.collection_size.set(size + (self.max_size.get().saturating_sub(size) / 3).max(MIN_COLLECTED));
    }
}

/// Lifts the allocator's limit while Rust builds values that are certain to fit. No Lua code may run meanwhile.
///
/// Under a limit, mlua makes a protected call for each string, table and store, which costs more than the operation.
pub(super) struct Reservation<'a> {
    lua: &'a Lua,
    limit: usize,
}

impl<'a> Reservation<'a> {
    /// Covers the values in `input_len` bytes, of which each takes at least one. Returns `None`, and leaves the limit
    /// in force, if they might not fit.
    pub(super) fn new(lua: &'a Lua, input_len: usize) -> Option<Reservation<'a>> {
        let reservation = Reservation { lua, limit: lua.set_memory_limit(0).ok()? };
        // Any allocation can double the VM's table of strings, to 16 bytes for each string of at least 32.
        let room = reservation.limit.checked_sub(lua.used_memory() * 3 / 2 + PAGE_MARGIN)?;
        (input_len <= room / MAX_EXPANSION).then_some(reservation)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.lua.set_memory_limit(self.limit).expect("a limit that was lifted can be set");
    }
}

/// Fails if the script is cancelled or aborted. Long loops in Rust must call this, because no interrupt reaches them.
pub(super) fn check_limits(lua: &Lua) -> mlua::Result<()> {
    lua.app_data_ref::<Rc<ScriptLimits>>().map_or(Ok(()), |limits| limits.check(lua))
}

/// Aborts the script, and returns an error that unwinds it. The first reason counts.
pub(super) fn abort(lua: &Lua, reason: Abort) -> mlua::Error {
    if let Some(limits) = lua.app_data_ref::<Rc<ScriptLimits>>() {
        limits.abort.borrow_mut().get_or_insert(reason);
    }
    mlua::Error::runtime("aborted")
}

/// Aborts the script as being over the memory limit.
pub(super) fn out_of_memory(lua: &Lua) -> mlua::Error {
    abort(lua, memory_abort(lua))
}

/// Returns the running script's memory limit, in bytes. It also bounds each buffer outside the heap.
pub(super) fn max_memory(lua: &Lua) -> usize {
    lua.app_data_ref::<Rc<ScriptLimits>>().map_or(MAX_MEMORY, |limits| limits.max_memory())
}

fn memory_abort(lua: &Lua) -> Abort {
    Abort::Rejected(format!(
        "script exceeded the memory limit of {} MiB and had no effect; process less data in each call",
        max_memory(lua) >> 20
    ))
}

/// Returns an error without the tracebacks and argument positions that mlua wraps around it.
pub(super) fn root_cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause, .. } | mlua::Error::BadArgument { cause, .. } => root_cause(cause),
        other => other,
    }
}
