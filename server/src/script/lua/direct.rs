//! The direct path: values cross between Rust and Luau on Luau's stack. This needs `unsafe`, because the safe calls of
//! mlua create references and protected calls that cost more than most commands.
//!
//! The direct path serves only common cases. For any other it *declines*: it returns `None`, and the safe path does the
//! work with the same result. It never raises a Luau error, because a [`Stack`] rules out each cause:
//!
//! | cause | why it cannot occur |
//! | --- | --- |
//! | an allocation fails | Only a [`Reservation`] allows allocations, and it lifts the allocator's limit. |
//! | a string or table is too large | None is longer than [`MAX_LEN`]. |
//! | the stack overflows | [`SLOTS`] slots are set aside beforehand, and the stack declines when they are used up. |
//! | a key is nil or NaN, or a table is read-only | Keys are checked, and only new tables are written to. |
//! | Lua code fails | None runs: all access is raw, and Luau's collector has no finalizers in Lua. |
//!
//! Errors therefore unwind only [`enter`] and [`interrupt`], while they call the safe path and own nothing.
#![expect(unsafe_code, reason = "Luau's C API; each block says why it is sound")]

use super::limits::{Reservation, ScriptLimits};
use super::run::Run;
use mlua::ffi::{self, lua_State};
use mlua::{Function, Lua};
use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::sync::OnceLock;

/// The most bytes that the direct path converts into one value, or from one. It bounds the growth of the heap between
/// two checks of the limits, and the work that is wasted if the direct path declines halfway.
pub(super) const MAX_LEN: usize = 64 << 10;
/// The name of every [`wrap`]per in a call stack.
pub(super) const WRAPPER_NAME: &CStr = c"skink_direct";
/// The slots of a [`Stack`], which Luau gives to every C function. A level of nesting takes up to two, so this also
/// bounds recursion.
const SLOTS: c_int = ffi::LUA_MINSTACK;

thread_local! {
    /// The [`Run`] that [`with_current`] has lent, or null.
    static CURRENT: Cell<*const ()> = const { Cell::new(ptr::null()) };
}

/// The interrupt of mlua, which is one function for all VMs.
static SAFE_INTERRUPT: OnceLock<ffi::lua_InterruptFunction> = OnceLock::new();

/// Calls `body`, during which [`current`] lends `run`.
pub(super) fn with_current<T>(run: &Run<'_>, body: impl FnOnce() -> T) -> T {
    struct Restore(*const ());
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }
    let _restore = Restore(CURRENT.replace(ptr::from_ref(run).cast()));
    body()
}

