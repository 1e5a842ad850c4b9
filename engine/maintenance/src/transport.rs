//! How a coordinator reaches the nodes.

use std::time::Duration;

use logdrive_shard::{GroupId, Moment, NodeId};

use crate::ids::CoreId;
use crate::wire::maintenance::common::Exclude;
use crate::wire::maintenance::{Question, decode};
use crate::wire::program::Agreement;

/// Why a request got no reply. It may still have been carried out.
pub type TransportError = Box<dyn std::error::Error + Send + Sync>;

/// A coordinator's way to the nodes of a cluster, and its clocks. Every call may block.
pub trait Transport {
    /// The nodes of the cluster, without the removed ones.
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError>;

    /// The dynamic groups that a directory outside the engine lists now, such as the catalog. A backup fails unless it has them all.
    fn listed_groups(&mut self) -> Vec<GroupId> {
        Vec::new()
    }

    /// The node that the operator has addressed. A backup is of its history.
    #[doc(hidden)]
    fn home(&mut self) -> Option<NodeId> {
        None
    }

    /// The cluster's program, which a backup records.
    #[doc(hidden)]
    fn program(&mut self) -> Option<Agreement> {
        None
    }

    /// Sends all requests at once, each to `CoreClient::maintain` on its node, and returns the
    /// replies in the same order. A request fails if it has no reply after `patience`. None is sent twice.
    fn exchange(
        &mut self,
        requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>>;

    /// Waits.
    fn sleep(&mut self, time: Duration);

    /// A monotonic clock.
    fn now(&self) -> Moment;

    /// The time of day, in milliseconds since 1970.
    fn unix_ms(&self) -> u64;

    /// Makes a node remove the `lost` ones durably. Only a transport to bare cores replaces this.
    #[doc(hidden)]
    fn exclude(&mut self, on: NodeId, lost: &[NodeId], patience: Duration) -> Result<(), TransportError> {
        let request = Exclude { nodes: lost.iter().map(|node| node.0).collect() }.for_core(CoreId(0));
        let reply = self.exchange(vec![(on, request)], patience).pop().ok_or("no reply")??;
        Ok(decode::<<Exclude as Question>::Answer>(&reply).ok_or("invalid reply")??)
    }
}
