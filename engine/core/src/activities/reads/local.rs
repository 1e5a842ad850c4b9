//! Answering a local read: at once from memory, or later from a job.

use super::handler::ReadHandler;
use crate::activities::proposals::time::time_to_read;
use crate::api::{Error, clear_replies};
use crate::ids::PortId;

impl ReadHandler<'_> {
    /// Serves a local read whose index is applied.
    #[inline]
    pub(super) fn query_local(
        &mut self,
        slot: u32,
        (port, token): (PortId, u64),
        request: &[u8],
    ) -> Result<(), Error> {
        if self.backend.disk.is_some() {
            return self.read_local_on_disk(slot, (port, token), request);
        }
        let at = (
            slot,
            time_to_read(self.rafts, &self.parts.clocks, self.machine, self.parts.me, self.parts.now, slot),
        );
        self.guard.query(self.machine, self.parts.groups.id(at.0), at, request, &mut self.scratch.reply)?;
        self.parts.counters.reads += 1;
        self.parts.requests.answer_now(port, token, self.parts.groups[slot].applied, &self.scratch.reply);
        clear_replies(&mut self.scratch.reply);
        Ok(())
    }
}
