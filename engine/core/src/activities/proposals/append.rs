//! Appending an entry on the leader. Every limit is checked before anything changes.

use logdrive_shard::{Consumer, Group, Intent, LogIndex, Term};

use super::handler::ProposalHandler;
use crate::activities::snapshots::backlog::is_backlogged;
use crate::activities::snapshots::queue::want_snapshot;
use crate::activities::store::backpressure::admit_to_store;
use crate::api::{Busy, Error, StateMachine, is_system_group};
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::{busy, refusal_error};
use crate::base::slot::SlotFlags;
use crate::consensus::refusals::{closed_error, not_leader, refuse, stopped_error};
use crate::consensus::step::end_step_inline;
use crate::ids::{PortId, Slot};
use crate::owners::apply::Backend;
use crate::owners::log::EntryMeta;
use crate::owners::log::intake::SMALL_BACKLOG_FACTOR;
use crate::owners::machine::sessions::command_of;
use crate::owners::machine::split::moved_to;
use crate::owners::snapshots::Snapshots;
use crate::panics::contained;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::EntryKind;

impl ProposalHandler<'_> {
    /// The port must be open, or still expect an answer.
    pub(super) fn propose_or_refuse(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        entry: (EntryKind, &[u8]),
    ) {
        if let Err(error) = self.propose(port, token, slot, entry) {
            refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, error);
        }
    }

    fn propose(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        entry: (EntryKind, &[u8]),
    ) -> Result<(), Error> {
        let bytes = entry.1.len();
        let (index, term) = self.append_entry(slot, entry)?;
        let hot = &mut self.parts.groups[slot.0];
        self.parts.requests.add_proposal((slot.0, hot), (port, token), (index, term), bytes);
        self.parts.counters.proposals += 1;
        Ok(())
    }

    /// Appends an entry, if this member leads and no limit is reached.
    fn append_entry(&mut self, slot: Slot, entry: (EntryKind, &[u8])) -> Result<(LogIndex, Term), Error> {
        append_if(self.parts, self.rafts, self.machine, slot, entry, |parts, rafts, slot, bytes| {
            admit_entry(parts, rafts, self.backend, self.snapshots, slot, bytes)
        })
    }
}

/// Like [`append_entry`], with `admit` as the check for space.
pub(crate) fn append_if(
    parts: &mut Parts,
    rafts: &mut Rafts,
    machine: &ErasedMachine,
    slot: Slot,
    entry: (EntryKind, &[u8]),
    admit: impl FnOnce(&Parts, &[Group], Slot, u64) -> Result<(), Error>,
) -> Result<(LogIndex, Term), Error> {
    let payload = entry.1;
    let at = slot.0;
    let group = rafts.get(at as usize).ok_or_else(|| parts.dynamic.absence(slot))?;
    let limit = parts.settings.payload_bytes_max;
    if payload.len() > limit as usize {
        return Err(Error::PayloadTooLarge { bytes: payload.len() as u64, limit: u64::from(limit) });
    }
    // A recovery that continues from this node probes its groups with empty entries.
    if parts.dynamic.registry.is_left_out() && entry.0 != EntryKind::Empty {
        return Err(Error::LeftOut);
    }
    if !group.serves() || parts.eligibility.is_handing_over() {
        return Err(not_leader(parts, rafts, at));
    }
    if let Some(intent) = group.closed_by() {
        admit_when_closed(group, intent, entry)?;
    }
    if group.is_resigning() && !crate::mutant::RESIGNING_APPENDS.on() {
        return Err(busy(Busy::Transferring));
    }
    if parts.dynamic.registry.checks_routes() {
        admit_keys(group, parts.groups[at].applied, machine, at, entry)?;
    }
    parts.requests.check_limits(payload.len())?;
    if parts.log.wal().backlog_bytes()
        > parts.settings.log_backlog_bytes_max.saturating_mul(SMALL_BACKLOG_FACTOR)
    {
        return Err(busy(Busy::LogBacklog));
    }
    admit_growth(parts, rafts, machine, at, entry)?;
    admit(parts, rafts, slot, payload.len() as u64)?;
    let proposed = rafts.step(parts, at, |group, env| group.propose(env, 1, payload.len() as u32));
    let proposed = proposed.map_err(refusal_error)?;
    let commit = parts.effects.commit;
    let meta = EntryMeta { index: proposed.first, term: proposed.term, epoch: proposed.epoch, commit };
    parts.log.write_entry(&mut parts.groups, at, meta, entry, || None);
    end_step_inline(parts, rafts, at);
    parts.requests.on_appended(&mut parts.groups, at, proposed.first);
    parts.groups.queue_flush(at);
    Ok((proposed.first, proposed.term))
}

