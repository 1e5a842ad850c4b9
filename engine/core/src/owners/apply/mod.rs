//! Applying committed entries, to a state machine in memory or on disk.
//!
//! Activities ask [`Backend`] about the property that they depend on. Those that run only for a machine on disk submit their jobs
//! through [`Backend::on_disk`].

pub(crate) mod disk;
pub(crate) mod helpers;

use logdrive_shard::Moment;

use self::disk::{DiskGroup, OnDisk};
use self::helpers::Helpers;
use crate::api::Shortage;
use crate::base::room::Need;

/// A store's reserve has room for a snapshot of this size, as it has for a log entry.
const SMALL_BYTES: u64 = 1 << 20;

/// Where the state of a core's groups lives.
pub(crate) struct Backend {
    /// `None` if it is in memory.
    pub(crate) disk: Option<Box<OnDisk>>,
    /// The long entries and reads of a state in memory.
    pub(crate) helpers: Helpers,
}

impl Backend {
    pub(crate) fn new(disk: Option<OnDisk>) -> Backend {
        Backend { disk: disk.map(Box::new), helpers: Helpers::default() }
    }

    /// When to look at the helper threads again.
    pub(crate) fn next_helper_poll(&self) -> Moment {
        self.helpers.next_poll()
    }

    /// Whether a group waits for a helper thread.
    pub(crate) fn is_helping(&self, slot: u32) -> bool {
        self.helpers.has_entry(slot) || self.helpers.has_read(slot)
    }

    /// Whether a restart builds the state from snapshot files. Otherwise a sync of the store takes the place of a snapshot, and files
    /// exist only for transfers.
    #[inline]
    pub(crate) fn restarts_from_snapshots(&self) -> bool {
        self.disk.is_none()
    }

    /// Whether an installed snapshot is loaded afterwards, by jobs. Otherwise its state is built before the installation.
    pub(crate) fn loads_by_jobs(&self) -> bool {
        self.disk.is_some()
    }

    /// Whether splits and merges hand data from one group to the other. A log with a merge may then lack the absorbed state.
    pub(crate) fn hands_data_over(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.store.machine().forks_in_place())
    }

    /// Whether the machine is one over ordered rows. No other hands data over, and no wrapper of one can split without saying so.
    pub(crate) fn has_rows(&self) -> bool {
        self.hands_data_over()
    }

    /// Whether a snapshot of this size fits although there is no free room.
    pub(crate) fn has_reserve_for(&self, bytes: u64) -> bool {
        self.disk.is_some() && bytes <= SMALL_BYTES
    }

    /// What runs short as the state grows.
    pub(crate) fn medium(&self) -> Shortage {
        if self.disk.is_some() { Shortage::Disk } else { Shortage::Memory }
    }

    /// [`Backend::medium`], for operators.
    pub(crate) fn medium_name(&self) -> &'static str {
        if self.disk.is_some() { "disk space" } else { "memory" }
    }

    /// The room that it takes to split off a state of `bytes`, or to receive one.
    pub(crate) fn need(&self, bytes: u64, is_split: bool) -> Need {
        match (self.disk.is_some(), is_split) {
            (false, _) => Need { state: bytes, files: bytes },
            (true, true) if self.hands_data_over() => Need::default(),
            (true, true) => Need { state: bytes, files: 0 },
            // The file stays until the store has loaded it, usually on the same disk.
            (true, false) => Need { state: 2 * bytes, files: bytes },
        }
    }

    /// See [`DiskMachine::stamp`](crate::api::DiskMachine::stamp). Returns false for a machine in memory, which has none.
    pub(crate) fn stamp(&self, payload: &mut [u8]) -> bool {
        self.disk.as_ref().inspect(|disk| disk.stamp(payload)).is_some()
    }

    /// A read has arrived, so the replica must not put off applying.
    #[inline]
    pub(crate) fn on_read(&mut self, slot: u32) {
        if let Some(disk) = &mut self.disk
            && disk.group(slot).stride.on_read()
        {
            disk.wake(slot);
        }
    }

    pub(crate) fn set_level(&self, level: u16) {
        if let Some(disk) = &self.disk {
            disk.set_level(level);
        }
    }

    /// Starts the slot of a group.
    pub(crate) fn add_slot(&mut self, slot: u32) {
        if let Some(disk) = &mut self.disk {
            disk.add_slot(slot);
        }
    }

    /// Whether any work in progress refers to a slot.
    pub(crate) fn uses_slot(&self, slot: u32) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.uses_slot(slot)) || self.is_helping(slot)
    }

    /// The machine on disk, for the procedures that only a core with one runs.
    #[inline]
    pub(crate) fn on_disk(&mut self) -> &mut OnDisk {
        self.disk.as_mut().expect("only a core with a machine on disk gets here")
    }

    #[inline]
    pub(crate) fn group(&mut self, slot: u32) -> &mut DiskGroup {
        self.on_disk().group(slot)
    }
}
