//! The thread that locks and writes the data directory.
//!
//! Writing the directory's files blocks and uses a disk that belongs to one thread. All cores share the peer records in memory. The
//! writer saves them on request, and with the manifest once a second if they have changed.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use logdrive_shard::{Moment, NodeId};
use logdrive_wal::{DiskBackend, RingDisk, RingOptions};

use super::drives::{Stage, note_boot, relink};
use super::program::KnownProgram;
use super::verify::{Checker, verify};
use crate::core::DiskStore;
use crate::ids::PeerAddress;
use crate::node::{
    CoreFiles, DirectoryLock, Identity, Inventory, NodeDirectory, NodeError, PeersMemory, Placement,
    SavedNodes, Start, Times, added_max, check_program, has_subdirectories,
};
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError};
use crate::runtime::base::drives::Wanted;
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::{ReplySender, reply};
use crate::runtime::resize::{arrange, resize};
use crate::wire::gossip::{Gossip, REMOVED_MAX};
use crate::wire::history::Standing;
use crate::wire::program::Build;
use crate::wire::{BootName, BootNames, CoresChange};

/// The peer records, shared by the cores and the directory writer.
#[derive(Default)]
pub(crate) struct SharedPeers {
    pub(super) memory: Mutex<PeersMemory>,
    /// There is something to save when convenient.
    pub(super) changed: AtomicBool,
    /// Counts the changes that must be saved before their handshake continues. `urgent_saved` counts those
    /// saved.
    pub(super) urgent: AtomicU64,
    pub(super) urgent_saved: AtomicU64,
    times: Mutex<Times>,
    /// The times are worth saving. On an idle node they only advance in memory.
    pub(super) has_new_times: AtomicBool,
    pub(crate) program: KnownProgram,
}

impl SharedPeers {
    pub(super) fn new(program: KnownProgram) -> SharedPeers {
        SharedPeers { program, ..SharedPeers::default() }
    }

    /// The nodes with which this one has ever completed a handshake.
    pub(crate) fn met(&self) -> Vec<NodeId> {
        self.lock().incarnations().map(|(node, _)| node).collect()
    }

    pub(crate) fn times(&self) -> MutexGuard<'_, Times> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note_backup(&self, unix_ms: u64) {
        self.times().backup_ms = unix_ms;
        self.save_times_soon();
    }

    pub(crate) fn save_times_soon(&self) {
        self.has_new_times.store(true, Ordering::Release);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PeersMemory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A shared copy of the cluster state in the directory.
#[derive(Default)]
pub(super) struct ClusterState {
    pub(super) level: Arc<AtomicU16>,
    pub(super) log_base: AtomicU64,
    pub(super) cores_changes: OnceLock<Vec<CoresChange>>,
    saved_nodes: Mutex<SavedNodes>,
    standing: Mutex<Standing>,
    /// The directory was a copy when the node started.
    pub(super) was_copy: AtomicBool,
    /// The fingerprint of the restore that created the directory, if one did.
    pub(super) restore: OnceLock<u64>,
}

impl ClusterState {
    /// The machine reads `level` too.
    pub(super) fn new(level: Arc<AtomicU16>) -> ClusterState {
        level.store(0, Ordering::Release);
        ClusterState { level, ..ClusterState::default() }
    }

    pub(super) fn saved_nodes(&self) -> MutexGuard<'_, SavedNodes> {
        self.saved_nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn standing(&self) -> MutexGuard<'_, Standing> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn refresh(&self, directory: &NodeDirectory<RingDisk>) {
        *self.standing() = directory.standing().clone();
        self.level.store(directory.level(), Ordering::Release);
        self.cores_changes.get_or_init(|| directory.cores_changes().to_vec());
        self.log_base.store(directory.log_base(), Ordering::Release);
        *self.saved_nodes() = directory.saved_nodes().clone();
    }
}

pub(super) enum WriterRequest {
    BeginLogs(Vec<u64>, Vec<CoreFiles>, ReplySender<Result<Vec<BootNames>, NodeError>>),
    /// See [`Recorder::keep`].
    Keep(Vec<CoreFiles>, bool, ReplySender<()>),
    Save(ReplySender<bool>),
    SaveAgreement(ReplySender<Result<(), NodeError>>),
    AddNode(PeerAddress, ReplySender<Result<(), AddNodeError>>),
    RemoveNode(NodeId, ReplySender<Result<(), RemoveNodeError>>),
    /// Saves a peer's gossip, and replies whether that succeeded.
    Learn(NodeId, Gossip, ReplySender<bool>),
    EndCopy(ReplySender<Result<(), NodeError>>),
    Stand(StandingChange, ReplySender<Result<(), NodeError>>),
    Stop,
}

/// Gets the standing that is saved, and returns a new one if that is to change.
pub(super) type StandingChange = Box<dyn FnOnce(&Standing) -> Option<Standing> + Send>;

