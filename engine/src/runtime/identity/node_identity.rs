//! Connects the identity in the data directory to the handshakes.
//!
//! Writing the directory's files blocks and uses a ring that belongs to one thread, so a dedicated thread
//! does it: the directory writer. All cores share the peer records in memory. The writer saves them on
//! request, and once a second if they have changed.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use logdrive_shard::NodeId;
use logdrive_wal::{RingDisk, RingOptions};

use super::known_nodes::KnownNodes;
use super::locations::Locations;
use crate::api::CoreSettings;
use crate::core::{Disks, GroupSetup};
use crate::ids::{CoreId, PeerAddress};
use crate::node::{
    DirectoryLock, Identity, LEVEL_MAX, NodeDirectory, NodeError, Own, PeersMemory, Placement, Remember,
    SavedNodes, Start, added_max, has_subdirectories, judge, versions_at,
};
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::runtime::executor::reply::{ReplySender, reply};
use crate::wire::gossip::{Gossip, GossipNode, Greeting, Introduction, REMOVED_MAX};
use crate::wire::{BootName, BootNames, Hello, Reject};

/// The result of opening the data directory.
pub(crate) struct OpenedNode {
    pub(crate) identity: Identity,
    pub(crate) memory: NodeIdentity,
    pub(crate) writer: DirectoryWriter,
    pub(crate) locations: Locations,
    /// By core, by slot.
    pub(crate) groups: Vec<Vec<GroupSetup>>,
    /// By core.
    pub(crate) dirs: Vec<Disks<PathBuf>>,
    pub(crate) known_nodes: Arc<KnownNodes>,
    pub(crate) level: Arc<AtomicU16>,
}

/// An unpredictable number, derived from the standard library's system randomness.
pub(crate) fn random(salt: u64) -> u64 {
    RandomState::new().hash_one(salt)
}

/// Locks and opens the data directory, creating it on a first start, and increments the boot counter. Blocks.
pub(crate) fn open(settings: &NodeSettings) -> Result<OpenedNode, StartError> {
    let (peers, known) = (Arc::new(SharedPeers::default()), Arc::new(ClusterState::default()));
    let (requests, inbox) = channel();
    let (sender, opened) = channel();
    let (thread_settings, thread_peers, thread_known) = (settings.clone(), peers.clone(), known.clone());
    let thread = std::thread::Builder::new()
        .name(format!("logdrive-{}-keeper", settings.node))
        .spawn(move || run_writer(&thread_settings, (&thread_peers, &thread_known), &sender, &inbox))
        .map_err(|error| StartError::Directory { dir: settings.dir.clone(), error })?;
    let writer = DirectoryWriter { requests: requests.clone(), thread: Some(thread) };
    // The thread answers once, or it panicked.
    let Ok(opened) = opened.recv() else {
        let error = io::Error::other("the thread that opens the directory panicked");
        return Err(StartError::Directory { dir: settings.dir.clone(), error });
    };
    let (identity, placement, saved_nodes) = opened?;
    let dirs = core_dirs(settings, &identity)?;
    let locations = Locations::new(&placement);
    let groups = groups(&placement, &saved_nodes.roster.founders, &settings.core);
    let known_nodes = Arc::new(KnownNodes::new(&settings.nodes, &saved_nodes));
    let level = known.level.clone();
    let (cores, names) = (settings.cores, OnceLock::new());
    let memory =
        NodeIdentity { identity, names, cores, known_nodes: known_nodes.clone(), peers, known, requests };
    Ok(OpenedNode { identity, memory, writer, locations, groups, dirs, known_nodes, level })
}

/// Computes each core's groups. Every group has a slot on every node, so any node
/// can become a member at any time. The founders are every group's initial voters, and preferred leaders
/// rotate among those with the highest priority.
fn groups(placement: &Placement, founders: &[NodeId], settings: &CoreSettings) -> Vec<Vec<GroupSetup>> {
    let leaders = settings.most_wanted(founders);
    let of_core = |core: u16| {
        let setups = placement.groups_of(CoreId(core)).map(|id| {
            let turn = (id.0 - 1).checked_rem(leaders.len() as u64);
            let preferred_leader = turn.map_or(NodeId::NONE, |turn| leaders[turn as usize]);
            GroupSetup { id, founders: founders.to_vec(), preferred_leader }
        });
        setups.collect()
    };
    (0..placement.cores()).map(of_core).collect()
}

