//! The embedding program's handle to a running node.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use logdrive_shard::{GroupId, NodeId};
use logdrive_wal::DiskBackend;

use super::auto_cores::{check_and_open, follow_machine};
use super::checks::listen;
use super::disks::{shared_drives, with_budget};
use super::file_watch::{FileWatch, core_files};
use super::pinning::{cpus_by_topology, pinned_cpus};
use super::start_options::StartOptions;
use super::thread::{self, CoreStart, OpenedCore};
use super::watchdog::Watchdog;
use super::without_glommio::GlommioGuard;
use crate::api::{CorrectTimeError, DiskMachine, Error, StateMachine};
use crate::core::{CoreOptions, CoreStatus, CrashMarker, DiskStore, ErasedMachine, Fatal};
use crate::ids::{CoreId, PeerAddress};
use crate::maintenance::Transport;
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError, UpgradeError};
use crate::runtime::base::settings::{ANSWER_MAX, NodeSettings, machine_stack_bytes};
use crate::runtime::base::start_error::StartError;
use crate::runtime::base::status::{PeerStatus, RuntimeCounters};
use crate::runtime::client::core_client::Service;
use crate::runtime::client::group::Group;
use crate::runtime::client::group_client::GroupClient;
use crate::runtime::client::meter::Meter;
use crate::runtime::client::transport::Forwarding;
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::{ReplyReceiver, ReplySender, reply};
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::directory_writer::{DirectoryWriter, random};
use crate::runtime::identity::marker_file::MarkerFile;
use crate::runtime::identity::open::OpenedNode;
use crate::runtime::net::tls::PeerTls;
use crate::runtime::routing::QueryWatch;
use crate::runtime::shared::inbox::{Inbox, InboxItem};
use crate::runtime::shared::node::Node;
use crate::runtime::shared::workers::Workers;

/// How long a core may take to close its log and free its state.
const CLOSE_MAX: Duration = Duration::from_secs(60);
/// How often shutdown checks whether the threads of closed cores have ended.
const EXIT_POLL: Duration = Duration::from_millis(1);

/// A running node of the lower level, without the files, ports and commands that a `Server` adds. If dropped without
/// [`Engine::shutdown`], it stops immediately, as if the process had crashed; it waits only for the calls of a machine on disk that are
/// in progress.
pub struct Engine {
    pub(super) node: Arc<Node>,
    address: SocketAddr,
    threads: Vec<JoinHandle<()>>,
    workers: Workers,
    files: FileWatch,
    _watchdog: Option<Watchdog>,
    _queries: QueryWatch,
    _marker: MarkerFile,
    /// Dropped last: it holds the lock of the directory.
    _writer: DirectoryWriter,
}

/// Where a node's state lives.
enum NodeMachine {
    InMemory(thread::MachineFactory),
    OnDisk(DiskStore),
}

impl NodeMachine {
    fn store(&self) -> Option<DiskStore> {
        match self {
            NodeMachine::InMemory(_) => None,
            NodeMachine::OnDisk(store) => Some(store.clone()),
        }
    }

    fn for_core(
        &self,
        node: &Arc<Node>,
        core: CoreId,
        marker: CrashMarker,
        workers: &mut Workers,
    ) -> Result<thread::Machine, StartError> {
        match self {
            NodeMachine::InMemory(make) => Ok(thread::Machine::InMemory(make.clone(), marker)),
            NodeMachine::OnDisk(store) => {
                workers.add_pool(node, core, store.clone().with_marker(marker)).map(thread::Machine::OnDisk)
            }
        }
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine")
            .field("node", &self.node.settings.node)
            .field("address", &self.address)
            .finish()
    }
}

impl Engine {
    /// [`Engine::start_with_options`] with [`StartOptions::services`].
    #[doc(hidden)]
    pub fn start<M: StateMachine>(
        settings: NodeSettings,
        machine: impl Fn(CoreId) -> M + Send + Sync + 'static,
        services: Vec<Box<Service>>,
    ) -> Result<Engine, StartError> {
        Engine::start_with_options(settings, machine, StartOptions { services, ..StartOptions::default() })
    }

