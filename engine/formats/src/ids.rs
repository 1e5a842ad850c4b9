//! Ids and addresses shared by all layers. This module imports nothing else from the engine.

use logdrive_shard::{GroupId, NodeId};

/// A core of a node, counted from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

/// The dense id of a connection to a peer core. A reconnect to the same peer core reuses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u16);

/// The dense id of a consumer of answers on a core, such as a client connection or another core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId(pub u32);

/// A group's dense slot on this core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u32);

/// The highest id that a group can have.
pub const GROUP_ID_MAX: u64 = (1 << 31) - 1;

impl Slot {
    const BY_ID: u32 = 1 << 31;

    /// Stands for whichever slot `group` has when the core handles an `Event`. Use it for dynamic groups, whose
    /// slots are reused. Other methods of a core need the real slot: see `Core::resolve`.
    pub fn by_id(group: GroupId) -> Slot {
        Slot(Slot::BY_ID | if group.0 <= GROUP_ID_MAX { group.0 as u32 } else { 0 })
    }

    /// The inverse of [`Slot::by_id`].
    #[inline]
    #[doc(hidden)]
    pub fn id(self) -> Option<GroupId> {
        (self.0 >= Slot::BY_ID).then(|| GroupId(u64::from(self.0 - Slot::BY_ID)))
    }
}

/// The id and addresses of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// Its id.
    pub node: NodeId,
    /// The `host:port` that other nodes connect to.
    pub peer: String,
    /// The `host:port` that clients are redirected to.
    pub client: String,
}

/// Where a group lives on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct GroupLocation {
    pub core: CoreId,
    pub slot: Slot,
}
