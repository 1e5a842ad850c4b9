//! The CLUSTER replies about nodes and slots. They are cached until a leader changes, because they can be long: 1,024 groups with
//! alternating leaders make 1,024 slot ranges.

use std::fmt::Write;
use std::ops::Range;

use crate::backend::{Backend, NodeInfo, ReplicaInfo, Topology};
use crate::resp::reply::{Protocol, Writer};
use crate::slots::SLOTS;

/// Adjacent slots of one node.
type Run = (Range<u32>, usize);

/// One core's cached view of the cluster, and the replies built from it.
#[derive(Debug)]
pub(crate) struct ReplyCache {
    /// The leadership epoch that the view reflects.
    epoch: Option<u64>,
    /// By position: whether the node was in contact at that time. True for this node.
    heard: Vec<bool>,
    /// By group: the position of the current leader, else of the last known one, else of the preferred one. If that node is out
    /// of contact, this node stands in and parks requests until there is a leader.
    owners: Vec<usize>,
    leaderless_slots: u32,
    runs: Vec<Run>,
    /// Replies encoded on first use: CLUSTER SLOTS and SHARDS in both protocols, and the text of NODES.
    slots: [Vec<u8>; 2],
    shards: [Vec<u8>; 2],
    nodes: Vec<u8>,
}

impl ReplyCache {
    pub(crate) fn new(topology: &Topology) -> ReplyCache {
        let nodes = topology.nodes().len();
        ReplyCache {
            epoch: None,
            heard: Vec::new(),
            // Clients expect every slot to be covered, so a leaderless group needs an owner too. That node redirects or parks
            // its requests.
            owners: topology.groups().map(|group| (group.0 - 1) as usize % nodes).collect(),
            leaderless_slots: 0,
            runs: Vec::new(),
            slots: [const { Vec::new() }; 2],
            shards: [const { Vec::new() }; 2],
            nodes: Vec::new(),
        }
    }

    /// Rebuilds the view if a leader has changed, or if a node has lost or regained contact.
    pub(crate) fn refresh(&mut self, topology: &Topology, backend: &impl Backend) {
        let (epoch, me) = (backend.leadership_epoch(), topology.me());
        let nodes = topology.nodes().iter().enumerate();
        let heard: Vec<bool> = nodes.map(|(n, node)| n == me || backend.hears(node.node)).collect();
        if self.epoch == Some(epoch) && self.heard == heard {
            return;
        }
        self.epoch = Some(epoch);
        self.heard = heard;
        self.leaderless_slots = 0;
        self.runs.clear();
        for (owner, (slots, group)) in self.owners.iter_mut().zip(topology.slots().runs()) {
            match topology.position(backend.leader_of(group)).filter(|leader| self.heard[*leader]) {
                Some(leader) => *owner = leader,
                None => {
                    self.leaderless_slots += slots.end - slots.start;
                    if !self.heard[*owner] {
                        *owner = me;
                    }
                }
            }
            match self.runs.last_mut() {
                Some((run, last)) if *last == *owner => run.end = slots.end,
                _ => self.runs.push((slots, *owner)),
            }
        }
        self.nodes.clear();
        self.slots.iter_mut().chain(&mut self.shards).for_each(Vec::clear);
    }

    /// The encoded reply to CLUSTER SLOTS: each leader, plus the group's other voters that have a replica address. If the voters are
    /// unknown, all nodes count. One that is not a member redirects to the leader.
    pub(crate) fn slots(&mut self, topology: &Topology, backend: &impl Backend, protocol: Protocol) -> &[u8] {
        let out = &mut self.slots[protocol as usize];
        if out.is_empty() {
            let (directory, nodes) = (backend.directory().unwrap_or_default(), topology.nodes());
            let readable: Vec<usize> =
                (0..nodes.len()).filter(|n| self.heard[*n] && nodes[*n].replica.is_some()).collect();
            let mut runs: Vec<(Run, Vec<usize>)> = Vec::new();
            for (&owner, (slots, group)) in self.owners.iter().zip(topology.slots().runs()) {
                let voters = directory.voters.get(&group.0);
                let is_follower =
                    |n: &usize| *n != owner && voters.is_none_or(|voters| voters.contains(&nodes[*n].node.0));
                let followers: Vec<usize> = readable.iter().copied().filter(is_follower).collect();
                match runs.last_mut() {
                    Some(((run, leader), last)) if *leader == owner && *last == followers => {
                        run.end = slots.end
                    }
                    _ => runs.push(((slots, owner), followers)),
                }
            }
            let mut writer = Writer::new(out, protocol);
            writer.array(runs.len());
            for ((run, owner), followers) in runs {
                let node = &nodes[owner];
                writer.array(3 + followers.len());
                writer.integer(i64::from(run.start));
                writer.integer(i64::from(run.end - 1));
                write_place(&mut writer, &node.host, node.port, &node.id);
                for ReplicaInfo { id, host, port } in followers.iter().flat_map(|n| &nodes[*n].replica) {
                    write_place(&mut writer, host, *port, id);
                }
            }
        }
        out
    }