    /// [`Engine::start_with_options`] with [`StartOptions::tls`].
    #[doc(hidden)]
    pub fn start_with_tls<M: StateMachine>(
        settings: NodeSettings,
        tls: Option<Arc<dyn PeerTls>>,
        machine: impl Fn(CoreId) -> M + Send + Sync + 'static,
        services: Vec<Box<Service>>,
    ) -> Result<Engine, StartError> {
        Engine::start_with_options(
            settings,
            machine,
            StartOptions { tls, services, ..StartOptions::default() },
        )
    }

    /// Starts a node whose state is in memory, and returns once every core has opened its log and is running. `machine` creates each
    /// core's state machine on that core's thread, and is called again if the machine panics. A program that does not use glommio
    /// should turn it off in the `options`.
    ///
    /// A panic in [`StateMachine::apply`] stops the entry's group; see that trait for details. Other panics
    /// on a core's thread end the process. A core that is a quarter of a second late is interrupted with
    /// SIGURG, so the state machine's system calls may fail with EINTR.
    pub fn start_with_options<M: StateMachine>(
        settings: NodeSettings,
        machine: impl Fn(CoreId) -> M + Send + Sync + 'static,
        options: StartOptions,
    ) -> Result<Engine, StartError> {
        let make = Arc::new(move |core| ErasedMachine::new(machine(core)));
        Engine::start_erased(settings, NodeMachine::InMemory(make), options)
    }

    /// [`Engine::start_on_disk_with_options`] with [`StartOptions::tls`] and [`StartOptions::services`].
    #[doc(hidden)]
    pub fn start_on_disk(
        settings: NodeSettings,
        tls: Option<Arc<dyn PeerTls>>,
        machine: impl DiskMachine,
        services: Vec<Box<Service>>,
    ) -> Result<Engine, StartError> {
        Engine::start_on_disk_with_options(
            settings,
            machine,
            StartOptions { tls, services, ..StartOptions::default() },
        )
    }

    /// As [`Engine::start_with_options`], with the state of all groups in one machine on disk. It returns without applying anything: each
    /// group catches up from the index that the store holds. The machine is dropped with the engine.
    pub fn start_on_disk_with_options(
        settings: NodeSettings,
        machine: impl DiskMachine,
        options: StartOptions,
    ) -> Result<Engine, StartError> {
        Engine::start_on_store(settings, DiskStore::new(machine), options)
    }

    /// As [`Engine::start_on_disk_with_options`], for a program that keeps its machine for another attempt.
    #[doc(hidden)]
    pub fn start_on_store(
        settings: NodeSettings,
        store: DiskStore,
        options: StartOptions,
    ) -> Result<Engine, StartError> {
        Engine::start_erased(settings, NodeMachine::OnDisk(store), options)
    }

