//! [`Core::handle`]: dispatches each event to its procedure.

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::activities::install::reset::on_snapshot_disk;
use crate::activities::leadership::leader_transfer::{on_cancel_transfer, on_transfer};
use crate::activities::peers::links::{on_link_down, on_link_up};
use crate::activities::reads::admit::ReadRequest;
use crate::api::StateMachine;
use crate::consensus::hosting::resolve;
use crate::consensus::prefetch::{prefetch_leader, prefetch_writes};
use crate::event::Event;
use crate::ids::{LinkId, Slot};
use crate::inner::Inner;
use crate::owners::groups::Groups;
use crate::owners::requests::proposal_batch::{BatchedProposal, ProposalBatch};
use crate::prefetch::{AHEAD, ahead_of};
use crate::state::Core;
use crate::wire::FrameError;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Handles one event. An error means that the peer sent an invalid frame: close that connection.
    pub fn handle(&mut self, now: Moment, event: Event<'_>) -> Result<(), FrameError> {
        handle(&mut self.inner, now, event)
    }

    /// Handles each proposal of a batch like [`Event::Propose`], and empties it.
    #[doc(hidden)]
    pub fn handle_proposals(&mut self, now: Moment, waiting: &mut ProposalBatch) {
        handle_proposals(&mut self.inner, now, waiting)
    }

    /// Whether the log's backlog is over its limit. [`Core::pauses_link`] says which links are not to be read while it is. A log
    /// that is out of space does not count: it accepts nothing anyway, and reads must continue.
    pub fn is_saturated(&self) -> bool {
        self.inner.parts.log.wal().backlog_bytes() > self.inner.parts.settings.log_backlog_bytes_max
            && *self.inner.parts.log.wal().health() == logdrive_wal::Health::Running
    }

    /// Whether the runtime should stop reading a link for now. That also holds up the peer's pulses, so it is only for a peer whose
    /// frame version has no grants.
    pub fn pauses_link(&self, link: LinkId) -> bool {
        self.is_saturated()
            && self.inner.parts.peers.get(link.0 as usize).is_some_and(|link| !link.is_paced())
    }
}

fn handle(inner: &mut Inner, now: Moment, event: Event<'_>) -> Result<(), FrameError> {
    inner.parts.advance_clock(now);
    if !matches!(event, Event::SnapshotDisk) {
        inner.parts.foreground_at = inner.parts.now;
    }
    match event {
        Event::Frame { link, bytes } => inner.peer_handler().on_frame(link, bytes)?,
        Event::LinkUp { hello } => on_link_up(&mut inner.parts, &mut inner.rafts, hello),
        Event::LinkDown { link } => on_link_down(&mut inner.parts, &mut inner.rafts, link),
        Event::Propose { port, token, slot, payload } => {
            // The misses for the group's Raft state, hot state and stream overlap, instead of following each other.
            let slot = target(&inner.parts.groups, slot);
            prefetch_leader(&inner.rafts, &inner.parts.groups, slot.0);
            inner.parts.log.prefetch(slot.0);
            inner.proposal_handler().on_propose(port, token, slot, payload);
        }
        Event::Session { port, token, slot, op } => {
            let slot = target(&inner.parts.groups, slot);
            inner.proposal_handler().on_session(port, token, slot, op);
        }
        Event::Read { port, token, slot, policy, request } => {
            let read = ReadRequest { port, token, slot: target(&inner.parts.groups, slot), policy, request };
            inner.read_handler().on_read(read);
        }
        Event::Disk => {}
        Event::SnapshotDisk => on_snapshot_disk(&mut inner.snapshots),
        Event::Transfer { port, token, slot, to } => {
            let slot = target(&inner.parts.groups, slot);
            inner.proposal_handler().flush_waiting(slot.0);
            on_transfer(&mut inner.parts, &mut inner.rafts, port, token, slot, to);
        }
        Event::CancelTransfer { port, token, slot } => {
            let slot = target(&inner.parts.groups, slot);
            on_cancel_transfer(&mut inner.parts, &mut inner.rafts, port, token, slot);
        }
        Event::Change { port, token, slot, change } => {
            let slot = target(&inner.parts.groups, slot);
            inner.proposal_handler().flush_waiting(slot.0);
            inner.dynamic_handler().on_change((port, token), slot, change);
        }
        Event::Snapshot { port, token, slot } => {
            let slot = target(&inner.parts.groups, slot);
            inner.snapshot_handler().on_snapshot_order(port, token, slot);
        }
        Event::Campaign { slot } => {
            let slot = target(&inner.parts.groups, slot);
            inner.leadership_handler().on_campaign(slot);
        }
        Event::Drain(draining) => inner.leadership_handler().on_drain(draining),
        Event::HandOver => {
            inner.proposal_handler().flush_all_waiting();
            inner.leadership_handler().on_hand_over();
        }
    }
    inner.parts.log.maybe_submit_early(inner.parts.now);
    Ok(())
}

fn handle_proposals(inner: &mut Inner, now: Moment, waiting: &mut ProposalBatch) {
    // After a panic, the ports that are dropped must not find the same proposals waiting again.
    let mut batch = std::mem::take(waiting);
    inner.parts.advance_clock(now);
    inner.parts.foreground_at = inner.parts.now;
    batch
        .proposals
        .iter_mut()
        .for_each(|proposal| proposal.slot = target(&inner.parts.groups, proposal.slot));
    let slot_at = |at: usize| batch.proposals.get(at).map(|next| next.slot.0);
    let mut payloads = &batch.payloads[..];
    for (n, &BatchedProposal { port, token, slot, bytes }) in batch.proposals.iter().enumerate() {
        ahead_of(n, AHEAD).map_while(slot_at).for_each(|next| inner.parts.groups.prefetch_timer(next));
        prefetch_writes(&inner.parts, &inner.rafts, n, slot_at);
        let payload = payloads.split_off(..bytes).expect("every proposal has its payload");
        inner.proposal_handler().on_propose(port, token, slot, payload);
        inner.parts.log.maybe_submit_early(inner.parts.now);
    }
    batch.proposals.clear();
    batch.payloads.clear();
    *waiting = batch;
}

/// The slot that a request is for. An unknown id stays out of range, so the request is refused. So does that of a paused replica.
#[inline(always)]
fn target(groups: &Groups, slot: Slot) -> Slot {
    resolve(groups, slot)
        .filter(|real| groups.paused != Some(real.0) || crate::mutant::CORE_MOVE_UNCHECKED.on())
        .unwrap_or(slot)
}
