//! Creating a node's data directory from a backup.
//!
//! A restore only writes files, and knows nothing of the state machine. Each voter gets its group's snapshot and entries, and a last entry
//! that refounds the group. At its first start, the node applies them as after any restart, and begins a new log from the result.

mod error;
mod group;
mod layout;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive_shard::{GroupId, NodeId};
use logdrive_wal::offline::check_extent;
use logdrive_wal::{Disk, DiskBackend, DurableWrites, Extent, RingDisk, RingOptions};

pub use self::error::RestoreError;
use self::error::cannot_write;
use self::group::{CoreWriter, NewGroup};
use self::layout::Layout;
use super::base::dirs::dirs_of_core;
use super::base::drives::{Directories, Sites, Wanted};
use super::base::settings::NodeSettings;
use super::base::start_error::{SettingsError, StartError};
use super::executor::clock;
use super::identity::directory_writer::random;
use super::identity::drives::{check_wanted, sites};
use super::lifecycle::checks::check;
use super::resize::{create_part, remove_part};
use crate::api::is_system_group;
use crate::core::{Disks, RestoredLog, RestoredReplica};
use crate::ids::CoreId;
use crate::maintenance::archive::{BackupInfo, GroupBackup, Reader};
use crate::node::{CoreFiles, DirectoryLock, Restoring, Start};
use crate::wire::BootName;
use crate::wire::groups::GroupOrigin;

/// How long to wait for a restore that was just killed to let go of the directory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// A log's record of an entry is at most this many times as long as the entry is in a backup.
const RECORD_GROWTH_MAX: u64 = 6;

/// What to restore. All nodes of the new cluster need the same options, except for `directories` and `memory_bytes`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The number of the backup. Default: the newest.
    pub backup: Option<u64>,
    /// The number of voters of each group. Default: all nodes, as in a bootstrap.
    pub replicas: Option<usize>,
    /// The voters of some groups, in place of `replicas`. Only nodes of the settings count.
    #[doc(hidden)]
    pub voters: BTreeMap<GroupId, Vec<NodeId>>,
    /// A payload that each [system group](crate::api::SYSTEM_GROUPS) applies last. With the catalog, pass its encoded `Command::Restored`.
    pub system_entry: Option<Vec<u8>>,
    /// This node's other drives, as in [`StartOptions::directories`](crate::runtime::StartOptions::directories).
    pub directories: Directories,
    /// This node's memory, if its state machine is not on disk. The restore is refused if the snapshots of its groups are larger.
    pub memory_bytes: Option<u64>,
}

/// A finished restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The backup.
    pub backup: BackupInfo,
    /// The number of groups that this node has, without system groups.
    pub groups: u64,
    /// The size of this node's groups in the backup.
    pub bytes: u64,
    /// Nothing was written, because an earlier call had finished the same restore.
    pub was_done: bool,
}

/// Creates the data directory of one node of a **new** cluster from a backup in `backups`. Call it for each of [`NodeSettings::nodes`], and
/// then start them without `bootstrap`. It blocks, and calls `progress` with the bytes done and the total.
///
/// The settings need a cluster id that was never used, and the backup's number of configured groups. Nodes, cores and addresses are free.
/// The state machine must read the old one's snapshots and entries; one on disk starts with an empty store.
///
/// `backups` may also be one snapshot file, such as a state that a recovery has set aside. It becomes the only configured group.
///
/// It verifies the whole backup, including the groups of other nodes. After an interruption, call it again.
///
/// # Errors
/// [`RestoreError`]. A directory with other data is refused, and left as it is.
pub fn restore(
    settings: &NodeSettings,
    backups: &Path,
    options: &RestoreOptions,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Restored, RestoreError> {
    check(settings).map_err(StartError::from)?;
    let wanted = Wanted::new(&settings.dir, &options.directories).map_err(StartError::from)?;
    check_wanted(settings, &wanted).map_err(StartError::from)?;
    let reader = Reader::open(backups, options.backup)?;
    let layout = Layout::new(settings, reader.info(), options.replicas, &options.voters)?;
    let groups = reader.groups().iter().map(|group| new_group(&layout, options, group));
    let (own, others): (Vec<_>, Vec<_>) = groups.partition(|group| group.members.contains(settings.node));
    let pieces = own.iter().flat_map(|group| &group.backup.pieces);
    if let Some(memory_bytes) = options.memory_bytes {
        // Entries may overwrite each other, but every snapshot is loaded whole, and uncompressed.
        let mut bytes = 0_u64;
        for backup in own.iter().map(|group| group.backup) {
            if let Some(base) = backup.pieces.first().filter(|piece| piece.after.is_none()) {
                let content_bytes = reader.snapshot(&backup.key, base)?.header().content_bytes;
                bytes = bytes.saturating_add(base.bytes.max(content_bytes));
            }
        }
        if memory_bytes < bytes {
            return Err(RestoreError::TooLarge { bytes, memory_bytes });
        }
    }
    let mut restored = Restored {
        backup: reader.info().clone(),
        groups: own.iter().filter(|group| !is_system_group(group.replica.group)).count() as u64,
        bytes: pieces.map(|piece| piece.bytes).sum(),
        was_done: false,
    };

    let _lock = DirectoryLock::acquire(&settings.dir, LOCK_TIMEOUT)?;
    let (start, entry) = (first_start(settings), options.system_entry.as_deref().unwrap_or_default());
    let disk = open_disk(&settings.dir, 0)?;
    let remove = |path: &Path| remove_part(settings, &wanted, path).map_err(std::io::Error::other);
    let Some(directory) = Restoring::begin(&settings.dir, disk, &start, layout.fingerprint(entry), remove)?
    else {
        restored.was_done = true;
        return Ok(restored);
    };
    let mut done = 0;
    let mut copied = |bytes| {
        done += bytes;
        progress(done, restored.backup.bytes);
    };
    for GroupBackup { key, pieces } in others.iter().map(|group| group.backup) {
        pieces.iter().try_for_each(|piece| reader.check(key, piece).map(|()| copied(piece.bytes)))?;
    }
    let (mut cores, sites) =
        (Vec::new(), sites(&settings.dir, settings.cores, &wanted).arranged(&wanted, settings.cores));
    for core in (0..settings.cores).map(CoreId) {
        let is_here =
            |group: &&NewGroup<'_>| layout.core(group.replica.group, group.replica.origin.as_ref()) == core;
        let groups: Vec<_> = own.iter().filter(is_here).collect();
        cores.push(write_core(settings, &sites, &reader, core, &groups, &mut copied)?);
    }
    directory.finish(&start, cores, restored.backup.program.clone())?;
    Ok(restored)
}

fn new_group<'b>(layout: &Layout, options: &'b RestoreOptions, backup: &'b GroupBackup) -> NewGroup<'b> {
    let group: GroupId = backup.key.group;
    let members = layout.members(group);
    let origin = backup.key.decode_origin().map(|old| GroupOrigin::new(members.voters(), &[], old.parent));
    NewGroup {
        backup,
        replica: RestoredReplica { group, origin },
        members,
        start: layout.new_start(backup),
        last_payload: options.system_entry.as_deref().filter(|_| is_system_group(group)),
    }
}

/// A restored node has no founders. Otherwise the nodes that do not have a group would start it empty.
fn first_start(settings: &NodeSettings) -> Start<'static> {
    Start {
        cluster: settings.cluster,
        node: settings.node,
        cores: settings.cores,
        groups: settings.groups,
        bootstrap: true,
        founders: &[],
        incarnation: random(0) | 1,
        boot_name: BootName::NONE,
        occupied: false,
    }
}