    fn start_erased(
        settings: NodeSettings,
        machine: NodeMachine,
        options: StartOptions,
    ) -> Result<Engine, StartError> {
        let mut settings = follow_machine(settings, &options);
        let (backend, opened) = check_and_open(&mut settings, &options, machine.store())?;
        let pin = if options.auto_cores || options.pin_by_topology { cpus_by_topology } else { pinned_cpus };
        let StartOptions {
            tls,
            mut services,
            glommio,
            log_budgets,
            large_write_percent,
            exact_triggers,
            auto_timing,
            compare_interval,
            wrap_log_disk,
            sampling,
            ..
        } = options;
        // With `Auto`, a core may yet find no locked memory for glommio.
        let guard = (glommio && backend != DiskBackend::IoUring).then(|| GlommioGuard::around(&mut services));
        let glommio = glommio && backend != DiskBackend::Threads;
        let cpus = settings.pin_from.map(|first| pin(first, settings.cores)).transpose()?;
        let OpenedNode { identity, memory, writer, locations, mut groups, dirs, known_nodes, level, is_copy } =
            opened;
        let drives = shared_drives(&dirs);
        let listener = listen(&settings)?;
        let address =
            listener.local_addr().map_err(|error| StartError::Listen { address: settings.listen, error })?;
        let mut is_preferred = vec![false; locations.len()];
        for group in groups.iter().flatten() {
            is_preferred[(group.id.0 - 1) as usize] = group.preferred_leader == settings.node;
        }
        let node =
            Arc::new(Node::new(settings, locations, &is_preferred, known_nodes, level, memory.peers.clone()));
        node.registry.set_awaits_recovery(is_copy);
        crate::runtime::cluster::history::refresh(&node, &memory);
        let authenticator = Arc::new(Authenticator::new(memory, tls));
        let services = Arc::new(services);
        let mut listener = Some(listener);
        let mut marker = MarkerFile::open(&node.settings.dir);
        let mut workers = Workers::new((sampling.one_in > 0).then(clock::stopwatch));
        let mut starting = Starting::new(node.clone());
        for (core, dirs) in (0..node.settings.cores).zip(dirs) {
            let options = CoreOptions {
                node: node.settings.node,
                core: CoreId(core),
                cluster: node.settings.cluster,
                boot: identity.boot,
                seed: random(u64::from(core)),
                groups: std::mem::take(&mut groups[usize::from(core)]),
                settings: with_budget(&node.settings.core, log_budgets.get(usize::from(core))),
            };
            let (go_sender, go) = channel();
            let start = CoreStart {
                node: node.clone(),
                authenticator: authenticator.clone(),
                id: CoreId(core),
                options,
                dirs,
                drive: drives[usize::from(core)].clone(),
                services: services.clone(),
                glommio,
                backend,
                cpu: cpus.as_ref().map(|cpus| cpus[usize::from(core)]),
                large_write_percent,
                exact_triggers,
                compare_interval,
                auto_timing,
                sampling,
                wrap_log_disk: wrap_log_disk.clone(),
                listener: listener.take(),
                opened: starting.opened_sender.clone(),
                go,
            };
            let machine = machine.for_core(&node, CoreId(core), marker.marker(), &mut workers)?;
            starting.spawn(core, go_sender, move || thread::run(start, machine))?;
        }
        let watchdog = glommio.then(|| Watchdog::start(node.clone())).transpose();
        let watchdog = watchdog.map_err(|error| StartError::Executor { core: 0, error })?;
        let cores = starting.await_open()?;
        let (ends, files) = cores.iter().map(|it| (it.end, core_files(&node, it.core, &it.ledgers))).unzip();
        let has_groups = !node.registry.hosted().is_empty();
        authenticator.identity.has_groups.store(has_groups, std::sync::atomic::Ordering::Release);
        // This must precede every log write and handshake of this boot.
        authenticator.identity.begin(writer.begin_logs(ends, files)?);
        let queries = QueryWatch::start(node.clone(), authenticator.clone(), cores[0].end)?;
        let files = FileWatch::start(
            node.clone(),
            cores.into_iter().map(|it| it.ledgers).collect(),
            writer.recorder(),
        );
        let files = files.map_err(|error| StartError::Executor { core: 0, error })?;
        marker.begin_serving();
        let threads = starting.go();
        let engine = Engine {
            node,
            address,
            threads,
            workers,
            files,
            _writer: writer,
            _watchdog: watchdog,
            _queries: queries,
            _marker: marker,
        };
        engine.await_turns();
        guard.map(GlommioGuard::end_start).transpose()?;
        Ok(engine)
    }

    /// Waits until every core responds. If one failed immediately, [`Engine::failure`] says why.
    fn await_turns(&self) {
        for (core, inbox) in self.node.inboxes.iter().enumerate() {
            loop {
                let (sender, waiting) = reply();
                let until = clock::now().after(ANSWER_MAX);
                if inbox.put(InboxItem::Ping(sender)).is_err()
                    || waiting.wait_until(until).is_some()
                    || self.node.fatal().is_some()
                {
                    break;
                }
                tracing::warn!(
                    core,
                    "the core is not responding yet: it has many entries to apply, or the machine is overloaded"
                );
            }
        }
    }

