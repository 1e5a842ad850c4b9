//! Turning a client's proposal or session call into an entry.

use logdrive_shard::{Consumer, ORDERED_FIRST, SessionOp};

use super::append::propose_or_refuse;
use super::overload::{admit_or_hold, expire_waiting, next_in_turn, next_small};
use super::refusals::{not_leader, refuse};
use crate::activities::machine::time::propose_with_time;
use crate::api::{Busy, Error, SessionCall, Special, StateMachine};
use crate::base::errors::busy;
use crate::host::Host;
use crate::ids::{PortId, Slot};
use crate::levels;
use crate::mutant;
use crate::owners::requests::waiting::WaitingProposal;
use crate::scratch::Scratch;
use crate::states::States;
use crate::wire::EntryKind;

/// The largest entry buffer that is kept for reuse.
const ENTRY_BYTES_KEPT: usize = 64 << 10;

/// Proposes a payload, first stamping it with the time if the state machine reserves a field for it.
pub(crate) fn on_propose(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    port: PortId,
    token: u64,
    slot: Slot,
    payload: &[u8],
) {
    if !host.parts.requests.is_open(port) {
        return;
    }
    if !host.parts.requests.waiting.admit_freely(payload.len())
        && !admit_or_hold(host, states, (port, token), slot, (None, payload))
    {
        return;
    }
    propose_payload(host, states, scratch, (port, token), slot, payload);
}

#[inline(always)]
fn propose_payload(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    (port, token): (PortId, u64),
    slot: Slot,
    payload: &[u8],
) {
    let Some(place) = states.machine.time_at(payload) else {
        return propose_or_refuse(host, states, port, token, slot, (EntryKind::Payload, payload));
    };
    let mut entry = std::mem::take(&mut scratch.entry);
    entry.clear();
    entry.extend_from_slice(payload);
    propose_with_time(host, states, port, token, slot, (EntryKind::Payload, &mut entry), place);
    if entry.capacity() <= ENTRY_BYTES_KEPT {
        scratch.entry = entry;
    }
}

pub(crate) fn on_session(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    port: PortId,
    token: u64,
    slot: Slot,
    op: SessionOp<'_>,
) {
    if !host.parts.requests.is_open(port) {
        return;
    }
    let (bare, command) = replace_command(op, &[]);
    if host.parts.requests.waiting.admit_freely(command.len())
        || admit_or_hold(host, states, (port, token), slot, (Some(bare), command))
    {
        propose_in_session(host, states, scratch, (port, token), slot, op);
    }
}

/// A session call with another command, and the command that it had. Only [`SessionOp::Command`] has one.
fn replace_command<'old, 'new>(op: SessionOp<'old>, new: &'new [u8]) -> (SessionOp<'new>, &'old [u8]) {
    match op {
        SessionOp::Open => (SessionOp::Open, &[]),
        SessionOp::Close { session } => (SessionOp::Close { session }, &[]),
        SessionOp::KeepAlive { session } => (SessionOp::KeepAlive { session }, &[]),
        SessionOp::Command { session, sequence, answered_below, command } => {
            (SessionOp::Command { session, sequence, answered_below, command: new }, command)
        }
    }
}

/// Proposes what has waited and can now be appended.
pub(crate) fn propose_waiting(host: &mut Host, states: &mut States, scratch: &mut Scratch) {
    if host.parts.requests.waiting.is_empty() {
        return;
    }
    expire_waiting(&mut host.parts);
    if host.parts.requests.waiting.is_held() {
        return;
    }
    for next in [next_small, next_in_turn] {
        let mut position = 0;
        while let Some(proposal) = next(host, &mut position) {
            propose_taken(host, states, scratch, proposal);
        }
    }
}

/// Proposes all that waits for a group, whatever flow control says. Call it before anything that can end the group's writes here.
/// That ends a backup's hold early, and so voids its cut.
pub(crate) fn flush_waiting(host: &mut Host, states: &mut States, scratch: &mut Scratch, slot: u32) {
    let Some(position) = host.parts.requests.waiting.position_of(slot) else { return };
    host.parts.requests.waiting.release();
    while host.parts.requests.waiting.bytes_of(slot) > 0
        && let Some(proposal) = host.parts.requests.take_waiting(position)
    {
        propose_taken(host, states, scratch, proposal);
    }
}

