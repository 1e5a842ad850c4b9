//! A core's copy of what the node's registry says about its own dynamic groups.
//!
//! Reading the registry writes a lock that all cores share. Only the core that has a group changes its entry, so that core can keep a copy.

use std::cell::RefCell;
use std::collections::BTreeMap;

use logdrive_shard::GroupId;

use crate::core::{GroupRegistry, Registration};
use crate::ids::CoreId;

#[derive(Default)]
pub(crate) struct OwnGroups(RefCell<BTreeMap<GroupId, Registration>>);

impl OwnGroups {
    /// The entry of any dynamic group, as `core` sees it.
    #[inline(never)]
    pub(super) fn get(&self, registry: &GroupRegistry, core: CoreId, group: GroupId) -> Option<Registration> {
        let mut own = self.0.borrow_mut();
        if let Some(known) = own.get(&group) {
            return Some(*known);
        }
        let known = registry.get(group)?;
        if known.core == core && known.is_hosted {
            own.insert(group, known);
        }
        Some(known)
    }

    /// The group has another leader, or its replica is gone.
    pub(super) fn forget(&self, group: GroupId) {
        self.0.borrow_mut().remove(&group);
    }
}
