//! Bulletins: one message per node, which every connected node receives without any quorum.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use logdrive_shard::NodeId;

use super::inbox::InboxItem;
use crate::api::Error;
use crate::runtime::client::core_client::CoreClient;
use crate::wire::gossip::BULLETIN_BYTES_MAX;

/// The latest bulletin of each node, this one included.
#[derive(Default)]
pub(crate) struct Bulletins(Mutex<BTreeMap<NodeId, Arc<[u8]>>>);

impl Bulletins {
    pub(crate) fn get(&self, node: NodeId) -> Option<Arc<[u8]>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    pub(crate) fn set(&self, node: NodeId, bulletin: Arc<[u8]>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(node, bulletin);
    }
}

impl CoreClient {
    /// Replaces this node's bulletin. From cluster level 5 on, every other node gets the latest one now, and whenever it connects.
    /// Bulletins are not stored. A node has only one, which `logdrive-catalog` uses if it runs.
    ///
    /// Fails with `PayloadTooLarge` above 3 MiB.
    pub fn publish(&self, bulletin: &[u8]) -> Result<(), Error> {
        if bulletin.len() > BULLETIN_BYTES_MAX {
            return Err(Error::PayloadTooLarge {
                bytes: bulletin.len() as u64,
                limit: BULLETIN_BYTES_MAX as u64,
            });
        }
        let node = &self.base().node;
        node.bulletins.set(self.node(), bulletin.into());
        node.inboxes[0].put(InboxItem::SendGossip)
    }

    /// The latest bulletin received from a node, which may have died since: see [`CoreClient::hears`].
    pub fn bulletin(&self, node: NodeId) -> Option<Arc<[u8]>> {
        self.base().node.bulletins.get(node)
    }
}
