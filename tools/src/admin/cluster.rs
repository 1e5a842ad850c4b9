//! The admin commands' client for a whole cluster. It reaches nodes by client address, and leaders by following redirects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use logdrive_catalog::{CATALOG_GROUPS, Catalog};
use logdrive_server::admin_json::{GroupList, Refusal};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::product::Keyspace;
use logdrive_server::diagnosis::report::Report;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::admin::client::{Connection, KnownNode, NodeReport, RequestError};

/// The pause between retries.
const PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of consecutive redirects.
const REDIRECTS_MAX: u32 = 16;

/// What to do about a node that [runs](ClusterClient::running), but does not answer.
pub(crate) const OUT_OF_REACH_HELP: &str =
    "run the command on a machine that reaches the client addresses of all nodes";

/// The time at which to stop retrying.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    #[allow(clippy::disallowed_methods, reason = "a command that waits for a cluster lives in real time")]
    pub(crate) fn after(time: Duration) -> Deadline {
        Deadline(Instant::now() + time)
    }

    #[allow(clippy::disallowed_methods, reason = "as above")]
    pub(crate) fn is_over(self) -> bool {
        Instant::now() >= self.0
    }

    /// The remaining time.
    #[allow(clippy::disallowed_methods, reason = "as above")]
    pub(crate) fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Pauses before a retry. Returns false if the deadline has passed.
    pub(crate) fn pause(self) -> bool {
        if self.is_over() {
            return false;
        }
        std::thread::sleep(PAUSE);
        true
    }
}

/// How a request to a group or node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    /// The responsible node refused the request.
    #[error("{0}")]
    Refused(Box<Refusal>),
    /// The responsible node could not be reached.
    #[error("cannot reach a node that can handle the request: {0}")]
    Unreachable(String),
}

impl AdminError {
    pub(crate) fn refusal(&self) -> Refusal {
        match self {
            AdminError::Refused(refusal) => (**refusal).clone(),
            AdminError::Unreachable(_) => {
                Refusal { code: "UNREACHABLE".to_owned(), message: self.to_string(), ..Refusal::default() }
            }
        }
    }

    /// The exit code for this failure.
    pub(crate) fn exit(&self) -> Exit {
        match self.refusal().code.as_str() {
            "MISMATCH" => Exit::Mismatch,
            "TIMEOUT" | "ELSEWHERE" | "BEHIND" => Exit::TimedOut,
            "UNREACHABLE" | "NOTLEADER" => Exit::Unhealthy,
            "NONODE" => Exit::Refused,
            _ => Exit::Failed,
        }
    }
}

type Dial = Receiver<Result<Connection, RequestError>>;

fn dial(address: &str, timeout: Duration) -> Dial {
    let ((sender, result), address) = (channel(), address.to_owned());
    // The connection may never be asked for.
    std::thread::spawn(move || _ = sender.send(Connection::open(&address, timeout)));
    result
}

/// The nodes of a cluster.
pub(crate) struct ClusterClient {
    timeout: Duration,
    nodes: Vec<KnownNode>,
    connections: BTreeMap<String, Connection>,
    /// Connections that were begun ahead of their use, each with the time at which its result is too old.
    dials: BTreeMap<String, (Dial, Deadline)>,
    /// The address of the last leader found, which is tried first for the next group.
    hint: String,
    /// Addresses whose last request got no answer.
    silent: BTreeSet<String>,
    /// The address at which a request last timed out.
    overdue: Option<String>,
}

impl ClusterClient {
    /// Finds all nodes through any of them.
    pub(crate) fn find(address: &str, timeout: Duration) -> Result<ClusterClient, Failure> {
        let found = Connection::open(address, timeout).and_then(|mut node| node.nodes());
        let nodes = found.map_err(|error| {
            let help = error.help();
            Failure::with_help(Exit::Unhealthy, format!("{address}: {error}"), help)
        })?;
        Ok(ClusterClient {
            timeout,
            nodes,
            connections: BTreeMap::new(),
            dials: BTreeMap::new(),
            hint: address.to_owned(),
            silent: BTreeSet::new(),
            overdue: None,
        })
    }

