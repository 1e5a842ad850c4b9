//! Why a handshake is refused.

use logdrive_shard::NodeId;

use super::boots::BootName;
use super::bytes::{Put, Reader};

/// Why a connection is refused. The reason is sent to the peer before the connection closes. Its message says
/// what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Reject {
    /// The nodes belong to different clusters.
    #[error(
        "a node of cluster {theirs} connected to a node of cluster {ours}: correct the peer addresses in \
         one of the two configurations"
    )]
    ForeignCluster {
        /// The refusing node's cluster.
        ours: u64,
        /// The other node's cluster.
        theirs: u64,
    },
    /// Another node answers at this address.
    #[error(
        "expected node {wanted} at this address, but found node {here}: correct the address of node \
         {wanted} in the caller's configuration, or with `logdrive node add`"
    )]
    WrongNode {
        /// The node that answered.
        here: NodeId,
        /// The intended node.
        wanted: NodeId,
    },
    /// Not in the configuration.
    #[error(
        "node {node} is not a member in this node's configuration: run `logdrive node add` or \
         `logdrive node replace`, add it on every node, or stop it"
    )]
    UnknownNode {
        /// The unknown node.
        node: NodeId,
    },
    /// An operator removed the node.
    #[error(
        "node {node} was removed from this cluster and can no longer connect: stop it. To reuse its \
         machine, start a new node there with an unused id and an empty data directory \
         (`logdrive node add`, then the program's `serve --join`)"
    )]
    Removed {
        /// The removed node.
        node: NodeId,
    },
    /// Two nodes have the same id.
    #[error("two nodes claim to be node {node}: give one of them another id")]
    SameNode {
        /// The id.
        node: NodeId,
    },
    /// The core does not exist.
    #[error(
        "core {core} was requested, but this node has {cores} cores: the caller learns the count from the \
         first reply"
    )]
    NoSuchCore {
        /// The requested core.
        core: u16,
        /// The node's number of cores.
        cores: u16,
    },
    /// No common version.
    #[error(
        "protocol versions {theirs_min} to {theirs_max} and {ours_min} to {ours_max} do not overlap: \
         install the newer build on the older node and restart it with its existing data"
    )]
    VersionMismatch {
        /// The refusing node's lowest version.
        ours_min: u16,
        /// The refusing node's highest version.
        ours_max: u16,
        /// The other node's lowest version.
        theirs_min: u16,
        /// The other node's highest version.
        theirs_max: u16,
    },
    /// The boot counter decreased, so the data directory is an older copy.
    #[error(
        "node {node} is in boot {found}, but was already seen in boot {remembered}: its data directory is \
         an older copy (a restored backup?) and may have lost votes and acknowledged entries. Restore its \
         latest directory, or replace it with a new member with a new id. If all nodes are copies, see docs/operate/backup.md"
    )]
    OlderBoot {
        /// The affected node.
        node: NodeId,
        /// The boot seen earlier.
        remembered: u64,
        /// The boot reported now.
        found: u64,
    },
    /// A known boot number has a different name, so the node was restarted from an older copy of its data
    /// directory.
    #[error(
        "boot {boot} of node {node} was known as {remembered}, but is now {found}: its data directory is \
         an older copy (a restored backup?) and may have lost votes and acknowledged entries. Restore its \
         latest directory, or replace it with a new member with a new id. If all nodes are copies, see docs/operate/backup.md"
    )]
    OtherBoot {
        /// The affected node.
        node: NodeId,
        /// The boot.
        boot: u64,
        /// The name seen earlier.
        remembered: BootName,
        /// The name reported now.
        found: BootName,
    },
    /// A known node has a different data directory, so the old one was wiped or swapped.
    #[error(
        "node {node} had data directory {remembered:#x} and now has {found:#x}: the old one was wiped or \
         swapped, along with its votes and acknowledged entries. Restore the old directory, or replace \
         the node with a new member with a new id. In a cluster that is started from copies, give every node the \
         same `--from-copies` name"
    )]
    OtherIncarnation {
        /// The affected node.
        node: NodeId,
        /// The directory id seen earlier.
        remembered: u64,
        /// The directory id reported now.
        found: u64,
    },
    /// The log is shorter than a durable end reported earlier.
    #[error(
        "the log of core {core} of node {node} ended at {found} after a restart, but was durable up to \
         {acknowledged}: it has lost acknowledged entries (a restored backup, or a disk that ignores \
         flushes). Restore the node's latest directory, or replace it with a new member with a new id. If all nodes \
         are copies, see docs/operate/backup.md"
    )]
    LostData {
        /// The affected node.
        node: NodeId,
        /// The affected core.
        core: u16,
        /// The durable end reported earlier.
        acknowledged: u64,
        /// The end found.
        found: u64,
    },
    /// The table of groups contradicts itself or the `Hello` before it.
    #[error(
        "node {node} announced an inconsistent group table (group {group}): this is a bug, please report it"
    )]
    BadGroups {
        /// The sender.
        node: NodeId,
        /// The first bad group; 0 if it is not one group's fault.
        group: u64,
    },
    /// The node is about to stop.
    #[error("the node is stopping: try again after it restarts")]
    Stopping,
    /// A plain connection to a node that requires TLS.
    #[error(
        "TLS is required, but the caller dialled without it: set tls to \"dial\" or \"require\" on the caller"
    )]
    TlsRequired,
    /// A TLS connection to a node without TLS.
    #[error("the caller dialled with TLS, which is off here: set tls to \"accept\" on all nodes first")]
    TlsOff,
    /// The certificate belongs to another node.
    #[error("node {node} presented the certificate of another node: give it its own")]
    WrongCertificate {
        /// Who it claims to be.
        node: NodeId,
    },
    /// The nodes were not created by the same restore.
    #[error(
        "node {node} and its peer have the same cluster id, but do not come from the same restore: restore all \
         nodes from one backup, with the same node list and number of replicas, and bootstrap none of them"
    )]
    OtherRestore {
        /// The refused node.
        node: NodeId,
    },
    /// A recovery has continued the node's history without it.
    #[error(
        "node {node} was left out of a recovery, and can never connect again. Do not add it: it may have writes that the cluster \
         lacks. See \"Nodes that were left out\" in docs/operate/backup.md"
    )]
    LeftOut {
        /// The refused node.
        node: NodeId,
        /// The id of its history.
        history: u64,
        /// The id of the data directory of the node that took part.
        incarnation: u64,
    },
    /// Neither node's history continues the other's.
    #[error(
        "node {node} and its peer were recovered separately, and have different data: keep one side, and stop the other. See \
         \"Nodes that were left out\" in docs/operate/backup.md"
    )]
    OtherHistory {
        /// The refused node.
        node: NodeId,
    },
    /// The two programs have different kinds or names.
    #[error(
        "node {node} and its peer run different programs: stop the wrong one, and start the cluster's own program in its place. \
         If the wrong one has created its data directory, empty that first. `logdrive status` shows what each node runs"
    )]
    OtherProgram {
        /// The refused node.
        node: NodeId,
    },
    /// The cluster has run commands that the node's machine does not know.
    #[error(
        "node {node} has version {found} of the machine, but the cluster has run commands of version {used}: restart it with a later build"
    )]
    OlderProgram {
        /// The refused node.
        node: NodeId,
        /// Its machine's version.
        found: u32,
        /// The version that it needs.
        used: u32,
    },
    /// A reason added by a later version.
    #[error("refused with reason code {code}, which this version does not know: see the other node's log")]
    Unknown {
        /// Its number.
        code: u16,
    },
}

