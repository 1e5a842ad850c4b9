//! One fault on one cluster of processes under load.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use logdrive_shard::{Config, GroupId};
use rustix::process::Signal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::node::{Milestone, NodeRequest, Status};
use crate::child::{self, Child};
use crate::cli::{FailoverFault, RunArgs};
use crate::clock;
use crate::load::Workload;
use crate::load::job::GeneratorJob;
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;
use crate::run::check::{self, WriteCounts};
use crate::run::measure::{EventCounts, RunObserver, measure};
use crate::run::network::Network;
use crate::run::nodes::wait_for_leaders;
use crate::run::sources::{self, Sources};

const ANSWER_MAX: Duration = Duration::from_secs(120);
const RECOVERY_SECONDS_MAX: f64 = 60.0;
const POLL: Duration = Duration::from_millis(50);

/// The recovery of one group, in milliseconds after the fault.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct GroupRecovery {
    pub(super) group: u64,
    pub(super) detection_ms: f64,
    pub(super) election_ms: f64,
    pub(super) first_commit_ms: f64,
}

pub(super) struct FaultTrial<'a> {
    arguments: &'a RunArgs,
    fault: FailoverFault,
    /// The first one fails.
    nodes: Vec<Child>,
    network: Network,
    gateway: SocketAddr,
    /// Seconds of load before the fault and after the recovery.
    steady_seconds: f64,
    injected_at: Option<u64>,
    polled_at: u64,
    recovered_second: Option<f64>,
    write_counts: WriteCounts,
    /// The number of groups that lost their leader.
    pub(super) affected: usize,
    pub(super) recoveries: BTreeMap<u64, GroupRecovery>,
}

fn ask<T: DeserializeOwned>(nodes: &mut [Child], request: &NodeRequest) -> Result<Vec<T>> {
    nodes.iter_mut().try_for_each(|node| node.send(request))?;
    nodes.iter().map(|node| node.receive(ANSWER_MAX)).collect()
}

