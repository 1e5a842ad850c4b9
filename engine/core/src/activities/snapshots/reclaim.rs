//! Freeing the log's old segments before it fills.
//!
//! From half full on, or somewhat later if the state is large, the groups that hold the oldest segments leave them, oldest first. One with
//! few entries for its size has them moved, and any other takes a snapshot. The fuller the log, the larger the snapshots' share of the
//! core. If writes still outrun them, the log's throttle slows those.
//!
//! The log's own rounds move only what this does not cover. Once it is nearly full, every group that it asks takes a snapshot.

use std::time::Duration;

use logdrive_shard::Moment;

use super::handler::SnapshotHandler;
use super::queue::want_snapshot;
use crate::base::slot::SlotFlags;
use crate::mutant;
use crate::owners::snapshots::reclaim::{Pin, Remedy, Sizes};

/// The least time between two checks of a log that keeps its size. Each group adds to it, so that checks take a small share of the core.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_INTERVAL_PER_GROUP: Duration = Duration::from_micros(5);
/// Snapshots that have not got on for this long are no longer waited for, nor is a log that has moved and freed nothing.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(10);
const LOG_PATIENCE: Duration = Duration::from_secs(2);

/// One look at the groups that hold old segments.
struct Check {
    /// The end of those segments.
    end: u64,
    sizes: Sizes,
    snapshots_get_on: bool,
    log_gets_on: bool,
    /// False once the log's queue of moves is full.
    can_order_moves: bool,
}