/// Keeps a write with an old route out of this log, which may be in another region than its keys.
#[inline(never)]
fn admit_keys(
    group: &Group,
    applied: LogIndex,
    machine: &ErasedMachine,
    slot: u32,
    (kind, payload): (EntryKind, &[u8]),
) -> Result<(), Error> {
    let moved = machine.has_split().then(|| moved_to(machine, slot, kind, payload));
    let Some(Ok(Some(owner))) = moved else { return Ok(()) };
    // A configuration that is not applied yet may be a merge that brings the keys back.
    let reshaped_until = match group.membership().intent() {
        Some(Intent::Absorb { .. }) => group.membership_index(),
        _ => group.committed_membership().0,
    };
    Err(if applied < reshaped_until { busy(Busy::ApplyQueue) } else { Error::Moved { group: owner } })
}

/// Until its removal, a frozen or merged group takes the entries that change neither its state nor its sessions. One that jumps takes
/// only empty ones.
#[cold]
fn admit_when_closed(
    group: &Group,
    intent: &Intent,
    (kind, payload): (EntryKind, &[u8]),
) -> Result<(), Error> {
    let is_admitted = match (kind, intent) {
        _ if group.is_being_removed() => crate::mutant::REMOVED_SERVES.on(),
        (_, &Intent::Jump { index, .. }) => {
            (kind == EntryKind::Empty && group.has_room_before(index))
                || crate::mutant::JUMP_TAKES_WRITES.on()
        }
        (EntryKind::Empty, _) => true,
        (EntryKind::Session, _) if Consumer::decode(payload).is_some() => true,
        _ => crate::mutant::FROZEN_WRITES.on(),
    };
    if is_admitted { Ok(()) } else { Err(closed_error(intent)) }
}

/// Checks that there is room for a proposal of `bytes`, here and on a quorum.
pub(crate) fn admit_entry(
    parts: &Parts,
    rafts: &[Group],
    backend: &Backend,
    snapshots: &mut Snapshots,
    slot: Slot,
    bytes: u64,
) -> Result<(), Error> {
    if parts.is_quarantined(slot.0) {
        return Err(not_leader(parts, rafts, slot.0));
    }
    if parts.problems.has_stuck_call(slot.0) {
        return Err(busy(Busy::ApplyQueue));
    }
    parts.log.admit_proposal(bytes)?;
    admit_to_store(&parts.requests, backend)?;
    let flags = parts.groups[slot.0].flags;
    if flags.has(SlotFlags::REFUSES) {
        if let Some(error) = stopped_error(&parts.stops, slot.0) {
            return Err(error);
        }
        if is_backlogged(parts, rafts, backend, slot.0) {
            return Err(busy(Busy::ApplyQueue));
        }
        // The snapshot that was due may have failed. Nothing is being applied, so nothing else would trigger another.
        want_snapshot(snapshots, slot.0, true);
        return Err(busy(Busy::GroupLog));
    }
    let group = &rafts[slot.0 as usize];
    // The bytes of all waiting requests approximate the uncommitted bytes of all groups.
    parts.log.admit_to_share(group.uncommitted_bytes().into(), parts.requests.bytes(), bytes)?;
    let unwritten = flags.has(SlotFlags::UNWRITTEN);
    if unwritten || !parts.peers.quorum_has_room(parts.me, group) {
        return Err(parts.log.out_of_space());
    }
    Ok(())
}

/// Checks that there is room for an entry that a read depends on. It may use the headroom and exceed the group's share. It is
/// refused if a quorum is full: it would never commit, and all later reads would wait.
pub(crate) fn admit_for_reads(parts: &Parts, rafts: &[Group], slot: Slot, bytes: u64) -> Result<(), Error> {
    parts.log.admit_into_headroom(bytes)?;
    if !parts.peers.quorum_has_room(parts.me, &rafts[slot.0 as usize]) {
        return Err(parts.log.out_of_space());
    }
    match stopped_error(&parts.stops, slot.0) {
        Some(error) => Err(error),
        None if parts.groups[slot.0].flags.has(SlotFlags::UNWRITTEN) => Err(parts.log.out_of_space()),
        None => Ok(()),
    }
}

/// Checks that a group's replicas have room for what an entry may add.
#[inline]
fn admit_growth(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    slot: u32,
    entry: (EntryKind, &[u8]),
) -> Result<(), Error> {
    match parts.shortage.is_some() || parts.peers.any_shortage() {
        true => admit_growth_when_short(parts, rafts, machine, slot, entry),
        false => Ok(()),
    }
}

#[cold]
fn admit_growth_when_short(
    parts: &Parts,
    rafts: &[Group],
    machine: &ErasedMachine,
    slot: u32,
    (kind, payload): (EntryKind, &[u8]),
) -> Result<(), Error> {
    let Some(command) = command_of(kind, payload) else { return Ok(()) };
    // The catalog must stay writable, because moving groups away is one remedy.
    if is_system_group(parts.groups.id(slot)) || !contained(|| machine.may_grow(command)).unwrap_or(true) {
        return Ok(());
    }
    let (me, members) = ((parts.me, parts.shortage), rafts[slot as usize].membership());
    match parts.peers.blocking_shortage(me, slot, members) {
        Some((node, shortage)) => Err(Error::NoRoom { node, shortage }),
        None => Ok(()),
    }
}
