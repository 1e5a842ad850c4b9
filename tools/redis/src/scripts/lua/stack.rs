//! Lua's stack, as a library function or the interpreter's owner sees it.

mod functions;

use std::any::Any;
use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::{ptr, slice};

use mlua::ffi::{self, lua_State};

use crate::scripts::meter::{COPIED_BYTES, Limit, Meter};
use crate::scripts::session::Session;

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
