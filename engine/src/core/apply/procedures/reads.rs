//! Answering reads from a state machine in memory.

use logdrive_wal::Disk;

use crate::api::{ReadPolicy, StateMachine, clear_replies};
use crate::core::host::Host;
use crate::core::machine::panic_guard::PanicGuard;
use crate::core::machine::procedures::time::{read_after_time, time_to_read};
use crate::core::parts::Parts;
use crate::core::requests::procedures::refusals::refuse_reads_if_frozen;
use crate::core::scratch::Scratch;

/// The most reads that are prefetched together. Their records must fit in the processor's cache.
const PREFETCHED_MAX: usize = 128;

/// Answers the reads whose round is confirmed and whose index is applied, up to the turn's budget.
pub(super) fn serve_reads<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    machine: &M,
    guard: &PanicGuard<M>,
    scratch: &mut Scratch,
) {
    let mut budget = host.parts.settings.apply_bytes_per_turn.max(1);
    let mut prefetched_groups = 0;
    while budget > 0 && host.parts.groups.queued_reads().next().is_some() {
        if prefetched_groups == 0 {
            prefetched_groups = prefetch_reads(&host.parts, machine, guard);
        }
        prefetched_groups -= 1;
        let Some(slot) = host.parts.groups.pop_reads() else { break };
        serve_reads_of(host, machine, guard, scratch, slot, &mut budget);
        if budget == 0 {
            // There may be more, for the next turn.
            host.parts.groups.queue_reads(slot);
        }
    }
}

/// Shows the machine the next ready reads. Returns the number of queued groups that it has looked at.
fn prefetch_reads<D: Disk, M: StateMachine>(parts: &Parts<D>, machine: &M, guard: &PanicGuard<M>) -> usize {
    let (mut reads, mut count, mut groups) = ([(0, &[][..]); PREFETCHED_MAX], 0, 0);
    for slot in parts.groups.queued_reads() {
        let ready = parts.requests.ready_reads(slot, parts.groups[slot].applied);
        for (place, request) in reads[count..].iter_mut().zip(ready) {
            (*place, count) = ((slot, request), count + 1);
        }
        groups += 1;
        if count == PREFETCHED_MAX {
            break;
        }
    }
    if count > 1 {
        // A read that makes the machine panic fails when it is answered.
        let _ = guard.call_read_only(|| machine.prefetch_queries(&mut reads[..count]));
    }
    groups
}

fn serve_reads_of<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    machine: &M,
    guard: &PanicGuard<M>,
    scratch: &mut Scratch,
    slot: u32,
    budget: &mut u64,
) {
    refuse_reads_if_frozen(&mut host.parts, &host.rafts, slot);
    let now = time_to_read(&host.rafts, &host.clocks, machine, host.parts.me, host.parts.now, slot);
    let applied = host.parts.groups[slot].applied;
    while *budget > 0 {
        let Some((at, read)) = host.parts.requests.pop_ready_read(slot, applied) else { break };
        let time = if read.time > 0 { read.time } else { now };
        let reply = &mut scratch.reply;
        let answered = guard.query(machine, (slot, time), &read.request, reply);
        if answered == Ok(true) {
            read_after_time(host, machine, slot, at, time);
            continue;
        }
        *budget = budget.saturating_sub(reply.len() as u64 + machine.query_cost(&read.request));
        host.parts.requests.finish_read(at, answered.map(|_| applied), reply);
    }
    while *budget > 0 {
        let Some(read) = host.parts.requests.pop_ready_local_read(slot, applied) else { break };
        let reply = &mut scratch.reply;
        let answered = guard.query(machine, (slot, now), &read.request, reply);
        *budget = budget.saturating_sub(reply.len() as u64 + machine.query_cost(&read.request));
        ReadPolicy::append_age(read.age.filter(|_| answered.is_ok()), reply);
        let from = (read.port, read.token);
        host.parts.requests.finish(from, read.request.len(), answered.map(|_| applied), reply);
    }
    clear_replies(&mut scratch.reply);
    host.parts.requests.update_has_reads(&mut host.parts.groups, slot);
}
