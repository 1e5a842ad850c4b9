//! What a node remembers about its peers.
//!
//! These records detect a peer that has lost data through a wiped disk or a restored backup. Such a peer may
//! have forgotten a vote or acknowledged entries, so it must not take part under its old id.
//!
//! A peer's incarnation, boot counter and boot name are saved **before** accepting the handshake that first
//! shows them. Once accepted, a peer can never return with an earlier boot or with a different boot of the
//! same number. Durable ends are saved lazily: with each handshake, and at most once a second as pulses
//! advance them. A stale end weakens the check but never refuses a healthy peer.
//!
//! Each node relies only on its own observations. A restored backup is refused only by nodes that were
//! connected to the original after the backup was taken.

use std::collections::BTreeMap;

use logdrive_shard::NodeId;

use crate::ids::CoreId;
use crate::wire::bytes::{Put, Reader};
use crate::wire::{BootName, CoresChange, Hello, Reject, Remembered};

/// The maximum number of peer records, far above any cluster's size.
const PEERS_MAX: usize = 4096;

/// The record of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerMemory {
    /// The id of its data directory.
    pub incarnation: u64,
    /// Highest boot counter.
    pub boot: u64,
    /// The name of that boot, or `NONE` if either side ran a build without boot names.
    pub name: BootName,
    /// For each core, the highest durable end it reported and the boot in which it did so.
    ends: Vec<DurableEnd>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DurableEnd {
    boot: u64,
    end: u64,
}

/// What [`PeersMemory::remember`] changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub enum Remember {
    /// Nothing.
    Unchanged,
    /// A durable end: save it when convenient.
    Later,
    /// An incarnation or a boot: save it before the handshake is accepted.
    Now,
}

/// The records of all peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeersMemory {
    peers: BTreeMap<NodeId, PeerMemory>,
}

impl PeersMemory {
    /// Whether this node has never connected to a peer.
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    pub(crate) fn incarnations(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.peers.iter().map(|(node, peer)| (*node, peer.incarnation))
    }

    /// The record of a node.
    pub fn of(&self, node: NodeId) -> Option<&PeerMemory> {
        self.peers.get(&node)
    }

    /// The record of one peer core, as sent in a [`Hello`]. All zero for an unknown peer.
    pub fn remembered(&self, node: NodeId, core: CoreId) -> Remembered {
        let Some(peer) = self.peers.get(&node) else { return Remembered::default() };
        let DurableEnd { boot: durable_end_boot, end: durable_end } =
            peer.ends.get(usize::from(core.0)).copied().unwrap_or_default();
        let PeerMemory { incarnation, boot, name, .. } = *peer;
        Remembered { incarnation, boot, name, durable_end_boot, durable_end }
    }

    /// Refuses a node that has changed its number of cores since it was last seen, if its old logs were together shorter than it had
    /// reported. Its groups have changed cores, so a check of the link's own core proves too little.
    pub(crate) fn check_old_logs(&self, node: NodeId, changes: &[CoresChange]) -> Result<(), Reject> {
        let Some(peer) = self.peers.get(&node) else { return Ok(()) };
        let acknowledged = peer.ends.iter().map(|known| known.end).fold(0, u64::saturating_add);
        let mut unseen =
            changes.iter().filter(|it| it.boot > peer.boot && usize::from(it.cores) == peer.ends.len());
        match unseen.find(|change| change.ends < acknowledged) {
            Some(change) => Err(Reject::LostData { node, core: 0, acknowledged, found: change.ends }),
            None => Ok(()),
        }
    }

    /// Whether the node already has a record or there is room for one.
    pub(crate) fn has_room_for(&self, node: NodeId) -> bool {
        self.peers.len() < PEERS_MAX || self.peers.contains_key(&node)
    }

