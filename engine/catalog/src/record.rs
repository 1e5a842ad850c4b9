//! What the catalog records about each node and group.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct NodeRecord {
    /// Where clients reach it.
    pub address: String,
    /// Its failure domain, as the node last reported it.
    pub zone: Option<String>,
    /// Its share of the replicas, relative to the other nodes. Default: 100.
    pub weight: u16,
    /// It should hold no replicas.
    pub draining: bool,
}

impl Default for NodeRecord {
    fn default() -> NodeRecord {
        NodeRecord { address: String::new(), zone: None, weight: 100, draining: false }
    }
}

/// A group, as its leader reported it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct GroupRecord {
    /// Its hash slots; possibly none.
    pub slots: Range<u16>,
    /// Ascending.
    pub voters: Vec<u32>,
    /// The leader's term and the index of the configuration. A later report has a higher pair.
    pub version: (u64, u64),
}
