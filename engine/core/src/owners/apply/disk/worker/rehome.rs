//! The keys of the engine's records begin with the group's core, so they change with the number of cores. The groups' data stays where it is.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, NodeId};

use super::record::{DAMAGED, Owner};
use super::store::{DiskStore, attempt};
use crate::api::DiskResult;
use crate::ids::CoreId;

/// The catalog keeps records of its own under this prefix.
const NO_CORE: [u8; 2] = [0xff; 2];

/// A group's records, with their keys.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

impl DiskStore {
    /// The groups that have records. Fails unless these are valid and this node's.
    #[doc(hidden)]
    pub fn recorded_groups(&self, cluster: u64, node: NodeId) -> Result<Vec<GroupId>, String> {
        let check = |((core, group), rows)| Owner { cluster, node, core }.decode_all(rows).map(|_| group);
        attempt(|| self.all_records()?.into_iter().map(check).collect()).map_err(|failure| failure.why)
    }

    /// Durably gives each group's records to the core that `home` names, if it names one. After a crash, call it again.
    #[doc(hidden)]
    pub fn rehome(&self, home: &dyn Fn(GroupId) -> Option<CoreId>) -> Result<(), String> {
        let move_all = || {
            for ((old, group), rows) in self.all_records()? {
                let Some(new) = home(group).filter(|new| *new != old) else { continue };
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
