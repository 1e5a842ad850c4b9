//! The files and entries that a core keeps for backups.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::base::generation::Generation;
use crate::ids::PortId;
use crate::snapshot::{ReadId, SnapshotHeader};

/// Invariant: every pin and base belongs to a backup that has a lease.
#[derive(Default)]
pub(crate) struct Pins {
    /// By backup.
    pub(crate) leases: BTreeMap<u64, Lease>,
    /// By slot and backup.
    pub(crate) logs: BTreeMap<(u32, u64), LogPin>,
    pub(crate) bases: Vec<Base>,
    /// When to check the leases and their bounds next; `None` without leases.
    pub(crate) next_check: Option<Moment>,
}

impl Pins {
    /// The index after which a generation of a group's log must stay.
    pub(crate) fn retained_after(&self, slot: u32, generation: Generation) -> Option<LogIndex> {
        let pins = self.logs.range((slot, 0)..=(slot, u64::MAX)).map(|(_, pin)| pin);
        pins.filter(|pin| pin.generation == generation).map(|pin| pin.after).min()
    }

    /// Whether a backup reads a snapshot of the group, or waits for one.
    pub(crate) fn needs_file(&self, slot: u32) -> bool {
        self.bases.iter().any(|base| base.slot == slot)
    }
}

pub(crate) struct Lease {
    pub(crate) heard: Moment,
    pub(crate) lasts: Duration,
    /// The coordinator's own limit on the entries that stay only for it.
    pub(crate) bytes_max: u64,
}

#[derive(Clone, Copy)]
pub(crate) struct LogPin {
    pub(crate) generation: Generation,
    pub(crate) after: LogIndex,
}

/// A snapshot that a backup reads, or waits for.
pub(crate) struct Base {
    pub(crate) backup: u64,
    pub(crate) slot: u32,
    pub(crate) group: GroupId,
    pub(crate) file: Option<(SnapshotHeader, ReadId)>,
    /// The requests for chunks. The store has been asked for the first `asked` of them.
    pub(crate) waiting: VecDeque<(u64, (PortId, u64))>,
    pub(crate) asked: usize,
}
