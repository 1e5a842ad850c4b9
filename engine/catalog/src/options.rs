//! The settings of one node.

use std::time::Duration;

#[cfg(feature = "node")]
use logdrive::runtime::NodeSettings;

use crate::policy::Policy;

/// How long a policy waits for a node that is down, unless [`Options::replace_after`] is set.
const POLICY_PATIENCE: Duration = Duration::from_secs(600);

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
    /// This node's region, for [rules](crate::Rule). Zones of different regions differ, whatever their names. It needs feature level 7.
    pub region: Option<String>,
    /// Whether the state machine uses [`logdrive::kv::slots`]. Without slots or keys, groups can be created, moved and removed,
    /// but not split.
    pub has_slots: bool,
    /// For estimates of how long moves take.
    pub transfer_bytes_per_s: u64,
    /// Without a policy, groups split, merge and spread only on request.
    pub policy: Option<Policy>,
    /// How long a node must have been down, or its disk have hung, before its replicas are restored elsewhere. `None` means never, or 10 minutes under a
    /// policy. Give all nodes the same value. It needs feature level 6.
    pub replace_after: Option<Duration>,
    /// Replaces the times after which the range client tries another way, which are longer than a simulated run.
    #[doc(hidden)]
    pub client_patience: Option<Duration>,
    /// Whether the state machine has [key ranges](logdrive::api::KeyRange).
    pub(crate) has_keys: bool,
    /// This node's leader priority.
    pub(crate) priority: u64,
}

impl Options {
    /// The options for a node with hash slots and no zone.
    #[cfg(feature = "node")]
    pub fn new(settings: &NodeSettings) -> Options {
        let priority = settings.core.priorities.iter().find(|(node, _)| *node == settings.node);
        Options {
            node: settings.node.0,
            groups: settings.groups,
            zone: None,
            region: None,
            has_slots: true,
            transfer_bytes_per_s: settings.core.snapshots.transfer_bytes_per_s,
            policy: None,
            replace_after: None,
            client_patience: None,
            has_keys: false,
            priority: priority.map_or(0, |(_, priority)| (*priority).into()),
        }
    }

    /// The options for a node with [key ranges](logdrive::api::KeyRange) and no zone. Group 1 starts with all keys. This needs feature
    /// level 6, which new clusters have.
    #[cfg(feature = "node")]
    pub fn for_key_ranges(settings: &NodeSettings) -> Options {
        Options { has_slots: false, has_keys: true, ..Options::new(settings) }
    }

    pub(crate) fn is_full(&self, room_bytes: u64) -> bool {
        self.policy.as_ref().unwrap_or(&Policy::default()).is_full(room_bytes)
    }

    /// How long a node may be down. `None` if the catalog does nothing by itself.
    #[doc(hidden)]
    pub fn patience(&self) -> Option<Duration> {
        self.replace_after.or(self.policy.as_ref().map(|_| POLICY_PATIENCE))
    }
}
