//! [`Core::handle`]: dispatches each event to its procedure.

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use super::procedures::read::ReadRequest;
use super::requests::proposal_batch::{BatchedProposal, ProposalBatch};
use super::state::Core;
use crate::api::StateMachine;
use crate::event::Event;
use crate::ids::Slot;
use crate::prefetch::{AHEAD, ahead_of};
use crate::wire::FrameError;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Handles one event. An error means that the peer sent an invalid frame: close that connection.
    #[inline(never)]
    pub fn handle(&mut self, now: Moment, event: Event<'_>) -> Result<(), FrameError> {
        self.advance_clock(now);
        if !matches!(event, Event::SnapshotDisk) {
            self.foreground_at = self.parts.now;
        }
        match event {
            Event::Frame { link, bytes } => self.on_frame(link, bytes)?,
            Event::LinkUp { hello } => self.on_link_up(hello),
            Event::LinkDown { link } => self.on_link_down(link),
            Event::Propose { port, token, slot, payload } => {
                // The misses for the group's Raft state, hot state and stream overlap, instead of following each other.
                let slot = self.target(slot);
                self.prefetch(slot);
                self.on_propose(port, token, slot, payload);
            }
            Event::Session { port, token, slot, op } => self.on_session(port, token, self.target(slot), op),
            Event::Read { port, token, slot, policy, request } => {
                self.on_read(ReadRequest { port, token, slot: self.target(slot), policy, request });
            }
            Event::Disk => {}
            Event::SnapshotDisk => self.on_snapshot_disk(),
            Event::Transfer { port, token, slot, to } => self.on_transfer(port, token, self.target(slot), to),
            Event::CancelTransfer { port, token, slot } => {
                self.on_cancel_transfer(port, token, self.target(slot))
            }
            Event::Change { port, token, slot, change } => {
                self.on_change(port, token, self.target(slot), change)
            }
            Event::Snapshot { port, token, slot } => self.on_snapshot_order(port, token, self.target(slot)),
            Event::Campaign { slot } => self.on_campaign(self.target(slot)),
            Event::Drain(draining) => self.on_drain(draining),
            Event::HandOver => self.on_hand_over(),
        }
        self.parts.log.maybe_submit_early(self.parts.now);
        Ok(())
    }

    /// Handles each proposal of a batch like [`Event::Propose`], and empties it.
    #[inline(never)]
    pub(crate) fn handle_proposals(&mut self, now: Moment, waiting: &mut ProposalBatch) {
        // After a panic, the ports that are dropped must not find the same proposals waiting again.
        let mut batch = std::mem::take(waiting);
        self.advance_clock(now);
        self.foreground_at = self.parts.now;
        batch.proposals.iter_mut().for_each(|proposal| proposal.slot = self.target(proposal.slot));
        let slot_at = |at: usize| batch.proposals.get(at).map(|next| next.slot.0);
        let mut payloads = &batch.payloads[..];
        for (n, &BatchedProposal { port, token, slot, bytes }) in batch.proposals.iter().enumerate() {
            ahead_of(n, AHEAD).map_while(slot_at).for_each(|next| self.parts.groups.prefetch_timer(next));
            self.prefetch_writes(n, slot_at);
            let payload = payloads.split_off(..bytes).expect("every proposal has its payload");
            self.on_propose(port, token, slot, payload);
            self.parts.log.maybe_submit_early(self.parts.now);
        }
        batch.proposals.clear();
        batch.payloads.clear();
        *waiting = batch;
    }

    /// The slot that a request is for. An unknown id stays out of range, so the request is refused.
    #[inline(always)]
    fn target(&self, slot: Slot) -> Slot {
        self.resolve(slot).unwrap_or(slot)
    }

    /// Whether the log's backlog is over its limit. The runtime stops reading from sockets while it is. A log that is out of space
    /// does not count: it accepts nothing anyway, and reads must continue.
    pub fn is_saturated(&self) -> bool {
        self.parts.log.wal().backlog_bytes() > self.parts.settings.log_backlog_bytes_max
            && *self.parts.log.wal().health() == logdrive_wal::Health::Running
    }
}