    /// CLUSTER SHARDS, encoded: one shard per node that leads.
    pub(crate) fn shards(&mut self, topology: &Topology, protocol: Protocol) -> &[u8] {
        let out = &mut self.shards[protocol as usize];
        if out.is_empty() {
            let runs = runs_by_node(&self.runs, topology.nodes().len());
            let mut writer = Writer::new(out, protocol);
            writer.array(runs.iter().filter(|runs| !runs.is_empty()).count());
            for (node, runs) in topology.nodes().iter().zip(&runs).filter(|(_, runs)| !runs.is_empty()) {
                write_shard(&mut writer, node, runs);
            }
        }
        out
    }

    /// The text of CLUSTER NODES: one line per node.
    pub(crate) fn nodes(&mut self, topology: &Topology) -> &[u8] {
        if self.nodes.is_empty() {
            let mut text = String::new();
            let runs = runs_by_node(&self.runs, topology.nodes().len());
            for (n, node) in topology.nodes().iter().enumerate() {
                let NodeInfo { id, host, port, peer_port, .. } = node;
                let (flags, link) = match self.heard[n] {
                    _ if n == topology.me() => ("myself,master", "connected"),
                    true => ("master", "connected"),
                    false => ("master,fail", "disconnected"),
                };
                // There is no cluster bus, so ping and pong times are placeholders. As in Redis, the epoch is unique per node.
                let _ = write!(text, "{id} {host}:{port}@{peer_port} {flags} - 0 0 {} {link}", node.node);
                for run in &runs[n] {
                    let _ = match run.end - run.start {
                        1 => write!(text, " {}", run.start),
                        _ => write!(text, " {}-{}", run.start, run.end - 1),
                    };
                }
                text.push('\n');
            }
            self.nodes = text.into_bytes();
        }
        &self.nodes
    }

    /// The text of CLUSTER INFO.
    pub(crate) fn info(&self, topology: &Topology) -> String {
        let nodes = topology.nodes().len();
        let with_slots = (0..nodes).filter(|n| self.owners.contains(n)).count();
        // Behave like Redis without required full coverage. Clients stall when a cluster is down, and one group's election must
        // not cause that.
        let state = if self.leaderless_slots < SLOTS { "ok" } else { "fail" };
        let down = self.leaderless_slots;
        let fields = [
            ("cluster_state", state.to_owned()),
            ("cluster_slots_assigned", SLOTS.to_string()),
            ("cluster_slots_ok", (SLOTS - down).to_string()),
            ("cluster_slots_pfail", "0".to_owned()),
            ("cluster_slots_fail", down.to_string()),
            ("cluster_known_nodes", nodes.to_string()),
            ("cluster_size", with_slots.to_string()),
            ("cluster_current_epoch", self.epoch.unwrap_or(0).to_string()),
            ("cluster_my_epoch", topology.my_id().to_string()),
            ("cluster_stats_messages_sent", "0".to_owned()),
            ("cluster_stats_messages_received", "0".to_owned()),
            ("total_cluster_links_buffer_limit_exceeded", "0".to_owned()),
        ];
        fields.iter().map(|(field, value)| format!("{field}:{value}\r\n")).collect()
    }
}

fn write_place(writer: &mut Writer<'_>, host: &str, port: u16, id: &str) {
    writer.array(4);
    writer.bulk(host);
    writer.integer(i64::from(port));
    writer.bulk(id);
    writer.map(0);
}

fn runs_by_node(runs: &[Run], nodes: usize) -> Vec<Vec<Range<u32>>> {
    let mut by_node = vec![Vec::new(); nodes];
    for (run, owner) in runs {
        by_node[*owner].push(run.clone());
    }
    by_node
}

fn write_shard(writer: &mut Writer<'_>, node: &NodeInfo, runs: &[Range<u32>]) {
    writer.map(2);
    writer.bulk("slots");
    writer.array(runs.len() * 2);
    for run in runs {
        writer.integer(i64::from(run.start));
        writer.integer(i64::from(run.end - 1));
    }
    writer.bulk("nodes");
    writer.array(1);
    writer.map(7);
    writer.bulk("id");
    writer.bulk(&node.id);
    writer.bulk("port");
    writer.integer(i64::from(node.port));
    writer.bulk("ip");
    writer.bulk(&node.host);
    writer.bulk("endpoint");
    writer.bulk(&node.host);
    writer.bulk("role");
    writer.bulk("master");
    writer.bulk("replication-offset");
    writer.integer(0);
    writer.bulk("health");
    writer.bulk("online");
}
