//! Opening and bootstrapping a data directory.

use std::path::Path;

use logdrive_shard::NodeId;
use logdrive_wal::{Disk, SimDisk};

use crate::levels;
use crate::wire::bytes::{Put, Reader};
use crate::wire::gossip::LEVEL_WITH_REMOVALS;
use crate::wire::history::Standing;
use crate::wire::{BootName, BootNames, CoresChange};

use super::files::{Files, Format};
use super::level::{LEVEL_MAX, LEVEL_MIN, LEVEL_WITH_MANIFEST};
use super::log_ends::LogEnds;
use super::manifest::{COPIES, Copies, CoreFiles, Manifest};
use super::restore_mark::{RESTORED, read_fingerprint};
use super::saved_nodes::{WITH_HINTS, WITH_REMOVED};
use super::times::{TIMES, Times};
use super::{NodeError, PeersMemory, Placement, Roster, SavedNodes, copy};

/// Version 2 adds boot names and version 3 adds the feature level. Level 1 is written as version 2, so a
/// level-1 build can open a directory at that level only.
pub(super) const IDENTITY: Format = Format {
    name: "identity",
    temporary: "identity.new",
    magic: *b"LDI\x1a",
    version: 3,
    oldest: 1,
    room: 4 << 10,
};
/// Version 2 is written when the number of cores changes, and adds the base of the logs' ends.
pub(super) const PLACEMENT: Format = Format {
    name: "placement",
    temporary: "placement.new",
    magic: *b"LDP\x1a",
    version: WITH_BASE,
    oldest: 1,
    room: 0,
};
/// The version follows the level. Version 2 adds information from gossip; version 3 adds removed nodes.
pub(super) const NODES: Format = Format {
    name: "nodes",
    temporary: "nodes.new",
    magic: *b"LDN\x1a",
    version: WITH_REMOVED,
    oldest: 1,
    room: ROOM,
};
/// Version 2 adds the name of the boot in which each peer was last seen.
const PEERS: Format =
    Format { name: "peers", temporary: "peers.new", magic: *b"LDM\x1a", version: 2, oldest: 1, room: ROOM };
/// Written from the second start onwards. Older builds ignore it.
pub(super) const ENDS: Format =
    Format { name: "ends", temporary: "ends.new", magic: *b"LDE\x1a", version: 1, oldest: 1, room: ROOM };
/// Written once the node takes part in a recovery, or hears of one.
pub(super) const HISTORY: Format =
    Format { name: "history", temporary: "history.new", magic: *b"LDH\x1a", version: 1, oldest: 1, room: 0 };
/// The files that an interrupted bootstrap may have left.
pub(super) const FIRST_FILES: [&Format; 5] = [&IDENTITY, &PLACEMENT, &NODES, &PEERS, &ENDS];
/// Enough for 64 cores, nine nodes and 32 boots. Larger files need free space when they are written.
const ROOM: u64 = 64 << 10;
/// The first version of `identity` and `peers` with boot names.
const WITH_NAMES: u16 = 2;
/// The first version of `identity` that stores the level.
const WITH_LEVEL: u16 = 3;
/// The first version of `placement` that begins with the base of the logs' ends.
const WITH_BASE: u16 = 2;

/// The identity stored in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: u64,
    /// The node.
    pub node: NodeId,
    /// The directory's random id, chosen at bootstrap and never 0. Wiping and bootstrapping again changes it.
    pub incarnation: u64,
    /// The boot counter, starting at 1.
    pub boot: u64,
    /// The names of this boot and of those before it.
    pub names: BootNames,
}

/// Parameters for opening a data directory.
#[derive(Clone, Copy, Debug)]
pub struct Start<'a> {
    /// The configured cluster id.
    pub cluster: u64,
    /// The configured node id.
    pub node: NodeId,
    /// The configured number of cores.
    pub cores: u16,
    /// The configured number of groups.
    pub groups: u64,
    /// Initialise the directory if it is empty. This has no effect on an existing directory.
    pub bootstrap: bool,
    /// The initial voters for a new directory; empty if this node joins an existing cluster. Also used for an
    /// old directory that did not record its founders.
    pub founders: &'a [NodeId],
    /// A random, non-zero id, used if the directory is new.
    pub incarnation: u64,
    /// A random name for this boot.
    pub boot_name: BootName,
    /// The directory has contents that its `Disk` does not list, such as core logs, so it is not empty.
    pub occupied: bool,
}

