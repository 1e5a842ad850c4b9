//! Drives one core on its executor.
//!
//! Any task with an input (a frame, a disk completion or a request) passes it to the core, small proposals several at a time, and
//! wakes the turn task. That task queues behind all other ready tasks, so one turn serves all their inputs; this is
//! how batches form. No task awaits while holding the core, so borrowing it never fails.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::{GroupId, MembershipChange, Moment, NodeId};

use super::buffer_use::BufferUse;
use super::campaign::Campaigns;
use super::context::TaskContext;
use super::embedded::Batches;
use super::known_groups::KnownGroups;
use super::mail::Mail;
use crate::api::{Completions, Error, GroupEvent, GroupOperation, ReadPolicy};
use crate::core::{Core, DiskJob, ErasedCore, Event, ProposalBatch, RequestContext};
use crate::ids::{CoreId, LinkId, PortId, Slot};
use crate::mesh::{Batch, Kind, Limits, Mesh, Owner};
use crate::runtime::base::stages::StageReading;
use crate::runtime::executor::notify::{Gate, Notify};
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::executor::{Executor, Timers, clock};
use crate::runtime::net::links::Links;
use crate::runtime::shared::inbox::{InboxItem, Outcome, SessionRequest};
use crate::runtime::shared::node::{Node, count};
use crate::runtime::shared::workers::Pool;
use crate::wire::FrameError;

/// A core is idle once its timer was armed this often without any work but pulses.
const IDLE_AFTER_ARMS: u32 = 10;
/// An idle core sleeps for up to this many wake intervals. Waking up is most of what it costs.
const IDLE_WAKE_INTERVALS: u32 = 10;
/// How often the core and its links free their spare buffers, which would otherwise stay as large as in the largest burst.
const SPARES_PERIOD: Duration = Duration::from_secs(30);

/// What a [`CoreClient`](crate::runtime::CoreClient) sees of its core.
pub(crate) trait LocalCore {
    fn base(&self) -> &TaskContext;
    /// A request to a group of this core.
    fn request(&self, event: Event<'_>) -> Result<(), Error>;
    /// Gives the next request with this port and token a context, if it can use one.
    fn attach(&self, from: (PortId, u64), kind: Kind, context: &dyn Fn() -> RequestContext);
    /// See [`CoreTask::now`].
    fn input_time(&self) -> Moment;
    /// `None` if the core is gone.
    fn add_port(&self) -> Option<PortId>;
    fn remove_port(&self, port: PortId);
    fn take_answers(&self, port: PortId, answers: &mut Completions);
    /// Whether another node has been heard from recently.
    fn hears(&self, node: NodeId) -> bool;
    /// How far the system clock is ahead of the cluster's time; 0 if they agree.
    fn system_clock_ahead_ms(&self) -> i64;
}

pub(crate) struct CoreTask {
    pub(crate) base: TaskContext,
    /// `None` once the core has been closed or abandoned.
    core: RefCell<Option<ErasedCore>>,
    /// Proposals that the core has not seen yet. It gets them before anything else uses it, so all inputs keep their order.
    proposals: RefCell<ProposalBatch>,
    /// The workers of a machine on disk.
    pool: Option<Arc<Pool>>,
    now: Cell<Moment>,
    now_is_fresh: Cell<bool>,
    /// The core's latest deadline, and the deadline that the timer task is armed for.
    next_deadline: Cell<Moment>,
    armed_for: Cell<Moment>,
    pub(crate) rearm: Notify,
    /// How often the timer was armed since the last answer, disk completion or input from another thread.
    idle_arms: Cell<u32>,
    /// The readers of links without grants wait here while the core is over its bounds.
    saturated: Cell<bool>,
    unsaturated: Gate,
    pub(crate) links: Links,
    /// The peer cores that have a dialler, each with whether a link was asked for since the last one opened.
    pub(crate) dialled: RefCell<BTreeMap<(NodeId, CoreId), bool>>,
    /// The cluster's level as this core knows it.
    pub(crate) level: Cell<u16>,
    pub(crate) batches: RefCell<Batches>,
    /// Takes the place of each batch that arrives from another core.
    spare_batch: RefCell<Batch>,
    free_spares_at: Cell<Moment>,
    embedded_port: Cell<PortId>,
    pub(crate) campaigns: RefCell<Campaigns>,
}

/// Buffers of the turn task, reused.
#[derive(Default)]
pub(crate) struct TurnBuffers {
    links: Vec<LinkId>,
    ports: Vec<PortId>,
    leaders: Vec<(Slot, NodeId)>,
    answers: Completions,
    jobs: Vec<DiskJob>,
}

/// How a turn ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnOutcome {
    /// The core waits for input, or for its next deadline.
    Done,
    /// A slice of snapshot work is due once this turn's output has been sent.
    SliceDue,
    /// The core hit a fatal error or is gone.
    Failed,
}

