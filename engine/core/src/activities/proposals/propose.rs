//! Turning a client's proposal or session call into an entry.

use logdrive_shard::{Bookmark, Consumer, ORDERED_FIRST, SessionOp};

use super::handler::ProposalHandler;
use super::overload::{expire_waiting, next_in_turn, next_small};
use crate::api::{Busy, Error, Request, SessionCall, Special};
use crate::base::errors::busy;
use crate::consensus::refusals::{not_leader, refuse};
use crate::ids::{PortId, Slot};
use crate::levels;
use crate::mutant;
use crate::owners::feeds::HOLD_FROM_NOW;
use crate::owners::requests::waiting::WaitingProposal;
use crate::wire::EntryKind;

/// The largest entry buffer that is kept for reuse.
const ENTRY_BYTES_KEPT: usize = 64 << 10;

impl ProposalHandler<'_> {
    /// Proposes a payload, first stamping it with the time if the state machine reserves a field for it.
    pub(crate) fn on_propose(&mut self, port: PortId, token: u64, slot: Slot, payload: &[u8]) {
        if !self.parts.requests.is_open(port) || self.refuse_if_late((port, token), slot) {
            return;
        }
        if !self.parts.requests.waiting.admit_freely(payload.len())
            && !self.admit_or_hold((port, token), slot, (None, payload))
        {
            return;
        }
        self.propose_payload((port, token), slot, payload);
    }

    #[inline(always)]
    fn propose_payload(&mut self, (port, token): (PortId, u64), slot: Slot, payload: &[u8]) {
        let Some(place) = self.time_place(payload) else {
            return self.propose_or_refuse(port, token, slot, (EntryKind::Payload, payload));
        };
        let mut entry = std::mem::take(&mut self.scratch.entry);
        entry.clear();
        entry.extend_from_slice(payload);
        self.propose_with_time(port, token, slot, (EntryKind::Payload, &mut entry), (0, place));
        if entry.capacity() <= ENTRY_BYTES_KEPT {
            self.scratch.entry = entry;
        }
    }

    pub(crate) fn on_session(&mut self, port: PortId, token: u64, slot: Slot, op: SessionOp<'_>) {
        if !self.parts.requests.is_open(port) || self.refuse_if_late((port, token), slot) {
            return;
        }
        let (bare, command) = replace_command(op, &[]);
        if self.parts.requests.waiting.admit_freely(command.len())
            || self.admit_or_hold((port, token), slot, (Some(bare), command))
        {
            self.propose_in_session((port, token), slot, op);
        }
    }

    /// Proposes what has waited and can now be appended.
    pub(crate) fn propose_waiting(&mut self) {
        if self.parts.requests.waiting.is_empty() {
            return;
        }
        expire_waiting(self.parts);
        if self.parts.requests.waiting.is_held() {
            return;
        }
        for next in [next_small, next_in_turn] {
            let mut position = 0;
            while let Some(proposal) = next(self.parts, self.rafts, &mut position) {
                self.propose_taken(proposal);
            }
        }
    }

    /// Proposes all that waits for a group, whatever flow control says. Call it before anything that can end the group's writes here.
    /// That ends a backup's hold early, and so voids its cut.
    pub(crate) fn flush_waiting(&mut self, slot: u32) {
        let Some(position) = self.parts.requests.waiting.position_of(slot) else { return };
        self.parts.requests.waiting.release();
        while self.parts.requests.waiting.bytes_of(slot) > 0
            && let Some(proposal) = self.parts.requests.take_waiting(position)
        {
            self.propose_taken(proposal);
        }
    }

    /// [`flush_waiting`] for all groups.
    pub(crate) fn flush_all_waiting(&mut self) {
        self.parts.requests.waiting.release();
        while let Some(proposal) = self.parts.requests.take_waiting(0) {
            self.propose_taken(proposal);
        }
    }

    /// Appends or refuses a proposal that has left the queue, even if its port has closed.
    fn propose_taken(&mut self, proposal: WaitingProposal) {
        let WaitingProposal { from, slot, group, op, mut payload, arrived } = proposal;
        self.parts.requests.tracer().waited_since = Some(arrived);
        let ((port, token), slot) = (from, Slot(slot));
        if self.parts.groups.id(slot.0) != group {
            refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, Error::NoSuchGroup);
        } else if let Some(op) = op {
            self.propose_in_session(from, slot, replace_command(op, &payload).0);
        } else if let Some(place) = self.time_place(&payload) {
            self.propose_with_time(port, token, slot, (EntryKind::Payload, &mut payload), (0, place));
        } else {
            self.propose_or_refuse(port, token, slot, (EntryKind::Payload, &payload));
        }
        self.parts.requests.tracer().waited_since = None;
        self.parts.requests.end_waiting(port);
    }

    fn propose_in_session(&mut self, (port, token): (PortId, u64), slot: Slot, op: SessionOp<'_>) {
        let is_pooled = self.parts.level >= levels::POOLED_SESSIONS;
        if let SessionOp::Command { session, sequence, answered_below, command } = op {
            let refusal = match Special::of(SessionCall { session, sequence, answered_below }) {
                Some(special) => self.propose_special((port, token), slot, (special, command)).err(),
                None if sequence >= ORDERED_FIRST && !is_pooled => {
                    Some(Error::NeedsLevel { level: levels::POOLED_SESSIONS })
                }
                None => return self.propose_session_entry((port, token), slot, op),
            };
            return refusal.into_iter().for_each(|error| {
                refuse(&mut self.parts.requests, &mut self.parts.counters, port, token, error)
            });
        }
        self.propose_session_entry((port, token), slot, op);
    }

    /// Proposes a write that is bound to a term, or the hold of a feed's consumer.
    fn propose_special(
        &mut self,
        (port, token): (PortId, u64),
        slot: Slot,
        (special, command): (Special, &[u8]),
    ) -> Result<(), Error> {
        let raft = self.rafts.get(slot.0 as usize).ok_or_else(|| self.parts.dynamic.absence(slot))?;
        let current = raft.term();
        match special {
            // The keys have changed in this term, or it has yet to begin: see `consensus/terms.rs`.
            Special::InTerm(term)
                if term == current && (raft.has_reshaped_in_term() || raft.is_renewing()) =>
            {
                return Err(busy(Busy::ChangePending));
            }
            Special::InTerm(term) if term == current || mutant::FENCE_IGNORED.on() => {
                self.propose_payload((port, token), slot, command)
            }
            Special::InTerm(term) if term < current => return Err(Error::TermEnded { term, current }),
            Special::InTerm(_) => return Err(not_leader(self.parts, self.rafts, slot.0)),
            Special::Hold { .. } if self.parts.level < levels::HOLDS => {
                return Err(Error::NeedsLevel { level: levels::HOLDS });
            }
            Special::Hold { bytes_max: 1.., .. } if self.parts.refuses_feeds => {
                return Err(Error::BadConsumer);
            }
            Special::Hold { position: Request::BOOKMARK_POSITION, bytes_max: serial } => {
                if self.parts.level < levels::BOOKMARKS {
                    return Err(Error::NeedsLevel { level: levels::BOOKMARKS });
                }
                let entry = Bookmark::encode_entry(serial, command).ok_or(Error::BadConsumer)?;
                self.propose_or_refuse(port, token, slot, (EntryKind::Session, &entry));
            }
            Special::Hold { position, bytes_max } => {
                let position = if position == HOLD_FROM_NOW { raft.last_index().next() } else { position };
                let mut entry = Vec::new();
                Consumer::new(command, position, bytes_max).ok_or(Error::BadConsumer)?.encode(&mut entry);
                self.propose_or_refuse(port, token, slot, (EntryKind::Session, &entry));
            }
        }
        Ok(())
    }

    fn propose_session_entry(&mut self, (port, token): (PortId, u64), slot: Slot, op: SessionOp<'_>) {
        let mut entry = std::mem::take(&mut self.scratch.entry);
        // It stays empty if the group is not here, and the proposal is refused.
        entry.clear();
        if (slot.0 as usize) < self.rafts.len() {
            let expiry = u64::try_from(self.parts.settings.session_expiry.as_millis()).unwrap_or(u64::MAX);
            let is_pooled = self.parts.level >= levels::POOLED_SESSIONS;
            self.sessions.encode(slot.0, self.parts.now, expiry, op, is_pooled, &mut entry);
        }
        let place = match op {
            // The command is the end of its entry.
            SessionOp::Command { command, .. } if !entry.is_empty() => {
                self.time_place(command).map(|place| (entry.len() - command.len(), place))
            }
            _ => None,
        };
        match place {
            Some(place) => self.propose_with_time(port, token, slot, (EntryKind::Session, &mut entry), place),
            None => self.propose_or_refuse(port, token, slot, (EntryKind::Session, &entry)),
        }
        self.scratch.entry = entry;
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
