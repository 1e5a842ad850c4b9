//! Cleanup that the previous run may not have finished. A running core does it as it applies entries, and replay does not.

use std::collections::{BTreeMap, BTreeSet};

use logdrive_shard::{GroupId, Intent, LogIndex, Membership};
use logdrive_wal::StreamId;

use super::group::RecoveredGroup;
use crate::base::generation::Generation;

/// The entry that reserved the id of a child.
pub(crate) struct Reservation {
    pub(crate) parent: GroupId,
    pub(crate) index: LogIndex,
    pub(crate) child: GroupId,
    pub(crate) membership: Membership,
}

/// The last state record here of a group that is on another core.
pub(crate) struct Departure {
    pub(crate) group: GroupId,
    pub(crate) generation: Generation,
    pub(crate) state: Box<[u8]>,
}

#[derive(Default)]
pub(crate) struct Leftovers {
    /// Reservations that are the last applied configuration of their group, by slot.
    reserved: BTreeMap<u32, Reservation>,
    /// Splits that were called off.
    pub(crate) cancelled: Vec<Reservation>,
    /// Logs of dynamic groups that a later life has replaced.
    pub(super) superseded: BTreeSet<StreamId>,
    /// For a machine on disk: the last life of each group that had a state or a log, and has ended.
    pub(super) ended: BTreeMap<GroupId, RecoveredGroup>,
    pub(super) departures: Vec<Departure>,
}

impl Leftovers {
    /// Takes a group's next committed configuration. None may be skipped without [`Leftovers::forget`].
    pub(super) fn on_configuration(
        &mut self,
        slot: u32,
        parent: GroupId,
        index: LogIndex,
        next: &Membership,
    ) {
        let before = self.reserved.remove(&slot);
        match next.intent() {
            Some(&Intent::Reserve { child, .. }) => {
                _ = self.reserved.insert(slot, Reservation { parent, index, child, membership: next.clone() })
            }
            None => self.cancelled.extend(before),
            _ => {}
        }
    }

    pub(super) fn forget(&mut self, slot: u32) {
        self.reserved.remove(&slot);
    }
}
