//! Reads and digests of a machine on disk.

use std::time::Duration;

use logdrive_api::DigestHash;
use logdrive_api::views::ReadPlan;
use logdrive_shard::LogIndex;

use super::handler::ReadHandler;
use crate::activities::proposals::time::{time_entry_for_reads, time_to_read};
use crate::activities::store::damage::is_handing_over_for_fault;
use crate::api::{Busy, Error, ReadPolicy, StateMachine};
use crate::base::digest::GroupDigest;
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::base::stages::Stamps;
use crate::consensus::hosting::resolve;
use crate::consensus::refusals::refuse_reads_if_frozen;
use crate::ids::{PortId, Slot};
use crate::owners::apply::disk::reading::{Reading, ReadyRead, RowPlace};
use crate::owners::apply::disk::worker::read::{Read, ReadKind};
use crate::owners::groups::Groups;
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;
use crate::prefetch::prefetch_bytes;

/// The most requests that wait for the digest of one group.
const DIGESTS_MAX: usize = 16;
/// This many ready reads, of any groups, look into the row cache together, so that their waits for memory overlap.
const LOOK_UPS_MAX: usize = 16;

impl ReadHandler<'_> {
    pub(crate) fn request_digest(
        &mut self,
        slot: Slot,
        hash: DigestHash,
        reply: impl FnOnce(Result<GroupDigest, Error>) + Send + 'static,
    ) {
        let Some(slot) =
            resolve(&self.parts.groups, slot).filter(|slot| (slot.0 as usize) < self.rafts.len())
        else {
            return reply(Err(Error::NoSuchGroup));
        };
        let Some(disk) = &mut self.backend.disk else {
            let digest = || group_digest(&self.parts.groups, self.machine, self.sessions, slot);
            return reply(Ok(hash.during(digest)));
        };
        let digests = &mut disk.groups[slot.0 as usize].digests;
        if digests.len() >= DIGESTS_MAX {
            return reply(Err(busy(Busy::GroupReads)));
        }
        digests.push((
            hash,
            Box::new(|result| reply(result.map(|(applied, digest)| GroupDigest { applied, digest }))),
        ));
        disk.wake(slot.0);
    }

    /// Takes the place of serving reads: answers those that are ready from the cache, or queues them.
    pub(crate) fn queue_ready_reads(&mut self) {
        while let Some(slot) = self.parts.groups.pop_reads() {
            refuse_reads_if_frozen(self.parts, self.rafts, slot);
            let (now, applied) = (
                time_to_read(
                    self.rafts,
                    &self.parts.clocks,
                    self.machine,
                    self.parts.me,
                    self.parts.now,
                    slot,
                ),
                self.parts.groups[slot].applied,
            );
            while let Some((handle, read)) = self.parts.requests.pop_ready_read(slot, applied) {
                prefetch_bytes(&read.request);
                self.scratch.reads.push(ReadyRead { handle, time: now, plan: ReadPlan::InOrder, row: None });
                if self.scratch.reads.len() == LOOK_UPS_MAX {
                    self.serve_ready_reads();
                }
            }
            while let Some(read) = self.parts.requests.pop_ready_local_read(slot, applied) {
                self.serve_ready_reads();
                self.serve_local_read(
                    slot,
                    (read.port, read.token),
                    (read.request, read.stamps),
                    now,
                    read.age,
                );
            }
            self.parts.requests.update_has_reads(&mut self.parts.groups, slot);
        }
        self.serve_ready_reads();
    }

    /// Serves the dequeued linearizable reads, in order. A hit allocates nothing.
    fn serve_ready_reads(&mut self) {
        let (mut batch, disk) = (std::mem::take(&mut self.scratch.reads), self.backend.on_disk());
        for ready in &mut batch {
            let read = self.parts.requests.dequeued_read(ready.handle);
            ready.plan = disk.reading.plan(&disk.store, &read.request);
            ready.row =
                locate_row(self.parts, &mut disk.reading, read.stamps.slot, &ready.plan, &read.request);
        }
        batch.iter().filter_map(|ready| ready.row).for_each(|row| disk.reading.prefetch(row));
        for ReadyRead { handle, time, plan, row } in batch.drain(..) {
            let read = self.parts.requests.dequeued_read(handle);
            let (slot, from) = (read.stamps.slot, (read.port, read.token));
            let applied = self.parts.groups[slot].applied;
            if let (ReadPlan::Row(key), Some(row)) = (&plan, row)
                && !self.parts.requests.is_backed_up(from)
                && let Some(reply) =
                    self.backend.on_disk().reading.cached((row, &read.request[key.clone()]), applied)
            {
                self.parts.requests.finish_read(handle, Ok(applied), reply);
                continue;
            }
            let read = self.parts.requests.take_read(handle);
            let timing =
                if read.time > 0 { (read.time, ReadKind::Repeated) } else { (time, ReadKind::Linearizable) };
            self.queue_disk_read(slot, from, (read.request, read.stamps), timing, plan);
        }
        self.scratch.reads = batch;
    }

    /// Admits a local read whose index is applied.
    pub(super) fn read_local_on_disk(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        request: &[u8],
    ) -> Result<(), Error> {
        self.parts.requests.check_limits(request.len())?;
        self.parts.requests.begin(from.0, request.len());
        self.parts.counters.reads += 1;
        let time =
            time_to_read(self.rafts, &self.parts.clocks, self.machine, self.parts.me, self.parts.now, slot);
        let stamps = Stamps::new(slot, self.parts.now).confirmed_by(self.parts.now);
        self.serve_local_read(slot, from, (request.to_vec(), stamps), time, None);
        Ok(())
    }

    fn serve_local_read(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        (request, stamps): (Vec<u8>, Stamps),
        time: u64,
        age: Option<Duration>,
    ) {
        let (disk, applied) = (self.backend.on_disk(), self.parts.groups[slot].applied);
        let plan = disk.reading.plan(&disk.store, &request);
        if let ReadPlan::Row(key) = &plan
            && !self.parts.requests.is_backed_up(from)
            && let Some(row) = locate_row(self.parts, &mut disk.reading, slot, &plan, &request)
            && let Some(mut reply) = disk.reading.cached((row, &request[key.clone()]), applied)
        {
            if age.is_some() {
                self.scratch.reply.extend_from_slice(reply);
                ReadPolicy::append_age(age, &mut self.scratch.reply);
                reply = &self.scratch.reply;
            }
            self.parts.requests.tracer().on_read(from, &stamps, &request, None);
            self.parts.requests.finish(from, request.len(), Ok(applied), reply);
            return self.scratch.reply.clear();
        }
        self.queue_disk_read(slot, from, (request, stamps), (time, ReadKind::Local { age }), plan);
    }

    fn queue_disk_read(
        &mut self,
        slot: u32,
        from: (PortId, u64),
        (request, stamps): (Vec<u8>, Stamps),
        (time, kind): (u64, ReadKind),
        plan: ReadPlan,
    ) {
        if is_loading(self.parts, slot) {
            // A load can take minutes.
            return self.parts.requests.finish(from, request.len(), Err(busy(Busy::ApplyQueue)), &[]);
        }
        let (disk, applied) = (self.backend.on_disk(), self.parts.groups[slot].applied);
        let context = self.parts.requests.context(from).ready_since(self.parts.now);
        if disk.group(slot).reads.len() + disk.reading.waiting(slot)
            >= self.parts.settings.group_reads_max as usize
        {
            self.parts.counters.busy += 1;
            return self.parts.requests.finish(from, request.len(), Err(busy(Busy::GroupReads)), &[]);
        }
        let result = Err(Error::QueryFailed);
        let read =
            Read { from, request, context, time, kind, result, reply: Vec::new(), stamps, code_nanos: 0 };
        if plan == ReadPlan::InOrder {
            disk.group(slot).reads.push(read);
        } else if !disk.reading.push((slot, self.parts.groups.id(slot)), applied, read, plan) {
            return;
        }
        disk.wake(slot);
    }

    /// Takes back the reads of a group's job, of which it has `left` the last to the next one.
    pub(crate) fn on_job_read(
        &mut self,
        (slot, applied): (u32, LogIndex),
        mut reads: Vec<Read>,
        left: usize,
        is_current: bool,
    ) {
        let may_go_on = is_current && !self.parts.is_quarantined(slot);
        if may_go_on {
            self.backend.group(slot).reads.splice(..0, reads.drain(reads.len() - left..));
        }
        for read in reads.iter_mut().filter(|read| read.result == Err(Error::QueryFailed)) {
            if !may_go_on || is_handing_over_for_fault(self.parts, self.rafts, self.backend, slot) {
                read.result = Err(busy(Busy::ApplyQueue));
            }
        }
        self.answer_disk_reads(slot, applied, reads);
    }

    /// Answers the reads of a job that saw the state at `applied`. If one needs a time entry, the linearizable reads behind it wait too.
    pub(super) fn answer_disk_reads(&mut self, slot: u32, applied: LogIndex, reads: Vec<Read>) {
        let (mut entry, mut repeated) = (None, Vec::new());
        let keeps_order = !crate::mutant::TIMED_READ_OVERTAKEN.on();
        for mut read in reads {
            let is_local = matches!(read.kind, ReadKind::Local { .. });
            if !is_local && entry.is_some() && keeps_order {
                repeated.push(read);
                continue;
            } else if !is_local && read.result == Ok(true) {
                let has_waited = read.kind == ReadKind::Repeated;
                match time_entry_for_reads(self.parts, self.rafts, self.machine, slot, has_waited) {
                    Ok(found) => {
                        entry = Some(found);
                        repeated.push(read);
                        continue;
                    }
                    Err(error) => (read.result, read.reply) = (Err(error), Vec::new()),
                }
            }
            self.finish_disk_read(&mut read, applied);
        }
        let Some(entry) = entry else { return };
        // These became ready while the job ran.
        let next = &mut self.backend.group(slot).reads;
        repeated
            .extend(next.extract_if(.., |read| keeps_order && !matches!(read.kind, ReadKind::Local { .. })));
        let reads = repeated.iter().map(|read| (read.from, &read.request[..], read.stamps.arrived));
        self.parts.requests.await_time(&mut self.parts.groups, self.parts.now, slot, entry, reads);
        self.parts.groups[slot].flags.set(SlotFlags::HAS_READS);
        self.parts.groups.queue_reads(slot);
    }

    pub(super) fn finish_disk_read(&mut self, read: &mut Read, index: LogIndex) {
        if let ReadKind::Local { age } = read.kind {
            ReadPolicy::append_age(age.filter(|_| read.result.is_ok()), &mut read.reply);
        }
        self.parts.counters.busy += u64::from(matches!(read.result, Err(Error::Busy { .. })));
        let tracer = self.parts.requests.tracer();
        tracer.on_worker_called(read.code_nanos);
        tracer.on_read(read.from, &read.stamps, &read.request, read.result.as_ref().err());
        tracer.end_calls();
        let (requests, bytes) = (&mut self.parts.requests, read.request.len());
        match read.result.ok().and_then(|_| self.backend.on_disk().reading.page_of(&mut read.reply)) {
            Some(page) => requests.finish_with_page(read.from, bytes, index, page),
            None => requests.finish(read.from, bytes, read.result.map(|_| index), &read.reply),
        }
    }
}

fn is_loading(parts: &Parts, slot: u32) -> bool {
    parts.problems.is_restoring(slot) && !crate::mutant::READ_DURING_LOAD.on()
}

/// `None` if the cache cannot answer the read.
#[inline]
fn locate_row(
    parts: &Parts,
    reading: &mut Reading,
    slot: u32,
    plan: &ReadPlan,
    request: &[u8],
) -> Option<RowPlace> {
    let ReadPlan::Row(key) = plan else { return None };
    (!is_loading(parts, slot))
        .then(|| reading.locate(slot, parts.groups[slot].applied, &request[key.clone()]))
}

/// The digest of a group's state.
pub(crate) fn group_digest(
    groups: &Groups,
    machine: &ErasedMachine,
    sessions: &Sessions,
    slot: Slot,
) -> GroupDigest {
    let applied = groups[slot.0].applied;
    GroupDigest { applied, digest: machine.digest(slot.0) ^ sessions.digest(slot.0) }
}
