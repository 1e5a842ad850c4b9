//! The log's public types: options, headers, errors and reports.

use crate::disk::DiskError;
use crate::ids::{StreamId, StreamSlot};

/// Identifies a batch. Its records are durable once [`Wal::durable`](crate::Wal::durable) reaches the ticket.
/// Tickets are consecutive and become durable in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// An entry's fields other than its payload. The log does not interpret `tag` or `note`; logdrive stores the
/// term in `tag`, and the entry kind and commit index in `note`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryHeader {
    /// Position in the stream. Writing an index at or below the last one replaces the stream's log from there
    /// on.
    pub index: u64,
    /// Defined by the owner.
    pub tag: u64,
    /// Defined by the owner.
    pub note: u64,
}

/// Settings of a log.
#[derive(Clone, Debug)]
pub struct Options {
    /// Bytes of a segment file.
    pub segment_bytes: u64,
    /// The maximum number of concurrent durable writes.
    pub writes_in_flight: u32,
    /// A batch is closed at this size. One record may make it larger, and large records
    /// [may fill](super::Wal::allow_long_batches) four times as much while the disk is behind. One that
    /// begins with reclaim's copies may fill 32 KiB.
    pub batch_bytes_max: u32,
    /// While a write is in flight, a smaller batch waits for a completion or for half the mean write time.
    /// This saves CPU, because a write of any size costs the same. An idle disk is never kept waiting. The
    /// default, 0, disables it.
    pub batch_bytes_min: u32,
    /// Largest payload of a record.
    pub payload_bytes_max: u32,
    /// The limit for all segment files together, including the reserve. 0 means a tenth of the file system,
    /// up to 64 GiB.
    pub budget_bytes: u64,
    /// Segments zeroed before the log opens, and kept ready in the background. Under a heavy load, new ones are
    /// only allocated.
    pub segments_ahead: u32,
    /// The maximum number of prepared and spare segments. Any more are removed. More than eight are kept only
    /// within the budget, while they get used and the disk has plenty of free space.
    pub segments_ready_max: u32,
    /// The rate limit for copying live entries out of old segments. It is lifted when space is nearly
    /// exhausted.
    pub reclaim_bytes_per_s: u64,
    /// Streams with more live bytes than this are not rewritten as a whole. Their owner is asked again to
    /// compact them ([`Wal::poll_pressure`](crate::Wal::poll_pressure)), and when space is short they are
    /// moved in parts.
    pub rewrite_bytes_max: u64,
    /// How long the owner has to compact a stream before it is rewritten. There is no delay when space is
    /// short.
    pub reclaim_patience_ms: u64,
    /// The maximum number of concurrent disk reads. Further ones are queued.
    pub reads_in_flight: u32,
    /// The read rate of the scrubber, which checks the log in the background. 0 disables it.
    pub scrub_bytes_per_s: u64,
    /// The minimum time between the starts of two scrubber passes, and from open to the first.
    pub scrub_interval_s: u32,
    /// The log's id. Every segment carries it, and segments of other logs are refused. 0 accepts the stored
    /// id, or derives one from `now_nanos` for a new log.
    pub log_id: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 64 << 20,
            writes_in_flight: 4,
            batch_bytes_max: 256 << 10,
            batch_bytes_min: 0,
            payload_bytes_max: 1 << 20,
            budget_bytes: 0,
            segments_ahead: 1,
            segments_ready_max: 1024,
            reclaim_bytes_per_s: 64 << 20,
            rewrite_bytes_max: 16 << 20,
            reclaim_patience_ms: 1000,
            reads_in_flight: 64,
            scrub_bytes_per_s: 4 << 20,
            scrub_interval_s: 3600,
            log_id: 0,
        }
    }
}

