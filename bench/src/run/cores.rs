//! `run --on core`: drives every node's core from one thread, with real logs but no executors or sockets. This isolates the
//! cost of consensus, logging, framing and applying from that of the runtime and TCP.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use logdrive::api::{Completions, CoreSettings};
use logdrive::core::{
    Core, CoreId, CoreOptions, Disks, ErasedCore, ErasedDisk, ErasedMachine, Event, GroupSetup, LinkId,
    PortId, Slot,
};
use logdrive::kv::DigestMachine;
use logdrive_shard::{GroupId, Moment, NodeId, Random};
use logdrive_wal::{RingDisk, RingOptions};
use rustix::event::{PollFd, PollFlags, Timespec};
use serde_json::json;

use super::details::Details;
use super::lockstep::{CoreClock, LockstepDisk, ROUND_NANOS};
use super::nodes::LogCounts;
use crate::cli::{ClusterArgs, LoadArgs, RunArgs};
use crate::format::{bytes, count, plural};
use crate::latency::Latencies;
use crate::load::Workload;
use crate::load::recorder::RunTotals;
use crate::machine::CountingMachine;
use crate::payload::Payloads;
use crate::progress::ProgressDisplay;
use crate::report::{self, CheckReport, LogReport};
use crate::results::{Period, Run};
use crate::usage::{CpuUse, Usage};
use crate::{clock, signals, space};

/// The timeout for every group to elect its preferred leader.
const ELECTIONS_MAX: Duration = Duration::from_secs(60);
/// The timeout for all proposals to be answered and applied on every node.
const DRAIN_MAX: Duration = Duration::from_secs(30);
/// The longest sleep when idle.
const SLEEP_MAX_NANOS: u64 = 5_000_000;

/// Rejects the options that need executors, sockets or a key-value machine.
pub(super) fn validate(arguments: &RunArgs) -> Result<()> {
    let (defaults, sizes) = (RunArgs::from_options(&[])?, arguments.value());
    let LoadArgs { on, clients, value, payload, .. } = arguments.load.clone();
    let ClusterArgs { nodes, groups, log, .. } = arguments.cluster.clone();
    let is_supported = arguments.load == LoadArgs { on, clients, value, payload, ..defaults.load }
        && arguments.cluster == ClusterArgs { nodes, groups, log, ..defaults.cluster }
        && sizes.min == sizes.max
        && !arguments.soak
        && arguments.requests.is_none()
        && arguments.settle.is_none()
        && arguments.start_at.is_none();
    ensure!(
        is_supported,
        "--on core runs a closed loop of writes: it supports --clients, one --value size, --nodes, \
         --groups and the log options"
    );
    ensure!(groups >= nodes.into(), "every node must lead a group: use --groups {nodes} or more");
    Ok(())
}

struct DrivenCore {
    core: ErasedCore,
    port: PortId,
    /// Incoming frames with their links. The buffers return to `spare`.
    inbox: Vec<(LinkId, Vec<u8>)>,
    led: Vec<Slot>,
    /// When each of this node's clients submitted its proposal.
    started: Vec<u64>,
    idle: Vec<u32>,
}

impl DrivenCore {
    fn event_fd(&mut self) -> i32 {
        self.core.wal().disk().downcast_mut::<RingDisk>().expect("it was opened on one").event_fd()
    }

    fn applied(&self) -> u64 {
        self.core
            .machine()
            .downcast_ref::<CountingMachine<DigestMachine>>()
            .expect("it was opened with one")
            .applied()
    }
}

pub(super) struct Cores<'a> {
    pub(super) arguments: &'a RunArgs,
    /// The logs' settings and preparation time.
    log: LogReport,
    clock: CoreClock,
    members: Vec<DrivenCore>,
    /// `links[a][b]` is the link from node a to node b.
    links: Vec<Vec<LinkId>>,
    spare: Vec<Vec<u8>>,
    answers: Completions,
    groups: u64,
    random: Random,
    payloads: Payloads,
    acknowledged: u64,
    outstanding: u64,
}

