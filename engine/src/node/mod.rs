//! A node's data directory: who it is, which core holds which group, what it remembers of its peers.
//!
//! ```text
//! identity    cluster, node, incarnation, boot counter, names of the last boots, level of the cluster
//! placement   the core of every group
//! nodes       who founded the groups; nodes that were added or removed since; where others were told to be
//! peers       of every peer node: incarnation, boot and its name, durable ends of its logs
//! ends        where the logs ended when each of the last boots began
//! core-N/     the log of core N (not this module's)
//! ```
//!
//! Versions, and the first commit that wrote them; all of them are read:
//!
//! | file | version | written by | from it on |
//! |---|---|---|---|
//! | `identity`, `peers` | 1 | before the first release | |
//! | `identity`, `peers` | 2 | 251487c | names of boots |
//! | `placement`, `nodes` | 1 | 251487c | |
//! | `ends` | 1 | 1a3a87b | |
//! | `identity` | 3 | 1a3a87b, from level 2 on | the cluster's level |
//! | `nodes` | 2 | 1a3a87b, from level 2 on | versions of addresses, and doors |
//! | `nodes` | 3 | 766872d, from level 3 on | nodes that were removed |
//!
//! The cluster's level (`level.rs`) decides which of these are written, so that a node can go back to the program that it ran before until
//! the cluster is upgraded.
//!
//! Order of calls at the start of a node: [`DirectoryLock::acquire`], then [`NodeDirectory::open`], which bootstraps an empty directory or
//! checks an existing one and counts the boot durably, and only then the cores' logs; [`NodeDirectory::begin_logs`] before they are written
//! to. In the handshake
//! ([`crate::wire::handshake`]): [`judge`] a peer's `Hello`, [`PeersMemory::remember`] it, [`NodeDirectory::save_peers`] if that says so,
//! and only then accept.
//!
//! All files are written whole under another name, synced, renamed, and the directory is synced: a crash leaves the old
//! or the new one. Each has a magic, a version, a length and a checksum; a damaged or newer one is refused, never guessed at.
//!
//! Deliberately absent: entropy (the incarnation of a new directory and the name of a boot are arguments) and clocks.

mod admission;
mod directory;
mod error;
mod files;
mod level;
mod lock;
mod log_ends;
mod peers;
mod placement;
mod saved_nodes;

pub use crate::wire::gossip::LEVEL_WITH_REMOVALS;
pub use admission::{Accepted, Own, judge};
pub use directory::{Identity, NodeDirectory, Start};
pub use error::NodeError;
pub use level::{LEVEL_MAX, LEVEL_MIN, LEVEL_WITH_TYPES, versions_at};
pub use lock::{DirectoryLock, has_subdirectories};
pub use peers::{PeerMemory, PeersMemory, Remember};
pub use placement::Placement;
pub(crate) use saved_nodes::is_address;
pub use saved_nodes::{ADDED_MAX, SavedNodes};

/// Another name for [`SavedNodes`].
#[deprecated(note = "use `SavedNodes`")]
pub type Roster = SavedNodes;
