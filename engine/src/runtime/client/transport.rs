//! The transport with which a program coordinates a backup or a recovery from one of the cluster's nodes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, NodeId};

use crate::api::{Action, Error};
use crate::maintenance::{Transport, TransportError};
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::reply;
use crate::runtime::shared::inbox::{Call, InboxItem};
use crate::runtime::shared::node::Node;
use crate::wire::maintenance::LEVEL_WITH_MAINTENANCE;
use crate::wire::program::Agreement;

/// Reaches the other nodes over the connections for forwarded requests.
pub(crate) struct Forwarding(pub(crate) Arc<Node>);

impl Transport for Forwarding {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        Ok(self
            .0
            .known_nodes
            .ids()
            .into_iter()
            .filter(|node| !self.0.known_nodes.is_removed(*node))
            .collect())
    }

    fn home(&mut self) -> Option<NodeId> {
        Some(self.0.settings.node)
    }

    fn program(&mut self) -> Option<Agreement> {
        self.0.peer_records.program.agreement()
    }

    fn exchange(
        &mut self,
        requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        let send = |(node, payload): (NodeId, Vec<u8>)| {
            if self.0.level.load(Ordering::Acquire) < LEVEL_WITH_MAINTENANCE {
                return Err(Error::NeedsLevel { level: LEVEL_WITH_MAINTENANCE });
            }
            let (sender, waiting) = reply();
            let action = Action::Maintain { node };
            let call = Call::new(GroupId(0), action, payload, patience);
            let inbox = &self.0.inboxes[node.0 as usize % self.0.inboxes.len()];
            inbox.put(InboxItem::Call(call, sender)).map(|()| waiting)
        };
        let sent: Vec<_> = requests.into_iter().map(send).collect();
        // A call that has begun always answers, even when its core stops.
        sent.into_iter()
            .map(|waiting| Ok(waiting?.wait().ok_or(Error::Stopped)?.map_err(|failure| failure.error)?.reply))
            .collect()
    }

    fn sleep(&mut self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now(&self) -> Moment {
        clock::now()
    }

    fn unix_ms(&self) -> u64 {
        clock::time()
    }
}
