//! Changing settings while a core runs. None of them decides what an entry does, so replicas may differ in them.

use std::time::Duration;

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::api::{CoreSettings, SnapshotSettings, StateMachine};
use crate::base::slot::SlotFlags;
use crate::owners::snapshots::schedule::{ExactTriggers, Triggers};
use crate::state::Core;

/// The settings that a running core can change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Tuning {
    /// Only the options for batches and rates count.
    pub wal: logdrive_wal::Options,
    /// Of its `files`, only the rate, the compression and the retention may differ from the start's.
    pub snapshots: SnapshotSettings,
    /// See `StartOptions::exact_triggers`.
    pub exact_triggers: ExactTriggers,
    /// See `StartOptions::large_write_percent`.
    pub large_write_percent: u8,
    /// See `StartOptions::compare_interval`.
    pub compare_interval: Duration,
}

impl Tuning {
    /// What a core has that was just opened with these settings.
    pub fn of(settings: &CoreSettings) -> Tuning {
        Tuning {
            wal: settings.wal.clone(),
            snapshots: settings.snapshots.clone(),
            exact_triggers: ExactTriggers::default(),
            large_write_percent: 100,
            compare_interval: Duration::ZERO,
        }
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Puts other settings in force. Work in progress goes on, at the new rates. As after an event, a turn must follow.
    #[doc(hidden)]
    pub fn retune(&mut self, now: Moment, tuning: &Tuning) {
        let parts = &mut self.inner.parts;
        let space = parts.log.wal().entry_bytes_max();
        parts.settings.wal = parts.log.retune(now, &tuning.wal);
        parts.settings.snapshots = tuning.snapshots.clone();
        parts.settings.bound_groups(space);
        let triggers = Triggers::new(&tuning.snapshots, &parts.settings.snapshots, space);
        self.inner.snapshots.retune(&parts.settings.snapshots, triggers);
        if parts.comparisons.interval != tuning.compare_interval {
            self.set_compare_interval(tuning.compare_interval);
        }
        self.set_exact_triggers(tuning.exact_triggers);
        self.set_large_write_percent(tuning.large_write_percent);
        // A group that refuses writes applies nothing, and so would not notice a higher limit.
        for slot in 0..self.inner.rafts.len() as u32 {
            let groups = &self.inner.parts.groups;
            if groups[slot].flags.has(SlotFlags::LOG_FULL) && !groups.table().is_free(slot) {
                self.inner.snapshot_handler().maybe_log_full(slot);
            }
        }
    }
}
