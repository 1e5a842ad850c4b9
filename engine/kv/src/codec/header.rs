//! What the header of an encoded command says about its time, its limits and its cost.

use logdrive_api::levels;

use super::numbers::{
    APPEND, COMPRESSED, EXPIRE, FLAG_AGING, FLAG_CORRECTION, FLAG_EARLY_AGING, FLAG_GET, GET_DELETE,
    GET_EXPIRE, LIMITED, MEASURED, SET, SET_FOR, SET_RANGE, SIZED, SIZED_MAX, SIZED_MIN, TIME, TIME_AT,
    TIMED, TIMED_STRINGS_AT, TYPED, UNTIMED, typed,
};
use crate::operations::Operation;
use crate::size_limit::SizeLimit;
use crate::watches::Aging;

/// An entry that only advances the clock.
pub(crate) const TIME_ENTRY: &[u8] = &[TIMED, TIME, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// An entry that only corrects the clock.
pub(crate) const CORRECTION_ENTRY: &[u8] = &[TIMED, TIME, FLAG_CORRECTION, 0, 0, 0, 0, 0, 0, 0, 0];

/// The time entry that a leader in this process appends now.
pub(crate) fn time_entry(level: u16) -> &'static [u8] {
    match Aging::at(level) {
        Aging::None => TIME_ENTRY,
        Aging::Usual => &[TIMED, TIME, FLAG_AGING, 0, 0, 0, 0, 0, 0, 0, 0],
        Aging::Early => &[TIMED, TIME, FLAG_EARLY_AGING, 0, 0, 0, 0, 0, 0, 0, 0],
    }
}

/// Which marks an entry drops.
#[inline]
pub(crate) fn aging(payload: &[u8]) -> Aging {
    match payload {
        [TIMED, TIME, FLAG_AGING, ..] => Aging::Usual,
        [TIMED, TIME, FLAG_EARLY_AGING, ..] => Aging::Early,
        _ => Aging::None,
    }
}

pub(crate) fn is_correction(payload: &[u8]) -> bool {
    matches!(payload, [TIMED, TIME, FLAG_CORRECTION, ..])
}

/// A longer operation may have thousands of arguments to look up.
pub(crate) const SHORT_BYTES_MAX: usize = 16 << 10;

/// Whether a command may take far longer than copying it.
pub(crate) fn is_costly(payload: &[u8]) -> bool {
    match payload {
        [UNTIMED | TIMED, SET | SET_FOR, flags, ..] => flags & FLAG_GET != 0,
        [TIMED, EXPIRE | GET_EXPIRE | GET_DELETE | APPEND | SET_RANGE, ..] => true,
        [TIMED, TIME, FLAG_AGING | FLAG_EARLY_AGING, ..] => true,
        [COMPRESSED, ..] => true,
        [typed!(), ..] if payload.len() > SHORT_BYTES_MAX => true,
        [typed!(), operation, ..] => Operation::numbered(*operation).is_none_or(Operation::is_long),
        _ => false,
    }
}

/// Makes an encoded [transaction](crate::AnyCommand::Transaction) or [call](crate::AnyCommand::Call) subject to limits. Needs feature level 6.
///
/// The entry fails and changes nothing if the sizes of its keys show that it may take more than `memory_bytes` ([`Failure::NoRoom`]),
/// or more memory or work than any entry may ([`Failure::EntryTooLarge`]). The amount is rounded down by up to an eighth. Other
/// commands are left as they are: they cost little more than one value at a time.
///
/// [`Failure::NoRoom`]: crate::Failure::NoRoom
/// [`Failure::EntryTooLarge`]: crate::Failure::EntryTooLarge
pub fn limit_entry(payload: &mut [u8], memory_bytes: u64) {
    limit_entry_at(payload, memory_bytes, levels::LIMITED_ENTRIES);
}

/// Like [`limit_entry`], with the closest estimate that the cluster's feature level allows.
pub fn limit_entry_at(payload: &mut [u8], memory_bytes: u64, level: u16) {
    if let [version @ typed!(), _, code, ..] = payload {
        let bytes = memory_bytes.clamp(8, u32::MAX.into());
        let shift = bytes.ilog2() - 3;
        *code = (shift << 3) as u8 | (bytes >> shift) as u8 & 7;
        match *version {
            SIZED_MIN.. => *code = (*code).max(1),
            _ => *version = if level >= levels::MEASURED_ENTRIES { MEASURED } else { LIMITED },
        }
    }
}

/// Lets an encoded [transaction](crate::AnyCommand::Transaction) or [call](crate::AnyCommand::Call) fill collections up to `bytes`, instead of
/// [`OBJECT_BYTES_MAX`](crate::OBJECT_BYTES_MAX). Needs feature level 7.
///
/// The amount is rounded down to a power of two from 1 MiB to 4 GiB. A command that would exceed it gets
/// [`Failure::CollectionFull`](crate::Failure::CollectionFull). Other commands are left as they are.
#[inline]
pub fn limit_collections(payload: &mut [u8], bytes: u64) {
    if let [version @ typed!(), _, code, ..] = payload {
        *code = (*code).max(matches!(*version, LIMITED | MEASURED).into());
        *version = SIZED + SizeLimit::log2(bytes);
    }
}

#[inline]
pub(crate) fn size_limit(payload: &[u8]) -> SizeLimit {
    SizeLimit(if let [version @ SIZED_MIN..=SIZED_MAX, ..] = *payload { Some(version - SIZED) } else { None })
}

/// Whether a call or a transaction has a form that needs feature level 7.
#[inline]
pub(crate) fn is_from_level_7(payload: &[u8]) -> bool {
    matches!(payload, [MEASURED | SIZED_MIN..=SIZED_MAX, ..])
}

/// Whether a command has none of the forms that only a whole entry may have.
pub(crate) fn is_step(payload: &[u8]) -> bool {
    matches!(payload, [UNTIMED | TIMED | TYPED, ..]) && aging(payload) == Aging::None
}

/// What [`limit_entry`] has allowed an entry.
#[derive(Clone, Copy)]
pub(crate) struct Allowance {
    pub(crate) memory_bytes: u64,
    pub(crate) is_measured: bool,
}

pub(crate) fn allowance(payload: &[u8]) -> Option<Allowance> {
    let ([LIMITED | MEASURED, _, code, ..] | [SIZED_MIN..=SIZED_MAX, _, code @ 1..=u8::MAX, ..]) = *payload
    else {
        return None;
    };
    Some(Allowance {
        memory_bytes: (8 + u64::from(code & 7)) << (code >> 3),
        is_measured: payload[0] != LIMITED,
    })
}

/// Whether a command may add far more data than it carries. False is certain.
#[inline]
pub(crate) fn may_build(payload: &[u8]) -> bool {
    matches!(payload, [TIMED, SET_RANGE, ..]) || matches!(payload, [typed!(), ..]) && is_costly(payload)
}

/// Where in a payload the leader writes the time.
pub(crate) fn time_at(payload: &[u8]) -> Option<usize> {
    (matches!(payload.first(), Some(&(TIMED | COMPRESSED | typed!()))) && payload.len() >= TIMED_STRINGS_AT)
        .then_some(TIME_AT)
}
