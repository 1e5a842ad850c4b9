//! Opening and bootstrapping a data directory.

use logdrive_shard::NodeId;
use logdrive_wal::Disk;

use crate::wire::bytes::{Put, Reader};
use crate::wire::gossip::LEVEL_WITH_REMOVALS;
use crate::wire::{BootName, BootNames};

use super::files::{Files, Format};
use super::level::{LEVEL_MAX, LEVEL_MIN};
use super::log_ends::LogEnds;
use super::saved_nodes::{WITH_HINTS, WITH_REMOVED};
use super::{NodeError, PeersMemory, Placement, SavedNodes};

/// From version 2 on with the names of the last boots, from version 3 on with the cluster's level. The first level is written in
/// version 2, so that the program of that level opens the directory, and no other.
const IDENTITY: Format = Format {
    name: "identity",
    temporary: "identity.new",
    magic: *b"LDI\x1a",
    version: 3,
    oldest: 1,
    room: 4 << 10,
};
/// Written once.
const PLACEMENT: Format = Format {
    name: "placement",
    temporary: "placement.new",
    magic: *b"LDP\x1a",
    version: 1,
    oldest: 1,
    room: 0,
};
/// Version 1 at the first level, then version 2, with what nodes tell each other of others, and from the third level on version 3, with the
/// nodes that were removed.
const NODES: Format = Format {
    name: "nodes",
    temporary: "nodes.new",
    magic: *b"LDN\x1a",
    version: WITH_REMOVED,
    oldest: 1,
    room: ROOM,
};
/// From version 2 on with the names of the boots in which peers were met.
const PEERS: Format =
    Format { name: "peers", temporary: "peers.new", magic: *b"LDM\x1a", version: 2, oldest: 1, room: ROOM };
/// Written from the second start on; earlier versions of this software leave it alone.
const ENDS: Format =
    Format { name: "ends", temporary: "ends.new", magic: *b"LDE\x1a", version: 1, oldest: 1, room: ROOM };
/// Enough for what 64 cores, nine nodes and 32 boots make of these files; larger ones need room when they are written.
const ROOM: u64 = 64 << 10;
/// The first version of `identity` and `peers` that knows names of boots.
const WITH_NAMES: u16 = 2;
/// The first version of `identity` that says the level.
const WITH_LEVEL: u16 = 3;

/// Who a data directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: u64,
    /// The node.
    pub node: NodeId,
    /// Drawn at random when the directory was bootstrapped; never 0. A wiped and bootstrapped directory has another one.
    pub incarnation: u64,
    /// Counts the starts of the node; 1 in the first.
    pub boot: u64,
    /// The names of this boot and of those before it.
    pub names: BootNames,
}

/// How a node is started.
#[derive(Clone, Copy, Debug)]
pub struct Start<'a> {
    /// As configured.
    pub cluster: u64,
    /// As configured.
    pub node: NodeId,
    /// As configured.
    pub cores: u16,
    /// As configured.
    pub groups: u64,
    /// The directory may be empty: it becomes that of this node. An existing one is opened as without.
    pub bootstrap: bool,
    /// Who founds the groups, for a new directory; empty if this node joins a cluster that has them already. Directories of
    /// earlier versions did not say: theirs were founded by these nodes.
    pub founders: &'a [NodeId],
    /// Random, for a new directory. Not 0.
    pub incarnation: u64,
    /// Random: the name of the boot that begins.
    pub boot_name: BootName,
    /// Things are in the directory that its disk does not list: logs of cores. Then it is not empty.
    pub occupied: bool,
}

/// An open data directory. Its methods block on the disk: not for a core's executor.
pub struct NodeDirectory<D: Disk> {
    files: Files<D>,
    identity: Identity,
    level: u16,
    placement: Placement,
    saved_nodes: SavedNodes,
    peers: PeersMemory,
    ends: LogEnds,
}

impl<D: Disk> NodeDirectory<D> {
    /// Checks or bootstraps the directory, and counts this boot durably.
    pub fn open(disk: D, start: &Start<'_>) -> Result<NodeDirectory<D>, NodeError> {
        assert!(start.incarnation != 0, "incarnation 0 is reserved for unknown nodes");
        assert!(start.boot_name.is_some(), "boot name 0 is reserved for unnamed boots");
        let mut files = Files::new(disk);
        let mut names = files.list()?;
        if !names.iter().any(|name| name == IDENTITY.name) {
            bootstrap(&mut files, start, &names)?;
            names = files.list()?;
        }
        let (mut identity, level) = read_identity(&mut files)?;
        check_identity(&files, start, &identity)?;
        let placement = read_placement(&mut files, start)?;
        let saved_nodes = read_roster(&mut files, start, &names)?;
        let (version, peers) = files.read(&PEERS)?;
        let peers = PeersMemory::decode(&peers, version >= WITH_NAMES)
            .ok_or_else(|| files.damaged(&PEERS, "contradictory"))?;
        let ends = match names.iter().any(|name| name == ENDS.name) {
            true => {
                LogEnds::decode(&files.read(&ENDS)?.1).ok_or_else(|| files.damaged(&ENDS, "contradictory"))?
            }
            false => LogEnds::default(),
        };
        identity.boot += 1;
        identity.names = identity.names.begin(start.boot_name);
        write_identity(&mut files, &identity, level)?;
        // What the rest of this start writes, and the next one.
        [&NODES, &PEERS, &ENDS].into_iter().for_each(|format| files.keep_spare(format));
        Ok(NodeDirectory { files, identity, level, placement, saved_nodes, peers, ends })
    }

    /// The level of the cluster, as far as this node knows: see [`LEVEL_MAX`].
    pub fn level(&self) -> u16 {
        self.level
    }