/// The thread that locks and writes the data directory. Dropping this ends the thread.
pub(crate) struct DirectoryWriter {
    pub(super) requests: Sender<WriterRequest>,
    pub(super) thread: Option<JoinHandle<()>>,
}

/// Lets another thread keep the directory's files up to date.
pub(crate) struct Recorder(Sender<WriterRequest>);

impl Recorder {
    /// Runs [`NodeDirectory::mend`] and [`NodeDirectory::record`] on the writer thread. Blocks.
    pub(crate) fn keep(&self, cores: Vec<CoreFiles>, reads_files: bool) {
        let (sender, kept) = reply();
        // If the writer has stopped, there is no reply.
        let _ = self.0.send(WriterRequest::Keep(cores, reads_files, sender));
        kept.wait();
    }
}

impl DirectoryWriter {
    pub(crate) fn recorder(&self) -> Recorder {
        Recorder(self.requests.clone())
    }

    /// Runs [`NodeDirectory::begin_logs`] and [`NodeDirectory::record`] on the writer thread. Blocks.
    pub(crate) fn begin_logs(
        &self,
        ends: Vec<u64>,
        cores: Vec<CoreFiles>,
    ) -> Result<Vec<BootNames>, StartError> {
        let (sender, begun) = reply();
        // The thread lives as long as `self`, unless it panicked; then there is no reply.
        let _ = self.requests.send(WriterRequest::BeginLogs(ends, cores, sender));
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

/// Non-urgent changes are saved after this long without a request, as when the watch of the files waits for another drive.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// The least time between two saves of the times.
const TIMES_INTERVAL: Duration = Duration::from_secs(5);

/// The flag says whether the directory is a copy that awaits its recovery.
type OpenedDirectory = Result<(Identity, Placement, SavedNodes, bool), StartError>;

pub(super) fn run_writer(
    settings: &NodeSettings,
    (from_copies, store, wanted): (Option<&str>, Option<DiskStore>, &Wanted),
    (peers, known): (&SharedPeers, &ClusterState),
    opened: &Sender<OpenedDirectory>,
    requests: &Receiver<WriterRequest>,
) {
    let (has_store, mut is_failing) = (store.is_some(), false);
    let (_lock, mut directory, is_copy) =
        match open_directory(settings, wanted, from_copies, store, &peers.program.build) {
            Ok(open) => open,
            Err(error) => {
                let _ = opened.send(Err(error));
                return;
            }
        };
    *peers.lock() = directory.peers().clone();
    *peers.times() = directory.read_times();
    directory.read_agreement().inspect(|stored| peers.program.load(stored));
    known.was_copy.store(is_copy, Ordering::Release);
    known.refresh(&directory);
    directory.restore().inspect(|fingerprint| _ = known.restore.set(*fingerprint));
    let found =
        (directory.identity(), directory.placement().clone(), directory.saved_nodes().clone(), is_copy);
    if opened.send(Ok(found)).is_err() {
        return;
    }
    let mut times_due = Moment(0);
    loop {
        let request = requests.recv_timeout(SAVE_INTERVAL);
        let is_quiet = matches!(request, Ok(WriterRequest::Keep(..)) | Err(_)) && clock::now() >= times_due;
        if (is_quiet || matches!(request, Ok(WriterRequest::Stop)))
            && peers.has_new_times.swap(false, Ordering::AcqRel)
        {
            let times = peers.times().clone();
            // Only reports use them.
            let _ = directory.save_times(&times);
            times_due = clock::now().after(TIMES_INTERVAL);
        }
        let mut saved = true;
        let urgent = peers.urgent.load(Ordering::Acquire);
        // The handshakes of all cores wait here at once. If each cost a write, the last ones would time out.
        let is_due = match request {
            Ok(WriterRequest::Save(_)) => peers.urgent_saved.load(Ordering::Acquire) < urgent,
            Ok(WriterRequest::Learn(..)) => false,
            _ => peers.changed.load(Ordering::Acquire),
        };
        if is_due {
            peers.changed.swap(false, Ordering::AcqRel);
            let memory = peers.lock().clone();
            match directory.save_peers(&memory) {
                Ok(()) => peers.urgent_saved.store(urgent, Ordering::Release),
                Err(error) => {
                    tracing::error!(%error, "cannot save the peers file");
                    saved = false;
                }
            }
        }
        let agreed = peers.program.agreement().map_or(Ok(()), |known| directory.save_agreement(&known));
        match request {
            Ok(WriterRequest::Save(reply)) => reply.send(saved),
            Ok(WriterRequest::SaveAgreement(reply)) => reply.send(agreed),
            Ok(WriterRequest::BeginLogs(ends, cores, reply)) => {
                reply.send(directory.record(cores, has_store).and_then(|()| directory.begin_logs(&ends)));
            }
            Ok(WriterRequest::Keep(cores, reads_files, _done)) => {
                let kept = directory.mend(reads_files).and(directory.record(cores, has_store)).and(agreed);
                if let (false, Err(error)) = (std::mem::replace(&mut is_failing, kept.is_err()), kept) {
                    tracing::error!(%error, "cannot write the node's files; will keep trying");
                }
            }
            Ok(WriterRequest::EndCopy(reply)) => reply.send(directory.end_copy()),
            Ok(WriterRequest::Stand(change, reply)) => {
                let saved = change(directory.standing()).map_or(Ok(()), |new| directory.save_standing(new));
                known.refresh(&directory);
                reply.send(saved);
            }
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
pub(super) fn merge_gossip(saved_nodes: &mut SavedNodes, by: NodeId, gossip: &Gossip) -> bool {
    let before = saved_nodes.version();
    // Removals beyond the list's limit are known only to the nodes that made them.
    gossip.removed.iter().for_each(|node| _ = saved_nodes.remove(*node));
    let learned = gossip.nodes.iter().filter(|node| saved_nodes.learn(gossip.level, node, by)).count();
    learned > 0 || saved_nodes.version() != before
}

fn open_directory(
    settings: &NodeSettings,
    wanted: &Wanted,
    from_copies: Option<&str>,
    store: Option<DiskStore>,
    build: &Build,
) -> Result<(DirectoryLock, NodeDirectory<RingDisk>, bool), StartError> {
    let (lock, occupied) =
        lock_directory(settings, wanted, Checker::Start { from_copies, store: store.as_ref() })?;
    check_program(&settings.dir, build)?;
    let disk = open_disk(settings)?;
    let mut directory = with_start(settings, occupied, |start| NodeDirectory::open(disk, start))?;
    let boot = directory.identity().boot;
    store.iter().for_each(|store| store.set_id(directory.store_id()));
    // A drive that gets its first part must not have an older boot from earlier use.
    note_boot(settings, wanted, directory.placement().cores(), boot, Stage::BeforeMoves)?;
    resize(settings, wanted, &mut directory, store.as_ref())?;
    note_boot(settings, wanted, settings.cores, boot, Stage::AfterMoves)?;
    let is_copy = directory.adopt_copy(from_copies)?;
    if is_copy {
        tracing::warn!(
            "this node was started from a copy of its directory, and serves nothing until the cluster is recovered: start the \
             other copies under the same name, then run `logdrive recover`"
        );
    }
    Ok((lock, directory, is_copy))
}

/// Writes the files of a first start.
pub(crate) fn create_directory(settings: &NodeSettings) -> Result<(), StartError> {
    let (_lock, occupied) = lock_directory(settings, &Wanted::default(), Checker::Bystander)?;
    let disk = open_disk(settings)?;
    Ok(with_start(settings, occupied, |start| NodeDirectory::create(disk, start))?)
}

/// Moves the parts of a directory that has an identity to their drives, and counts no boot.
pub(crate) fn move_parts(
    settings: &NodeSettings,
    wanted: &Wanted,
    from_copies: Option<&str>,
) -> Result<(), StartError> {
    let _lock = lock_directory(settings, wanted, Checker::Start { from_copies, store: None })?;
    let Inventory { cores, boot, .. } = Inventory::read(&settings.dir, from_copies)?;
    note_boot(settings, wanted, cores.len() as u16, boot, Stage::BeforeMoves)?;
    arrange(settings, wanted, cores.len() as u16)
}

/// Locks and verifies the directory. The flag is [`Start::occupied`].
fn lock_directory(
    settings: &NodeSettings,
    wanted: &Wanted,
    checker: Checker<'_>,
) -> Result<(DirectoryLock, bool), StartError> {
    let lock = DirectoryLock::acquire(&settings.dir, LOCK_TIMEOUT)?;
    let occupied = has_subdirectories(&settings.dir)?;
    let check = || with_start(settings, occupied, |start| verify(settings, wanted, start, checker));
    check()?;
    // Only then can the store find its files.
    relink(&settings.dir, wanted)?.then(check).transpose()?;
    Ok((lock, occupied))
}

/// This writes the lock file, so it comes after the checks: a refused start changes nothing.
fn open_disk(settings: &NodeSettings) -> Result<RingDisk, StartError> {
    // Occasional small writes justify neither a ring nor probing the disk.
    let durable_writes = logdrive_wal::DurableWrites::Dsync;
    let options = RingOptions { buffers: 0, queue_entries: 8, durable_writes, ..RingOptions::default() };
    RingDisk::open_with(&settings.dir, options, DiskBackend::Threads)
        .map_err(|error| StartError::ring(0, error))
}

/// Calls `open` with the parameters of a start with these settings.
pub(crate) fn with_start<T>(
    settings: &NodeSettings,
    occupied: bool,
    open: impl FnOnce(&Start<'_>) -> T,
) -> T {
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
    open(&start)
}

/// An unpredictable number, derived from the standard library's system randomness.
pub(crate) fn random(salt: u64) -> u64 {
    RandomState::new().hash_one(salt)
}