/// All reasons share one layout (code, node, and two or three numbers), so an unknown reason can be skipped.
/// Any extra fields follow.
pub(super) fn put_reject(out: &mut Vec<u8>, reject: Reject) {
    let (code, node, core, a, b) = match reject {
        Reject::ForeignCluster { ours, theirs } => (1, 0, 0, ours, theirs),
        Reject::WrongNode { here, wanted } => (2, 0, 0, here.0.into(), wanted.0.into()),
        Reject::UnknownNode { node } => (3, node.0, 0, 0, 0),
        Reject::SameNode { node } => (4, node.0, 0, 0, 0),
        Reject::NoSuchCore { core, cores } => (5, 0, core, cores.into(), 0),
        Reject::VersionMismatch { ours_min, ours_max, theirs_min, theirs_max } => {
            let range = |min: u16, max: u16| u64::from(min) << 16 | u64::from(max);
            (6, 0, 0, range(ours_min, ours_max), range(theirs_min, theirs_max))
        }
        Reject::OlderBoot { node, remembered, found } => (7, node.0, 0, remembered, found),
        Reject::OtherIncarnation { node, remembered, found } => (8, node.0, 0, remembered, found),
        Reject::LostData { node, core, acknowledged, found } => (9, node.0, core, acknowledged, found),
        Reject::BadGroups { node, group } => (10, node.0, 0, group, 0),
        Reject::Stopping => (11, 0, 0, 0, 0),
        Reject::OtherBoot { node, remembered, found, .. } => (12, node.0, 0, remembered.0, found.0),
        Reject::Removed { node } => (13, node.0, 0, 0, 0),
        Reject::TlsRequired => (14, 0, 0, 0, 0),
        Reject::TlsOff => (15, 0, 0, 0, 0),
        Reject::WrongCertificate { node } => (16, node.0, 0, 0, 0),
        Reject::OtherRestore { node } => (18, node.0, 0, 0, 0),
        Reject::LeftOut { node, history, incarnation } => (19, node.0, 0, history, incarnation),
        Reject::OtherHistory { node } => (20, node.0, 0, 0, 0),
        Reject::OtherProgram { node } => (21, node.0, 0, 0, 0),
        Reject::OlderProgram { node, found, used } => (22, node.0, 0, found.into(), used.into()),
        Reject::Unknown { code } => (code, 0, 0, 0, 0),
    };
    out.put_u16(code);
    out.put_u32(node);
    out.put_u16(core);
    out.put_u64(a);
    out.put_u64(b);
    if let Reject::OtherBoot { boot, .. } = reject {
        out.put_u64(boot);
    }
}

