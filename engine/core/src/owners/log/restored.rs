//! Writing the log of a core that has never run, for a restore or a new number of cores.

use logdrive_shard::{GroupId, HardState, LogEnd, LogIndex};
use logdrive_wal::{
    AppendError, Disk, DiskError, EntryHeader, Health, OpenError, Options, Recovery, StreamId, StreamSlot,
    Ticket, Wal,
};

use super::record::{encode_state, entry_note, first_creation_id, with_origin};
use crate::base::generation::{Generation, stream_of};
use crate::base::replica::LocalReplica;
use crate::wire::EntryKind;
use crate::wire::groups::GroupOrigin;

/// The most bytes that wait in memory for the disk.
const BACKLOG_BYTES_MAX: u64 = 4 << 20;

/// The first replica of a group on this node.
#[doc(hidden)]
pub struct RestoredReplica {
    pub group: GroupId,
    pub origin: Option<GroupOrigin>,
}

impl RestoredReplica {
    /// Its life, as snapshot files record it.
    pub fn life(&self) -> u32 {
        self.generation().number()
    }

    fn generation(&self) -> Generation {
        if self.origin.is_some() { Generation::FIRST_DYNAMIC } else { Generation::default() }
    }
}

/// A new log. Its calls block on the disk.
#[doc(hidden)]
pub struct RestoredLog<D: Disk> {
    wal: Wal<D>,
    cluster: u64,
    now_nanos: fn() -> u64,
}

impl<D: Disk> RestoredLog<D> {
    /// Creates the log on an empty disk.
    pub fn create(
        disk: D,
        options: Options,
        cluster: u64,
        now_nanos: fn() -> u64,
    ) -> Result<Self, OpenError> {
        Ok(RestoredLog { wal: Wal::open(disk, options, now_nanos(), &mut Nothing)?, cluster, now_nanos })
    }

    /// Begins a replica's log after its snapshot, or after index 0.
    pub fn begin(&mut self, replica: &RestoredReplica, after: LogIndex) -> Result<StreamSlot, AppendError> {
        let stream = self.wal.stream(stream_of(replica.group, replica.generation()));
        self.write(|wal| wal.compact(stream, after.0))?;
        Ok(stream)
    }

    /// Appends an entry that counts as committed.
    pub fn append(
        &mut self,
        stream: StreamSlot,
        LogEnd { term, index }: LogEnd,
        kind: EntryKind,
        payload: &[u8],
    ) -> Result<(), AppendError> {
        let header = EntryHeader { index: index.0, tag: term.0, note: entry_note(kind, index) };
        self.write(|wal| wal.append(stream, header, payload))
    }

    /// Ends a replica's log with its state record.
    pub fn end(
        &mut self,
        stream: StreamSlot,
        RestoredReplica { group, origin }: &RestoredReplica,
        state: HardState,
    ) -> Result<(), AppendError> {
        let creation_id = match origin {
            Some(origin) => origin.creation_id(*group),
            None => first_creation_id(self.cluster, *group),
        };
        let blob = with_origin(encode_state(state, creation_id, &LocalReplica::FIRST), origin.as_ref());
        self.write(|wal| wal.put_state(stream, &blob))
    }

    /// Makes everything durable.
    pub fn close(self) -> Result<(), DiskError> {
        self.wal.close((self.now_nanos)())
    }

    pub(super) fn stream(&mut self, id: StreamId) -> StreamSlot {
        self.wal.stream(id)
    }

    pub(super) fn write(
        &mut self,
        write: impl Fn(&mut Wal<D>) -> Result<Ticket, AppendError>,
    ) -> Result<(), AppendError> {
        let mut written = write(&mut self.wal);
        if let Err(AppendError::OutOfSpace { .. }) = written {
            // The log works out its room when it submits.
            self.drain(0);
            written = write(&mut self.wal);
        }
        written?;
        if self.wal.backlog_bytes() > BACKLOG_BYTES_MAX {
            self.drain(BACKLOG_BYTES_MAX / 2);
        }
        Ok(())
    }

    /// Stops early if the disk is full or fails. The next write then reports that.
    fn drain(&mut self, backlog_bytes: u64) {
        self.wal.submit((self.now_nanos)());
        while self.wal.backlog_bytes() > backlog_bytes
            && !matches!(self.wal.health(), Health::OutOfSpace | Health::Poisoned(_))
        {
            self.wal.wait(self.now_nanos);
            self.wal.submit((self.now_nanos)());
        }
    }
}

/// A new log has nothing to replay.
struct Nothing;

impl Recovery for Nothing {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
}
