//! The contract between logdrive and a state machine. Programs use these items as `logdrive::api`.
//!
//! - Start with [`GroupState`]: the state of one group in memory, in four methods. [`PerGroup`] makes a machine of it.
//! - [`GroupStore`] is the state of one group on disk, in five methods. [`PerGroupStore`] makes a machine of it.
//! - [`StateMachine`] keeps the state of all groups of a core in memory.
//! - [`DiskMachine`] keeps its state on disk, and [`stream_checkpoint`] turns a store's files into a snapshot.
//! - [`KeyRange`] is the keys that a group owns, if its data is ordered.
//! - [`GroupClock`] is the time of a group whose state depends on it.
//!
//! Each trait documents the order of its calls. A state machine that depends only on this crate compiles without the engine.
//!
//! Deliberately absent: requests, their errors and the settings of a node. A state machine sees none of them.

mod checkpoint;
mod clock;
mod declaration;
mod digest;
mod disk;
#[doc(hidden)]
pub mod forward;
mod group_store;
mod holdings;
mod key_range;
#[doc(hidden)]
pub mod levels;
mod machine;
#[doc(hidden)]
pub mod panics;
mod per_group;
#[doc(hidden)]
pub mod prefetch;
mod shortage;
#[doc(hidden)]
pub mod slots;
mod snapshot;
mod stamp;
#[doc(hidden)]
pub mod stopwatch;
#[doc(hidden)]
pub mod views;

pub use checkpoint::{CheckpointLoader, stream_checkpoint};
pub use clock::GroupClock;
#[doc(hidden)]
pub use declaration::{Declaration, NAME_BYTES_MAX, VersionGate};
pub use digest::DigestScheme;
#[doc(hidden)]
pub use digest::{DigestHash, DigestSum};
pub use disk::{DiskFault, DiskMachine, DiskResult, DiskSettings, RecordWrite, Router, SnapshotStream};
pub use group_store::{GroupStore, PerGroupStore};
#[doc(hidden)]
pub use holdings::Holdings;
pub use key_range::KeyRange;
pub use machine::{ApplyEntry, Replies, StateMachine, VIEWS_PER_GROUP_MAX};
#[doc(hidden)]
pub use machine::{COSTLY_PER_CALL_MAX, Plan, Task, clear_replies};
pub use per_group::{GroupState, PerGroup};
pub use shortage::Shortage;
pub use snapshot::{BadSnapshot, BytesLoading, BytesView, exactly};
pub use stamp::{Stamp, split_time};
#[doc(hidden)]
pub use stamp::{is_time_entry, write_own_time, write_time};

/// See [`levels::LIMITED_ENTRIES`].
#[doc(hidden)]
pub const LEVEL_WITH_LIMITS: u16 = levels::LIMITED_ENTRIES;
