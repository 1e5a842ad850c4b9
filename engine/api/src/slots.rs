//! The numbers of hash slots, which the catalog shares with the key-value machine.

use std::ops::Range;

use logdrive_shard::GroupId;

/// The number of hash slots.
pub const SLOTS: u16 = 16_384;

/// The slots that a configured group starts with: an equal share, in the order of the ids. Empty for any other group.
pub fn initial_slots(group: GroupId, groups: u64) -> Range<u16> {
    let boundary = |count: u64| (u128::from(count) * u128::from(SLOTS) / u128::from(groups)) as u16;
    if (1..=groups).contains(&group.0) { boundary(group.0 - 1)..boundary(group.0) } else { 0..0 }
}

/// Whether a split at `at` leaves both groups at least one slot.
pub fn can_split(slots: &Range<u16>, at: u16) -> bool {
    slots.start < at && at < slots.end && slots.end <= SLOTS
}
