//! Measurements of a running node, for monitoring.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_shard::NodeId;

use crate::ids::PeerAddress;
use crate::runtime::base::status::{CoreReading, PeerStatus, RuntimeCounters, Scope};
use crate::runtime::executor::reply::{ReplySender, reply};
use crate::runtime::executor::{clock, sleep};
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;

/// The pause between two slices of a survey. Merely yielding would not let the executor poll its sockets.
const SURVEY_PAUSE: Duration = Duration::from_micros(100);

/// Measurements of a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Reading {
    /// The cores that answered in time.
    pub cores: Vec<CoreReading>,
    /// All nodes, this one included.
    pub nodes: Vec<PeerAddress>,
    /// The connections to the others.
    pub peers: Vec<PeerStatus>,
    /// Why the last dial failed, for nodes that have not been connected since. Refusals are in `peers`.
    pub dial_errors: Vec<(NodeId, String)>,
    /// By peer: the node that the refusal of the last handshake found fault with, if it names one.
    pub at_fault: Vec<(NodeId, NodeId)>,
    /// The nodes that this one has ever been connected to, also before a restart. It refuses them with any other data directory.
    pub met_nodes: Vec<NodeId>,
    /// Connection counters.
    pub counters: RuntimeCounters,
    /// The cluster's level.
    pub level: u16,
    /// See [`CoreClient::awaits_recovery`](crate::runtime::CoreClient::awaits_recovery).
    pub awaits_recovery: bool,
    /// The nodes that were removed from the cluster. This node is among them once a peer has refused it for that reason.
    pub removed: Vec<NodeId>,
    /// The cluster has gone on without this node, which answers with [`Error::LeftOut`](crate::api::Error::LeftOut).
    pub is_left_out: bool,
    /// The time of the newest complete backup that this node took part in, in milliseconds since 1970.
    pub last_backup_ms: Option<u64>,
    /// The programs of the node and its cluster.
    #[doc(hidden)]
    pub program: crate::wire::program::ProgramStatus,
}

impl Reading {
    pub(crate) fn new(node: &Node, cores: Vec<CoreReading>) -> Reading {
        let mut removed = node.known_nodes.removed();
        if node.peers().iter().any(|peer| peer.has_removed_us.load(Ordering::Relaxed)) {
            removed.push(node.settings.node);
        }
        Reading {
            cores,
            removed,
            is_left_out: node.registry.is_left_out(),
            last_backup_ms: Some(node.peer_records.times().backup_ms).filter(|time| *time > 0),
            awaits_recovery: node.registry.awaits_recovery(),
            nodes: node.known_nodes.nodes().to_vec(),
            peers: node.peer_status(),
            dial_errors: node
                .peers()
                .iter()
                .filter_map(|peer| Some((peer.node, peer.dial_error()?)))
                .collect(),
            at_fault: node
                .peers()
                .iter()
                .map(|peer| (peer.node, NodeId(peer.at_fault.load(Ordering::Relaxed))))
                .filter(|(_, named)| named.is_some())
                .collect(),
            met_nodes: node.peer_records.met(),
            program: crate::runtime::cluster::program::status(node),
            counters: node.counters(),
            level: node.level.load(Ordering::Acquire),
        }
    }
}

/// Reads a node's metrics from any thread. It may outlive the engine, in which case no core answers.
#[derive(Clone)]
pub struct Meter {
    pub(crate) node: Arc<Node>,
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter").field("node", &self.node.settings.node).finish()
    }
}

impl Meter {
    /// Blocks until the cores answer, for at most `timeout`. On an executor's thread use [`CoreClient::measure`](crate::runtime::CoreClient::measure).
    pub fn measure(&self, scope: Scope, timeout: Duration) -> Reading {
        let asked = self.node.inboxes.iter().filter_map(|inbox| {
            let (sender, waiting) = reply();
            inbox.put(InboxItem::Measure(scope, sender)).is_ok().then_some(waiting)
        });
        let asked: Vec<_> = asked.collect();
        let until = clock::now().after(timeout);
        Reading::new(&self.node, asked.into_iter().filter_map(|waiting| waiting.wait_until(until)).collect())
    }
}

/// The task that answers [`InboxItem::Measure`].
pub(crate) async fn answer(task: Rc<CoreTask>, scope: Scope, reply: ReplySender<CoreReading>) {
    if let Some(reading) = measure(&task, scope).await {
        reply.send(reading);
    }
}

async fn measure(task: &CoreTask, scope: Scope) -> Option<CoreReading> {
    let mut reading = task.with_core(|core| CoreReading {
        metrics: core.metrics(clock::now()),
        reclaim_written_bytes: core.log().stats().rewritten_bytes,
        snapshot_written_bytes: core.snapshots().stats().written_bytes,
        stages: task.stages(),
        ..CoreReading::default()
    })?;
    for metrics in &mut reading.metrics.links {
        if let Some(info) = task.links.get(metrics.link).and_then(|link| tcp_info(link.connection.fd())) {
            metrics.segments_sent = info.tcpi_data_segs_out.into();
            // A segment that the receiver reports as a duplicate was not lost, only acknowledged late.
            metrics.segments_retransmitted =
                info.tcpi_total_retrans.saturating_sub(info.tcpi_dsack_dups).into();
        }
    }
    if scope == Scope::Cores {
        return Some(reading);
    }
    let mut began = clock::now();
    reading.survey = task.with_core(|core| core.begin_survey())?;
    loop {
        let has_more = task.with_core(|core| core.continue_survey(&mut reading.survey))?;
        reading.longest_slice = reading.longest_slice.max(clock::now().since(began));
        if !has_more {
            return Some(reading);
        }
        sleep(SURVEY_PAUSE).await;
        began = clock::now();
    }
}

/// The kernel's counters of a connection: TCP_INFO of tcp(7).
fn tcp_info(socket: BorrowedFd<'_>) -> Option<libc::tcp_info> {
    let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: `tcp_info` consists of integers, so zeros are a valid value. The kernel writes at most `len` bytes into it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let result = libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &mut len,
        );
        (result == 0).then_some(info)
    }
}
