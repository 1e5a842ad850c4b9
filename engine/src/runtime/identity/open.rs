//! Opens the data directory when a node starts.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU16;
use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock};

use logdrive_shard::NodeId;

use super::directory_writer::{ClusterState, DirectoryWriter, SharedPeers, run_writer};
use super::drives::check_wanted;
use super::known_nodes::KnownNodes;
use super::locations::Locations;
use super::node_identity::NodeIdentity;
use super::program::KnownProgram;
use crate::api::CoreSettings;
use crate::core::{DiskStore, Disks, GroupSetup};
use crate::ids::CoreId;
use crate::node::{Identity, Placement};
use crate::runtime::base::dirs::dirs_of_core;
use crate::runtime::base::drives::{Directories, Wanted};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::wire::program::Build;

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
    /// The directory is a copy that awaits its recovery.
    pub(crate) is_copy: bool,
}

/// Locks and opens the data directory, creating it on a first start, increments the boot counter, and gives it the configured
/// drives and number of cores. Blocks.
pub(crate) fn open(
    settings: &NodeSettings,
    directories: &Directories,
    from_copies: Option<String>,
    store: Option<DiskStore>,
    build: &Build,
) -> Result<OpenedNode, StartError> {
    let mut wanted = Wanted::new(&settings.dir, directories)?;
    wanted.store.take_if(|_| store.is_none());
    if !settings.dir.exists() {
        // The lock would create it.
        check_wanted(settings, &wanted)?;
    }
    let program = KnownProgram::new(build, store.as_ref().and_then(|it| it.settings().declaration.as_ref()));
    let known = Arc::new(ClusterState::new(program.gate.level().clone()));
    let peers = Arc::new(SharedPeers::new(program));
    let (requests, inbox) = channel();
    let (sender, opened) = channel();
    let (thread_settings, thread_peers, thread_known) = (settings.clone(), peers.clone(), known.clone());
    let thread = std::thread::Builder::new()
        .name(format!("logdrive-{}-keeper", settings.node))
        .spawn(move || {
            run_writer(
                &thread_settings,
                (from_copies.as_deref(), store, &wanted),
                (&thread_peers, &thread_known),
                &sender,
                &inbox,
            )
        })
        .map_err(|error| StartError::Directory { dir: settings.dir.clone(), error })?;
    let writer = DirectoryWriter { requests: requests.clone(), thread: Some(thread) };
    // The thread answers once, or it panicked.
    let Ok(opened) = opened.recv() else {
        let error = io::Error::other("the thread that opens the directory panicked");
        return Err(StartError::Directory { dir: settings.dir.clone(), error });
    };
    let (identity, placement, saved_nodes, is_copy) = opened?;
    let dirs = core_dirs(settings)?;
    let locations = Locations::new(&placement);
    let known_nodes = Arc::new(KnownNodes::new(&settings.nodes, &saved_nodes));
    let level = known.level.clone();
    let (cores, names) = (settings.cores, OnceLock::new());
    let memory = NodeIdentity {
        identity,
        names,
        has_groups: false.into(),
        cores,
        known_nodes: known_nodes.clone(),
        peers,
        known,
        requests,
    };
    let spread = memory.spread_groups(settings.groups);
    let groups = groups(&placement, &saved_nodes.roster.founders, &settings.core, spread);
    Ok(OpenedNode { identity, memory, writer, locations, groups, dirs, known_nodes, level, is_copy })
}

/// Computes each core's groups. Every group has a slot on every node, so any node
/// can become a member at any time. The founders are every group's initial voters, and preferred leaders
/// rotate among those with the highest priority.
fn groups(
    placement: &Placement,
    founders: &[NodeId],
    settings: &CoreSettings,
    spread: u64,
) -> Vec<Vec<GroupSetup>> {
    let leaders = settings.most_wanted(founders);
    let of_core = |core: u16| {
        let setups = placement.groups_of(CoreId(core)).map(|id| {
            let turn = Placement::leader_turn(id, leaders.len(), spread);
            let preferred_leader = turn.map_or(NodeId::NONE, |turn| leaders[turn]);
            GroupSetup { id, founders: founders.to_vec(), preferred_leader }
        });
        setups.collect()
    };
    (0..placement.cores()).map(of_core).collect()
}

/// Returns each core's directories, and creates those that the verification allows to be missing.
fn core_dirs(settings: &NodeSettings) -> Result<Vec<Disks<PathBuf>>, StartError> {
    let failed = |dir: &Path, error| StartError::Directory { dir: dir.to_owned(), error };
    let dirs: Vec<Disks<PathBuf>> =
        (0..settings.cores).map(|core| dirs_of_core(&settings.dir, core)).collect();
    for Disks { log, snapshots } in &dirs {
        for dir in [log, snapshots].into_iter().filter(|dir| !dir.is_dir()) {
            std::fs::create_dir(dir).map_err(|error| failed(dir, error))?;
        }
    }
    std::fs::File::open(&settings.dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|error| failed(&settings.dir, error))?;
    Ok(dirs)
}
