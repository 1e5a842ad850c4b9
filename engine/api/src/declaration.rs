//! What a machine over rows tells the engine about its program.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};

/// The longest name of a program. Two of them must fit into a handshake.
pub const NAME_BYTES_MAX: usize = 32;

/// It travels in the [settings](crate::DiskSettings), which every wrapper of a machine forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declaration {
    /// Empty if it has none.
    pub name: &'static str,
    /// Empty unless it was renamed.
    pub former_name: &'static str,
    /// Stands in for a missing name.
    pub type_name: &'static str,
    /// The highest version of commands that it knows.
    pub version: u32,
    /// It takes any bytes for a command that it knows, so only clients can mark a new one.
    pub lacks_version_of: bool,
    /// Its link to the node.
    pub gate: VersionGate,
}

/// Shared by a machine and its node. The node says which versions a leader may append, and the machine which ones its data needs.
#[derive(Clone, Debug)]
pub struct VersionGate(Arc<Versions>);

#[derive(Debug)]
struct Versions {
    agreed: AtomicU32,
    used: AtomicU32,
    has_warned: AtomicBool,
    level: Arc<AtomicU16>,
}

impl VersionGate {
    /// Whether a leader may append a command of this version. All pass until the cluster has agreed on one.
    pub fn admits(&self, version: u32) -> bool {
        version <= self.0.agreed.load(Ordering::Acquire).max(self.used())
    }

    /// The node keeps its feature level here. Without a node, all features are on.
    pub fn level(&self) -> &Arc<AtomicU16> {
        &self.0.level
    }

    /// Sets the cluster's version.
    pub fn set_agreed(&self, version: u32) {
        self.0.agreed.store(version, Ordering::Release);
    }

    /// The highest version that a range on this node has needed since the start.
    pub fn used(&self) -> u32 {
        self.0.used.load(Ordering::Acquire)
    }

    /// Logs, once for each start, that an entry has a lower version than its command needs.
    pub fn warn_of_missing_version(&self, entry: &crate::ApplyEntry<'_>) {
        if !self.0.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                group = entry.group.0,
                index = entry.index.0,
                "a command was appended without its version, so an older build may have rejected it: compare the replicas with \
                 `logdrive group digest all`, and send it through `with_version` until all nodes have `version_of`"
            );
        }
    }

    /// Records that a range needs this version.
    pub fn note_used(&self, version: u32) {
        // All workers share this cache line, so they write only news.
        if version > self.used() {
            self.0.used.fetch_max(version, Ordering::AcqRel);
        }
    }
}

impl Default for VersionGate {
    fn default() -> VersionGate {
        VersionGate(Arc::new(Versions {
            agreed: u32::MAX.into(),
            used: 0.into(),
            has_warned: false.into(),
            level: Arc::new(u16::MAX.into()),
        }))
    }
}

impl PartialEq for VersionGate {
    fn eq(&self, other: &VersionGate) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for VersionGate {}
