//! Snapshot errors. The messages give the file, the position and what to do.

use logdrive_shard::{GroupId, InvalidMembership, LogIndex, SessionFormatError};
use logdrive_wal::DiskError;

use super::names::SnapshotId;

/// Damage found in a file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("snapshot {file} at offset {offset}: {kind}")]
pub struct Damage {
    /// Its name.
    pub file: String,
    /// The offset of the damaged header or chunk.
    pub offset: u64,
    /// The kind of damage.
    pub kind: DamageKind,
}

/// What is wrong with a file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DamageKind {
    /// The file length does not match the header.
    #[error("the file has {found} bytes and should have {expected}")]
    Length {
        /// The value according to the header.
        expected: u64,
        /// The actual value.
        found: u64,
    },
    /// The magic number is wrong.
    #[error("not a snapshot header")]
    Magic,
    /// The format version is unsupported. The file may be intact.
    #[error("format version {found}, but this build reads version {}", super::version::VERSION)]
    Version {
        /// The file's version.
        found: u32,
    },
    /// The header's checksum does not match.
    #[error("the header is damaged (expected crc {expected:#010x}, found {found:#010x})")]
    HeaderCrc {
        /// The computed checksum.
        expected: u32,
        /// The stored checksum.
        found: u32,
    },
    /// A header field is out of range or inconsistent.
    #[error("invalid header field: {field}")]
    Header {
        /// The field.
        field: &'static str,
    },
    /// The file name does not match the header.
    #[error("the header does not match the file name")]
    Name,
    /// A chunk's checksum does not match.
    #[error("chunk {chunk} is damaged (expected crc {expected:#010x}, found {found:#010x})")]
    ChunkCrc {
        /// The chunk's position in the file.
        chunk: u64,
        /// The computed checksum.
        expected: u32,
        /// The stored checksum.
        found: u32,
    },
    /// An intact chunk belongs to another snapshot.
    #[error("chunk {chunk} belongs to snapshot {found:016x}, not {expected:016x}")]
    ChunkOfOther {
        /// The chunk's position in the file.
        chunk: u64,
        /// The file's snapshot.
        expected: u64,
        /// The chunk's snapshot.
        found: u64,
    },
    /// An intact chunk of this snapshot is in the wrong position.
    #[error("expected chunk {chunk} but found chunk {found}, which belongs at offset {offset}")]
    ChunkPlace {
        /// The chunk's position in the file.
        chunk: u64,
        /// The number stored in the chunk.
        found: u64,
        /// The offset stored in the chunk.
        offset: u64,
    },
    /// A chunk has the wrong length for its position.
    #[error("chunk {chunk} has {found} bytes and should have {expected}")]
    ChunkLength {
        /// The chunk's position in the file.
        chunk: u64,
        /// The value according to the header.
        expected: u64,
        /// The actual value.
        found: u64,
    },
    /// Each chunk is intact, but an overall checksum does not match.
    #[error(
        "the overall checksum does not match (expected crc {expected:#010x} over the {what}, found {found:#010x})"
    )]
    Total {
        /// Chunks or content.
        what: &'static str,
        /// The value according to the header.
        expected: u32,
        /// The actual value.
        found: u32,
    },
    /// A compressed block is invalid.
    #[error("chunk {chunk} has an invalid compressed block")]
    Block {
        /// The chunk in which the block ends, or should end.
        chunk: u64,
    },
    /// The device cannot read it.
    #[error("read failed: {}", std::io::Error::from_raw_os_error(*errno))]
    Unreadable {
        /// errno of the failure.
        errno: i32,
    },
    /// The checksum matches, but the configuration does not decode.
    #[error("invalid configuration in the header: {0}")]
    Membership(InvalidMembership),
    /// The checksum matches, but the session table does not decode.
    #[error("invalid session table: {0}")]
    Sessions(SessionFormatError),
    /// There is more or less content than the header says.
    #[error("the content has {found} bytes and should have {expected}")]
    ContentLength {
        /// The value according to the header.
        expected: u64,
        /// The length decoded so far.
        found: u64,
    },
    /// The checksums match, but the state machine refused the content.
    #[error("the state cannot be loaded: {why}")]
    Unloadable {
        /// The state machine's reason.
        why: String,
    },
}

/// The directory cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotOpenError {
    /// An operation failed.
    #[error(
        "the snapshots in {root} cannot be opened: {source}; check {}, then restart",
        if source.is_postponed() { "the limits on open files and memory" } else { "the device and the permissions" }
    )]
    Disk {
        /// The directory.
        root: String,
        /// The failed operation.
        source: DiskError,
    },
    /// A setting is invalid.
    #[error("snapshot setting {setting} is {value}: {rule}")]
    Setting {
        /// The setting's name.
        setting: &'static str,
        /// The configured value.
        value: u64,
        /// The allowed values.
        rule: &'static str,
    },
}

/// A group has snapshots, but none is valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "group {} has no valid snapshot in generation {life}: {}; unless its log starts at index 1, it needs \
     one from its leader. `logdrive snapshot verify` lists all damage",
    group.0,
    damages.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
)]
pub struct NoGoodSnapshot {
    /// Which group.
    pub group: GroupId,
    /// The group's generation on this node.
    pub life: u32,
    /// What is wrong with each of its files.
    pub damages: Vec<ReadFailure>,
}

