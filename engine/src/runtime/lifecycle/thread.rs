//! One core's thread: it opens the log, runs the executor and handles shutdown.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use glommio::{LocalExecutor, LocalExecutorBuilder, Placement, PoolPlacement};
use logdrive_wal::{DiskBackend, RingError, SharedDrive};
use rustix::process::{Resource, getrlimit};

use logdrive_shard::{GroupId, Moment};

use super::disks::{Ledgers, open_disks};
use super::locked_memory::Share;
use super::{pinning, watchdog};
use crate::api::CorrectTimeError;
use crate::core::queries::ThreadRole;
use crate::core::stages::Sampling;
use crate::core::{
    Core, CoreOptions, CrashMarker, Disks, ErasedCore, ErasedDisk, ErasedMachine, Event, ExactTriggers,
    Fatal, OpenError,
};
use crate::ids::CoreId;
use crate::panics::message_of;
use crate::runtime::base::settings::print_before_exit;
use crate::runtime::base::start_error::StartError;
use crate::runtime::base::status::LedGroups;
use crate::runtime::client::core_client::{CoreClient, GlommioClaim, Service};
use crate::runtime::client::{changes, lease, meter};
use crate::runtime::cluster::dial::{dial, dial_on_demand};
use crate::runtime::cluster::{accept, gossip, node_admin, upgrade};
use crate::runtime::executor::notify::{Notify, yield_once};
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::executor::{AsyncSocket, Executor, GlommioUse, InGlommio, clock, sleep};
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::routing::{Router, serve_peer, start_router};
use crate::runtime::shared::deadly;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::shared::workers::Pool;
use crate::runtime::task::core_task::{CoreTask, TurnBuffers, TurnOutcome};

/// Creates a core's state machine, on that core's thread.
pub(crate) type MachineFactory = Arc<dyn Fn(CoreId) -> ErasedMachine + Send + Sync>;

/// Where a core's state lives.
pub(crate) enum Machine {
    InMemory(MachineFactory, CrashMarker),
    OnDisk(Arc<Pool>),
}

/// What a core's thread starts with.
pub(crate) struct CoreStart {
    pub(crate) node: Arc<Node>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) id: CoreId,
    pub(crate) options: CoreOptions,
    pub(crate) dirs: Disks<std::path::PathBuf>,
    pub(crate) drive: SharedDrive,
    pub(crate) services: Arc<Vec<Box<Service>>>,
    /// Whether the loop runs inside a glommio executor.
    pub(crate) glommio: bool,
    pub(crate) backend: DiskBackend,
    /// The CPU to pin the thread to.
    pub(crate) cpu: Option<usize>,
    pub(crate) large_write_percent: u8,
    pub(crate) exact_triggers: ExactTriggers,
    pub(crate) auto_timing: bool,
    pub(crate) compare_interval: std::time::Duration,
    pub(crate) sampling: Sampling,
    pub(crate) wrap_log_disk: Option<super::start_options::WrapDisk>,
    /// Core 0 accepts for all.
    pub(crate) listener: Option<std::net::TcpListener>,
    /// Reports, once, whether the core opened.
    pub(crate) opened: Sender<Result<OpenedCore, StartError>>,
    /// Signals the start, or closes if another core failed to open.
    pub(crate) go: Receiver<()>,
}

/// A core that has opened its disks.
pub(crate) struct OpenedCore {
    pub(crate) core: CoreId,
    /// Where its log ended.
    pub(crate) end: u64,
    pub(crate) ledgers: Ledgers,
}

/// The body of a core's thread. A panic here would leave the node half alive, so it aborts the process. The
/// core catches state machine panics in `apply` before they get here.
pub(crate) fn run(start: CoreStart, machine: Machine) {
    let core = start.id.0;
    deadly::watch_thread(&start.node.queries, ThreadRole::Core);
    let result = catch_unwind(AssertUnwindSafe(|| open_and_run(start, machine)));
    if let Err(payload) = result {
        let why = message_of(payload.as_ref());
        print_before_exit(&format!(
            "logdrive: core {core} panicked: {why}. Aborting; restart the node to recover"
        ));
        std::process::abort();
    }
}

