//! The frontend's interface to the engine. It is a trait so that ordering, parking and timeouts can be tested without an engine.

use std::sync::Arc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::runtime::PeerAddress;
use logdrive_catalog::Directory;
use logdrive_shard::{GroupId, NodeId};

use crate::resp::shape::ReplyShape;
use crate::slots::SlotMap;

/// The request of a command that a script has called.
pub(crate) struct Captured {
    pub(crate) is_write: bool,
    /// The encoded command or query.
    pub(crate) body: Vec<u8>,
    pub(crate) shape: ReplyShape,
}

/// The engine as one core's frontend sees it. Every request completes exactly once, identified by its token.
pub(crate) trait Backend {
    /// The leader of a group as last known, `NONE` if unknown.
    fn leader_of(&self, group: GroupId) -> NodeId;
    /// Whether this node has recently heard from another node.
    fn hears(&self, node: NodeId) -> bool;
    /// Whether this node leads a group, or led it within the last `time`.
    fn led_within(&self, group: GroupId, time: Duration) -> bool;
    /// Where the groups are, if the node has a catalog.
    fn directory(&self) -> Option<Arc<Directory>> {
        None
    }
    /// How many milliseconds the system clock is ahead of the cluster's time; 0 if they agree.
    fn system_clock_ahead_ms(&self) -> i64 {
        0
    }

    /// The memory that the process uses, if it is known.
    fn used_bytes(&self) -> Option<u64> {
        None
    }
    /// How much more the store on disk can take before its groups stop; `None` if the keys are in memory.
    fn disk_headroom_bytes(&self) -> Option<u64> {
        logdrive_port::disk_space::headroom_bytes()
    }
    /// The level of the cluster.
    fn level(&self) -> u16;

    /// In a script, the place where a command leaves its request instead of submitting it.
    fn capture(&mut self) -> Option<&mut Option<Captured>> {
        None
    }
    /// Changes whenever a leader changes.
    fn leadership_epoch(&self) -> u64;
    /// Sends an encoded publication to another node, if that is possible without waiting.
    fn send_publication(&mut self, _to: NodeId, _publication: &[u8]) {}
    /// Proposes a command.
    fn propose(&mut self, token: u64, group: GroupId, payload: &[u8]);
    /// Submits a query.
    fn read(&mut self, token: u64, group: GroupId, policy: ReadPolicy, request: &[u8]);
}

/// A node as clients know it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeInfo {
    pub(crate) node: NodeId,
    /// 40 hex digits.
    pub(crate) id: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    /// Where the other nodes reach it; clients only print it.
    pub(crate) peer_port: u16,
    /// Where clients read from it as a replica.
    pub(crate) replica: Option<ReplicaInfo>,
}

/// A node's replica address, which clients see as a separate node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaInfo {
    pub(crate) id: String,
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// The cluster's nodes, this node's position among them, and the slot map.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    nodes: Vec<NodeInfo>,
    me: usize,
    slots: SlotMap,
}

impl Topology {
    /// Returns `None` if `me` is not among the nodes, or if the slots cannot be divided among the groups.
    pub(crate) fn new(
        cluster: u64,
        me: NodeId,
        nodes: &[PeerAddress],
        replicas: &[(NodeId, String)],
        groups: u64,
    ) -> Option<Topology> {
        let replica = |node: NodeId| {
            let (_, address) = replicas.iter().find(|replica| replica.0 == node)?;
            let (host, port) = split_address(address);
            // Derive its id from the node's, in a range that real nodes do not use.
            Some(ReplicaInfo { id: client_id(cluster, NodeId(!node.0)), host, port })
        };
        let info =
            |node: &PeerAddress| NodeInfo { replica: replica(node.node), ..NodeInfo::new(cluster, node) };
        let mut infos: Vec<NodeInfo> = nodes.iter().map(info).collect();
        infos.sort_by_key(|info| info.node);
        let me = infos.iter().position(|info| info.node == me)?;
        Some(Topology { nodes: infos, me, slots: SlotMap::new(groups)? })
    }

    /// All nodes, by id.
    pub(crate) fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// The position of this node among them.
    pub(crate) fn me(&self) -> usize {
        self.me
    }

    pub(crate) fn my_id(&self) -> NodeId {
        self.nodes[self.me].node
    }

    pub(crate) fn slots(&self) -> &SlotMap {
        &self.slots
    }

    pub(crate) fn slots_mut(&mut self) -> &mut SlotMap {
        &mut self.slots
    }

    /// The position of a node; `None` if it is unknown.
    pub(crate) fn position(&self, node: NodeId) -> Option<usize> {
        // Node ids are usually 1, 2, 3 and so on.
        let guess = (node.0 as usize).wrapping_sub(1);
        if self.nodes.get(guess).is_some_and(|info| info.node == node) {
            return Some(guess);
        }
        self.nodes.iter().position(|info| info.node == node)
    }

    /// The groups that have slots, in the order of those.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.slots.runs().map(|(_, group)| group)
    }
}

impl NodeInfo {
    fn new(cluster: u64, address: &PeerAddress) -> NodeInfo {
        let (host, port) = split_address(&address.client);
        NodeInfo {
            node: address.node,
            id: client_id(cluster, address.node),
            host,
            port,
            peer_port: split_address(&address.peer).1,
            replica: None,
        }
    }
}

/// `host:port`, the host without the brackets of an IPv6 address: Redis and its clients split at the last colon.
fn split_address(address: &str) -> (String, u16) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    (host.to_owned(), port.parse().unwrap_or(0))
}

/// The id that clients know a node by, identical on all nodes. It combines the cluster id, a hash and the node id.
fn client_id(cluster: u64, node: NodeId) -> String {
    // Clients often print only the first few digits, so those must differ between nodes.
    let mixed =
        (cluster ^ u64::from(node.0).wrapping_mul(0x9E37_79B9_7F4A_7C15)).wrapping_mul(0xD6E8_FEB8_6659_FD93);
    format!("{mixed:016x}{cluster:016x}{:08x}", node.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(node: u32, client: &str) -> PeerAddress {
        PeerAddress { node: NodeId(node), peer: format!("peer:{}", 9000 + node), client: client.to_owned() }
    }

    #[test]
    fn nodes_have_distinct_40_digit_ids_and_client_addresses() {
        let nodes = [address(3, "[::1]:7003"), address(1, "10.0.0.1:7001"), address(7, "db.example:7007")];
        let topology = Topology::new(9, NodeId(3), &nodes, &[], 16).unwrap();
        let hosts: Vec<_> = topology.nodes().iter().map(|n| (n.host.as_str(), n.port, n.peer_port)).collect();
        assert_eq!(hosts, [("10.0.0.1", 7001, 9001), ("::1", 7003, 9003), ("db.example", 7007, 9007)]);
        assert_eq!((topology.me(), topology.my_id()), (1, NodeId(3)));
        assert_eq!(topology.position(NodeId(7)), Some(2));
        assert_eq!(topology.position(NodeId::NONE), None);
        let ids: Vec<&str> = topology.nodes().iter().map(|n| n.id.as_str()).collect();
        assert!(ids.iter().all(|id| id.len() == 40 && id.bytes().all(|b| b.is_ascii_hexdigit())));
        assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[0] != ids[2]);
        assert!(Topology::new(9, NodeId(2), &nodes, &[], 16).is_none());
    }
}