    /// Returns a handle to a group, usable from any thread.
    pub fn group(&self, id: GroupId) -> Result<Group, Error> {
        Group::new(self.node.clone(), id)
    }

    /// Returns a client that takes requests to a group's leader, whether or not this node has a replica.
    pub fn client(&self, group: GroupId) -> GroupClient {
        GroupClient::new(self.node.clone(), group)
    }

    /// Returns the way to all nodes that the functions of [`crate::maintenance`] need. It blocks; do not use it on an executor's thread.
    pub fn transport(&self) -> impl Transport + Send + use<> {
        Forwarding(self.node.clone())
    }

    /// Returns a handle for reading this node's metrics from any thread.
    pub fn meter(&self) -> Meter {
        Meter { node: self.node.clone() }
    }

    /// What does this node's disk I/O; never [`DiskBackend::Auto`]. It is `Threads` if any core has fallen back to them.
    pub fn disk_backend(&self) -> DiskBackend {
        self.node.disk_backend()
    }

    /// The number of cores that it runs.
    pub fn cores(&self) -> u16 {
        self.node.settings.cores
    }

    /// Where peers reach this node.
    pub fn peer_address(&self) -> SocketAddr {
        self.address
    }

    /// The status of each core. Omits cores that have stopped or do not answer within [`ANSWER_MAX`].
    ///
    /// This blocks; on an executor's thread, use [`CoreClient::node_status`](crate::runtime::CoreClient::node_status).
    pub fn status(&self) -> Vec<CoreStatus> {
        let asked = self.ask_all(InboxItem::Status).into_iter().flatten();
        let until = clock::now().after(ANSWER_MAX);
        asked.filter_map(|waiting| waiting.wait_until(until)).map(|(status, _)| status).collect()
    }

    /// Moves all leaders off this node and keeps them off; `false` lets them return.
    ///
    /// This blocks until the cores have the request; on an executor's thread, use
    /// [`CoreClient::drain`](crate::runtime::CoreClient::drain).
    pub fn drain(&self, draining: bool) {
        for waiting in self.ask_all(|reply| InboxItem::Drain(draining, reply)).into_iter().flatten() {
            waiting.wait();
        }
    }

    /// Sets the cluster's time to the system clocks, and corrects the groups that are led here and have run ahead. What has expired
    /// stays expired, and the rest keeps its remaining time. A cluster that is behind is refused unless `may_advance` is set, because
    /// everything that is due by the new time expires at once.
    ///
    /// Make sure that the system clocks are right, and call this on **every running node**: one that was cut off could later bring the
    /// old time back. The groups are corrected in the background, for up to 30 s, and [`ClockStatus`](crate::api::ClockStatus) shows
    /// the result. Repeating the call is harmless.
    ///
    /// This blocks; on an executor's thread, use [`CoreClient::correct_time`](crate::runtime::CoreClient::correct_time).
    pub fn correct_time(&self, may_advance: bool) -> Result<(), CorrectTimeError> {
        let until = clock::now().after(ANSWER_MAX);
        let asked = self.ask_all(|reply| InboxItem::CorrectTime(may_advance, reply));
        asked.into_iter().try_for_each(|waiting| {
            waiting.and_then(|waiting| waiting.wait_until(until)).unwrap_or(Err(CorrectTimeError::Stopped))
        })
    }

