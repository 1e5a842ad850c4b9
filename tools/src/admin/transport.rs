//! The transport with which the commands coordinate a backup or a recovery: `LOGDRIVE MAINTAIN` on each node's client port.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use logdrive::maintenance::{Transport, TransportError};
use logdrive::wire::program::Agreement;
use logdrive_server::base::failure::Failure;
use logdrive_server::base::os;
use logdrive_shard::{GroupId, Moment, NodeId};

use crate::admin::args::CommonArgs;
use crate::admin::client::{Connection, NodeReport, RequestError};
use crate::admin::cluster::Deadline;

/// The limits of one command. A node runs several requests of a command at a time, and its commands one after the other.
const BATCH_REQUESTS_MAX: usize = 4_096;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long the node's own report of a timeout may take to arrive.
const GRACE: Duration = Duration::from_millis(250);
/// A connection that has been idle for this long is tested first, because no request may be sent twice.
const IDLE: Duration = Duration::from_secs(1);

type Outcome = Result<Vec<u8>, TransportError>;

/// A connection to each node, opened when it is needed and again after a failure.
pub(crate) struct ClientPorts {
    /// The address from the command line.
    first: String,
    timeout: Duration,
    began: Instant,
    /// Nodes stay here after their removal.
    ports: BTreeMap<NodeId, Port>,
}

struct Port {
    address: String,
    /// With the time of its last use.
    connection: Option<(Connection, Instant)>,
}

impl ClientPorts {
    /// Finds the nodes through the one at `--addr`.
    pub(crate) fn open(common: &CommonArgs) -> Result<ClientPorts, Failure> {
        let port = |address: &String| Port { address: address.clone(), connection: None };
        let cluster = common.cluster()?;
        Ok(ClientPorts {
            first: common.addr.clone(),
            timeout: Duration::from_millis(common.timeout_ms),
            began: os::now(),
            ports: cluster.nodes().iter().map(|known| (NodeId(known.node), port(&known.address))).collect(),
        })
    }

    /// Asks one node after the other for its status, until `pick` finds something.
    fn find_in_status<T>(&self, pick: impl Fn(NodeReport) -> Option<T>) -> Option<T> {
        let mut ports: Vec<&Port> = self.ports.values().collect();
        ports.sort_by_key(|port| (port.connection.is_none(), port.address != self.first));
        if ports.first().is_some_and(|port| port.connection.is_some()) {
            // Each node that is cut off would take the whole timeout.
            ports.retain(|port| port.connection.is_some());
        }
        ports.iter().find_map(|port| pick(Connection::open(&port.address, self.timeout).ok()?.status().ok()?))
    }
}

impl Transport for ClientPorts {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        let ask = |address: &str| Connection::open(address, self.timeout)?.nodes();
        let nodes = ask(&self.first).or_else(|error| {
            let mut others = self.ports.values().filter(|port| port.connection.is_some());
            others.find_map(|port| ask(&port.address).ok()).ok_or(format!("{}: {error}", self.first))
        })?;
        let mut ids = Vec::new();
        for known in nodes {
            let node = NodeId(known.node);
            if self.ports.get(&node).is_none_or(|port| port.address != known.address) {
                self.ports.insert(node, Port { address: known.address, connection: None });
            }
            ids.push(node);
        }
        ids.sort_unstable();
        Ok(ids)
    }

    fn home(&mut self) -> Option<NodeId> {
        Some(NodeId(Connection::open(&self.first, self.timeout).ok()?.own_id_and_nodes().ok()?.0))
    }

    fn program(&mut self) -> Option<Agreement> {
        self.find_in_status(|status| status.machine?.agreement)
    }

    /// The catalog's groups, except lost ones that had no slots.
    fn listed_groups(&mut self) -> Vec<GroupId> {
        let Some(overview) = self.find_in_status(|status| status.placement) else { return Vec::new() };
        let groups = overview.dynamic_groups.iter();
        let needed = groups.filter(|(group, slots)| !(slots.is_empty() && overview.lost.contains(group)));
        needed.map(|(group, _)| GroupId(*group)).collect()
    }

    fn exchange(&mut self, requests: Vec<(NodeId, Vec<u8>)>, patience: Duration) -> Vec<Outcome> {
        let (deadline, timeout) = (Deadline::after(patience), self.timeout);
        let mut by_node: BTreeMap<NodeId, Vec<&[u8]>> = BTreeMap::new();
        for (node, request) in &requests {
            by_node.entry(*node).or_default().push(request);
        }
        let mut outcomes: BTreeMap<NodeId, std::vec::IntoIter<Outcome>> = std::thread::scope(|scope| {
            let start = self.ports.iter_mut().filter_map(|(node, port)| {
                let requests = by_node.remove(node)?;
                Some((*node, scope.spawn(move || port.exchange(&requests, deadline, timeout))))
            });
            let threads: Vec<_> = start.collect();
            let join = |thread: std::thread::ScopedJoinHandle<'_, Vec<Outcome>>| {
                thread.join().expect("a panic ends the process").into_iter()
            };
            threads.into_iter().map(|(node, thread)| (node, join(thread))).collect()
        });
        let outcome = |(node, _): &(NodeId, Vec<u8>)| {
            let outcome = outcomes.get_mut(node).and_then(Iterator::next);
            outcome.unwrap_or_else(|| Err("its client address is unknown".into()))
        };
        requests.iter().map(outcome).collect()
    }

    fn sleep(&mut self, time: Duration) {
        std::thread::sleep(time);
    }

    fn now(&self) -> Moment {
        Moment(0).after(os::now().duration_since(self.began))
    }

    #[allow(clippy::disallowed_methods, reason = "the coordinator asks for the time of day")]
    fn unix_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
    }
}