    /// Makes it durable that the cluster is at `level`. A level never goes back.
    pub fn raise_level(&mut self, level: u16) -> Result<(), NodeError> {
        if level > self.level {
            write_identity(&mut self.files, &self.identity, level)?;
            self.level = level;
        }
        Ok(())
    }

    /// Who this is, with the boot of this start.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Makes it durable where the logs of the cores ended when this boot began. To be called before anything is written to them, and
    /// before a handshake. Returns, by core, the names of the boots with that.
    pub fn begin_logs(&mut self, ends: &[u64]) -> Result<Vec<BootNames>, NodeError> {
        self.ends.begin(self.identity.names.newest(), ends);
        self.files.write(&ENDS, &self.ends.encode())?;
        Ok((0..ends.len()).map(|core| self.ends.of_core(core as u16, self.identity.names)).collect())
    }

    /// The core of every group.
    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// Who founded the groups, and which nodes were added.
    pub fn saved_nodes(&self) -> &SavedNodes {
        &self.saved_nodes
    }

    /// Makes another roster durable.
    pub fn save_nodes(&mut self, saved_nodes: &SavedNodes) -> Result<(), NodeError> {
        let version = nodes_version(self.level);
        let body = saved_nodes.encode(version);
        // What this version leaves out is known until the process ends.
        if body != self.saved_nodes.encode(version) {
            self.files.write(&NODES.of_version(version), &body)?;
        }
        self.saved_nodes = saved_nodes.clone();
        Ok(())
    }

    /// Another name for [`NodeDirectory::saved_nodes`].
    #[deprecated(note = "use `saved_nodes`")]
    pub fn roster(&self) -> &SavedNodes {
        self.saved_nodes()
    }

    /// Another name for [`NodeDirectory::save_nodes`].
    #[deprecated(note = "use `save_nodes`")]
    pub fn save_roster(&mut self, nodes: &SavedNodes) -> Result<(), NodeError> {
        self.save_nodes(nodes)
    }

    /// What is remembered of the peers, as of the start and the last [`NodeDirectory::save_peers`].
    pub fn peers(&self) -> &PeersMemory {
        &self.peers
    }

    /// Makes the memory of the peers durable, if it differs from what is on disk.
    pub fn save_peers(&mut self, peers: &PeersMemory) -> Result<(), NodeError> {
        if self.peers != *peers {
            self.files.write(&PEERS, &peers.encode())?;
            self.peers = peers.clone();
        }
        Ok(())
    }

    /// Gives the disk back.
    pub fn into_disk(self) -> D {
        self.files.into_disk()
    }
}

/// Makes an empty directory that of a node. The identity is written last: without it the rest counts as nothing.
fn bootstrap<D: Disk>(files: &mut Files<D>, start: &Start<'_>, names: &[String]) -> Result<(), NodeError> {
    // What a bootstrap that was interrupted leaves.
    let ours = [&IDENTITY, &PLACEMENT, &NODES, &PEERS, &ENDS];
    let is_ours = |name: &String| ours.iter().any(|format| *name == format.name || *name == format.temporary);
    let other = names.iter().find(|name| !is_ours(name)).cloned();
    if let Some(found) = other.or_else(|| start.occupied.then(|| "a core's log".to_owned())) {
        return Err(NodeError::NotANode { dir: files.root(), found });
    }
    if !start.bootstrap {
        return Err(NodeError::NotBootstrapped { dir: files.root() });
    }
    files.write(&PLACEMENT, &Placement::round_robin(start.groups, start.cores).encode())?;
    // Whoever has others takes the level from those it meets: a founder may be started late, in a cluster that older programs run as well.
    let level = if start.founders == [start.node] { LEVEL_MAX } else { LEVEL_MIN };
    write_roster(files, &SavedNodes::founded_by(start.founders), level)?;
    files.write(&PEERS, &PeersMemory::default().encode())?;
    let Start { cluster, node, incarnation, .. } = *start;
    let names = BootNames::default();
    write_identity(files, &Identity { cluster, node, incarnation, boot: 0, names }, level)
}

/// The identity and the level.
fn read_identity<D: Disk>(files: &mut Files<D>) -> Result<(Identity, u16), NodeError> {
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

fn write_roster<D: Disk>(
    files: &mut Files<D>,
    saved_nodes: &SavedNodes,
    level: u16,
) -> Result<(), NodeError> {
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

fn read_placement<D: Disk>(files: &mut Files<D>, start: &Start<'_>) -> Result<Placement, NodeError> {
    let (_, body) = files.read(&PLACEMENT)?;
    let placement = Placement::decode(&body).ok_or_else(|| files.damaged(&PLACEMENT, "contradictory"))?;
    let dir = files.root();
    if placement.cores() != start.cores {
        return Err(NodeError::CoresChanged { dir, found: placement.cores(), expected: start.cores });
    }
    if placement.groups() != start.groups {
        return Err(NodeError::GroupsChanged { dir, found: placement.groups(), expected: start.groups });
    }
    Ok(placement)
}

/// The roster; that of a directory which an earlier version made is written now.
fn read_roster<D: Disk>(
    files: &mut Files<D>,
    start: &Start<'_>,
    names: &[String],
) -> Result<SavedNodes, NodeError> {
    if !names.iter().any(|name| name == NODES.name) {
        let saved_nodes = SavedNodes::founded_by(start.founders);
        write_roster(files, &saved_nodes, LEVEL_MIN)?;
        return Ok(saved_nodes);
    }
    let (version, body) = files.read(&NODES)?;
    SavedNodes::decode(&body, version).ok_or_else(|| files.damaged(&NODES, "contradictory"))
}

/// The first level goes without saying.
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
mod tests;
