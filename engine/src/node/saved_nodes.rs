//! The persistent node list: the founders, and the nodes known from sources other than the configuration.
//!
//! Nodes gossip their lists and keep the union. A node **added** by an operator has a version that increases
//! with each new address; the highest version wins. If it has moved and introduces itself with new addresses, its peers record those
//! under a new version.
//!
//! An address **hint** describes a node that was never added but appears in another node's configuration.
//! Hints only serve to reconnect a member that was down while its group moved to other nodes. They count for
//! nothing else, because gossip should not bring back a node that has been dropped from every configuration.
//!
//! A **removed** node stays removed. Its id is kept, overrides any address and is never reused, so a stale
//! list cannot bring it back, in whatever order gossip arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use logdrive_shard::{NodeId, VOTERS_MAX};

use super::LEVEL_MIN;
use crate::ids::PeerAddress;
use crate::wire::bytes::{Put, Reader};
use crate::wire::gossip::{GossipNode, LEVEL_WITH_MANY_NODES, REMOVED_MAX};

/// The maximum number of nodes added at run time, below feature level 5. See [`added_max`].
pub const ADDED_MAX: usize = 64;
/// The limit from level 5. Nothing is allocated by it; it bounds what a peer's gossip can make a node store and dial.
const MANY_ADDED_MAX: usize = 1024;
/// The maximum number of hints. Beyond it, the lowest (oldest) node ids are dropped.
const HINTS_MAX: usize = 64;
/// How much a removal adds to the list version: more than any address version that it takes away.
const REMOVAL_VERSIONS: u64 = 1 << 32;
/// The maximum address length, well above that of any host name.
const ADDRESS_BYTES_MAX: usize = 1024;
/// The first file version with address versions and hints.
pub(super) const WITH_HINTS: u16 = 2;
/// The first file version with removed nodes.
pub(super) const WITH_REMOVED: u16 = 3;

/// The founders and added nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The initial voters of every group, in ascending order. Empty if this node joined an existing cluster;
    /// it then learns each group's members from the leader.
    pub founders: Vec<NodeId>,
    /// Nodes added at run time.
    pub added: Vec<PeerAddress>,
}

/// The roster, with address versions, hints and removed nodes. Saved at the first start and on every change, so
/// that later configuration edits do not affect it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedNodes {
    /// The founders and added nodes.
    pub roster: Roster,
    /// The address versions of nodes whose address has changed.
    versions: BTreeMap<NodeId, u32>,
    hints: Vec<PeerAddress>,
    removed: BTreeSet<NodeId>,
}

/// The maximum number of nodes added at run time, at a feature level.
pub fn added_max(level: u16) -> usize {
    if level >= LEVEL_WITH_MANY_NODES { MANY_ADDED_MAX } else { ADDED_MAX }
}

/// Whether `text` is `host:port`.
pub(crate) fn is_address(text: &str) -> bool {
    let is_plain =
        |host: &str| !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c.is_control());
    text.rsplit_once(':').is_some_and(|(host, port)| is_plain(host) && port.parse::<u16>().is_ok())
}

/// Whether `new` is another address that serves those who used `old`. A wildcard does not, and loopback only replaces loopback.
pub(crate) fn may_replace(old: &str, new: &str) -> bool {
    let is_wildcard = |address: SocketAddr| address.ip().is_unspecified() || address.port() == 0;
    let is_local = |text: &str| {
        text.starts_with("localhost:")
            || text.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback())
    };
    new != old && is_address(new) && !new.parse().is_ok_and(is_wildcard) && (is_local(old) || !is_local(new))
}

impl Roster {
    /// The roster for a first start.
    pub fn founded_by(founders: &[NodeId]) -> Roster {
        let mut founders = founders.to_vec();
        founders.sort_unstable();
        Roster { founders, added: Vec::new() }
    }

    /// Adds a node or updates its address. Returns false if the roster is full or the address is too long.
    #[must_use]
    pub fn add(&mut self, node: PeerAddress) -> bool {
        self.add_at(LEVEL_MIN, node)
    }