fn open_and_run(start: CoreStart, machine: Machine) {
    let CoreStart {
        node,
        authenticator,
        id,
        options,
        dirs,
        drive,
        services,
        glommio,
        backend,
        cpu,
        large_write_percent,
        exact_triggers,
        compare_interval,
        sampling,
        auto_timing,
        wrap_log_disk,
        listener,
        opened,
        go,
    } = start;

    let pool = if let Machine::OnDisk(pool) = &machine { Some(pool.clone()) } else { None };
    let open = || -> Result<(Option<LocalExecutor>, Rc<Executor>, ErasedCore, Ledgers), StartError> {
        let failed = |error| StartError::Executor { core: id.0, error };
        let pin = || cpu.map_or(Ok(()), pinning::pin_to).map_err(failed);
        let share = Share::of(&node.settings, glommio);
        let (host, backend) = match glommio.then(|| glommio_executor(&node, id, cpu, &share)).transpose() {
            // The user's other processes count against the limit too.
            Err(source) if source.kind() == io::ErrorKind::OutOfMemory => {
                let limit = getrlimit(Resource::Memlock).current.unwrap_or(u64::MAX);
                (None, backend.fall_back(StartError::ring(id.0, RingError::LockedMemory { limit, source }))?)
            }
            host => (host.map_err(failed)?, backend),
        };
        // A ring's buffers should be near the core's CPU, but worker threads must not inherit it.
        let pins_first = backend != DiskBackend::Threads;
        pins_first.then(pin).transpose()?;
        let (Disks { log, snapshots }, ledgers) = open_disks(&node, &dirs, backend, share.log_bytes)
            .map_err(|error| StartError::ring(id.0, error))?;
        (!pins_first).then(pin).transpose()?;
        let executor = executor(&node, id)?;
        let log = match &wrap_log_disk {
            Some(wrap) => ErasedDisk::around(log, &**wrap),
            None => ErasedDisk::new(log),
        };
        let disks = Disks { log, snapshots: ErasedDisk::new(snapshots) };
        let progress = &mut |done, total| (node.settings.hooks.on_progress)(id, done, total);
        let core = match machine {
            // The factory is called again if the state machine panics.
            Machine::InMemory(make, marker) => Core::open_with_marker(
                clock::now(),
                options,
                disks,
                Box::new(move || make(id)),
                marker,
                progress,
            ),
            Machine::OnDisk(pool) => Core::open_on_disk(
                clock::now(),
                options,
                disks,
                pool.store.clone(),
                ErasedMachine::new,
                progress,
            ),
        };
        let mut core = core.map_err(|error| {
            let dir = match &error {
                OpenError::Snapshots(_) => dirs.snapshots.clone(),
                _ => dirs.log.clone(),
            };
            StartError::Log { core: id.0, dir, error }
        })?;
        core.set_large_write_percent(large_write_percent);
        core.set_exact_triggers(exact_triggers);
        core.set_compare_interval(compare_interval);
        if sampling.one_in > 0 {
            core.trace_requests(sampling, clock::stopwatch());
        }
        if auto_timing {
            core.set_auto_timing(None);
        }
        Ok((host, executor, core, ledgers))
    };
    let (host, executor, mut core, ledgers) = match open() {
        Ok(open) => open,
        Err(error) => {
            // This fails only if another core failed first.
            let _ = opened.send(Err(error));
            return;
        }
    };
    core.set_registry(node.registry.clone());
    // The process test ends too few groups to exceed the usual retention.
    if let Some(groups) = std::env::var("LOGDRIVE_TEST_TOMBSTONES").ok().and_then(|it| it.parse().ok()) {
        core.retain_tombstones(groups, 1);
    }
    let waking = Arc::downgrade(&node);
    // A core that has stopped needs no turn.
    node.registry
        .set_waker(move |core| _ = waking.upgrade().map(|node| node.inbox(core).put(InboxItem::Turn)));
    core.set_incarnation(authenticator.identity.incarnation());
    core.share_disk_claims(node.disk_claims.clone());
    core.wal().share_drive(drive);
    // As in the groups' setups. No peer is admitted before all cores are open.
    core.spread_leaders(authenticator.identity.spread_groups(node.settings.groups));
    core.set_log_base(authenticator.identity.log_base());
    *node.log_extent(id) = core.log().extent();
    let sent = opened.send(Ok(OpenedCore { core: id, end: core.reported_end(), ledgers }));
    drop(opened);
    if sent.is_err() || go.recv().is_err() {
        return;
    }
    core.settle_moves();
    if node.registry.awaits_recovery() {
        core.await_recovery();
    }
    let (watched, glommio) = (node.clone(), host.is_some());
    let _registration = glommio.then(|| watched.executor_threads[usize::from(id.0)].begin(executor.rouser()));
    watched.inbox(id).awake_by(clock::now());
    let owned = executor.clone();
    let main = async move {
        let task = CoreTask::new(node, id, owned, core, pool);
        Rc::new(Lifecycle::default()).run(task, authenticator, services, glommio, listener).await;
    };
    match host {
        Some(host) => host.run(executor.run(main, |is_alone| watchdog::set_alone(&watched, id, is_alone))),
        None => executor.block_on(main),
    }
}