/// Receives the recovered records in log order, while the log opens. A record at or below an index seen
/// before replaces the stream from there on.
pub trait Recovery {
    /// An entry.
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]);
    /// A state blob; the last one counts.
    fn state(&mut self, stream: StreamId, state: &[u8]);
    /// Entries up to `index` are not needed any more.
    fn compacted(&mut self, stream: StreamId, index: u64);
    /// Entries `first ..= last` were acknowledged but are damaged. This call takes the place of their
    /// [`Recovery::entry`] calls in log order, and likewise replaces the stream from `first` on. The entries
    /// remain part of the log, and reads fail with [`ReadError::Damaged`]. Every open reports them until they
    /// are repaired ([`Wal::repair`](crate::Wal::repair)), replaced or compacted.
    ///
    /// If `last` is `u64::MAX`, the stream is *tainted*: it may have lost any number of acknowledged entries
    /// from `first` on. That call comes after the last record, at every open until
    /// [`Wal::heal`](crate::Wal::heal).
    fn damaged(&mut self, stream: StreamId, first: u64, last: u64) {
        let _ = (stream, first, last);
    }
    /// An entry from an earlier [`Recovery::damaged`] call that [`Wal::repair`](crate::Wal::repair) has since
    /// restored. It arrives in log order, so later entries may precede it, and it does not replace them.
    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        let _ = (stream, header, payload);
    }
    /// Acknowledged data of unknown content was lost here, and may have replaced entries replayed so far.
    /// [`Recovery::damaged`] reports any such streams after the last record. Until then, a later commit index
    /// may refer to a lost replacement rather than the replayed entry.
    fn unknown_lost_here(&mut self) {}
    /// The stream's newest state may be lost, so the last [`Recovery::state`] call, if any, may be stale.
    /// Called after the last record, at every open until [`Wal::heal`](crate::Wal::heal).
    fn state_in_doubt(&mut self, stream: StreamId) {
        let _ = stream;
    }
    /// Acknowledged data was lost, and may have belonged to streams with no surviving record. The owner must
    /// treat every stream that no other call mentioned as tainted and in doubt;
    /// [`Wal::is_tainted`](crate::Wal::is_tainted) does the same after open. Called after the last record.
    fn streams_unknown(&mut self) {}
    /// Reports progress: `done` of `total` bytes have been read.
    fn progress(&mut self, done: u64, total: u64) {
        let _ = (done, total);
    }
}

/// Why a log did not open. Nothing was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The disk failed.
    #[error("the disk failed: {0}")]
    Disk(#[from] DiskError),
    /// Bytes that were acknowledged are damaged. Nothing was truncated.
    #[error(
        "segment {segment}: damaged at byte {offset}{}, \
             before the durable end at {durable_end}: acknowledged data is damaged. Nothing was changed. Replace this \
             node, or restore the file from the same disk",
        checksums(*.expected_crc, *.found_crc)
    )]
    Corrupt {
        /// File name.
        segment: String,
        /// Byte offset in it.
        offset: u64,
        /// The stored checksum.
        expected_crc: u32,
        /// The checksum of the bytes found.
        found_crc: u32,
        /// The exclusive end of the prefix known durable.
        durable_end: u64,
    },
    /// A segment was written by another version of this software.
    #[error(
        "segment {segment} has format version {found}, but this software reads version {supported}. Nothing was changed. \
             Use the version that wrote it"
    )]
    Version {
        /// File name.
        segment: String,
        /// Its version.
        found: u32,
        /// The supported version.
        supported: u32,
    },
    /// A file is named like a segment but does not belong to this log.
    #[error(
        "{name} does not belong to this log: {why}. Nothing was changed. If it was put here by mistake, move it away. If it \
             was cut or overwritten, restore it or replace this node"
    )]
    ForeignFile {
        /// File name.
        name: String,
        /// The evidence.
        why: String,
    },
    /// A required segment is missing.
    #[error(
        "segment {segment} is missing, and there is no record that it was reclaimed. Nothing was changed. Restore the file, or \
             replace this node"
    )]
    MissingSegment {
        /// File name.
        segment: String,
    },
    /// A batch has a valid checksum but invalid contents. Newer or faulty software wrote it.
    #[error(
        "segment {segment}: batch at byte {offset} has a valid checksum but invalid contents ({why}). Nothing was changed"
    )]
    Malformed {
        /// File name.
        segment: String,
        /// Byte offset of the batch.
        offset: u64,
        /// What was found.
        why: String,
    },
    /// The owner cannot decode a stream's state.
    #[error(
        "stream {stream}: its state has version {found}, but this software reads version {supported}. Use the version that \
             wrote it"
    )]
    State {
        /// The stream.
        stream: u64,
        /// The version found; 0 if there is none.
        found: u8,
        /// The supported version.
        supported: u8,
    },
    /// The options are invalid.
    #[error("invalid log options: {why}")]
    Options {
        /// The reason.
        why: String,
    },
    /// The log ends before a position that its owner knows to have been durable.
    #[error(
        "the log ends at position {end}, but it had reached {durable_end} in segment {segment}: that file is missing, damaged or an \
         older copy. Nothing was changed. Restore the latest files, or replace this node"
    )]
    #[non_exhaustive]
    Shortened {
        /// The name of the segment that was the newest.
        segment: String,
        /// Where the log ends.
        end: u64,
        /// The exclusive end of the prefix known durable.
        durable_end: u64,
    },
}