    fn add_at(&mut self, level: u16, node: PeerAddress) -> bool {
        if node.peer.len() > ADDRESS_BYTES_MAX || node.client.len() > ADDRESS_BYTES_MAX {
            return false;
        }
        let is_full = self.added.len() >= added_max(level);
        match self.added.iter_mut().find(|known| known.node == node.node) {
            Some(known) => *known = node,
            None if is_full => return false,
            None => self.added.push(node),
        }
        true
    }
}

impl SavedNodes {
    /// The list for a first start.
    pub fn founded_by(founders: &[NodeId]) -> SavedNodes {
        SavedNodes { roster: Roster::founded_by(founders), ..SavedNodes::default() }
    }

    /// This list with another roster. A changed address gets a new version, and removed nodes stay removed.
    pub(super) fn with_roster(&self, roster: &Roster) -> SavedNodes {
        let founded = Roster::founded_by(&roster.founders);
        let mut list = SavedNodes { roster: founded, versions: BTreeMap::new(), ..self.clone() };
        for node in &roster.added {
            let is_new = !self.roster.added.contains(node);
            let version = self.version_of(node.node).saturating_add(is_new.into());
            list.set(LEVEL_WITH_MANY_NODES, node.clone(), version);
        }
        list
    }

    /// Adds a node or updates its address. Returns false if the list is full, the address is too long, or the
    /// node was removed.
    #[must_use]
    pub fn add(&mut self, node: PeerAddress) -> bool {
        self.add_at(LEVEL_MIN, node)
    }

    /// Like [`SavedNodes::add`], with the limit of a feature level.
    #[must_use]
    pub(crate) fn add_at(&mut self, level: u16, node: PeerAddress) -> bool {
        let version = match self.roster.added.iter().find(|known| known.node == node.node) {
            Some(known) if *known == node => return true,
            Some(known) => self.version_of(known.node).saturating_add(1),
            None => 1,
        };
        self.set(level, node, version)
    }

