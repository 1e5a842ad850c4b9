//! Snapshot files. Each core keeps them in a directory next to its log, with a separate ring.
//!
//! An embedding program needs only [`SnapshotFileSettings`]. The store is internal, and hidden from this page.
//!
//! A `SnapshotStore` writes local snapshots, receives remote ones chunk by chunk, and reads both. Like the
//! log, it is driven by completions and has no clock, thread or async. FORMAT.md, in this directory,
//! specifies the files.
//!
//! # Order of calls
//!
//! `SnapshotStore::open` removes half-written files, reads the headers and reports damage. After that, call
//! `SnapshotStore::poll` once per turn to make progress and collect `StoreEvent`s. If it returns `true`,
//! poll again. Otherwise, wait for the ring's eventfd or until `SnapshotStore::next_wake`; only the rate
//! limit and bundles depend on time.
//!
//! - **Write:** call `begin_write`, then `write`
//!   repeatedly. It accepts what fits, and `StoreEvent::Writable` signals more room. Call
//!   `finish` and wait for `StoreEvent::Durable` or `StoreEvent::WriteFailed`. With `begin_shared_write`, a small
//!   snapshot shares a file, a *bundle*, with others. All other calls treat it like any snapshot.
//! - **Load:** call `newest` and `begin_read`, then
//!   `read_part` after each `StoreEvent::Readable`. It yields the sessions, the
//!   state in parts, and an end marker. Only the end marker confirms that everything was intact. After
//!   `StoreEvent::ReadFailed`, `newest` returns the next older snapshot, unless only descriptors or memory were lacking.
//! - **Send:** send `header_of` first. `begin_send`
//!   and `read_chunk` then yield the raw chunks.
//! - **Receive:** call `begin_receive` with the header, then
//!   `receive` for each chunk, in any order. `progress`
//!   reports the first missing chunk, even after a reconnect. The last chunk leads to `Durable` or
//!   `WriteFailed`. Then `accept` the snapshot once its state is in use, or
//!   `remove` it.
//!
//! # When a file is complete
//!
//! The store writes the chunks and then the header under a temporary name, syncs the file, renames it and
//! syncs the directory. A received file is read back and verified in full before the rename. Only then does
//! the file count as a snapshot, and only then are older ones removed. A received snapshot must also be
//! accepted first, because until then the group's log depends on the older ones.
//!
//! After a restart, a half-written file is removed unread. A half-received file is resumed if the same
//! snapshot is offered again.
//!
//! # Modules
//!
//! | module | job |
//! |---|---|
//! | `format`, `version` | encoding headers and chunks |
//! | `content` | chunking, compression and checksums |
//! | `names` | file names and snapshot ids |
//! | `error`, `types` | errors, settings and events |
//! | `store`, `open` | the file list, retention and polling |
//! | `space` | how much of the file system snapshots may take |
//! | `io` | in-flight disk operations |
//! | `output` | one file, from its first chunk to the directory sync |
//! | `write`, `receive`, `read` | the sources and readers of files |
//! | `stream` | the bytes of a file that is sent without being written |
//! | `share` | gathering small snapshots into bundles; removing and rewriting those |
//! | `bundle_format`, `bundle_job`, `bundles` | a bundle's layout, the stages of writing one, and which of their bytes are in use |
//! | `reception`, `active_read` | the chunks received so far, and the state of a read |
//! | `pace`, `time_share` | limits on bytes per second and on CPU time |
//! | `presence` | files that disappear under the store |
//! | `deal` | giving snapshots to other cores' directories |
//! | `offline` | read-only inspection and verification |
//!
//! # What is deliberately absent
//!
//! Policy. The core decides when to take a snapshot, where to send it and whether to install it.

mod active_read;
mod bundle_format;
mod bundle_job;
mod bundles;
mod content;
#[doc(hidden)]
pub mod deal;
mod error;
mod format;
mod io;
mod names;
#[doc(hidden)]
pub mod offline;
mod open;
mod output;
#[doc(hidden)]
pub mod pace;
mod presence;
mod read;
mod receive;
mod reception;
mod share;
mod space;
mod store;
mod stream;
mod time_share;
mod types;
mod version;
mod write;

#[doc(hidden)]
pub use self::error::SnapshotOpenError;

#[doc(hidden)]
pub use self::error::{
    BeginError, Damage, DamageKind, NoGoodSnapshot, ReadFailure, ReceiveError, UnknownId, WriteFailure,
};
#[doc(hidden)]
pub use self::format::{HEADER_BYTES, SnapshotHeader};
#[doc(hidden)]
pub use self::format::{split_outcomes, with_outcomes};
#[doc(hidden)]
pub use self::names::SnapshotId;
#[doc(hidden)]
pub use self::store::SnapshotStore;
#[doc(hidden)]
pub use self::time_share::Share;
#[doc(hidden)]
pub use self::types::{
    Opened, Progress, ReadId, ReadPart, Received, SnapshotMeta, StoreEvent, StoreStats, WriteId,
};
pub use crate::api::snapshot_files::{Compression, SnapshotFileSettings};