/// What changes of the number of cores have left.
#[derive(Clone, Default)]
pub(super) struct CoresHistory {
    log_base: u64,
    changes: Vec<CoresChange>,
}

/// An open data directory. Its methods block on the disk, so do not call them on a core's executor.
pub struct NodeDirectory<D: Disk> {
    pub(super) files: Files<D>,
    identity: Identity,
    level: u16,
    placement: Placement,
    history: CoresHistory,
    saved_nodes: SavedNodes,
    peers: PeersMemory,
    ends: LogEnds,
    restore: Option<u64>,
    standing: Standing,
    manifest: Manifest,
    copies: Copies,
}

impl NodeDirectory<SimDisk> {
    /// Opens a copy of `dir` in memory, to see whether a start would be refused.
    pub(crate) fn rehearse(dir: &Path, start: &Start<'_>) -> Result<(), NodeError> {
        let files = Files::copy_of(dir, &[&FIRST_FILES[..], &[&RESTORED, &copy::COPY, &HISTORY]].concat())?;
        copy::read(&mut NodeDirectory::open_files(files, start)?.files).map(drop)
    }
}

impl<D: Disk> NodeDirectory<D> {
    /// Bootstraps the directory unless it has an identity, and counts no boot.
    pub(crate) fn create(disk: D, start: &Start<'_>) -> Result<(), NodeError> {
        let mut files = Files::new(disk);
        let names = files.list()?;
        if names.iter().any(|name| name == IDENTITY.name) {
            Ok(())
        } else {
            bootstrap(&mut files, start, &names)
        }
    }

    /// Checks or bootstraps the directory, and counts this boot durably. From feature level 6 on, its placement may have another
    /// number of cores than `start`.
    pub fn open(disk: D, start: &Start<'_>) -> Result<NodeDirectory<D>, NodeError> {
        NodeDirectory::open_files(Files::new(disk), start)
    }

    fn open_files(mut files: Files<D>, start: &Start<'_>) -> Result<NodeDirectory<D>, NodeError> {
        assert!(start.incarnation != 0, "incarnation 0 is reserved for unknown nodes");
        assert!(start.boot_name.is_some(), "boot name 0 is reserved for unnamed boots");
        let mut names = files.list()?;
        let restore = read_fingerprint(&mut files, &names)?;
        if !names.iter().any(|name| name == IDENTITY.name) {
            bootstrap(&mut files, start, &names)?;
            names = files.list()?;
        }
        let (identity, level) = read_identity(&mut files)?;
        check_identity(&files, start, &identity)?;
        let (mut placement, history) = read_placement(&mut files, Some(start.groups))?;
        if placement.cores() != start.cores && identity.boot == 0 && !start.occupied && restore.is_none() {
            // It was created and never started, so there are no logs to convert.
            placement = Placement::round_robin(start.groups, start.cores);
            files.write(&PLACEMENT.of_version(1), &placement.encode())?;
        }
        if placement.cores() != start.cores && level < levels::CORE_CHANGES {
            let (dir, found, expected) = (files.root(), placement.cores(), start.cores);
            return Err(NodeError::CoresChanged { dir, found, expected });
        }
        let saved_nodes = read_nodes(&mut files, start, &names)?;
        let peers = read_peers(&mut files)?;
        let ends = match names.iter().any(|name| name == ENDS.name) {
            true => {
                LogEnds::decode(&files.read(&ENDS)?.1).ok_or_else(|| files.damaged(&ENDS, "contradictory"))?
            }
            false => LogEnds::default(),
        };
        let standing = match names.iter().any(|name| name == HISTORY.name) {
            true => Standing::decode(&files.read(&HISTORY)?.1)
                .ok_or_else(|| files.damaged(&HISTORY, "contradictory"))?,
            false => Standing::default(),
        };
        let copies = Copies::read(&mut files);
        let found = copies.valid_for(identity.boot, level);
        let lacks_manifest = found.is_none() && level >= LEVEL_WITH_MANIFEST;
        let mut manifest = found.unwrap_or_default();
        if !copy::is_adopted(identity.node, identity.incarnation) {
            manifest.store_id = identity.incarnation;
        }
        let mut directory = NodeDirectory {
            files,
            identity,
            level,
            placement,
            history,
            saved_nodes,
            peers,
            ends,
            restore,
            standing,
            manifest,
            copies,
        };
        lacks_manifest.then(|| directory.save_manifest()).transpose()?;
        directory.count_boot(start.boot_name).map(|()| directory)
    }

