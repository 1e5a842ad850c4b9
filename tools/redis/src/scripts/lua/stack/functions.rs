//! Calls from Lua into Rust and back, and the compiler.

use std::ffi::{CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{mem, ptr, slice};

use mlua::ffi::{self, lua_CFunction, lua_State};

use super::{Error, Function, Index, Kind, Result, Shared, Stack};
use crate::scripts::meter::Limit;

/// The price of calling a library function.
const CALL_WORK: usize = 3;
/// The compiler gets its source in pieces of this size, and one unit of work is charged for each byte.
const SOURCE_PIECE_BYTES: usize = 256;
/// The upvalues of a `trampoline` that are its own: the [`Function`], and the C function that follows it.
const OWN_UPVALUES: c_int = 2;

impl Stack<'_> {
    /// Pops `upvalues` values, and pushes a function that keeps them.
    pub(crate) fn push_function(&mut self, function: Function, upvalues: Index) -> Result<Index> {
        self.push_trampoline(function, None, upvalues)
    }

    /// Replaces the C function at the top with one that runs `before` first, which may change its arguments. Neither has upvalues.
    pub(crate) fn precede(&mut self, before: Function) -> Result<Index> {
        assert_eq!(self.kind(self.top()), Kind::Function);
        // SAFETY: the index is valid.
        let original = unsafe { ffi::lua_tocfunction(self.state, -1) };
        self.pop();
        self.push_trampoline(before, original, 0)
    }

    fn push_trampoline(
        &mut self,
        first: Function,
        then: Option<lua_CFunction>,
        upvalues: Index,
    ) -> Result<Index> {
        self.release(upvalues);
        let index = self.top() - upvalues + 1;
        for pointer in [then.map_or(ptr::null_mut(), |then| then as *mut c_void), first as *mut c_void] {
            // SAFETY: there is room.
            self.push(|state| unsafe { ffi::lua_pushlightuserdata(state, pointer) })?;
            self.insert(index);
        }
        // SAFETY: the upvalues are on the stack, and the closure takes their place.
        unsafe { ffi::lua_pushcclosure(self.state, trampoline, OWN_UPVALUES + upvalues) };
        Ok(index)
    }

    /// Pushes an upvalue of the running function, from 1.
    pub(crate) fn push_upvalue(&mut self, n: Index) -> Result<Index> {
        // SAFETY: there is room, and an upvalue that does not exist reads as nil.
        self.push(|state| unsafe { ffi::lua_pushvalue(state, ffi::lua_upvalueindex(OWN_UPVALUES + n)) })
    }

    /// Pops a value into an upvalue of the running function.
    pub(crate) fn set_upvalue(&mut self, n: Index) {
        let index = ffi::lua_upvalueindex(OWN_UPVALUES + n);
        self.release(1);
        // SAFETY: the upvalue exists, and there is a value.
        unsafe {
            assert!(n > 0 && ffi::lua_type(self.state, index) != ffi::LUA_TNONE);
            ffi::lua_replace(self.state, index);
        }
    }

    /// Makes room in a coroutine for the values that it is about to get. If Lua did that itself and had no memory, it would end the process.
    pub(crate) fn reserve_in(&mut self, thread: Index, values: Index) {
        if self.kind(thread) == Kind::Thread {
            // SAFETY: the value is a thread. If this is more than a stack may hold, nothing happens, and Lua reports that later.
            unsafe { ffi::lua_checkstack(ffi::lua_tothread(self.state, thread), values) };
        }
    }

    /// Calls a value with those above it. Its results take their place, or its error does.
    pub(crate) fn call(&mut self, function: Index) -> Result<()> {
        self.call_handled(function, 0)
    }

    /// Like [`Stack::call`], without arguments and results beyond the first. An error comes with its line, or 0.
    pub(crate) fn run(&mut self) -> std::result::Result<Index, (Error, c_int)> {
        let function = self.top();
        self.shared.line.set(0);
        let mut run = || {
            // SAFETY: there is room.
            self.push(|state| unsafe { ffi::lua_pushcfunction(state, note_line) })?;
            self.insert(function);
            self.call_handled(function + 1, function)?;
            if self.top() == function { self.push_nil() } else { Ok(function + 1) }
        };
        let result = run().inspect(|result| self.truncate(*result));
        result.map_err(|error| (error, self.shared.line.get()))
    }

    fn call_handled(&mut self, function: Index, handler: Index) -> Result<()> {
        let arguments = self.top() - function;
        assert!(arguments >= 0);
        self.release(arguments + 1);
        self.charge(CALL_WORK)?;
        // SAFETY: the function and its arguments are on the stack, and the call is protected.
        self.as_lua(|state| unsafe { ffi::lua_pcall(state, arguments, ffi::LUA_MULTRET, handler) })
    }

    /// Compiles source text, and pushes the function or the error. Bytecode is refused, because it is not safe to load.
    pub(crate) fn compile(&mut self, source: &[u8], name: &[u8]) -> Result<()> {
        if source.starts_with(b"\x1b") {
            return self.push_text("attempt to load a binary chunk").and(Err(Error::Thrown));
        }
        let name = CString::new(name.split(|byte| *byte == 0).next().unwrap_or_default()).unwrap_or_default();
        let mut pieces = source.chunks(SOURCE_PIECE_BYTES);
        self.push(|_| {})?;
        // SAFETY: there is room, `read_piece` gets the data that it expects, and the compiler is protected.
        self.as_lua(|state| unsafe {
            ffi::lua_load(state, read_piece, (&raw mut pieces).cast(), name.as_ptr())
        })
    }

    /// Runs a protected function of Lua's, which returns a status.
    fn as_lua(&mut self, protected: impl FnOnce(*mut lua_State) -> c_int) -> Result<()> {
        self.shared.runs_lua.set(true);
        let status = protected(self.state);
        self.shared.runs_lua.set(false);
        self.meter.proceed()?;
        if status == 0 { Ok(()) } else { Err(Error::Thrown) }
    }
}

