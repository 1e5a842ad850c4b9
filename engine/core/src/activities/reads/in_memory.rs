//! Answering reads from a state machine in memory.

use std::time::Duration;

use super::handler::ReadHandler;
use crate::activities::proposals::time::{read_after_time, time_to_read};
use crate::api::{Plan, ReadPolicy, StateMachine, clear_replies};
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::refusals::refuse_reads_if_frozen;
use crate::owners::apply::helpers::LongRead;
use crate::owners::machine::panic_guard::PanicGuard;

/// The most reads that are prefetched together. Their records must fit in the processor's cache.
const PREFETCHED_MAX: usize = 128;

impl ReadHandler<'_> {
    /// Answers the reads whose round is confirmed and whose index is applied, up to the turn's budget.
    pub(crate) fn serve_reads(&mut self) {
        let mut budget = self.parts.settings.apply_bytes_per_turn.max(1);
        let mut prefetched_groups = 0;
        while budget > 0 && self.parts.groups.queued_reads().next().is_some() {
            if prefetched_groups == 0 {
                prefetched_groups = self.prefetch_reads();
            }
            prefetched_groups -= 1;
            let Some(slot) = self.parts.groups.pop_reads() else { break };
            self.serve_reads_of(slot, &mut budget);
            if budget == 0 {
                // There may be more, for the next turn.
                self.parts.groups.queue_reads(slot);
            }
        }
    }

    /// Shows the machine the next ready reads. Returns the number of queued groups that it has looked at.
    fn prefetch_reads(&self) -> usize {
        let (mut reads, mut count, mut groups) = ([(0, &[][..]); PREFETCHED_MAX], 0, 0);
        for slot in self.parts.groups.queued_reads() {
            let ready = self.parts.requests.ready_reads(slot, self.parts.groups[slot].applied);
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
            let _ = self.guard.call_read_only(|| self.machine.prefetch_queries(&mut reads[..count]));
        }
        groups
    }

    /// While a helper thread answers one read of a group, its other reads wait.
    fn serve_reads_of(&mut self, slot: u32, budget: &mut u64) {
        refuse_reads_if_frozen(self.parts, self.rafts, slot);
        let (machine, helpers) = (self.machine, &mut self.backend.helpers);
        let now = time_to_read(self.rafts, &self.parts.clocks, machine, self.parts.me, self.parts.now, slot);
        let (group, applied) = (self.parts.groups.id(slot), self.parts.groups[slot].applied);
        while *budget > 0 && !helpers.has_read(slot) {
            let Some((at, read)) = self.parts.requests.pop_wanted_read(slot, applied, self.parts.now) else {
                break;
            };
            let time = if read.time > 0 { read.time } else { now };
            let reply = &mut self.scratch.reply;
            let cost = machine.query_cost(&read.request);
            let answered = match plan(machine, self.guard, (slot, time), (&read.request, cost), true, budget)
            {
                Plan::Now(_) => self.guard.query(machine, group, (slot, time), &read.request, reply),
                Plan::Later => Ok(true),
                Plan::Aside(task) => {
                    let read = self.parts.requests.take_read(at);
                    let (from, request_bytes) = ((read.port, read.token), read.request.len());
                    let read = LongRead { from, request_bytes, applied, age: None };
                    helpers.add(self.parts.now, slot, Some(read), task);
                    break;
                }
            };
            charge_overrun(machine, (&read.request, cost), budget);
            self.parts.requests.tracer().on_called();
            if answered == Ok(true) {
                read_after_time(self.parts, self.rafts, machine, slot, at);
                continue;
            }
            *budget = budget.saturating_sub(reply.len() as u64);
            self.parts.requests.finish_read(at, answered.map(|_| applied), reply);
        }
        while *budget > 0 && !helpers.has_read(slot) {
            let Some(read) = self.parts.requests.pop_ready_local_read(slot, applied) else { break };
            let (from, request_bytes) = ((read.port, read.token), read.request.len());
            let context = self.parts.requests.context(from).ready_since(self.parts.now);
            if let Err(error) = context.check(self.parts.now, Duration::ZERO) {
                self.parts.requests.finish(from, request_bytes, Err(error), &[]);
                continue;
            }
            let cost = machine.query_cost(&read.request);
            if let Plan::Aside(task) =
                plan(machine, self.guard, (slot, now), (&read.request, cost), false, budget)
            {
                let read = LongRead { from, request_bytes, applied, age: read.age };
                helpers.add(self.parts.now, slot, Some(read), task);
                break;
            }
            let reply = &mut self.scratch.reply;
            let answered = self.guard.query(machine, group, (slot, now), &read.request, reply);
            charge_overrun(machine, (&read.request, cost), budget);
            *budget = budget.saturating_sub(reply.len() as u64);
            ReadPolicy::append_age(read.age.filter(|_| answered.is_ok()), reply);
            self.parts.requests.tracer().on_called();
            self.parts.requests.tracer().on_read(from, &read.stamps, &read.request, answered.as_ref().err());
            self.parts.requests.finish(from, request_bytes, answered.map(|_| applied), reply);
        }
        clear_replies(&mut self.scratch.reply);
        self.parts.requests.update_has_reads(&mut self.parts.groups, slot);
    }
}

/// Asks again for the cost of a read that has one, because a machine may know it only once it has answered.
#[inline]
fn charge_overrun(machine: &ErasedMachine, (request, cost): (&[u8], u64), budget: &mut u64) {
    if cost > 0 {
        *budget = budget.saturating_sub(machine.query_cost(request).saturating_sub(cost));
    }
}

/// Asks the machine how to answer a read, and takes its cost from the budget.
#[inline]
fn plan(
    machine: &ErasedMachine,
    guard: &PanicGuard,
    (slot, time): (u32, u64),
    (request, cost): (&[u8], u64),
    can_wait: bool,
    budget: &mut u64,
) -> Plan {
    if cost == 0 {
        return Plan::Now(0);
    }
    let ask = || match machine.query_moved(slot, request) {
        None => machine.plan_query(time, slot, request, can_wait),
        Some(_) => Plan::Now(0),
    };
    // A read that makes the machine panic fails when it is answered.
    let plan = guard.call_read_only(ask).unwrap_or(Plan::Now(0));
    let more = match plan {
        Plan::Now(more) => more,
        Plan::Later => 0,
        // Preparing the task may have copied a lot.
        Plan::Aside(_) => u64::MAX,
    };
    *budget = budget.saturating_sub(cost).saturating_sub(more);
    plan
}