    fn count_boot(&mut self, name: BootName) -> Result<(), NodeError> {
        self.identity.boot += 1;
        self.identity.names = self.identity.names.begin(name);
        write_identity(&mut self.files, &self.identity, self.level)?;
        // Reserve space for the rest of this start and for the next one.
        [&NODES, &PEERS, &ENDS].into_iter().for_each(|format| self.files.keep_spare(format));
        self.manifest.reopen();
        self.advance_manifest()
    }

    /// What ties a store to this directory: its first incarnation, or 0 if an older release has adopted it as a copy and forgotten that.
    pub(crate) fn store_id(&self) -> u64 {
        self.manifest.store_id
    }

    /// Records in the manifest what the cores have now.
    pub(crate) fn record(&mut self, cores: Vec<CoreFiles>, has_store: bool) -> Result<(), NodeError> {
        (self.manifest.cores, self.manifest.has_store) = (cores, has_store);
        self.advance_manifest()
    }

    /// Writes again the files that were deleted, and with `reads_files` also those that were changed.
    pub(crate) fn mend(&mut self, reads_files: bool) -> Result<(), NodeError> {
        if !reads_files && self.files.has_all(&COPIES)? {
            return Ok(());
        }
        self.files.mend()?;
        self.copies.reread(&mut self.files);
        self.advance_manifest()
    }

    /// Saves a manifest that only says more than the last. That can wait while the disk is full.
    fn advance_manifest(&mut self) -> Result<(), NodeError> {
        match self.save_manifest() {
            Err(NodeError::Disk { error, .. }) if error.is_out_of_space() => Ok(()),
            saved => saved,
        }
    }

    fn save_manifest(&mut self) -> Result<(), NodeError> {
        let manifest = &mut self.manifest;
        (manifest.boot, manifest.level, manifest.is_restored) =
            (self.identity.boot, self.level, self.restore.is_some());
        manifest.nodes_version = saved_nodes_version(&self.files);
        manifest.has_history = self.files.known(&HISTORY).is_some();
        self.copies.save(&mut self.files, manifest)
    }

    /// Adopts the directory as one of the copies called `name`, unless the cluster has had that name. Without a name, it finishes an
    /// adoption that was interrupted. Returns whether the groups await their recovery. Call it before any handshake.
    pub(crate) fn adopt_copy(&mut self, name: Option<&str>) -> Result<bool, NodeError> {
        let is_new =
            |name: &&str| copy::is_new(name, (self.identity.node, self.identity.incarnation), &self.peers);
        if let Some(incarnation) = name.filter(is_new).map(|name| copy::incarnation(name, self.identity.node))
        {
            // All copies are started with this build, and older ones would not hold the groups back.
            self.raise_level(LEVEL_MAX)?;
            copy::begin(&mut self.files, incarnation)?;
        }
        let Some(incarnation) = copy::read(&mut self.files)? else { return Ok(false) };
        let is_adopted = incarnation != self.identity.incarnation;
        if is_adopted {
            self.save_peers(&PeersMemory::default())?;
            // The copies may be from both sides of a recovery.
            self.save_standing(Standing::default())?;
            self.identity.incarnation = incarnation;
            write_identity(&mut self.files, &self.identity, self.level)?;
        }
        if is_adopted || !self.manifest.is_copy {
            // The logs may have been copied earlier than the manifest.
            self.manifest.cores.clear();
        }
        self.manifest.is_copy = true;
        self.advance_manifest().map(|()| true)
    }

    /// Durably records that the groups of an adopted copy are recovered.
    pub(crate) fn end_copy(&mut self) -> Result<(), NodeError> {
        self.manifest.is_copy = false;
        self.save_manifest()?;
        copy::end(&mut self.files)
    }

    pub(crate) fn standing(&self) -> &Standing {
        &self.standing
    }

