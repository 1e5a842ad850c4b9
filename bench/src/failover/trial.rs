//! One fault on one cluster of processes under load.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use logdrive_shard::Config;
use rustix::process::Signal;
use serde::Serialize;

use crate::cli::{FailoverFault, RunArgs};
use crate::clock;
use crate::load::Workload;
use crate::load::job::GeneratorJob;
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;
use crate::run::check::WriteCounts;
use crate::run::details::describe_cluster;
use crate::run::measure::{RunObserver, measure};
use crate::run::members::Members;
use crate::run::process::fleet::Fleet;
use crate::run::process::node::NodeRequest;
use crate::run::process::recovery::{Milestone, WATCH_POLL};
use crate::run::sample::NodeSample;
use crate::run::sources::{self, Sources};

pub(super) const RECOVERY_SECONDS_MAX: f64 = 60.0;
const POLL: Duration = Duration::from_millis(50);

/// The recovery of one group, in milliseconds after the fault.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct GroupRecovery {
    pub(super) group: u64,
    pub(super) detection_ms: f64,
    pub(super) election_ms: f64,
    pub(super) first_commit_ms: f64,
}

pub(super) struct TrialOutcome {
    pub(super) run: Run,
    pub(super) target: String,
    pub(super) recoveries: Vec<GroupRecovery>,
    /// The number of groups that did not recover.
    pub(super) lost: usize,
    pub(super) check: Option<CheckReport>,
}

pub(super) struct FaultTrial<'a> {
    arguments: &'a RunArgs,
    fault: FailoverFault,
    /// Its first node fails.
    fleet: Fleet,
    /// Seconds of load before the fault and after the recovery.
    steady_seconds: f64,
    injected_at: Option<u64>,
    polled_at: u64,
    recovered_second: Option<f64>,
    write_counts: WriteCounts,
    /// The number of groups that lost their leader.
    affected: usize,
    recoveries: BTreeMap<u64, GroupRecovery>,
}

impl<'a> FaultTrial<'a> {
    pub(super) fn start(
        arguments: &'a RunArgs,
        directory: &Path,
        fault: FailoverFault,
        steady_seconds: f64,
    ) -> Result<FaultTrial<'a>> {
        Ok(FaultTrial {
            arguments,
            fault,
            fleet: Fleet::start(arguments, directory, fault == FailoverFault::Partition)?,
            steady_seconds,
            injected_at: None,
            polled_at: 0,
            recovered_second: None,
            write_counts: WriteCounts::default(),
            affected: 0,
            recoveries: BTreeMap::new(),
        })
    }

    /// The load begins `settling` after the cluster is ready.
    pub(super) fn run(
        &mut self,
        timing: &Config,
        settling: std::time::Duration,
        progress: &mut ProgressDisplay,
    ) -> Result<TrialOutcome> {
        self.fleet.wait_until_ready(progress)?;
        std::thread::sleep(settling);
        self.fleet.asked.start = 1;
        let job = sources::gateway_job(self.arguments, self.fleet.gateways[1][0]);
        self.write_counts.add(&sources::preload(&job, self.arguments, progress)?);
        // With a longer timeout, the latencies would measure the client's timeout instead of the failover.
        let job = GeneratorJob { timeout_nanos: timing.election_base.as_nanos() as u64, ..job };
        let seconds = 2.0 * self.steady_seconds + RECOVERY_SECONDS_MAX;
        let workload = Workload { warmup: self.steady_seconds.min(1.0), seconds, ..job.workload };
        let run = measure(Sources::generators(&job, workload, self.arguments)?, self, progress)?;
        self.write_counts.add(&run.totals);
        ensure!(self.injected_at.is_some(), "no fault was injected: the run ended before node 1 led a group");
        let (recoveries, lost) =
            (self.recoveries.values().copied().collect(), self.affected - self.recoveries.len());
        let check = (lost == 0).then(|| self.check()).transpose()?;
        Ok(TrialOutcome { run, target: describe_cluster(&self.arguments.cluster), recoveries, lost, check })
    }

    fn inject(&mut self) -> Result<()> {
        let fleet = &mut self.fleet;
        let groups = fleet.ask::<Vec<u64>>(0..1, &NodeRequest::Led)?.remove(0);
        if groups.is_empty() {
            // A stall has moved its leaders. They come back, and a later tick tries again.
            return Ok(());
        }
        self.affected = groups.len();
        fleet.ask::<()>(fleet.asked.clone(), &NodeRequest::Watch(groups))?;
        std::thread::sleep(2 * WATCH_POLL);
        self.injected_at = Some(clock::shared_nanos());
        match self.fault {
            FailoverFault::Kill => fleet.nodes[0].signal(Signal::KILL),
            FailoverFault::Pause => fleet.nodes[0].signal(Signal::STOP),
            FailoverFault::Partition => {
                drop(fleet.ask::<()>(0..fleet.nodes.len(), &NodeRequest::Isolate(0))?)
            }
            FailoverFault::Drain => drop(fleet.ask::<()>(0..1, &NodeRequest::Drain)?),
        }
        Ok(())
    }

    fn poll_survivors(&mut self) -> Result<Vec<NodeSample>> {
        self.polled_at = clock::now_nanos();
        self.fleet.samples().inspect(|_| self.record())
    }

    fn record(&mut self) {
        let millis = |at: u64| at.saturating_sub(self.injected_at.unwrap_or(at)) as f64 / 1e6;
        for milestone in self.fleet.milestones.drain(..) {
            let Milestone::Recovered { group, detected, elected, committed } = milestone else {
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
    fn check(&mut self) -> Result<CheckReport> {
        self.poll_survivors()?;
        self.fleet.check(self.write_counts)
    }
}

impl RunObserver for FaultTrial<'_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        self.poll_survivors()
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
