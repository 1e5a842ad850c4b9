//! The connection state of another node, shared by all cores.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, PoisonError};

use logdrive_shard::NodeId;

use crate::ids::CoreId;
use crate::runtime::base::status::PeerStatus;
use crate::runtime::net::resolve::AddressCache;

/// Another node.
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    pub(crate) cores: AtomicU16,
    pub(crate) links: AtomicU32,
    /// Its highest frame version, from the last handshake; 0 before the first.
    pub(crate) version_max: AtomicU16,
    pub(crate) addresses: Arc<AddressCache>,
    refused: Mutex<Option<String>>,
    dial_error: Mutex<Option<String>>,
    /// The reason in `refused` has not reached the log yet.
    pub(crate) is_refusal_unlogged: AtomicBool,
    /// It has refused this node as removed, and has not accepted it since.
    pub(crate) has_removed_us: AtomicBool,
    /// Its node list and its agreement on the program have arrived since this node started.
    pub(crate) has_gossiped: AtomicBool,
    /// It has opened a link as a node that founded the cluster or had met it.
    pub(crate) is_member: AtomicBool,
    /// The node that the last refusal found fault with; 0 if that could be either side.
    pub(crate) at_fault: AtomicU32,
    /// How many connections for requests or messages it has opened.
    connections: AtomicU64,
    /// For each of its cores, the newest of those that has brought a message.
    newest_with_messages: Mutex<BTreeMap<CoreId, Arc<Mutex<u64>>>>,
}

/// Keeps the messages of a peer's core in order. A connection that it has given up may still have unread messages.
pub(crate) struct MessageOrder {
    connection: u64,
    newest: Arc<Mutex<u64>>,
}

impl MessageOrder {
    /// Runs `deliver` unless a newer connection has brought a message. Returns whether it ran.
    pub(crate) fn unless_overtaken(&self, deliver: impl FnOnce()) -> bool {
        // The lock is held throughout, since the two connections may end on different cores.
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let is_in_order = *newest <= self.connection;
        if is_in_order {
            *newest = self.connection;
            deliver();
        }
        is_in_order
    }
}

impl Peer {
    pub(crate) fn new(node: NodeId) -> Peer {
        Peer {
            node,
            cores: AtomicU16::new(0),
            links: AtomicU32::new(0),
            version_max: AtomicU16::new(0),
            addresses: Arc::default(),
            refused: Mutex::new(None),
            dial_error: Mutex::new(None),
            is_refusal_unlogged: AtomicBool::new(false),
            has_removed_us: AtomicBool::new(false),
            has_gossiped: AtomicBool::new(false),
            is_member: AtomicBool::new(false),
            at_fault: AtomicU32::new(0),
            connections: AtomicU64::new(0),
            newest_with_messages: Mutex::default(),
        }
    }

    /// Records that one of its cores has opened a connection for requests or messages.
    pub(crate) fn on_connection(&self, core: CoreId) -> MessageOrder {
        let mut cores = self.newest_with_messages.lock().unwrap_or_else(PoisonError::into_inner);
        let connection = self.connections.fetch_add(1, Ordering::Relaxed);
        MessageOrder { connection, newest: cores.entry(core).or_default().clone() }
    }

    /// Records the number of cores and the highest version in a handshake. Returns true if either changed.
    pub(crate) fn set_shape(&self, cores: u16, version_max: u16) -> bool {
        // The version first: a core that sees the number of cores must not mistake the peer for an older build.
        let version_before = self.version_max.swap(version_max, Ordering::AcqRel);
        self.cores.swap(cores, Ordering::AcqRel) != cores || version_before != version_max
    }

    /// Records why a handshake was refused. Returns true if the reason changed.
    pub(crate) fn refuse(&self, reason: &str) -> bool {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        if refused.as_deref() == Some(reason) {
            return false;
        }
        *refused = Some(reason.to_owned());
        true
    }

    /// Whether the last handshake was refused.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Records a successful handshake. Returns true if the previous one was refused.
    pub(crate) fn accept(&self) -> bool {
        self.set_dial_error(None);
        self.has_removed_us.store(false, Ordering::Relaxed);
        self.at_fault.store(0, Ordering::Relaxed);
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).take().is_some()
    }

    /// Why the last dial failed, unless a handshake has succeeded since.
    pub(crate) fn dial_error(&self) -> Option<String> {
        self.dial_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_dial_error(&self, error: Option<String>) {
        *self.dial_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    pub(crate) fn status(&self) -> PeerStatus {
        PeerStatus {
            node: self.node.0,
            cores: self.cores.load(Ordering::Relaxed),
            links: self.links.load(Ordering::Relaxed),
            refused: self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_connection_delivers_until_a_newer_one_of_its_core_has() {
        let peer = Peer::new(NodeId(2));
        let [old, new, other] = [0, 0, 1].map(|core| peer.on_connection(CoreId(core)));
        let delivered = [&other, &old, &new, &old, &new].map(|order| order.unless_overtaken(|| ()));
        assert_eq!(delivered, [true, true, true, false, true]);
    }
}
