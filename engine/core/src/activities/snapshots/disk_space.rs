//! Keeping room on the disk for the snapshots that free it: see [`disk_plan`](crate::owners::snapshots::disk_plan).
//!
//! As the slack shrinks, the core first snapshots the groups that free space by it, then gives up the older snapshots that it keeps as
//! fallbacks, and at last reports a shortage.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use logdrive_shard::LogIndex;

use super::handler::SnapshotHandler;
use crate::api::StateMachine;
use crate::ids::CoreId;
use crate::owners::snapshots::Snapshots;

/// The least time between two looks at the file system. Each group adds to it, so that measuring takes a small share of the core.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const CHECK_INTERVAL_PER_GROUP: Duration = Duration::from_micros(5);
/// The most groups that one check queues.
const EARLY_SNAPSHOTS_MAX: usize = 32;
/// A shortage ends when the slack exceeds the claims divided by this.
const RESUME_DIVISOR: u64 = 32;

impl SnapshotHandler<'_> {
    /// Returns whether the disk has no room for the state to grow.
    pub(crate) fn plan_disk(&mut self) -> bool {
        if self.parts.now >= self.snapshots.plan.next_check {
            self.check_disk();
        }
        self.snapshots.plan.is_short
    }

    #[cold]
    fn check_disk(&mut self) {
        let interval = CHECK_INTERVAL + CHECK_INTERVAL_PER_GROUP * self.rafts.len() as u32;
        self.snapshots.plan.next_check = self.parts.now.after(interval);
        let mut available = self.snapshots.store.available_bytes();
        let log_bytes = self.parts.log.wal().space().used_bytes;
        let slack = available.saturating_sub(wanted_bytes(self.snapshots));
        // Another core's claim may have shrunk, which only a full check notices.
        let is_pressed = self.snapshots.plan.is_short || self.snapshots.store.is_tight();
        if !is_pressed && !self.snapshots.plan.is_outdated(available, slack.saturating_sub(log_bytes)) {
            return;
        }
        let claim = self.measure_claim();
        self.snapshots.plan.set_claim(claim, available);
        let wanted = wanted_bytes(self.snapshots);
        let store = &mut self.snapshots.store;
        let fallbacks_bytes = if store.is_tight() { store.stats().file_bytes } else { 0 };
        let is_tight = available < wanted.saturating_add(fallbacks_bytes);
        if store.set_tight(is_tight, self.parts.log.is_full()) {
            available = store.available_bytes();
            self.snapshots.more = true;
        }
        let margin = if self.snapshots.plan.is_short { wanted / RESUME_DIVISOR } else { 0 };
        set_short(
            self.snapshots,
            self.parts.core_id,
            available < wanted.saturating_add(margin),
            available,
            wanted,
        );
        if available < wanted.saturating_add(margin).saturating_add(log_bytes) {
            self.snapshot_early(available);
        }
    }

    fn measure_claim(&mut self) -> u64 {
        let (mut grown, mut largest) = (0_u64, 0);
        for slot in 0..self.rafts.len() as u32 {
            let next = self.next_file_bytes(slot);
            let now = self.snapshots.groups[slot as usize].file_bytes;
            grown = grown.saturating_add(next.saturating_sub(now));
            largest = largest.max(next.min(now));
        }
        let space = self.parts.log.wal().space();
        let log = space.budget_bytes.saturating_sub(space.used_bytes);
        let pending = log.min(self.parts.settings.wal.segment_bytes) + self.parts.requests.bytes();
        grown.saturating_add(largest).saturating_add(pending)
    }

    /// The expected size of a group's next snapshot.
    pub(crate) fn next_file_bytes(&mut self, slot: u32) -> u64 {
        let state = &mut self.snapshots.groups[slot as usize];
        let applied = self.parts.groups[slot].applied;
        if applied == LogIndex(0) || self.guard.is_behind(slot) {
            return state.file_bytes;
        }
        let state_bytes = self.machine.state_bytes(slot);
        if applied > state.index {
            return state.next_file_bytes(state_bytes);
        }
        state.measured = Some((state.index, state_bytes));
        state.file_bytes
    }

    /// Queues the snapshots that free space, ahead of those that may not fit. The smallest goes first, and makes room for the next.
    fn snapshot_early(&mut self, available_bytes: u64) {
        if self.parts.settings.snapshots.are_on_order_only() {
            return;
        }
        let mut gainful = Vec::new();
        for slot in 0..self.rafts.len() as u32 {
            let next = self.next_file_bytes(slot);
            let state = &self.snapshots.groups[slot as usize];
            let is_free =
                self.parts.groups[slot].applied > state.index && !state.is_busy && !state.awaits_split;
            if is_free && next <= available_bytes && state.gains_by_snapshot(next) {
                gainful.push((next, slot));
            }
        }
        gainful.sort_unstable();
        gainful.truncate(EARLY_SNAPSHOTS_MAX);
        self.snapshots.due.retain(|due| gainful.iter().all(|(_, slot)| slot != due));
        for &(_, slot) in gainful.iter().rev() {
            let state = &mut self.snapshots.groups[slot as usize];
            (state.is_due, state.under_pressure) = (true, true);
            self.snapshots.due.push_front(slot);
            self.snapshots.failures.shorten();
        }
    }
}

/// Adds this core's claim to the sum of all cores that share its file system.
pub(crate) fn share_disk_claims(snapshots: &mut Snapshots, node_claims: Arc<AtomicU64>) {
    snapshots.plan.share(node_claims);
}

/// Counts work of the state machine that may have built new state.
#[inline]
pub(crate) fn count_growth(snapshots: &mut Snapshots, bytes: u64) {
    snapshots.plan.applied_bytes = snapshots.plan.applied_bytes.saturating_add(bytes);
}

/// Whether the slack is so small that the older snapshots have been given up.
pub(crate) fn is_disk_tight(snapshots: &Snapshots) -> bool {
    snapshots.store.is_tight()
}

/// The free space that the node needs.
fn wanted_bytes(snapshots: &Snapshots) -> u64 {
    snapshots.plan.node_claims().saturating_add(snapshots.store.reserve_bytes())
}

fn set_short(
    snapshots: &mut Snapshots,
    core_id: CoreId,
    is_short: bool,
    available_bytes: u64,
    wanted_bytes: u64,
) {
    let core = core_id.0;
    match (std::mem::replace(&mut snapshots.plan.is_short, is_short), is_short) {
        (false, true) => tracing::warn!(
            core,
            available_bytes,
            wanted_bytes,
            "the disk is short of room for snapshots of the present data; delete data or add space"
        ),
        (true, false) => tracing::info!(core, "the disk has room for more data again"),
        _ => {}
    }
}
