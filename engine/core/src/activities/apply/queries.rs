//! Answering a local read: at once from memory, or later from a job.

use crate::activities::machine::time::time_to_read;
use crate::activities::store::requests::read_local_on_disk;
use crate::api::{Error, clear_replies};
use crate::host::Host;
use crate::ids::PortId;
use crate::scratch::Scratch;
use crate::states::States;

/// Serves a local read whose index is applied.
#[inline]
pub(crate) fn query_local(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    slot: u32,
    (port, token): (PortId, u64),
    request: &[u8],
) -> Result<(), Error> {
    if states.backend.disk.is_some() {
        return read_local_on_disk(host, &states.machine, &mut states.backend, slot, (port, token), request);
    }
    let at =
        (slot, time_to_read(&host.rafts, &host.clocks, &states.machine, host.parts.me, host.parts.now, slot));
    states.guard.query(&states.machine, at, request, &mut scratch.reply)?;
    host.parts.counters.reads += 1;
    host.parts.requests.answer_now(port, token, host.parts.groups[slot].applied, &scratch.reply);
    clear_replies(&mut scratch.reply);
    Ok(())
}