impl SnapshotHandler<'_> {
    /// The log asks a group to discard old entries.
    pub(crate) fn on_log_request(&mut self, slot: u32) {
        self.snapshots.reclaim.next_check = self.parts.now;
        if !self.can_plan_reclaim() {
            self.cut_covered_entries(slot);
            self.snapshot_for_space(slot);
        }
    }

    /// Call once per turn, after the log's requests.
    #[inline]
    pub(crate) fn reclaim_when_due(&mut self) {
        let (reclaim, used_bytes) = (&self.snapshots.reclaim, self.parts.log.wal().space().used_bytes);
        if self.parts.now >= reclaim.next_check || used_bytes != reclaim.used_bytes {
            self.reclaim(used_bytes);
        }
    }

    #[cold]
    fn reclaim(&mut self, used_bytes: u64) {
        let (now, wal) = (self.parts.now, self.parts.log.wal());
        let segment_bytes = self.parts.settings.wal.segment_bytes.max(1);
        let space = if mutant::PRESSURE_SILENT.on() { u64::MAX } else { wal.entry_bytes_max() };
        // The log uses only whole segments.
        let space = space - space % segment_bytes;
        let reclaim = &mut self.snapshots.reclaim;
        reclaim.next_check = now.after(CHECK_INTERVAL + CHECK_INTERVAL_PER_GROUP * self.rafts.len() as u32);
        (reclaim.used_bytes, reclaim.urgency_permille) = (used_bytes, 0);
        reclaim.is_active = false;
        let had_excess = std::mem::take(&mut reclaim.has_excess);
        self.parts.log.throttle_until(now);
        if used_bytes < space / 2 {
            return;
        }
        let state = (0..self.rafts.len() as u32).map(|slot| self.snapshot_cost(slot)).sum();
        let sizes = Sizes { space, segment: segment_bytes, state };
        let can_plan = self.can_plan_reclaim();
        self.parts.log.wal_mut().reclaim_from(if can_plan { sizes.start() } else { 0 });
        let Some(end) = self.parts.log.wal().excess_end(sizes.start()) else { return };
        let mut slots = self.holders_before(end);
        if used_bytes >= sizes.start() {
            self.snapshots.reclaim.urgency_permille = sizes.urgency_permille(used_bytes);
            let (snapshots_get_on, log_gets_on) = self.note_progress(had_excess);
            let mut check = Check { end, sizes, snapshots_get_on, log_gets_on, can_order_moves: true };
            self.snapshots.reclaim.pins.resize(self.rafts.len(), Pin::default());
            let mut staying = Vec::new();
            slots.retain(|&slot| {
                let is_leaving = self.leave_old_segments(slot, &mut check);
                if !is_leaving {
                    staying.push(self.parts.groups[slot].stream);
                }
                is_leaving
            });
            // Moves alone free only what is dead. When that is no longer enough, clients must learn that the log is full.
            let moves_help = log_gets_on
                && self.parts.log.wal().would_move(&staying)
                && self.parts.log.has_ample_room()
                && !self.snapshots.failures.is_failing();
            self.snapshots.reclaim.is_active = (!slots.is_empty() || moves_help)
                && (self.parts.log.is_nearly_full() || !self.is_oldest_segment_held())
                && !self.parts.settings.snapshots.are_on_order_only()
                && !self.parts.log.wal().is_disk_full();
        }
        if self.snapshots.reclaim.is_active && !mutant::WRITES_UNTHROTTLED.on() {
            self.parts.log.throttle_until(Moment::NEVER);
        }
        if can_plan {
            let streams = slots.iter().map(|&slot| self.parts.groups[slot].stream).collect();
            self.parts.log.wal_mut().leave_to_owner(streams);
        }
    }

    fn can_plan_reclaim(&self) -> bool {
        let log = &self.parts.log;
        !log.is_full() && !log.wal().is_disk_full() && !self.parts.settings.snapshots.are_on_order_only()
    }

    /// The groups with entries before a position, oldest first.
    fn holders_before(&self, end: u64) -> Vec<u32> {
        let slots = (0..self.rafts.len() as u32).filter(|&slot| !self.parts.groups.table().is_free(slot));
        let mut old: Vec<_> = slots.filter_map(|slot| Some((self.oldest_before(slot, end)?, slot))).collect();
        old.sort_unstable();
        old.into_iter().map(|(_, slot)| slot).collect()
    }

    /// Slowing writes for a backup, feed or transfer would let it hold up all groups, so that begins only when the log is nearly full.
    fn is_oldest_segment_held(&self) -> bool {
        let end = self.parts.log.wal().excess_end(u64::MAX).unwrap_or(0);
        self.holders_before(end).into_iter().any(|slot| self.is_held(slot))
    }

    /// Whether a group keeps entries that a snapshot covers already. Then another would free nothing.
    fn is_held(&self, slot: u32) -> bool {
        self.rafts[slot as usize].first_index() <= self.snapshots.groups[slot as usize].index
    }

    fn oldest_before(&self, slot: u32, end: u64) -> Option<u64> {
        self.parts
            .log
            .wal()
            .oldest_position(self.parts.groups[slot].stream)
            .filter(|position| *position < end)
    }

    /// What a group's next snapshot is expected to write. A sync of a store costs the same for any number of groups.
    fn snapshot_cost(&self, slot: u32) -> u64 {
        if self.backend.restarts_from_snapshots() {
            self.snapshots.groups[slot as usize].file_bytes
        } else {
            0
        }
    }

    /// Whether snapshots, and the log's own work, have lately got on.
    fn note_progress(&mut self, had_excess: bool) -> (bool, bool) {
        let (now, log, snapshots) = (self.parts.now, self.parts.log.wal().stats(), &mut *self.snapshots);
        let reclaim = &mut snapshots.reclaim;
        reclaim.has_excess = true;
        let gets_on = |progress: &mut (u64, Moment), total: u64, patience: Duration| {
            if progress.0 != total || !had_excess {
                *progress = (total, now);
            }
            now.since(progress.1) < patience
        };
        let written = snapshots.store.stats().written_bytes + snapshots.counters.logs_cut;
        (
            gets_on(&mut reclaim.snapshot_progress, written, SNAPSHOT_PATIENCE),
            gets_on(&mut reclaim.log_progress, log.rewritten_bytes + log.segments_recycled, LOG_PATIENCE),
        )
    }

    /// Gets a group out of the old segments. Returns whether a move or snapshot is under way that will do that. Otherwise the log's own
    /// rounds move its entries.
    fn leave_old_segments(&mut self, slot: u32, check: &mut Check) -> bool {
        let at = slot as usize;
        if self.is_held(slot)
            || self.oldest_before(slot, check.end) != Some(self.snapshots.reclaim.pins[at].position)
        {
            self.cut_covered_entries(slot);
        }
        let Some(position) = self.oldest_before(slot, check.end) else { return true };
        let pin = &mut self.snapshots.reclaim.pins[at];
        if pin.position != position {
            *pin = Pin { position, since: self.parts.now, remedy: Remedy::Undecided, ..*pin };
        }
        let (state, hot) = (&self.snapshots.groups[at], &self.parts.groups[slot]);
        let (mut pin, applied, stream) = (self.snapshots.reclaim.pins[at], hot.applied, hot.stream);
        if self.is_held(slot) || self.parts.settings.snapshots.are_on_order_only() {
            return false;
        }
        if applied <= state.index {
            // A store that is behind will get to them.
            return self.rafts[at].commit() > applied
                && !hot.flags.has(SlotFlags::STOPPED)
                && self.parts.now.since(pin.since) < SNAPSHOT_PATIENCE;
        }
        let (wal, is_under_way) = (self.parts.log.wal(), self.snapshots.is_under_way(slot));
        let (entries, cost) = (applied.0 - state.index.0, self.snapshot_cost(slot));
        let prefers_move = check.sizes.prefers_move(pin, entries, wal.entry_bytes(stream), cost);
        pin.remedy = match pin.remedy {
            Remedy::Undecided if prefers_move && !is_under_way && !mutant::COLD_GROUPS_REWRITTEN.on() => {
                check.can_order_moves = check.can_order_moves && self.parts.log.wal_mut().rewrite(stream);
                if !check.can_order_moves {
                    return false;
                }
                pin.moves += 1;
                Remedy::Move
            }
            Remedy::Move if wal.is_moving() => Remedy::Move,
            Remedy::Undecided | Remedy::Move => Remedy::Snapshot,
            Remedy::Snapshot if is_under_way => Remedy::Snapshot,
            Remedy::Snapshot | Remedy::Exhausted => Remedy::Exhausted,
        };
        self.snapshots.reclaim.pins[at] = pin;
        if pin.remedy == Remedy::Move {
            return check.log_gets_on;
        }
        self.snapshot_for_space(slot);
        pin.remedy == Remedy::Snapshot && check.snapshots_get_on && !self.snapshots.failures.is_failing()
    }

    /// Discards the entries that a snapshot covers, without the usual trail for slow followers.
    fn cut_covered_entries(&mut self, slot: u32) {
        let state = &mut self.snapshots.groups[slot as usize];
        state.under_pressure = true;
        // If there is no room even to record a compaction, it is retried after a pause, however often the log asks.
        if !state.is_uncompacted {
            self.compact_log(slot);
        }
    }

    fn snapshot_for_space(&mut self, slot: u32) {
        let state = &mut self.snapshots.groups[slot as usize];
        if !state.is_uncompacted && !self.parts.settings.snapshots.are_on_order_only() {
            state.under_pressure = true;
            want_snapshot(self.snapshots, slot, false);
        }
    }
}
