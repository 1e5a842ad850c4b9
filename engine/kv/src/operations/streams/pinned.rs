//! XAT, which repeats a command with the clock that it had on a [draft](crate::Draft).
//!
//! The draft's entry is applied at a later time. By then `*` would give another id, and more entries would be idle enough to claim.

use logdrive_api::GroupClock;

use super::claims::{claim_at, claim_idle_at};
use super::entries::add_at;
use crate::operations::outcome::Outcome;
use crate::reply::Failure;
use crate::table::Table;

/// The clock's reading and its offset, as little-endian u64.
pub(crate) fn encode_clock(clock: GroupClock) -> Vec<u8> {
    [clock.now(), clock.offset()].map(u64::to_le_bytes).concat()
}

pub(crate) fn repeat(table: &mut Table, arguments: &[&[u8]], reply: &mut Vec<u8>) -> Outcome {
    let [key, clock, name, ref rest @ ..] = *arguments else { return Err(Failure::Malformed) };
    let ([now, offset], []) = clock.as_chunks() else { return Err(Failure::Malformed) };
    let clock = GroupClock::new(u64::from_le_bytes(*now), u64::from_le_bytes(*offset));
    let arguments = &[&[key], rest].concat();
    match name {
        b"xadd" => add_at(table, clock, arguments, reply),
        b"xclaim" => claim_at(table, clock, arguments, reply),
        b"xautoclaim" => claim_idle_at(table, clock, arguments, reply),
        _ => Err(Failure::Malformed),
    }
}
