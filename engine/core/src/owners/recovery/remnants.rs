//! Retired replicas whose data the store has yet to hand over.
//!
//! A repair can take the store back before a split or a merge that the logs have finished. The rows of living groups then belong to a
//! replica that has a tombstone. That replica starts once more, as a *remnant*: it applies what is left of its log, and retires on a proof.
//! It has no replica number, so peers and clients see only the tombstone.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use logdrive_shard::{GroupId, Intent, Membership};
use logdrive_wal::{ErasedDisk, Wal};

use super::group::RecoveredGroup;
use super::replay::Replay;
use crate::base::generation::{Generation, stream_of};
use crate::mutant;
use crate::owners::apply::disk::worker::record::Record;
use crate::owners::log::record::decode_state;

impl Replay<'_> {
    /// Call it once the whole log is read.
    pub(super) fn revive_remnants(
        &mut self,
        wal: &mut Wal<ErasedDisk>,
        records: &BTreeMap<GroupId, Record>,
        hands_data_over: bool,
    ) {
        let has_gap = self.groups.iter().any(RecoveredGroup::lacks_state);
        let mut ended = Vec::from_iter(std::mem::take(&mut self.applier.leftovers.ended));
        // Later merges come first, because an absorbing group may be a remnant itself.
        ended.sort_by_cached_key(|(group, _)| {
            match self.tombstone(*group).as_ref().and_then(|it| it.1.intent()) {
                Some(Intent::Merged { absorbed_at, .. }) => Some(Reverse(*absorbed_at)),
                _ => None,
            }
        });
        for (group, mut life) in ended {
            let id = stream_of(group, life.generation);
            self.applier.leftovers.superseded.extend(hands_data_over.then_some(id));
            let tombstone = self.tombstone(group).filter(|it| Some(it.0) == life.generation.next());
            let Some((generation, removal)) = tombstone else { continue };
            let has_data =
                records.get(&group).is_some_and(|it| it.life == life.generation.life && it.base.is_some());
            let is_needed = match removal.intent() {
                // A replica that has missed its freeze took no part in a merge in place.
                Some(&Intent::Merged { left, absorbed_at, frozen_at, .. })
                    if hands_data_over && !(1..frozen_at.0).contains(&life.log_last().0) =>
                {
                    // Without data, it may be the child of a split that is replayed too.
                    let heir = self.table.slot_of(left).map(|slot| &self.groups[slot as usize]);
                    let heir =
                        heir.filter(|heir| has_data || (life.applied == 0 && heir.log_last() >= absorbed_at));
                    heir.map_or(has_data, |heir| heir.applied < absorbed_at.0)
                }
                _ => has_data && has_gap,
            };
            if is_needed
                && !mutant::MERGE_REPLAY_LACKS_ROWS.on()
                && let Some(slot) = self.table.slot_of(group).or_else(|| self.discover(group, generation))
            {
                tracing::info!(%group, "the store is behind the log, so a group that has left this node stays until its data has an owner");
                let stream = wal.stream(id);
                life.outlive(&self.groups[slot as usize], wal.entries(stream));
                self.groups[slot as usize] = life;
                self.applier.leftovers.superseded.remove(&id);
            }
        }
    }

    /// The generation of a group's tombstone, and the configuration in it.
    fn tombstone(&self, group: GroupId) -> Option<(Generation, Membership)> {
        if let Some(slot) = self.table.slot_of(group) {
            let found = &self.groups[slot as usize];
            return Some((found.generation, found.retired_by()?));
        }
        let tombstone = self.table.tombstones().get(&group)?;
        Some((tombstone.generation, decode_state(&tombstone.state)?.2.retired_by?.1))
    }
}
