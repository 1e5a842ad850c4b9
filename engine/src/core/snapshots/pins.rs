//! The files and entries that a core keeps for backups.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::core::base::generation::Generation;
use crate::ids::PortId;
use crate::snapshot::{ReadId, SnapshotHeader};

/// Invariant: every pin and base belongs to a backup that has a lease.
#[derive(Default)]
pub(super) struct Pins {
    /// By backup.
    pub(super) leases: BTreeMap<u64, Lease>,
    /// By slot and backup.
    pub(super) logs: BTreeMap<(u32, u64), LogPin>,
    pub(super) bases: Vec<Base>,
    /// When to check the leases and their bounds next; `None` without leases.
    pub(super) next_check: Option<Moment>,
}

impl Pins {
    /// The index after which a generation of a group's log must stay.
    pub(super) fn retained_after(&self, slot: u32, generation: Generation) -> Option<LogIndex> {
        let pins = self.logs.range((slot, 0)..=(slot, u64::MAX)).map(|(_, pin)| pin);
        pins.filter(|pin| pin.generation == generation).map(|pin| pin.after).min()
    }

    /// Whether a backup reads a snapshot of the group, or waits for one.
    pub(super) fn needs_file(&self, slot: u32) -> bool {
        self.bases.iter().any(|base| base.slot == slot)
    }
}

pub(super) struct Lease {
    pub(super) heard: Moment,
    pub(super) lasts: Duration,
    /// The coordinator's own limit on the entries that stay only for it.
    pub(super) bytes_max: u64,
}

#[derive(Clone, Copy)]
pub(super) struct LogPin {
    pub(super) generation: Generation,
    pub(super) after: LogIndex,
}

/// A snapshot that a backup reads, or waits for.
pub(super) struct Base {
    pub(super) backup: u64,
    pub(super) slot: u32,
    pub(super) group: GroupId,
    pub(super) file: Option<(SnapshotHeader, ReadId)>,
    /// The requests for chunks. The store has been asked for the first `asked` of them.
    pub(super) waiting: VecDeque<(u64, (PortId, u64))>,
    pub(super) asked: usize,
}