/// Returns each core's directories. Log directories are created only on the first start, so that a missing
/// log is noticed. Missing snapshots are noticed when a log needs them.
fn core_dirs(settings: &NodeSettings, identity: &Identity) -> Result<Vec<Disks<PathBuf>>, StartError> {
    let failed = |dir: &Path, error| StartError::Directory { dir: dir.to_owned(), error };
    let of_core = |core| Disks {
        log: settings.dir.join(format!("core-{core}")),
        snapshots: settings.dir.join(format!("snapshots-{core}")),
    };
    let dirs: Vec<Disks<PathBuf>> = (0..settings.cores).map(of_core).collect();
    for Disks { log, snapshots } in &dirs {
        if !log.is_dir() && identity.boot > 1 {
            let gone = "this log is missing. Restore the node's data, or rejoin as a new member with a new id. If \
             the node's first start was interrupted, remove the whole data directory";
            return Err(failed(log, io::Error::new(io::ErrorKind::NotFound, gone)));
        }
        for dir in [log, snapshots].into_iter().filter(|dir| !dir.is_dir()) {
            std::fs::create_dir(dir).map_err(|error| failed(dir, error))?;
        }
    }
    std::fs::File::open(&settings.dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| failed(&settings.dir, error))?;
    Ok(dirs)
}

// -- the directory writer --

/// The peer records, shared by the cores and the directory writer.
#[derive(Default)]
struct SharedPeers {
    memory: Mutex<PeersMemory>,
    /// There is something to save when convenient.
    changed: AtomicBool,
    /// Counts the changes that must be saved before their handshake continues. `urgent_saved` counts those
    /// saved.
    urgent: AtomicU64,
    urgent_saved: AtomicU64,
}

