//! The nodes that clients may use, as a load balancer would list them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::report::{lock, sleep_ms};

/// A request holds a clone of its node's ticket, so that the requests in flight can be counted.
type Ticket = Arc<()>;

#[derive(Clone, Default)]
pub(crate) struct Directory {
    nodes: Arc<Mutex<BTreeMap<u32, (SocketAddr, Ticket)>>>,
    /// The cluster's one client of rows. It connects at its first use, and then finds the nodes by itself.
    pub(super) remote: Arc<Mutex<Option<logdrive_db::Client>>>,
    /// The same for transactions.
    pub(super) database: Arc<Mutex<Option<logdrive_txn::Database>>>,
}

impl Directory {
    pub(crate) fn add(&self, node: u32, address: SocketAddr) {
        lock(&self.nodes).insert(node, (address, Ticket::default()));
    }

    pub(crate) fn remove(&self, node: u32) {
        lock(&self.nodes).remove(&node);
    }

    /// Removes a node, and waits for its requests in flight. Each has a deadline.
    pub(crate) fn withdraw(&self, node: u32) {
        let Some((_, ticket)) = lock(&self.nodes).remove(&node) else { return };
        while Arc::strong_count(&ticket) > 1 {
            sleep_ms(5);
        }
    }

    pub(crate) fn nodes(&self) -> Vec<u32> {
        lock(&self.nodes).keys().copied().collect()
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        lock(&self.nodes).values().map(|(address, _)| *address).collect()
    }

    /// Begins a request, if the address is listed. It ends when the ticket is dropped.
    pub(super) fn enter(&self, address: SocketAddr) -> Option<Ticket> {
        lock(&self.nodes)
            .values()
            .find(|(listed, _)| *listed == address)
            .map(|(_, ticket)| Arc::clone(ticket))
    }
}
