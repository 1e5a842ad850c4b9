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

use super::node::{Milestone, Request, Status};
use crate::child::{self, Child};
use crate::cli::{Fault, RunArgs};
use crate::clock;
use crate::load::Workload;
use crate::load::generator::Job;
use crate::progress::Progress;
use crate::report::CheckReport;
use crate::results::Run;
use crate::run::check::{self, Told};
use crate::run::measure::{Counters, Observer, measure};
use crate::run::network::Network;
use crate::run::nodes::wait_for_leaders;
use crate::run::sources::{self, Sources};

const ANSWER_MAX: Duration = Duration::from_secs(120);
const RECOVERY_SECONDS_MAX: f64 = 60.0;
const POLL: Duration = Duration::from_millis(50);

/// The recovery of one group, in milliseconds after the fault.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Recovery {
    pub(super) group: u64,
    pub(super) detection_ms: f64,
    pub(super) election_ms: f64,
    pub(super) first_commit_ms: f64,
}

pub(super) struct Trial<'a> {
    arguments: &'a RunArgs,
    fault: Fault,
    /// The first one fails.
    nodes: Vec<Child>,
    network: Network,
    gateway: SocketAddr,
    /// Seconds of load before the fault and after the recovery.
    calm_seconds: f64,
    injected_at: Option<u64>,
    polled_at: u64,
    recovered_second: Option<f64>,
    told: Told,
    /// The number of groups that lost their leader.
    pub(super) affected: usize,
    pub(super) recoveries: BTreeMap<u64, Recovery>,
}

fn ask<T: DeserializeOwned>(nodes: &mut [Child], request: &Request) -> Result<Vec<T>> {
    nodes.iter_mut().try_for_each(|node| node.send(request))?;
    nodes.iter().map(|node| node.receive(ANSWER_MAX)).collect()
}