impl<'a> FaultTrial<'a> {
    /// `arguments` are the parsed `options`.
    pub(super) fn start(
        arguments: &'a RunArgs,
        options: &[String],
        directory: &Path,
        fault: FailoverFault,
        steady_seconds: f64,
    ) -> Result<FaultTrial<'a>> {
        let spawn = |id| {
            let mut command = Command::new(child::this_program());
            command.args(["node", "--dir"]).arg(directory).arg("--").args(options);
            // The nodes' warnings about the lost peer are expected.
            command.env("RUST_LOG", std::env::var_os("RUST_LOG").unwrap_or("error".into()));
            Child::spawn(&format!("node {id}"), &mut command, Signal::KILL)
        };
        let mut nodes = (1..=arguments.cluster.nodes).map(spawn).collect::<Result<Vec<_>>>()?;
        let peers = nodes.iter().map(|node| node.receive(ANSWER_MAX)).collect::<Result<Vec<SocketAddr>>>()?;
        let network = Network::new(&peers, arguments.cluster.rtt, fault == FailoverFault::Partition)?;
        nodes
            .iter_mut()
            .enumerate()
            .try_for_each(|(index, node)| node.send(&(index, &network.routes[index])))?;
        let gateways =
            nodes.iter().map(|node| node.receive(ANSWER_MAX)).collect::<Result<Vec<Vec<SocketAddr>>>>()?;
        nodes.iter_mut().try_for_each(|node| node.send(&gateways))?;
        Ok(FaultTrial {
            arguments,
            fault,
            nodes,
            network,
            gateway: gateways[1][0],
            steady_seconds,
            injected_at: None,
            polled_at: 0,
            recovered_second: None,
            write_counts: WriteCounts::default(),
            affected: 0,
            recoveries: BTreeMap::new(),
        })
    }

    pub(super) fn run(&mut self, timing: &Config, progress: &mut ProgressDisplay) -> Result<Run> {
        let mut led = || {
            Ok(ask::<Status>(&mut self.nodes, &NodeRequest::Status)?
                .iter()
                .map(|node| node.leaders)
                .collect())
        };
        wait_for_leaders(self.arguments.cluster.groups, progress, &mut led)?;
        let job = sources::gateway_job(self.arguments, self.gateway);
        self.write_counts.add(&sources::preload(&job, progress)?);
        // With a longer timeout, the latencies would measure the client's timeout instead of the failover.
        let job = GeneratorJob { timeout_nanos: timing.election_base.as_nanos() as u64, ..job };
        let seconds = 2.0 * self.steady_seconds + RECOVERY_SECONDS_MAX;
        let workload = Workload { warmup: self.steady_seconds.min(1.0), seconds, ..job.workload };
        let run = measure(Sources::generators(&job, workload, self.arguments)?, self, progress)?;
        self.write_counts.add(&run.totals);
        ensure!(self.injected_at.is_some(), "no fault was injected: the run ended before node 1 led a group");
        Ok(run)
    }

    fn inject(&mut self) -> Result<()> {
        let (victim, survivors) = self.nodes.split_at_mut(1);
        let groups = ask::<Vec<u64>>(victim, &NodeRequest::Led)?.remove(0);
        if groups.is_empty() {
            // A stall has moved its leaders. They come back, and a later tick tries again.
            return Ok(());
        }
        self.affected = groups.len();
        let statuses = ask(survivors, &NodeRequest::Watch(groups))?;
        self.injected_at = Some(clock::shared_nanos());
        match self.fault {
            FailoverFault::Kill => victim[0].signal(Signal::KILL),
            FailoverFault::Pause => victim[0].signal(Signal::STOP),
            FailoverFault::Partition => self.network.isolate(0),
            FailoverFault::Drain => drop(ask::<Status>(victim, &NodeRequest::Drain)?),
        }
        self.record(&statuses);
        Ok(())
    }

    fn poll_survivors(&mut self) -> Result<Vec<Status>> {
        self.polled_at = clock::now_nanos();
        let statuses = ask(&mut self.nodes[1..], &NodeRequest::Status)?;
        self.record(&statuses);
        Ok(statuses)
    }

    fn record(&mut self, statuses: &[Status]) {
        let millis = |at: u64| at.saturating_sub(self.injected_at.unwrap_or(at)) as f64 / 1e6;
        for milestone in statuses.iter().flat_map(|status| &status.milestones) {
            let Milestone::Recovered { group, detected, elected, committed } = *milestone else {
                self.write_counts.unknown += 1;
                continue;
            };
            self.write_counts.unknown -= 1;
            self.write_counts.acknowledged += 1;
            let [detection_ms, election_ms, first_commit_ms] = [detected, elected, committed].map(millis);
            self.recoveries.entry(group).or_insert(GroupRecovery {
                group,
                detection_ms,
                election_ms,
                first_commit_ms,
            });
        }
    }

    /// Whether the surviving nodes agree and hold everything that was acknowledged.
    pub(super) fn check(&mut self) -> Result<CheckReport> {
        let groups: Vec<GroupId> = (1..=self.arguments.cluster.groups).map(GroupId).collect();
        let start = clock::now_nanos();
        loop {
            let differences = check::differences(&groups, &ask(&mut self.nodes[1..], &NodeRequest::Digests)?);
            let counts =
                self.poll_survivors()?.into_iter().map(|node| (node.installed == 0).then_some(node.applied));
            let report = check::judge(
                &counts.collect::<Vec<_>>(),
                2,
                groups.len() as u64,
                &differences,
                self.write_counts,
            );
            if report.ok || clock::since(start) > check::CATCH_UP_MAX {
                return Ok(report);
            }
            std::thread::sleep(POLL);
        }
    }
}

impl RunObserver for FaultTrial<'_> {
    fn counters(&mut self) -> Result<EventCounts> {
        let nodes = self.poll_survivors()?;
        let sum = |counter: fn(&Status) -> u64| nodes.iter().map(counter).sum();
        Ok(EventCounts { snapshots: sum(|node| node.snapshots), elections: sum(|node| node.elections) })
    }

    fn on_tick(&mut self, seconds: f64) -> Result<ControlFlow<()>> {
        match (self.injected_at, self.recovered_second) {
            (None, _) if seconds >= self.steady_seconds => self.inject()?,
            (Some(_), None) if self.recoveries.len() == self.affected => {
                self.recovered_second = Some(seconds)
            }
            (Some(_), None) if clock::since(self.polled_at) > POLL => drop(self.poll_survivors()?),
            (_, Some(recovered)) if seconds >= recovered + self.steady_seconds => {
                return Ok(ControlFlow::Break(()));
            }
            _ => {}
        }
        Ok(ControlFlow::Continue(()))
    }
}
