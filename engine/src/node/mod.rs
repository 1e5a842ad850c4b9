//! A node's data directory: its identity, the placement of groups on cores, and its records of peers.
//!
//! An embedding program needs only the feature levels, up to [`LEVEL_MAX`]. The other items are internal, and hidden
//! from this page.
//!
//! ```text
//! identity    cluster, node, incarnation (directory id), boot counter, recent boot names, feature level
//! placement   the core of every group; what the cores add to the log ends that they report
//! nodes       the founders; nodes added or removed since; address hints for other nodes
//! peers       for each peer: incarnation, boot counter and name, durable ends of its logs
//! ends        where the logs ended at the start of each recent boot
//! manifest-a  what the directory must have at least (`manifest.rs`); `manifest-b` is its copy
//! copy        only from a start from copies until their recovery: the new incarnation
//! history     only after a recovery: the node's history, and whether it was left out (`wire/history.rs`)
//! program     from level 8: the kind, name and version of the cluster's program (`wire/program.rs`)
//! times       when each peer was last heard, and the cluster last backed up
//! applying    the entries being applied, and those that killed the process (`CrashMarker`; not managed here)
//! restored    the fingerprint of the restore that created the directory; named `restoring` until that has finished
//! last-boot   only with other drives: the last boot that all of them have seen (`runtime/base/last_boot.rs`)
//! core-N/     the log of core N, or a link to it on another drive (`runtime/base/drives.rs`)
//! moving/     copies of logs, snapshots or the store, while they move between drives
//! resize-N/   the logs and snapshots of N new cores, while their number changes (`runtime/resize/`)
//! ```
//!
//! This build reads every version of these files:
//!
//! | file | version | first written by | adds |
//! |---|---|---|---|
//! | `identity`, `peers` | 1 | builds before the first release | |
//! | `identity`, `peers` | 2 | 251487c | boot names |
//! | `placement`, `nodes` | 1 | 251487c | |
//! | `ends` | 1 | 1a3a87b | |
//! | `identity` | 3 | 1a3a87b, at level 2 | the feature level |
//! | `nodes` | 2 | 1a3a87b, at level 2 | address versions and hints |
//! | `nodes` | 3 | 766872d, at level 3 | removed nodes; from level 5, more than 64 added ones |
//! | `copy` | 1 | ade1ff18, at level 6 | |
//! | `placement` | 2 | d3f35f0f, at level 6, when the number of cores changes | in front: the base of the log ends (8 bytes), and the latest changes as in a `Hello` |
//! | `applying` | 1 | e4f0a67, at any level; older builds ignore it, and it may be deleted while the node is down | |
//! | `restoring`, `restored` | 1 | 4adfc710, at level 6 | |
//! | `manifest-a`, `manifest-b` | 1 | d448729c, at any level; older builds ignore them, and level 7 requires one | |
//! | `history` | 1 | 1eb8feaa, once the node has met a recovery at level 7; older builds ignore it | |
//! | `times` | 1 | 1eb8feaa, at any level; older builds ignore it, and it may be deleted | |
//! | `program` | 1 | dc90c6c0, at level 8; a lost one is learned again | |
//!
//! The feature level (`level.rs`) selects the versions to write, so a node can roll back to its previous
//! build until the cluster is upgraded.
//!
//! At startup, call `DirectoryLock::acquire`, check the `Inventory`, and then call `NodeDirectory::open`, which bootstraps or
//! validates the directory and durably increments the boot counter. Only then open the core logs, and call
//! `NodeDirectory::begin_logs` before writing to them.
//!
//! In a handshake, `judge` the peer's `Hello`, pass it to
//! `PeersMemory::remember`, and call `NodeDirectory::save_peers` if the result requires it. Only then
//! accept the peer.
//!
//! Each file but the manifest is written in full under a temporary name, synced and renamed, and then the directory is synced.
//! A crash leaves either the old or the new file. Each has a magic number, version, length and checksum. A
//! damaged or newer file is refused.
//!
//! Deliberately absent: clocks and entropy. The incarnation and the boot name are arguments.

mod admission;
mod copy;
mod directory;
mod error;
mod files;
mod inventory;
mod level;
mod lock;
mod log_ends;
mod manifest;
mod peers;
mod program;
mod restore_mark;
mod restoring;
mod saved_nodes;
mod times;

pub use crate::wire::gossip::LEVEL_WITH_REMOVALS;
#[doc(hidden)]
pub use error::NodeError;
pub use level::{
    LEVEL_MAX, LEVEL_MIN, LEVEL_WITH_COMPARISONS, LEVEL_WITH_FORWARDING, LEVEL_WITH_LIMITS, LEVEL_WITH_TYPES,
};

#[doc(hidden)]
pub use admission::{Accepted, Own, judge};
#[doc(hidden)]
pub use directory::{Identity, NodeDirectory, Start};
pub(crate) use inventory::Inventory;
#[doc(hidden)]
pub use inventory::log_extents;
#[doc(hidden)]
pub use level::versions_at;
#[doc(hidden)]
pub use lock::{DirectoryLock, has_subdirectories};
#[doc(hidden)]
pub use logdrive_formats::placement::Placement;
pub(crate) use manifest::CoreFiles;
#[doc(hidden)]
pub use peers::{PeerMemory, PeersMemory, Remember};
pub(crate) use program::check_program;
#[doc(hidden)]
pub use program::stored_agreement;
pub(crate) use restoring::Restoring;
#[doc(hidden)]
pub use saved_nodes::{ADDED_MAX, Roster, SavedNodes, added_max};
pub(crate) use saved_nodes::{is_address, may_replace};
pub(crate) use times::Times;