    /// Durably adds a node, or updates the address of a known one. This node then accepts its connections and
    /// dials it. Every node in the cluster must learn of it.
    ///
    /// This blocks; do not call it on an executor's thread.
    pub fn add_node(&self, node: PeerAddress) -> Result<(), AddNodeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::AddNode(node, sender);
        self.node.inboxes[0].put(item).map_err(|_| AddNodeError::Stopped)?;
        waiting.wait().unwrap_or(Err(AddNodeError::Stopped))
    }

    /// Permanently removes a node from the cluster. It can no longer connect, and its id cannot be reused.
    /// The other nodes follow as soon as they hear of the removal. The call is idempotent.
    ///
    /// Fails if the node is a member of a group with a replica here. The caller must check the other groups
    /// ([`CoreClient::led_groups`](crate::runtime::CoreClient::led_groups)).
    ///
    /// This blocks; do not call it on an executor's thread.
    pub fn remove_node(&self, node: NodeId) -> Result<(), RemoveNodeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::RemoveNode(node, sender);
        self.node.inboxes[0].put(item).map_err(|_| RemoveNodeError::Stopped)?;
        waiting.wait().unwrap_or(Err(RemoveNodeError::Stopped))
    }

    /// The nodes known to be removed. They stay excluded even if the settings list them.
    pub fn removed_nodes(&self) -> Vec<NodeId> {
        self.node.known_nodes.removed()
    }

    /// The level of the cluster, as far as this node knows: see [`crate::node::LEVEL_MAX`].
    pub fn level(&self) -> u16 {
        self.node.level.load(Ordering::Acquire)
    }

    /// Raises the cluster to the highest level that this build supports, provided all nodes support it, and
    /// returns that level. Nodes in `without` are not checked, and are refused afterwards if they run an
    /// older build. The other nodes follow as soon as they hear of the upgrade. The call is idempotent.
    ///
    /// This blocks; do not call it on an executor's thread.
    pub fn upgrade(&self, without: &[NodeId]) -> Result<u16, UpgradeError> {
        let (sender, waiting) = reply();
        let item = InboxItem::Upgrade(without.to_vec(), sender);
        self.node.inboxes[0].put(item).map_err(|_| UpgradeError::Stopped)?;
        waiting.wait().unwrap_or(Err(UpgradeError::Stopped))
    }

    /// The connection status of each other node.
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.node.peer_status()
    }

    /// The node's connection counters.
    pub fn counters(&self) -> RuntimeCounters {
        self.node.counters()
    }

    /// The leader of any group of this node, as last known here. `NONE` if unknown.
    pub fn leader_of(&self, group: GroupId) -> NodeId {
        self.node.leader_of(group)
    }

    /// Increases when this node sees a leader change.
    pub fn leadership_epoch(&self) -> u64 {
        self.node.leadership_epoch()
    }

    /// The fatal error that stopped the cores, if any. See [`Hooks::on_fatal`](crate::runtime::Hooks::on_fatal).
    pub fn failure(&self) -> Option<Fatal> {
        self.node.fatal()
    }

    /// Hands over leadership, stops the services, answers pending requests, closes the logs and joins the
    /// threads. [`RuntimeSettings`](crate::runtime::RuntimeSettings) limits how long each step waits. Do not call it on an executor's
    /// thread.
    ///
    /// Fails with [`Fatal::CoreStuck`] if a core takes more than a minute to close, or has stopped responding.
    /// Fails with [`Fatal::StoreStuck`] if a machine on disk exceeds its [`close_max`](crate::api::DiskSettings::close_max).
    /// The directory then stays locked until that thread or the process ends.
    pub fn shutdown(mut self) -> Result<(), Fatal> {
        let runtime = &self.node.settings.runtime;
        self.await_step(InboxItem::HandOver, runtime.hand_over_max);
        let is_responsive = self.await_step(InboxItem::StopServices, runtime.services_stop_max);
        self.files.settle();
        let until =
            clock::now().after(runtime.drain_max).after(if is_responsive { CLOSE_MAX } else { ANSWER_MAX });
        let closing = self.ask_all(InboxItem::Close);
        let mut result = self.node.fatal().map_or(Ok(()), Err);
        for waiting in closing.into_iter().flatten() {
            if let Some(Err(fatal)) = waiting.wait_until(until) {
                result = result.and(Err(fatal));
            }
        }
        while let Some(core) = self.threads.iter().position(|thread| !thread.is_finished()) {
            if clock::now() >= until {
                // The core may still write, so the lock must outlive it. If the spawn fails, this thread waits.
                let _ = std::thread::Builder::new().name("logdrive-stuck".into()).spawn(move || drop(self));
                return result.and(Err(Fatal::CoreStuck { core: core as u16 }));
            }
            std::thread::sleep(EXIT_POLL);
        }
        self.join();
        result.and(self.close_store())
    }

    /// Ends the workers of a machine on disk. Another thread does that, because a call may never return.
    fn close_store(mut self) -> Result<(), Fatal> {
        let Some(until) = self.workers.close_max().map(|limit| clock::now().after(limit)) else {
            return Ok(());
        };
        let (closed, waiting) = reply();
        let close = move || {
            std::mem::take(&mut self.workers).close();
            // Releases the directory's lock.
            drop(self);
            closed.send(());
        };
        match std::thread::Builder::new().name("logdrive-close".into()).spawn(close) {
            Ok(_) => waiting.wait_until(until).ok_or(Fatal::StoreStuck),
            // The workers were dropped here, without the last sync.
            Err(_) => Ok(()),
        }
    }

    /// Has all cores take a step that lasts at most `limit`. Returns whether they answered in time.
    fn await_step(&self, step: fn(ReplySender<()>) -> InboxItem, limit: Duration) -> bool {
        let until = clock::now().after(limit).after(ANSWER_MAX);
        for waiting in self.ask_all(step).into_iter().flatten() {
            waiting.wait_until(until);
        }
        clock::now() < until
    }

    fn ask_all<T>(&self, item: impl Fn(ReplySender<T>) -> InboxItem) -> Vec<Option<ReplyReceiver<T>>> {
        let ask = |inbox: &Inbox| {
            let (sender, waiting) = reply();
            inbox.put(item(sender)).is_ok().then_some(waiting)
        };
        self.node.inboxes.iter().map(ask).collect()
    }

    fn join(&mut self) {
        for thread in self.threads.drain(..) {
            // A panic on a core's thread aborts the process: there is none to report here.
            let _ = thread.join();
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.node.abandon();
        self.join();
    }
}