impl Port {
    /// Returns an outcome for each request.
    fn exchange(&mut self, requests: &[&[u8]], deadline: Deadline, timeout: Duration) -> Vec<Outcome> {
        let mut outcomes = Vec::with_capacity(requests.len());
        while outcomes.len() < requests.len() {
            let left = &requests[outcomes.len()..];
            match self.send(first_batch(left), deadline, timeout) {
                Ok(batch) => outcomes.extend(batch),
                Err(error) => {
                    outcomes.extend(left.iter().map(|_| Err(format!("{}: {error}", self.address).into())));
                }
            }
        }
        outcomes
    }

    /// After an error the connection is closed, because it may be in the middle of a reply.
    fn send(
        &mut self,
        batch: &[&[u8]],
        deadline: Deadline,
        timeout: Duration,
    ) -> Result<Vec<Outcome>, RequestError> {
        let timeout = deadline.left().min(timeout);
        if timeout.is_zero() {
            return Err(RequestError::TimedOut);
        }
        let usable = self.connection.take().and_then(|(mut connection, used)| {
            (os::now().duration_since(used) < IDLE || connection.is_alive(timeout)).then_some(connection)
        });
        let mut connection = match usable {
            Some(connection) => connection,
            None if deadline.is_over() => return Err(RequestError::TimedOut),
            None => Connection::open(&self.address, timeout)?,
        };
        let records = connection.maintain(batch, deadline.left(), deadline.left() + GRACE)?;
        let outcomes = read_records(&records).filter(|outcomes| outcomes.len() == batch.len());
        let outcomes = outcomes.ok_or_else(|| RequestError::BadReply("invalid records".to_owned()))?;
        self.connection = Some((connection, os::now()));
        Ok(outcomes)
    }
}

/// At least one request, and as many more as fit into a command.
fn first_batch<'a>(requests: &'a [&'a [u8]]) -> &'a [&'a [u8]] {
    let mut bytes = 0;
    let fitting = requests.iter().take(BATCH_REQUESTS_MAX).take_while(|request| {
        bytes += request.len();
        bytes <= BATCH_BYTES_MAX
    });
    &requests[..fitting.count().max(1)]
}

/// `tools/port/src/admin/maintain.rs` describes the records.
fn read_records(mut records: &[u8]) -> Option<Vec<Outcome>> {
    let mut outcomes = Vec::new();
    while let Some((&is_reply, rest)) = records.split_first() {
        let (length, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        outcomes.push(match is_reply {
            0 => Err(String::from_utf8_lossy(bytes).into()),
            _ => Ok(bytes.to_vec()),
        });
        records = rest;
    }
    Some(outcomes)
}
