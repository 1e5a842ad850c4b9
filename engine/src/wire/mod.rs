//! What cores of different nodes say to each other.
//!
//! - [`frame`]: the frame, one per link and turn, that carries the messages of all groups two cores share.
//! - `replicas`: what they say of replicas, in the same frames.
//! - [`handshake`]: what is said before the first frame; [`boots`]: how the boots of a node are told apart.
//! - `news`: what nodes tell each other of the cluster's level and of its nodes, behind a `Hello` and between frames.

mod appends;
pub mod boots;
pub(crate) mod bytes;
mod error;
pub mod frame;
pub(crate) mod gossip;
pub mod handshake;
mod records;
mod reject;
pub(crate) mod replicas;
mod snapshots;
mod validate;
mod version;
mod view;

pub use appends::{AppendReplies, Appends, Entries};
pub use boots::{BOOT_NAMES_MAX, BootName, BootNames};
pub use error::FrameError;
pub use frame::{Address, EntryKind, FRAME_BYTES_MAX, FrameBuilder, HEADER_LEN, Pulse};
pub use handshake::{
    HANDSHAKE_HEADER_LEN, HELLO_BYTES_MAX, HELLO_GROUPS_MAX, Handshake, HandshakeError, Hello, HelloGroup,
    PeerHello, Reject, Remembered, Versions, handshake_len,
};
pub use replicas::ReplicaNews;
pub use snapshots::{
    PART_BYTES_MAX, RelayWord, SnapshotAnswer, SnapshotOffer, SnapshotPart, SnapshotRelay, SnapshotVerdict,
};
pub use version::{VERSION_MAX, VERSION_MIN};
pub(crate) use version::{VERSION_WITH_LEADERS, VERSION_WITH_NEWS};
pub use view::{FrameView, frame_len};
