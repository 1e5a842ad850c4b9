//! Packing or judging the parcel of a merge: at once in memory, or in a job.

use std::convert::Infallible;

use logdrive_shard::LogIndex;

use crate::api::{MergeRefusal, StateMachine};
use crate::base::slot::SlotFlags;
use crate::owners::apply::disk::ErrandState;
use crate::owners::machine::merge::{Errand, ErrandResult, Parcel};
use crate::parts::Parts;
use crate::states::States;

const PART_BYTES: usize = 1 << 20;

/// Runs an errand on a group's state once that has reached the configuration at `index`. `None` means: call again.
pub(crate) fn run_errand(
    parts: &Parts,
    states: &mut States,
    slot: u32,
    index: LogIndex,
    errand: Errand,
) -> Option<ErrandResult> {
    let hot = &parts.groups[slot];
    if hot.applied < index || hot.flags.has(SlotFlags::STOPPED) {
        return None;
    }
    let Some(disk) = &mut states.backend.disk else { return Some(run_in_memory(states, slot, errand)) };
    let state = &mut disk.group(slot).errand;
    match state.take().filter(|known| known.0 == index).map(|known| known.1) {
        Some(ErrandState::Done(result)) => return Some(result),
        pending => *state = Some(Box::new((index, pending.unwrap_or(ErrandState::Wanted(errand))))),
    }
    disk.wake(slot);
    None
}

fn run_in_memory(
    States { machine, sessions, guard, .. }: &mut States,
    slot: u32,
    errand: Errand,
) -> ErrandResult {
    let result = match errand {
        Errand::Pack => {
            let mut view = machine.freeze(slot);
            let write =
                |out: &mut Vec<u8>| Ok::<_, Infallible>(machine.write_view(&mut view, PART_BYTES, out));
            let packed = guard.call_read_only(|| Parcel::pack(&sessions.encoded(slot), write));
            machine.release(view);
            packed.map(|Ok(packed)| packed)
        }
        Errand::Judge { right, parcel } => Parcel::decode(&parcel)
            .and_then(|parcel| guard.call_read_only(|| machine.accepts_merge(slot, right, parcel.state)))
            .map(|is_accepted| is_accepted.then(Vec::new).ok_or(MergeRefusal::NotNeighbours)),
    };
    result.unwrap_or_else(|message| {
        tracing::error!(slot, message, "the state machine failed while a merge was prepared");
        Err(MergeRefusal::Stalled)
    })
}
