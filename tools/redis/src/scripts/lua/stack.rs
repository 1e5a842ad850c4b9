//! Lua's stack, as a library function or the interpreter's owner sees it.

use std::any::Any;
use std::cell::Cell;
use std::ffi::{CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{mem, ptr, slice};

use mlua::ffi::{self, lua_CFunction, lua_State};

use crate::scripts::meter::{COPIED_BYTES, Limit, Meter};
use crate::scripts::session::Session;

/// The price of calling a library function.
const CALL_WORK: usize = 3;
/// The compiler gets its source in pieces of this size, and one unit of work is charged for each byte.
const SOURCE_PIECE_BYTES: usize = 256;
/// The upvalues of a `trampoline` that are its own: the [`Function`], and the C function that follows it.
const OWN_UPVALUES: c_int = 2;

/// A position on the stack, from 1. A function's arguments come first.
pub(crate) type Index = c_int;

/// A library function. It returns how many values at the top of the stack are its results.
pub(crate) type Function = fn(&mut Stack<'_>) -> Result<Index>;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Why a library function fails.
#[derive(Debug)]
pub(crate) enum Error {
    /// The script has reached a limit. The meter knows which.
    Stopped,
    /// Lua adds the position in the script.
    Message(Box<str>),
    /// Lua adds the position, the function's name and the argument's number.
    Argument(Index, Box<str>),
    /// The error is the value at the top of the stack.
    Thrown,
}

impl Error {
    pub(crate) fn new(message: impl ToString) -> Error {
        Error::Message(message.to_string().into())
    }
}

impl From<Limit> for Error {
    fn from(_: Limit) -> Error {
        Error::Stopped
    }
}

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The index is beyond the top.
    Absent,
    Nil,
    Boolean,
    /// `cjson.null`, the only userdata.
    Null,
    Number,
    Text,
    Table,
    Function,
    Thread,
}

/// What all coroutines and callbacks of one interpreter share.
pub(super) struct Shared {
    pub(super) meter: Meter,
    /// Whether Lua's own code is running, which can cope with an allocation that fails.
    pub(super) runs_lua: Cell<bool>,
    /// A [`Session`], while the interpreter is entered.
    pub(super) session: Cell<*const c_void>,
    pub(super) panic: Cell<Option<Box<dyn Any + Send>>>,
    /// Where the script has failed; 0 if that is unknown.
    line: Cell<c_int>,
}

impl Shared {
    pub(super) fn new() -> Shared {
        Shared {
            meter: Meter::new(),
            runs_lua: Cell::new(false),
            session: Cell::new(ptr::null()),
            panic: Cell::new(None),
            line: Cell::new(0),
        }
    }

    /// # Safety
    ///
    /// The state must belong to a [`Lua`](super::Lua) that outlives `'a`.
    #[inline]
    pub(super) unsafe fn of<'a>(state: *mut lua_State) -> &'a Shared {
        let mut shared = ptr::null_mut();
        // SAFETY: the allocator's data is the `Shared`.
        unsafe {
            ffi::lua_getallocf(state, &mut shared);
            &*shared.cast()
        }
    }
}

/// The stack of one call. An index that breaks a method's condition is a bug, and panics.
pub(crate) struct Stack<'a> {
    state: *mut lua_State,
    shared: &'a Shared,
    pub(crate) meter: &'a Meter,
    pub(crate) session: &'a Session<'a>,
    /// Lua has room for values up to this index.
    room: Index,
    /// The values up to this index stay, because their bytes are borrowed.
    pinned: Index,
}

/// An iteration over a table, which must not gain keys meanwhile.
pub(crate) struct Pairs {
    table: Index,
    pub(crate) key: Index,
    pub(crate) value: Index,
}

