//! Whether a proposal is appended now, waits, or is refused.
//!
//! It is appended if this core's log and the links to a quorum of its group keep up. A slow minority does not count.

use std::time::Duration;

use logdrive_shard::{Group, Moment, SessionOp};

use super::append::admit_entry;
use super::handler::ProposalHandler;
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::flow::{SMALL_BYTES, scale};
use crate::base::stages::Stamps;
use crate::consensus::refusals::refuse;
use crate::ids::{PortId, Slot};
use crate::owners::peers::link::Link;
use crate::owners::requests::waiting::{Obstacles, Survey, WaitingProposal, cost};
use crate::parts::Parts;
use crate::rafts::Rafts;

/// The most groups that one turn passes over, or surveys. Thousands may wait behind one link.
const VISITED_MAX: usize = 256;
/// A wait for the state machine that any deadline allows.
const APPLY_WAIT_MIN: Duration = Duration::from_millis(10);

impl ProposalHandler<'_> {
    /// Refuses a proposal, and returns true, if applying the entries before it would take over a third of its time. Its answer also
    /// waits for later entries in the same job.
    #[inline]
    pub(super) fn refuse_if_late(&mut self, from: (PortId, u64), Slot(slot): Slot) -> bool {
        let Some(disk) = &self.backend.disk else { return false };
        let Some(group) = self.rafts.get(slot as usize).filter(|group| group.serves()) else { return false };
        let entries = group.last_index().0.saturating_sub(self.parts.groups[slot].applied.0);
        let stored = &disk.groups[slot as usize];
        let wait = stored.pace.time_for(self.parts.now, entries, stored.is_lent && stored.has_applied);
        let is_late = wait > APPLY_WAIT_MIN
            && self.parts.now.after(wait * 3) > self.parts.requests.context(from).deadline();
        if is_late {
            refuse(
                &mut self.parts.requests,
                &mut self.parts.counters,
                from.0,
                from.1,
                busy(Busy::ApplyQueue),
            );
        }
        is_late
    }

    /// Decides about a proposal that was not admitted freely. Returns true if the caller is to go on with it; otherwise it waits, or was refused.
    #[inline(never)]
    pub(super) fn admit_or_hold(
        &mut self,
        from: (PortId, u64),
        slot: Slot,
        (op, payload): (Option<SessionOp<'static>>, &[u8]),
    ) -> bool {
        let is_valid = payload.len() <= self.parts.settings.payload_bytes_max as usize;
        // The caller refuses the others.
        let Some(group) = self.rafts.get(slot.0 as usize).filter(|group| group.serves() && is_valid) else {
            return true;
        };
        let (bytes, queued) = (payload.len() as u64, self.parts.requests.waiting.bytes_of(slot.0));
        let is_small = is_small(group, queued + bytes);
        if queued == 0
            && !self.parts.requests.waiting.is_held()
            && may_pass(self.parts, group, is_small, admitted(self.parts))
        {
            charge(self.parts, is_small, cost(payload.len()));
            return true;
        }
        self.parts.requests.waiting.waits_for_log |= !self.parts.log.takes(false);
        let log = self.parts.requests.waiting.waits_for_log;
        let obstacles = Obstacles { log, links: is_blocked(self.parts, group), is_small };
        let bytes_max = self.parts.settings.request_bytes_max / 2;
        let held = match self.parts.requests.waiting.is_full(
            slot.0,
            obstacles,
            self.parts.log.drain_rate(),
            bytes_max,
        ) {
            true => Err(self.parts.requests.waiting.refusal(
                self.parts.now,
                self.parts.core_id.0,
                cost(payload.len()),
                self.parts.log.is_throttled(),
            )),
            false => {
                self.parts.requests.check_limits(payload.len() + self.parts.requests.waiting.bytes() as usize)
            }
        };
        // What would be refused anyway need not wait for that.
        match held
            .and_then(|()| admit_entry(self.parts, self.rafts, self.backend, self.snapshots, slot, bytes))
        {
            Ok(()) => {
                let (slot, group) = (slot.0, self.parts.groups.id(slot.0));
                self.parts.requests.add_waiting(
                    self.parts.now,
                    WaitingProposal {
                        from,
                        slot,
                        group,
                        op,
                        payload: payload.to_vec(),
                        arrived: self.parts.now,
                    },
                );
            }
            Err(error) => refuse(&mut self.parts.requests, &mut self.parts.counters, from.0, from.1, error),
        }
        false
    }

    /// Finds out how much the next turn may admit. Call it after the log was submitted.
    #[inline]
    pub(crate) fn plan_admission(&mut self) {
        self.parts.log.update_intake(self.parts.now);
        let free = self.parts.log.free_bytes().min(self.parts.peers.proposal_bytes());
        let survey = self.survey();
        self.parts.requests.waiting.end_turn(self.parts.now, free, self.parts.log.takes(false), survey);
    }

    fn survey(&self) -> Survey {
        let (waiting, mut survey) = (&self.parts.requests.waiting, Survey::default());
        let mut surveyed = 0;
        for head in (0..VISITED_MAX).map_while(|position| waiting.head(position)) {
            let (group, bytes) = (&self.rafts[head.slot as usize], waiting.bytes_of(head.slot));
            surveyed += bytes;
            survey.large += if is_small(group, bytes) { 0 } else { bytes };
            survey.blocked += if is_blocked(self.parts, group) { bytes } else { 0 };
            survey.has_small_ready |=
                is_small(group, head.payload.len() as u64) && may_pass(self.parts, group, true, (0, 0));
        }
        if surveyed < waiting.bytes() {
            let for_all = |bytes| scale(bytes, waiting.bytes(), surveyed);
            (survey.large, survey.blocked) = (for_all(survey.large), for_all(survey.blocked));
        }
        survey
    }
}