/// Lends the run of this thread, if a script is running.
pub(super) fn current<T>(with: impl FnOnce(&Run<'_>) -> T) -> Option<T> {
    // SAFETY: the pointer is set only while `with_current`, further up on this thread's stack, borrows the run. `with`
    // must accept any lifetime, so it can neither keep a reference nor store a shorter one in the run.
    unsafe { CURRENT.get().cast::<Run<'_>>().as_ref() }.map(with)
}

/// Puts [`interrupt`] in front of the interrupt that mlua has installed.
pub(super) fn install_interrupt(lua: &Lua) {
    // SAFETY: the callbacks live as long as the VM, and only this thread uses them.
    let callbacks = lua.exec_raw_lua(|raw| unsafe { &mut *ffi::lua_callbacks(raw.state()) });
    let safe = callbacks.interrupt.replace(interrupt).expect("the limits have installed an interrupt");
    SAFE_INTERRUPT.get_or_init(|| safe);
}

/// Enters mlua only if the limits have something to do. It skips no check, so scripts end where they otherwise would.
unsafe extern "C-unwind" fn interrupt(state: *mut lua_State, gc_state: c_int) {
    // The collector passes its state, and must not be interrupted. Running code passes -1.
    if gc_state < 0
        && current(|run| run.limits.is_check_due(run.lua)) != Some(false)
        && let Some(safe) = SAFE_INTERRUPT.get()
    {
        // SAFETY: these are the arguments with which Luau would have called it. If it raises, this frame owns nothing.
        unsafe { safe(state, gc_state) }
    }
}

/// The common cases of a function that scripts call.
pub(super) trait Shortcut {
    /// Pushes the one result, or declines.
    fn call(run: &Run<'_>, stack: &mut Stack<'_>) -> Option<()>;
}

/// Returns a function that tries `S`, and calls `safe` with the same arguments if that declines.
pub(super) fn wrap<S: Shortcut>(lua: &Lua, safe: Function) -> mlua::Result<Function> {
    // SAFETY: the call is protected, its closure owns nothing, and its one argument becomes the upvalue that `enter`
    // needs. Luau keeps the pointer to the name, which is static.
    unsafe { lua.exec_raw(safe, |state| ffi::lua_pushcclosured(state, enter::<S>, WRAPPER_NAME.as_ptr(), 1)) }
}

unsafe extern "C-unwind" fn enter<S: Shortcut>(state: *mut lua_State) -> c_int {
    // SAFETY: Luau passes the running thread, whose frame holds just the arguments.
    let argument_count = unsafe { ffi::lua_gettop(state) };
    let attempt = |run: &Run<'_>| {
        run.drop_unconverted();
        // SAFETY: the arguments stay until this function returns, and Luau leaves `SLOTS` free slots above them.
        let mut stack = unsafe { Stack::new(state, run.lua, run.limits, 0, argument_count) }?;
        S::call(run, &mut stack).filter(|()| stack.height.get() == 1)
    };
    // A panic must not unwind Luau's frames. It aborts the script, so the safe path then fails at its first check.
    let is_done = current(|run| {
        catch_unwind(AssertUnwindSafe(|| attempt(run))).map_err(|panic| run.defer_panic(panic)) == Ok(Some(()))
    });
    if is_done == Some(true) {
        return 1;
    }
    // SAFETY: the arguments are untouched, there is a free slot above them, and `wrap` has set the upvalue. If the call
    // raises, this frame owns nothing.
    unsafe {
        ffi::lua_settop(state, argument_count);
        ffi::lua_pushvalue(state, ffi::lua_upvalueindex(1));
        ffi::lua_insert(state, 1);
        ffi::lua_call(state, argument_count, ffi::LUA_MULTRET);
        ffi::lua_gettop(state)
    }
}

/// Lends a stack with one argument, outside of a call from Lua. Returns the value that `body` pushed, or else nil.
pub(super) fn with_stack(
    run: &Run<'_>,
    argument: &mlua::Value,
    body: impl FnOnce(&mut Stack<'_>) -> Option<()>,
) -> Option<mlua::Value> {
    // SAFETY: the state is mlua's current thread. `lua_checkstack` does not raise, and makes room for the argument, the
    // stack's slots and the one that mlua needs to pop a value. Only what was pushed here is removed again.
    run.lua.exec_raw_lua(|raw| unsafe {
        let (state, base) = (raw.state(), ffi::lua_gettop(raw.state()));
        if ffi::lua_checkstack(state, SLOTS + 2) == 0 {
            return None;
        }
        let stack = raw.push_value(argument).ok().and_then(|()| Stack::new(state, run.lua, run.limits, base, 1));
        let result = stack.and_then(|mut stack| {
            body(&mut stack)?;
            if stack.height.get() == 0 { Some(mlua::Nil) } else { raw.pop().ok() }
        });
        ffi::lua_settop(state, base);
        result
    })
}

/// A value on the stack, which keeps it alive. Luau's collector does not move strings.
#[derive(Clone, Copy)]
pub(super) enum Value<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    String(&'a [u8]),
    Table(Table<'a>),
    Other,
}

/// The top of a Luau thread's stack: some arguments, and the values that were pushed above them.
pub(super) struct Stack<'a> {
    state: *mut lua_State,
    lua: &'a Lua,
    limits: &'a ScriptLimits,
    /// The index below the first argument.
    base: c_int,
    argument_count: c_int,
    /// The number of values above the arguments. At most [`SLOTS`].
    height: Cell<c_int>,
    reservation: Option<Reservation<'a>>,
}

impl<'a> Stack<'a> {
    /// Declines if the limits need a check. No interrupt precedes a call from a C function such as `table.sort`.
    ///
    /// # Safety
    /// `state` is a running thread of `lua`. Its stack ends with `argument_count` values above the index `base`, which
    /// stay there for `'a`, and has room for [`SLOTS`] more.
    unsafe fn new(
        state: *mut lua_State,
        lua: &'a Lua,
        limits: &'a ScriptLimits,
        base: c_int,
        argument_count: c_int,
    ) -> Option<Stack<'a>> {
        let stack = Stack { state, lua, limits, base, argument_count, height: Cell::new(0), reservation: None };
        (!limits.is_check_due(lua)).then_some(stack)
    }

    pub(super) fn arguments(&self) -> impl ExactSizeIterator<Item = Value<'_>> {
        // SAFETY: the arguments outlive the stack.
        (self.base + 1..self.base + 1 + self.argument_count).map(|index| unsafe { self.value(index) })
    }

    /// Returns the argument, if there is exactly one.
    pub(super) fn argument(&self) -> Option<Value<'_>> {
        self.arguments().next().filter(|_| self.argument_count == 1)
    }

    /// Like [`Stack::argument`] for a string, which can be read while values are pushed.
    pub(super) fn string_argument(&self) -> Option<&'a [u8]> {
        let Value::String(bytes) = self.argument()? else { return None };
        // SAFETY: the arguments stay for `'a`.
        Some(unsafe { &*ptr::from_ref(bytes) })
    }

    /// # Safety
    /// `index` is positive, and the value there stays as long as the result is in use.
    #[inline]
    unsafe fn value(&self, index: c_int) -> Value<'_> {
        // SAFETY: the index is valid. Each value is read as the type that it has, so none is converted or allocated.
        unsafe {
            match ffi::lua_type(self.state, index) {
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let start = ffi::lua_tolstring(self.state, index, &raw mut len);
                    Value::String(std::slice::from_raw_parts(start.cast(), len))
                }
                ffi::LUA_TNUMBER => Value::Number(ffi::lua_tonumber(self.state, index)),
                ffi::LUA_TTABLE => Value::Table(Table { stack: self, index }),
                ffi::LUA_TBOOLEAN => Value::Boolean(ffi::lua_toboolean(self.state, index) != 0),
                ffi::LUA_TNIL => Value::Nil,
                _ => Value::Other,
            }
        }
    }

    /// Counts a value that the caller then pushes. Returns the state, or declines if there is no slot for it.
    fn grow(&mut self) -> Option<*mut lua_State> {
        let height = self.height.get_mut();
        (*height < SLOTS).then(|| *height += 1).map(|()| self.state)
    }

    /// Like [`Stack::grow`], for a string or table of the length `len`.
    fn allocate(&mut self, len: usize) -> Option<*mut lua_State> {
        if self.reservation.is_some() && len <= MAX_LEN { self.grow() } else { None }
    }

    /// Allows strings and tables to be pushed. `input_len` covers all of them, as for a [`Reservation`].
    pub(super) fn reserve(&mut self, input_len: usize) -> Option<()> {
        if self.reservation.is_some() || input_len > MAX_LEN {
            return None;
        }
        self.reservation = Some(Reservation::new(self.lua, input_len)?);
        Some(())
    }

    pub(super) fn push_nil(&mut self) -> Option<()> {
        // SAFETY: `grow` has found a slot.
        self.grow().map(|state| unsafe { ffi::lua_pushnil(state) })
    }

    pub(super) fn push_boolean(&mut self, truth: bool) -> Option<()> {
        // SAFETY: `grow` has found a slot.
        self.grow().map(|state| unsafe { ffi::lua_pushboolean(state, truth.into()) })
    }

    pub(super) fn push_number(&mut self, number: f64) -> Option<()> {
        // SAFETY: `grow` has found a slot.
        self.grow().map(|state| unsafe { ffi::lua_pushnumber(state, number) })
    }

    pub(super) fn push_string(&mut self, bytes: &[u8]) -> Option<()> {
        let state = self.allocate(bytes.len())?;
        // SAFETY: there is a slot, and the allocation cannot fail. Luau copies the bytes.
        unsafe { ffi::lua_pushlstring_(state, bytes.as_ptr().cast(), bytes.len()) };
        Some(())
    }

    /// Pushes an array of `len` elements. `element` pushes each in turn, and gets its index, counted from 0.
    pub(super) fn push_array(
        &mut self,
        len: usize,
        capacity: usize,
        mut element: impl FnMut(&mut Self, usize) -> Option<()>,
    ) -> Option<()> {
        let state = self.allocate(len.max(capacity))?;
        // SAFETY: there is a slot, and the allocation cannot fail.
        unsafe { ffi::lua_createtable(state, capacity as c_int, 0) };
        for index in 0..len {
            self.entry(1, |stack| element(stack, index))?;
            // SAFETY: the new table is below the element. The reservation covers its growth.
            unsafe { ffi::lua_rawseti_(state, -2, index as c_int + 1) };
        }
        Some(())
    }

    /// Pushes a table of `len` entries. `entry` pushes a key, which must be a string, and then its value.
    pub(super) fn push_map(
        &mut self,
        len: usize,
        capacity: usize,
        mut entry: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        let state = self.allocate(len.max(capacity))?;
        // SAFETY: there is a slot, and the allocation cannot fail.
        unsafe { ffi::lua_createtable(state, 0, capacity as c_int) };
        for _ in 0..len {
            self.entry(2, &mut entry)?;
            // SAFETY: the new table is below the key and the value. The reservation covers its growth. A string is a
            // valid key, and any other is popped with its value.
            unsafe {
                if ffi::lua_type(state, -2) != ffi::LUA_TSTRING {
                    ffi::lua_pop(state, 2);
                    return None;
                }
                ffi::lua_rawset(state, -3);
            }
        }
        Some(())
    }

    /// Lets `push` add exactly `count` values, which the caller then pops.
    fn entry(&mut self, count: c_int, push: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let height = self.height.get();
        push(self)?;
        // Strings and keys whose hashes collide can make every entry slow.
        (self.height.get() == height + count && !self.limits.is_stopped()).then(|| self.height.set(height))
    }
}

