//! Node lifecycle: placing groups, and starting, stopping and restarting processes.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use logdrive::api::CoreSettings;
use logdrive::core::{Core, CoreId, CoreOptions, Disks, GroupRegistry, LEVEL_WITH_REPLICAS, OpenError, Slot};
use logdrive::mesh::Mesh;
use logdrive::node::{LEVEL_MAX, PeersMemory};
use logdrive::wire::{BootName, BootNames};
use logdrive_shard::{Moment, NodeId};
use logdrive_wal::{SimDisk, SimOptions, SimPlatter};

use super::buggify::RunBuggify;
use super::clock::{MICROSECOND, MILLISECOND, NEVER, Nanos, NodeClock, SECOND};
use super::core_stall::CoreStall;
use super::disk::{DiskEvents, WatchedDisk};
use super::faults::Stop;
use super::machine::{AppliedLog, Machine};
use super::node::{CoreAt, CoreState, RunningCore, SimCore, SimNode};
use super::observer::{CheckResult, Violation};
use super::queue::WorldEvent;
use super::random::{RandomPurpose, chance, level_stream, stream, within};
use super::shape::DISK_BYTES;
use super::store::jobs::Jobs;
use super::world::{CLUSTER, World};

/// Creates the snapshot disk that accompanies a log disk.
fn snapshot_platter(log: SimOptions) -> SimPlatter {
    SimDisk::new(SimOptions { seed: log.seed ^ 0x5eed, ..log }).platter()
}

/// Scales the election and heartbeat timeouts by `permille` thousandths.
fn with_scaled_timeouts(settings: &CoreSettings, permille: u16) -> CoreSettings {
    let mut settings = settings.clone();
    let shard = &mut settings.shard;
    for time in [&mut shard.election_base, &mut shard.election_spread, &mut shard.heartbeat_interval] {
        *time = *time * u32::from(permille) / 1_000;
    }
    settings
}

/// Number of final writes whose blocks are remembered across a restart.
const LAST_WRITES: usize = 12;
/// A node with damaged disks is abandoned after this many consecutive failed starts.
const REFUSALS_MAX: u32 = 5;

impl World {
    /// Creates the nodes and cores.
    pub(super) fn place(&mut self) {
        let mut random = stream(self.plan.seed, RandomPurpose::Placement, 0);
        let nodes = self.plan.nodes as usize;
        for node in 0..nodes {
            let first = self.cores.len();
            for core in 0..self.plan.cores {
                let options = SimOptions { seed: random.next_u64(), capacity_bytes: DISK_BYTES };
                self.cores.push(CoreState {
                    node,
                    id: CoreId(core as u16),
                    platter: SimDisk::new(options.clone()).platter(),
                    snapshots: snapshot_platter(SimOptions {
                        capacity_bytes: self.shape.snapshot_disk_bytes,
                        ..options
                    }),
                    last_blocks: Vec::new(),
                    groups: Vec::new(),
                    configured: 0,
                    names: BootNames::default(),
                    live: None,
                    read_clock: Moment(0),
                    turn_at: NEVER,
                    turns_without_input: 0,
                    turn_takes: 0,
                    stall: CoreStall::default(),
                    disk_busy_until: 0,
                });
            }
            self.nodes.push(SimNode {
                id: NodeId(node as u32 + 1),
                cores: first..self.cores.len(),
                clock: NodeClock::new(self.now, within(&mut random, SECOND..1_000 * SECOND)),
                lanes: Vec::new(),
                boot: 0,
                incarnation: random.next_u64() | 1,
                memory: PeersMemory::default(),
                registry: self.empty_registry(),
                store: None,
                journal: Arc::default(),
                wall_step_ms: 0,
                level: 1,
                is_up: false,
                paused_until: 0,
                has_lost_data: false,
                refused_starts: 0,
                disk_is_suspect: false,
                pending_crash: None,
                startup_crash: None,
                backup: None,
                program: Rc::default(),
                timeouts_permille: 1_000,
                starts_at: NEVER,
                refusals: 0,
                stays_down: false,
            });
        }
        self.place_groups(&mut random);
        self.choose_level();
    }

    fn empty_registry(&self) -> Arc<GroupRegistry> {
        Arc::new(GroupRegistry::new(self.plan.cores as u16, self.plan.groups.into()))
    }

