//! The calls that run and observe snapshots.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use logdrive_shard::{Moment, NodeId, Term};
use logdrive_wal::Disk;

use crate::activities::files::slices::wants_slice;
use crate::activities::install::load::{Offered, take_transfer_events};
use crate::activities::install::reset::snapshot_disk;
use crate::activities::receiving::transfer::{transfer_counters, transfer_status};
use crate::activities::snapshots::disk_space::share_disk_claims;
use crate::activities::snapshots::lost_files::{lose_files, replaces_lost_files};
use crate::activities::snapshots::queries::{snapshot_counters, snapshot_status};
use crate::api::StateMachine;
use crate::ids::Slot;
use crate::owners::snapshots::status::{SnapshotCounters, SnapshotStatus, TransferCounters, TransferStatus};
use crate::snapshot::{BeginError, StoreEvent};
use crate::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Adds this core's claim to the sum of all cores that share its file system.
    #[doc(hidden)]
    pub fn share_disk_claims(&mut self, node_claims: Arc<AtomicU64>) {
        share_disk_claims(&mut self.inner.snapshots, node_claims);
    }

    /// Handles a snapshot that `from`, the leader of `leader_term`, offers. `header` is encoded as in the file.
    ///
    /// # Errors
    /// If the store or the log cannot accept it, for now or for good.
    #[inline(never)]
    #[doc(hidden)]
    pub fn offer_snapshot(
        &mut self,
        slot: Slot,
        from: NodeId,
        leader_term: Term,
        header: &[u8],
    ) -> Result<Offered, BeginError> {
        self.inner.install_handler().offer_snapshot(slot, from, leader_term, header)
    }

    /// Takes the store's events for files that are being sent or received.
    #[doc(hidden)]
    pub fn take_transfer_events(&mut self, events: &mut Vec<StoreEvent>) {
        take_transfer_events(&mut self.inner.snapshots, events);
    }

    /// Reports files of the snapshot disk that are gone or damaged. The groups that need them write new ones.
    #[doc(hidden)]
    pub fn lose_snapshot_files(&mut self, names: &[String]) {
        lose_files(&self.inner.parts, &self.inner.backend, &mut self.inner.snapshots, names);
    }

    /// Whether some of those are still being written.
    #[doc(hidden)]
    pub fn replaces_snapshot_files(&self) -> bool {
        replaces_lost_files(&self.inner.snapshots)
    }

    /// The disk of the snapshots, for operations specific to its type.
    pub fn snapshot_disk(&mut self) -> &mut D {
        // SAFETY: the invariant of `types`.
        unsafe { snapshot_disk(&mut self.inner.snapshots).original_mut() }
    }

    /// A group's snapshots.
    pub fn snapshot_status(&self, slot: Slot) -> SnapshotStatus {
        snapshot_status(
            &self.inner.rafts,
            &self.inner.parts.problems,
            &self.inner.snapshots,
            self.inner.parts.now,
            slot,
        )
    }

    /// Counters since the core opened.
    pub fn snapshot_counters(&self) -> SnapshotCounters {
        snapshot_counters(&self.inner.snapshots)
    }

    /// Takes snapshot slices out of the turn. The caller then runs them with [`Core::work_on_snapshots`], after it has delivered a
    /// turn's frames and answers. `stopwatch` must read the same clock that turns use.
    pub fn time_slices(&mut self, stopwatch: impl FnMut() -> Moment + 'static) {
        self.inner.file_handler().time_slices(stopwatch);
    }

    /// Whether [`Core::work_on_snapshots`] has a slice to run.
    pub fn wants_slice(&self, now: Moment) -> bool {
        wants_slice(&self.inner.snapshots, self.inner.parts.foreground_at, now)
    }

    /// Runs one slice of snapshot work, if one is due, until its time is up. The next turn sends the messages and writes that
    /// result.
    #[inline(never)]
    pub fn work_on_snapshots(&mut self, now: Moment) {
        self.inner.file_handler().work_on_snapshots(now);
    }

    /// A group's snapshots that are being sent or received.
    pub fn transfer_status(&self, slot: Slot) -> Vec<TransferStatus> {
        transfer_status(&self.inner.rafts, &self.inner.snapshots, slot)
    }

    /// Counters since the core opened.
    pub fn transfer_counters(&self) -> TransferCounters {
        transfer_counters(&self.inner.snapshots)
    }
}