impl CoreTask {
    pub(crate) fn new(
        node: Arc<Node>,
        id: CoreId,
        executor: Rc<Executor>,
        mut core: ErasedCore,
        pool: Option<Arc<Pool>>,
    ) -> Rc<CoreTask> {
        core.time_slices(clock::now);
        // The first call starts the recording.
        core.take_group_events();
        let (now, time) = clock::now_and_time();
        core.set_clock(now, time);
        let embedded_port = core.add_port();
        let limits = Limits {
            requests_max: node.settings.runtime.mesh_requests_max,
            bytes_max: node.settings.runtime.mesh_bytes_max,
        };
        let mesh = Mesh::new(node.settings.cores, limits, embedded_port, || core.add_port());
        Rc::new(CoreTask {
            base: TaskContext {
                node,
                id,
                executor,
                turn: Notify::default(),
                mesh: RefCell::new(mesh),
                stopping: Gate::default(),
                coarse_timers: Timers::default(),
                mail: Mail::default(),
                router: RefCell::default(),
                buffer_use: BufferUse::default(),
                known_groups: KnownGroups::default(),
                stages: RefCell::default(),
            },
            core: RefCell::new(Some(core)),
            proposals: RefCell::default(),
            pool,
            now: Cell::new(clock::now()),
            now_is_fresh: Cell::new(false),
            next_deadline: Cell::new(Moment::NEVER),
            armed_for: Cell::new(Moment::NEVER),
            rearm: Notify::default(),
            idle_arms: Cell::new(0),
            saturated: Cell::new(false),
            unsaturated: Gate::default(),
            links: Links::default(),
            dialled: RefCell::default(),
            level: Cell::new(0),
            batches: RefCell::default(),
            spare_batch: RefCell::default(),
            free_spares_at: Cell::new(now.after(SPARES_PERIOD)),
            embedded_port: Cell::new(embedded_port),
            campaigns: RefCell::default(),
        })
    }

    /// The time to use for inputs. It is read once after each turn and cached until the next. That is precise
    /// enough, because an executor runs all ready tasks within a millisecond or two.
    pub(crate) fn now(&self) -> Moment {
        if !self.now_is_fresh.replace(true) {
            self.now.set(clock::now());
        }
        self.now.get()
    }

    /// Runs `f` with the core, if it is still there.
    pub(crate) fn with_core<R>(&self, f: impl FnOnce(&mut ErasedCore) -> R) -> Option<R> {
        self.core().as_mut().map(f)
    }