impl<'a> Cores<'a> {
    /// Prepares enough log for the whole run and elects the leaders.
    pub(super) fn start(
        arguments: &'a RunArgs,
        directory: &Path,
        progress: &ProgressDisplay,
    ) -> Result<Cores<'a>> {
        let (cluster, load) = (&arguments.cluster, arguments.workload());
        let segment_bytes = cluster.log.segment_mib << 20;
        let estimate = space::log_bytes(load.clients, 1, load.value.max, load.seconds + load.warmup);
        let segments =
            cluster.log.segments.unwrap_or(space::segments(estimate, segment_bytes)).max(space::SEGMENTS_MIN);
        let needed = u64::from(segments) * segment_bytes * u64::from(cluster.nodes);
        space::check(directory, needed, "--seconds, --segments or --clients")?;
        progress
            .status(&format!("preparing {segments} segments of {} per node", bytes(segment_bytes as f64)));
        let start = clock::now_nanos();
        let clock =
            if arguments.lockstep { CoreClock::Lockstep { nanos: ROUND_NANOS } } else { CoreClock::Real };
        let members = Self::open(arguments, clock, directory, segments, segment_bytes)?;
        let log = LogReport {
            writes_in_flight: cluster.log.writes_in_flight,
            segment_bytes,
            prepared_segments: segments.into(),
            prepare_seconds: clock::since(start).as_secs_f64(),
            ..LogReport::default()
        };
        let mut cores = Cores {
            arguments,
            log,
            clock,
            members,
            links: Vec::new(),
            spare: Vec::new(),
            answers: Completions::default(),
            groups: cluster.groups,
            random: Random::new(load.seed),
            payloads: Payloads::new(load.seed, 0, load.value.max as usize),
            acknowledged: 0,
            outstanding: 0,
        };
        cores.connect()?;
        progress.status("electing leaders");
        cores.elect()?;
        Ok(cores)
    }

    fn open(
        arguments: &RunArgs,
        clock: CoreClock,
        directory: &Path,
        segments: u32,
        segment_bytes: u64,
    ) -> Result<Vec<DrivenCore>> {
        let (cluster, load) = (&arguments.cluster, arguments.workload());
        let mut settings = CoreSettings::default();
        settings.payload_bytes_max = settings.payload_bytes_max.max(load.value.max);
        settings.wal.writes_in_flight = cluster.log.writes_in_flight;
        settings.wal.batch_bytes_max = cluster.log.batch_bytes;
        settings.wal.batch_bytes_min = cluster.log.batch_bytes_min;
        settings.wal.segment_bytes = segment_bytes;
        settings.wal.segments_ahead = segments;
        settings.wal.budget_bytes = u64::from(segments) * segment_bytes;
        let voters: Vec<NodeId> = (1..=cluster.nodes).map(NodeId).collect();
        let groups: Vec<GroupSetup> = (1..=cluster.groups)
            .map(|id| GroupSetup {
                id: GroupId(id),
                founders: voters.clone(),
                preferred_leader: voters[(id % u64::from(cluster.nodes)) as usize],
            })
            .collect();
        let erase = |ring: RingDisk| match clock {
            CoreClock::Real => ErasedDisk::new(ring),
            CoreClock::Lockstep { .. } => ErasedDisk::new(LockstepDisk::new(ring)),
        };
        let mut members = Vec::new();
        for node in 0..cluster.nodes {
            signals::check()?;
            let path = directory.join(format!("node-{}", node + 1));
            std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
            let ring = RingOptions {
                buffers: cluster.log.writes_in_flight + 2,
                buffer_bytes: cluster.log.batch_bytes,
                ..RingOptions::default()
            };
            let log =
                RingDisk::open_with(&path, ring, cluster.disk_backend).context("cannot open a log's disk")?;
            let path = directory.join(format!("snapshots-{}", node + 1));
            std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
            let ring = RingOptions { buffers: 0, background: true, ..RingOptions::default() };
            let snapshots = RingDisk::open_with(&path, ring, cluster.disk_backend)
                .context("cannot open the snapshot directory")?;
            let options = CoreOptions {
                node: NodeId(node + 1),
                core: CoreId(0),
                cluster: 1,
                boot: 1,
                seed: arguments.seed + u64::from(node),
                groups: groups.clone(),
                settings: settings.clone(),
            };
            let machine = CountingMachine::new(DigestMachine::new(), Arc::default());
            let now = Moment(clock.nanos());
            let disks = Disks { log: erase(log), snapshots: erase(snapshots) };
            let mut core = Core::open(now, options, disks, ErasedMachine::new(machine), &mut |_, _| ())
                .context("cannot open a core")?;
            let port = core.add_port();
            let clients = load.clients / cluster.nodes + u32::from(node < load.clients % cluster.nodes);
            members.push(DrivenCore {
                core,
                port,
                inbox: Vec::new(),
                led: Vec::new(),
                started: vec![0; clients as usize],
                idle: (0..clients).collect(),
            });
        }
        Ok(members)
    }

    fn connect(&mut self) -> Result<()> {
        let nodes = self.members.len();
        for from in 0..nodes {
            for to in (0..nodes).filter(|&to| to != from) {
                let hello = self.members[from].core.hello();
                let now = Moment(self.clock.nanos());
                self.members[to].core.handle(now, Event::LinkUp { hello: &hello })?;
            }
        }
        self.links = vec![vec![LinkId(u16::MAX); nodes]; nodes];
        for from in 0..nodes {
            for to in (0..nodes).filter(|&to| to != from) {
                let link = self.members[from].core.link_of(NodeId(to as u32 + 1), CoreId(0));
                self.links[from][to] = link.context("two cores have no link")?;
            }
        }
        Ok(())
    }

    /// Runs one turn of every core, and sleeps if all were idle. Calls `done` with the time and latency of each
    /// acknowledgement.
    fn round(&mut self, load: bool, mut done: impl FnMut(u64, u64)) -> Result<()> {
        let mut busy = false;
        for node in 0..self.members.len() {
            let now = self.clock.nanos();
            let inbox = std::mem::take(&mut self.members[node].inbox);
            busy |= !inbox.is_empty();
            for (link, mut frame) in inbox {
                self.members[node].core.handle(Moment(now), Event::Frame { link, bytes: &frame })?;
                frame.clear();
                self.spare.push(frame);
            }
            if load {
                self.propose(node, now)?;
            }
            self.members[node].core.handle(Moment(now), Event::Disk)?;
            self.members[node].core.turn(Moment(self.clock.nanos()))?;
            busy |= self.deliver(node);
            busy |= self.take_answers(node, &mut done)?;
            busy |= self.members[node].core.next_deadline().0 <= now;
        }
        if let CoreClock::Lockstep { nanos } = &mut self.clock {
            *nanos += ROUND_NANOS;
        } else if !busy {
            self.sleep();
        }
        Ok(())
    }

    fn propose(&mut self, node: usize, now: u64) -> Result<()> {
        let member = &mut self.members[node];
        for client in member.idle.drain(..) {
            let slot = member.led[self.random.below(member.led.len() as u64) as usize];
            member.started[client as usize] = now;
            let event = Event::Propose {
                port: member.port,
                token: client.into(),
                slot,
                payload: self.payloads.next(),
            };
            member.core.handle(Moment(now), event)?;
            self.outstanding += 1;
        }
        Ok(())
    }

    fn deliver(&mut self, node: usize) -> bool {
        let mut any = false;
        for to in 0..self.members.len() {
            if to == node {
                continue;
            }
            let mut frame = self.spare.pop().unwrap_or_default();
            if self.members[node].core.take_frames(self.links[node][to], &mut frame) {
                let link = self.links[to][node];
                self.members[to].inbox.push((link, frame));
                any = true;
            } else {
                self.spare.push(frame);
            }
        }
        any
    }

    fn take_answers(&mut self, node: usize, done: &mut impl FnMut(u64, u64)) -> Result<bool> {
        let member = &mut self.members[node];
        member.core.take_answers(member.port, &mut self.answers);
        if self.answers.is_empty() {
            return Ok(false);
        }
        let now = self.clock.nanos();
        for (answer, _) in self.answers.iter() {
            if let Err(error) = answer.result {
                bail!("a proposal failed: {error}");
            }
            done(now, now - member.started[answer.token as usize]);
            member.idle.push(answer.token as u32);
        }
        self.outstanding -= self.answers.len() as u64;
        self.acknowledged += self.answers.len() as u64;
        self.answers.clear();
        Ok(true)
    }

    /// Sleeps until a log I/O completes or a core's deadline arrives.
    fn sleep(&mut self) {
        let now = self.clock.nanos();
        let deadline = self.members.iter().map(|m| m.core.next_deadline().0).min().unwrap_or(u64::MAX);
        let nanos = deadline.saturating_sub(now).min(SLEEP_MAX_NANOS);
        let fds: Vec<i32> = self.members.iter_mut().map(DrivenCore::event_fd).collect();
        let mut polled = Vec::with_capacity(fds.len());
        for &fd in &fds {
            // SAFETY: the descriptors belong to the disks of `self.members`, which outlive this call.
            let fd = unsafe { BorrowedFd::borrow_raw(fd) };
            polled.push(PollFd::from_borrowed_fd(fd, PollFlags::IN));
        }
        let timeout = Timespec { tv_sec: 0, tv_nsec: nanos as _ };
        // The result does not matter: the next round checks everything.
        let _ = rustix::event::poll(&mut polled, Some(&timeout));
        for (fd, polled) in fds.iter().zip(&polled) {
            if polled.revents().contains(PollFlags::IN) {
                // SAFETY: as above.
                let fd = unsafe { BorrowedFd::borrow_raw(*fd) };
                let _ = rustix::io::read(fd, &mut [0u8; 8]);
            }
        }
    }

    fn elect(&mut self) -> Result<()> {
        let start = self.clock.nanos();
        let nodes = self.members.len() as u64;
        loop {
            self.round(false, |_, _| ())?;
            let placed = (0..self.groups).all(|group| {
                let wanted = ((group + 1) % nodes) as usize;
                self.members[wanted].core.is_leader(Slot(group as u32))
            });
            if placed {
                break;
            }
            signals::check()?;
            if self.clock.since(start) > ELECTIONS_MAX {
                bail!("some groups still lack their preferred leader after {} s", ELECTIONS_MAX.as_secs());
            }
        }
        for member in &mut self.members {
            member.led = (0..self.groups as u32).map(Slot).filter(|&s| member.core.is_leader(s)).collect();
        }
        Ok(())
    }

    /// The loop records a single histogram and shows no progress, so that a profile contains little but the cores.
    pub(super) fn measure(
        &mut self,
        workload: Workload,
        progress: &ProgressDisplay,
    ) -> Result<(Run, Details)> {
        progress.status("measuring");
        let begin = self.clock.nanos() + (workload.warmup * 1e9) as u64;
        while self.clock.nanos() < begin {
            signals::check()?;
            self.round(true, |_, _| ())?;
        }
        let (usage, before, started_unix_ms) = (Usage::now(), self.log_counts(), clock::unix_millis());
        let begin = self.clock.nanos();
        let end = begin + (workload.seconds * 1e9) as u64;
        let mut latencies = Latencies::default();
        while self.clock.nanos() < end && !signals::interrupted() {
            self.round(true, |_, nanos| latencies.record(nanos))?;
        }
        let seconds = self.clock.since(begin).as_secs_f64();
        let cpu = Usage::now().since(&usage);
        let log = self.log_counts().since(before, seconds);
        let (completed, latency) = (latencies.count(), latencies.encode());
        let run = Run {
            started_unix_ms,
            completed,
            period_seconds: seconds.ceil() as u32,
            timeline: vec![Period { completed, latency: latency.clone(), ..Period::default() }],
            latency,
            totals: RunTotals { seconds, acknowledged: self.acknowledged, ..RunTotals::default() },
            ..Run::default()
        }
        .judged();
        let details = self.details(&workload, &run, &cpu, log);
        Ok((run, details))
    }

    fn details(&self, workload: &Workload, run: &Run, cpu: &CpuUse, rates: LogReport) -> Details {
        let LogReport { writes_in_flight, segment_bytes, prepared_segments, prepare_seconds, .. } = self.log;
        let used_bytes_max = self.members.iter().map(|m| m.core.status().log_used_bytes).max().unwrap_or(0);
        let log = LogReport {
            writes_in_flight,
            segment_bytes,
            prepared_segments,
            prepare_seconds,
            used_bytes_max,
            ..rates
        };
        let per_million = cpu.seconds() / run.completed.max(1) as f64 * 1e6;
        let fields = json!({
            "nodes": self.members.len(),
            "groups": self.groups,
            "clients": workload.clients,
            "payload_bytes": workload.value.max,
            "seconds": run.totals.seconds,
            "warmup_seconds": workload.warmup,
            "seed": workload.seed,
            "cpu_seconds_per_million": per_million,
            "cpu": cpu,
            "log": log,
        });
        let mut facts = vec![("committed", format!("{}/s", count(run.per_s)))];
        facts.extend(report::cpu_rows(cpu, per_million));
        facts.extend(report::log_rows(&log, self.members.len() as u64));
        let notes = vec!["--on core: the logs are real, but frames pass between the cores in memory"];
        Details { fields, facts, notes, warnings: report::machine_warnings(cpu) }
    }

    fn log_counts(&self) -> LogCounts {
        LogCounts::sum(self.members.iter().map(|m| m.core.status()))
    }

    /// Waits for the outstanding proposals, then compares the nodes.
    pub(super) fn check(&mut self) -> Result<CheckReport> {
        let start = self.clock.nanos();
        let slots = 0..self.groups as u32;
        loop {
            self.round(false, |_, _| ())?;
            let same = |slot: Slot| {
                let first = self.members[0].core.applied(slot);
                self.members.iter().all(|m| m.core.applied(slot) == first)
            };
            if self.outstanding == 0 && slots.clone().map(Slot).all(same) {
                break;
            }
            if self.clock.since(start) > DRAIN_MAX {
                bail!("the nodes did not converge; {} unanswered", plural(self.outstanding, "proposal"));
            }
        }
        let found: Vec<u64> = self.members.iter().map(DrivenCore::applied).collect();
        let digest = |member: &DrivenCore, slot| member.core.group_digest(Slot(slot)).digest;
        let differ = slots
            .filter(|&slot| self.members.iter().any(|m| digest(m, slot) != digest(&self.members[0], slot)))
            .count();
        let ok = differ == 0 && found.iter().all(|&f| f == self.acknowledged);
        let message = if ok {
            format!("every node applied the same {} entries", count(self.acknowledged as f64))
        } else {
            format!(
                "{differ} groups differ; entries applied by each node: {found:?}, acknowledged: {}",
                self.acknowledged
            )
        };
        Ok(CheckReport { ok, message, acknowledged: self.acknowledged, found })
    }
}
