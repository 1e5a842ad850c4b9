//! A write-ahead log that thousands of streams share on one disk. It does group commit with several durable
//! writes in flight and acknowledges them in order. Recovery distinguishes a torn tail from damage.
//!
//! # Order of calls
//!
//! Open a [`Disk`] ([`RingDisk`] on a directory, [`SimDisk`] in tests), then a [`Wal`] on it. Opening replays
//! all acknowledged records through [`Recovery`], in order. Then, in each turn of the owner's loop:
//!
//! 1. [`Wal::poll`] collects disk completions and submits full batches. Check [`Wal::durable`] and
//!    [`Wal::poll_read`] afterwards.
//! 2. [`Wal::append`], [`Wal::put_state`] and [`Wal::compact`] copy records into the open batch and return its
//!    [`Ticket`]. [`Wal::read`] starts a read. [`Wal::poll_pressure`] returns streams that pin old segments and
//!    should be compacted.
//! 3. [`Wal::submit`] submits batches while fewer than [`Options::writes_in_flight`] are in flight; otherwise
//!    the open batch keeps growing, as one that lingers does. If it returns true, poll again at once. Otherwise wait for
//!    [`RingDisk::event_fd`], but at most 100 ms while [`Wal::health`] is `OutOfSpace`. During a long turn,
//!    [`Wal::wants_submit`] says when to submit early.
//!
//! Time is always an argument; the log has no clock, thread or lock.
//!
//! ```
//! use logdrive_wal::{EntryHeader, Options, Recovery, SimDisk, SimOptions, StreamId, Wal};
//!
//! struct Print;
//! impl Recovery for Print {
//!     fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
//!         println!("stream {} entry {}: {} bytes", stream.0, header.index, payload.len());
//!     }
//!     fn state(&mut self, _stream: StreamId, _state: &[u8]) {}
//!     fn compacted(&mut self, _stream: StreamId, _index: u64) {}
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // On a directory: RingDisk::open(path, RingOptions::default())?
//! let disk = SimDisk::new(SimOptions::default());
//! let options = Options { segment_bytes: 1 << 20, payload_bytes_max: 64 << 10, ..Options::default() };
//! let mut wal = Wal::open(disk, options, 0, &mut Print)?;
//! let stream = wal.stream(StreamId(7));
//! let mut now_nanos = 1;
//!
//! let ticket = wal.append(stream, EntryHeader { index: 1, tag: 1, note: 0 }, b"hello")?;
//! while wal.durable() < ticket {
//!     now_nanos += 1;
//!     wal.submit(now_nanos);
//!     wal.poll(now_nanos);
//! }
//!
//! wal.read(42, stream, 1, 1, 1 << 20);
//! let read = loop {
//!     wal.submit(now_nanos);
//!     wal.poll(now_nanos);
//!     if let Some(read) = wal.poll_read() {
//!         break read;
//!     }
//! };
//! assert_eq!(read.result?[0].1, b"hello");
//! wal.close(now_nanos)?;
//! # Ok(())
//! # }
//! ```
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | owner | the program that drives the log |
//! | state | one small value per stream, such as a Raft hard state; the newest wins |
//! | directory | a summary of a batch, stored in the next batch |
//! | seal | the last directory of a full segment, stored at its end |
//! | mark | the durable end, stored outside the segments |
//! | attested | proven durable by a later header or a mark |
//! | hole | a damaged range; *opaque* if no directory describes it |
//! | verdict | a record that a stream may have lost an unknown amount of data |
//! | trim | a record that frees the oldest segments |
//!
//! # Module map
//!
//! | module | contents |
//! |---|---|
//! | `wal` | the log: batches, group commit, reads, marks and state copies |
//! | `wal::space` | segment files and the budget |
//! | `wal::recovery` | opening: replay, torn tails and holes |
//! | `wal::reclaim` | freeing old segments |
//! | `wal::damage` | the scrubber, known losses and repairs |
//! | `format`, `crc`, `crc_combine` | the on-disk format; see FORMAT.md |
//! | `ids`, `index` | the names of streams; the position of each entry, in about four bytes |
//! | `disk`, `buffer` | the [`Disk`] trait and aligned memory |
//! | `ring` | [`RingDisk`]: O_DIRECT through io_uring, or through threads |
//! | `thread_pool` | those threads, and the pools of the crates above |
//! | `sim` | [`SimDisk`]: an in-memory disk with fault injection |
//! | [`offline`] | read-only inspection of a closed log |
//! | `histogram` | write latencies |
//! | `buggify`, `mutant`, `fuzzing`, `parts` | hooks for simulators, tests, fuzzers and benchmarks |
//!
//! # What is deliberately absent
//!
//! Raft (`tag` and `note` are opaque), an entry cache, clocks, callbacks, retries of failed syncs, and
//! any way to open a damaged log without learning what is missing.

mod buffer;
mod buggify;
mod crc;
mod crc_combine;
mod disk;
mod erased;
mod format;
#[doc(hidden)]
pub mod fuzzing;
mod histogram;
mod ids;
mod index;
mod mutant;
pub mod offline;
#[doc(hidden)]
pub mod parts;
mod ring;
mod sim;
mod wal;

pub use buffer::{ALIGNMENT, Buffer};
pub use buggify::{Buggify, CUT_BATCH, Point};
#[doc(hidden)]
pub use crc::Checksum;
#[cfg(feature = "mutants")]
#[doc(hidden)]
pub use crc::checksummed_bytes;
pub use crc::crc32c_append;
#[doc(hidden)]
pub use crc_combine::CrcCombiner;
pub use disk::{Completion, Disk, DiskError, Done, FileId, Op, OpenMode, Token};
#[doc(hidden)]
pub use erased::ErasedDisk;
pub use histogram::Histogram;
#[doc(hidden)]
pub use logdrive_threads as thread_pool;
pub use ring::{DiskBackend, DiskFacts, DurableChoice, DurableWrites, RingDisk, RingError, RingOptions};
#[doc(hidden)]
pub use ring::{Ledger, Loss};
pub use sim::{
    DurableLog, Fault, FaultKind, OpKind, SimDevice, SimDisk, SimOptions, Untrue, list_faults, minimise,
};
pub use wal::{
    AppendError, Damage, DamageKind, EntryHeader, Health, LostEntries, OpenError, Options, ReadDone,
    ReadError, Recovered, Recovery, SharedDrive, Space, Stats, StreamId, StreamSlot, Ticket, Wal,
};
#[doc(hidden)]
pub use wal::{recovery::extent::Extent, replay};

/// See [`SimDevice`].
#[deprecated(note = "renamed to `SimDevice`")]
pub type SimPlatter = SimDevice;