/// Gives the compiler more source, or ends it early if the script is stopped.
unsafe extern "C-unwind" fn read_piece(
    state: *mut lua_State,
    data: *mut c_void,
    len: *mut usize,
) -> *const c_char {
    // SAFETY: `Stack::compile` passes its iterator, and Lua a place for the length.
    unsafe {
        let piece = (*data.cast::<slice::Chunks<'_, u8>>()).next();
        let piece = piece.filter(|piece| Shared::of(state).meter.charge(piece.len()).is_ok());
        *len = piece.map_or(0, <[u8]>::len);
        piece.map_or(ptr::null(), |piece| piece.as_ptr().cast())
    }
}

/// An error handler that notes the line of the nearest Lua function.
unsafe extern "C-unwind" fn note_line(state: *mut lua_State) -> c_int {
    // SAFETY: zero is valid for all fields of the record, and asking for a line raises no error.
    unsafe {
        let mut record: ffi::lua_Debug = mem::zeroed();
        for level in 1..4 {
            if record.currentline <= 0 && ffi::lua_getstack(state, level, &mut record) != 0 {
                ffi::lua_getinfo(state, c"l".as_ptr(), &mut record);
            }
        }
        Shared::of(state).line.set(record.currentline.max(0));
    }
    1
}

/// How a library function has ended. It has nothing to drop, and an error's value is at the top of the stack.
#[derive(Clone, Copy)]
enum Exit {
    Results(Index),
    Thrown,
    Message,
    Argument(Index),
}

/// The C function behind every [`Function`].
unsafe extern "C-unwind" fn trampoline(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it only while the interpreter is entered, with the upvalues from `push_trampoline`. Whatever raises an error
    // here skips only this frame, which has nothing to drop.
    unsafe {
        let upvalue = |n| ffi::lua_touserdata(state, ffi::lua_upvalueindex(n));
        let exit = run_function(Stack::new(state), mem::transmute::<*mut c_void, Function>(upvalue(1)));
        match (exit, mem::transmute::<*mut c_void, Option<lua_CFunction>>(upvalue(2))) {
            (Exit::Results(_), Some(then)) => then(state),
            (Exit::Results(count), None) => count,
            (Exit::Thrown, _) => ffi::lua_error(state),
            (Exit::Message, _) => ffi::luaL_error(state, c"%s".as_ptr(), ffi::lua_tostring(state, -1)),
            (Exit::Argument(n), _) => ffi::luaL_argerror(state, n, ffi::lua_tostring(state, -1)),
        }
    }
}

#[inline]
fn run_function(mut stack: Stack<'_>, function: Function) -> Exit {
    let shared = stack.shared;
    shared.runs_lua.set(false);
    let result = catch_unwind(AssertUnwindSafe(|| {
        stack.charge(CALL_WORK + stack.top() as usize / 2)?;
        let result = function(&mut stack);
        let needed = if matches!(result, Err(Error::Thrown)) { 1 } else { *result.as_ref().unwrap_or(&0) };
        assert!((0..=stack.top()).contains(&needed));
        result
    }));
    let result = result.unwrap_or_else(|panic| {
        shared.panic.set(Some(panic));
        Err(shared.meter.stop(Limit::Work).into())
    });
    let mut leave = |message: &str, exit| {
        stack.pinned = 0;
        stack.truncate(0);
        // SAFETY: the stack is empty, so there is room.
        unsafe { ffi::lua_pushlstring_(stack.state, message.as_ptr().cast(), message.len()) };
        exit
    };
    let exit = match result {
        Ok(count) => Exit::Results(count),
        Err(Error::Thrown) => Exit::Thrown,
        Err(Error::Stopped) => leave("", Exit::Thrown),
        Err(Error::Message(message)) => leave(&message, Exit::Message),
        Err(Error::Argument(n, message)) => leave(&message, Exit::Argument(n)),
    };
    shared.runs_lua.set(true);
    exit
}