impl SharedPeers {
    fn lock(&self) -> MutexGuard<'_, PeersMemory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A shared copy of the cluster state in the directory.
#[derive(Default)]
struct ClusterState {
    level: Arc<AtomicU16>,
    saved_nodes: Mutex<SavedNodes>,
}

impl ClusterState {
    fn saved_nodes(&self) -> MutexGuard<'_, SavedNodes> {
        self.saved_nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn refresh(&self, directory: &NodeDirectory<RingDisk>) {
        self.level.store(directory.level(), Ordering::Release);
        *self.saved_nodes() = directory.saved_nodes().clone();
    }
}

enum WriterRequest {
    BeginLogs(Vec<u64>, ReplySender<Result<Vec<BootNames>, NodeError>>),
    Save(ReplySender<bool>),
    AddNode(PeerAddress, ReplySender<Result<(), AddNodeError>>),
    RemoveNode(NodeId, ReplySender<Result<(), RemoveNodeError>>),
    /// Saves a peer's gossip, and replies whether that succeeded.
    Learn(NodeId, Gossip, ReplySender<bool>),
    Stop,
}

/// The thread that locks and writes the data directory. Dropping this ends the thread.
pub(crate) struct DirectoryWriter {
    requests: Sender<WriterRequest>,
    thread: Option<JoinHandle<()>>,
}

impl DirectoryWriter {
    /// Runs [`NodeDirectory::begin_logs`] on the writer thread. Blocks.
    pub(crate) fn begin_logs(&self, ends: Vec<u64>) -> Result<Vec<BootNames>, StartError> {
        let (sender, begun) = reply();
        // The thread lives as long as `self`, unless it panicked; then there is no reply.
        let _ = self.requests.send(WriterRequest::BeginLogs(ends, sender));
        match begun.wait() {
            Some(names) => Ok(names?),
            None => Err(StartError::Executor {
                core: 0,
                error: io::Error::other("the directory writer thread exited"),
            }),
        }
    }
}

impl Drop for DirectoryWriter {
    fn drop(&mut self) {
        // The thread has already exited if the directory failed to open.
        let _ = self.requests.send(WriterRequest::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// How long to wait for a process that was just killed to let go of the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// How often non-urgent changes are saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

type OpenedDirectory = Result<(Identity, Placement, SavedNodes), StartError>;

fn run_writer(
    settings: &NodeSettings,
    (peers, known): (&SharedPeers, &ClusterState),
    opened: &Sender<OpenedDirectory>,
    requests: &Receiver<WriterRequest>,
) {
    let (_lock, mut directory) = match open_directory(settings) {
        Ok(open) => open,
        Err(error) => {
            let _ = opened.send(Err(error));
            return;
        }
    };
    *peers.lock() = directory.peers().clone();
    known.refresh(&directory);
    let found = (directory.identity(), directory.placement().clone(), directory.saved_nodes().clone());
    if opened.send(Ok(found)).is_err() {
        return;
    }
    loop {
        let request = requests.recv_timeout(SAVE_INTERVAL);
        let mut saved = true;
        if peers.changed.swap(false, Ordering::AcqRel) || matches!(request, Ok(WriterRequest::Save(_))) {
            let urgent = peers.urgent.load(Ordering::Acquire);
            let memory = peers.lock().clone();
            match directory.save_peers(&memory) {
                Ok(()) => peers.urgent_saved.store(urgent, Ordering::Release),
                Err(error) => {
                    tracing::error!(%error, "cannot save the peers file");
                    saved = false;
                }
            }
        }
        match request {
            Ok(WriterRequest::Save(reply)) => reply.send(saved),
            Ok(WriterRequest::BeginLogs(ends, reply)) => reply.send(directory.begin_logs(&ends)),
            Ok(WriterRequest::AddNode(node, reply)) => {
                let added = add_node(&mut directory, node);
                known.refresh(&directory);
                reply.send(added);
            }
            Ok(WriterRequest::RemoveNode(node, reply)) => {
                let removed = remove_node(&mut directory, node);
                known.refresh(&directory);
                reply.send(removed);
            }
            Ok(WriterRequest::Learn(by, gossip, reply)) => {
                let learned = learn(&mut directory, by, &gossip);
                known.refresh(&directory);
                let saved = learned.inspect_err(
                    |error| tracing::error!(%error, "cannot save the cluster's level or node list"),
                );
                reply.send(saved.is_ok());
            }
            Err(RecvTimeoutError::Timeout) => {}
            Ok(WriterRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn add_node(directory: &mut NodeDirectory<RingDisk>, node: PeerAddress) -> Result<(), AddNodeError> {
    let mut saved_nodes = directory.saved_nodes().clone();
    if saved_nodes.removed().contains(&node.node) {
        return Err(AddNodeError::Removed { node: node.node });
    }
    if !saved_nodes.add_at(directory.level(), node) {
        return Err(AddNodeError::TooMany { max: added_max(directory.level()) });
    }
    directory.save_nodes(&saved_nodes).map_err(|error| {
        tracing::error!(%error, "cannot save the added node");
        AddNodeError::NotSaved
    })
}

fn remove_node(directory: &mut NodeDirectory<RingDisk>, node: NodeId) -> Result<(), RemoveNodeError> {
    let mut saved_nodes = directory.saved_nodes().clone();
    if !saved_nodes.remove(node) {
        return Err(RemoveNodeError::TooMany { max: REMOVED_MAX });
    }
    directory.save_nodes(&saved_nodes).map_err(|error| {
        tracing::error!(%error, "cannot save the removal of a node");
        RemoveNodeError::NotSaved
    })
}

fn learn(directory: &mut NodeDirectory<RingDisk>, by: NodeId, gossip: &Gossip) -> Result<(), NodeError> {
    if gossip.level > directory.level() {
        directory.raise_level(gossip.level)?;
        tracing::info!(level = gossip.level, "the cluster was upgraded");
    }
    let mut saved_nodes = directory.saved_nodes().clone();
    merge_gossip(&mut saved_nodes, by, gossip);
    directory.save_nodes(&saved_nodes)
}

/// Returns true if the list changed.
fn merge_gossip(saved_nodes: &mut SavedNodes, by: NodeId, gossip: &Gossip) -> bool {
    let before = saved_nodes.version();
    // Removals beyond the list's limit are known only to the nodes that made them.
    gossip.removed.iter().for_each(|node| _ = saved_nodes.remove(*node));
    let learned = gossip.nodes.iter().filter(|node| saved_nodes.learn(gossip.level, node, by)).count();
    learned > 0 || saved_nodes.version() != before
}

fn open_directory(settings: &NodeSettings) -> Result<(DirectoryLock, NodeDirectory<RingDisk>), StartError> {
    let lock = DirectoryLock::acquire(&settings.dir, LOCK_TIMEOUT)?;
    let occupied = has_subdirectories(&settings.dir)?;
    // Occasional small writes justify neither registered buffers nor probing the disk.
    let durable_writes = logdrive_wal::DurableWrites::Dsync;
    let options = RingOptions { buffers: 0, queue_entries: 8, durable_writes, ..RingOptions::default() };
    let disk = RingDisk::open(&settings.dir, options).map_err(|error| StartError::ring(0, error))?;
    let founders: Vec<NodeId> = match settings.join {
        true => Vec::new(),
        false => settings.nodes.iter().map(|n| n.node).collect(),
    };
    let start = Start {
        cluster: settings.cluster,
        node: settings.node,
        cores: settings.cores,
        groups: settings.groups,
        bootstrap: settings.bootstrap || settings.join,
        founders: &founders,
        incarnation: random(0) | 1,
        boot_name: BootName(random(1).max(1)),
        occupied,
    };
    Ok((lock, NodeDirectory::open(disk, &start)?))
}

// -- handshakes --

/// This node's identity and its records of other nodes, shared by the handshakes of all cores.
pub(crate) struct NodeIdentity {
    identity: Identity,
    /// Each core's boot names and log ends. Set before the first handshake.
    names: OnceLock<Vec<BootNames>>,
    cores: u16,
    known_nodes: Arc<KnownNodes>,
    peers: Arc<SharedPeers>,
    known: Arc<ClusterState>,
    requests: Sender<WriterRequest>,
}

/// The peer records could not be saved, so no peer can be accepted.
#[derive(Debug, thiserror::Error)]
#[error("cannot save the peers file")]
pub(crate) struct NotSaved;

/// Why a peer's gossip could not be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LearnError {
    /// The disk failed.
    #[error("cannot save the cluster's level or node list")]
    NotSaved,
    /// A newer build raised the level.
    #[error(
        "the cluster is at level {level}, but this build supports levels up to {LEVEL_MAX}: run the same \
         version as the other nodes"
    )]
    LaterLevel { level: u16 },
}

impl NodeIdentity {
    /// Sets the boot names once all logs are open.
    pub(crate) fn begin(&self, names: Vec<BootNames>) {
        // Once, when the node starts.
        let _ = self.names.set(names);
    }

    fn names(&self, core: CoreId) -> &BootNames {
        let names = self.names.get().and_then(|names| names.get(usize::from(core.0)));
        names.unwrap_or(&self.identity.names)
    }

    /// Builds the `Hello` from a local core to a peer core.
    pub(crate) fn hello(&self, core: CoreId, durable_end: u64, to_node: NodeId, to_core: CoreId) -> Hello {
        Hello {
            versions: versions_at(self.level()),
            cluster: self.identity.cluster,
            node: self.identity.node,
            core,
            cores: self.cores,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            names: *self.names(core),
            durable_end,
            to_node,
            to_core,
            remembered: self.peers.lock().remembered(to_node, to_core),
        }
    }

    /// Builds the introduction that follows a `Hello`.
    pub(crate) fn introduction(&self, is_announcement: bool) -> Introduction {
        let own = self.known_nodes.configured().into_iter().find(|node| node.node == self.identity.node);
        let (peer, client) = own.map_or_else(Default::default, |own| (own.peer, own.client));
        let list_version = self.known.saved_nodes().version();
        Introduction {
            level: self.level(),
            is_announcement,
            forwards_requests: false,
            is_new: self.is_new(),
            wants_echo_delay: true,
            list_version,
            peer,
            client,
        }
    }

    /// Whether this node is a founder that has never connected to a peer.
    pub(crate) fn is_new(&self) -> bool {
        !self.known.saved_nodes().roster.founders.is_empty() && self.peers.lock().is_empty()
    }

    /// The cluster level stored in the directory.
    pub(crate) fn level(&self) -> u16 {
        self.known.level.load(Ordering::Acquire)
    }

    /// Builds gossip that lists all known and removed nodes.
    pub(crate) fn to_gossip(&self) -> Gossip {
        let configured = self.known_nodes.configured();
        let saved_nodes = self.known.saved_nodes();
        Gossip {
            bulletin: None,
            level: self.level(),
            nodes: saved_nodes.to_gossip(&configured),
            removed: saved_nodes.removed().iter().copied().collect(),
        }
    }

    /// Saves a peer's gossip and updates the known nodes. Returns true if anything was new.
    pub(crate) async fn learn(&self, by: NodeId, mut gossip: Gossip) -> Result<bool, LearnError> {
        if gossip.level > LEVEL_MAX {
            return Err(LearnError::LaterLevel { level: gossip.level });
        }
        let configured = self.known_nodes.configured();
        let is_configured =
            |node: &GossipNode| configured.iter().any(|known| known.node == node.address.node);
        gossip.nodes.retain(|node| node.version > 0 || !is_configured(node));
        // A node never removes itself. It learns of its removal when peers refuse its handshakes.
        gossip.removed.retain(|node| *node != self.identity.node);
        let is_new =
            gossip.level > self.level() || merge_gossip(&mut self.known.saved_nodes().clone(), by, &gossip);
        if is_new {
            let (sender, saved) = reply();
            self.requests.send(WriterRequest::Learn(by, gossip, sender)).map_err(|_| LearnError::NotSaved)?;
            if saved.await != Some(true) {
                return Err(LearnError::NotSaved);
            }
            self.known_nodes.merge(&self.known.saved_nodes());
        }
        Ok(is_new)
    }

    /// Durably records an added node.
    pub(crate) async fn add_node(&self, node: PeerAddress) -> Result<(), AddNodeError> {
        let (sender, saved) = reply();
        self.requests.send(WriterRequest::AddNode(node, sender)).map_err(|_| AddNodeError::NotSaved)?;
        saved.await.unwrap_or(Err(AddNodeError::NotSaved))
    }

    /// Durably records a removal and updates the known nodes.
    pub(crate) async fn remove_node(&self, node: NodeId) -> Result<(), RemoveNodeError> {
        let (sender, saved) = reply();
        self.requests.send(WriterRequest::RemoveNode(node, sender)).map_err(|_| RemoveNodeError::NotSaved)?;
        saved.await.unwrap_or(Err(RemoveNodeError::NotSaved))?;
        self.known_nodes.merge(&self.known.saved_nodes());
        Ok(())
    }

    /// Checks a peer's greeting and returns the negotiated frame version.
    ///
    /// An unknown node is accepted if its node list is at least as new as ours. Only members receive the
    /// list, and ours may predate that node's addition.
    pub(crate) fn judge(
        &self,
        greeting: &Greeting,
        durable_end: u64,
        dialled: Option<(NodeId, CoreId)>,
    ) -> Result<u16, Reject> {
        let Greeting { hello, introduction } = greeting;
        if hello.cluster == self.identity.cluster && self.known_nodes.is_removed(hello.node) {
            return Err(Reject::Removed { node: hello.node });
        }
        let mut members = self.known_nodes.ids();
        let own_list = self.known.saved_nodes().version().max(1);
        if introduction.as_ref().is_some_and(|introduction| introduction.list_version >= own_list) {
            members.push(hello.node);
        }
        let own = Own {
            cluster: self.identity.cluster,
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            names: self.names(hello.to_core),
            cores: self.cores,
            durable_end,
            members: &members,
            dialled,
        };
        let peers = self.peers.lock();
        judge(&own, &peers, hello)?;
        if !peers.has_room_for(hello.node) {
            return Err(Reject::UnknownNode { node: hello.node });
        }
        drop(peers);
        let ours = versions_at(self.level());
        ours.highest_common(hello.versions).ok_or(Reject::VersionMismatch {
            ours_min: ours.min,
            ours_max: ours.max,
            theirs_min: hello.versions.min,
            theirs_max: hello.versions.max,
        })
    }

    /// Records an admitted peer, and waits for the save if the handshake depends on it.
    pub(crate) async fn remember(&self, hello: &Hello) -> Result<(), NotSaved> {
        {
            let mut memory = self.peers.lock();
            match memory.remember(hello) {
                Remember::Unchanged => {}
                Remember::Later => self.peers.changed.store(true, Ordering::Release),
                Remember::Now => {
                    self.peers.urgent.fetch_add(1, Ordering::AcqRel);
                }
            }
        }
        // Another core's handshake may have made the change and still be waiting for the save. Wait for it
        // too.
        let urgent = self.peers.urgent.load(Ordering::Acquire);
        if self.peers.urgent_saved.load(Ordering::Acquire) >= urgent {
            return Ok(());
        }
        let (sender, saved) = reply();
        self.requests.send(WriterRequest::Save(sender)).map_err(|_| NotSaved)?;
        if saved.await == Some(true) { Ok(()) } else { Err(NotSaved) }
    }

    /// Remembers how far a peer's log was durable in one of its boots.
    pub(crate) fn remember_end(&self, node: NodeId, core: CoreId, boot: u64, durable_end: u64) {
        let change = self.peers.lock().remember_end(node, core, boot, durable_end);
        if change != Remember::Unchanged {
            self.peers.changed.store(true, Ordering::Release);
        }
    }
}

impl From<NodeError> for StartError {
    fn from(error: NodeError) -> StartError {
        StartError::Node(Box::new(error))
    }
}