    /// Records the sender of a `Hello`. This checks nothing, so call it only after [`super::judge`] has
    /// accepted.
    pub fn remember(&mut self, hello: &Hello) -> Remember {
        let peer = self.peers.entry(hello.node).or_default();
        let mut change = Remember::Unchanged;
        let met = (hello.incarnation, hello.boot, hello.names.newest());
        if (peer.incarnation, peer.boot, peer.name) != met {
            (peer.incarnation, peer.boot, peer.name) = met;
            change = Remember::Now;
        }
        // With another number of cores, each reports more than any did before.
        peer.ends.resize(hello.cores.into(), DurableEnd::default());
        change.max(self.remember_end(hello.node, hello.core, hello.boot, hello.durable_end))
    }

    /// Records a durable end that the peer reported in a pulse or `Hello` during `boot`.
    pub fn remember_end(&mut self, node: NodeId, core: CoreId, boot: u64, durable_end: u64) -> Remember {
        let known = self.peers.get_mut(&node).and_then(|peer| peer.ends.get_mut(usize::from(core.0)));
        match known {
            Some(known) if (known.boot, known.end) < (boot, durable_end) => {
                *known = DurableEnd { boot, end: durable_end };
                Remember::Later
            }
            _ => Remember::Unchanged,
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        assert!(self.peers.len() <= PEERS_MAX, "{} peers are remembered", self.peers.len());
        let mut out = Vec::new();
        out.put_u32(self.peers.len() as u32);
        for (node, peer) in &self.peers {
            out.put_u32(node.0);
            out.put_u64(peer.incarnation);
            out.put_u64(peer.boot);
            out.put_u64(peer.name.0);
            out.put_u16(peer.ends.len() as u16);
            for known in &peer.ends {
                out.put_u64(known.boot);
                out.put_u64(known.end);
            }
        }
        out
    }

    pub(super) fn decode(body: &[u8], has_names: bool) -> Option<PeersMemory> {
        let mut body = Reader::new(body);
        let count = body.u32().filter(|count| *count as usize <= PEERS_MAX)?;
        let mut peers = BTreeMap::new();
        for _ in 0..count {
            let (node, incarnation, boot) = (NodeId(body.u32()?), body.u64()?, body.u64()?);
            let name = if has_names { BootName(body.u64()?) } else { BootName::NONE };
            let cores = body.u16()?;
            let mut ends = Vec::with_capacity(cores.into());
            for _ in 0..cores {
                ends.push(DurableEnd { boot: body.u64()?, end: body.u64()? });
            }
            peers.insert(node, PeerMemory { incarnation, boot, name, ends });
        }
        (body.left() == 0 && peers.len() == count as usize).then_some(PeersMemory { peers })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn peers_memory_stays_small_enough_to_save() {
        let mut memory = PeersMemory::default();
        for node in 1..=2 * PEERS_MAX as u32 {
            if memory.has_room_for(NodeId(node)) {
                memory.peers.insert(NodeId(node), PeerMemory::default());
            }
        }
        assert_eq!(PeersMemory::decode(&memory.encode(), true), Some(memory.clone()));
        assert!(memory.has_room_for(NodeId(1)) && !memory.has_room_for(NodeId(u32::MAX)));
    }

    proptest! {
        #[test]
        fn peers_memory_round_trips(
            peers in prop::collection::vec((1..9_u32, any::<u64>(), any::<u64>(), 0..4_u16, any::<u64>()), 0..6),
        ) {
            let mut memory = PeersMemory::default();
            for (node, incarnation, boot, cores, end) in peers {
                let ends = vec![DurableEnd { boot, end }; cores.into()];
                let name = BootName(boot ^ incarnation);
                memory.peers.insert(NodeId(node), PeerMemory { incarnation, boot, name, ends });
            }
            let mut bytes = memory.encode();
            prop_assert_eq!(PeersMemory::decode(&bytes, true), Some(memory));
            bytes.push(0);
            prop_assert_eq!(PeersMemory::decode(&bytes, true), None);
        }

        #[test]
        fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = PeersMemory::decode(&bytes, true);
            let _ = PeersMemory::decode(&bytes, false);
        }
    }
}
