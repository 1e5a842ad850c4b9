//! What a node checks and claims before it starts: its settings, io_uring, locked memory and its address.

use std::net::TcpListener;
use std::time::Duration;

use logdrive_shard::{NodeId, VOTERS_MAX};
use logdrive_wal::{DiskBackend, RingDisk};

use super::locked_memory;
use super::pinning::pinned_cpus;
use super::start_options::StartOptions;
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::{SettingsError, StartError};

/// The maximum number of configured groups: as many as one handshake can list for a core.
pub const GROUPS_MAX: u64 = crate::wire::handshake::HELLO_GROUPS_MAX as u64;

/// Everything that can refuse a start before the directory is touched. Returns the back end for the node's disks, which is still `Auto`
/// if io_uring seems to work: a ring may yet find no locked memory.
pub(super) fn check_machine(
    settings: &NodeSettings,
    options: &StartOptions,
) -> Result<DiskBackend, StartError> {
    check(settings)?;
    if options.disk_backend == DiskBackend::Threads {
        return Ok(DiskBackend::Threads);
    }
    let available = RingDisk::check_available().map_err(|error| StartError::ring(0, error));
    match available.and_then(|()| locked_memory::check(settings, options.glommio)) {
        Ok(()) => Ok(options.disk_backend),
        Err(refusal) => options.disk_backend.fall_back(refusal),
    }
}

pub(crate) fn check(settings: &NodeSettings) -> Result<(), SettingsError> {
    if settings.node == NodeId::NONE || settings.nodes.iter().any(|n| n.node == NodeId::NONE) {
        return Err(SettingsError::NodeZero);
    }
    if settings.cluster == 0 {
        return Err(SettingsError::ClusterZero);
    }
    if !settings.nodes.iter().any(|n| n.node == settings.node) {
        return Err(SettingsError::SelfMissing { node: settings.node });
    }
    let mut ids: Vec<NodeId> = settings.nodes.iter().map(|n| n.node).collect();
    ids.sort_unstable();
    if let Some(twice) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(SettingsError::DuplicateNode { node: twice[0] });
    }
    if ids.len() > VOTERS_MAX {
        return Err(SettingsError::TooManyNodes { nodes: ids.len(), max: VOTERS_MAX });
    }
    if settings.cores == 0 {
        return Err(SettingsError::NoCores);
    }
    if !(1..=GROUPS_MAX).contains(&settings.groups) {
        return Err(SettingsError::Groups { groups: settings.groups, max: GROUPS_MAX });
    }
    settings.core.clone().checked()?;
    if let Some(first) = settings.pin_from {
        pinned_cpus(first, settings.cores)?;
    }
    Ok(())
}

/// How long to retry an address that is in use. The kernel needs a moment to finish the I/O of an engine that
/// just stopped.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(1);
/// All cores of all peers may dial at once.
const LISTEN_BACKLOG: i32 = 4_096;
const LISTEN_RETRY: Duration = Duration::from_millis(20);

pub(super) fn listen(settings: &NodeSettings) -> Result<TcpListener, StartError> {
    let mut tries = LISTEN_TIMEOUT.as_millis() / LISTEN_RETRY.as_millis();
    let listener = loop {
        let bound = match &settings.listener {
            Some(listener) => listener.try_clone(),
            None => TcpListener::bind(settings.listen),
        };
        match bound {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse && tries > 0 => {
                tries -= 1;
                std::thread::sleep(LISTEN_RETRY);
            }
            bound => break bound,
        }
    };
    let listener = listener.and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
    let listener =
        listener.and_then(|listener| Ok(rustix::net::listen(&listener, LISTEN_BACKLOG).map(|()| listener)?));
    listener.map_err(|error| StartError::Listen { address: settings.listen, error })
}
