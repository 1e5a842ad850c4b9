//! Finds all nodes of a cluster through any one of them, and collects what `status`, `doctor` and `check` judge.
//!
//! One node's list may be incomplete, so the nodes that the others or the catalog know are asked too.

use std::collections::BTreeMap;
use std::sync::mpsc::channel;
use std::time::Duration;

use logdrive_server::diagnosis::report::{Groups, Peer, Report, Storage};
use logdrive_server::diagnosis::{Answer, Cluster, Node};

use crate::admin::client::login::given_options;
use crate::admin::client::{Connection, KnownNode, NodeReport, RequestError};
use crate::admin::cluster::Deadline;

/// A node's `LOGDRIVE STATUS`, and its report unless its version has none.
pub(super) type Reply = Result<(NodeReport, Option<Report>), RequestError>;

/// The replies of all nodes.
pub(super) struct Survey {
    /// The node that the others were found through.
    pub(super) first: u32,
    timeout: Duration,
    /// By id, with the address that was asked.
    pub(super) replies: BTreeMap<u32, (String, Reply)>,
}

/// Where to ask the first node for its report.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FirstAt {
    /// The address that clients are sent to, or the given one if the node does not answer there.
    Advertised,
    /// The address from the command line, which may be a tunnel.
    Given,
}

impl Survey {
    /// Fails only if the node at `address` does not list its nodes.
    pub(super) fn take(address: &str, first_at: FirstAt, timeout: Duration) -> Result<Survey, RequestError> {
        let find = move |address: &String| Connection::open(address, timeout)?.own_id_and_nodes();
        let found = ask_all(vec![address.to_owned()], (Deadline::after(timeout), Duration::ZERO), find);
        let (first, mut nodes) = found.into_iter().next().map_or(Err(RequestError::TimedOut), |it| it.1)?;
        for node in nodes.iter_mut().filter(|node| node.node == first && first_at == FirstAt::Given) {
            address.clone_into(&mut node.address);
        }
        let mut survey = Survey { first, timeout, replies: BTreeMap::new() };
        survey.ask(nodes);
        survey.ask_given(address);
        nodes = survey.unasked();
        while !nodes.is_empty() {
            survey.ask(nodes);
            nodes = survey.unasked();
        }
        Ok(survey)
    }

    /// Renews the replies of the nodes that answered.
    pub(super) fn repeat(&mut self) {
        let answered = self.replies.iter().filter(|(_, (_, reply))| reply.is_ok());
        let nodes = answered.map(|(node, (address, _))| KnownNode { node: *node, address: address.clone() });
        self.ask(nodes.collect());
    }

    fn ask(&mut self, nodes: Vec<KnownNode>) {
        let timeout = self.timeout;
        let ask = move |node: &KnownNode| {
            let mut connection = Connection::open(&node.address, timeout)?;
            Ok((connection.status()?, connection.report()?))
        };
        for (KnownNode { node, address }, reply) in
            ask_all(nodes, (Deadline::after(timeout), timeout / 4), ask)
        {
            self.replies.insert(node, (address, reply));
        }
    }

    /// Asks at the address from the command line, if the first node has not answered at another. Without any report, running nodes
    /// would look lost.
    fn ask_given(&mut self, address: &str) {
        let is_asked = self.replies.get(&self.first).is_some_and(|(asked, _)| asked == address);
        if is_asked || self.has_answered(self.first) {
            return;
        }
        let mut given = Survey { first: self.first, timeout: self.timeout, replies: BTreeMap::new() };
        given.ask(vec![KnownNode { node: self.first, address: address.to_owned() }]);
        let Some((address, Ok(reply))) = given.replies.remove(&self.first) else { return };
        // A load balancer may lead to another node this time.
        let node = reply.0.node;
        if !self.has_answered(node) {
            self.first = node;
            self.replies.insert(node, (address, Ok(reply)));
        }
    }

    fn has_answered(&self, node: u32) -> bool {
        matches!(self.replies.get(&node), Some((_, Ok((status, _)))) if status.node == node)
    }

    /// The nodes that only the replies mention.
    fn unasked(&self) -> Vec<KnownNode> {
        let cluster = self.cluster();
        let known = cluster.reports().flat_map(Report::known_nodes);
        let new: BTreeMap<u32, &str> = known.filter(|(node, _)| !self.replies.contains_key(node)).collect();
        new.into_iter().map(|(node, address)| KnownNode { node, address: address.to_owned() }).collect()
    }

    pub(super) fn cluster(&self) -> Cluster {
        let first = self.replies.get(&self.first).and_then(|(_, reply)| reply.as_ref().ok()?.1.as_ref());
        let id = first.map(|report| report.cluster.as_str());
        let nodes = self.replies.iter().map(|(node, (address, reply))| node_of(id, *node, address, reply));
        Cluster::new(nodes.collect(), given_options())
    }
}

#[cfg(test)]
impl FromIterator<(u32, Reply)> for Survey {
    fn from_iter<I: IntoIterator<Item = (u32, Reply)>>(replies: I) -> Survey {
        let replies = replies.into_iter().map(|(node, reply)| (node, (format!("db:700{node}"), reply)));
        Survey { first: 1, timeout: Duration::ZERO, replies: replies.collect() }
    }
}

fn node_of(cluster: Option<&str>, node: u32, address: &str, reply: &Reply) -> Node {
    let with = |answer| Node::new(node, address.to_owned(), answer);
    match reply {
        Ok((_, Some(report))) => with(Answer::of(cluster, node, report.clone())),
        Ok((status, None)) if status.node != node => with(Answer::of(None, node, outline(status))),
        Ok((status, None)) => Node {
            outline: Some(Box::new(outline(status))),
            ..with(Answer::Unasked("it runs an older version".to_owned()))
        },
        Err(error) => with(Answer::Error(format!("{address}: {error}"))),
    }
}