    /// Chooses when replica numbering is enabled: from the start, node by node during the run, or never.
    fn choose_level(&mut self) {
        let mut random = level_stream(self.plan.seed);
        match random.below(6) {
            _ if self.shape.is_dynamic || self.user.is_some() => {
                self.nodes.iter_mut().for_each(|node| node.level = LEVEL_MAX)
            }
            // Heavy runs need this level, which lets streams be moved in parts.
            _ if self.shape.is_heavy => {
                self.nodes.iter_mut().for_each(|node| node.level = LEVEL_WITH_REPLICAS)
            }
            0 => {}
            1 | 2 => {
                let rises = within(&mut random, 0..self.plan.ticks * MILLISECOND);
                for node in 0..self.nodes.len() as u32 {
                    let at = self.now + rises + within(&mut random, 0..SECOND);
                    self.queue.put(at, WorldEvent::Level { node });
                }
            }
            _ => self.nodes.iter_mut().for_each(|node| node.level = LEVEL_WITH_REPLICAS),
        }
    }

    /// Persists a node's higher feature level and passes it to its cores.
    pub(super) fn raise_level(&mut self, node: usize) {
        self.reach("levels risen while a cluster runs");
        self.set_level(node, LEVEL_WITH_REPLICAS);
    }

    pub(super) fn set_level(&mut self, node: usize, level: u16) {
        if level <= self.nodes[node].level {
            return;
        }
        self.nodes[node].level = level;
        for at in self.nodes[node].cores.clone() {
            if let Some(live) = &mut self.cores[at].live {
                live.core.set_level(level);
                self.note_upgraded_changes(CoreAt(at));
                self.wake(CoreAt(at));
            }
        }
    }

    // -- starting -------------------------------------------------------------------------------------------

    /// Schedules a start unless an earlier one is pending. A node has at most one pending start, however many
    /// faults stopped it.
    pub fn start_later(&mut self, node: usize, pause: Nanos) {
        let at = self.now + pause;
        if at < self.nodes[node].starts_at {
            self.nodes[node].starts_at = at;
            self.queue.put(at, WorldEvent::Start { node: node as u32 });
        }
    }

    /// Performs a scheduled start unless it was superseded.
    pub(super) fn start_if_due(&mut self, node: usize) -> CheckResult {
        let state = &mut self.nodes[node];
        if state.starts_at != self.now {
            return Ok(());
        }
        state.starts_at = NEVER;
        match state.is_up || state.stays_down {
            true => Ok(()),
            false => self.start_node(node),
        }
    }

    /// Starts a node's process on its directories.
    pub fn start_node(&mut self, node: usize) -> CheckResult {
        self.note(Some(node), || "starts".to_owned());
        self.reach("starts");
        // The boot counter and the boot's name are durable before anything else.
        let name = BootName(self.random.boots.next_u64().max(1));
        let state = &mut self.nodes[node];
        state.boot += 1;
        state.is_up = true;
        state.starts_at = NEVER;
        state.paused_until = 0;
        state.pending_crash = None;
        let shown = state.clock.shows(self.now);
        if chance(&mut self.random.lifecycle, 4) {
            // The machine rebooted too, which resets its clock.
            state.clock =
                NodeClock::new(self.now, within(&mut self.random.lifecycle, SECOND..shown.max(2 * SECOND)));
        }
        let startup_crash = self.take_startup_crash(node);
        self.begin_mesh(node);
        self.open_marker(node);
        self.open_store(node)?;
        self.nodes[node].registry = self.empty_registry();
        for at in self.nodes[node].cores.clone() {
            self.cores[at].names = self.cores[at].names.begin(name);
        }
        for at in self.nodes[node].cores.clone() {
            self.cores[at].platter.revive();
            self.cores[at].snapshots.revive();
            if let Some((_, operations, _)) = startup_crash.filter(|(core, ..)| *core == at) {
                self.cores[at].platter.halt_after(operations);
            }
            let opened = self.open_core(CoreAt(at))?;
            if self.has_died(node)? {
                return self.crash_during_startup(node, Stop::Kill);
            }
            match (opened, startup_crash) {
                (Ok(()), _) => {}
                (Err(_), Some((.., how))) if self.cores[at].platter.halted() => {
                    return self.crash_during_startup(node, how);
                }
                (Err(error), _) => return self.on_start_failed(node, &error),
            }
        }
        // The log ends are persisted before any peer is contacted.
        for at in self.nodes[node].cores.clone() {
            let state = &mut self.cores[at];
            let end = state.live.as_ref().map_or(0, |live| live.durable_end);
            state.names = state.names.with_end(end);
        }
        self.nodes[node].refusals = 0;
        Ok(())
    }

