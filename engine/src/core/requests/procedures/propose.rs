//! Admitting a proposal and appending its entry. Every limit is checked before anything changes.

use logdrive_shard::{LogIndex, NodeId, SessionOp, Term};
use logdrive_wal::Disk;

use crate::api::{Busy, Error, StateMachine};
use crate::core::base::errors::{busy, refusal_error};
use crate::core::base::slot::SlotFlags;
use crate::core::log::EntryMeta;
use crate::core::state::Core;
use crate::ids::{PortId, Slot};
use crate::wire::EntryKind;

/// The largest entry buffer that is kept for reuse.
const ENTRY_BYTES_KEPT: usize = 64 << 10;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Proposes a payload, first stamping it with the time if the state machine reserves a field for it.
    pub(in crate::core) fn on_propose(&mut self, port: PortId, token: u64, slot: Slot, payload: &[u8]) {
        let Some(place) = self.machine.time_at(payload) else {
            return self.propose_or_refuse(port, token, slot, (EntryKind::Payload, payload));
        };
        let mut entry = std::mem::take(&mut self.scratch.entry);
        entry.clear();
        entry.extend_from_slice(payload);
        self.propose_with_time(port, token, slot, (EntryKind::Payload, &mut entry), place);
        if entry.capacity() <= ENTRY_BYTES_KEPT {
            self.scratch.entry = entry;
        }
    }

    pub(in crate::core) fn on_session(&mut self, port: PortId, token: u64, slot: Slot, op: SessionOp<'_>) {
        let mut entry = std::mem::take(&mut self.scratch.entry);
        if (slot.0 as usize) < self.raft.len() {
            let expiry = u64::try_from(self.parts.settings.session_expiry.as_millis()).unwrap_or(u64::MAX);
            let is_pooled = self.level >= crate::node::LEVEL_WITH_LIMITS;
            self.sessions.encode(slot.0, self.parts.now, expiry, op, is_pooled, &mut entry);
        }
        let place = match op {
            // The command is the end of its entry.
            SessionOp::Command { command, .. } if !entry.is_empty() => {
                self.machine.time_at(command).map(|place| entry.len() - command.len() + place)
            }
            _ => None,
        };
        match place {
            Some(place) => self.propose_with_time(port, token, slot, (EntryKind::Session, &mut entry), place),
            None => self.propose_or_refuse(port, token, slot, (EntryKind::Session, &entry)),
        }
        self.scratch.entry = entry;
    }

    pub(super) fn propose_or_refuse(
        &mut self,
        port: PortId,
        token: u64,
        slot: Slot,
        entry: (EntryKind, &[u8]),
    ) {
        if !self.parts.requests.is_open(port) {
            return;
        }
        if let Err(error) = self.propose(port, token, slot, entry) {
            self.refuse(port, token, error);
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
        let (index, term) = self.append(slot, entry)?;
        let hot = &mut self.parts.groups[slot.0];
        self.parts.requests.add_proposal(hot, (port, token), (index, term), bytes);
        self.parts.counters.proposals += 1;
        Ok(())
    }

    /// Appends an entry, if this member leads and no limit is reached.
    fn append(&mut self, slot: Slot, entry: (EntryKind, &[u8])) -> Result<(LogIndex, Term), Error> {
        self.append_if(slot, entry, Core::admit_entry)
    }

    /// Like [`Core::append`], with `admit` as the check for space.
    pub(super) fn append_if(
        &mut self,
        slot: Slot,
        entry: (EntryKind, &[u8]),
        admit: impl FnOnce(&mut Core<D, M>, Slot, u64) -> Result<(), Error>,
    ) -> Result<(LogIndex, Term), Error> {
        let payload = entry.1;
        let at = slot.0;
        let group = self.raft.get(at as usize).ok_or(Error::NoSuchGroup)?;
        let limit = self.parts.settings.payload_bytes_max;
        if payload.len() > limit as usize {
            return Err(Error::PayloadTooLarge { bytes: payload.len() as u64, limit: u64::from(limit) });
        }
        if !group.is_leader() || self.parts.eligibility.is_handing_over() {
            return Err(self.not_leader(at));
        }
        if group.is_being_removed() && !crate::mutant::REMOVED_SERVES.on() {
            return Err(busy(Busy::Removing));
        }
        self.parts.requests.check_limits(payload.len())?;
        if self.parts.log.wal().backlog_bytes() > self.parts.settings.log_backlog_bytes_max {
            return Err(busy(Busy::LogBacklog));
        }
        self.admit_growth(at, entry)?;
        admit(self, slot, payload.len() as u64)?;
        let proposed = self.step(at, |group, env| group.propose(env, 1, payload.len() as u32));
        let proposed = proposed.map_err(refusal_error)?;
        let commit = self.parts.effects.commit;
        let meta = EntryMeta { index: proposed.first, term: proposed.term, epoch: proposed.epoch, commit };
        self.parts.log.write_entry(&mut self.parts.groups, at, meta, entry);
        self.end_step_inline(at);
        self.parts.requests.on_appended(&mut self.parts.groups, at, proposed.first);
        self.parts.groups.queue_flush(at);
        Ok((proposed.first, proposed.term))
    }

    /// Checks that there is room for a proposal of `bytes`, here and on a quorum.
    pub(super) fn admit_entry(&mut self, slot: Slot, bytes: u64) -> Result<(), Error> {
        self.parts.log.admit_proposal(bytes)?;
        self.admit_to_store()?;
        let flags = self.parts.groups[slot.0].flags;
        if flags.has(SlotFlags::REFUSES) {
            if let Some(error) = self.stopped_error(slot.0) {
                return Err(error);
            }
            if self.is_backlogged(slot.0) {
                return Err(busy(Busy::ApplyQueue));
            }
            // The snapshot that was due may have failed. Nothing is being applied, so nothing else would trigger another.
            self.want_snapshot(slot.0, true);
            return Err(busy(Busy::GroupLog));
        }
        let group = &self.raft[slot.0 as usize];
        // The bytes of all waiting requests approximate the uncommitted bytes of all groups.
        self.parts.log.admit_to_share(
            group.uncommitted_bytes().into(),
            self.parts.requests.bytes(),
            bytes,
        )?;
        let unwritten = flags.has(SlotFlags::UNWRITTEN);
        if unwritten || !self.parts.peers.quorum_has_room(self.parts.me, slot.0, group) {
            return Err(self.parts.log.out_of_space());
        }
        Ok(())
    }

    /// Checks that there is room for an entry that a read depends on. It may use the headroom and exceed the group's share. It is
    /// refused if a quorum is full: it would never commit, and all later reads would wait.
    pub(super) fn admit_for_reads(&mut self, slot: Slot, bytes: u64) -> Result<(), Error> {
        self.parts.log.admit_into_headroom(bytes)?;
        if !self.parts.peers.quorum_has_room(self.parts.me, slot.0, &self.raft[slot.0 as usize]) {
            return Err(self.parts.log.out_of_space());
        }
        match self.stopped_error(slot.0) {
            Some(error) => Err(error),
            None if self.parts.groups[slot.0].flags.has(SlotFlags::UNWRITTEN) => {
                Err(self.parts.log.out_of_space())
            }
            None => Ok(()),
        }
    }

    pub(in crate::core) fn refuse(&mut self, port: PortId, token: u64, error: Error) {
        self.parts.counters.busy += u64::from(matches!(error, Error::Busy { .. }));
        self.parts.requests.refuse(port, token, error);
    }

    /// Fails as a proposal would if this node does not lead the group.
    pub(crate) fn check_leader(&self, slot: Slot) -> Result<(), Error> {
        if self.raft[slot.0 as usize].is_leader() { Ok(()) } else { Err(self.not_leader(slot.0)) }
    }

    /// The error for a proposal or read on a node that does not lead.
    pub(in crate::core) fn not_leader(&self, slot: u32) -> Error {
        let leader = self.other_leader(slot);
        if !leader.is_some() {
            if let Some(error) = self.stopped_error(slot) {
                return error;
            }
            let group = &self.raft[slot as usize];
            if group.lost().is_any() && !group.membership().is_empty() {
                return Error::GroupCorrupt;
            }
        }
        Error::NotLeader { leader }
    }

    /// The leader to refer a client to. Never this node, which has just refused.
    pub(super) fn other_leader(&self, slot: u32) -> NodeId {
        let (group, leader) = (&self.raft[slot as usize], self.known_leader(slot));
        if leader != self.parts.me { leader } else { group.transferring().unwrap_or(NodeId::NONE) }
    }
}
