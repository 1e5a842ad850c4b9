//! Whether the log has room for more entries.
//!
//! **Headroom.** A log that has reached its budget accepts no more entries. Logs fill unevenly, because each has its own batches. A leader with
//! room could keep appending entries that a quorum of full followers can never acknowledge. Its clients would wait forever, and after a restart
//! the group could not even serve reads, because those entries precede the first entry of the new term. So a core stops accepting proposals, and
//! reports itself full in its pulses, while it still has some headroom. Entries that other leaders admitted before they heard use that headroom.
//!
//! **Shares.** A proposal stays in the log until it is committed. Each group has its own limit (`CoreSettings::bound_groups`), but many groups
//! that cannot commit (because they all depend on one node, say) would fill the log together. So all groups share a quarter of the space for
//! entries, and each may have as many bytes uncommitted as remain free in that quarter. One group alone gets an eighth. Many get less each, and
//! always leave as much for the next one. Their entries stay, and are committed when a quorum returns.

use logdrive_wal::{AppendError, Health, StreamSlot};

use super::Log;
use super::record::{ORIGIN_PREFIX_BYTES, RECORD_BYTES, STATE_BYTES};
use crate::api::{Busy, CoreSettings, Error};
use crate::base::errors::busy;
use crate::base::slot::{SlotFlags, SlotState};
use crate::mutant;
use crate::wire::{Entries, EntryKind};

/// The largest headroom: enough for the entries in flight when a leader hears that it must stop.
const HEADROOM_BYTES_MAX: u64 = 16 << 20;
/// All groups together may have the space for entries, divided by this, uncommitted.
const UNCOMMITTED_DIVISOR: u64 = 4;
/// Appends from leaders are refused while the log's backlog exceeds its limit by this factor. Grants stop them
/// earlier, unless many leaders use theirs at once.
pub(crate) const BACKLOG_FACTOR: u64 = 4;

/// The most records needed to move a log past a snapshot: two compactions and two states.
const MOVE_RECORDS: u64 = 4;

impl Log {
    pub(super) fn headroom(settings: &CoreSettings, budget_bytes: u64) -> u64 {
        (budget_bytes / 16).min(settings.wal.segment_bytes / 2).min(HEADROOM_BYTES_MAX)
    }

    /// Only whole segments count, since the log uses no others. The smallest log then shares half a segment. Three quarters of one would
    /// keep it full, and so can the large entries that [`is_within`] lets exceed the share.
    pub(super) fn shared_bytes(settings: &CoreSettings, entry_bytes_max: u64) -> u64 {
        (entry_bytes_max - entry_bytes_max % settings.wal.segment_bytes.max(1)) / UNCOMMITTED_DIVISOR
    }

    pub(super) fn state_record_bytes(has_dynamic_groups: bool) -> u64 {
        (STATE_BYTES + if has_dynamic_groups { ORIGIN_PREFIX_BYTES } else { 0 }) as u64 + RECORD_BYTES
    }

    /// Whether the log accepts no more proposals.
    pub(crate) fn is_full(&self) -> bool {
        self.wal.admit(self.headroom).is_err()
    }

    /// Whether the log refuses proposals of this size.
    pub(crate) fn refuses_proposals_of(&self, bytes: u32) -> bool {
        self.admit_beside_headroom(bytes.into()).is_err()
    }

    /// Whether twice the headroom is free, or nothing more can be freed.
    pub(crate) fn has_ample_room(&self) -> bool {
        self.admit_beside_headroom(self.headroom).is_ok()
    }

    /// Whether less than an eighth of the space for entries is free.
    pub(crate) fn is_nearly_full(&self) -> bool {
        !self.has_ample_room() || self.wal.entry_room() < self.wal.entry_bytes_max() / 8
    }

    /// Checks that an entry of `bytes` fits and leaves the headroom free.
    #[inline]
    pub(crate) fn admit_proposal(&self, bytes: u64) -> Result<(), Error> {
        self.admit_beside_headroom(bytes + RECORD_BYTES).map_err(|error| self.log_error(&error))
    }

    /// A log frees nothing while it has only one segment, so a write that it refused then would never fit. In the smallest logs, one large
    /// write may therefore reach into the headroom. It begins the next segment.
    #[inline]
    pub(super) fn admit_beside_headroom(&self, bytes: u64) -> Result<(), AppendError> {
        self.wal.admit(bytes + self.headroom).or_else(|error| {
            let has_nothing_to_free = self.wal.excess_end(u64::MAX).is_none() && !self.wal.is_disk_full();
            if has_nothing_to_free && !self.is_full() { self.wal.admit(bytes) } else { Err(error) }
        })
    }

