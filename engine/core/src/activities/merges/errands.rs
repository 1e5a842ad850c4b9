//! Packing or judging the parcel of a merge: at once in memory, or in a job.

use std::convert::Infallible;

use logdrive_shard::LogIndex;

use super::handler::MergeHandler;
use crate::api::{MergeRefusal, StateMachine};
use crate::base::slot::SlotFlags;
use crate::owners::apply::disk::{ErrandState, MergeErrand};
use crate::owners::machine::merge::{Errand, ErrandResult, Parcel};

const PART_BYTES: usize = 1 << 20;

impl MergeHandler<'_> {
    /// Runs an errand on a group's state once that has reached the configuration at `index`. `None` means: call again.
    pub(super) fn run_errand(&mut self, slot: u32, index: LogIndex, errand: Errand) -> Option<ErrandResult> {
        let hot = &self.parts.groups[slot];
        if hot.applied < index || hot.flags.has(SlotFlags::STOPPED) {
            return None;
        }
        let Some(disk) = &mut self.backend.disk else { return Some(self.run_in_memory(slot, errand)) };
        let place = &mut disk.group(slot).errand;
        match place.take().filter(|known| known.index == index).map(|known| known.state) {
            Some(ErrandState::Done(result)) => return Some(result),
            pending => {
                let state = pending.unwrap_or(ErrandState::Wanted(errand));
                *place = Some(Box::new(MergeErrand { index, state }));
            }
        }
        disk.wake(slot);
        None
    }

    fn run_in_memory(&mut self, slot: u32, errand: Errand) -> ErrandResult {
        let result = match errand {
            Errand::Pack { .. } => {
                let mut view = self.machine.freeze(slot);
                let write = |out: &mut Vec<u8>| {
                    Ok::<_, Infallible>(self.machine.write_view(&mut view, PART_BYTES, out))
                };
                let packed = self.guard.call_read_only(|| Parcel::pack(&self.sessions.encoded(slot), write));
                self.machine.release(view);
                packed.map(|Ok(packed)| packed)
            }
            Errand::Judge { right, parcel, .. } => Parcel::decode(&parcel)
                .and_then(|parcel| {
                    self.guard.call_read_only(|| self.machine.accepts_merge(slot, right, parcel.state))
                })
                .map(|is_accepted| is_accepted.then(Vec::new).ok_or(MergeRefusal::NotNeighbours)),
        };
        result.unwrap_or_else(|message| {
            tracing::error!(slot, message, "the state machine failed while a merge was prepared");
            Err(MergeRefusal::Stalled)
        })
    }
}