    /// Removes a node permanently. Returns false if the limit on removals is reached.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        if self.removed.len() >= REMOVED_MAX && !self.removed.contains(&node) {
            return false;
        }
        self.removed.insert(node);
        self.roster.added.retain(|known| known.node != node);
        self.hints.retain(|hint| hint.node != node);
        self.versions.remove(&node);
        true
    }

    /// Nodes that were removed.
    pub(crate) fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    fn set(&mut self, level: u16, node: PeerAddress, version: u32) -> bool {
        let id = node.node;
        if self.removed.contains(&id) || !self.roster.add_at(level, node) {
            return false;
        }
        self.hints.retain(|hint| hint.node != id);
        if version > 1 {
            self.versions.insert(id, version);
        }
        true
    }

    /// The address version of an added node; 0 for any other.
    fn version_of(&self, node: NodeId) -> u32 {
        let is_added = self.roster.added.iter().any(|known| known.node == node);
        if is_added { self.versions.get(&node).copied().unwrap_or(1) } else { 0 }
    }

    /// The list version, which increases with every addition, removal and address change.
    pub(crate) fn version(&self) -> u64 {
        let added: u64 = self.roster.added.iter().map(|node| u64::from(self.version_of(node.node))).sum();
        added + self.removed.len() as u64 * REMOVAL_VERSIONS
    }

    /// The addresses of nodes that were not added and may be missing from the configuration.
    pub(crate) fn hints(&self) -> &[PeerAddress] {
        &self.hints
    }

    /// The nodes to gossip: added, configured and hinted ones, but not removed ones.
    pub(crate) fn to_gossip(&self, configured: &[PeerAddress]) -> Vec<GossipNode> {
        let told = |address: &PeerAddress, version| GossipNode { address: address.clone(), version };
        let mut all: Vec<GossipNode> =
            self.roster.added.iter().map(|address| told(address, self.version_of(address.node))).collect();
        let configured = configured.iter().filter(|node| !self.removed.contains(&node.node));
        for address in configured.chain(&self.hints) {
            if !all.iter().any(|known| known.address.node == address.node) {
                all.push(told(address, 0));
            }
        }
        all
    }

    /// What to learn from the addresses that a node gives for itself. An added node has moved if its peer address is new and
    /// `is_confirmed`. Otherwise the operator's addresses stay, which may be those of a proxy.
    pub(crate) fn correction(&self, own: PeerAddress, is_confirmed: bool) -> GossipNode {
        let recorded = self.roster.added.iter().find(|known| known.node == own.node);
        let has_moved = |old: &&PeerAddress| is_confirmed && may_replace(&old.peer, &own.peer);
        let Some(old) = recorded.filter(has_moved) else { return GossipNode { address: own, version: 0 } };
        let client = if may_replace(&old.client, &own.client) { own.client } else { old.client.clone() };
        GossipNode {
            version: self.version_of(own.node).saturating_add(1),
            address: PeerAddress { client, ..own },
        }
    }

    /// Merges what node `by` reports about a node. Returns true if the list changed.
    pub(crate) fn learn(&mut self, level: u16, node: &GossipNode, by: NodeId) -> bool {
        let GossipNode { address, version } = node;
        let has_clients = address.client.is_empty() || is_address(&address.client);
        let is_removed = self.removed.contains(&address.node);
        if !address.node.is_some() || is_removed || !is_address(&address.peer) || !has_clients {
            return false;
        }
        let known = self.version_of(address.node);
        if *version > 0 || known > 0 {
            return *version > known && self.set(level, address.clone(), *version);
        }
        if address.peer.len() > ADDRESS_BYTES_MAX || address.client.len() > ADDRESS_BYTES_MAX {
            return false;
        }
        match self.hints.iter_mut().find(|hint| hint.node == address.node) {
            // A node is the authority on its own address.
            Some(hint) if *hint != *address && by == address.node => *hint = address.clone(),
            Some(_) => return false,
            None => {
                self.hints.push(address.clone());
                self.hints.sort_unstable_by_key(|hint| hint.node);
                if self.hints.len() > HINTS_MAX {
                    return self.hints.remove(0).node != address.node;
                }
            }
        }
        true
    }

    /// Encodes the list in the given file version. Version 1 omits address versions and hints; versions 1 and
    /// 2 omit removed nodes.
    pub(super) fn encode(&self, version: u16) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u16(self.roster.founders.len() as u16);
        self.roster.founders.iter().for_each(|node| out.put_u32(node.0));
        out.put_u16(self.roster.added.len() as u16);
        for node in &self.roster.added {
            put_address(&mut out, node);
            if version >= WITH_HINTS {
                out.put_u32(self.version_of(node.node));
            }
        }
        if version >= WITH_HINTS {
            out.put_u16(self.hints.len() as u16);
            self.hints.iter().for_each(|hint| put_address(&mut out, hint));
        }
        if version >= WITH_REMOVED {
            out.put_u16(self.removed.len() as u16);
            self.removed.iter().for_each(|node| out.put_u32(node.0));
        }
        out
    }

    pub(super) fn decode(body: &[u8], version: u16) -> Option<SavedNodes> {
        let mut body = Reader::new(body);
        let count = usize::from(body.u16()?);
        let mut founders = Vec::new();
        for _ in 0..count {
            founders.push(NodeId(body.u32()?));
        }
        let is_ascending = founders.windows(2).all(|pair| pair[0] < pair[1]);
        if count > VOTERS_MAX || !is_ascending || founders.first() == Some(&NodeId::NONE) {
            return None;
        }
        let mut saved_nodes = SavedNodes::founded_by(&founders);
        let count = usize::from(body.u16()?);
        for _ in 0..count {
            let node = address(&mut body)?;
            let version = if version >= WITH_HINTS { body.u32()?.max(1) } else { 1 };
            if !saved_nodes.set(LEVEL_WITH_MANY_NODES, node, version) {
                return None;
            }
        }
        if version >= WITH_HINTS {
            for _ in 0..body.u16()? {
                saved_nodes.hints.push(address(&mut body)?);
            }
        }
        if version >= WITH_REMOVED {
            for _ in 0..body.u16()? {
                if !saved_nodes.remove(NodeId(body.u32()?)) {
                    return None;
                }
            }
        }
        let is_whole = saved_nodes.roster.added.len() == count && saved_nodes.hints.len() <= HINTS_MAX;
        (body.left() == 0 && is_whole).then_some(saved_nodes)
    }
}