fn executor(node: &Node, id: CoreId) -> Result<Rc<Executor>, StartError> {
    let settings = &node.settings;
    let spin = Duration::from_micros(settings.pin_from.map_or(0, |_| settings.spin_us));
    Executor::new(settings.runtime.preempt_timer, spin)
        .map_err(|error| StartError::Executor { core: id.0, error })
}

/// Creates this thread's glommio executor, which pins it.
fn glommio_executor(node: &Node, id: CoreId, cpu: Option<usize>, share: &Share) -> io::Result<LocalExecutor> {
    let settings = &node.settings;
    let made = LocalExecutorBuilder::new(cpu.map_or(Placement::Unbound, Placement::Fixed))
        .name(&format!("logdrive-{}-{}", settings.node, id.0))
        .io_memory(share.glommio_bytes as usize)
        .preempt_timer(settings.runtime.preempt_timer)
        .spin_before_park(Duration::from_micros(settings.spin_us))
        .blocking_thread_pool_placement(PoolPlacement::Unbound(1))
        .make();
    Ok(made?)
}

/// A core's shutdown state: its running services and any stop request.
#[derive(Default)]
pub(crate) struct Lifecycle {
    services: Cell<usize>,
    service_ended: Notify,
    stop: RefCell<Option<StopRequest>>,
    stop_requested: Notify,
}

enum StopRequest {
    Close(ReplySender<Result<(), Fatal>>),
    Abandon,
}

