//! Adopting a data directory that is a copy, such as a volume snapshot.
//!
//! The node takes a new incarnation and forgets its peers. So adopted copies accept each other, and refuse all nodes that knew the
//! originals. The incarnation follows from the copies' name, which makes a repeated start with that name an ordinary one.
//!
//! The file `copy` is written first and holds that incarnation, so any later start finishes the adoption. While it exists, the cores
//! keep their groups from electing leaders. A recovery removes it.

use logdrive_shard::NodeId;
use logdrive_wal::Disk;

use super::files::{Files, Format};
use super::{NodeError, PeersMemory};

pub(super) const COPY: Format =
    Format { name: "copy", temporary: "copy.new", magic: *b"LDC\x1a", version: 1, oldest: 1, room: 0 };

/// The incarnation of a node in the set of copies with this name.
pub(super) fn incarnation(name: &str, node: NodeId) -> u64 {
    u64::from(crc32c::crc32c(name.as_bytes())) << 32 | u64::from(node.0)
}

/// Whether an incarnation has that form.
pub(super) fn is_adopted(node: NodeId, incarnation: u64) -> bool {
    incarnation as u32 == node.0
}

/// Whether the cluster has never had copies with this name. A node that joined after them has an incarnation of its own, but knows theirs.
pub(super) fn is_new(name: &str, own: (NodeId, u64), peers: &PeersMemory) -> bool {
    !peers.incarnations().chain([own]).any(|(node, known)| known == incarnation(name, node))
}

pub(super) fn begin<D: Disk>(files: &mut Files<D>, incarnation: u64) -> Result<(), NodeError> {
    files.write(&COPY, &incarnation.to_le_bytes())
}

/// The new incarnation, if the directory is a copy that awaits its recovery.
pub(super) fn read<D: Disk>(files: &mut Files<D>) -> Result<Option<u64>, NodeError> {
    if !files.list()?.iter().any(|name| name == COPY.name) {
        return Ok(None);
    }
    let incarnation = files.read(&COPY)?.1.try_into().map(u64::from_le_bytes).ok().filter(|id| *id != 0);
    incarnation.map(Some).ok_or_else(|| files.damaged(&COPY, "contradictory"))
}

pub(super) fn end<D: Disk>(files: &mut Files<D>) -> Result<(), NodeError> {
    files.remove(&COPY)
}
