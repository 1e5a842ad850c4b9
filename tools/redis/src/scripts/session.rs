//! What the library functions know about the script that is running. None of it outlives the script.

use std::cell::Cell;

use logdrive_port::resp::request::Arguments;

use super::meter::Limit;
use super::numbers::LUA_DIGITS;
use crate::resp::reply::Protocol;

/// The deepest nesting of a result, and of what is encoded or decoded. Each level takes some of the thread's stack.
pub(super) const DEPTH_MAX: usize = 1_000;

/// Executes a command, and returns its reply in this protocol.
pub(super) type Execute<'a> = &'a dyn Fn(Arguments<'_>, Protocol) -> Result<Vec<u8>, Limit>;

/// One run of a script.
pub(super) struct Session<'a> {
    pub(super) execute: Execute<'a>,
    /// Whether the account has the right to write.
    pub(super) may_write: bool,
    /// As set by `redis.setresp`.
    pub(super) protocol: Cell<Protocol>,
    /// The state of `math.random`.
    pub(super) random: Cell<u64>,
    pub(super) json: Cell<JsonSettings>,
}

impl<'a> Session<'a> {
    pub(super) fn new(execute: Execute<'a>, may_write: bool, random: u64) -> Session<'a> {
        let json = Cell::new(JsonSettings::DEFAULT);
        Session { execute, may_write, protocol: Cell::default(), random: Cell::new(random), json }
    }

    /// For work on the interpreter that runs no script.
    pub(super) fn idle() -> Session<'static> {
        Session::new(&|_, _| Err(Limit::Work), false, 0)
    }
}

/// The settings of `cjson`. A choice is kept as its position: off, on, null.
#[derive(Clone, Copy, Debug)]
pub(super) struct JsonSettings {
    /// Whether an excessively sparse array becomes an object instead of an error.
    pub(super) converts_sparse: usize,
    /// An array is excessively sparse if it is this many times as long as its elements need, and longer than `sparse_safe`.
    pub(super) sparse_ratio: usize,
    pub(super) sparse_safe: usize,
    pub(super) encode_depth_max: usize,
    pub(super) decode_depth_max: usize,
    pub(super) digits: usize,
    /// It has no effect.
    pub(super) keeps_buffer: usize,
    /// What becomes of infinity and NaN.
    pub(super) encodes_invalid: usize,
    /// Whether those and hexadecimal numbers are accepted.
    pub(super) decodes_invalid: usize,
}

impl JsonSettings {
    const DEFAULT: JsonSettings = JsonSettings {
        converts_sparse: 0,
        sparse_ratio: 2,
        sparse_safe: 10,
        encode_depth_max: DEPTH_MAX,
        decode_depth_max: DEPTH_MAX,
        digits: LUA_DIGITS,
        keeps_buffer: 1,
        encodes_invalid: 0,
        decodes_invalid: 1,
    };
}
