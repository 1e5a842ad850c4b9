//! Keeping the entries that a backup has yet to read.
//!
//! A backup has a lease, which each of its requests extends. What it keeps beyond the groups' snapshots is bounded. At the bound, or
//! when the log is nearly full, it loses those entries and must start these groups again.

use std::cmp::Reverse;
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment};

use super::bases::close_bases;
use super::handler::BackupHandler;
use crate::activities::snapshots::queries::bytes_after;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::pins::{Lease, LogPin};
use crate::wire::maintenance::backup::{LEASE, LEASE_MAX, Refusal, Renew};

/// The most backups at once. One may be what a killed coordinator has left.
const LEASES_MAX: usize = 2;
/// A backup that is silent for this long gives way to another.
const YIELDS_AFTER: Duration = Duration::from_secs(5);
/// All backups together may retain the space for entries divided by this.
const RETAINED_DIVISOR: u64 = 4;
/// The coordinator is asked to read entries before they reach its allowance divided by this.
const URGENT_DIVISOR: u64 = 4;
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl BackupHandler<'_> {
    /// Begins or extends a backup's lease.
    pub(super) fn take_lease(&mut self, backup: u64) -> Result<(), Refusal> {
        let (now, leases) = (self.parts.now, &self.snapshots.pins.leases);
        if leases.len() >= LEASES_MAX && !leases.contains_key(&backup) {
            let silent = leases.iter().find(|(_, lease)| now.since(lease.heard) >= YIELDS_AFTER);
            self.end_lease(*silent.ok_or(Refusal::Wait)?.0);
        }
        let pins = &mut self.snapshots.pins;
        pins.leases.entry(backup).or_insert(Lease { heard: now, lasts: LEASE, bytes_max: u64::MAX }).heard =
            now;
        pins.next_check.get_or_insert(now.after(CHECK_INTERVAL));
        Ok(())
    }

    /// Gives up all that a backup keeps.
    pub(super) fn end_lease(&mut self, backup: u64) {
        close_bases(&mut self.parts.requests, self.snapshots, |of, _| of == backup);
        let pins = &mut self.snapshots.pins;
        pins.leases.remove(&backup);
        pins.next_check.take_if(|_| pins.leases.is_empty());
        let keys: Vec<(u32, u64)> = pins.logs.keys().copied().filter(|key| key.1 == backup).collect();
        keys.into_iter().for_each(|key| self.unpin(key));
    }

    /// Returns the groups that the coordinator should read soon, each with its commit index.
    pub(super) fn on_renew(&mut self, renew: &Renew) -> Vec<(u64, u64)> {
        if self.take_lease(renew.backup).is_err() {
            return Vec::new();
        }
        let leases = &mut self.snapshots.pins.leases;
        leases.entry(renew.backup).and_modify(|lease| {
            lease.bytes_max = renew.retained_bytes_max;
            lease.lasts = Duration::from_secs(renew.lease_s).min(LEASE_MAX);
        });
        close_bases(&mut self.parts.requests, self.snapshots, |backup, group| {
            backup == renew.backup && renew.dropped.contains(&group.0)
        });
        for group in &renew.dropped {
            if let Some(slot) = self.parts.groups.slot_of(GroupId(*group)) {
                self.unpin((slot, renew.backup));
            }
        }
        let retained = self.retained_for(renew.backup);
        let share = self.allowance(renew.backup) / URGENT_DIVISOR;
        let share = share / retained.len().max(1) as u64;
        let urgent = retained.into_iter().filter(|(bytes, _)| *bytes >= share);
        urgent.map(|(_, slot)| (self.parts.groups.id(slot).0, self.rafts[slot as usize].commit().0)).collect()
    }

    /// Keeps a group's entries after `after`. The backup must have a lease.
    pub(super) fn pin_log(&mut self, backup: u64, slot: u32, after: LogIndex) {
        self.snapshots
            .pins
            .logs
            .insert((slot, backup), LogPin { generation: self.parts.log.generation(slot), after });
    }

    /// The backup has read the entries up to `after`.
    pub(super) fn advance_pin(&mut self, backup: u64, slot: u32, after: LogIndex) {
        let Some(pin) = self.snapshots.pins.logs.get_mut(&(slot, backup)) else { return };
        let before = std::mem::replace(&mut pin.after, after);
        self.resume_compaction(slot, before);
    }

    /// Ends the leases that have expired, and enforces the bound of the others.
    #[inline]
    pub(crate) fn check_pins_when_due(&mut self) {
        if next_pin_check(self.snapshots) <= self.parts.now {
            self.check_pins();
        }
    }

    #[cold]
    fn check_pins(&mut self) {
        let (now, core, pins) = (self.parts.now, self.parts.core_id.0, &mut self.snapshots.pins);
        pins.next_check = Some(now.after(CHECK_INTERVAL));
        let leases: Vec<(u64, Moment)> =
            pins.leases.iter().map(|(id, lease)| (*id, lease.heard.after(lease.lasts))).collect();
        for (backup, end) in leases {
            if now >= end {
                tracing::warn!(core, "a backup has gone silent; discarding what was kept for it");
                self.end_lease(backup);
                continue;
            }
            let allowed_bytes = self.allowance(backup);
            let mut retained = self.retained_for(backup);
            let mut retained_bytes: u64 = retained.iter().map(|(bytes, _)| bytes).sum();
            if retained_bytes <= allowed_bytes {
                continue;
            }
            tracing::warn!(
                core,
                retained_bytes,
                allowed_bytes,
                "a backup does not keep up with the writes; discarding entries that it has not read"
            );
            retained.sort_unstable_by_key(|&(bytes, slot)| (Reverse(bytes), slot));
            for (bytes, slot) in retained {
                if retained_bytes > allowed_bytes {
                    retained_bytes -= bytes;
                    self.unpin((slot, backup));
                }
            }
        }
    }

    /// The most bytes of entries that may stay only for a backup.
    fn allowance(&self, backup: u64) -> u64 {
        let leases = &self.snapshots.pins.leases;
        let share = self.parts.log.wal().entry_bytes_max() / RETAINED_DIVISOR / leases.len().max(1) as u64;
        let lease = leases.get(&backup).filter(|_| self.parts.log.has_ample_room());
        lease.map_or(0, |lease| lease.bytes_max.min(share))
    }

    /// The slots with entries that a snapshot covers and a backup has not read, each after the size of those entries.
    fn retained_for(&self, backup: u64) -> Vec<(u64, u32)> {
        let retained = self.snapshots.pins.logs.iter().filter_map(|(&(slot, of), pin)| {
            let covered = self.snapshots.groups[slot as usize].index;
            let after = |index| bytes_after(&self.parts.groups, &self.parts.log, slot, index);
            let retains =
                of == backup && pin.after < covered && pin.generation == self.parts.log.generation(slot);
            retains.then(|| (after(pin.after).saturating_sub(after(covered)), slot))
        });
        retained.filter(|(bytes, _)| *bytes > 0).collect()
    }

    fn unpin(&mut self, key: (u32, u64)) {
        if let Some(pin) = self.snapshots.pins.logs.remove(&key) {
            self.resume_compaction(key.0, pin.after);
        }
    }

    /// Compacts a log that a pin at `pinned` has kept from it.
    fn resume_compaction(&mut self, slot: u32, pinned: LogIndex) {
        if pinned < self.snapshots.groups[slot as usize].index && !self.parts.groups.is_vacant(slot) {
            self.snapshot_handler().compact_log(slot);
        }
    }
}

/// When the leases next need a turn.
#[inline]
pub(crate) fn next_pin_check(snapshots: &Snapshots) -> Moment {
    snapshots.pins.next_check.unwrap_or(Moment::NEVER)
}