    /// Borrows the core, once it has handled all proposals.
    #[inline(never)]
    fn core(&self) -> RefMut<'_, Option<ErasedCore>> {
        let (mut core, mut proposals) = (self.core.borrow_mut(), self.proposals.borrow_mut());
        if let Some(core) = core.as_mut().filter(|_| !proposals.is_empty()) {
            core.handle_proposals(self.now(), &mut proposals);
        }
        core
    }

    /// Runs `f` with the core and a group's real slot.
    pub(crate) fn with_group<R>(
        &self,
        slot: Slot,
        f: impl FnOnce(&mut ErasedCore, Slot) -> R,
    ) -> Result<R, Error> {
        self.with_core(|core| core.resolve(slot).map(|slot| f(core, slot)).ok_or_else(|| core.absence(slot)))
            .ok_or(Error::Stopped)?
    }

    /// Whether the node has a replica of a dynamic group, but it has left this core.
    pub(crate) fn has_left(&self, group: GroupId) -> bool {
        let registry = &self.base.node.registry;
        registry.has_moves()
            && self.with_core(|core| core.resolve(Slot::by_id(group)).is_none()) == Some(true)
            && registry.get(group).is_some_and(|known| known.is_hosted)
    }

    /// Takes the core out, to close or to drop it.
    pub(crate) fn take_core(&self) -> Option<ErasedCore> {
        self.core().take()
    }

    /// Passes an event to the core. Fails only for an invalid frame.
    pub(crate) fn input(&self, event: Event<'_>) -> Result<(), FrameError> {
        let now = self.now();
        let result = self.with_core(|core| core.handle(now, event));
        self.base.turn.notify();
        result.unwrap_or(Ok(()))
    }

    pub(crate) fn complete_disk_jobs(&self, jobs: Vec<DiskJob>) {
        self.with_core(|core| core.complete_disk_jobs(self.now(), jobs));
        self.base.turn.notify();
    }

    /// Waits while a link is not to be read.
    pub(crate) async fn admitted(&self, link: LinkId) {
        let saturated = || {
            let saturated = self.with_core(|core| core.pauses_link(link)).unwrap_or(false);
            if saturated && !self.saturated.replace(true) {
                count(&self.base.node.counters.reads_paused);
            }
            saturated
        };
        self.unsaturated.wait_while(saturated).await;
    }

    /// Runs one turn and delivers its output.
    pub(crate) fn turn(&self, scratch: &mut TurnBuffers) -> TurnOutcome {
        let mut guard = self.core();
        let Some(core) = guard.as_mut() else { return TurnOutcome::Failed };
        let now = clock::now();
        self.now_is_fresh.set(false);
        core.set_clock(now, clock::time());
        if self.is_idle() && core.pulse_early(now) {
            // The timer would expire for nothing.
            self.rearm.notify();
        }
        if let Err(fatal) = core.turn(now) {
            drop(guard);
            self.fail(&fatal);
            return TurnOutcome::Failed;
        }
        self.base.node.conditions[usize::from(self.base.id.0)]
            .set(core.is_disk_hung(), core.refuses_leaders());
        *self.base.node.log_extent(self.base.id) = core.log().extent();
        core.links_with_frames(&mut scratch.links);
        for link in scratch.links.drain(..) {
            if self.links.flush(link, core) {
                count(&self.base.node.counters.writes_blocked);
            }
        }
        if let Some(pool) = &self.pool {
            core.take_disk_jobs(&mut scratch.jobs);
            pool.submit(&mut scratch.jobs);
        }
        while let Some(link) = core.pop_wanted_link() {
            if let Some(peer) = self.base.node.peer(link.node) {
                // This fails only if the core has already stopped.
                let _ = self.base.node.inbox(link.ours).put(InboxItem::DialCore(peer, link.theirs));
            }
        }
        core.leadership_changes(&mut scratch.leaders);
        let events = core.take_group_events();
        if !scratch.leaders.is_empty() || !events.is_empty() {
            self.publish(now, core, &scratch.leaders, events);
            scratch.leaders.clear();
        }
        core.take_traces(&mut |trace| self.base.route_trace(trace));
        core.ports_with_answers(&mut scratch.ports);
        for port in scratch.ports.drain(..) {
            self.note_work();
            self.deliver(port, core, &mut scratch.answers);
        }
        if self.base.buffer_use.poll_free(now) {
            self.free_buffers(core, &mut scratch.answers);
        }
        if now >= self.free_spares_at.get() {
            self.free_spares_at.set(now.after(SPARES_PERIOD));
            core.free_spare_buffers();
            self.links.shrink();
        }
        self.campaigns.borrow_mut().check(now, core);
        if self.saturated.get() && !core.is_saturated() {
            self.saturated.set(false);
            self.unsaturated.open();
        }
        let turned = if core.wants_slice(now) { TurnOutcome::SliceDue } else { TurnOutcome::Done };
        if turned == TurnOutcome::Done {
            self.set_deadline(now, core.next_deadline());
        }
        drop(guard);
        self.flush_mesh();
        turned
    }

    /// Runs a slice of snapshot work between turns.
    pub(crate) fn slice(&self) {
        let Some((now, next)) = self.with_core(|core| {
            core.work_on_snapshots(clock::now());
            (clock::now(), core.next_deadline())
        }) else {
            return;
        };
        self.now_is_fresh.set(false);
        self.set_deadline(now, next);
    }

    /// Records a turn's leader changes, and passes them to the subscribers with its other events.
    #[cold]
    fn publish(
        &self,
        now: Moment,
        core: &ErasedCore,
        leaders: &[(Slot, NodeId)],
        mut events: Vec<GroupEvent>,
    ) {
        let node = &self.base.node;
        for &(slot, leader) in leaders {
            let group = core.group_of(slot);
            if node.leader_of(group) != leader {
                node.set_leader(now, group, leader);
                // Nothing follows `Dropped` for a dynamic group.
                events.extend(node.location(group).map(|_| GroupEvent::Leader { group, leader }));
            }
        }
        if !leaders.is_empty() {
            node.leaders_changed();
        }
        node.subscribers.publish(&events);
    }

    fn deliver(&self, port: PortId, core: &mut ErasedCore, answers: &mut Completions) {
        let mut mesh = self.base.mesh.borrow_mut();
        match mesh.owner(port) {
            Owner::Client(state) => {
                state.ready.set(true);
                state.wake.notify();
            }
            Owner::Embedder => {
                core.take_answers(port, answers);
                let mut batches = self.batches.borrow_mut();
                for (completion, bytes) in answers.iter() {
                    batches.answer(completion, bytes);
                }
            }
            &Owner::Core(other) => {
                // This buffer stays with the port.
                answers.trim(mesh.keep_bytes());
                core.take_answers(port, answers);
                mesh.answered(other, answers);
            }
            Owner::Nobody => core.take_answers(port, answers),
        }
        answers.clear();
    }

    /// Frees the buffers of the mesh and of all ports.
    #[cold]
    fn free_buffers(&self, core: &mut ErasedCore, answers: &mut Completions) {
        let ports_end = self.base.mesh.borrow().ports_end();
        for port in (0..ports_end.0).map(PortId) {
            if let Owner::Client(state) = self.base.mesh.borrow().owner(port) {
                state.frees_buffers.set(true);
            }
            // This swaps an empty buffer for the port's.
            self.deliver(port, core, &mut Completions::default());
        }
        answers.trim(0);
        self.spare_batch.borrow_mut().trim(0);
        self.base.mesh.borrow_mut().free_buffers();
        self.base.node.inbox(self.base.id).lanes.free_buffers();
    }

    /// Hands this turn's batches to the other cores, one wake each.
    fn flush_mesh(&self) {
        self.base.mesh.borrow_mut().leave(|to, batch| {
            let inbox = self.base.node.inbox(to);
            self.base.buffer_use.note(batch.bytes());
            inbox.lanes.put(self.base.id, batch);
            inbox.signal();
        });
    }

    /// Handles the batches from other cores. Returns whether there were any.
    pub(crate) fn take_lanes(&self) -> bool {
        let (mut has_batches, keep_bytes) = (false, self.base.mesh.borrow().keep_bytes());
        let lanes = &self.base.node.inbox(self.base.id).lanes;
        lanes.take_each(&mut self.spare_batch.borrow_mut(), keep_bytes, |other, batch| {
            self.base.buffer_use.note(batch.bytes());
            self.take_batch(other, batch);
            has_batches = true;
        });
        has_batches
    }

    fn take_batch(&self, other: CoreId, batch: &Batch) {
        self.base.mesh.borrow().traces(batch).for_each(|(client, trace)| self.base.pass_trace(client, trace));
        let refused = self.base.mesh.borrow_mut().take_with_contexts(
            other,
            batch,
            |from, kind, context| self.attach(from, kind, &|| context.clone()),
            |event| self.request(event),
            |client, answer, reply| {
                if let Some(client) = client {
                    client.answer(answer.token, answer.result, reply);
                }
            },
        );
        if refused {
            self.base.turn.notify();
        }
    }

    /// Submits proposals from the embedding API.
    pub(crate) fn propose_batch(&self, slot: Slot, payloads: &[Vec<u8>], reply: ReplySender<Vec<Outcome>>) {
        if payloads.is_empty() {
            reply.send(Vec::new());
            return;
        }
        let first = self.batches.borrow_mut().begin(payloads.len(), reply);
        for (token, payload) in (first..).zip(payloads) {
            // The core is still here: the inbox is closed before the core is removed.
            let _ = self.request(Kind::Propose.event(self.embedded_port.get(), token, slot, payload));
        }
    }

    /// Submits a session request from the embedding API.
    pub(crate) fn session_one(&self, slot: Slot, op: &SessionRequest, reply: ReplySender<Vec<Outcome>>) {
        let token = self.batches.borrow_mut().begin(1, reply);
        let kind = Kind::Session(op.kind);
        let _ = self.request(kind.event(self.embedded_port.get(), token, slot, &op.command));
    }

    /// Submits a read from the embedding API.
    pub(crate) fn read_one(
        &self,
        slot: Slot,
        policy: ReadPolicy,
        request: &[u8],
        reply: ReplySender<Vec<Outcome>>,
    ) {
        let token = self.batches.borrow_mut().begin(1, reply);
        let _ = self.request(Kind::Read(policy).event(self.embedded_port.get(), token, slot, request));
    }

    /// Submits a membership change.
    pub(crate) fn change_one(&self, slot: Slot, change: &MembershipChange, reply: ReplySender<Vec<Outcome>>) {
        let (port, token) = (self.embedded_port.get(), self.batches.borrow_mut().begin(1, reply));
        // The core is still here: the inbox is closed before the core is removed.
        let _ = self.input(Event::Change { port, token, slot, change });
    }

    /// Starts a leader transfer.
    pub(crate) fn transfer_one(&self, slot: Slot, to: NodeId, reply: ReplySender<Vec<Outcome>>) {
        let (port, token) = (self.embedded_port.get(), self.batches.borrow_mut().begin(1, reply));
        // Cannot fail; see `change_one`.
        let _ = self.input(Event::Transfer { port, token, slot, to });
    }

    /// Cancels a leader transfer.
    pub(crate) fn cancel_transfer(&self, slot: Slot, reply: ReplySender<Vec<Outcome>>) {
        let (port, token) = (self.embedded_port.get(), self.batches.borrow_mut().begin(1, reply));
        // Cannot fail; see `change_one`.
        let _ = self.input(Event::CancelTransfer { port, token, slot });
    }

    /// Submits an operation on a whole group.
    pub(crate) fn operate(
        &self,
        group: GroupId,
        operation: GroupOperation,
        reply: ReplySender<Vec<Outcome>>,
    ) {
        let (port, token) = (self.embedded_port.get(), self.batches.borrow_mut().begin(1, reply));
        self.with_core(|core| core.operate(self.now(), port, token, group, operation));
        self.base.turn.notify();
    }

    /// Submits a request of a backup or a recovery.
    pub(crate) fn maintain(&self, request: &[u8], reply: ReplySender<Vec<Outcome>>) {
        let (port, token) = (self.embedded_port.get(), self.batches.borrow_mut().begin(1, reply));
        self.with_core(|core| core.maintain(self.now(), port, token, request));
        self.base.turn.notify();
    }

    /// Requests a snapshot.
    pub(crate) fn snapshot_one(&self, slot: Slot, reply: ReplySender<Vec<Outcome>>) {
        let (port, token) = (self.embedded_port.get(), self.batches.borrow_mut().begin(1, reply));
        // Cannot fail; see `change_one`.
        let _ = self.input(Event::Snapshot { port, token, slot });
    }

    fn set_deadline(&self, now: Moment, next: Moment) {
        self.next_deadline.set(next);
        if next <= now {
            self.base.turn.notify();
        } else if next < self.armed_for.get() {
            self.rearm.notify();
        }
    }

    fn is_idle(&self) -> bool {
        self.idle_arms.get() >= IDLE_AFTER_ARMS
    }

    /// Keeps the executor waking at every `wake_interval` for a while.
    pub(crate) fn note_work(&self) {
        if self.idle_arms.replace(0) >= IDLE_AFTER_ARMS {
            self.rearm.notify();
        }
    }

    /// Wakes the turn task and the coarse timers if they are due, and returns how long the timer task should sleep.
    pub(crate) fn arm(&self) -> Duration {
        let now = clock::now();
        self.base.coarse_timers.expire(now);
        self.idle_arms.set(self.idle_arms.get().saturating_add(1));
        let is_polling = self.saturated.get() || !self.campaigns.borrow().is_empty();
        let intervals = if self.is_idle() && !is_polling { IDLE_WAKE_INTERVALS } else { 1 };
        let mut armed_for = now.after(self.base.node.settings.runtime.wake_interval * intervals);
        if self.base.buffer_use.is_due(now) || now >= self.free_spares_at.get() {
            self.base.turn.notify();
        }
        if self.next_deadline.get() <= now || is_polling {
            // The turn will set the next deadline.
            self.base.turn.notify();
        } else {
            armed_for = armed_for.min(self.next_deadline.get());
        }
        self.armed_for.set(armed_for);
        self.base.node.inbox(self.base.id).awake_by(armed_for);
        armed_for.since(now)
    }

    fn fail(&self, fatal: &crate::core::Fatal) {
        tracing::error!(core = self.base.id.0, %fatal, "the core cannot continue");
        let node = &self.base.node;
        node.set_fatal(fatal);
        (node.settings.hooks.on_fatal)(fatal);
        node.abandon();
    }

    pub(crate) fn stages(&self) -> Box<StageReading> {
        let mut stages = self.base.stages.borrow().clone();
        stages.work_nanos = self.pool.as_ref().map_or([0; 3], |pool| pool.work_nanos());
        stages
    }

    /// The number of unanswered requests to other cores.
    pub(crate) fn mesh_unanswered(&self) -> u32 {
        self.base.mesh.borrow().unanswered()
    }
}