/// The part of a report that `LOGDRIVE STATUS` has too.
fn outline(status: &NodeReport) -> Report {
    let cores = || status.cores.iter();
    let peers = status.peers.iter().map(|peer| Peer {
        node: peer.node,
        address: "its peer port".to_owned(),
        connected: peer.links > 0,
        in_contact: peer.links > 0,
        refused: peer.refused.clone(),
        ..Peer::default()
    });
    Report {
        node: status.node,
        product: status.product.clone(),
        draining: cores().any(|core| core.draining),
        awaits_recovery: status.awaits_recovery,
        has_catalog: status.has_catalog,
        placement: status.placement.clone(),
        peers: peers.collect(),
        clock: status.clock(),
        groups: Groups {
            total: status.groups,
            leading: status.sum(|core| core.leaders),
            following: status.sum(|core| core.followers),
            campaigning: status.sum(|core| core.candidates),
            leaderless: status.sum(|core| core.leaderless),
            damaged: status.sum(|core| core.damaged),
            stopped: status.sum(|core| core.stopped),
            stopped_at: cores().flat_map(|core| core.stopped_at.clone()).collect(),
            apply_lag: status.sum(|core| core.apply_lag),
            ..Groups::default()
        },
        storage: Storage {
            log_used_bytes: status.sum(|core| core.log_used_bytes),
            log_budget_bytes: status.sum(|core| core.log_budget_bytes),
            out_of_space: cores().any(|core| core.log_out_of_space),
            log_held_by: cores().find_map(|core| core.log_held_by.clone()),
            disk_failing: cores().any(|core| core.disk_failing),
            snapshots_failing: cores().find_map(|core| core.snapshots_failing.clone()),
            ..Storage::default()
        },
        ..Report::default()
    }
}

/// Queries all nodes concurrently until the deadline. If some have not answered when only `last` remains, the others are queried
/// again, since they may have taken over groups by then. The thread of a node that never answers lives until the process exits.
fn ask_all<N, T>(
    nodes: Vec<N>,
    (deadline, last): (Deadline, Duration),
    ask: impl Fn(&N) -> Result<T, RequestError> + Clone + Send + 'static,
) -> Vec<(N, Result<T, RequestError>)>
where
    N: Clone + Send + 'static,
    T: Send + 'static,
{
    let (sender, answers) = channel();
    let begin = |at: usize, node: &N| {
        let (ask, sender, node) = (ask.clone(), sender.clone(), node.clone());
        // A late reply has no receiver.
        std::thread::spawn(move || _ = sender.send((at, ask(&node))));
    };
    nodes.iter().enumerate().for_each(|(at, node)| begin(at, node));
    let (mut in_flight, mut has_asked_again) = (nodes.len(), false);
    let mut all: Vec<_> = nodes.into_iter().map(|node| (node, Err(RequestError::TimedOut))).collect();
    while in_flight > 0 {
        let pause = if has_asked_again { deadline.left() } else { deadline.left().saturating_sub(last) };
        match answers.recv_timeout(pause) {
            Ok((at, answer)) => {
                all[at].1 = answer;
                in_flight -= 1;
            }
            Err(_) if !has_asked_again && !deadline.is_over() => {
                has_asked_again = true;
                for (at, (node, _)) in all.iter().enumerate().filter(|(_, (_, answer))| answer.is_ok()) {
                    begin(at, node);
                    in_flight += 1;
                }
            }
            Err(_) => break,
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_queried_in_parallel_within_deadline() {
        let both = std::sync::Arc::new(std::sync::Barrier::new(2));
        let meet = move |node: &u32| {
            // Both block until both have been queried.
            both.wait();
            Ok(*node)
        };
        let answers = ask_all(vec![7, 8], (Deadline::after(Duration::from_secs(60)), Duration::ZERO), meet);
        let messages: Vec<u32> = answers.into_iter().filter_map(|(_, answer)| answer.ok()).collect();
        assert_eq!(messages, [7, 8]);
        let hang = |_: &u32| loop {
            std::thread::park();
        };
        let answers: Vec<(u32, Result<u32, RequestError>)> =
            ask_all(vec![7, 8], (Deadline::after(Duration::from_millis(10)), Duration::ZERO), hang);
        for (_, answer) in answers {
            assert_eq!(answer.unwrap_err().to_string(), "timed out");
        }
    }

    #[test]
    fn responsive_nodes_are_requeried_while_one_is_silent() {
        // Node 7 is asked again only if it has answered by then, which can take a while on a busy machine.
        let is_asked_again = [10, 100, 1_000, 10_000].map(Duration::from_millis).into_iter().any(|wait| {
            let asked = std::sync::Arc::new(std::sync::atomic::AtomicU32::new(0));
            let silence = Deadline::after(wait * 4);
            let ask = move |node: &u32| match node {
                7 => Ok(asked.fetch_add(1, std::sync::atomic::Ordering::SeqCst) + 1),
                _ => {
                    while asked.load(std::sync::atomic::Ordering::SeqCst) < 2 && silence.pause() {}
                    Ok(0)
                }
            };
            let hour = Duration::from_secs(3600);
            matches!(ask_all(vec![7, 8], (Deadline::after(hour), hour - wait), ask)[0].1, Ok(2))
        });
        assert!(is_asked_again);
    }
}