/// A write, reception or read cannot begin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BeginError {
    /// The concurrency limit is reached.
    #[error(
        "{under_way} {what} are in progress, which is the limit ({setting}): try again when one has finished"
    )]
    TooMany {
        /// The kind of operation.
        what: &'static str,
        /// How many are in progress.
        under_way: u32,
        /// The setting that limits them.
        setting: &'static str,
    },
    /// The file system is too full.
    #[error(
        "{root} has {free} bytes free, but the snapshot needs {needed} and {reserve} are reserved: free \
         some space, or keep fewer snapshots"
    )]
    NoSpace {
        /// The directory.
        root: String,
        /// The estimated file size.
        needed: u64,
        /// Bytes that are free.
        free: u64,
        /// `space_reserve_bytes`.
        reserve: u64,
    },
    /// The configuration is newer than the state, so recovery would reject the file.
    #[error("the configuration at index {membership} is newer than the state, which ends at index {index}")]
    Future {
        /// The configuration's entry.
        membership: LogIndex,
        /// The last entry of the state.
        index: LogIndex,
    },
    /// The configuration does not fit in the header.
    #[error("a configuration of {bytes} bytes does not fit the header, which has room for {max}")]
    Membership {
        /// Its encoded length.
        bytes: u64,
        /// The limit.
        max: u64,
    },
    /// The session table is too large.
    #[error("a session table of {bytes} bytes is over the limit of {max}")]
    Sessions {
        /// Its encoded length.
        bytes: u64,
        /// The limit.
        max: u64,
    },
    /// The peer sent an invalid header.
    #[error("the received header is invalid: {0}")]
    Header(DamageKind),
    /// The store already has this snapshot.
    #[error("snapshot {:016x} already exists", .0.0)]
    Here(SnapshotId),
    /// There is no such snapshot, or it is damaged.
    #[error("snapshot {:016x} is missing or damaged", .0.0)]
    Gone(SnapshotId),
    /// The log has no room to install an offered snapshot.
    #[error("the log has no room to install the snapshot: try again when it has")]
    LogFull,
}

/// Why a file could not be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteFailure {
    /// An operation failed. The file is abandoned, because a failed write or sync is never retried.
    #[error(
        "writing a snapshot failed: {0}; its file is removed; older snapshots and the log are unaffected"
    )]
    Disk(DiskError),
    /// A write was short.
    #[error(
        "writing a snapshot failed: wrote only {written} of {asked} bytes at offset {offset} of {file}; \
         the file is removed. Is the disk full?"
    )]
    Short {
        /// Which file.
        file: String,
        /// The offset of the write.
        offset: u64,
        /// The bytes requested.
        asked: u32,
        /// The bytes written.
        written: u32,
    },
    /// The file system filled up.
    #[error(
        "writing snapshot {file} stopped at offset {offset}: {free} bytes are free and {reserve} are \
         reserved; the file is removed. Free some space, or keep fewer snapshots"
    )]
    NoSpace {
        /// Which file.
        file: String,
        /// Bytes that were written.
        offset: u64,
        /// Bytes free.
        free: u64,
        /// `space_reserve_bytes`.
        reserve: u64,
    },
    /// The received data does not match its header.
    #[error(
        "a received snapshot is damaged: {0}; its file is removed. Fetch it again, from another member if \
         possible"
    )]
    Damaged(Damage),
    /// The caller aborted the write.
    #[error("the snapshot write was aborted")]
    Aborted,
}

impl WriteFailure {
    /// Whether the disk is full (or a quota, or the reserve is reached).
    pub fn is_out_of_space(&self) -> bool {
        match self {
            WriteFailure::Disk(error) => error.is_out_of_space(),
            WriteFailure::NoSpace { .. } => true,
            _ => false,
        }
    }
}

/// Why a chunk was refused. The reception continues.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiveError {
    /// No reception with this id is in progress.
    #[error("no snapshot is being received with this id")]
    Unknown,
    /// The chunk belongs to another snapshot.
    #[error("a chunk of snapshot {:016x} does not belong to snapshot {:016x}", found.0, expected.0)]
    OtherSnapshot {
        /// The one that is being received.
        expected: SnapshotId,
        /// The chunk's snapshot.
        found: SnapshotId,
    },
    /// The file has no such chunk.
    #[error("there is no chunk {number} in a file of {chunks} chunks")]
    NoSuchChunk {
        /// Its number.
        number: u64,
        /// How many there are.
        chunks: u64,
    },
    /// The chunk is damaged.
    #[error("the received chunk is invalid: {0}")]
    Damaged(DamageKind),
}

/// A file cannot be read any further.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadFailure {
    /// An operation failed.
    #[error("reading a snapshot failed: {}; {}", .0, match .0.is_postponed() {
        true => "check the limits on open files and memory",
        false => "the file is ignored until the next start",
    })]
    Disk(DiskError),
    /// The file is damaged.
    #[error(
        "{0}; the file is ignored, and the group uses an older snapshot plus the log, or one from the \
         leader. `logdrive snapshot verify` lists all damage"
    )]
    Damaged(Damage),
}

impl ReadFailure {
    /// Whether descriptors or memory were lacking, which says nothing about the file.
    #[doc(hidden)]
    pub fn is_postponed(&self) -> bool {
        matches!(self, ReadFailure::Disk(error) if error.is_postponed())
    }
}

/// No operation with this id is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no snapshot operation with id {0} is in progress")]
pub struct UnknownId(pub u64);