/// Reading.
impl<'a> Stack<'a> {
    /// # Safety
    ///
    /// The state must be idle or at the start of a C function, and its interpreter must stay entered for `'a`.
    pub(super) unsafe fn new(state: *mut lua_State) -> Stack<'a> {
        // SAFETY: see above. Lua grants every C function some room.
        unsafe {
            let shared = Shared::of(state);
            let (session, room) = (&*shared.session.get().cast(), ffi::lua_gettop(state) + ffi::LUA_MINSTACK);
            Stack { state, shared, meter: &shared.meter, session, room, pinned: 0 }
        }
    }

    #[inline]
    pub(crate) fn charge(&self, work: usize) -> Result<()> {
        Ok(self.meter.charge(work)?)
    }

    #[inline]
    pub(crate) fn top(&self) -> Index {
        // SAFETY: the state is valid.
        unsafe { ffi::lua_gettop(self.state) }
    }

    #[inline]
    pub(crate) fn kind(&self, index: Index) -> Kind {
        if !(1..=self.top()).contains(&index) {
            return Kind::Absent;
        }
        // SAFETY: the index is valid.
        match unsafe { ffi::lua_type(self.state, index) } {
            ffi::LUA_TNIL => Kind::Nil,
            ffi::LUA_TBOOLEAN => Kind::Boolean,
            ffi::LUA_TNUMBER => Kind::Number,
            ffi::LUA_TSTRING => Kind::Text,
            ffi::LUA_TTABLE => Kind::Table,
            ffi::LUA_TFUNCTION => Kind::Function,
            ffi::LUA_TTHREAD => Kind::Thread,
            _ => Kind::Null,
        }
    }

    /// Whether a value is present, and neither nil nor false.
    pub(crate) fn is_true(&self, index: Index) -> bool {
        // SAFETY: the index is valid.
        self.kind(index) != Kind::Absent && unsafe { ffi::lua_toboolean(self.state, index) } != 0
    }

    /// A number, or the number that a string spells.
    #[inline]
    pub(crate) fn number(&self, index: Index) -> Option<f64> {
        // SAFETY: the index is valid, and the conversion allocates nothing.
        unsafe {
            match self.kind(index) {
                Kind::Number => {}
                Kind::Text if ffi::lua_isnumber(self.state, index) != 0 => {}
                _ => return None,
            }
            Some(ffi::lua_tonumber(self.state, index))
        }
    }

    /// The bytes of a string.
    #[inline]
    pub(crate) fn text(&self, index: Index) -> Option<&[u8]> {
        let mut len = 0;
        // SAFETY: the value is a string, and it stays on the stack while `self` is borrowed.
        (self.kind(index) == Kind::Text).then(|| unsafe {
            let start = ffi::lua_tolstring(self.state, index, &mut len);
            slice::from_raw_parts(start.cast(), len)
        })
    }

    /// The bytes of a string or a number, for the rest of the call. The values up to it can no longer be removed.
    pub(crate) fn pin(&mut self, index: Index) -> Option<&'a [u8]> {
        let mut len = 0;
        // SAFETY: a number is converted in place, which raises no error. The string is not collected while it is on the stack.
        matches!(self.kind(index), Kind::Text | Kind::Number).then(|| unsafe {
            self.pinned = self.pinned.max(index);
            let start = ffi::lua_tolstring(self.state, index, &mut len);
            slice::from_raw_parts(start.cast(), len)
        })
    }

    /// The operator `#` on a table.
    pub(crate) fn len(&self, table: Index) -> usize {
        // SAFETY: the value is a table.
        unsafe { ffi::lua_objlen(self.state, self.table(table)) }
    }

    #[inline]
    fn table(&self, index: Index) -> Index {
        assert_eq!(self.kind(index), Kind::Table, "at {index}");
        index
    }

    /// Checks that the top `count` values may be removed.
    #[inline]
    fn release(&self, count: Index) {
        assert!(count >= 0 && self.top() - count >= self.pinned, "{count} of {}", self.top());
    }
}

