//! A group's share of the log: groups that cannot commit are refused before the others are.
//!
//! What is proposed stays in the log until it is committed. Each group is bounded by itself (`CoreSettings::bound_groups`), but many that cannot
//! commit (all whose other members were on one node, say) would fill the log together. So each may have as much uncommitted as all of them
//! leave of a quarter of what entries may use. One group alone has an eighth; of many each has less, and all together never the quarter:
//! there is always as much left for the next one. What they have stays, and is committed when they can.

use logdrive_wal::Disk;

use super::requests::busy;
use super::{Core, Slot};
use crate::api::{Busy, Error, StateMachine};
use crate::mutant;

/// All groups together may have this part of what entries may use uncommitted.
const TOGETHER_PART: u64 = 4;

/// Whether a group with `own` bytes uncommitted may have so many more, if all together have `all` of `most`. The last entry may go
/// beyond its part, and whoever has none gets one in any case, as far as twice as much goes: large values come through on small logs, too.
fn is_within(own: u64, all: u64, more: u64, most: u64) -> bool {
    match own {
        0 => all == 0 || all.saturating_add(more) <= 2 * most,
        _ => own < most.saturating_sub(all) && all.saturating_add(more) <= 2 * most,
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Whether a group that this node leads may propose so many bytes, as far as the share of the others is concerned.
    pub(super) fn admit_to_share(&self, slot: Slot, bytes: u64) -> Result<(), Error> {
        let own = u64::from(self.groups[slot.0 as usize].uncommitted_bytes());
        let most = self.io.wal.entry_bytes_max() / TOGETHER_PART;
        // Those who wait for an answer are the clients of what is not committed, and a few others.
        let is_unbounded = mutant::SHARES_ADD_UP.on() || mutant::GROUPS_UNBOUNDED.on();
        match is_within(own, self.io.request_bytes, bytes, most) || is_unbounded {
            true => Ok(()),
            false => Err(busy(Busy::GroupUncommitted)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_that_cannot_commit_leave_as_much_as_each_of_them_has() {
        for count in [1, 2, 16, 300] {
            let mut own = vec![0; count];
            for turn in 0..100_000 {
                let (at, all) = (turn % count, own.iter().sum());
                own[at] += u64::from(is_within(own[at], all, 1, 8_000));
            }
            let (all, most) = (own.iter().sum::<u64>(), own.iter().max().copied().unwrap_or(0));
            assert!(all < 8_000 && 8_000 - all + 1 >= most, "{count} groups: {all}, {most} of one");
            assert!(all >= 8_000 / 2 && is_within(0, all, 1, 8_000), "{count} groups: {all}");
        }
    }
}
