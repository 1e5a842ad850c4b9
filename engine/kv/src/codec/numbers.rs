//! The versions, operations and flags in the first three bytes of a command.

pub(super) const UNTIMED: u8 = 1;
pub(super) const TIMED: u8 = 2;
pub(super) const TYPED: u8 = 3;
pub(super) const LIMITED: u8 = 4;
pub(super) const MEASURED: u8 = 5;
pub(crate) const COMPRESSED: u8 = 6;
/// The versions that carry a size limit are this plus its logarithm.
pub(super) const SIZED: u8 = 64;
pub(super) const SIZED_MIN: u8 = SIZED + 20;
pub(super) const SIZED_MAX: u8 = SIZED + 32;

/// Matches the versions of calls and transactions.
macro_rules! typed {
    () => {
        TYPED | LIMITED | MEASURED | SIZED_MIN..=SIZED_MAX
    };
}
pub(super) use typed;

/// The offsets of the timestamp and of the strings that follow it.
pub(crate) const TIME_AT: usize = 3;
pub(crate) const TIMED_STRINGS_AT: usize = TIME_AT + 8;

pub(super) const SET: u8 = 1;
pub(super) const DELETE: u8 = 2;
pub(super) const INCREMENT: u8 = 3;
pub(super) const SET_MANY: u8 = 4;
/// The highest operation in version 1.
pub(super) const UNTIMED_MAX: u8 = SET_MANY;
pub(super) const SET_FOR: u8 = 5;
pub(super) const EXPIRE: u8 = 6;
pub(super) const GET_EXPIRE: u8 = 7;
pub(super) const GET_DELETE: u8 = 8;
pub(super) const APPEND: u8 = 9;
pub(super) const SET_RANGE: u8 = 10;
pub(super) const SET_MANY_IF_ABSENT: u8 = 11;
pub(super) const INCREMENT_DECIMAL: u8 = 12;
pub(super) const CLEAR: u8 = 13;
pub(super) const TIME: u8 = 14;
/// From feature level 6 on.
pub(super) const WATCH: u8 = 180;

/// In version 3, every other number is an `Operation`.
pub(super) const TRANSACTION: u8 = 0;

pub(super) const FLAG_IF_ABSENT: u8 = 1;
pub(super) const FLAG_IF_PRESENT: u8 = 2;
pub(super) const FLAG_GET: u8 = 4;
/// Makes [`TIME`] a correction, from feature level 6 on (since 5ad0fa5).
pub(super) const FLAG_CORRECTION: u8 = 1;
/// Make [`TIME`] drop marks, from feature level 7 on.
pub(super) const FLAG_AGING: u8 = 2;
pub(super) const FLAG_EARLY_AGING: u8 = 4;
