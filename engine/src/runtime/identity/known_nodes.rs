//! The in-memory node list, shared by all cores, clients and handshakes.
//!
//! Configured and added nodes are *listed*. Other nodes have only an address *hint* (see
//! [`crate::node::SavedNodes`]). They are dialled and admitted, but count as cluster nodes only while
//! connected. Removed nodes are neither listed nor hinted, even if they are configured.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use logdrive_shard::NodeId;

use crate::ids::PeerAddress;
use crate::node::SavedNodes;

/// The listed, hinted and removed nodes.
#[derive(Debug)]
pub(crate) struct KnownNodes {
    lists: RwLock<Lists>,
    /// Counts the changes.
    epoch: AtomicU64,
}

#[derive(Debug)]
struct Lists {
    /// The configured nodes, including removed ones.
    configured: Vec<PeerAddress>,
    listed: Vec<PeerAddress>,
    hints: Vec<AddressHint>,
    removed: BTreeSet<NodeId>,
    /// `listed`, plus the hinted nodes that are connected.
    nodes: Arc<[PeerAddress]>,
}

#[derive(Debug)]
struct AddressHint {
    address: PeerAddress,
    links: u32,
}

impl Lists {
    fn is_listed(&self, node: NodeId) -> bool {
        self.listed.iter().any(|known| known.node == node)
    }

    /// Lists a node or updates its address. Returns true if anything changed.
    fn list(&mut self, node: PeerAddress) -> bool {
        match self.listed.iter_mut().find(|known| known.node == node.node) {
            Some(known) if *known == node => return false,
            Some(known) => *known = node,
            None => self.listed.push(node),
        }
        true
    }

    /// Replaces the hints, skipping listed nodes.
    fn set_hints(&mut self, hints: &[PeerAddress]) {
        let old = std::mem::take(&mut self.hints);
        let links = |node| old.iter().find(|hint| hint.address.node == node).map_or(0, |hint| hint.links);
        let unlisted = hints.iter().filter(|hint| !self.is_listed(hint.node));
        self.hints =
            unlisted.map(|hint| AddressHint { address: hint.clone(), links: links(hint.node) }).collect();
    }

    /// Recomputes `nodes`. Returns true if it changed.
    fn refresh(&mut self) -> bool {
        let connected = self.hints.iter().filter(|hint| hint.links > 0).map(|hint| &hint.address);
        let nodes: Vec<PeerAddress> = self.listed.iter().chain(connected).cloned().collect();
        let has_changed = *self.nodes != *nodes;
        if has_changed {
            self.nodes = nodes.into();
        }
        has_changed
    }
}

impl KnownNodes {
    /// Combines the configured and saved nodes. A configured address takes precedence.
    pub(crate) fn new(configured: &[PeerAddress], saved_nodes: &SavedNodes) -> KnownNodes {
        let configured = configured.to_vec();
        let mut lists = Lists {
            listed: configured.clone(),
            configured,
            hints: Vec::new(),
            removed: BTreeSet::new(),
            nodes: Arc::default(),
        };
        lists.merge(saved_nodes);
        lists.refresh();
        KnownNodes { lists: RwLock::new(lists), epoch: AtomicU64::new(0) }
    }

    fn read(&self) -> RwLockReadGuard<'_, Lists> {
        self.lists.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Lists> {
        self.lists.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Listed nodes, and others while they are connected.
    pub(crate) fn nodes(&self) -> Arc<[PeerAddress]> {
        self.read().nodes.clone()
    }

    /// All configured nodes.
    pub(crate) fn configured(&self) -> Vec<PeerAddress> {
        self.read().configured.clone()
    }

    /// All nodes that may connect.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        let lists = self.read();
        let hints = lists.hints.iter().map(|hint| hint.address.node);
        lists.listed.iter().map(|node| node.node).chain(hints).collect()
    }

