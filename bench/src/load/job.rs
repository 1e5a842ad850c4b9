//! What a generator is asked to do.

use serde::{Deserialize, Serialize};

use super::Workload;
use super::endpoint::Endpoint;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GeneratorJob {
    pub(crate) endpoint: Endpoint,
    /// Set if the endpoint is a gateway of this program: the number of its groups.
    pub(crate) groups: Option<u64>,
    /// The key prefix.
    pub(crate) prefix: String,
    pub(crate) workload: Workload,
    /// Delays the first request by this fraction of the interval, so that several generators interleave.
    pub(crate) phase: f64,
    /// Connections per node.
    pub(crate) connections: usize,
    /// A connection that stays silent for this long is replaced.
    pub(crate) timeout_nanos: u64,
    /// Write every key first, so that reads find values.
    pub(crate) preload: bool,
    pub(crate) cpu: Option<usize>,
}

impl GeneratorJob {
    /// Whether values are read back. Behind a gateway, the nodes are compared with each other instead.
    pub(super) fn verifies(&self) -> bool {
        self.groups.is_none()
    }
}