    /// Durably replaces the node's standing. A node that was left out stays so in memory even if that fails.
    pub(crate) fn save_standing(&mut self, standing: Standing) -> Result<(), NodeError> {
        if standing != self.standing {
            self.standing.is_left_out |= standing.is_left_out;
            self.files.write(&HISTORY, &standing.encode())?;
            self.standing = standing;
            self.advance_manifest()?;
        }
        Ok(())
    }

    /// The default if the file is missing or damaged.
    pub(crate) fn read_times(&mut self) -> Times {
        self.files.read_once(&TIMES).map(|(_, body)| Times::decode(&body)).unwrap_or_default()
    }

    pub(crate) fn save_times(&mut self, times: &Times) -> Result<(), NodeError> {
        self.files.overwrite(&TIMES, &times.encode())
    }

    /// The level of the cluster, as far as this node knows: see [`LEVEL_MAX`].
    pub fn level(&self) -> u16 {
        self.level
    }

    /// Durably raises the feature level. The level never decreases.
    pub fn raise_level(&mut self, level: u16) -> Result<(), NodeError> {
        if level > self.level {
            (level >= LEVEL_WITH_MANIFEST).then(|| self.save_manifest()).transpose()?;
            write_identity(&mut self.files, &self.identity, level)?;
            self.level = level;
        }
        Ok(())
    }

    /// The node's identity, including the current boot.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Durably records where each core's log ended at the start of this boot. Call it before any log write or
    /// handshake. Returns each core's boot names with their log ends.
    pub fn begin_logs(&mut self, ends: &[u64]) -> Result<Vec<BootNames>, NodeError> {
        self.ends.begin(self.identity.names.newest(), ends);
        self.files.write(&ENDS, &self.ends.encode())?;
        Ok((0..ends.len()).map(|core| self.ends.of_core(core as u16, self.identity.names)).collect())
    }

    /// [`NodeDirectory::begin_logs`] for logs that this boot will replace, given their own ends. Returns the ends that peers know.
    pub(crate) fn begin_old_logs(&mut self, ends: impl Iterator<Item = u64>) -> Result<Vec<u64>, NodeError> {
        let ends: Vec<u64> = ends.map(|end| self.history.log_base + end).collect();
        self.begin_logs(&ends).map(|_| ends)
    }

    /// Durably deals the groups out to another number of cores. `old_ends` is from [`NodeDirectory::begin_old_logs`].
    pub(crate) fn set_cores(&mut self, cores: u16, old_ends: &[u64]) -> Result<(), NodeError> {
        let placement = Placement::round_robin(self.placement.groups(), cores);
        let mut history = self.history.clone();
        history.log_base = old_ends.iter().copied().fold(history.log_base, u64::max);
        let ends = old_ends.iter().copied().fold(0, u64::saturating_add);
        history.changes.push(CoresChange { boot: self.identity.boot, cores: self.placement.cores(), ends });
        history.changes.drain(..history.changes.len().saturating_sub(CoresChange::KEPT));
        let mut body = history.log_base.to_le_bytes().to_vec();
        CoresChange::encode_all(&history.changes, &mut body);
        self.manifest.cores.clear();
        self.save_manifest()?;
        self.files.write(&PLACEMENT, &[body, placement.encode()].concat())?;
        (self.placement, self.history) = (placement, history);
        Ok(())
    }

    /// What each core adds to the end of its log when it tells peers. It is the highest end before the number of cores last changed.
    pub(crate) fn log_base(&self) -> u64 {
        self.history.log_base
    }

    /// The latest changes of the number of cores, oldest first.
    pub(crate) fn cores_changes(&self) -> &[CoresChange] {
        &self.history.changes
    }

    /// The fingerprint of the restore that created the directory, if one did.
    pub(crate) fn restore(&self) -> Option<u64> {
        self.restore
    }

    /// The core of every group.
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The node list.
    pub fn saved_nodes(&self) -> &SavedNodes {
        &self.saved_nodes
    }

    /// Durably replaces the node list.
    pub fn save_nodes(&mut self, saved_nodes: &SavedNodes) -> Result<(), NodeError> {
        let version = nodes_version(self.level);
        let body = saved_nodes.encode(version);
        // Anything that this file version cannot store is kept in memory only.
        if body != self.saved_nodes.encode(version) {
            self.files.write(&NODES.of_version(version), &body)?;
        }
        self.saved_nodes = saved_nodes.clone();
        Ok(())
    }

