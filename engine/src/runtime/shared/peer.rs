//! The connection state of another node, shared by all cores.

use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32};
use std::sync::{Arc, Mutex, PoisonError};

use logdrive_shard::NodeId;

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
        }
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
