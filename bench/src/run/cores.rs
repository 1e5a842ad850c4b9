//! `run --on core`: drives every node's core from one thread, with real logs but no executors or sockets. This isolates the
//! cost of consensus, logging, framing and applying from that of the runtime and TCP. A client writes to any group that its node
//! leads, so with several cores most requests cross the mesh.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use logdrive::api::{Completions, CoreSettings, Error};
use logdrive::core::{
    Core, CoreId, CoreOptions, Disks, ErasedCore, ErasedDisk, ErasedMachine, Event, GroupSetup, LinkId,
    PortId, Slot,
};
use logdrive::kv::DigestMachine;
use logdrive::mesh::{Batch, Kind, Lanes, Limits, Mesh, Owner, PortKey};
use logdrive::node::Placement;
use logdrive::runtime::RuntimeSettings;
use logdrive_shard::{Moment, NodeId, Random};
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
    let ClusterArgs { nodes, cores_per_node, groups, log, .. } = arguments.cluster.clone();
    let is_supported = arguments.load == LoadArgs { on, clients, value, payload, ..defaults.load }
        && arguments.cluster == ClusterArgs { nodes, cores_per_node, groups, log, ..defaults.cluster }
        && sizes.min == sizes.max
        && !arguments.soak
        && arguments.requests.is_none()
        && arguments.settle.is_none()
        && arguments.start_at.is_none();
    ensure!(
        is_supported,
        "--on core runs a closed loop of writes: it supports --clients, one --value size, --nodes, \
         --cores-per-node, --groups and the log options"
    );
    ensure!(groups >= nodes.into(), "every node must lead a group: use --groups {nodes} or more");
    Ok(())
}

