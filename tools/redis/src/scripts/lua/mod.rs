//! A metered Lua 5.1 behind a safe interface. All calls to Lua's C API are in this module.
//!
//! It uses mlua's raw bindings, because metering needs a hook on every instruction, its own allocator and a compiler that can be
//! interrupted, and because a library function's error must reach the script as a string.
//!
//! Lua raises errors with `longjmp`, which must not skip a Rust frame that has anything to drop. So [`Stack`] offers only calls that
//! cannot raise one: they use no metamethods, check their arguments first, and never see an allocation fail. A library function
//! returns its error, and `trampoline` raises it once the function's frames are gone.
//!
//! - `stack`: [`Stack`], through which Rust reads and builds Lua values. `arguments`: its checks of a function's arguments.
//! - `instructions`: the price of each instruction.

mod arguments;
mod instructions;
mod stack;

use std::alloc::{self, Layout};
use std::ffi::c_void;
use std::panic::resume_unwind;
use std::ptr::{self, NonNull};
use std::rc::Rc;

use mlua::ffi::{self, lua_State};

use self::stack::Shared;
pub(super) use self::stack::{Error, Function, Index, Kind, Result, Stack};
use super::meter::Meter;
use super::session::Session;

/// The alignment of Lua's blocks.
const ALIGNMENT: usize = 16;

/// A block up to this size is never refused. Lua makes some short messages where it could not handle a failure.
const GRANTED_BYTES: usize = 128;

/// An interpreter.
pub(super) struct Lua {
    state: NonNull<lua_State>,
    /// The state points to it.
    shared: Rc<Shared>,
}

impl Lua {
    /// An interpreter without libraries.
    pub(super) fn new() -> Lua {
        let shared = Rc::new(Shared::new());
        // SAFETY: `allocate` follows Lua's contract, and its data outlives the state.
        let state = unsafe { ffi::lua_newstate(allocate, Rc::as_ptr(&shared).cast_mut().cast()) };
        let state = NonNull::new(state).expect("allocations succeed while no Lua code runs");
        // SAFETY: the state is new. Coroutines inherit the hook.
        unsafe { ffi::lua_sethook(state.as_ptr(), Some(instructions::hook), ffi::LUA_MASKCOUNT, 1) };
        Lua { state, shared }
    }

    pub(super) fn meter(&self) -> &Meter {
        &self.shared.meter
    }

    /// Runs `work` on an empty stack. If a library function has panicked meanwhile, the panic continues here.
    pub(super) fn enter<T>(&self, session: &Session<'_>, work: impl FnOnce(&mut Stack<'_>) -> T) -> T {
        let previous = self.shared.session.replace(ptr::from_ref(session).cast());
        assert!(previous.is_null(), "the interpreter is in use, or was left by a panic");
        // SAFETY: the state is idle, and the session is set until `work` returns.
        let result = work(&mut unsafe { Stack::new(self.state.as_ptr()) });
        // SAFETY: emptying the stack raises no error, and `result` cannot borrow from it.
        unsafe { ffi::lua_settop(self.state.as_ptr(), 0) };
        self.shared.session.set(ptr::null());
        match self.shared.panic.take() {
            Some(panic) => resume_unwind(panic),
            None => result,
        }
    }
}

impl Drop for Lua {
    fn drop(&mut self) {
        // SAFETY: nothing uses the state any more. Scripts cannot create finalizers, so no Lua code runs.
        unsafe { ffi::lua_close(self.state.as_ptr()) };
    }
}

/// Lua's allocator. It refuses only large blocks, and only to Lua's own code. Otherwise the script stops at its next charge.
unsafe extern "C" fn allocate(
    shared: *mut c_void,
    block: *mut c_void,
    old: usize,
    new: usize,
) -> *mut c_void {
    // SAFETY: this is the pointer that `Lua::new` has passed.
    let shared = unsafe { &*shared.cast::<Shared>() };
    if new > old
        && shared.meter.admit_block(old, new).is_err()
        && shared.runs_lua.get()
        && new > GRANTED_BYTES
    {
        return ptr::null_mut();
    }
    let (Ok(before), Ok(after)) =
        (Layout::from_size_align(old, ALIGNMENT), Layout::from_size_align(new, ALIGNMENT))
    else {
        return ptr::null_mut();
    };
    shared.meter.resize(old, new);
    // SAFETY: Lua passes a null block exactly if `old` is 0, and otherwise a block from here with its size.
    let resized = unsafe {
        match (old, new) {
            (0, 0) => return ptr::null_mut(),
            (_, 0) => {
                alloc::dealloc(block.cast(), before);
                return ptr::null_mut();
            }
            (0, _) => alloc::alloc(after),
            _ => alloc::realloc(block.cast(), before, new),
        }
    };
    if resized.is_null() { alloc::handle_alloc_error(after) } else { resized.cast() }
}