    /// Whether the node was removed.
    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.read().removed.contains(&node)
    }

    /// Nodes that were removed.
    pub(crate) fn removed(&self) -> Vec<NodeId> {
        self.read().removed.iter().copied().collect()
    }

    /// The other nodes that use either of these addresses.
    pub(crate) fn owners_of(&self, address: &PeerAddress) -> Vec<NodeId> {
        let lists = self.read();
        let wanted = [normalized(&address.peer), normalized(&address.client)];
        let has = |known: &&PeerAddress| {
            let addresses = [&known.peer, &known.client].into_iter().filter(|text| !text.is_empty());
            known.node != address.node && addresses.into_iter().any(|text| wanted.contains(&normalized(text)))
        };
        let hints = lists.hints.iter().map(|hint| &hint.address);
        lists.listed.iter().chain(hints).filter(has).map(|known| known.node).collect()
    }

    /// A node's peer address.
    pub(crate) fn peer_address(&self, node: NodeId) -> Option<String> {
        let lists = self.read();
        let hints = lists.hints.iter().map(|hint| &hint.address);
        lists.listed.iter().chain(hints).find(|known| known.node == node).map(|known| known.peer.clone())
    }

    /// Changes whenever a node is added, moves, comes or goes.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    fn change(&self, change: impl FnOnce(&mut Lists)) {
        let mut lists = self.write();
        change(&mut lists);
        if lists.refresh() {
            drop(lists);
            self.epoch.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Adds a node or updates its address, overriding the configuration.
    pub(crate) fn add(&self, node: PeerAddress) {
        self.change(|lists| {
            lists.hints.retain(|hint| hint.address.node != node.node);
            lists.list(node);
        });
    }

    /// Makes dials to a listed node use this address, until the saved list changes.
    pub(crate) fn try_peer_address(&self, node: NodeId, address: &str) {
        self.change(|lists| {
            if let Some(known) = lists.listed.iter_mut().find(|known| known.node == node) {
                address.clone_into(&mut known.peer);
            }
        });
    }

    /// Merges the saved list, which includes what gossip has brought.
    pub(crate) fn merge(&self, saved_nodes: &SavedNodes) {
        self.change(|lists| lists.merge(saved_nodes));
    }

    /// Records that a connection to a node came up or went down.
    pub(crate) fn connected(&self, node: NodeId, is_up: bool) {
        self.change(|lists| {
            if let Some(hint) = lists.hints.iter_mut().find(|hint| hint.address.node == node) {
                hint.links = if is_up { hint.links + 1 } else { hint.links.saturating_sub(1) };
            }
        });
    }
}

/// Normalises an address for comparison. Host names are not resolved, because their targets may change.
fn normalized(address: &str) -> String {
    let address = address.to_ascii_lowercase();
    match address.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => address,
    }
}