impl<'a> Trial<'a> {
    /// `arguments` are the parsed `options`.
    pub(super) fn start(
        arguments: &'a RunArgs,
        options: &[String],
        directory: &Path,
        fault: Fault,
        calm_seconds: f64,
    ) -> Result<Trial<'a>> {
        let spawn = |id| {
            let mut command = Command::new(child::this_program());
            command.args(["node", "--dir"]).arg(directory).arg("--").args(options);
            // The nodes' warnings about the lost peer are expected.
            command.env("RUST_LOG", std::env::var_os("RUST_LOG").unwrap_or("error".into()));
            Child::spawn(&format!("node {id}"), &mut command, Signal::KILL)
        };
        let mut nodes = (1..=arguments.cluster.nodes).map(spawn).collect::<Result<Vec<_>>>()?;
        let peers = nodes.iter().map(|node| node.receive(ANSWER_MAX)).collect::<Result<Vec<SocketAddr>>>()?;
        let network = Network::new(&peers, arguments.cluster.rtt, fault == Fault::Partition)?;
        nodes
            .iter_mut()
            .enumerate()
            .try_for_each(|(index, node)| node.send(&(index, &network.routes[index])))?;
        let gateways =
            nodes.iter().map(|node| node.receive(ANSWER_MAX)).collect::<Result<Vec<Vec<SocketAddr>>>>()?;
        nodes.iter_mut().try_for_each(|node| node.send(&gateways))?;
        Ok(Trial {
            arguments,
            fault,
            nodes,
            network,
            gateway: gateways[1][0],
            calm_seconds,
            injected_at: None,
            polled_at: 0,
            recovered_second: None,
            told: Told::default(),
            affected: 0,
            recoveries: BTreeMap::new(),
        })
    }

    pub(super) fn run(&mut self, timing: &Config, progress: &mut Progress) -> Result<Run> {
        let mut led = || {
            Ok(ask::<Status>(&mut self.nodes, &Request::Status)?.iter().map(|node| node.leaders).collect())
        };
        wait_for_leaders(self.arguments.cluster.groups, progress, &mut led)?;
        let job = sources::gateway_job(self.arguments, self.gateway);
        self.told.add(&sources::preload(&job, progress)?);
        // With a longer timeout, the latencies would measure the client's timeout instead of the failover.
        let job = Job { timeout_nanos: timing.election_base.as_nanos() as u64, ..job };
        let seconds = 2.0 * self.calm_seconds + RECOVERY_SECONDS_MAX;
        let workload = Workload { warmup: self.calm_seconds.min(1.0), seconds, ..job.workload };
        let run = measure(Sources::generators(&job, workload, self.arguments)?, self, progress)?;
        self.told.add(&run.totals);
        ensure!(self.injected_at.is_some(), "no fault was injected: the run ended before node 1 led a group");
        Ok(run)
    }

    fn inject(&mut self) -> Result<()> {
        let (victim, survivors) = self.nodes.split_at_mut(1);
        let groups = ask::<Vec<u64>>(victim, &Request::Led)?.remove(0);
        if groups.is_empty() {
            // A stall has moved its leaders. They come back, and a later tick tries again.
            return Ok(());
        }
        self.affected = groups.len();
        let statuses = ask(survivors, &Request::Watch(groups))?;
        self.injected_at = Some(clock::shared_nanos());
        match self.fault {
            Fault::Kill => victim[0].signal(Signal::KILL),
            Fault::Pause => victim[0].signal(Signal::STOP),
            Fault::Partition => self.network.isolate(0),
            Fault::Drain => drop(ask::<Status>(victim, &Request::Drain)?),
        }
        self.record(&statuses);
        Ok(())
    }

    fn poll_survivors(&mut self) -> Result<Vec<Status>> {
        self.polled_at = clock::now_nanos();
        let statuses = ask(&mut self.nodes[1..], &Request::Status)?;
        self.record(&statuses);
        Ok(statuses)
    }

    fn record(&mut self, statuses: &[Status]) {
        let millis = |at: u64| at.saturating_sub(self.injected_at.unwrap_or(at)) as f64 / 1e6;
        for milestone in statuses.iter().flat_map(|status| &status.milestones) {
            let Milestone::Recovered { group, detected, elected, committed } = *milestone else {
                self.told.unknown += 1;
                continue;
            };
            self.told.unknown -= 1;
            self.told.acknowledged += 1;
            let [detection_ms, election_ms, first_commit_ms] = [detected, elected, committed].map(millis);
            self.recoveries.entry(group).or_insert(Recovery {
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
            let differences = check::differences(&groups, &ask(&mut self.nodes[1..], &Request::Digests)?);
            let counts =
                self.poll_survivors()?.into_iter().map(|node| (node.installed == 0).then_some(node.applied));
            let report =
                check::judge(&counts.collect::<Vec<_>>(), 2, groups.len() as u64, &differences, self.told);
            if report.ok || clock::since(start) > check::CATCH_UP_MAX {
                return Ok(report);
            }
            std::thread::sleep(POLL);
        }
    }
}

impl Observer for Trial<'_> {
    fn counters(&mut self) -> Result<Counters> {
        let nodes = self.poll_survivors()?;
        let sum = |counter: fn(&Status) -> u64| nodes.iter().map(counter).sum();
        Ok(Counters { snapshots: sum(|node| node.snapshots), elections: sum(|node| node.elections) })
    }

    fn on_tick(&mut self, seconds: f64) -> Result<ControlFlow<()>> {
        match (self.injected_at, self.recovered_second) {
            (None, _) if seconds >= self.calm_seconds => self.inject()?,
            (Some(_), None) if self.recoveries.len() == self.affected => {
                self.recovered_second = Some(seconds)
            }
            (Some(_), None) if clock::since(self.polled_at) > POLL => drop(self.poll_survivors()?),
            (_, Some(recovered)) if seconds >= recovered + self.calm_seconds => {
                return Ok(ControlFlow::Break(()));
            }
            _ => {}
        }
        Ok(ControlFlow::Continue(()))
    }
}