/// Why nothing was appended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The disk budget or the disk is used up.
    #[error("the log is out of space: {used} of {budget} bytes are used")]
    OutOfSpace {
        /// Bytes in segments.
        used: u64,
        /// The budget.
        budget: u64,
    },
    /// The payload is larger than `payload_bytes_max`.
    #[error("a payload of {bytes} bytes is larger than the limit of {limit}")]
    PayloadTooLarge {
        /// Its size.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The index leaves a gap after the stream's last entry, or is already compacted.
    #[error("entry {index} is out of order: the stream's entries are {first} to {last}")]
    OutOfOrder {
        /// The index offered.
        index: u64,
        /// The stream's first entry.
        first: u64,
        /// The stream's last entry; `first - 1` if there is none.
        last: u64,
    },
    /// The entry to repair is not damaged.
    #[error("entry {index} of stream {stream} is not damaged: there is nothing to repair")]
    NotDamaged {
        /// The stream.
        stream: u64,
        /// The index offered.
        index: u64,
    },
    /// The entry was damaged again after a repair, so another repair would not last either.
    #[error(
        "entry {index} of stream {stream} was damaged again after a repair: the disk is losing data. \
             Replace the disk"
    )]
    RepairInVain {
        /// The stream.
        stream: u64,
        /// The index offered.
        index: u64,
    },
    /// A write or sync failed. Nothing more is acknowledged until the log is reopened.
    #[error("the log is poisoned: {0}")]
    Poisoned(DiskError),
}

/// The log's space usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes of segment files in use (not counting ready ones).
    pub used_bytes: u64,
    /// The budget.
    pub budget_bytes: u64,
}

/// The log's health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The log is working normally.
    Running,
    /// The disk is full. Failed writes are retried in place until they succeed, and reads continue.
    OutOfSpace,
    /// A write or sync failed.
    Poisoned(DiskError),
}

/// A completed read. It has fewer entries than requested if it reached `bytes_max`.
#[derive(Debug)]
pub struct ReadDone {
    /// As given to [`Wal::read`](crate::Wal::read).
    pub token: u64,
    /// The headers and payloads in index order, or the error.
    pub result: Result<Vec<(EntryHeader, Vec<u8>)>, ReadError>,
}

/// Why a read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Not in the log (compacted, replaced meanwhile, or never written).
    #[error("index {index} is not in the log")]
    NotFound {
        /// The first missing index.
        index: u64,
    },
    /// The entry is already known to be damaged. [`Wal::repair`](crate::Wal::repair) restores it.
    #[error("entry {index} of stream {stream} is damaged: it must be repaired from another copy")]
    Damaged {
        /// The stream.
        stream: u64,
        /// The first index that is missing.
        index: u64,
    },
    /// The record failed two reads. The entry now counts as damaged
    /// ([`Wal::poll_damage`](crate::Wal::poll_damage)).
    #[error(
        "segment {segment}: the record at byte {offset} is damaged: {kind}{}. The entry must be repaired from another \
             copy; check the disk",
        checksums(*.expected_crc, *.found_crc)
    )]
    Corrupt {
        /// The kind of damage.
        kind: DamageKind,
        /// File name.
        segment: String,
        /// Byte offset in it.
        offset: u64,
        /// The stored checksum.
        expected_crc: u32,
        /// The checksum of the bytes found.
        found_crc: u32,
    },
    /// The disk failed.
    #[error(transparent)]
    Disk(DiskError),
}

/// Entries of one stream that the running log found damaged: see [`Wal::poll_damage`](crate::Wal::poll_damage).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostEntries {
    /// The stream.
    pub stream: StreamSlot,
    /// The first damaged index.
    pub first: u64,
    /// The last damaged index.
    pub last: u64,
    /// They were repaired before: [`Wal::repair`](crate::Wal::repair) refuses to do it again.
    pub came_back: bool,
    /// The location and kind of the damage.
    pub place: Damage,
}

