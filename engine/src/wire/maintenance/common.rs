//! The questions about a node as a whole.

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;

questions! {
    1 Describe -> Description,
    2 Exclude -> Result<(), String>,
}

/// Any core answers this.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Describe;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Description {
    pub(crate) cluster: u64,
    pub(crate) node: u32,
    pub(crate) boot: u64,
    pub(crate) cores: u16,
    /// The number of configured groups.
    pub(crate) groups: u64,
    pub(crate) election_base_ms: u64,
    pub(crate) election_spread_ms: u64,
    /// The nodes that this core is in contact with.
    pub(crate) in_contact: Vec<u32>,
}

/// Removes nodes from the cluster although they are members of groups. The runtime answers once that is durable.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub(crate) struct Exclude {
    pub(crate) nodes: Vec<u32>,
}