/// A table on the stack. It borrows the stack, so that nothing is pushed during a traversal.
#[derive(Clone, Copy)]
pub(super) struct Table<'a> {
    stack: &'a Stack<'a>,
    index: c_int,
}

impl Table<'_> {
    /// Returns what the operator `#` does without a metatable.
    pub(super) fn len(self) -> usize {
        // SAFETY: the table is at this index.
        unsafe { ffi::lua_objlen(self.stack.state, self.index) }
    }

    /// Calls `visit` with each key and value in the order of `next`, until it declines. Declines if the table has a
    /// metatable.
    pub(super) fn for_each(self, mut visit: impl FnMut(Value<'_>, Value<'_>) -> Option<()>) -> Option<()> {
        let Table { stack: stack @ &Stack { state, .. }, index } = self;
        let height = stack.height.get();
        // Even an empty table can have millions of slots to skip.
        if height + 2 > SLOTS || stack.limits.is_stopped() {
            return None;
        }
        let top = stack.base + stack.argument_count + height;
        stack.height.set(height + 2);
        // SAFETY: the table is at `index`, and there are two slots above `top` for its metatable, or for a key and a
        // value. Those stay during `visit`, which cannot keep them. Nothing here allocates.
        let result = unsafe {
            let mut result = (ffi::lua_getmetatable(state, index) == 0).then_some(());
            let mut position = 0;
            while result.is_some() {
                position = ffi::lua_rawiter(state, index, position);
                if position < 0 {
                    break;
                }
                result = visit(stack.value(top + 1), stack.value(top + 2));
                ffi::lua_settop(state, top);
            }
            ffi::lua_settop(state, top);
            result
        };
        stack.height.set(height);
        result
    }

    /// Calls `visit` with each element. Declines unless the keys are exactly 1 to [`Table::len`], in that order.
    pub(super) fn for_each_element(self, mut visit: impl FnMut(Value<'_>) -> Option<()>) -> Option<()> {
        let mut count = 0;
        self.for_each(|key, value| {
            count += 1;
            if matches!(key, Value::Number(key) if key == count as f64) { visit(value) } else { None }
        })?;
        (count == self.len()).then_some(())
    }
}