    /// The next planned startup crash: the core, its disk operations before the crash, and how the process
    /// stops.
    fn take_startup_crash(&mut self, node: usize) -> Option<(usize, u64, Stop)> {
        let state = &mut self.nodes[node];
        let (operations, how, times) = state.startup_crash.take()?;
        state.startup_crash = (times > 1).then(|| (operations + 3, how, times - 1));
        let core = state.cores.start + usize::from(operations) % state.cores.len();
        Some((core, operations.into(), how))
    }

    /// Crashes a process during startup.
    fn crash_during_startup(&mut self, node: usize, how: Stop) -> CheckResult {
        self.reach("crashes while starting");
        self.stop_store(node, how)?;
        self.note(Some(node), || format!("ends while it starts: {how:?}"));
        self.nodes[node].is_up = false;
        for at in self.nodes[node].cores.clone() {
            self.count_disk_faults(CoreAt(at));
            self.count_snapshot_faults(CoreAt(at));
            let state = &mut self.cores[at];
            (state.live, state.turn_at) = (None, NEVER);
            state.platter.revive();
            if how == Stop::PowerLoss {
                state.platter.power_loss();
                state.snapshots.power_loss();
            }
        }
        self.clear_read_corruption(node);
        self.start_later(node, MILLISECOND);
        self.notify(|observer, world| observer.stopped(world, node))
    }

    fn on_start_failed(&mut self, node: usize, error: &OpenError) -> CheckResult {
        let id = self.nodes[node].id;
        if !self.nodes[node].disk_is_suspect {
            return Err(Violation::new("a node with healthy disks starts", error.to_string()).on_node(id));
        }
        self.reach("starts refused by a disk");
        self.note(Some(node), || format!("does not start: {error}"));
        self.nodes[node].is_up = false;
        for at in self.nodes[node].cores.clone() {
            self.count_disk_faults(CoreAt(at));
            self.count_snapshot_faults(CoreAt(at));
            self.cores[at].live = None;
            self.cores[at].turn_at = NEVER;
            self.cores[at].platter.clear_faults();
            self.cores[at].snapshots.clear_faults();
        }
        self.nodes[node].refusals += 1;
        if self.nodes[node].refusals >= REFUSALS_MAX && self.holds_damage(node) {
            // The operator will replace it. To its peers it is simply down.
            self.reach("nodes given up for their disks");
            let state = &mut self.nodes[node];
            (state.has_lost_data, state.stays_down) = (true, true);
            return Ok(());
        }
        self.start_later(node, 200 * MILLISECOND);
        Ok(())
    }

    fn machine_factory(&self, at: CoreAt, applied: &AppliedLog) -> Box<dyn FnMut() -> Machine> {
        let (kind, filler_bytes) = (self.plan.machine, self.shape.filler_bytes);
        let (program, applied) = (Rc::clone(&self.nodes[self.node_of(at)].program), Rc::clone(applied));
        let cuts = self.shape.is_dynamic.then(|| Rc::clone(&self.directory.cuts));
        let user = self.user.as_ref().map(|user| (Rc::clone(&user.machine), Rc::clone(&user.steps)));
        Box::new(move || {
            let machine = Machine::new(kind, filler_bytes, Rc::clone(&applied)).of(&program);
            match (&user, &cuts) {
                (Some((make, steps)), _) => machine.with_user(make(), steps),
                (_, Some(cuts)) => machine.with_ranges(cuts),
                _ => machine,
            }
        })
    }