/// Threads work everywhere, and are as fast for a few large writes.
fn open_disk(dir: &Path, core: u16) -> Result<RingDisk, StartError> {
    let options = RingOptions { buffers: 0, durable_writes: DurableWrites::Dsync, ..RingOptions::default() };
    RingDisk::open_with(dir, options, DiskBackend::Threads).map_err(|error| StartError::ring(core, error))
}

fn write_core(
    settings: &NodeSettings,
    sites: &Sites,
    reader: &Reader,
    core: CoreId,
    groups: &[&NewGroup<'_>],
    copied: &mut dyn FnMut(u64),
) -> Result<CoreFiles, RestoreError> {
    let dirs = dirs_of_core(&settings.dir, core.0);
    for (dir, sites) in [(&dirs.log, &sites.logs), (&dirs.snapshots, &sites.snapshots)] {
        create_part(settings, dir, &sites[usize::from(core.0)]).map_err(|error| cannot_write(dir, error))?;
    }
    write_groups(settings, reader, core, groups, (open_disk(&dirs.log, core.0)?, || clock::now().0), copied)?;
    let Disks { log: dir, snapshots } = &dirs;
    let log = check_extent(dir, Extent::default()).map_err(|error| cannot_write(dir, error))?;
    Ok(CoreFiles { log, has_snapshots: snapshots.read_dir().is_ok_and(|mut files| files.next().is_some()) })
}

fn write_groups(
    settings: &NodeSettings,
    reader: &Reader,
    core: CoreId,
    groups: &[&NewGroup<'_>],
    (disk, now_nanos): (impl Disk, fn() -> u64),
    copied: &mut dyn FnMut(u64),
) -> Result<(), RestoreError> {
    let dirs = dirs_of_core(&settings.dir, core.0);
    let checked = settings.core.clone().checked();
    let mut options = checked.map_err(|error| StartError::from(SettingsError::from(error)))?.wal;
    // The entries may exceed the node's budget. Its log then shrinks once the groups have taken their first snapshots.
    let runs = groups.iter().flat_map(|group| &group.backup.pieces).filter(|piece| piece.after.is_some());
    let needed = runs.map(|run| run.bytes).sum::<u64>().saturating_mul(2 * RECORD_GROWTH_MAX);
    options.budget_bytes = options.budget_bytes.max(needed.saturating_add(16 * options.segment_bytes));
    let log = RestoredLog::create(disk, options, settings.cluster, now_nanos);
    let log = log.map_err(|error| cannot_write(&dirs.log, error))?;
    let mut writer = CoreWriter { me: settings.node, reader, dirs, log };
    groups.iter().try_for_each(|group| writer.write(group, copied))?;
    writer.log.close().map_err(|error| cannot_write(&writer.dirs.log, error))
}

/// One core's part of [`restore`], with its log on a simulated disk. Returns the directory of its snapshots.
#[doc(hidden)]
pub fn restore_core(
    settings: &NodeSettings,
    backups: &Path,
    options: &RestoreOptions,
    core: CoreId,
    log: impl Disk,
) -> Result<PathBuf, RestoreError> {
    let reader = Reader::open(backups, options.backup)?;
    let layout = Layout::new(settings, reader.info(), options.replicas, &options.voters)?;
    let groups = Vec::from_iter(reader.groups().iter().map(|group| new_group(&layout, options, group)));
    let own = Vec::from_iter(groups.iter().filter(|NewGroup { members, replica, .. }| {
        members.contains(settings.node) && layout.core(replica.group, replica.origin.as_ref()) == core
    }));
    let snapshots = dirs_of_core(&settings.dir, core.0).snapshots;
    std::fs::create_dir_all(&snapshots).map_err(|error| cannot_write(&snapshots, error))?;
    write_groups(settings, &reader, core, &own, (log, || 0), &mut drop).map(|()| snapshots)
}