/// Whether a group's writes are small, with `bytes` that are not appended yet.
fn is_small(group: &Group, bytes: u64) -> bool {
    u64::from(group.uncommitted_bytes()) + bytes <= u64::from(SMALL_BYTES)
}

/// Whether appends already wait for so many of a group's links that the rest are no quorum.
fn is_blocked(parts: &Parts, group: &Group) -> bool {
    !parts.peers.has_quorum_without(parts.me, group, |link| link.proposal_bytes() == 0)
}

/// Whether a proposal may go ahead of other groups that wait: it is small, or takes nothing that they wait for. The turn has
/// admitted `all` bytes, and `small` of them as small writes.
fn may_pass(parts: &Parts, group: &Group, is_small: bool, (all, small): (u64, u64)) -> bool {
    let is_behind = |link: &Link| all >= link.proposal_bytes() && (!is_small || small >= link.reserve_left());
    (is_small || !parts.requests.waiting.waits_for_log)
        && parts.log.takes(is_small)
        && parts.peers.has_quorum_without(parts.me, group, is_behind)
}

fn admitted(parts: &Parts) -> (u64, u64) {
    (parts.requests.waiting.admitted, parts.requests.waiting.admitted_small)
}

fn charge(parts: &mut Parts, is_small: bool, cost: u64) {
    parts.log.charge(is_small, cost);
    parts.requests.waiting.admitted += cost;
    parts.requests.waiting.admitted_small += if is_small { cost } else { 0 };
}

/// Refuses the proposals that have waited too long.
pub(super) fn expire_waiting(parts: &mut Parts) {
    if parts.now < parts.requests.waiting.next_deadline() {
        return;
    }
    let mut position = 0;
    while let Some(found) = parts.requests.waiting.find_expired(parts.now, position)
        && let Some(proposal) = parts.requests.take_waiting(found)
    {
        let error = parts.requests.waiting.refusal(
            parts.now,
            parts.core_id.0,
            cost(proposal.payload.len()),
            parts.log.is_throttled(),
        );
        refuse_taken(parts, &proposal, error);
        position = found;
    }
}

fn refuse_taken(
    parts: &mut Parts,
    &WaitingProposal { from, slot, arrived, .. }: &WaitingProposal,
    error: Error,
) {
    let stamps = Stamps { admitted: Moment::NEVER, ..Stamps::new(slot, arrived) };
    parts.requests.tracer().on_write(from, &stamps, 0, Some(&error));
    refuse(&mut parts.requests, &mut parts.counters, from.0, from.1, error);
    parts.requests.end_waiting(from.0);
}

/// Refuses the next proposals at `position` while they are cancelled or too late.
fn refuse_unwanted(parts: &mut Parts, position: usize) {
    while let Some(context) =
        parts.requests.waiting.head(position).map(|next| parts.requests.context(next.from))
        && let Err(error) = context.check_wanted(parts.now, Duration::ZERO, Busy::LogBacklog)
        && let Some(proposal) = parts.requests.take_waiting(position)
    {
        refuse_taken(parts, &proposal, error);
    }
}

/// The next small write that can be appended now. `position` starts at 0 in each turn, and moves past the groups that have none.
pub(super) fn next_small(parts: &mut Parts, rafts: &Rafts, position: &mut usize) -> Option<WaitingProposal> {
    while parts.log.takes(true) && *position < VISITED_MAX {
        refuse_unwanted(parts, *position);
        let next = parts.requests.waiting.head(*position)?;
        let (group, bytes) = (&rafts[next.slot as usize], next.payload.len());
        if is_small(group, bytes as u64) && may_pass(parts, group, true, admitted(parts)) {
            charge(parts, true, cost(bytes));
            return parts.requests.take_admitted(*position);
        }
        *position += 1;
    }
    None
}

/// Like [`next_small`], for writes of any size. A group whose links are behind keeps its place.
pub(super) fn next_in_turn(
    parts: &mut Parts,
    rafts: &Rafts,
    position: &mut usize,
) -> Option<WaitingProposal> {
    while *position < VISITED_MAX {
        refuse_unwanted(parts, *position);
        let next = parts.requests.waiting.head(*position)?;
        let (group, cost) = (&rafts[next.slot as usize], cost(next.payload.len()));
        parts.requests.waiting.waits_for_log = !parts.log.takes(false);
        if parts.requests.waiting.waits_for_log {
            return None;
        }
        if links_admit(parts, group, cost) {
            charge(parts, false, cost);
            return parts.requests.take_admitted(*position);
        }
        *position += 1;
    }
    // The next turn looks at the others.
    parts.requests.waiting.rotate(VISITED_MAX);
    None
}

/// Whether a quorum's links take a proposal that has waited, if need be on their shares.
fn links_admit(parts: &mut Parts, group: &Group, cost: u64) -> bool {
    let (me, admitted, peers) = (parts.me, parts.requests.waiting.admitted, &mut parts.peers);
    let is_behind = |link: &Link| admitted >= link.proposal_bytes();
    if !group.serves() || peers.has_quorum_without(me, group, is_behind) {
        return true;
    }
    if !peers.has_quorum_without(me, group, |link| is_behind(link) && !link.has_share()) {
        return false;
    }
    for node in group.membership().members() {
        if let Some(at) =
            peers.link_of_member(group, node).filter(|&at| is_behind(&peers[at]) && peers[at].has_share())
        {
            peers[at].spend_share(cost);
        }
    }
    true
}