fn put_address(out: &mut Vec<u8>, node: &PeerAddress) {
    out.put_u32(node.node.0);
    for text in [&node.peer, &node.client] {
        out.put_u16(text.len() as u16);
        out.extend_from_slice(text.as_bytes());
    }
}

fn address(body: &mut Reader<'_>) -> Option<PeerAddress> {
    let node = NodeId(body.u32()?);
    let mut text = || {
        let len = usize::from(body.u16()?);
        String::from_utf8(body.bytes(len)?.to_vec()).ok()
    };
    Some(PeerAddress { node, peer: text()?, client: text()? })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn address(node: u32, host: &str) -> PeerAddress {
        PeerAddress { node: NodeId(node), peer: format!("{host}:1"), client: format!("{host}:2") }
    }

    fn told(node: u32, host: &str, version: u32) -> GossipNode {
        GossipNode { address: address(node, host), version }
    }

    #[test]
    fn a_node_is_added_once_and_may_move() {
        let mut saved_nodes = SavedNodes::founded_by(&[NodeId(3), NodeId(1)]);
        assert_eq!(saved_nodes.roster.founders, [NodeId(1), NodeId(3)]);
        assert!(saved_nodes.add(address(4, "here")) && saved_nodes.add(address(4, "there")));
        assert_eq!(saved_nodes.roster.added, [address(4, "there")]);
        assert!(!saved_nodes.add(address(5, &"x".repeat(2000))));
        for node in 5..200 {
            assert_eq!(
                saved_nodes.add(address(node, "h")),
                saved_nodes.roster.added.len() < ADDED_MAX || node < 4 + ADDED_MAX as u32
            );
        }
        assert_eq!(saved_nodes.roster.added.len(), ADDED_MAX);
    }

    #[test]
    fn new_roster_keeps_removals_and_bumps_changed_address_version() {
        let mut list = SavedNodes::founded_by(&[NodeId(1)]);
        assert!(list.add(address(4, "here")) && list.add(address(5, "h")) && list.remove(NodeId(6)));
        let mut roster = list.roster.clone();
        assert!([address(4, "there"), address(6, "h"), address(7, "h")].into_iter().all(|it| roster.add(it)));
        let replaced = list.with_roster(&roster);
        assert!(list.add(address(4, "there")) && list.add(address(7, "h")));
        assert_eq!(replaced, list);
    }

    #[test]
    fn maximum_size_list_is_gossiped_and_stored_whole() {
        use crate::wire::gossip::Gossip;
        let (level, host) = (LEVEL_WITH_MANY_NODES, "h".repeat(1000));
        let (mut ours, mut theirs) = (SavedNodes::default(), SavedNodes::default());
        assert_eq!(
            (1..2000).take_while(|node| ours.add_at(level, address(*node, &host))).count(),
            MANY_ADDED_MAX
        );
        let mut bytes = Vec::new();
        Gossip { level, nodes: ours.to_gossip(&[]), ..Gossip::default() }.encode(&mut bytes);
        assert_eq!(Gossip::len(&bytes).unwrap().unwrap(), bytes.len());
        assert!(Gossip::decode(&bytes).unwrap().nodes.iter().all(|node| theirs.learn(
            level,
            node,
            NodeId(1)
        )));
        assert_eq!(SavedNodes::decode(&theirs.encode(WITH_REMOVED), WITH_REMOVED), Some(ours));
    }

    #[test]
    fn gossip_accepts_only_newer_address() {
        let (mut awake, mut asleep) = (SavedNodes::default(), SavedNodes::default());
        assert!(awake.add(address(4, "here")) && asleep.add(address(4, "here")));
        assert_eq!(awake.version(), asleep.version());
        assert!(awake.add(address(4, "there")) && awake.add(address(5, "h")));
        assert!(awake.version() > asleep.version());
        let old = asleep.to_gossip(&[]);
        for node in awake.to_gossip(&[]) {
            assert!(asleep.learn(LEVEL_MIN, &node, NodeId(1)), "{node:?}");
            assert!(!asleep.learn(LEVEL_MIN, &node, NodeId(1)), "again: {node:?}");
        }
        assert_eq!((&asleep.roster.added, asleep.version()), (&awake.roster.added, awake.version()));
        assert!(!old.iter().any(|node| awake.learn(LEVEL_MIN, node, NodeId(3))));
    }

    #[test]
    fn added_node_corrects_its_addresses_only_when_it_has_moved() {
        let after = |peer: &str, client: &str, is_confirmed| {
            let mut list = SavedNodes::default();
            assert!(list.add(address(4, "old")));
            let own = PeerAddress { node: NodeId(4), peer: peer.to_owned(), client: client.to_owned() };
            list.learn(LEVEL_MIN, &list.correction(own, is_confirmed), NodeId(4));
            format!("{} {} {}", list.roster.added[0].peer, list.roster.added[0].client, list.version())
        };
        assert_eq!(after("new:1", "new:2", true), "new:1 new:2 2");
        for client in ["", "0.0.0.0:2", "127.0.0.1:2", "localhost:2"] {
            assert_eq!(after("new:1", client, true), "new:1 old:2 2");
        }
        for (peer, is_confirmed) in [("new:1", false), ("old:1", true), ("[::1]:1", true)] {
            assert_eq!(after(peer, "private:2", is_confirmed), "old:1 old:2 1");
        }
    }

    #[test]
    fn diverged_node_lists_converge() {
        let (mut left, mut right) = (SavedNodes::default(), SavedNodes::default());
        assert!(left.add(address(4, "l")) && right.add(address(5, "r")));
        let (of_left, of_right) = (left.to_gossip(&[]), right.to_gossip(&[]));
        of_right.iter().for_each(|node| assert!(left.learn(LEVEL_MIN, node, NodeId(2))));
        of_left.iter().for_each(|node| assert!(right.learn(LEVEL_MIN, node, NodeId(1))));
        let sorted = |saved_nodes: &SavedNodes| {
            let mut told = saved_nodes.to_gossip(&[]);
            told.sort_by_key(|node| node.address.node);
            told
        };
        assert_eq!(sorted(&left), sorted(&right));
    }

    #[test]
    fn address_hint_is_gossiped_and_updated_only_by_its_owner() {
        let mut saved_nodes = SavedNodes::default();
        assert!(saved_nodes.learn(LEVEL_MIN, &told(3, "a", 0), NodeId(1)));
        assert!(!saved_nodes.learn(LEVEL_MIN, &told(3, "b", 0), NodeId(1)));
        assert!(saved_nodes.learn(LEVEL_MIN, &told(3, "c", 0), NodeId(3)));
        assert_eq!((saved_nodes.hints(), saved_nodes.version()), (&[address(3, "c")][..], 0));
        let configured = [address(1, "x"), address(3, "y")];
        assert_eq!(saved_nodes.to_gossip(&configured), [told(1, "x", 0), told(3, "y", 0)]);
        // An operator's address wins, whichever node relays it.
        assert!(saved_nodes.learn(LEVEL_MIN, &told(3, "d", 1), NodeId(1)));
        assert!(!saved_nodes.learn(LEVEL_MIN, &told(3, "c", 0), NodeId(3)));
        assert_eq!((saved_nodes.hints(), &saved_nodes.roster.added), (&[][..], &vec![address(3, "d")]));
        for bad in ["", "no port", "a b:1", "a\n:1", ":1"] {
            let address = PeerAddress { node: NodeId(9), peer: bad.to_owned(), client: String::new() };
            assert!(!saved_nodes.learn(LEVEL_MIN, &GossipNode { address, version: 0 }, NodeId(9)), "{bad:?}");
        }
    }

    #[test]
    fn gossip_never_restores_removed_node() {
        let (mut awake, mut asleep) = (SavedNodes::default(), SavedNodes::default());
        for saved_nodes in [&mut awake, &mut asleep] {
            assert!(saved_nodes.add(address(4, "here")) && saved_nodes.add(address(4, "there")));
            assert!(saved_nodes.learn(LEVEL_MIN, &told(5, "door", 0), NodeId(1)));
        }
        let known = asleep.version();
        assert!(awake.remove(NodeId(4)) && awake.remove(NodeId(5)) && awake.remove(NodeId(3)));
        assert!(awake.version() > known, "a node that has not heard yet has the older list");
        assert!(!asleep.to_gossip(&[]).iter().any(|node| awake.learn(LEVEL_MIN, node, NodeId(2))));
        assert!(!awake.learn(LEVEL_MIN, &told(4, "again", 9), NodeId(4)) && !awake.add(address(4, "again")));
        assert_eq!(awake.to_gossip(&[address(3, "file"), address(1, "file")]), [told(1, "file", 0)]);
        awake.removed().iter().for_each(|node| assert!(asleep.remove(*node)));
        assert_eq!((&awake, awake.version()), (&asleep, asleep.version()));
        for node in 0..REMOVED_MAX as u32 * 2 {
            assert_eq!(awake.remove(NodeId(100 + node)), node < REMOVED_MAX as u32 - 3);
        }
        assert!(awake.remove(NodeId(4)), "again");
        assert_eq!(SavedNodes::decode(&awake.encode(WITH_REMOVED), WITH_REMOVED), Some(awake));
    }

    #[test]
    fn hint_eviction_is_independent_of_arrival_order() {
        let mut saved_nodes = SavedNodes::default();
        let many = HINTS_MAX as u32 + 10;
        let mut other = SavedNodes::default();
        for node in 1..=many {
            other.learn(LEVEL_MIN, &told(node, "h", 0), NodeId(1));
            saved_nodes.learn(LEVEL_MIN, &told(many + 1 - node, "h", 0), NodeId(1));
        }
        assert_eq!(saved_nodes, other);
        assert_eq!((saved_nodes.hints().len(), saved_nodes.hints()[0].node), (HINTS_MAX, NodeId(11)));
        assert!(
            !saved_nodes.learn(LEVEL_MIN, &told(5, "h", 0), NodeId(1)),
            "this must not count as a change, or gossip would never end"
        );
    }

    proptest! {
        #[test]
        fn roster_round_trips(
            founders in prop::collection::btree_set(1..99_u32, 0..VOTERS_MAX),
            added in prop::collection::vec((1..9_u32, "[a-z.]{0,20}"), 0..6),
            hints in prop::collection::vec((9..20_u32, "[a-z.]{1,20}"), 0..6),
            removed in prop::collection::vec(1..20_u32, 0..6),
        ) {
            let founders: Vec<NodeId> = founders.into_iter().map(NodeId).collect();
            let mut saved_nodes = SavedNodes::founded_by(&founders);
            for (node, host) in added {
                prop_assert!(saved_nodes.add(address(node, &host)));
            }
            let first = saved_nodes.encode(1);
            let unversioned = SavedNodes { versions: BTreeMap::new(), ..saved_nodes.clone() };
            prop_assert_eq!(SavedNodes::decode(&first, 1), Some(unversioned));
            for (node, host) in hints {
                saved_nodes.learn(LEVEL_MIN, &told(node, &host, 0), NodeId(1));
            }
            prop_assert_eq!(saved_nodes.encode(1), first, "version 1 stores no hints");
            let second = saved_nodes.encode(2);
            prop_assert_eq!(SavedNodes::decode(&second, 2), Some(saved_nodes.clone()));
            prop_assert!(removed.into_iter().all(|node| saved_nodes.remove(NodeId(node))));
            for version in [2, 3] {
                let mut bytes = saved_nodes.encode(version);
                let read = SavedNodes::decode(&bytes, version).unwrap();
                let lost = if version == 2 { &saved_nodes.removed } else { &BTreeSet::new() };
                prop_assert_eq!(&SavedNodes { removed: &read.removed | lost, ..read }, &saved_nodes);
                bytes.push(0);
                prop_assert_eq!(SavedNodes::decode(&bytes, version), None);
            }
        }

        #[test]
        fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            for version in 1..=WITH_REMOVED {
                let _ = SavedNodes::decode(&bytes, version);
            }
        }
    }
}
