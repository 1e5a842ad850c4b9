//! The settings of one node.

use logdrive::runtime::NodeSettings;

/// The settings of one node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// This node.
    pub node: u32,
    /// The number of configured groups.
    pub groups: u64,
    /// This node's failure domain.
    pub zone: Option<String>,
    /// Whether the state machine uses [`logdrive::kv::slots`]. Without them, groups can be created, moved and removed, but not split.
    pub has_slots: bool,
    /// For estimates of how long moves take.
    pub transfer_bytes_per_s: u64,
}

impl Options {
    /// The options for a node with hash slots and no zone.
    pub fn new(settings: &NodeSettings) -> Options {
        Options {
            node: settings.node.0,
            groups: settings.groups,
            zone: None,
            has_slots: true,
            transfer_bytes_per_s: settings.core.snapshots.transfer_bytes_per_s,
        }
    }
}
