//! The keys of the engine's records begin with the group's core, so they change when it moves and with the number of cores.
//! The groups' data stays where it is.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::failure::Failure;
use super::record::{DAMAGED, Identity, Owner};
use super::replica::{Replica, saved_for_feeds};
use super::store::{DiskStore, attempt, discard};
use crate::api::DiskResult;
use crate::base::whereabouts::Stay;
use crate::ids::CoreId;
use crate::owners::machine::sessions::SavedSessions;

/// The catalog keeps records of its own under this prefix.
const NO_CORE: [u8; 2] = [0xff; 2];

/// A group's records, with their keys.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The store's part in moving a replica between cores. Both cores have records for a while, and the logs say whose count.
#[allow(clippy::large_enum_variant, reason = "it is always boxed")]
pub(crate) enum RecordTask {
    /// Makes the group durable at `index`, with records for the new core. Yields what that must know before its first job.
    Copy { from: Stay, to: Identity, index: LogIndex, result: Option<Result<SavedSessions, Failure>> },
    /// Drops the old core's handle.
    Close(Option<Box<Replica>>),
    /// Deletes one core's records.
    Delete(Identity),
}

impl RecordTask {
    pub(super) fn run(&mut self, store: &DiskStore) {
        let _run = store.enter();
        match self {
            RecordTask::Copy { from, to, index, result } => {
                *result = Some(attempt(|| store.copy_records(*from, *to, *index)))
            }
            RecordTask::Close(replica) => discard(replica.take()),
            RecordTask::Delete(id) => {
                if let Err(why) = attempt(|| store.delete_records(*id)) {
                    tracing::warn!(group = %id.group, %why, "cannot delete the records of a group that left this core; will retry at the next start");
                }
            }
        }
    }
}

impl DiskStore {
    fn copy_records(&self, from: Stay, to: Identity, index: LogIndex) -> DiskResult<SavedSessions> {
        let record = Owner { core: from.core, ..to.owner }.read(self, Some(to.group))?.remove(&to.group);
        let record = record
            .filter(|record| (record.life, record.index) == (from.life, index) && record.base.is_some())
            .ok_or("the store does not have the state that the replica has applied")?;
        self.delete_records(to)?;
        self.machine().commit(&mut [], &to.copy_of(&record))?;
        if !crate::mutant::CORE_MOVE_RECORDS_UNSYNCED.on() {
            self.sync()?;
        }
        Ok(saved_for_feeds(to, &record))
    }

    /// Deletes a group's records on one core, and leaves its data to another.
    pub(crate) fn delete_records(&self, id: Identity) -> DiskResult<()> {
        let keys: Vec<_> =
            self.machine().records(&id.prefix())?.into_iter().map(|(key, _)| (key, None)).collect();
        if keys.is_empty() { Ok(()) } else { self.machine().commit(&mut [], &keys) }
    }

    /// Whether another core has records of the group. This reads all records.
    pub(crate) fn has_records_elsewhere(&self, id: Identity) -> DiskResult<bool> {
        Ok(self.all_records()?.into_keys().any(|(core, group)| group == id.group && core != id.owner.core))
    }

    /// The groups that have records, once for each core that has them. Fails unless these are valid and this node's.
    #[doc(hidden)]
    pub fn recorded_groups(&self, cluster: u64, node: NodeId) -> Result<Vec<GroupId>, String> {
        let check = |((core, group), rows)| {
            Owner { cluster, node, core, store_id: self.id() }.decode_all(rows).map(|_| group)
        };
        attempt(|| self.all_records()?.into_iter().map(check).collect()).map_err(|failure| failure.why)
    }

    /// Durably gives each group's records to the core that `home` names, given their present one. After a crash, call it again.
    ///
    /// A group with records on two cores is in a move between them, and is left alone.
    #[doc(hidden)]
    pub fn rehome(&self, home: &dyn Fn(GroupId, CoreId) -> Option<CoreId>) -> Result<(), String> {
        let move_all = || {
            let (all, mut cores) = (self.all_records()?, BTreeMap::<_, u32>::new());
            all.keys().for_each(|(_, group)| *cores.entry(*group).or_default() += 1);
            for ((old, group), rows) in all {
                let Some(new) = home(group, old).filter(|new| *new != old && cores[&group] == 1) else {
                    continue;
                };
                let moved = |(key, value): (Vec<u8>, Vec<u8>)| {
                    [([&new.0.to_be_bytes(), &key[2..]].concat(), Some(value)), (key, None)]
                };
                // One commit, so that the group has all its records in one place.
                self.machine().commit(&mut [], &rows.into_iter().flat_map(moved).collect::<Vec<_>>())?;
            }
            Ok(())
        };
        attempt(move_all).and_then(|()| self.sync()).map_err(|failure| failure.why)
    }

    fn all_records(&self) -> DiskResult<BTreeMap<(CoreId, GroupId), Rows>> {
        let mut groups = BTreeMap::<_, Rows>::new();
        for (key, value) in
            self.machine().records(&[])?.into_iter().filter(|(key, _)| !key.starts_with(&NO_CORE))
        {
            let &[high, low, group @ ..] = key.first_chunk::<10>().ok_or(DAMAGED)?;
            let (core, group) = (CoreId(u16::from_be_bytes([high, low])), GroupId(u64::from_be_bytes(group)));
            groups.entry((core, group)).or_default().push((key, value));
        }
        Ok(groups)
    }
}
