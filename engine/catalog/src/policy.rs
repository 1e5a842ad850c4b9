//! The limits within which the catalog keeps ranges and nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// When the catalog splits, merges and moves ranges by itself. Give all nodes the same policy. It needs feature level 6.
///
/// A range's *load* is its reads and writes per second. A node's load is that of the ranges that it leads.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Policy {
    /// A larger range is split. Neighbours are merged if together they have at most half of this. Default: 64 MiB.
    pub range_bytes_max: u64,
    /// A busier range is split. Neighbours are merged only if together they have at most a quarter of this. With `u64::MAX`, load
    /// is ignored. Default: 10,000.
    pub range_load_max: u64,
    /// How far two nodes may differ in bytes or in load, in percent of the mean. Default: 10.
    pub tolerance_percent: u8,
    /// How often a leader measures each of its ranges. Default: 10 s.
    pub interval: Duration,
    /// How long a range must have been small and cold before it is merged. Default: 5 minutes.
    pub merge_after: Duration,
    /// Whether each node also [moves its replicas](logdrive::runtime::Engine::move_to_core) so that its cores are as even. The program
    /// must not assume that a group stays on one core. It needs feature level 7. Default: false.
    #[serde(default)]
    pub evens_cores: bool,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            range_bytes_max: 64 << 20,
            range_load_max: 10_000,
            tolerance_percent: 10,
            interval: Duration::from_secs(10),
            merge_after: Duration::from_secs(300),
            evens_cores: false,
        }
    }
}

impl Policy {
    pub(crate) fn wants_split(&self, bytes: u64, load: u64) -> bool {
        bytes > self.range_bytes_max || load > self.range_load_max
    }

    /// Whether a node with this much room refuses writes, or is about to.
    pub(crate) fn is_full(&self, room_bytes: u64) -> bool {
        room_bytes <= (self.range_bytes_max / 16).min(1 << 20)
    }

    /// The result of a merge is far from a split, and the halves of a split are far from a merge.
    pub(crate) fn allows_merged(&self, bytes: u64, load: u64) -> bool {
        bytes <= self.range_bytes_max / 2 && load <= self.range_load_max / 4
    }
}