pub(super) fn reject(body: &mut Reader<'_>) -> Option<Reject> {
    let code = body.u16()?;
    let (node, core) = (NodeId(body.u32()?), body.u16()?);
    let (a, b) = (body.u64()?, body.u64()?);
    let range = |both: u64| ((both >> 16) as u16, both as u16);
    Some(match code {
        1 => Reject::ForeignCluster { ours: a, theirs: b },
        2 => Reject::WrongNode { here: NodeId(a as u32), wanted: NodeId(b as u32) },
        3 => Reject::UnknownNode { node },
        4 => Reject::SameNode { node },
        5 => Reject::NoSuchCore { core, cores: a as u16 },
        6 => {
            let ((ours_min, ours_max), (theirs_min, theirs_max)) = (range(a), range(b));
            Reject::VersionMismatch { ours_min, ours_max, theirs_min, theirs_max }
        }
        7 => Reject::OlderBoot { node, remembered: a, found: b },
        8 => Reject::OtherIncarnation { node, remembered: a, found: b },
        9 => Reject::LostData { node, core, acknowledged: a, found: b },
        10 => Reject::BadGroups { node, group: a },
        11 => Reject::Stopping,
        12 => {
            let (remembered, found) = (BootName(a), BootName(b));
            Reject::OtherBoot { node, boot: body.u64()?, remembered, found }
        }
        13 => Reject::Removed { node },
        14 => Reject::TlsRequired,
        15 => Reject::TlsOff,
        16 => Reject::WrongCertificate { node },
        18 => Reject::OtherRestore { node },
        19 => Reject::LeftOut { node, history: a, incarnation: b },
        20 => Reject::OtherHistory { node },
        21 => Reject::OtherProgram { node },
        22 => Reject::OlderProgram { node, found: a as u32, used: b as u32 },
        code => Reject::Unknown { code },
    })
}