    /// Checks that an entry of `bytes` fits, if need be into the headroom.
    #[inline]
    pub(crate) fn admit_into_headroom(&self, bytes: u64) -> Result<(), Error> {
        self.wal.admit(bytes + RECORD_BYTES).map_err(|error| self.log_error(&error))
    }

    /// Checks that a group with `own` bytes uncommitted may add `bytes`, while all groups together have `all`.
    #[inline]
    pub(crate) fn admit_to_share(&self, own: u64, all: u64, bytes: u64) -> Result<(), Error> {
        let is_unbounded = mutant::SHARES_ADD_UP.on() || mutant::GROUPS_UNBOUNDED.on();
        match is_within(own, all, bytes, self.shared_bytes) || is_unbounded {
            true => Ok(()),
            false => Err(busy(Busy::GroupUncommitted)),
        }
    }

    /// Whether the log accepts a leader's entries, which take `bytes` as records. A no-op is accepted even when the log is full, so that reads
    /// continue, as long as the reserve has room for it and for the hard state of its term.
    #[inline(always)]
    pub(crate) fn accepts_append(
        &mut self,
        hot: &SlotState,
        prev_index: u64,
        entries: &Entries<'_>,
        bytes: u64,
        settings: &CoreSettings,
    ) -> bool {
        let wal = &mut self.wal;
        let payload_bytes_max = settings.wal.payload_bytes_max as usize;
        let fits = entries.payload_bytes() <= payload_bytes_max
            || entries.clone().all(|(_, payload)| payload.len() <= payload_bytes_max);
        let only_no_ops = || entries.clone().all(|(kind, _)| kind == EntryKind::Empty);
        !hot.flags.has(SlotFlags::UNWRITTEN)
            && !matches!(wal.health(), Health::Poisoned(_))
            && fits
            && (wal.backlog_bytes() <= settings.log_backlog_bytes_max.saturating_mul(BACKLOG_FACTOR)
                || entries.clone().all(|(kind, _)| kind.is_for_raft()))
            && (((wal.admit(bytes).is_ok() || only_no_ops())
                && wal.has_reserve_room(bytes + self.state_record_bytes))
                || self.admit_as_repair(hot, prev_index, bytes + self.state_record_bytes))
    }

    /// Whether an append may use the room that is reserved for repairs. One that leaves damaged entries in place repairs nothing,
    /// and would take the room from the fetch or snapshot that does.
    #[cold]
    fn admit_as_repair(&mut self, hot: &SlotState, prev_index: u64, bytes: u64) -> bool {
        let leaves_damage =
            self.wal.damaged_ranges(hot.stream).first().is_some_and(|&(first, _)| first <= prev_index);
        (!leaves_damage || mutant::APPENDS_TAKE_REPAIR_ROOM.on()) && self.wal.admit_repair(hot.stream, bytes)
    }

    /// Whether there is room for the records that restart a group's log after a snapshot.
    pub(crate) fn has_room_to_install(&mut self, slot: u32) -> bool {
        self.make_room_to_move(self.streams[slot as usize], 0)
    }

    /// Whether there is room for the records that end a stream, and for `more` bytes. One that the log cannot move may use reclaim's room.
    pub(super) fn make_room_to_move(&mut self, stream: StreamSlot, more: u64) -> bool {
        let bytes = MOVE_RECORDS * self.state_record_bytes + more;
        self.wal.has_reserve_room(bytes) || self.wal.admit_discard(stream, bytes)
    }

    fn log_error(&self, error: &AppendError) -> Error {
        match *error {
            AppendError::OutOfSpace { .. } => self.out_of_space(),
            AppendError::PayloadTooLarge { bytes, limit } => Error::PayloadTooLarge { bytes, limit },
            // The node is about to exit and report the cause.
            _ => Error::Stopped,
        }
    }

    pub(crate) fn out_of_space(&self) -> Error {
        let (space, is_disk_full) = (self.wal.space(), self.wal.is_disk_full());
        let budget = if is_disk_full { u64::MAX } else { space.budget_bytes };
        Error::OutOfSpace { used: space.used_bytes, budget }
    }
}

/// Whether a group with `own` bytes uncommitted may add `more`, while all groups use `all` of `most`. The last entry may exceed the
/// group's share, and a group with nothing uncommitted always gets one, up to a total of twice `most`. So large values get through
/// on small logs too.
fn is_within(own: u64, all: u64, more: u64, most: u64) -> bool {
    match own {
        0 => all == 0 || all.saturating_add(more) <= 2 * most,
        _ => own < most.saturating_sub(all) && all.saturating_add(more) <= 2 * most,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stuck_groups_leave_as_much_free_space_as_each_holds() {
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