    fn open_core(&mut self, at: CoreAt) -> Result<Result<(), OpenError>, Box<Violation>> {
        let seed = self.random.lifecycle.next_u64();
        let applied = Rc::default();
        let make = self.machine_factory(at, &applied);
        let state = &mut self.cores[at.0];
        let node = &self.nodes[state.node];
        let opened = state.platter.open().and_then(|log| Ok((log, state.snapshots.open()?)));
        let (disk, snapshots) = match opened {
            Ok(disks) => disks,
            Err(error) => return Err(Violation::new("the directories are not locked", error.to_string())),
        };
        let options = CoreOptions {
            node: node.id,
            core: state.id,
            cluster: CLUSTER,
            boot: node.boot,
            seed,
            groups: state.groups[..state.configured].to_vec(),
            settings: with_scaled_timeouts(&self.settings, node.timeouts_permille),
        };
        let disk_events = self.watch_disks.then(Rc::default);
        let buggify = RunBuggify::of_core(&self.buggify, at.0, node.boot);
        let log = WatchedDisk::new(disk, disk_events.clone()).with_buggify(buggify);
        let disks = Disks { log, snapshots: WatchedDisk::new(snapshots, None) };
        let now = Moment(node.clock.shows(self.now));
        let opened = match node.store.clone() {
            Some(store) => {
                Core::open_on_disk(now, options, disks, store, Machine::in_front_of_store, &mut |_, _| {})
            }
            None => Core::open_with_marker(
                now,
                options,
                disks,
                make,
                self.fatal.marker(state.node),
                &mut |_, _| {},
            ),
        };
        let mut core = match opened {
            Ok(core) => core,
            Err(error) => return Ok(Err(error)),
        };
        core.set_registry(Arc::clone(&node.registry));
        core.set_level(node.level);
        core.set_node_count(self.plan.nodes as usize);
        state.read_clock = now;
        core.set_clock(now, self.starting_time(self.cores[at.0].node));
        self.run_core(at, core, applied, disk_events).map(Ok)
    }

    /// Connects a core that has opened to the world, and shows its recovery to the checks.
    fn run_core(
        &mut self,
        at: CoreAt,
        mut core: SimCore,
        applied: AppliedLog,
        disk_events: Option<DiskEvents>,
    ) -> CheckResult {
        core.wal().disk().inner.set_latency(self.shape.disk_takes.clone());
        core.wal().disk().inner.advance(self.now);
        core.snapshot_disk().inner.set_latency(self.shape.disk_takes.clone());
        core.snapshot_disk().inner.advance(self.now);
        let port = core.add_port();
        let mesh = Mesh::new(self.plan.cores as u16, self.shape.mesh, port, || core.add_port());
        let mut summaries = Vec::new();
        core.slot_list(&mut summaries);
        let (connections, steps) = (Vec::new(), [0; 3]);
        let durable_end = core.log().durable_end();
        let (remote_attempts, refusals) = (BTreeMap::new(), Vec::new());
        let live = RunningCore {
            core,
            port,
            mesh,
            remote_attempts,
            refusals,
            connections,
            applied,
            jobs: Jobs::default(),
            disk_events,
            summaries,
            steps,
            durable_end,
        };
        let replayed = std::mem::take(&mut *live.applied.borrow_mut());
        let state = &mut self.cores[at.0];
        state.live = Some(live);
        state.turn_at = self.now;
        state.turns_without_input = 0;
        self.update_slots(at);
        self.note_stages(at, &[]);
        self.note_cuts()?;
        self.show_disk(at)?;
        for applied in &replayed {
            self.show_applied(at, applied)?;
        }
        self.count_snapshot_start(at);
        self.count_losses(at);
        self.notify(|observer, world| observer.opened(world, at))?;
        self.update_disk_latency(self.cores[at.0].node);
        Ok(())
    }

    // -- stopping -------------------------------------------------------------------------------------------

    /// Stops a node's process.
    pub fn stop_node(&mut self, node: usize, how: Stop) -> CheckResult {
        if !self.nodes[node].is_up {
            return Ok(());
        }
        self.note(Some(node), || format!("ends: {how:?}"));
        self.reach("stops");
        self.stop_store(node, how)?;
        self.nodes[node].is_up = false;
        self.nodes[node].paused_until = 0;
        self.nodes[node].pending_crash = None;
        self.maybe_leave_down(node);
        for at in self.nodes[node].cores.clone() {
            self.stop_core(CoreAt(at), how)?;
        }
        self.node_is_gone(node, how == Stop::PowerLoss);
        self.end_mesh(node);
        self.abandon_requests_to(node);
        self.clear_read_corruption(node);
        self.notify(|observer, world| observer.stopped(world, node))
    }

