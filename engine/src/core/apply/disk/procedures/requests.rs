//! Reads and digests of a machine on disk, and the limits of its queues.

use logdrive_shard::LogIndex;
use logdrive_wal::Disk;

use super::worker::job::{Read, ReadKind};
use crate::api::{Busy, Error, StateMachine};
use crate::core::base::errors::busy;
use crate::core::base::slot::SlotFlags;
use crate::core::report::types::GroupDigest;
use crate::core::state::Core;
use crate::ids::{PortId, Slot};

/// The most requests that wait for the digest of one group.
const DIGESTS_MAX: usize = 16;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Like [`Core::group_digest`], for either kind of machine. One on disk calls `reply` later, from a job, so a turn must follow.
    #[inline(never)]
    pub fn request_digest(
        &mut self,
        slot: Slot,
        reply: impl FnOnce(Result<GroupDigest, Error>) + Send + 'static,
    ) {
        let Some(slot) = self.resolve(slot).filter(|slot| (slot.0 as usize) < self.raft.len()) else {
            return reply(Err(Error::NoSuchGroup));
        };
        let Some(disk) = &mut self.disk else { return reply(Ok(self.group_digest(slot))) };
        let digests = &mut disk.groups[slot.0 as usize].digests;
        if digests.len() >= DIGESTS_MAX {
            return reply(Err(busy(Busy::GroupReads)));
        }
        digests
            .push(Box::new(|result| reply(result.map(|(applied, digest)| GroupDigest { applied, digest }))));
        disk.wake(slot.0);
    }

    /// Takes the place of serving reads: queues those that are ready for the group's next job.
    pub(in crate::core) fn queue_ready_reads(&mut self) {
        while let Some(slot) = self.parts.groups.pop_reads() {
            let (now, applied) = (self.time_to_read(slot), self.parts.groups[slot].applied);
            while let Some((at, _)) = self.parts.requests.pop_ready_read(slot, applied) {
                let read = self.parts.requests.take_read(at);
                let (time, kind) = if read.time > 0 {
                    (read.time, ReadKind::Repeated)
                } else {
                    (now, ReadKind::Linearizable)
                };
                self.queue_disk_read(slot, (read.port, read.token), read.request, time, kind);
            }
            while let Some(read) = self.parts.requests.pop_ready_local_read(slot, applied) {
                self.queue_disk_read(slot, (read.port, read.token), read.request, now, ReadKind::Local);
            }
            self.parts.requests.update_has_reads(&mut self.parts.groups, slot);
        }
    }

    /// Admits a local read whose index is applied.
    pub(in crate::core) fn read_local_on_disk(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        request: &[u8],
    ) -> Result<(), Error> {
        self.parts.requests.check_limits(request.len())?;
        self.parts.requests.begin(from.0, request.len());
        self.parts.counters.reads += 1;
        self.queue_disk_read(slot, from, request.to_vec(), self.time_to_read(slot), ReadKind::Local);
        Ok(())
    }

    fn queue_disk_read(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        request: Vec<u8>,
        time: u64,
        kind: ReadKind,
    ) {
        if self.is_restoring(slot) && !crate::mutant::READ_DURING_LOAD.on() {
            // A load can take minutes.
            return self.parts.requests.finish(from, request.len(), Err(busy(Busy::ApplyQueue)), &[]);
        }
        if self.disk_group(slot).reads.len() >= self.parts.settings.group_reads_max as usize {
            self.parts.counters.busy += 1;
            return self.parts.requests.finish(from, request.len(), Err(busy(Busy::GroupReads)), &[]);
        }
        self.disk_group(slot).reads.push(Read {
            from,
            request,
            time,
            kind,
            result: Err(Error::QueryFailed),
            reply: Vec::new(),
        });
        self.on_disk().wake(slot);
    }

    /// Fails the reads that wait for a group's next job.
    pub(in crate::core) fn fail_disk_reads(&mut self, slot: u32, error: Error) {
        for read in std::mem::take(&mut self.disk_group(slot).reads) {
            self.parts.requests.finish(read.from, read.request.len(), Err(error), &[]);
        }
    }

    pub(super) fn answer_disk_read(&mut self, slot: u32, applied: LogIndex, read: Read) {
        if read.result == Ok(true) && read.kind != ReadKind::Local {
            self.repeat_after_time(
                slot,
                read.from,
                &read.request,
                read.time,
                read.kind == ReadKind::Repeated,
            );
            self.parts.groups[slot].flags.set(SlotFlags::HAS_READS);
            return self.parts.groups.queue_reads(slot);
        }
        self.parts.requests.finish(read.from, read.request.len(), read.result.map(|_| applied), &read.reply);
    }

    /// Roughly the bytes of the committed entries that wait for a machine on disk.
    pub(in crate::core) fn backlog_bytes(&self, slot: u32) -> u64 {
        let (applied, applicable) = (self.parts.groups[slot].applied, self.raft[slot as usize].applicable());
        if self.disk.is_none() || applicable <= applied.next() {
            return 0;
        }
        self.bytes_after(slot, applied) - self.bytes_after(slot, applicable)
    }

    /// Whether a group's queue for a machine on disk is full, or stands still for a load.
    pub(in crate::core) fn is_backlogged(&self, slot: u32) -> bool {
        self.disk.as_ref().map(|disk| disk.store.settings()).is_some_and(|settings| {
            let entries =
                self.raft[slot as usize].applicable().0.saturating_sub(self.parts.groups[slot].applied.0);
            let bytes_max = settings.queue_bytes_max.min(self.parts.settings.snapshots.group_log_bytes_max);
            self.is_restoring(slot)
                || entries >= settings.queue_entries_max.max(1)
                || self.backlog_bytes(slot) >= bytes_max.max(1)
        })
    }

    /// A full queue shares its flag with a full log, so that admitting an entry costs no extra check.
    pub(in crate::core) fn update_backpressure(&mut self, slot: u32) {
        if self.is_backlogged(slot) || self.has_too_much_unsynced(slot) {
            self.parts.groups[slot].flags.set(SlotFlags::LOG_FULL);
        } else {
            self.parts.groups[slot].flags.clear(SlotFlags::LOG_FULL);
        }
    }
}