impl Lifecycle {
    async fn run(
        self: Rc<Lifecycle>,
        task: Rc<CoreTask>,
        authenticator: Arc<Authenticator>,
        services: Arc<Vec<Box<Service>>>,
        glommio: bool,
        listener: Option<std::net::TcpListener>,
    ) {
        let executor = task.base.executor.clone();
        executor.spawn(turns(task.clone(), self.clone()));
        executor.spawn(deadlines(task.clone()));
        executor.spawn(changes::release_merged_groups(task.clone()));
        for of_snapshots in [false, true] {
            executor.spawn(completions(task.clone(), self.clone(), of_snapshots));
        }
        // Another core may have learned of a higher level while this one opened.
        gossip::send_to_all(&task, &authenticator);
        accept::start(&task, &authenticator, listener);
        let glommio_use = || glommio.then(|| GlommioUse::new(executor.clone()));
        let claim = |_| GlommioClaim::new(Cell::new(glommio_use()));
        let claims: Vec<_> = services.iter().map(claim).collect();
        // The state machine may use glommio too, and only a service can opt out. Hardly any does, so the loop waits to see it.
        let _without_services = services.is_empty().then(|| {
            executor.doubt_glommio_uses();
            glommio_use()
        });
        for (service, claim) in services.iter().zip(&claims) {
            let client = CoreClient::new(task.clone(), claim.clone());
            self.services.set(self.services.get() + 1);
            let (service, lifecycle) = (service(client), self.clone());
            executor.spawn(async move {
                service.await;
                lifecycle.services.set(lifecycle.services.get() - 1);
                lifecycle.service_ended.notify();
            });
        }
        // Last, so that a core which answers has run each service until it first waits. The start relies on that.
        executor.spawn(inbox(task.clone(), authenticator.clone(), self.clone()));
        task.base.turn.notify();
        let stop = loop {
            self.stop_requested.notified().await;
            if let Some(stop) = self.stop.take() {
                break stop;
            }
        };
        if matches!(stop, StopRequest::Close(_)) {
            drain(&task).await;
        }
        task.base.node.inbox(task.base.id).close();
        task.links.close_all();
        task.base.node.on_core_stopped();
        executor.cancel_others();
        // glommio drops the tasks of its own that those have cancelled.
        yield_once().await;
        let core = task.take_core();
        task.batches.borrow_mut().abandon();
        if let StopRequest::Close(reply) = stop {
            let closed = match core {
                Some(core) => core.close(clock::now()),
                None => Ok(()),
            };
            reply.send(closed);
        }
    }

    fn end(&self, stop: StopRequest) {
        self.stop.borrow_mut().get_or_insert(stop);
        self.stop_requested.notify();
    }
}

/// The turn task.
async fn turns(task: Rc<CoreTask>, lifecycle: Rc<Lifecycle>) {
    let mut scratch = TurnBuffers::default();
    loop {
        task.base.turn.notified().await;
        match task.turn(&mut scratch) {
            TurnOutcome::Done => {}
            TurnOutcome::SliceDue => {
                // Let ready tasks run first, so that this turn's answers and frames go out.
                futures_lite::future::yield_now().await;
                task.slice();
            }
            TurnOutcome::Failed => {
                lifecycle.end(StopRequest::Abandon);
                return;
            }
        }
    }
}

/// Wakes the turn task at the core's next deadline.
async fn deadlines(task: Rc<CoreTask>) {
    loop {
        futures_lite::future::or(task.rearm.notified(), task.base.executor.sleep(task.arm())).await;
    }
}

/// Notifies the core of completions on its log disk or snapshot disk.
async fn completions(task: Rc<CoreTask>, lifecycle: Rc<Lifecycle>, of_snapshots: bool) {
    let event_fd = task.with_core(|core| {
        let disk = if of_snapshots { core.snapshot_disk() } else { core.wal().disk() };
        disk.take_event_fd().expect("the runtime opens only real disks, and asks once")
    });
    let Some(event_fd) = event_fd else { return };
    let error = match event_fd {
        Ok(event_fd) => relay_completions(&task, event_fd, of_snapshots).await,
        Err(error) => error,
    };
    tracing::error!(%error, of_snapshots, "cannot wait on a disk's eventfd");
    lifecycle.end(StopRequest::Abandon);
}

async fn relay_completions(task: &CoreTask, event_fd: OwnedFd, of_snapshots: bool) -> io::Error {
    let event = AsyncSocket::new(task.base.executor.clone(), event_fd);
    loop {
        if let Err(error) = event.signalled().await {
            return error;
        }
        task.note_work();
        // Only frames are refused.
        let _ = task.input(if of_snapshots { Event::SnapshotDisk } else { Event::Disk });
    }
}

