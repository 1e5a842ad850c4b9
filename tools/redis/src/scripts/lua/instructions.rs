//! Charges for each instruction before it runs.
//!
//! One instruction can compare, join or parse strings of many megabytes, so its price depends on its operands. Lua's API does not show
//! those. The structures here mirror the beginnings of Lua 5.1.5's own, in `lstate.h` and `lobject.h`. That version is final, and it is
//! compiled into the program.

use std::ffi::{c_int, c_uint, c_void};

use mlua::ffi::{self, lua_Debug, lua_State};

use super::stack::Shared;
use crate::scripts::meter::{COPIED_BYTES, NUMBER_WORK, PARSED_BYTES};

const ADD: u32 = 12;
const DIVIDE: u32 = 15;
const MODULO: u32 = 16;
const POWER: u32 = 17;
const NEGATE: u32 = 18;
const CONCATENATE: u32 = 21;
const LESS: u32 = 24;
const LESS_OR_EQUAL: u32 = 25;
const CALL: u32 = 28;
const TAIL_CALL: u32 = 29;
const RETURN: u32 = 30;
const PREPARE_LOOP: u32 = 32;
const ITERATE: u32 = 33;
const VARARG: u32 = 37;

/// An operand from this number on is a constant, and below it a register.
const FIRST_CONSTANT: usize = 256;

/// Copying this many values is one unit of work.
const COPIED_VALUES: usize = 4;

/// `lua_State`.
#[repr(C)]
struct Thread {
    next: *const c_void,
    tags: [u8; 3],
    top: *const Value,
    base: *const Value,
    global: *const c_void,
    call: *const Call,
    /// In a hook, it points behind the instruction that is about to run.
    counter: *const u32,
}

/// `CallInfo`.
#[repr(C)]
struct Call {
    base: *const Value,
    function: *const Value,
}

/// `TValue`.
#[repr(C)]
struct Value {
    content: Content,
    kind: c_int,
}

#[repr(C)]
union Content {
    number: f64,
    text: *const Text,
    closure: *const Closure,
}

/// `TString`. The bytes follow it.
#[repr(C)]
struct Text {
    next: *const c_void,
    tags: [u8; 3],
    hash: c_uint,
    len: usize,
}

/// `LClosure`.
#[repr(C)]
struct Closure {
    next: *const c_void,
    tags: [u8; 4],
    gray: *const c_void,
    environment: *const c_void,
    prototype: *const Prototype,
}

/// `Proto`.
#[repr(C)]
struct Prototype {
    next: *const c_void,
    tags: [u8; 2],
    constants: *const Value,
}

/// Lua calls this before every instruction.
pub(super) unsafe extern "C-unwind" fn hook(state: *mut lua_State, _: *mut lua_Debug) {
    // SAFETY: the state belongs to a `Lua`, and a count hook runs only in a Lua function. It has room for a value and may raise an
    // error, and this frame has nothing to drop.
    unsafe {
        if Shared::of(state).meter.charge(price(&*state.cast::<Thread>())).is_err() {
            ffi::lua_pushnil(state);
            ffi::lua_error(state);
        }
    }
}

/// # Safety
///
/// The thread must be in its count hook.
#[inline]
unsafe fn price(thread: &Thread) -> usize {
    // SAFETY: the running function is a Lua closure, and the compiler emits only operands that are its registers or constants.
    unsafe {
        let instruction = *thread.counter.sub(1);
        let field = |shift: u32, mask: u32| (instruction >> shift & mask) as usize;
        let (a, b, c) = (field(6, 0xff), field(23, 0x1ff), field(14, 0x1ff));
        let operand = |number: usize| match number.checked_sub(FIRST_CONSTANT) {
            Some(n) => &*(*(*(*(*thread.call).function).content.closure).prototype).constants.add(n),
            None => &*thread.base.add(number),
        };
        let parse = |number| text(operand(number)).map_or(0, |text| NUMBER_WORK + text.len() / PARSED_BYTES);
        let join = |number| text(operand(number)).map_or(NUMBER_WORK, |text| 1 + text.len() / COPIED_BYTES);
        let copy = |from: *const Value, to: *const Value| to.offset_from(from).unsigned_abs() / COPIED_VALUES;
        match instruction & 0x3f {
            ADD..=DIVIDE => 1 + parse(b) + parse(c),
            MODULO | POWER => 3 + parse(b) + parse(c),
            NEGATE => 1 + parse(b),
            PREPARE_LOOP => 1 + (a..a + 3).map(parse).sum::<usize>(),
            CONCATENATE => 2 + 2 * (b..=c).map(join).sum::<usize>(),
            LESS | LESS_OR_EQUAL => 1 + text(operand(b)).zip(text(operand(c))).map_or(0, comparison),
            // The values reach to the top of the stack.
            CALL | TAIL_CALL | RETURN if b == 0 => 2 + copy(thread.base.add(a), thread.top),
            CALL | TAIL_CALL | RETURN => 2 + b / COPIED_VALUES,
            // It calls the iterator.
            ITERATE => 5,
            VARARG => 1 + copy((*thread.call).function, (*thread.call).base),
            _ => 1,
        }
    }
}

/// # Safety
///
/// The value must be alive.
#[inline]
unsafe fn text(value: &Value) -> Option<&[u8]> {
    // SAFETY: the kind says that the content is a string, which has as many bytes behind its header as that says.
    (value.kind == ffi::LUA_TSTRING).then(|| unsafe {
        let header = value.content.text;
        std::slice::from_raw_parts(header.add(1).cast(), (*header).len)
    })
}

/// Lua compares up to the first difference, and calls the C library anew after each zero byte.
fn comparison((left, right): (&[u8], &[u8])) -> usize {
    let mut work = 0;
    for (left, right) in left.chunks(COPIED_BYTES).zip(right.chunks(COPIED_BYTES)) {
        work += 2 + left.iter().filter(|byte| **byte == 0).count();
        if left != right {
            break;
        }
    }
    work
}
