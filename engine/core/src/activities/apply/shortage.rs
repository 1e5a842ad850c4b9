//! Noticing that memory or disk are about to run out, so that growth is refused: see [`Shortage`].

use std::time::Duration;

use super::handler::ApplyHandler;
use crate::activities::snapshots::disk_space::is_disk_tight;
use crate::activities::snapshots::overdraft::abandon_overdrawn;
use crate::api::{Shortage, StateMachine};
use crate::consensus::pulses::pulse_all;

/// The least time between two checks. Measuring the memory in use may read the counters of all threads.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);

impl ApplyHandler<'_> {
    /// Finds out what this core is short of, and tells all peers at once when that changes.
    pub(crate) fn watch_shortage(&mut self) {
        if self.parts.now < self.parts.next_shortage_check {
            return;
        }
        self.parts.next_shortage_check = self.parts.now.after(CHECK_INTERVAL);
        // A machine on disk decides that itself.
        let lacks_disk = self.backend.disk.is_none() && self.snapshot_handler().plan_disk();
        let shortage = self.machine.shortage().or(lacks_disk.then_some(Shortage::Disk));
        let is_disk_short = shortage == Some(Shortage::Disk) || is_disk_tight(self.snapshots);
        self.parts.log.set_disk_short(is_disk_short);
        if [shortage, self.parts.shortage].contains(&Some(Shortage::Memory)) {
            abandon_overdrawn(self.parts, self.machine, self.snapshots);
        }
        if std::mem::replace(&mut self.parts.shortage, shortage) != shortage {
            pulse_all(self.parts);
        }
    }
}