    /// Who founded the groups, and which nodes were added.
    pub fn roster(&self) -> &Roster {
        &self.saved_nodes.roster
    }

    /// Durably replaces the roster, and keeps the rest of the node list. Leaves out nodes that were removed or do not fit.
    pub fn save_roster(&mut self, roster: &Roster) -> Result<(), NodeError> {
        self.save_nodes(&self.saved_nodes.with_roster(roster))
    }

    /// The peer records as loaded at startup or last passed to [`NodeDirectory::save_peers`].
    pub fn peers(&self) -> &PeersMemory {
        &self.peers
    }

    /// Durably saves the peer records if they have changed.
    pub fn save_peers(&mut self, peers: &PeersMemory) -> Result<(), NodeError> {
        if self.peers != *peers {
            self.files.write(&PEERS, &peers.encode())?;
            self.peers = peers.clone();
        }
        Ok(())
    }

    /// Returns the underlying disk.
    pub fn into_disk(self) -> D {
        self.files.into_disk()
    }
}

/// Initialises an empty directory. The identity is written last; without it, the other files are ignored.
fn bootstrap<D: Disk>(files: &mut Files<D>, start: &Start<'_>, names: &[String]) -> Result<(), NodeError> {
    let is_ours =
        |name: &String| FIRST_FILES.iter().any(|format| *name == format.name || *name == format.temporary);
    let other = names.iter().find(|name| !is_ours(name)).cloned();
    if let Some(found) = other.or_else(|| start.occupied.then(|| "a core's log".to_owned())) {
        return Err(NodeError::NotANode { dir: files.root(), found });
    }
    if !start.bootstrap {
        return Err(NodeError::NotBootstrapped { dir: files.root() });
    }
    // A node with peers learns the level from them: a founder may start late, in a cluster that includes
    // older builds.
    let level = if start.founders == [start.node] { LEVEL_MAX } else { LEVEL_MIN };
    write_first_files(files, start, level)
}

/// Writes the files of a new directory, the identity last.
pub(super) fn write_first_files<D: Disk>(
    files: &mut Files<D>,
    start: &Start<'_>,
    level: u16,
) -> Result<(), NodeError> {
    files.write(&PLACEMENT.of_version(1), &Placement::round_robin(start.groups, start.cores).encode())?;
    write_nodes(files, &SavedNodes::founded_by(start.founders), level)?;
    files.write(&PEERS, &PeersMemory::default().encode())?;
    let Start { cluster, node, incarnation, .. } = *start;
    let names = BootNames::default();
    write_identity(files, &Identity { cluster, node, incarnation, boot: 0, names }, level)
}

/// Whether the directory was created for these settings, and its node has never started.
pub(super) fn is_unused<D: Disk>(files: &mut Files<D>, start: &Start<'_>) -> bool {
    let Ok((identity, _)) = read_identity(files) else { return false };
    identity.boot == 0
        && check_identity(files, start, &identity).is_ok()
        && read_placement(files, Some(start.groups))
            .is_ok_and(|(placement, _)| placement.cores() == start.cores)
}

/// The identity and the level.
pub(super) fn read_identity<D: Disk>(files: &mut Files<D>) -> Result<(Identity, u16), NodeError> {
    let (version, body) = files.read(&IDENTITY)?;
    let found = decode_identity(&body, version);
    let (identity, level) = found.ok_or_else(|| files.damaged(&IDENTITY, "contradictory"))?;
    if level > LEVEL_MAX {
        return Err(NodeError::LaterLevel { dir: files.root(), found: level, supported: LEVEL_MAX });
    }
    Ok((identity, level))
}

fn write_identity<D: Disk>(files: &mut Files<D>, identity: &Identity, level: u16) -> Result<(), NodeError> {
    let version = if level == LEVEL_MIN { WITH_NAMES } else { WITH_LEVEL };
    files.write(&IDENTITY.of_version(version), &encode_identity(identity, level))
}

