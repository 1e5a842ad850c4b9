//! The [`Transport`] through which a backup or a recovery questions a [`Cluster`]. The cluster runs while the coordinator waits.

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive::maintenance::{Transport, TransportError};
use logdrive_shard::{GroupId, Moment, NodeId};

use super::{BEGINNING, Cluster, MS};

/// Sees the cluster, the node and the kind of a request before it arrives, and may run the cluster. Returns false to lose the request.
pub type Interceptor<'c> = Box<dyn FnMut(&mut Cluster, u32, u8) -> bool + 'c>;

pub struct ClusterTransport<'c> {
    pub cluster: &'c mut Cluster,
    /// Nodes that run, but that the coordinator cannot reach.
    pub unreachable: BTreeSet<u32>,
    /// Nodes that have been removed from the cluster.
    pub removed: BTreeSet<u32>,
    /// The time that each exchange takes besides the nodes' work.
    pub round_trip: Duration,
    pub intercept: Interceptor<'c>,
    /// Changes a request before it arrives.
    pub alter: fn(&[u8]) -> Vec<u8>,
    /// Stands for a catalog.
    pub listed: Box<dyn Fn() -> Vec<GroupId> + 'c>,
}

impl Cluster {
    pub fn transport(&mut self) -> ClusterTransport<'_> {
        ClusterTransport {
            round_trip: 2 * self.setup.link_delay,
            cluster: self,
            unreachable: BTreeSet::new(),
            removed: BTreeSet::new(),
            intercept: Box::new(|_, _, _| true),
            alter: <[u8]>::to_vec,
            listed: Box::new(Vec::new),
        }
    }
}

impl ClusterTransport<'_> {
    /// Returns the node's boot and the request's token.
    fn send(&mut self, node: u32, request: &[u8]) -> Result<(u64, u64), TransportError> {
        let cluster = &mut *self.cluster;
        if !(self.intercept)(cluster, node, request[1]) {
            return Err("the request was lost".into());
        }
        if !cluster.is_up(node) || self.unreachable.contains(&node) {
            return Err("connection refused".into());
        }
        let (now, port, token) = (Moment(cluster.now), cluster.node(node).port, cluster.token());
        cluster.core(node).maintain(now, port, token, &(self.alter)(request));
        cluster.wake(node);
        Ok((cluster.node(node).boot, token))
    }

    fn receive(&mut self, node: u32, (boot, token): (u64, u64), end: u64) -> Result<Vec<u8>, TransportError> {
        let cluster = &mut *self.cluster;
        loop {
            if let Some(answer) = cluster.node(node).answers.remove(&token) {
                return Ok(answer.result.map(|_| answer.reply)?);
            }
            if !cluster.is_up(node) || cluster.node(node).boot != boot {
                return Err("the connection broke".into());
            }
            if cluster.now >= end || !cluster.advance(end) {
                return Err("timed out".into());
            }
        }
    }
}

impl Transport for ClusterTransport<'_> {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        Ok((1..=self.cluster.setup.nodes).filter(|node| !self.removed.contains(node)).map(NodeId).collect())
    }

    fn listed_groups(&mut self) -> Vec<GroupId> {
        (self.listed)()
    }

    fn exchange(
        &mut self,
        requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        self.cluster.run_for(self.round_trip / 2);
        let sent: Vec<_> =
            requests.iter().map(|(node, request)| (node.0, self.send(node.0, request))).collect();
        let end = self.cluster.now + patience.as_nanos() as u64;
        let replies = sent.into_iter().map(|(node, sent)| self.receive(node, sent?, end)).collect();
        self.cluster.run_for(self.round_trip / 2);
        replies
    }

    fn sleep(&mut self, time: Duration) {
        self.cluster.run_for(time);
    }

    fn now(&self) -> Moment {
        Moment(self.cluster.now)
    }

    fn unix_ms(&self) -> u64 {
        BEGINNING + self.cluster.now / MS
    }

    /// Breaks the connections. Starting a node, and [`Cluster::heal`], connect it again.
    fn exclude(&mut self, on: NodeId, lost: &[NodeId], _: Duration) -> Result<(), TransportError> {
        if !self.cluster.is_up(on.0) || self.unreachable.contains(&on.0) {
            return Err("connection refused".into());
        }
        for node in lost {
            self.cluster.disconnect(on.0, node.0);
            self.removed.insert(node.0);
        }
        Ok(())
    }
}