/// Pushing and removing. Each method that pushes a value returns its index.
impl Stack<'_> {
    /// Runs `push` with room for one more value.
    #[inline]
    fn push(&mut self, push: impl FnOnce(*mut lua_State)) -> Result<Index> {
        let index = self.top() + 1;
        if index > self.room {
            // SAFETY: the state is valid.
            if unsafe { ffi::lua_checkstack(self.state, 1) } == 0 {
                return Err(Error::new("stack overflow"));
            }
            self.room = index;
        }
        self.charge(1)?;
        push(self.state);
        Ok(index)
    }

    pub(crate) fn push_nil(&mut self) -> Result<Index> {
        // SAFETY: there is room.
        self.push(|state| unsafe { ffi::lua_pushnil(state) })
    }

    pub(crate) fn push_null(&mut self) -> Result<Index> {
        // SAFETY: there is room.
        self.push(|state| unsafe { ffi::lua_pushlightuserdata(state, ptr::null_mut()) })
    }

    pub(crate) fn push_boolean(&mut self, value: bool) -> Result<Index> {
        // SAFETY: there is room.
        self.push(|state| unsafe { ffi::lua_pushboolean(state, value.into()) })
    }

    pub(crate) fn push_number(&mut self, number: f64) -> Result<Index> {
        // SAFETY: there is room.
        self.push(|state| unsafe { ffi::lua_pushnumber(state, number) })
    }

    pub(crate) fn push_text(&mut self, text: impl AsRef<[u8]>) -> Result<Index> {
        let text = text.as_ref();
        self.meter.require(text.len())?;
        self.charge(2 + text.len() / COPIED_BYTES)?;
        // SAFETY: there is room, and Lua copies the bytes.
        self.push(|state| unsafe { ffi::lua_pushlstring_(state, text.as_ptr().cast(), text.len()) })
    }

    /// Pushes a table with room for this many elements.
    pub(crate) fn push_table(&mut self, elements: usize) -> Result<Index> {
        self.meter.require(elements.saturating_mul(2 * size_of::<f64>()))?;
        // SAFETY: there is room.
        self.push(|state| unsafe { ffi::lua_createtable(state, c_int::try_from(elements).unwrap_or(0), 0) })
    }

    pub(crate) fn push_copy(&mut self, index: Index) -> Result<Index> {
        assert_ne!(self.kind(index), Kind::Absent);
        // SAFETY: there is room, and the index is valid.
        self.push(|state| unsafe { ffi::lua_pushvalue(state, index) })
    }

    /// Removes the values above `top`.
    #[inline]
    pub(crate) fn truncate(&mut self, top: Index) {
        self.release(self.top() - top);
        // SAFETY: the stack shrinks, and keeps what is borrowed.
        unsafe { ffi::lua_settop(self.state, top) };
    }

    pub(crate) fn pop(&mut self) {
        self.truncate(self.top() - 1);
    }

    /// Moves the top value to `index`, in place of the one there.
    pub(crate) fn replace(&mut self, index: Index) {
        assert!(self.pinned < index && index < self.top());
        // SAFETY: the index is valid, and its value is not borrowed.
        unsafe { ffi::lua_replace(self.state, index) };
    }

    /// Moves the top value to `index`, and shifts the others up.
    pub(crate) fn insert(&mut self, index: Index) {
        assert!(self.pinned < index && index <= self.top());
        // SAFETY: the index is valid.
        unsafe { ffi::lua_insert(self.state, index) };
    }
}

