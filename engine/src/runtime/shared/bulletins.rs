//! Bulletins: one message per node, which every connected node receives without any quorum.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use logdrive_shard::NodeId;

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