/// The version of `nodes` that is written at a level.
fn nodes_version(level: u16) -> u16 {
    match level {
        LEVEL_MIN => 1,
        LEVEL_WITH_REMOVALS.. => WITH_REMOVED,
        _ => WITH_HINTS,
    }
}

fn write_nodes<D: Disk>(files: &mut Files<D>, saved_nodes: &SavedNodes, level: u16) -> Result<(), NodeError> {
    let version = nodes_version(level);
    files.write(&NODES.of_version(version), &saved_nodes.encode(version))
}

fn check_identity<D: Disk>(files: &Files<D>, start: &Start<'_>, found: &Identity) -> Result<(), NodeError> {
    let dir = files.root();
    if found.cluster != start.cluster {
        return Err(NodeError::ForeignCluster { dir, found: found.cluster, expected: start.cluster });
    }
    if found.node != start.node {
        return Err(NodeError::OtherNode { dir, found: found.node, expected: start.node });
    }
    Ok(())
}

pub(super) fn read_placement<D: Disk>(
    files: &mut Files<D>,
    groups: Option<u64>,
) -> Result<(Placement, CoresHistory), NodeError> {
    let (version, body) = files.read(&PLACEMENT)?;
    let decode = |mut body: Reader<'_>| {
        let history = match version >= WITH_BASE {
            true => CoresHistory { log_base: body.u64()?, changes: CoresChange::decode_all(&mut body)? },
            false => CoresHistory::default(),
        };
        Some((Placement::decode(body.bytes(body.left())?)?, history))
    };
    let (placement, history) =
        decode(Reader::new(&body)).ok_or_else(|| files.damaged(&PLACEMENT, "contradictory"))?;
    let dir = files.root();
    if let Some(expected) = groups.filter(|groups| *groups != placement.groups()) {
        return Err(NodeError::GroupsChanged { dir, found: placement.groups(), expected });
    }
    Ok((placement, history))
}

pub(super) fn read_peers<D: Disk>(files: &mut Files<D>) -> Result<PeersMemory, NodeError> {
    let (version, body) = files.read(&PEERS)?;
    PeersMemory::decode(&body, version >= WITH_NAMES).ok_or_else(|| files.damaged(&PEERS, "contradictory"))
}

/// The version of the node list in its file, which may store less than memory does.
pub(super) fn saved_nodes_version<D: Disk>(files: &Files<D>) -> u64 {
    files
        .known(&NODES)
        .and_then(|(version, body)| SavedNodes::decode(body, version))
        .map_or(0, |nodes| nodes.version())
}

/// Reads the node list, creating the file if the directory predates it.
fn read_nodes<D: Disk>(
    files: &mut Files<D>,
    start: &Start<'_>,
    names: &[String],
) -> Result<SavedNodes, NodeError> {
    if !names.iter().any(|name| name == NODES.name) {
        let saved_nodes = SavedNodes::founded_by(start.founders);
        write_nodes(files, &saved_nodes, LEVEL_MIN)?;
        return Ok(saved_nodes);
    }
    let (version, body) = files.read(&NODES)?;
    SavedNodes::decode(&body, version).ok_or_else(|| files.damaged(&NODES, "contradictory"))
}

/// Level 1 is implicit.
fn encode_identity(identity: &Identity, level: u16) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u64(identity.cluster);
    out.put_u32(identity.node.0);
    out.put_u64(identity.incarnation);
    out.put_u64(identity.boot);
    identity.names.encode(&mut out);
    if level > LEVEL_MIN {
        out.put_u16(level);
    }
    out
}

fn decode_identity(body: &[u8], version: u16) -> Option<(Identity, u16)> {
    let mut body = Reader::new(body);
    let identity = Identity {
        cluster: body.u64()?,
        node: NodeId(body.u32()?),
        incarnation: body.u64().filter(|incarnation| *incarnation != 0)?,
        boot: body.u64()?,
        names: if version >= WITH_NAMES { BootNames::decode(&mut body)? } else { BootNames::default() },
    };
    let level =
        if version >= WITH_LEVEL { body.u16().filter(|level| *level > LEVEL_MIN)? } else { LEVEL_MIN };
    (body.left() == 0).then_some((identity, level))
}

#[cfg(test)]
#[path = "level_tests.rs"]
mod level_tests;
#[cfg(test)]
#[path = "directory_tests.rs"]
pub(super) mod tests;