/// Handles input from other threads.
async fn inbox(task: Rc<CoreTask>, authenticator: Arc<Authenticator>, lifecycle: Rc<Lifecycle>) {
    let mut items = Vec::new();
    let router = start_router(task.clone(), authenticator.clone());
    task.base.router.replace(Rc::downgrade(&router));
    let node = task.base.node.clone();
    node.adopt_thread(task.base.id);
    loop {
        let inbox = node.inbox(task.base.id);
        std::future::poll_fn(|context| inbox.poll_signal(context)).await;
        let has_batches = task.take_lanes();
        inbox.take(&mut items);
        // Monitoring and the catalog ask for reports all the time, also of a core that is idle.
        let is_report = |item: &InboxItem| {
            matches!(
                item,
                InboxItem::GroupStatus(..)
                    | InboxItem::ApplyFailure(..)
                    | InboxItem::Status(_)
                    | InboxItem::Measure(..)
                    | InboxItem::Ping(_)
            )
        };
        if has_batches || !items.iter().all(is_report) {
            task.note_work();
        }
        let (now, mut rest) = (clock::now(), items.drain(..));
        while let Some(item) = rest.next() {
            if let Some(InboxItem::Call(later, reply)) = rest.as_slice().get(1) {
                later.prefetch();
                reply.prefetch();
            }
            if let InboxItem::Call(call, reply) = item {
                router.start_at(now, call, reply);
                continue;
            }
            let Some(group) = item.followed_group().filter(|group| task.has_left(*group)) else {
                take_item(&task, &authenticator, &lifecycle, &router, item);
                continue;
            };
            let (task, authenticator, lifecycle, router) =
                (task.clone(), authenticator.clone(), lifecycle.clone(), router.clone());
            task.base.executor.clone().spawn(async move {
                match await_arrival(&task, group).await {
                    // A stopped core drops the item, which ends the wait.
                    Some(core) => drop(task.base.node.inbox(core).put(item)),
                    None => take_item(&task, &authenticator, &lifecycle, &router, item),
                }
            });
        }
    }
}

/// The other core on which a replica that has left this one runs, unless that takes too long.
async fn await_arrival(task: &CoreTask, group: GroupId) -> Option<CoreId> {
    let give_up = give_up_at(task);
    while task.has_left(group) && clock::now() < give_up {
        match task.base.node.core_for(group) {
            core if core == task.base.id => sleep(POLL_INTERVAL).await,
            core => return Some(core),
        }
    }
    None
}

