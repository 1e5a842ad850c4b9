//! Ids and addresses shared by all layers. This module imports nothing else from the engine.

use logdrive_shard::NodeId;

/// A core of a node, counted from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

/// A connection to a peer core, dense; reused for the same peer core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u16);

/// A consumer of answers on a core (a client connection, another core, the bench's driver), dense.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId(pub u32);

/// A group's dense slot on this core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub u32);

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// Its id.
    pub node: NodeId,
    /// Where its cores are reached, `host:port`.
    pub peer: String,
    /// Where its clients are sent, `host:port` (for redirects).
    pub client: String,
}

/// Where a group lives on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupLocation {
    pub(crate) core: CoreId,
    pub(crate) slot: Slot,
}
