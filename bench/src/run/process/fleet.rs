//! Starts the node processes of a cluster, and asks them.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use logdrive_shard::GroupId;
use rustix::process::Signal;
use serde::de::DeserializeOwned;

use super::node::{NodePlan, NodeRequest, NodeSetup, Status};
use super::recovery::Milestone;
use crate::child::Child;
use crate::cli::RunArgs;
use crate::hosts::{self, Host};
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::run::check::{self, WriteCounts};
use crate::run::members::{self, FinalState, Members};
use crate::run::placement::Placement;
use crate::run::sample::NodeSample;
use crate::{clock, signals};

const ANSWER_MAX: Duration = Duration::from_secs(300);
/// A node may have to zero its segments, or to recover a large state.
const START_MAX: Duration = Duration::from_secs(3600);
const POLL: Duration = Duration::from_millis(50);

pub(crate) struct Fleet {
    pub(crate) nodes: Vec<Child>,
    /// By node and core.
    pub(crate) gateways: Vec<Vec<SocketAddr>>,
    /// The nodes that [`Members`] asks.
    pub(crate) asked: Range<usize>,
    /// What those have reported, on this machine's clock.
    pub(crate) milestones: Vec<Milestone>,
    placement: Placement,
    /// Each node's host and command line.
    commands: Vec<(Host, Vec<String>)>,
    peers: Vec<SocketAddr>,
}

fn unwrap<T>(node: usize, answer: Result<T, String>) -> Result<T> {
    answer.map_err(|reason| anyhow!("node {}: {reason}", node + 1))
}

impl Fleet {
    /// `local` is the empty directory for nodes on this machine.
    pub(crate) fn start(arguments: &RunArgs, local: &Path, can_partition: bool) -> Result<Fleet> {
        let (hosts, count) =
            (hosts::connect(arguments.node_hosts(), &arguments.hosts)?, arguments.cluster.nodes as usize);
        let mut fleet = Fleet {
            nodes: Vec::new(),
            gateways: Vec::new(),
            asked: 0..count,
            milestones: Vec::new(),
            placement: Placement::of(&arguments.cluster),
            commands: Vec::new(),
            peers: Vec::new(),
        };
        for host in hosts.iter().cycle().take(count) {
            let directory =
                host.prepare(local)?.into_os_string().into_string().ok().context("--dir is not UTF-8")?;
            let mut command = ["node", "--dir", &directory, "--"].map(str::to_owned).to_vec();
            command.extend(arguments.words.iter().cloned());
            // Each would pin itself to the same CPUs.
            command.extend(hosts::any_share_a_machine(&hosts).then(|| "--pin=off".to_owned()));
            fleet.commands.push((host.clone(), command));
        }
        for (index, host) in hosts.iter().cycle().take(count).enumerate() {
            let node = fleet.spawn(NodeSetup {
                index,
                address: (host.address()?, 0).into(),
                can_partition,
                log: None,
            })?;
            fleet.nodes.push(node);
        }
        fleet.peers = (0..count).map(|index| fleet.await_start(index)).collect::<Result<_>>()?;
        fleet.nodes.iter_mut().try_for_each(|node| node.send(&fleet.peers))?;
        fleet.gateways = (0..count).map(|index| fleet.await_start(index)).collect::<Result<_>>()?;
        fleet.nodes.iter_mut().try_for_each(|node| node.send(&fleet.gateways))?;
        Ok(fleet)
    }

    fn spawn(&self, setup: NodeSetup) -> Result<Child> {
        let (host, command) = &self.commands[setup.index];
        let mut node = host.spawn(&format!("node {}", setup.index + 1), command.clone())?;
        node.send(&setup).map(|()| node)
    }

    fn await_start<T: DeserializeOwned>(&self, index: usize) -> Result<T> {
        let start = clock::now_nanos();
        loop {
            if let Some(answer) = self.nodes[index].poll(POLL)? {
                return unwrap(index, answer);
            }
            signals::check()?;
            ensure!(clock::since(start) < START_MAX, "node {} did not start within an hour", index + 1);
        }
    }

    /// Returns a warning if the leaders stay unbalanced.
    pub(crate) fn wait_until_ready(&mut self, progress: &ProgressDisplay) -> Result<Option<String>> {
        let placement = self.placement;
        members::wait_until_ready(self, placement, progress).map_err(|error| match self.commands[0].0 {
            Host::Remote(_) if error.to_string().starts_with("after") => {
                let peers: Vec<String> = self.peers.iter().map(ToString::to_string).collect();
                anyhow!("{error}. Can the hosts reach each other at {}? NAME=ADDRESS in --hosts chooses a network", peers.join(", "))
            }
            _ => error,
        })
    }

    /// Kills node 1, and returns the seconds that it takes to start again.
    pub(super) fn restart(&mut self) -> Result<f64> {
        let log = self.ask::<NodePlan>(0..1, &NodeRequest::Plan)?.pop().map(|plan| plan.log);
        self.nodes[0].signal(Signal::KILL);
        ensure!(self.nodes[0].wait(ANSWER_MAX), "node 1 did not end when it was killed");
        self.nodes[0] =
            self.spawn(NodeSetup { index: 0, address: self.peers[0], can_partition: false, log })?;
        self.await_start::<SocketAddr>(0)?;
        let start = clock::now_nanos();
        self.nodes[0].send(&self.peers)?;
        self.gateways[0] = self.await_start(0)?;
        let seconds = clock::since(start).as_secs_f64();
        self.nodes[0].send(&self.gateways).map(|()| seconds)
    }

    pub(crate) fn ask<T: DeserializeOwned>(
        &mut self,
        nodes: Range<usize>,
        request: &NodeRequest,
    ) -> Result<Vec<T>> {
        self.nodes[nodes.clone()].iter_mut().try_for_each(|node| node.send(request))?;
        nodes.map(|index| unwrap(index, self.nodes[index].receive(ANSWER_MAX)?)).collect()
    }

    /// Whether the asked nodes agree, and hold everything that was acknowledged.
    pub(crate) fn check(&mut self, write_counts: WriteCounts) -> Result<CheckReport> {
        let (first_node, placement) = (self.asked.start + 1, self.placement);
        Ok(check::check(self, first_node, placement, write_counts)?.0)
    }
}

impl Members for Fleet {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        let statuses: Vec<Status> = self.ask(self.asked.clone(), &NodeRequest::Status)?;
        for (node, (_, milestones)) in self.nodes[self.asked.clone()].iter().zip(&statuses) {
            let ours = |at: u64| at.saturating_add_signed(node.clock_offset().saturating_neg());
            self.milestones.extend(milestones.iter().map(|milestone| match *milestone {
                Milestone::Recovered { group, detected, elected, committed } => {
                    let [detected, elected, committed] = [detected, elected, committed].map(ours);
                    Milestone::Recovered { group, detected, elected, committed }
                }
                probed => probed,
            }));
        }
        Ok(statuses.into_iter().map(|(sample, _)| sample).collect())
    }

    fn trim(&mut self) -> Result<Vec<u64>> {
        self.ask(self.asked.clone(), &NodeRequest::Trim)
    }

    fn final_states(&mut self, groups: &[GroupId]) -> Result<Vec<Vec<FinalState>>> {
        self.ask(self.asked.clone(), &NodeRequest::Digests(groups.iter().map(|group| group.0).collect()))
    }
}