    fn stop_core(&mut self, at: CoreAt, how: Stop) -> CheckResult {
        self.show_disk(at)?;
        self.collect_counters(at);
        self.forget_changes(at);
        self.count_disk_faults(at);
        self.count_snapshot_faults(at);
        let state = &mut self.cores[at.0];
        let node = &self.nodes[state.node];
        state.turn_at = NEVER;
        state.stall = CoreStall::default();
        state.disk_busy_until = 0;
        let Some(mut live) = state.live.take() else { return Ok(()) };
        state.last_blocks = live.core.wal().disk().newest_blocks(LAST_WRITES);
        let mut closed = Ok(());
        match how {
            Stop::Clean => closed = live.core.close(Moment(node.clock.shows(self.now))),
            Stop::Kill | Stop::PowerLoss => drop(live),
        }
        if how == Stop::PowerLoss {
            state.platter.power_loss();
            state.snapshots.power_loss();
        }
        match closed {
            Err(error) if !node.disk_is_suspect && !state.platter.halted() => {
                Err(Violation::new("a log closes cleanly", error.to_string()).on_node(node.id))
            }
            _ => Ok(()),
        }
    }

    /// Counts the groups that detect data loss at startup.
    fn count_losses(&mut self, at: CoreAt) {
        let Some(core) = self.core(at) else { return };
        let slots = (0..self.cores[at.0].groups.len() as u32).map(Slot);
        let lost: Vec<_> = slots.map(|slot| core.group_status(slot).raft.lost).collect();
        for lost in lost {
            if lost.state {
                self.reach("members in doubt about their vote");
            }
            if lost.log.is_some() {
                self.reach("members with entries lost");
            }
        }
    }

    /// Adds the core's counters to the coverage counts.
    pub(super) fn collect_counters(&mut self, at: CoreAt) {
        let Some(live) = &self.cores[at.0].live else { return };
        let counters = live.core.counters();
        let (evictions, read_errors) = live.core.cache_evictions_and_read_errors();
        let counts = [
            ("entries applied", counters.applied),
            ("proposals", counters.proposals),
            ("reads", counters.reads),
            ("lease reads", counters.lease_reads),
            ("busy", counters.busy),
            ("frames", counters.frames_out),
            ("frames ignored", counters.ignored),
            ("messages dropped", counters.dropped),
            ("appends held back", counters.held_back),
            ("appends refused", counters.appends_refused),
            ("groups retired", counters.retired),
            ("reads given up", counters.reads_given_up),
            ("cold entries", counters.cold_entries),
            ("cache evictions", evictions),
            ("read errors", read_errors),
            ("losses healed while running", counters.healed),
            ("state machines made anew", live.core.panics()),
        ];
        for (name, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            *self.reached.entry(name).or_default() += count;
        }
        self.collect_snapshot_counters(at);
    }

    // -- wiping and pausing ---------------------------------------------------------------------------------

    /// Restarts the node with empty directories.
    pub(super) fn wipe(&mut self, node: usize) -> CheckResult {
        self.stop_node(node, Stop::Kill)?;
        self.forget_damage(node);
        for at in self.nodes[node].cores.clone() {
            let options = SimOptions { seed: self.random.lifecycle.next_u64(), capacity_bytes: DISK_BYTES };
            self.cores[at].platter = SimDisk::new(options.clone()).platter();
            self.cores[at].snapshots = snapshot_platter(options);
            self.cores[at].names = BootNames::default();
        }
        let incarnation = self.random.lifecycle.next_u64() | 1;
        let state = &mut self.nodes[node];
        (state.boot, state.memory, state.incarnation) = (0, PeersMemory::default(), incarnation);
        state.journal = Arc::default();
        state.has_lost_data = true;
        self.start_later(node, 20 * MILLISECOND);
        Ok(())
    }

    /// Pauses the node's process.
    pub(super) fn pause(&mut self, node: usize, until: Nanos) {
        self.nodes[node].paused_until = until;
    }

    /// Resumes the node's process.
    pub(super) fn resume(&mut self, node: usize) {
        self.nodes[node].paused_until = 0;
        for at in self.nodes[node].cores.clone() {
            let state = &mut self.cores[at];
            if state.live.is_some() {
                state.turn_at = self.now + self.random.schedule.below(40 * MICROSECOND);
            }
        }
        self.reschedule_lanes(node);
        self.deliver_delayed();
    }
}
