//! A cluster in this process under load.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_lite::future::{block_on, poll_once};
use logdrive::runtime::Engine;
use logdrive_shard::GroupId;

use super::check::{self, WriteCounts};
use super::details::Details;
use super::measure::{RunObserver, measure};
use super::members::Members;
use super::node::{BenchNode, LogPlan, NodeLauncher};
use super::node_stats::NodeStats;
use super::nodes::{LogCounts, NodeSet};
use super::placement::Placement;
use super::prepare;
use super::sample::NodeSample;
use super::soak::MinuteLog;
use super::sources::{self, Sources};
use super::tasks::TaskClients;
use crate::cli::RunArgs;
use crate::clock;
use crate::format::{bytes, plural};
use crate::load::job::GeneratorJob;
use crate::load::recorder::{RunTotals, Slice};
use crate::load::{ClientKind, Workload};
use crate::progress::ProgressDisplay;
use crate::report::{CheckReport, LogReport};
use crate::results::Run;
use crate::usage::Usage;

/// The interval between checks of the logs' free space.
const SPACE_POLL_SECONDS: f64 = 0.06;
const SNAPSHOT_POLL: Duration = Duration::from_millis(2);

/// The way from the clients to the nodes.
enum Load {
    /// Clients on the executors, or generators with this job.
    Ports(Box<GeneratorJob>),
    Tasks(TaskClients),
}

pub(super) struct InProcessCluster<'a> {
    pub(super) arguments: &'a RunArgs,
    directory: &'a Path,
    nodes: NodeSet,
    log: LogPlan,
    load: Load,
    write_counts: WriteCounts,
    /// With a fixed log size, end the run before the logs fill up instead of measuring reclaim.
    pub(super) ends_when_full: bool,
    prepare_seconds: f64,
    election_seconds: f64,
    preload_seconds: f64,
    uneven_leaders: Option<String>,
}