fn take_item(
    task: &Rc<CoreTask>,
    authenticator: &Arc<Authenticator>,
    lifecycle: &Rc<Lifecycle>,
    router: &Rc<Router>,
    item: InboxItem,
) {
    match item {
        InboxItem::Call(call, reply) => router.start(call, reply),
        InboxItem::Propose { slot, payloads, reply } => task.propose_batch(slot, &payloads, reply),
        InboxItem::Session { slot, op, reply } => task.session_one(slot, &op, reply),
        InboxItem::Read { slot, policy, request, reply } => task.read_one(slot, policy, &request, reply),
        InboxItem::Transfer { slot, to, reply } => task.transfer_one(slot, to, reply),
        InboxItem::CancelTransfer { slot, reply } => task.cancel_transfer(slot, reply),
        InboxItem::Change { slot, change, reply } => task.change_one(slot, &change, reply),
        InboxItem::Snapshot { slot, reply } => task.snapshot_one(slot, reply),
        InboxItem::Campaign { slot, reply } => {
            let (now, give_up) = (task.now(), give_up_at(task));
            let mut campaigns = task.campaigns.borrow_mut();
            let me = task.base.node.settings.node;
            task.with_core(|core| campaigns.begin(now, core, give_up, (slot, me), reply));
            task.base.turn.notify();
        }
        InboxItem::AddNode(node, reply) => {
            task.base.executor.spawn(node_admin::add(
                task.base.node.clone(),
                authenticator.clone(),
                node,
                reply,
            ));
        }
        InboxItem::RemoveNode(node, reply) => {
            task.base.executor.spawn(node_admin::remove(
                task.base.node.clone(),
                authenticator.clone(),
                node,
                reply,
            ));
        }
        InboxItem::LedGroups(member, reply) => {
            let mut groups = LedGroups::default();
            let asked = task.with_core(|core| {
                core.led_groups(member, &mut groups.led, &mut groups.with_member);
                groups.shared.extend(core.groups_with_member(member));
            });
            if asked.is_some() {
                reply.send(groups);
            }
        }
        InboxItem::Dial(peer) => dial(task, authenticator, peer),
        InboxItem::DialCore(peer, core) => dial_on_demand(task, authenticator, peer, core),
        InboxItem::Upgrade(without, reply) => {
            let (node, authenticator) = (task.base.node.clone(), authenticator.clone());
            task.base.executor.spawn(upgrade::upgrade(node, authenticator, without, reply));
        }
        InboxItem::Turn => task.base.turn.notify(),
        InboxItem::SendGossip => gossip::send_to_all(task, authenticator),
        InboxItem::Drain(draining, reply) => {
            let _ = task.input(Event::Drain(draining));
            reply.send(());
        }
        InboxItem::CorrectTime(may_advance, reply) => reply.send(correct_time(task, may_advance)),
        InboxItem::GroupList(reply) => {
            let mut list = Vec::new();
            if task.with_core(|core| core.group_list(&mut list)).is_some() {
                reply.send(list);
            }
        }
        InboxItem::Measure(scope, reply) => {
            task.base.executor.spawn(meter::answer(task.clone(), scope, reply))
        }
        InboxItem::Changes { group, from, mark_since, reply } => {
            task.base.executor.spawn(changes::fetch(task.clone(), group, from, mark_since, reply))
        }
        InboxItem::ReadChanges { group, from, bytes_max, wait, reply } => {
            task.base.executor.spawn(changes::answer(task.clone(), (group, from, bytes_max), wait, reply))
        }
        InboxItem::Consumers(slot, reply) => {
            reply.send(task.with_group(slot, |core, slot| core.consumers(slot).to_vec()))
        }
        InboxItem::Lease(slot, reply) => task.base.executor.spawn(lease::take(task.clone(), slot, reply)),
        InboxItem::Retune => {
            let tuning = task.base.node.tuning().clone();
            task.with_core(|core| core.retune(clock::now(), &tuning));
            task.base.turn.notify();
        }
        InboxItem::SnapshotsLost(names) => {
            task.with_core(|core| core.lose_snapshot_files(&names));
            task.base.turn.notify();
        }
        InboxItem::ReplacesSnapshots(reply) => {
            reply.send(task.with_core(|core| core.replaces_snapshot_files()) == Some(true))
        }
        InboxItem::Ping(reply) => reply.send(()),
        InboxItem::Status(reply) => {
            if let Some(status) = task.with_core(|core| (core.status(), core.health())) {
                reply.send(status);
            }
        }
        InboxItem::GroupStatus(slot, reply) => {
            reply.send(task.with_group(slot, |core, slot| core.group_status(slot)))
        }
        InboxItem::ApplyFailure(slot, reply) => {
            reply.send(task.with_group(slot, |core, slot| core.apply_failure(slot)))
        }
        InboxItem::GroupDigest(slot, hash, reply) => {
            task.with_core(|core| core.request_digest_by(slot, hash, |digest| reply.send(digest)));
            task.base.turn.notify();
        }
        InboxItem::Compare(slot, trusted, reply) => {
            task.with_core(|core| {
                core.request_comparison(slot, trusted, |comparison| reply.send(comparison))
            });
            task.base.turn.notify();
        }
        InboxItem::Refill(slot, reply) => {
            task.with_core(|core| core.request_refill(slot, |evidence| reply.send(evidence)));
            task.base.turn.notify();
        }
        InboxItem::DiskJobs(jobs) => task.complete_disk_jobs(jobs),
        InboxItem::GroupCounters(slot, reply) => reply.send(task.with_group(slot, Core::group_counters)),
        InboxItem::Operate { group, operation, reply } => task.operate(group, operation, reply),
        InboxItem::MoveToCore(group, to, reply) => {
            task.with_core(|core| core.move_to_core(task.now(), group, to, |moved| reply.send(moved)));
            task.base.turn.notify();
        }
        InboxItem::Maintain(request, reply) => node_admin::maintain(task, authenticator, &request, reply),
        InboxItem::Accepted { socket, greeting, permit } if greeting.forwards_requests() => {
            task.base.executor.spawn(serve_peer(task.clone(), socket, greeting, permit))
        }
        InboxItem::Accepted { socket, greeting, permit } => {
            accept::adopt(task, authenticator, socket, *greeting, permit);
        }
        InboxItem::HandOver(reply) => task.base.executor.spawn(hand_over(task.clone(), reply)),
        InboxItem::StopServices(reply) => {
            task.base.executor.spawn(stop_services(task.clone(), lifecycle.clone(), reply))
        }
        InboxItem::Close(reply) => lifecycle.end(StopRequest::Close(reply)),
        InboxItem::Abandon => lifecycle.end(StopRequest::Abandon),
    }
}

