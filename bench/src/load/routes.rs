//! Which node serves which key, from CLUSTER SLOTS and from redirects.

use std::net::{SocketAddr, ToSocketAddrs};

use anyhow::{Context, Result, bail, ensure};

use super::endpoint::{Endpoint, refusal};
use super::resp::RespValue;

const HASH_SLOTS: u64 = 16_384;
const NODES_MAX: usize = 2048;

pub(crate) struct Routes {
    pub(crate) nodes: Vec<SocketAddr>,
    /// The name of each, for TLS.
    pub(super) hosts: Vec<String>,
    pub(super) is_cluster: bool,
    /// The number of groups behind a gateway, whose slots are its groups.
    groups: Option<u64>,
    /// Indexes into `nodes`, by slot: the leader first, then the replicas. Never empty.
    slots: Vec<Vec<usize>>,
    /// A cache of resolved names.
    names: Vec<(String, u16, usize)>,
}

impl Routes {
    pub(crate) fn discover(endpoint: &Endpoint, groups: Option<u64>) -> Result<Routes> {
        let mut connection = endpoint.connect()?;
        let (nodes, slots) = (vec![connection.address], vec![vec![0]; groups.unwrap_or(HASH_SLOTS) as usize]);
        let mut routes = Routes {
            nodes,
            hosts: vec![endpoint.host().to_owned()],
            is_cluster: false,
            groups,
            slots,
            names: Vec::new(),
        };
        match connection.call(&["CLUSTER", "SLOTS"])? {
            RespValue::Array(ranges) => {
                routes.is_cluster = true;
                let added = ranges.iter().try_for_each(|range| routes.add_range(range.items()));
                added.with_context(|| format!("cannot use the slots that {} reports", endpoint.address))?;
            }
            RespValue::Error(error) if error.starts_with(b"NOAUTH") => {
                return Err(refusal(&endpoint.address, error));
            }
            // A single server.
            _ => {}
        }
        Ok(routes)
    }

    fn add_range(&mut self, range: &[RespValue<'_>]) -> Result<()> {
        let [RespValue::Integer(first), RespValue::Integer(last), _, ..] = range else {
            bail!("a malformed range")
        };
        let mut members = Vec::new();
        for member in &range[2..] {
            let (host, port) = match member.items() {
                [RespValue::Text(host), RespValue::Integer(port), ..] => (str::from_utf8(host)?, port),
                [RespValue::Nil, RespValue::Integer(port), ..] => ("", port),
                _ => bail!("a malformed address"),
            };
            members.push(self.node_named(host, u16::try_from(*port)?)?);
        }
        self.slots.get_mut(*first as usize..=*last as usize).context("a slot out of range")?.fill(members);
        Ok(())
    }

    fn node_named(&mut self, host: &str, port: u16) -> Result<usize> {
        if let Some((.., node)) = self.names.iter().find(|name| name.0 == host && name.1 == port) {
            return Ok(*node);
        }
        ensure!(self.names.len() < NODES_MAX, "more than {NODES_MAX} nodes");
        let first = self.nodes[0];
        let address = match host.trim_matches(['[', ']']) {
            "" => Some(SocketAddr::new(first.ip(), port)),
            // Prefer the address family that has worked already.
            host => (host, port)
                .to_socket_addrs()
                .into_iter()
                .flatten()
                .min_by_key(|a| a.is_ipv4() != first.is_ipv4()),
        };
        let address = address.with_context(|| format!("cannot resolve {host}"))?;
        let node = self.nodes.iter().position(|known| *known == address).unwrap_or(self.nodes.len());
        if node == self.nodes.len() {
            self.nodes.push(address);
            self.hosts.push(if host.is_empty() { self.hosts[0].clone() } else { host.to_owned() });
        }
        self.names.push((host.to_owned(), port, node));
        Ok(node)
    }

    /// The node in a reply such as `MOVED 12 host:port`.
    pub(super) fn redirect(&mut self, reply: &str) -> Result<usize> {
        let address = reply.rsplit(' ').next().and_then(|address| address.rsplit_once(':'));
        let address = address.and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = address.with_context(|| format!("a malformed redirect: {reply}"))?;
        self.node_named(host, port)
    }

    pub(super) fn slot(&self, key: u64, name: &[u8]) -> usize {
        let hashed = || u64::from(crc16::State::<crc16::XMODEM>::calculate(name)) % HASH_SLOTS;
        self.groups.map_or_else(hashed, |groups| key % groups) as usize
    }

    /// The leader, then the replicas.
    pub(super) fn members(&self, slot: usize) -> &[usize] {
        &self.slots[slot]
    }

    pub(super) fn set_leader(&mut self, slot: usize, node: usize) {
        self.slots[slot][0] = node;
    }

    /// If `failed` is the slot's leader, switches to the next node, which will redirect if necessary.
    pub(super) fn avoid(&mut self, slot: usize, failed: usize) {
        if self.slots[slot][0] == failed {
            self.set_leader(slot, (failed + 1) % self.nodes.len());
        }
    }

    /// The same login at one of the nodes.
    pub(crate) fn endpoint(&self, node: usize, first: &Endpoint) -> Endpoint {
        let (host, port) = (self.hosts[node].trim_matches(['[', ']']), self.nodes[node].port());
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        Endpoint { address, ..first.clone() }
    }

    /// The nodes that lead at least one slot.
    pub(crate) fn leaders(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.slots.iter().any(|members| members[0] == *node)).collect()
    }
}