struct DrivenCore {
    core: ErasedCore,
    /// The port of its clients.
    key: PortKey,
    mesh: Mesh<()>,
    /// The links to this core's counterparts: their positions among the members, the link here, and the link there.
    links: Vec<(usize, LinkId, LinkId)>,
    /// Incoming frames with their links. The buffers return to `spare`.
    inbox: Vec<(LinkId, Vec<u8>)>,
    /// When each of this core's clients submitted its proposal.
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
    /// By node, and then by core. So are the lanes that lead to them.
    members: Vec<DrivenCore>,
    lanes: Vec<Lanes>,
    /// By node: the groups that it leads.
    led: Vec<Vec<(CoreId, Slot)>>,
    placement: Placement,
    batch: Batch,
    ports: Vec<PortId>,
    spare: Vec<Vec<u8>>,
    answers: Completions,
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
        let estimate = space::log_bytes(
            load.clients,
            cluster.cores_per_node,
            load.value.max,
            load.seconds + load.warmup,
        );
        let segments =
            cluster.log.segments.unwrap_or(space::segments(estimate, segment_bytes)).max(space::SEGMENTS_MIN);
        let needed = u64::from(segments) * segment_bytes * u64::from(cluster.cores());
        space::check(directory, needed, "--seconds, --segments or --clients")?;
        progress.status(&format!("preparing {segments} segments of {} per log", bytes(segment_bytes as f64)));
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
            lanes: members.iter().map(|_| Lanes::new(cluster.cores_per_node)).collect(),
            members,
            led: vec![Vec::new(); cluster.nodes as usize],
            placement: Placement::round_robin(cluster.groups, cluster.cores_per_node),
            batch: Batch::default(),
            ports: Vec::new(),
            spare: Vec::new(),
            answers: Completions::default(),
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
        let placement = Placement::round_robin(cluster.groups, cluster.cores_per_node);
        let setup = |id| {
            let turn = Placement::leader_turn(id, voters.len(), cluster.groups).expect("there is a node");
            GroupSetup { id, founders: voters.clone(), preferred_leader: voters[turn] }
        };
        let runtime = RuntimeSettings::default();
        let limits = Limits { requests_max: runtime.mesh_requests_max, bytes_max: runtime.mesh_bytes_max };
        let erase = |ring: RingDisk| match clock {
            CoreClock::Real => ErasedDisk::new(ring),
            CoreClock::Lockstep { .. } => ErasedDisk::new(LockstepDisk::new(ring)),
        };
        let mut members = Vec::new();
        for member in 0..cluster.cores() {
            let cores = u32::from(cluster.cores_per_node);
            let (node, id) = (NodeId(member / cores + 1), CoreId((member % cores) as u16));
            signals::check()?;
            let path = directory.join(format!("node-{node}-{}", id.0));
            std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
            let ring = RingOptions {
                buffers: cluster.log.writes_in_flight + 2,
                buffer_bytes: cluster.log.batch_bytes,
                ..RingOptions::default()
            };
            let log =
                RingDisk::open_with(&path, ring, cluster.disk_backend).context("cannot open a log's disk")?;
            let path = directory.join(format!("snapshots-{node}-{}", id.0));
            std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
            let ring = RingOptions { buffers: 0, background: true, ..RingOptions::default() };
            let snapshots = RingDisk::open_with(&path, ring, cluster.disk_backend)
                .context("cannot open the snapshot directory")?;
            let options = CoreOptions {
                node,
                core: id,
                cluster: 1,
                boot: 1,
                seed: arguments.seed + u64::from(member),
                groups: placement.groups_of(id).map(setup).collect(),
                settings: settings.clone(),
            };
            let machine = CountingMachine::new(DigestMachine::new(), Arc::default());
            let now = Moment(clock.nanos());
            let disks = Disks { log: erase(log), snapshots: erase(snapshots) };
            let mut core = Core::open(now, options, disks, ErasedMachine::new(machine), &mut |_, _| ())
                .context("cannot open a core")?;
            let mut mesh = Mesh::new(cluster.cores_per_node, limits, core.add_port(), || core.add_port());
            let key = mesh.key(Some(core.add_port()));
            mesh.open(key, ());
            let clients = load.clients / cluster.cores() + u32::from(member < load.clients % cluster.cores());
            members.push(DrivenCore {
                core,
                key,
                mesh,
                links: Vec::new(),
                inbox: Vec::new(),
                started: vec![0; clients as usize],
                idle: (0..clients).collect(),
            });
        }
        Ok(members)
    }

    fn cores_per_node(&self) -> usize {
        self.placement.cores().into()
    }

    fn node_and_core(&self, member: usize) -> (usize, CoreId) {
        (member / self.cores_per_node(), CoreId((member % self.cores_per_node()) as u16))
    }

    /// Every group's core and slot.
    fn places(&self) -> Vec<(CoreId, Slot)> {
        let of_core = |core| self.placement.groups_of(core).zip(0..).map(move |(_, slot)| (core, Slot(slot)));
        (0..self.placement.cores()).map(CoreId).flat_map(of_core).collect()
    }

    /// The members with this number, one on each node.
    fn counterparts(&self, core: CoreId) -> impl Iterator<Item = usize> + use<> {
        (usize::from(core.0)..self.members.len()).step_by(self.cores_per_node())
    }

    fn connect(&mut self) -> Result<()> {
        let others = |from| self.counterparts(self.node_and_core(from).1).map(move |to| (from, to));
        let pairs: Vec<_> =
            (0..self.members.len()).flat_map(others).filter(|(from, to)| from != to).collect();
        for &(from, to) in &pairs {
            let hello = self.members[from].core.hello();
            self.members[to].core.handle(Moment(self.clock.nanos()), Event::LinkUp { hello: &hello })?;
        }
        for (from, to) in pairs {
            let link = |from: usize, to| {
                let (node, core) = self.node_and_core(to);
                self.members[from]
                    .core
                    .link_of(NodeId(node as u32 + 1), core)
                    .context("two cores have no link")
            };
            let link = (to, link(from, to)?, link(to, from)?);
            self.members[from].links.push(link);
        }
        Ok(())
    }

    /// Runs one turn of every core, and sleeps if all were idle. Calls `done` with the time and latency of each
    /// acknowledgement.
    fn round(&mut self, load: bool, mut done: impl FnMut(u64, u64)) -> Result<()> {
        let mut busy = false;
        for at in 0..self.members.len() {
            let now = self.clock.nanos();
            let inbox = std::mem::take(&mut self.members[at].inbox);
            busy |= !inbox.is_empty();
            for (link, mut frame) in inbox {
                self.members[at].core.handle(Moment(now), Event::Frame { link, bytes: &frame })?;
                frame.clear();
                self.spare.push(frame);
            }
            busy |= self.take_lanes(at, &mut done)?;
            if load {
                self.propose(at, now)?;
            }
            self.members[at].core.handle(Moment(now), Event::Disk)?;
            self.members[at].core.turn(Moment(self.clock.nanos()))?;
            busy |= self.deliver(at);
            busy |= self.take_answers(at, &mut done)?;
            busy |= self.flush_mesh(at);
            busy |= self.members[at].core.next_deadline().0 <= now;
        }
        if let CoreClock::Lockstep { nanos } = &mut self.clock {
            *nanos += ROUND_NANOS;
        } else if !busy {
            self.sleep();
        }
        Ok(())
    }

    fn propose(&mut self, at: usize, now: u64) -> Result<()> {
        let (node, own) = self.node_and_core(at);
        let (member, led) = (&mut self.members[at], &self.led[node]);
        for client in member.idle.drain(..) {
            let (core, slot) = led[self.random.below(led.len() as u64) as usize];
            member.started[client as usize] = now;
            let (token, payload) = (client.into(), self.payloads.next());
            if core == own {
                member
                    .core
                    .handle(Moment(now), Event::Propose { port: member.key.port(), token, slot, payload })?;
            } else {
                member.mesh.ask(core, slot, member.key, token, Kind::Propose, payload)?;
            }
            self.outstanding += 1;
        }
        Ok(())
    }

    fn deliver(&mut self, at: usize) -> bool {
        let mut any = false;
        for link in 0..self.members[at].links.len() {
            let (to, here, there) = self.members[at].links[link];
            let mut frame = self.spare.pop().unwrap_or_default();
            if self.members[at].core.take_frames(here, &mut frame) {
                self.members[to].inbox.push((there, frame));
                any = true;
            } else {
                self.spare.push(frame);
            }
        }
        any
    }

    /// Takes the requests and answers from the node's other cores.
    fn take_lanes(&mut self, at: usize, done: &mut impl FnMut(u64, u64)) -> Result<bool> {
        let DrivenCore { core, mesh, started, idle, .. } = &mut self.members[at];
        let (now, before, mut any, mut failure) = (self.clock.nanos(), idle.len(), false, None);
        self.lanes[at].take_each(&mut self.batch, mesh.keep_bytes(), |other, batch| {
            let submit = |event: Event<'_>| core.handle(Moment(now), event).map_err(|_| Error::Stopped);
            mesh.take(other, batch, submit, |_, answer, _| {
                failure = failure.or(answer.result.err());
                done(now, now - started[answer.token as usize]);
                idle.push(answer.token as u32);
            });
            any = true;
        });
        let answered = (idle.len() - before) as u64;
        (self.outstanding, self.acknowledged) = (self.outstanding - answered, self.acknowledged + answered);
        failure.map_or(Ok(any), |error| bail!("a proposal failed: {error}"))
    }

    fn flush_mesh(&mut self, at: usize) -> bool {
        let ((_, own), mut any) = (self.node_and_core(at), false);
        self.members[at].mesh.leave(|to, batch| {
            self.lanes[at - usize::from(own.0) + usize::from(to.0)].put(own, batch);
            any = true;
        });
        any
    }

    fn take_answers(&mut self, at: usize, done: &mut impl FnMut(u64, u64)) -> Result<bool> {
        let (member, now) = (&mut self.members[at], self.clock.nanos());
        member.core.ports_with_answers(&mut self.ports);
        let any = !self.ports.is_empty();
        for port in self.ports.drain(..) {
            member.core.take_answers(port, &mut self.answers);
            if let &Owner::Core(other) = member.mesh.owner(port) {
                member.mesh.answered(other, &self.answers);
            } else {
                for (answer, _) in self.answers.iter() {
                    if let Err(error) = answer.result {
                        bail!("a proposal failed: {error}");
                    }
                    done(now, now - member.started[answer.token as usize]);
                    member.idle.push(answer.token as u32);
                }
                self.outstanding -= self.answers.len() as u64;
                self.acknowledged += self.answers.len() as u64;
            }
            self.answers.clear();
        }
        Ok(any)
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
        let (start, places) = (self.clock.nanos(), self.places());
        for &(core, slot) in &places {
            let preferred = self.members[usize::from(core.0)].core.group_status(slot).preferred_leader;
            self.led[preferred.0 as usize - 1].push((core, slot));
        }
        loop {
            self.round(false, |_, _| ())?;
            let placed = self.members.chunks(self.cores_per_node()).zip(&self.led).all(|(cores, led)| {
                led.iter().all(|(core, slot)| cores[usize::from(core.0)].core.is_leader(*slot))
            });
            if placed {
                break;
            }
            signals::check()?;
            if self.clock.since(start) > ELECTIONS_MAX {
                bail!("some groups still lack their preferred leader after {} s", ELECTIONS_MAX.as_secs());
            }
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
            "nodes": self.led.len(),
            "cores_per_node": self.cores_per_node(),
            "groups": self.placement.groups(),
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
        let places = self.places();
        loop {
            self.round(false, |_, _| ())?;
            let same = |&(core, slot): &(CoreId, Slot)| {
                let applied = |member: usize| self.members[member].core.applied(slot);
                self.counterparts(core).all(|member| applied(member) == applied(core.0.into()))
            };
            if self.outstanding == 0 && places.iter().all(same) {
                break;
            }
            if self.clock.since(start) > DRAIN_MAX {
                bail!("the nodes did not converge; {} unanswered", plural(self.outstanding, "proposal"));
            }
        }
        let of_node = |cores: &[DrivenCore]| cores.iter().map(DrivenCore::applied).sum();
        let found: Vec<u64> = self.members.chunks(self.cores_per_node()).map(of_node).collect();
        let differs = |&&(core, slot): &&(CoreId, Slot)| {
            let digest = |member: usize| self.members[member].core.group_digest(slot).digest;
            self.counterparts(core).any(|member| digest(member) != digest(core.0.into()))
        };
        let differ = places.iter().filter(differs).count();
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