/// Answers [`InboxItem::CorrectTime`].
fn correct_time(task: &CoreTask, may_advance: bool) -> Result<(), CorrectTimeError> {
    let (now, time) = clock::now_and_time();
    task.base.turn.notify();
    let corrected = task.with_core(|core| {
        core.set_clock(now, time);
        core.correct_time(now, may_advance)
    });
    corrected.unwrap_or(Err(CorrectTimeError::Stopped))
}

/// The deadline for a requested campaign, and for a request that follows a replica.
fn give_up_at(task: &CoreTask) -> Moment {
    let shard = &task.base.node.settings.core.shard;
    task.now().after(shard.election_base * 2 + shard.election_spread)
}

/// How often a core checks on its stop, or on a replica that has left it.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Hands over leadership. Finishes when no leaders remain, no peer is alive, or the timeout expires.
async fn hand_over(task: Rc<CoreTask>, reply: ReplySender<()>) {
    let _ = task.input(Event::HandOver);
    let give_up = clock::now().after(task.base.node.settings.runtime.hand_over_max);
    while clock::now() < give_up {
        sleep(POLL_INTERVAL).await;
        let status = task.with_core(|core| core.status());
        if status.is_none_or(|status| status.leaders == 0 || status.links_alive == 0) {
            break;
        }
    }
    reply.send(());
}

async fn stop_services(task: Rc<CoreTask>, lifecycle: Rc<Lifecycle>, reply: ReplySender<()>) {
    task.base.node.stop_services();
    task.base.stopping.open();
    let ended = async {
        while lifecycle.services.get() > 0 {
            lifecycle.service_ended.notified().await;
        }
    };
    let too_long = async {
        sleep(task.base.node.settings.runtime.services_stop_max).await;
        tracing::warn!(core = task.base.id.0, "services did not stop in time; cancelling them");
    };
    futures_lite::future::or(ended, too_long).await;
    reply.send(());
}

/// Waits until all requests are answered or the timeout expires.
async fn drain(task: &Rc<CoreTask>) {
    let give_up = clock::now().after(task.base.node.settings.runtime.drain_max);
    while clock::now() < give_up {
        let waiting = task.with_core(|core| core.requests_waiting()).unwrap_or(0);
        if waiting == 0 && task.mesh_unanswered() == 0 {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
    tracing::warn!(
        core = task.base.id.0,
        "requests were not answered in time; they may or may not take effect"
    );
}