/// Threads that are opening their cores. Dropping this before `go` ends them all.
struct Starting {
    node: Arc<Node>,
    opened_sender: Sender<Result<OpenedCore, StartError>>,
    opened: Receiver<Result<OpenedCore, StartError>>,
    go: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl Starting {
    fn new(node: Arc<Node>) -> Starting {
        let (opened_sender, opened) = channel();
        Starting { node, opened_sender, opened, go: Vec::new(), threads: Vec::new() }
    }

    fn spawn(
        &mut self,
        core: u16,
        go: Sender<()>,
        body: impl FnOnce() + Send + 'static,
    ) -> Result<(), StartError> {
        let name = format!("logdrive-{}-{core}", self.node.settings.node);
        let thread = std::thread::Builder::new()
            .name(name)
            .stack_size(machine_stack_bytes())
            .spawn(body)
            .map_err(|error| StartError::Executor { core, error })?;
        self.threads.push(thread);
        self.go.push(go);
        Ok(())
    }

    /// Waits until all cores are open, and returns them in order.
    fn await_open(&mut self) -> Result<Vec<OpenedCore>, StartError> {
        // Every thread answers once before it ends.
        let mut cores: Vec<OpenedCore> =
            self.opened.iter().take(self.threads.len()).collect::<Result<_, _>>()?;
        cores.sort_unstable_by_key(|opened| opened.core.0);
        Ok(cores)
    }

    /// Lets the cores run.
    fn go(mut self) -> Vec<JoinHandle<()>> {
        for go in self.go.drain(..) {
            // A thread waits for this.
            let _ = go.send(());
        }
        std::mem::take(&mut self.threads)
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        // Closing the channels tells the waiting threads to exit.
        self.go.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