/// [`flush_waiting`] for all groups.
pub(crate) fn flush_all_waiting(host: &mut Host, states: &mut States, scratch: &mut Scratch) {
    host.parts.requests.waiting.release();
    while let Some(proposal) = host.parts.requests.take_waiting(0) {
        propose_taken(host, states, scratch, proposal);
    }
}

/// Appends or refuses a proposal that has left the queue, even if its port has closed.
fn propose_taken(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    WaitingProposal { from, slot, group, op, mut payload }: WaitingProposal,
) {
    let ((port, token), slot) = (from, Slot(slot));
    if host.parts.groups.id(slot.0) != group {
        refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, Error::NoSuchGroup);
    } else if let Some(op) = op {
        propose_in_session(host, states, scratch, from, slot, replace_command(op, &payload).0);
    } else if let Some(place) = states.machine.time_at(&payload) {
        propose_with_time(host, states, port, token, slot, (EntryKind::Payload, &mut payload), place);
    } else {
        propose_or_refuse(host, states, port, token, slot, (EntryKind::Payload, &payload));
    }
    host.parts.requests.end_waiting(port);
}

fn propose_in_session(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    (port, token): (PortId, u64),
    slot: Slot,
    op: SessionOp<'_>,
) {
    let is_pooled = host.parts.level >= levels::POOLED_SESSIONS;
    if let SessionOp::Command { session, sequence, answered_below, command } = op {
        let refusal = match Special::of(SessionCall { session, sequence, answered_below }) {
            Some(special) => {
                propose_special(host, states, scratch, (port, token), slot, (special, command)).err()
            }
            None if sequence >= ORDERED_FIRST && !is_pooled => {
                Some(Error::NeedsLevel { level: levels::POOLED_SESSIONS })
            }
            None => return propose_session_entry(host, states, scratch, (port, token), slot, op),
        };
        return refusal.into_iter().for_each(|error| {
            refuse(&mut host.parts.requests, &mut host.parts.counters, port, token, error)
        });
    }
    propose_session_entry(host, states, scratch, (port, token), slot, op);
}

/// Proposes a write that is bound to a term, or the hold of a feed's consumer.
fn propose_special(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    (port, token): (PortId, u64),
    slot: Slot,
    (special, command): (Special, &[u8]),
) -> Result<(), Error> {
    let raft = host.rafts.get(slot.0 as usize).ok_or_else(|| host.dynamic.absence(slot))?;
    let current = raft.term();
    match special {
        // The keys have changed in this term, or it has yet to begin: see `dynamic/terms.rs`.
        Special::InTerm(term) if term == current && (raft.has_reshaped_in_term() || raft.is_renewing()) => {
            return Err(busy(Busy::ChangePending));
        }
        Special::InTerm(term) if term == current || mutant::FENCE_IGNORED.on() => {
            propose_payload(host, states, scratch, (port, token), slot, command)
        }
        Special::InTerm(term) if term < current => return Err(Error::TermEnded { term, current }),
        Special::InTerm(_) => return Err(not_leader(&host.parts, &host.rafts, slot.0)),
        Special::Hold { .. } if host.parts.level < levels::HOLDS => {
            return Err(Error::NeedsLevel { level: levels::HOLDS });
        }
        Special::Hold { position, bytes_max } => {
            let mut entry = Vec::new();
            Consumer::new(command, position, bytes_max).ok_or(Error::BadConsumer)?.encode(&mut entry);
            propose_or_refuse(host, states, port, token, slot, (EntryKind::Session, &entry));
        }
    }
    Ok(())
}

fn propose_session_entry(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    (port, token): (PortId, u64),
    slot: Slot,
    op: SessionOp<'_>,
) {
    let mut entry = std::mem::take(&mut scratch.entry);
    if (slot.0 as usize) < host.rafts.len() {
        let expiry = u64::try_from(host.parts.settings.session_expiry.as_millis()).unwrap_or(u64::MAX);
        let is_pooled = host.parts.level >= levels::POOLED_SESSIONS;
        states.sessions.encode(slot.0, host.parts.now, expiry, op, is_pooled, &mut entry);
    }
    let place = match op {
        // The command is the end of its entry.
        SessionOp::Command { command, .. } if !entry.is_empty() => {
            states.machine.time_at(command).map(|place| entry.len() - command.len() + place)
        }
        _ => None,
    };
    match place {
        Some(place) => {
            propose_with_time(host, states, port, token, slot, (EntryKind::Session, &mut entry), place)
        }
        None => propose_or_refuse(host, states, port, token, slot, (EntryKind::Session, &entry)),
    }
    scratch.entry = entry;
}
