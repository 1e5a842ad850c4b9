//! The nodes that clients may use, as a load balancer would list them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crate::report::{lock, sleep_ms};

/// The account in a cluster with TLS, and the files that its clients need.
pub(crate) const USER: &str = "chaos";
pub(crate) const PASSWORD: &str = "chaos.password";
pub(crate) const CA: &str = "ca.pem";

/// A request holds a clone of its node's ticket, so that the requests in flight can be counted.
type Ticket = Arc<()>;

#[derive(Clone, Default)]
pub(crate) struct Directory {
    nodes: Arc<Mutex<BTreeMap<u32, (SocketAddr, Ticket)>>>,
    /// The cluster's one client of rows. It connects at its first use, and then finds the nodes by itself.
    pub(super) remote: Arc<Mutex<Option<logdrive_db::Client>>>,
    /// The same for transactions.
    pub(super) database: Arc<Mutex<Option<logdrive_txn::Database>>>,
    /// Where the certificates and the password are, if the cluster has TLS.
    pub(crate) secrets: Option<PathBuf>,
    is_failing: Arc<AtomicBool>,
}

impl Directory {
    pub(crate) fn new(secrets: Option<PathBuf>) -> Directory {
        Directory { secrets, ..Directory::default() }
    }

    /// Begins or ends a failure in a run whose other steps are planned.
    pub(crate) fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::Relaxed);
    }

    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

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