impl LocalCore for CoreTask {
    fn base(&self) -> &TaskContext {
        &self.base
    }

    fn request(&self, event: Event<'_>) -> Result<(), Error> {
        let is_batched = matches!(event, Event::Propose { port, token, slot, payload }
            if self.core.borrow().is_some() && self.proposals.borrow_mut().push(port, token, slot, payload));
        if !is_batched {
            let taken = self.with_core(|core| core.handle(self.now(), event)).ok_or(Error::Stopped)?;
            debug_assert!(taken.is_ok(), "only frames are refused");
        }
        self.base.turn.notify();
        Ok(())
    }

    fn attach(&self, (port, token): (PortId, u64), kind: Kind, context: &dyn Fn() -> RequestContext) {
        // This is no input, so it need not end the batch of proposals.
        if let Some(core) = self.core.borrow_mut().as_mut()
            && (matches!(kind, Kind::Read(_)) || core.delays_proposals())
        {
            core.attach_context(port, token, context());
        }
    }

    fn input_time(&self) -> Moment {
        self.now()
    }

    fn add_port(&self) -> Option<PortId> {
        self.with_core(Core::add_port)
    }

    fn remove_port(&self, port: PortId) {
        self.with_core(|core| core.remove_port(port));
    }

    fn take_answers(&self, port: PortId, answers: &mut Completions) {
        self.with_core(|core| core.take_answers(port, answers));
    }

    fn hears(&self, node: NodeId) -> bool {
        self.with_core(|core| core.hears(node)).unwrap_or(false)
    }

    fn system_clock_ahead_ms(&self) -> i64 {
        let (now, time) = clock::now_and_time();
        let status = self.with_core(|core| {
            core.set_clock(now, time);
            core.clock_status()
        });
        status.filter(|status| !status.agrees_with_system()).map_or(0, |status| status.system_ahead_ms)
    }
}
