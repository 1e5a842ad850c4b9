//! Which core of a node has each dynamic group.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock};

use logdrive_shard::{GroupId, NodeId};

use super::board::Board;
use super::room::NodeRoom;
use crate::api::{Error, StateRoom};
use crate::ids::{CoreId, GROUP_ID_MAX};
use crate::placement::Placement;

/// The dynamic groups of a node, shared by its cores. It is rebuilt from their logs at each start.
///
/// A group's origin determines its core, so no two cores can create the same replica. The registry routes requests, and keeps two
/// cores from using one id for different groups.
#[derive(Debug)]
pub struct GroupRegistry {
    pub(crate) cores: u16,
    pub(crate) configured: u64,
    stripes: Vec<Stripe>,
    pub(crate) room: NodeRoom,
    pub(crate) board: Board,
    /// The nodes that have left the cluster for good, as of the latest request to remove a group.
    removed_nodes: RwLock<Vec<NodeId>>,
    /// The node was started from a copy of its directory, and the cluster is not recovered yet.
    awaits_recovery: AtomicBool,
    /// The cluster has gone on without this node.
    is_left_out: AtomicBool,
}

/// Every request looks its group up, so the cores must not all meet at one lock.
const STRIPES: u64 = 256;

#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe(RwLock<BTreeMap<GroupId, Registration>>);

#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Registration {
    pub core: CoreId,
    /// The core has a replica, and not just a tombstone.
    pub is_hosted: bool,
    pub leader: NodeId,
    pub(crate) merged_into: Option<GroupId>,
}

impl GroupRegistry {
    /// An empty registry for a node with `cores` cores, whose configured groups have ids up to `configured`.
    pub fn new(cores: u16, configured: u64) -> GroupRegistry {
        GroupRegistry {
            cores: cores.max(1),
            configured,
            stripes: (0..STRIPES).map(|_| Stripe::default()).collect(),
            room: NodeRoom::default(),
            board: Board::new(cores),
            removed_nodes: RwLock::default(),
            awaits_recovery: AtomicBool::new(false),
            is_left_out: AtomicBool::new(false),
        }
    }

    #[doc(hidden)]
    pub fn set_removed_nodes(&self, nodes: Vec<NodeId>) {
        *self.removed_nodes.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.removed_nodes.read().unwrap_or_else(PoisonError::into_inner).contains(&node)
    }

    #[doc(hidden)]
    pub fn set_awaits_recovery(&self, awaits: bool) {
        self.awaits_recovery.store(awaits, Ordering::Release);
    }

    #[doc(hidden)]
    pub fn awaits_recovery(&self) -> bool {
        self.awaits_recovery.load(Ordering::Acquire)
    }

    /// Makes all cores refuse writes and current reads, or serve them again. Returns the setting before.
    #[doc(hidden)]
    pub fn set_left_out(&self, is_left_out: bool) -> bool {
        self.is_left_out.swap(is_left_out, Ordering::AcqRel)
    }

    #[doc(hidden)]
    #[inline]
    pub fn is_left_out(&self) -> bool {
        self.is_left_out.load(Ordering::Acquire)
    }

    /// The room for groups that move here; `u64::MAX` without a gauge.
    #[doc(hidden)]
    pub fn lasting_room_bytes(&self) -> u64 {
        self.room.lock().measure().lasting_bytes
    }

    #[doc(hidden)]
    pub fn set_state_room(&self, gauge: impl Fn() -> StateRoom + Send + 'static) {
        self.room.lock().gauge = Some(Box::new(gauge));
    }

    /// Sets the function that makes a core take a turn because another has work for it.
    #[doc(hidden)]
    pub fn set_waker(&self, wake: impl Fn(CoreId) + Send + Sync + 'static) {
        self.board.set_waker(wake);
    }

    /// The group that has absorbed this one, if this node has seen that.
    #[doc(hidden)]
    pub fn merged_into(&self, group: GroupId) -> Option<GroupId> {
        self.get(group)?.merged_into.filter(|_| !crate::mutant::SUCCESSOR_FORGOTTEN.on())
    }

    /// The error for a read or write of a group that has no replica here.
    #[cold]
    #[doc(hidden)]
    pub fn absence(&self, group: GroupId) -> Error {
        self.merged_into(group).map_or(Error::NoSuchGroup, |group| Error::Moved { group })
    }

    /// The core that handles the operations on a dynamic group, whether or not the group exists yet.
    pub fn core_of(&self, group: GroupId) -> CoreId {
        self.get(group).map_or(self.home(group), |known| known.core)
    }

    /// The core of a created group and of all that is split from it. Stored data depends on this rule.
    pub(crate) fn home(&self, root: GroupId) -> CoreId {
        GroupRegistry::home_among(root, self.cores)
    }

    /// The core of a configured or created group, and of all that is split from it.
    #[doc(hidden)]
    pub fn home_in(placement: &Placement, root: GroupId) -> CoreId {
        placement.core_of(root).unwrap_or_else(|| GroupRegistry::home_among(root, placement.cores()))
    }

    /// [`GroupRegistry::home`] on any node with this many cores.
    pub(crate) fn home_among(root: GroupId, cores: u16) -> CoreId {
        // Preferred leaders rotate with the id, so a plain remainder could put all of a node's leaders on one core.
        CoreId(((root.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) % u64::from(cores.max(1))) as u16)
    }

    pub(crate) fn first_dynamic(&self) -> GroupId {
        GroupId(self.configured.saturating_add(1))
    }

    pub(crate) fn is_dynamic(&self, group: GroupId) -> bool {
        self.configured < group.0 && group.0 <= GROUP_ID_MAX
    }

    fn stripe(&self, group: GroupId) -> &RwLock<BTreeMap<GroupId, Registration>> {
        &self.stripes[(group.0 % STRIPES) as usize].0
    }

    #[doc(hidden)]
    pub fn get(&self, group: GroupId) -> Option<Registration> {
        self.stripe(group).read().unwrap_or_else(PoisonError::into_inner).get(&group).copied()
    }

    /// Gives an id to `core` for good. Returns false if another core has it.
    pub(crate) fn claim(&self, group: GroupId, core: CoreId) -> bool {
        let mut groups = self.stripe(group).write().unwrap_or_else(PoisonError::into_inner);
        let new = Registration { core, is_hosted: false, leader: NodeId::NONE, merged_into: None };
        groups.entry(group).or_insert(new).core == core
    }

    #[doc(hidden)]
    pub fn update(&self, group: GroupId, change: impl FnOnce(&mut Registration)) {
        if let Some(known) =
            self.stripe(group).write().unwrap_or_else(PoisonError::into_inner).get_mut(&group)
        {
            change(known);
        }
    }

    /// The groups with a replica on this node, ascending.
    pub fn hosted(&self) -> Vec<GroupId> {
        let mut hosted = Vec::new();
        for Stripe(groups) in &self.stripes {
            let groups = groups.read().unwrap_or_else(PoisonError::into_inner);
            hosted.extend(groups.iter().filter(|(_, known)| known.is_hosted).map(|(group, _)| *group));
        }
        hosted.sort_unstable();
        hosted
    }
}
