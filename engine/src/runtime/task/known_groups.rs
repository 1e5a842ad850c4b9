//! A core's copy of what the node's registry says about dynamic groups.
//!
//! Reading the registry writes a lock that all cores share. Checking a copy only reads a version, which rarely changes.

use std::cell::RefCell;
use std::collections::BTreeMap;

use logdrive_shard::GroupId;

use crate::core::{GroupRegistry, Registration};

/// A core that has copied this many entries starts afresh.
const ENTRIES_MAX: usize = 1 << 16;

#[derive(Default)]
pub(crate) struct KnownGroups(RefCell<BTreeMap<GroupId, (u64, Option<Registration>)>>);

impl KnownGroups {
    /// As [`GroupRegistry::get`].
    #[inline(never)]
    pub(super) fn get(&self, registry: &GroupRegistry, group: GroupId) -> Option<Registration> {
        let (mut copies, version) = (self.0.borrow_mut(), registry.version(group));
        if let Some(&(_, known)) = copies.get(&group).filter(|copy| copy.0 == version) {
            return known;
        }
        if copies.len() >= ENTRIES_MAX {
            copies.clear();
        }
        let known = registry.get(group);
        copies.insert(group, (version, known));
        known
    }
}
