//! Answering the reads that have run on views.

use super::handler::ReadHandler;
use crate::activities::store::damage::{is_handing_over_for_fault, note_damage};
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::SlotFlags;
use crate::owners::apply::disk::worker::schedule::ViewRead;

impl ReadHandler<'_> {
    pub(crate) fn poll_concurrent_reads(&mut self) {
        let (now, disk) = (self.parts.now, self.backend.on_disk());
        disk.reading.poll(now, self.parts.settings.group_reads_max, &mut disk.jobs);
        let mut done = std::mem::take(&mut disk.reading.done);
        done.drain(..).for_each(|read| self.answer_concurrent_read(read));
        let disk = self.backend.on_disk();
        disk.reading.done = done;
        if disk.reading.next_sweep <= now {
            let mut abandoned = Vec::new();
            self.parts.problems.hung_reads = disk.reading.sweep(now, &mut disk.jobs, &mut abandoned);
            for (from, bytes, error) in abandoned {
                self.parts.requests.finish(from, bytes, Err(error), &[]);
            }
        }
    }

    /// A view stays right even if its replica has left this core since.
    fn answer_concurrent_read(&mut self, mut done: ViewRead) {
        let slot = done.read.stamps.slot;
        if done.fault.is_some() || done.read.result == Ok(true) || self.parts.is_quarantined(slot) {
            let is_here = self.parts.groups.slot_of(done.group) == Some(slot)
                && self.parts.groups.paused != Some(slot)
                && self.rafts[slot as usize].is_member()
                && !self.parts.problems.is_restoring(slot)
                && !self.parts.is_quarantined(slot);
            if is_here && done.fault.is_none() {
                return self.answer_disk_reads(slot, done.index, vec![done.read]);
            }
            done.read.result =
                Err(if is_here { self.on_view_failed(slot, &done) } else { busy(Busy::ApplyQueue) });
            done.read.reply.clear();
        }
        self.backend.on_disk().reading.fill(&done);
        self.finish_disk_read(&mut done.read, done.index);
        self.backend.on_disk().reading.buffers.extend(Some(done.read.reply).filter(|it| it.capacity() > 0));
    }

    /// Returns the read's answer. A view that was revoked or has expired fails as on a full disk.
    #[cold]
    fn on_view_failed(&mut self, slot: u32, done: &ViewRead) -> Error {
        self.backend.on_disk().reading.forget(slot);
        let Some(fault) = done.fault.as_ref().filter(|fault| !fault.is_of_store()) else {
            return busy(Busy::GroupReads);
        };
        if !self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            note_damage(self.parts, self.rafts, slot, fault);
        }
        let may_succeed = is_handing_over_for_fault(self.parts, self.rafts, self.backend, slot);
        if may_succeed { busy(Busy::ApplyQueue) } else { Error::QueryFailed }
    }
}
