//! The questions about a node as a whole.

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;

questions! {
    1 Describe -> Description,
    2 Exclude -> Result<(), String>,
}

/// Any core answers this.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Describe;

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub cluster: u64,
    pub node: u32,
    pub boot: u64,
    pub cores: u16,
    /// The number of configured groups.
    pub groups: u64,
    pub election_base_ms: u64,
    pub election_spread_ms: u64,
    /// The nodes that this core is in contact with.
    pub in_contact: Vec<u32>,
}

/// Removes nodes from the cluster although they are members of groups. The runtime answers once that is durable.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct Exclude {
    pub nodes: Vec<u32>,
}
