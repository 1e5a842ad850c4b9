//! Discarding the entries that a durable snapshot covers.

use std::time::Duration;

use logdrive_shard::{Consumer, Intent, LogIndex};

use super::handler::SnapshotHandler;
use super::queries::unreadable;
use crate::activities::feeds::reach::{first_fed, holders};
use crate::ids::Slot;
use crate::mutant;

/// How often to retry a compaction that the log had no room to record.
pub(crate) const COMPACTION_RETRY: Duration = Duration::from_millis(100);

impl SnapshotHandler<'_> {
    /// At a start: discards the damaged entries that the group does without, so that they are not reported as awaiting repair.
    pub(crate) fn cut_skipped_damage(&mut self, slot: u32) {
        if unreadable(&self.parts.groups, &self.parts.log, Slot(slot)).is_some() {
            self.cut_skipped_entries(slot, self.snapshots.groups[slot as usize].index);
        }
    }

    /// Discards the entries that a durable snapshot covers, except the last ones, which followers may need.
    pub(crate) fn compact_log(&mut self, slot: u32) {
        let at = slot as usize;
        // A member that receives a snapshot needs the entries after it.
        let is_asked = self.snapshots.groups[at].under_pressure;
        let held = self.retained_for_transfers(slot, is_asked);
        let held = self
            .kept_for_laggards(slot)
            .filter(|_| is_asked && !mutant::LAGGARDS_CUT_OFF.on())
            .map_or(held, |kept| held.min(kept));
        let settings = &self.parts.settings.snapshots;
        let state = &mut self.snapshots.groups[at];
        let trailing = match std::mem::take(&mut state.under_pressure) {
            true => 0,
            false => {
                settings.keep_trailing_entries.min(settings.keep_trailing_bytes / state.entry_bytes.max(1))
            }
        };
        // No backup or peer can read damaged entries, and their repair may be waiting for this cut.
        let damaged = unreadable(&self.parts.groups, &self.parts.log, Slot(slot))
            .filter(|(first, _)| trailing == 0 && *first <= state.index);
        let upto = state.index.min(damaged.map_or(held, |(_, last)| held.max(last)));
        self.cut_log(slot, upto, trailing);
    }

    /// The index after which a leader's entries stay although the log wants space. Those that a member still lacks pin no old segment if
    /// they are recent, and without them it would need a snapshot.
    fn kept_for_laggards(&self, slot: u32) -> Option<LogIndex> {
        let (raft, log) = (&self.rafts[slot as usize], &self.parts.log);
        let (needed, wal) = (raft.needed_from(), log.wal());
        let age_bytes = wal.bytes_since(self.parts.groups[slot].stream, needed.0);
        // A member that is not connected needs index 1.
        let is_close = needed > LogIndex(1)
            && needed >= raft.first_index()
            && age_bytes + 2 * self.parts.settings.wal.segment_bytes < wal.entry_bytes_max() / 2;
        (is_close && log.has_ample_room() && !wal.is_disk_full()).then(|| LogIndex(needed.0 - 1))
    }

    /// The index after which a group's entries stay for change feeds, once all that it has applied is in a snapshot.
    pub(super) fn kept_for_feeds(&self, slot: u32) -> LogIndex {
        let trailing = self.parts.groups[slot]
            .applied
            .0
            .saturating_sub(self.parts.settings.snapshots.keep_trailing_entries);
        self.held_for_consumers(slot).min(LogIndex(trailing))
    }

    /// The index after which a group's consumers hold its log.
    fn held_for_consumers(&self, slot: u32) -> LogIndex {
        let holders = holders(self.parts, &self.rafts[slot as usize], self.sessions, slot);
        LogIndex(holders.map(|consumer| consumer.position.0.saturating_sub(1)).min().unwrap_or(u64::MAX))
    }

    /// The index after which a frozen group's entries stay. Once a merge has taken its data, no snapshot can replace them.
    fn kept_after_freeze(&self, slot: u32) -> Option<LogIndex> {
        let (index, members) = self.rafts[slot as usize].committed_membership();
        let frozen_at = match *members.intent()? {
            Intent::Freeze { .. } => index,
            // A restart would find it frozen.
            Intent::Merged { frozen_at, .. } if self.snapshots.groups[slot as usize].index < index => {
                frozen_at
            }
            _ => return None,
        };
        // A start may know the term of the freeze only from that entry.
        let kept = LogIndex(frozen_at.0.saturating_sub(1));
        (self.backend.hands_data_over() && !mutant::FROZEN_LOG_CUT.on()).then_some(kept)
    }

    /// Discards the entries up to `trailing` before `upto`, which a durable snapshot covers.
    pub(crate) fn cut_log(&mut self, slot: u32, upto: LogIndex, trailing: u64) {
        let at = slot as usize;
        if self.parts.rehoming.is_copying(slot) && !mutant::CORE_MOVE_LOG_CUT.on() {
            // The move reads the whole log. If it is called off, it compacts.
            self.snapshots.groups[at].under_pressure |= trailing == 0;
            return;
        }
        let (raft, held) = (&self.rafts[at], self.held_for_consumers(slot));
        let held = self.kept_after_freeze(slot).map_or(held, |kept| held.min(kept));
        // A repair that no peer can serve ends only when the damaged entries are discarded.
        let damaged = unreadable(&self.parts.groups, &self.parts.log, Slot(slot)).filter(|_| trailing == 0);
        let held = damaged.map_or(held, |(_, last)| held.max(last));
        let first = first_fed(self.parts, raft, self.sessions, slot);
        let Some(index) =
            raft.compactable(upto, trailing).and_then(|index| raft.compactable(index.min(held), 0))
        else {
            if trailing == 0 {
                self.cut_skipped_entries(slot, upto.min(held));
            }
            return;
        };
        let state = &mut self.snapshots.groups[at];
        if let Err(error) = self.parts.log.compact(slot, index) {
            if self.snapshots.uncompacted.is_empty() && !self.snapshots.compaction_failure_logged {
                tracing::warn!(group = %self.parts.groups.id(slot), %error, "cannot compact logs after snapshots; will keep retrying");
                self.snapshots.compaction_failure_logged = true;
            }
            state.under_pressure = trailing == 0;
            if !std::mem::replace(&mut state.is_uncompacted, true) {
                self.snapshots.uncompacted.push(slot);
            }
            self.snapshots.next_compaction = self.parts.now.after(COMPACTION_RETRY);
            return;
        }
        self.rafts[at].compacted(index);
        self.sessions.outcomes.forget_until(slot, index.0);
        for Consumer { name, .. } in
            self.sessions.consumers(slot).iter().filter(|it| (first..=index).contains(&it.position))
        {
            let group = self.parts.groups.id(slot);
            tracing::warn!(%group, consumer = ?name, "a feed's consumer is too far behind; discarding entries that it has not read");
        }
        self.parts.log.release_cached(&mut self.parts.groups[slot], index.next());
        self.snapshots.counters.logs_cut += 1;
    }

    /// Discards the entries up to `upto` that are still on the disk, although Raft's log began after them at the start. If one is
    /// damaged, nothing else ends its repair or frees its segment.
    fn cut_skipped_entries(&mut self, slot: u32, upto: LogIndex) {
        let index = upto.min(LogIndex(self.rafts[slot as usize].first_index().0 - 1));
        let stored = self.parts.log.wal().entries(self.parts.groups[slot].stream);
        if stored.is_some_and(|(first, _)| first <= index.0)
            && !self.parts.dynamic.is_log_untouched(slot)
            && let Err(error) = self.parts.log.compact(slot, index)
        {
            // The log, or the repair, asks again.
            tracing::debug!(group = %self.parts.groups.id(slot), %error, "cannot compact the log yet");
        }
    }

    pub(crate) fn retry_compactions(&mut self) {
        if self.parts.now < self.snapshots.next_compaction {
            return;
        }
        self.snapshots.next_compaction = logdrive_shard::Moment::NEVER;
        let mut slots = std::mem::take(&mut self.snapshots.uncompacted);
        while let Some(slot) = slots.pop() {
            self.snapshots.groups[slot as usize].is_uncompacted = false;
            self.compact_log(slot);
            if !self.snapshots.uncompacted.is_empty() {
                // If one compaction was refused, the others would be too.
                break;
            }
        }
        self.snapshots.uncompacted.append(&mut slots);
        self.snapshots.compaction_failure_logged &= !self.snapshots.uncompacted.is_empty();
    }
}