    /// All nodes, according to the node that was contacted first.
    pub(crate) fn nodes(&self) -> &[KnownNode] {
        &self.nodes
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The addresses for a leader search, as a stack: the most promising one is last.
    ///
    /// A frozen or powered-off node costs a whole timeout, which must not be paid again for every group or election. While there is
    /// time to retry, such a node is asked only if another names it as the leader, or if no other answers.
    pub(crate) fn search_stack(&self, deadline: Deadline) -> Vec<String> {
        let mut addresses = self.addresses();
        let answers = |address: &String| !self.silent.contains(address);
        if !deadline.is_over() && addresses.iter().any(answers) {
            addresses.retain(answers);
        }
        addresses.sort_by_key(|address| (answers(address), *address == self.hint));
        addresses
    }

    /// Connects to a node. If that takes long, it dials the others meanwhile, so that those beyond a cut take one timeout together.
    fn open(&mut self, address: &str) -> Result<Connection, RequestError> {
        let timeout = self.timeout;
        self.dials.retain(|_, (_, expiry)| !expiry.is_over());
        if let Some((begun, _)) = self.dials.remove(address) {
            return begun.recv().unwrap_or(Err(RequestError::TimedOut));
        }
        let own = dial(address, timeout);
        own.recv_timeout(timeout / 8).unwrap_or_else(|_| {
            let is_open = |other: &String| other == address || self.connections.contains_key(other);
            for other in self.nodes.iter().map(|node| &node.address).filter(|other| !is_open(other)) {
                let begin = || (dial(other, timeout), Deadline::after(timeout * 2));
                self.dials.entry(other.clone()).or_insert_with(begin);
            }
            own.recv().unwrap_or(Err(RequestError::TimedOut))
        })
    }

    fn connection(&mut self, address: &str) -> Result<&mut Connection, RequestError> {
        if !self.connections.contains_key(address) {
            let connection = self.open(address)?;
            self.connections.insert(address.to_owned(), connection);
        }
        Ok(self.connections.get_mut(address).expect("it was just inserted"))
    }

    /// Asks one node.
    pub(crate) fn ask<T: DeserializeOwned>(
        &mut self,
        address: &str,
        words: &[String],
    ) -> Result<T, RequestError> {
        let answer = self.connection(address).and_then(|node| node.ask(words));
        if matches!(answer, Err(RequestError::TimedOut)) {
            self.overdue = Some(address.to_owned());
        }
        if matches!(answer, Err(RequestError::Redis(_) | RequestError::TimedOut)) {
            // The connection may be in the middle of a reply, so reconnect.
            self.connections.remove(address);
            self.silent.insert(address.to_owned());
        } else {
            self.silent.remove(address);
        }
        answer
    }

    /// Fetches a node's status.
    pub(crate) fn status(&mut self, address: &str) -> Result<NodeReport, RequestError> {
        self.connection(address)?.status()
    }

    /// The status of the node at `--addr`, or of the last leader that was found. It says what kind of cluster this is.
    pub(crate) fn first_status(&mut self) -> Result<NodeReport, Failure> {
        let address = self.hint.clone();
        let status = self.status(&address);
        status
            .map_err(|error| Failure::with_help(Exit::Unhealthy, format!("{address}: {error}"), error.help()))
    }

    /// The node at `address` and those that it is in contact with. They run, even if this machine cannot reach them.
    pub(crate) fn running(&mut self, address: &str) -> BTreeSet<u32> {
        let Ok(report) = self.ask::<Report>(address, &["REPORT".to_owned()]) else { return BTreeSet::new() };
        report
            .peers
            .iter()
            .filter(|peer| peer.in_contact)
            .map(|peer| peer.node)
            .chain([report.node])
            .collect()
    }

    /// The ids of all groups. A node's status has no key ranges, so those come from the catalog, or else from all nodes that answer.
    pub(crate) fn group_ids(&mut self, status: &NodeReport) -> BTreeSet<u64> {
        if status.product.keyspace != Keyspace::Ranges {
            return status.group_ids();
        }
        let catalog = self.ask_leader(&words(&["CATALOG", "SHOW"], &[]), Deadline::after(Duration::ZERO));
        if let Ok((catalog, IgnoredAny)) = catalog {
            return Catalog::data_groups(&catalog).map(|(group, _)| group).chain([1]).collect();
        }
        let mut addresses = self.addresses();
        // The search for the catalog has just waited for these.
        addresses.retain(|address| !self.silent.contains(address));
        let ask = |address: String| self.ask::<GroupList>(&address, &words(&["GROUP", "LIST"], &[])).ok();
        let rows = addresses.into_iter().filter_map(ask).flat_map(|list| list.groups);
        rows.map(|row| row.group).filter(|group| !CATALOG_GROUPS.contains(group)).chain([1]).collect()
    }

    /// Refuses the command line if it names a node that the cluster does not have.
    pub(crate) fn check_known(&self, node: u32) -> Result<(), Failure> {
        if self.nodes.iter().any(|known| known.node == node) {
            return Ok(());
        }
        Err(Failure::with_help(
            Exit::Refused,
            format!("there is no node {node}"),
            "`logdrive status` lists the nodes",
        ))
    }

    /// The client address of a node.
    pub(crate) fn address_of(&mut self, node: u32) -> Result<String, Failure> {
        let (mut silent, mut nodes) = (Vec::new(), self.nodes.clone());
        nodes.sort_by_key(|known| known.node != node);
        for KnownNode { address, .. } in nodes {
            match self.status(&address) {
                Ok(report) if report.node == node => return Ok(address),
                Ok(_) => {}
                Err(error) => silent.push(format!("{address}: {error}")),
            }
        }
        let what = format!("node {node} is not among the reachable nodes");
        let help = match silent.is_empty() {
            true => "`logdrive status` lists the nodes".to_owned(),
            false => format!("unreachable: {}", silent.join("; ")),
        };
        Err(Failure::with_help(Exit::Unhealthy, what, help))
    }

    /// Sends a request to a group's leader, following redirects. Waits for a leader until `deadline`.
    pub(crate) fn ask_leader<T: DeserializeOwned>(
        &mut self,
        words: &[String],
        deadline: Deadline,
    ) -> Result<T, AdminError> {
        let mut failed;
        loop {
            failed = match self.follow(words, deadline) {
                Err(failed) => failed,
                Ok(answer) => return Ok(answer),
            };
            let is_transient = match &failed {
                AdminError::Refused(refusal) => ["NOTLEADER", "BUSY"].contains(&refusal.code.as_str()),
                AdminError::Unreachable(_) => true,
            };
            if !is_transient || !deadline.pause() {
                return Err(failed);
            }
        }
    }

    /// Asks a group's leader for work that may outlast the timeout, and that a repeated request joins. Waits until `deadline` for a node
    /// that is otherwise responsive, but not for an election.
    pub(crate) fn await_leader<T: DeserializeOwned>(
        &mut self,
        words: &[String],
        deadline: Deadline,
    ) -> Result<T, AdminError> {
        loop {
            self.overdue = None;
            let (answer, timeout) = (self.follow(words, Deadline::after(Duration::ZERO)), self.timeout);
            let Some(address) = self.overdue.take().filter(|_| answer.is_err()) else { return answer };
            if !self.connection(&address).is_ok_and(|node| node.is_alive(timeout)) {
                self.connections.remove(&address);
                return answer;
            }
            if deadline.is_over() {
                let message = format!("{address} is still at work; repeat the command with a longer --wait");
                return Err(AdminError::Refused(Box::new(Refusal {
                    code: "TIMEOUT".to_owned(),
                    message,
                    ..Refusal::default()
                })));
            }
            self.silent.remove(&address);
            self.hint = address;
        }
    }

    /// Tries each node and follows its redirects, until one completes the request or refuses it outright.
    fn follow<T: DeserializeOwned>(&mut self, words: &[String], deadline: Deadline) -> Result<T, AdminError> {
        let mut next = vec![self.hint.clone()];
        next.retain(|hint| !self.silent.contains(hint));
        let mut others = self.search_stack(deadline);
        let mut failed = AdminError::Unreachable("no reachable node has the group".to_owned());
        for _ in 0..REDIRECTS_MAX + others.len() as u32 {
            let Some(address) = next.pop().or_else(|| others.pop()) else { break };
            match self.ask(&address, words) {
                Ok(answer) => {
                    self.hint = address;
                    return Ok(answer);
                }
                Err(RequestError::Refused(refusal)) if refusal.code == "NOTLEADER" => {
                    next.extend(refusal.address.clone());
                    failed = AdminError::Refused(refusal);
                }
                // Only its members know a group that was created or split off.
                Err(RequestError::Refused(refusal)) if refusal.code == "NOGROUP" => {}
                Err(RequestError::Refused(refusal)) => return Err(AdminError::Refused(refusal)),
                Err(error) => {
                    failed = AdminError::Unreachable(format!("{address}: {error}"));
                }
            }
        }
        Err(failed)
    }
}

/// The arguments of a LOGDRIVE command.
pub(crate) fn words(words: &[&str], numbers: &[u64]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).chain(numbers.iter().map(u64::to_string)).collect()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    fn client_of(addresses: &[String], timeout: Duration) -> ClusterClient {
        ClusterClient {
            timeout,
            nodes: (1..).zip(addresses.to_vec()).map(|(node, address)| KnownNode { node, address }).collect(),
            connections: BTreeMap::new(),
            dials: BTreeMap::new(),
            hint: addresses[0].clone(),
            silent: BTreeSet::new(),
            overdue: None,
        }
    }

