//! The question that ends a start from copies of the nodes' directories.

use rkyv::{Archive, Deserialize, Serialize};

use super::codec::questions;

questions! {
    79 EndCopy -> Result<(), String>,
}

/// Every group is recovered, so the node's new replicas need not be held back. Any core answers, once that is durable. It does nothing
/// on a node that was not started from a copy.
#[derive(Archive, Serialize, Deserialize, Clone, Debug)]
pub struct EndCopy;
