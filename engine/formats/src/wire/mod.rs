//! The protocol between cores on different nodes.
//!
//! Only a program that drives cores itself needs anything here: it passes each [`PeerHello`] on, and closes a link after
//! a [`FrameError`]. The other items are internal, and hidden from this page.
//!
//! - `frame`: one frame per link and turn carries the messages of all groups that two cores share.
//! - `view`, `validate`: validating a received frame and reading it in place.
//! - `short`: short records for the commonest messages.
//! - `payloads`: large payloads, which frames share with the entry cache, and their checksums.
//! - `replicas`, `snapshots`: replica updates and snapshot transfers, carried in the same frames.
//! - `groups`: the replica updates of dynamic groups. `ended`: those about blocks of ids.
//! - `handshake`: the exchange before the first frame. `boots`: detecting restored backups.
//! - `gossip`: the feature level and node list, sent after a `Hello` and between frames.
//! - `program`: which program a cluster runs, and its version.
//! - `requests`: client requests that one node forwards to another.
//! - `maintenance`: the questions of a backup or a recovery.

#[cfg(feature = "node")]
mod appends;
#[doc(hidden)]
pub mod boots;
#[doc(hidden)]
pub mod bytes;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod ended;
#[cfg(feature = "node")]
mod error;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod frame;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod gossip;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod groups;
#[doc(hidden)]
pub mod handshake;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod history;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod maintenance;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod owners;
#[cfg(feature = "node")]
mod payloads;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod program;
#[cfg(feature = "node")]
mod records;
mod reject;
#[doc(hidden)]
#[cfg(feature = "node")]
pub mod replicas;
#[doc(hidden)]
pub mod requests;
#[cfg(feature = "node")]
mod short;
#[cfg(feature = "node")]
mod snapshots;
#[cfg(feature = "node")]
mod validate;
mod version;
#[cfg(feature = "node")]
mod view;

#[cfg(feature = "node")]
pub use error::FrameError;
pub use handshake::{HelloGroup, PeerHello};
pub use version::{VERSION_MAX, VERSION_MIN};

#[doc(hidden)]
#[cfg(feature = "node")]
pub use appends::{AppendReplies, Appends, Entries};
#[doc(hidden)]
pub use boots::CoresChange;
#[doc(hidden)]
pub use boots::{BOOT_NAMES_MAX, BootName, BootNames};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use frame::{APPEND_BYTES_MAX, FRAME_MESSAGES_BYTES, FRAME_RESERVE_BYTES};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use frame::{Address, EntryKind, FRAME_BYTES_MAX, FrameBuilder, HEADER_LEN, Pulse};
#[doc(hidden)]
pub use handshake::{
    HANDSHAKE_HEADER_LEN, HELLO_BYTES_MAX, HELLO_GROUPS_MAX, Handshake, HandshakeError, Hello, Reject,
    Remembered, Versions, handshake_len,
};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use payloads::{LARGE_PAYLOAD_BYTES, PayloadChecksums, SharedPayload, Splice};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use records::NUMBER_LIMIT;
#[doc(hidden)]
#[cfg(feature = "node")]
pub use replicas::{ClockState, Credit, ReplicaNews, Vitals};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use replicas::{Delays, Grant};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use snapshots::{
    PART_BYTES_MAX, RelayWord, SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotRelay, SnapshotVerdict,
};
#[doc(hidden)]
pub use version::{
    VERSION_WITH_CLOCK_STATE, VERSION_WITH_CREDIT, VERSION_WITH_DEMAND, VERSION_WITH_GROUPS,
    VERSION_WITH_LEADERS, VERSION_WITH_NEWS, VERSION_WITH_QUIET, VERSION_WITH_WAIVER,
};
#[doc(hidden)]
#[cfg(feature = "node")]
pub use view::{FrameView, frame_len};

/// Whether the recovery with this id, or one before it, was allowed to give lost keys to empty groups. Only such an id is even.
#[doc(hidden)]
pub fn may_have_emptied(recovery: u64) -> bool {
    recovery != 0 && recovery & 1 == 0
}