/// Counters since open, for metrics and benchmarks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Durable writes completed.
    pub writes: u64,
    /// Bytes written by them, padding included.
    pub write_bytes: u64,
    /// Records appended.
    pub records: u64,
    /// The total latency of completed writes, in nanoseconds.
    pub write_nanos: u64,
    /// Segments created, whether zeroed or only allocated.
    pub segments_created: u64,
    /// Segments recycled.
    pub segments_recycled: u64,
    /// Streams rewritten at the head of the log.
    pub rewrites: u64,
    /// Rewrites abandoned because the stream changed, a read failed or space ran out.
    pub rewrites_abandoned: u64,
    /// Rewrites not started because the stream exceeded the size limit or the free space. Its owner was asked
    /// again.
    pub rewrites_refused: u64,
    /// Bytes written by rewriting.
    pub rewritten_bytes: u64,
    /// Batches that were closed because they were full: the writes in flight were the bottleneck.
    pub batches_full: u64,
    /// Appends refused for lack of space.
    pub refused: u64,
    /// Writes repeated after the disk was full.
    pub writes_repeated: u64,
    /// Reads of the disk for entries.
    pub reads: u64,
    /// Marks written.
    pub marks: u64,
    /// Bytes read by the scrubber.
    pub scrub_bytes: u64,
    /// Headers, seals and marks that the scrubber repaired in place.
    pub scrub_mended: u64,
    /// Passes that the scrubber completed.
    pub scrub_passes: u64,
    /// Damaged ranges that the scrubber found.
    pub scrub_damage: u64,
    /// Entry reads retried after a bad checksum or a media error.
    pub reads_repeated: u64,
}

/// What recovery found, for operators and tests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Segments read.
    pub segments: u32,
    /// Batches read.
    pub batches: u64,
    /// Records read.
    pub records: u64,
    /// Bytes read in batches.
    pub bytes: u64,
    /// The file and byte offset where a torn tail was cut off. None of that tail was acknowledged.
    pub cut: Option<(String, u64)>,
    /// Damage to acknowledged data, in log order.
    pub damage: Vec<Damage>,
}

/// A damaged range of acknowledged data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// File name.
    pub segment: String,
    /// Byte offset in it.
    pub offset: u64,
    /// Bytes that are damaged or cannot be attributed; 0 for a segment's header alone.
    pub bytes: u64,
    /// The kind of damage.
    pub kind: DamageKind,
    /// The stored checksum, if that is known.
    pub expected_crc: u32,
    /// The checksum of the bytes found.
    pub found_crc: u32,
    /// The lost entries: stream, first and last index.
    pub entries: Vec<(u64, u64, u64)>,
    /// Streams that lost a state here, not necessarily their newest.
    pub states: Vec<u64>,
    /// Whether these lists are complete. If not, any stream without a later record may have lost entries.
    pub is_exact: bool,
}

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Damage { segment, offset, bytes, kind, expected_crc, found_crc, .. } = self;
        write!(f, "segment {segment}: {bytes} bytes at {offset} are damaged: {kind}")?;
        f.write_str(&checksums(*expected_crc, *found_crc))?;
        for (stream, first, last) in &self.entries {
            write!(f, "; stream {stream} lost entries {first} to {last}")?;
        }
        for stream in &self.states {
            write!(f, "; stream {stream} lost a state")?;
        }
        if !self.is_exact {
            write!(f, "; other records may be lost too")?;
        }
        Ok(())
    }
}

/// Both checksums for a message, or nothing if the damage left none to compare.
fn checksums(expected_crc: u32, found_crc: u32) -> String {
    if expected_crc == found_crc {
        return String::new();
    }
    format!(" (expected crc {expected_crc:#010x}, found {found_crc:#010x})")
}

/// What was found in a damaged range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DamageKind {
    /// Bytes that no longer match their checksum.
    Checksum,
    /// Zeros: the write never arrived.
    LostWrite,
    /// Stale data from the file's previous use: the write never arrived.
    Recycled,
    /// A valid block of this segment that belongs elsewhere: it was written to the wrong place.
    Misdirected,
    /// A valid block for this position that links to a different predecessor.
    OtherHistory,
    /// A damaged segment header. No records are lost.
    Header,
    /// A damaged seal at the end of a segment. No records are lost.
    Seal,
    /// A damaged mark slot. No records are lost.
    Mark,
    /// A persistent media error, such as EIO.
    Unreadable,
}

impl std::fmt::Display for DamageKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            DamageKind::Checksum => "the checksum is wrong",
            DamageKind::LostWrite => "zeros, the write was lost",
            DamageKind::Recycled => "stale data from a recycled file, the write was lost",
            DamageKind::Misdirected => "a misdirected block that belongs elsewhere",
            DamageKind::OtherHistory => "a valid block that links to a different predecessor",
            DamageKind::Header => "only the segment's header",
            DamageKind::Seal => "only the segment's seal",
            DamageKind::Mark => "only a mark",
            DamageKind::Unreadable => "the device cannot read it",
        })
    }
}
