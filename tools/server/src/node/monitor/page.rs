//! The data of the status page: this node's report, those that the others serve on their HTTP ports, and the diagnosis.

use std::sync::Arc;
use std::time::Duration;

use logdrive::runtime::{PeerAddress, Reading};
use serde::Serialize;

use super::{Monitor, http, json};
use crate::diagnosis::regions::Outlook;
use crate::diagnosis::report::Report;
use crate::diagnosis::{self, Answer, Cluster, Finding, Node};

/// Longer than a node waits for a silent core.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
struct Status<'a> {
    /// The node that serves the page.
    node: u32,
    groups: u64,
    groups_without_leader: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    regions: Option<Outlook<'a>>,
    findings: Vec<Finding>,
    nodes: Vec<&'a Node>,
}

/// The reports of all nodes.
pub(super) fn cluster(monitor: &Monitor, reading: &Reading) -> Arc<Cluster> {
    monitor.cluster.get(|| gather(monitor, reading))
}

fn gather(monitor: &Monitor, reading: &Reading) -> Cluster {
    let own = monitor.public_report(reading);
    let ask = |known: &PeerAddress| {
        let node = known.node.0;
        let answer = match monitor.addresses.get(&node) {
            _ if node == own.node => Answer::Report(Box::new(own.clone())),
            Some(address) => match fetch(address) {
                Ok(report) => Answer::of(Some(&own.cluster), node, report),
                Err(error) => Answer::Error(format!("{address}: {error}")),
            },
            None => Answer::Unasked("it has no `metrics` address under [[nodes]]".to_owned()),
        };
        Node::new(node, known.client.clone(), answer)
    };
    Cluster::new(diagnosis::in_parallel(&reading.nodes, ask), "")
}

pub(super) fn status_json(monitor: &Monitor, reading: &Reading) -> Vec<u8> {
    let cluster = cluster(monitor, reading);
    // The page needs this node's report, even if it was removed.
    let nodes: Vec<&Node> = cluster.nodes.iter().chain(&cluster.strays).collect();
    let status = Status {
        node: monitor.node,
        groups_without_leader: cluster.groups_without_leader(),
        groups: cluster.groups(),
        regions: Outlook::of(&cluster, monitor.node),
        findings: diagnosis::diagnose(&cluster),
        nodes,
    };
    json(&status)
}

/// The report of the node with this HTTP address.
pub(crate) fn fetch(address: &str) -> std::io::Result<Report> {
    Ok(serde_json::from_slice(&http::get(address, "/report.json", PEER_TIMEOUT)?)?)
}