    #[test]
    fn a_node_that_timed_out_is_asked_last() {
        // Like frozen processes, these accept connections and never answer.
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
        let mut cluster = client_of(&addresses, Duration::from_millis(20));
        cluster.hint.clone_from(&addresses[1]);
        let [over, later] = [0, 3_600].map(|seconds| Deadline::after(Duration::from_secs(seconds)));
        assert_eq!(cluster.search_stack(later)[2], addresses[1]);
        assert!(cluster.ask::<u64>(&addresses[1], &["STATUS".to_owned()]).is_err());
        assert_eq!(cluster.search_stack(over)[0], addresses[1]);
        assert_eq!(cluster.search_stack(later), [addresses[0].clone(), addresses[2].clone()]);
    }

    #[test]
    fn other_nodes_are_dialled_while_one_is_awaited() {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        // Like a cut, this filter drops every packet.
        let drop_all = [socket2::SockFilter::new(0x06, 0, 0, 0)];
        socket2::SockRef::from(&listeners[0]).attach_filter(&drop_all).unwrap();
        let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
        let mut cluster = client_of(&addresses, Duration::from_millis(200));
        logdrive_testkit_base::wait::eventually("the other dials", || {
            assert!(cluster.status(&addresses[0]).is_err());
            (cluster.dials.len() == 2).then_some(())
        });
    }

    #[test]
    fn long_work_is_awaited_while_its_node_answers_pings() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        // It ignores the work until it has been pinged.
        std::thread::spawn(move || {
            let mut was_pinged = false;
            for stream in listener.incoming().flatten() {
                for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                    was_pinged |= line == "PING";
                    _ = (&stream).write_all(match line.as_str() {
                        "CLIENT" => b"+OK\r\n",
                        "PING" => b"+PONG\r\n",
                        "WORK" if was_pinged => b"+7\r\n",
                        _ => b"",
                    });
                }
            }
        });
        let mut cluster = client_of(&[address], Duration::from_secs(1));
        let answer =
            cluster.await_leader::<u64>(&words(&["WORK"], &[]), Deadline::after(Duration::from_secs(3_600)));
        assert_eq!(answer.unwrap(), 7);
    }
}