impl<'a> InProcessCluster<'a> {
    pub(super) fn start(
        arguments: &'a RunArgs,
        directory: &'a Path,
        progress: &ProgressDisplay,
    ) -> Result<InProcessCluster<'a>> {
        let log = LogPlan::new(arguments, directory)?;
        let start = clock::now_nanos();
        let nodes = NodeSet::start(&NodeLauncher {
            arguments,
            directory,
            log,
            gateways: Default::default(),
            is_restart: false,
        })?;
        let prepare_seconds = clock::since(start).as_secs_f64();
        prepare::split_ranges(&nodes.members[0], Placement::of(&arguments.cluster), progress)?;
        let uneven_leaders = nodes.wait_until_ready(Placement::of(&arguments.cluster), progress)?;
        let election_seconds = clock::since(start).as_secs_f64() - prepare_seconds;
        let load = match nodes.members[0].gateways.first() {
            Some(&gateway) => Load::Ports(Box::new(sources::gateway_job(arguments, gateway))),
            None => Load::Tasks(TaskClients::new(arguments)?),
        };
        let (mut write_counts, start) = (WriteCounts::default(), clock::now_nanos());
        write_counts.add(&match &load {
            _ if !arguments.preloads() => RunTotals::default(),
            Load::Ports(job) if arguments.load.state.is_none() => sources::preload(job, arguments, progress)?,
            _ => prepare::preload(&nodes.members, arguments, progress)?,
        });
        let ends_when_full = false;
        Ok(InProcessCluster {
            arguments,
            directory,
            nodes,
            log,
            load,
            preload_seconds: clock::since(start).as_secs_f64(),
            write_counts,
            ends_when_full,
            prepare_seconds,
            election_seconds,
            uneven_leaders,
        })
    }

    pub(super) fn measure(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<(Run, Details)> {
        let (run, mut details) = self.observe(self.sources(workload)?, progress)?;
        self.write_counts.add(&run.totals);
        if self.arguments.preloads() {
            let (keys, seconds) = (plural(workload.key_count, "key"), self.preload_seconds);
            let size =
                bytes(workload.key_count as f64 * f64::from(workload.value.min.midpoint(workload.value.max)));
            details.facts.push(("state", format!("{keys} with {size} of values, loaded in {seconds:.1} s")));
        }
        match &self.load {
            Load::Tasks(tasks) => {
                let calls = match self.arguments.load.client {
                    ClientKind::Leader => "propose_by on the leader's node",
                    ClientKind::Key => "for_key, forwarded where needed",
                    _ => "propose_by, forwarded where needed",
                };
                details.facts.push(("clients", format!("tokio tasks on {} call {calls}", plural(tasks.threads as u64, "thread"))));
                details.notes.push("the library retries a call for up to 10 s by itself; only its last error counts as refused");
            }
            Load::Ports(job) if sources::needs_generators(self.arguments, workload) => {
                details.facts.push(("generators", sources::placement(job, self.arguments)));
                details.notes.push(sources::GATEWAY_NOTE);
            }
            Load::Ports(_) => details.notes.push(
                "clients with ports run on the nodes' executors and share their CPU time; each sends to groups that its \
                 own node leads",
            ),
        }
        Ok((run, details))
    }

    fn sources(&self, workload: Workload) -> Result<Sources> {
        match &self.load {
            Load::Tasks(tasks) => {
                let start = |assignment| tasks.start(assignment, &self.nodes.members, self.arguments);
                return Sources::clients(start, tasks.threads, &[], workload, self.arguments);
            }
            Load::Ports(job) if sources::needs_generators(self.arguments, workload) => {
                return Sources::generators(job, workload, self.arguments);
            }
            Load::Ports(_) => {}
        }
        let needs_no_leader = workload.reads == 1.0 && !workload.read_policy.needs_leader();
        let with_keys =
            |node: &BenchNode| node.led().filter(|group| group.0 <= workload.key_count).count() as u64;
        let mut weights: Vec<u64> = self.nodes.members.iter().map(with_keys).collect();
        if needs_no_leader || weights.iter().all(|weight| *weight == 0) {
            weights.fill(1);
        }
        let start = |assignment| self.nodes.assignments.issue(assignment);
        Sources::clients(start, self.arguments.cluster.cores() as usize, &weights, workload, self.arguments)
    }

    /// Measures a closed loop while every node takes one snapshot after another.
    pub(super) fn measure_during_snapshots(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<Run> {
        let sources = self.sources(workload)?;
        let (done, groups) = (&AtomicBool::new(false), self.arguments.cluster.groups);
        let (run, _) = std::thread::scope(|scope| {
            for node in &self.nodes.members {
                scope.spawn(move || take_snapshots(&node.engine, groups, done));
            }
            let measured = self.observe(sources, progress);
            done.store(true, Ordering::Relaxed);
            measured
        })?;
        self.write_counts.add(&run.totals);
        Ok(run)
    }

    fn observe(&self, sources: Sources, progress: &mut ProgressDisplay) -> Result<(Run, Details)> {
        let workload = sources.workload;
        let mut watch = ClusterObserver {
            cluster: self,
            before: None,
            after: None,
            space_seen_at: f64::MIN,
            outgrown: false,
            per_second: Vec::new(),
            soak: self.arguments.soak.then(|| MinuteLog::new(self.directory)),
        };
        let run = measure(sources, &mut watch, progress)?;
        let Some((before, after)) = watch.before.zip(watch.after) else {
            return Ok((run, Details::default()));
        };
        let sampled_seconds = (after.at - before.at) as f64 / 1e9;
        let log = LogReport {
            writes_in_flight: self.arguments.cluster.log.writes_in_flight,
            segment_bytes: self.log.segment_bytes,
            prepared_segments: self.log.prepared.into(),
            prepare_seconds: self.prepare_seconds,
            used_bytes_max: self.nodes.log_used_max(),
            outgrown: watch.outgrown,
            ..after.log.since(before.log, sampled_seconds)
        };
        // Drop the last second if it is incomplete.
        watch.per_second.truncate(run.totals.seconds as usize);
        let outcome = NodeStats {
            arguments: self.arguments,
            workload,
            run: &run,
            sampled_seconds,
            per_second: watch.per_second,
            cpu: after.usage.since(&before.usage),
            log,
            snapshots: self.nodes.snapshot_counts(),
            minutes: watch.soak.map(|soak| soak.minutes).unwrap_or_default(),
            election_seconds: self.election_seconds,
        };
        let mut details = outcome.details();
        details.warnings.extend(self.uneven_leaders.clone());
        let cpu_us_per_request = Some(outcome.cpu_seconds_per_million()).filter(|cpu| *cpu > 0.0);
        let resident_bytes = Some(crate::environment::resident_bytes());
        Ok((Run { cpu_us_per_request, resident_bytes, ..run }, details))
    }

    pub(super) fn finish(self) -> Result<CheckReport> {
        let placement = Placement::of(&self.arguments.cluster);
        let (mut check, differing) = check::check(&mut &self.nodes, 1, placement, self.write_counts)?;
        check.message.extend(differing.map(|group| check::describe(&self.nodes.members, group)));
        self.nodes.stop()?;
        Ok(check)
    }
}

fn take_snapshots(engine: &Engine, groups: u64, done: &AtomicBool) {
    for group in (1..=groups).cycle().map_while(|id| engine.group(GroupId(id)).ok()) {
        let mut snapshot = std::pin::pin!(group.snapshot());
        loop {
            if done.load(Ordering::Relaxed) {
                return;
            }
            std::thread::sleep(SNAPSHOT_POLL);
            if block_on(poll_once(&mut snapshot)).is_some() {
                break;
            }
        }
    }
}

/// Counters at one moment.
#[derive(Clone, Copy)]
struct Sample {
    at: u64,
    usage: Usage,
    log: LogCounts,
}

impl Sample {
    fn take(nodes: &NodeSet) -> Sample {
        // Query the nodes first, which is slow under load, so that the clock and CPU usage are read together.
        let log = nodes.log_counts();
        Sample { at: clock::now_nanos(), usage: Usage::now(), log }
    }
}

struct ClusterObserver<'a> {
    cluster: &'a InProcessCluster<'a>,
    before: Option<Sample>,
    after: Option<Sample>,
    space_seen_at: f64,
    outgrown: bool,
    per_second: Vec<u64>,
    soak: Option<MinuteLog<'a>>,
}

impl RunObserver for ClusterObserver<'_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        Members::samples(&mut &self.cluster.nodes)
    }

    fn on_tick(&mut self, seconds: f64) -> Result<ControlFlow<()>> {
        let InProcessCluster { nodes, log, ends_when_full, .. } = self.cluster;
        if seconds >= 0.0 {
            self.before.get_or_insert_with(|| Sample::take(nodes));
        }
        let has_started = seconds >= -self.cluster.arguments.warmup();
        if *ends_when_full && has_started && seconds > self.space_seen_at + SPACE_POLL_SECONDS {
            self.space_seen_at = seconds;
            self.outgrown = nodes.log_used_max() > log.used_bytes_max();
            ensure!(
                !self.outgrown || seconds > 0.0,
                "the logs filled up during the warm-up: raise --segments or omit it"
            );
        }
        Ok(if self.outgrown { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    fn on_end(&mut self) {
        self.after = Some(Sample::take(&self.cluster.nodes));
    }

    fn on_second(&mut self, slice: &Slice, progress: &ProgressDisplay) {
        self.per_second.push(slice.completed);
        if let Some(soak) = &mut self.soak {
            soak.on_second(slice, &self.cluster.nodes, progress);
        }
    }
}