impl Lists {
    fn merge(&mut self, saved_nodes: &SavedNodes) {
        self.removed.clone_from(saved_nodes.removed());
        self.listed.retain(|known| !self.removed.contains(&known.node));
        for node in &saved_nodes.roster.added {
            if !self.configured.iter().any(|known| known.node == node.node) {
                self.list(node.clone());
            }
        }
        self.set_hints(saved_nodes.hints());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::gossip::GossipNode;

    fn address(node: u32, host: &str) -> PeerAddress {
        PeerAddress { node: NodeId(node), peer: format!("{host}:1"), client: format!("{host}:2") }
    }

    fn ids(known_nodes: &KnownNodes) -> Vec<u32> {
        known_nodes.nodes().iter().map(|node| node.node.0).collect()
    }

    #[test]
    fn configuration_overrides_gossip_but_not_operator() {
        let mut saved_nodes = SavedNodes::default();
        assert!(saved_nodes.add(address(2, "added")) && saved_nodes.add(address(4, "added")));
        let known_nodes = KnownNodes::new(&[address(1, "file"), address(2, "file")], &saved_nodes);
        assert_eq!(*known_nodes.nodes(), [address(1, "file"), address(2, "file"), address(4, "added")]);
        assert!(saved_nodes.add(address(2, "moved")) && saved_nodes.add(address(4, "moved")));
        known_nodes.merge(&saved_nodes);
        assert_eq!(*known_nodes.nodes(), [address(1, "file"), address(2, "file"), address(4, "moved")]);
        known_nodes.add(address(2, "moved"));
        assert_eq!(known_nodes.peer_address(NodeId(2)).as_deref(), Some("moved:1"));
    }

    #[test]
    fn a_removal_wins_over_the_configuration() {
        let mut saved_nodes = SavedNodes::default();
        assert!(saved_nodes.add(address(4, "added")) && saved_nodes.remove(NodeId(2)));
        let known_nodes = KnownNodes::new(&[address(1, "file"), address(2, "file")], &saved_nodes);
        assert_eq!((ids(&known_nodes), known_nodes.ids()), (vec![1, 4], vec![NodeId(1), NodeId(4)]));
        let epoch = known_nodes.epoch();
        assert!(saved_nodes.remove(NodeId(4)));
        known_nodes.merge(&saved_nodes);
        assert_eq!(
            (ids(&known_nodes), known_nodes.epoch(), known_nodes.peer_address(NodeId(2))),
            (vec![1], epoch + 1, None)
        );
        assert_eq!(
            (known_nodes.removed(), known_nodes.is_removed(NodeId(1))),
            (vec![NodeId(2), NodeId(4)], false)
        );
    }

    #[test]
    fn address_has_one_owner_until_node_is_removed() {
        let mut saved_nodes = SavedNodes::default();
        let at = |node: u32, peer: &str, client: &str| PeerAddress {
            node: NodeId(node),
            peer: peer.to_owned(),
            client: client.to_owned(),
        };
        let known_nodes =
            KnownNodes::new(&[at(1, "127.0.0.1:1", ""), at(2, "db.example:1", "db.example:2")], &saved_nodes);
        assert_eq!(known_nodes.owners_of(&at(3, "new:1", "DB.example:1")), [NodeId(2)]);
        assert_eq!(known_nodes.owners_of(&at(3, "localhost:1", "new:2")), [NodeId(1)]);
        assert_eq!(known_nodes.owners_of(&at(3, "new:1", "")), []);
        assert_eq!(known_nodes.owners_of(&at(2, "db.example:2", "db.example:1")), [], "its own");
        assert!(saved_nodes.remove(NodeId(2)));
        known_nodes.merge(&saved_nodes);
        assert_eq!(known_nodes.owners_of(&at(3, "db.example:1", "db.example:2")), []);
    }

    #[test]
    fn hinted_node_is_listed_only_while_connected() {
        let mut saved_nodes = SavedNodes::default();
        assert!(saved_nodes.learn(
            crate::node::LEVEL_MIN,
            &GossipNode { address: address(3, "door"), version: 0 },
            NodeId(2)
        ));
        let known_nodes = KnownNodes::new(&[address(1, "file")], &saved_nodes);
        assert_eq!((ids(&known_nodes), known_nodes.ids()), (vec![1], vec![NodeId(1), NodeId(3)]));
        assert_eq!(known_nodes.peer_address(NodeId(3)).as_deref(), Some("door:1"));
        let epoch = known_nodes.epoch();
        known_nodes.connected(NodeId(3), true);
        known_nodes.connected(NodeId(3), true);
        known_nodes.merge(&saved_nodes);
        assert_eq!((ids(&known_nodes), known_nodes.epoch()), (vec![1, 3], epoch + 1));
        known_nodes.connected(NodeId(3), false);
        assert_eq!(ids(&known_nodes), [1, 3]);
        known_nodes.connected(NodeId(3), false);
        assert_eq!((ids(&known_nodes), known_nodes.epoch()), (vec![1], epoch + 2));
        // A node added while connected stays listed.
        known_nodes.connected(NodeId(3), true);
        known_nodes.add(address(3, "added"));
        known_nodes.connected(NodeId(3), false);
        assert_eq!(ids(&known_nodes), [1, 3]);
    }
}