/// Tables, without metamethods.
impl Stack<'_> {
    pub(crate) fn push_element(&mut self, table: Index, n: c_int) -> Result<Index> {
        let table = self.table(table);
        // SAFETY: there is room, and the value is a table.
        self.push(|state| unsafe { ffi::lua_rawgeti_(state, table, n) })
    }

    pub(crate) fn push_field(&mut self, table: Index, name: impl AsRef<[u8]>) -> Result<Index> {
        self.push_text(name).map(|_| self.look_up(table))
    }

    /// Replaces the key at the top with its value.
    pub(crate) fn look_up(&mut self, table: Index) -> Index {
        self.release(1);
        // SAFETY: the value is a table, and there is a key.
        unsafe { ffi::lua_rawget_(self.state, self.table(table)) };
        self.top()
    }

    /// Pops a value into a table.
    pub(crate) fn set_element(&mut self, table: Index, n: c_int) -> Result<()> {
        self.release(1);
        // SAFETY: the value is a table, and there is an element.
        unsafe { ffi::lua_rawseti_(self.state, self.table(table), n) };
        self.charge(1)
    }

    /// Pops a value into a table.
    pub(crate) fn set_field(&mut self, table: Index, name: impl AsRef<[u8]>) -> Result<()> {
        let key = self.push_text(name)?;
        self.insert(key - 1);
        self.set(table)
    }

    /// Pops a value, and the key below it, into a table.
    pub(crate) fn set(&mut self, table: Index) -> Result<()> {
        self.release(2);
        let key = self.top() - 1;
        match self.kind(key) {
            Kind::Nil => return Err(Error::new("table index is nil")),
            Kind::Number if self.number(key).is_some_and(f64::is_nan) => {
                return Err(Error::new("table index is NaN"));
            }
            _ => {}
        }
        // SAFETY: the value is a table, and the key is valid.
        unsafe { ffi::lua_rawset(self.state, self.table(table)) };
        self.charge(4)
    }

    /// Starts an iteration. Each [`Stack::advance`] removes what was pushed since.
    pub(crate) fn pairs(&mut self, table: Index) -> Result<Pairs> {
        let (key, value) = (self.push_nil()?, self.push_nil()?);
        Ok(Pairs { table, key, value })
    }

    /// Moves to the next pair. At the end, it leaves the stack as it was before the iteration.
    pub(crate) fn advance(&mut self, pairs: &Pairs) -> Result<bool> {
        self.charge(3)?;
        self.truncate(pairs.key);
        self.release(1);
        // SAFETY: the top is nil or a key of the table, and `pairs` has made room for a value.
        Ok(unsafe { ffi::lua_next(self.state, self.table(pairs.table)) } != 0)
    }

    /// Pops a table, and makes it the metatable of another.
    pub(crate) fn set_metatable(&mut self, table: Index) {
        self.release(1);
        self.table(self.top());
        // SAFETY: both values are tables.
        unsafe { ffi::lua_setmetatable(self.state, self.table(table)) };
    }

    /// Pushes the metatable of a value, or nil.
    pub(crate) fn push_metatable(&mut self, index: Index) -> Result<Index> {
        assert_ne!(self.kind(index), Kind::Absent);
        // SAFETY: there is room, and the index is valid.
        self.push(|state| unsafe {
            if ffi::lua_getmetatable(state, index) == 0 {
                ffi::lua_pushnil(state);
            }
        })
    }
}

/// The interpreter's own values.
impl Stack<'_> {
    /// Pops a value into the registry, which scripts cannot see.
    pub(crate) fn register(&mut self, number: c_int) {
        self.release(1);
        // SAFETY: the registry is a table, and there is a value.
        unsafe { ffi::lua_rawseti_(self.state, ffi::LUA_REGISTRYINDEX, number) };
    }

    pub(crate) fn push_registered(&mut self, number: c_int) -> Result<Index> {
        // SAFETY: there is room, and the registry is a table.
        self.push(|state| unsafe { ffi::lua_rawgeti_(state, ffi::LUA_REGISTRYINDEX, number) })
    }

    /// Opens Lua's libraries for the basics, strings, tables and mathematics, and pushes the globals.
    pub(crate) fn push_standard_globals(&mut self) -> Result<Index> {
        let top = self.top();
        for open in [ffi::luaopen_base, ffi::luaopen_string, ffi::luaopen_table, ffi::luaopen_math] {
            // SAFETY: there is room.
            let function = self.push(|state| unsafe { ffi::lua_pushcfunction(state, open) })?;
            self.call(function)?;
            self.truncate(top);
        }
        // SAFETY: there is room.
        self.push(|state| unsafe { ffi::lua_pushvalue(state, ffi::LUA_GLOBALSINDEX) })
    }

    /// Pops a table, and makes it the globals of what is compiled from now on.
    pub(crate) fn set_globals(&mut self) {
        self.release(1);
        self.table(self.top());
        // SAFETY: the value is a table.
        unsafe { ffi::lua_replace(self.state, ffi::LUA_GLOBALSINDEX) };
    }

    pub(crate) fn collect_garbage(&mut self) {
        // SAFETY: the state is valid, and there are no finalizers.
        unsafe { ffi::lua_gc(self.state, ffi::LUA_GCCOLLECT, 0) };
    }
}

/// Functions.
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
