//! [`Core::handle`]: dispatches each event to its procedure.

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::activities::dynamic::additions::on_change;
use crate::activities::groups::prefetch::{prefetch_leader, prefetch_writes};
use crate::activities::leadership::leader_placement::{on_campaign, on_drain, on_hand_over};
use crate::activities::leadership::leader_transfer::{on_cancel_transfer, on_transfer};
use crate::activities::lifecycle::hosting::resolve;
use crate::activities::peers::links::{on_link_down, on_link_up};
use crate::activities::peers::receive::on_frame;
use crate::activities::requests::propose::{flush_all_waiting, flush_waiting, on_propose, on_session};
use crate::activities::requests::read::{ReadRequest, on_read};
use crate::activities::snapshots::lifecycle::on_snapshot_disk;
use crate::activities::snapshots::triggers::on_snapshot_order;
use crate::api::StateMachine;
use crate::event::Event;
use crate::host::Host;
use crate::ids::{LinkId, Slot};
use crate::owners::groups::Groups;
use crate::owners::requests::proposal_batch::{BatchedProposal, ProposalBatch};
use crate::prefetch::{AHEAD, ahead_of};
use crate::scratch::Scratch;
use crate::state::Core;
use crate::states::States;
use crate::wire::FrameError;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Handles one event. An error means that the peer sent an invalid frame: close that connection.
    pub fn handle(&mut self, now: Moment, event: Event<'_>) -> Result<(), FrameError> {
        handle(&mut self.host, &mut self.states, &mut self.scratch, now, event)
    }

    /// Handles each proposal of a batch like [`Event::Propose`], and empties it.
    #[doc(hidden)]
    pub fn handle_proposals(&mut self, now: Moment, waiting: &mut ProposalBatch) {
        handle_proposals(&mut self.host, &mut self.states, &mut self.scratch, now, waiting)
    }

    /// Whether the log's backlog is over its limit. [`Core::pauses_link`] says which links are not to be read while it is. A log
    /// that is out of space does not count: it accepts nothing anyway, and reads must continue.
    pub fn is_saturated(&self) -> bool {
        self.host.parts.log.wal().backlog_bytes() > self.host.parts.settings.log_backlog_bytes_max
            && *self.host.parts.log.wal().health() == logdrive_wal::Health::Running
    }

    /// Whether the runtime should stop reading a link for now. That also holds up the peer's pulses, so it is only for a peer whose
    /// frame version has no grants.
    pub fn pauses_link(&self, link: LinkId) -> bool {
        self.is_saturated() && self.host.parts.peers.get(link.0 as usize).is_some_and(|link| !link.is_paced())
    }
}

fn handle(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    now: Moment,
    event: Event<'_>,
) -> Result<(), FrameError> {
    host.parts.advance_clock(now);
    if !matches!(event, Event::SnapshotDisk) {
        host.parts.foreground_at = host.parts.now;
    }
    match event {
        Event::Frame { link, bytes } => on_frame(host, states, scratch, link, bytes)?,
        Event::LinkUp { hello } => on_link_up(host, hello),
        Event::LinkDown { link } => on_link_down(host, link),
        Event::Propose { port, token, slot, payload } => {
            // The misses for the group's Raft state, hot state and stream overlap, instead of following each other.
            let slot = target(&host.parts.groups, slot);
            prefetch_leader(&host.rafts, &host.parts.groups, slot.0);
            host.parts.log.prefetch(slot.0);
            on_propose(host, states, scratch, port, token, slot, payload);
        }
        Event::Session { port, token, slot, op } => {
            let slot = target(&host.parts.groups, slot);
            on_session(host, states, scratch, port, token, slot, op);
        }
        Event::Read { port, token, slot, policy, request } => {
            let read = ReadRequest { port, token, slot: target(&host.parts.groups, slot), policy, request };
            on_read(host, states, scratch, read);
        }
        Event::Disk => {}
        Event::SnapshotDisk => on_snapshot_disk(&mut states.snapshots),
        Event::Transfer { port, token, slot, to } => {
            let slot = target(&host.parts.groups, slot);
            flush_waiting(host, states, scratch, slot.0);
            on_transfer(host, port, token, slot, to);
        }
        Event::CancelTransfer { port, token, slot } => {
            let slot = target(&host.parts.groups, slot);
            on_cancel_transfer(host, port, token, slot);
        }
        Event::Change { port, token, slot, change } => {
            let slot = target(&host.parts.groups, slot);
            flush_waiting(host, states, scratch, slot.0);
            on_change(host, states, (port, token), slot, change);
        }
        Event::Snapshot { port, token, slot } => {
            let slot = target(&host.parts.groups, slot);
            on_snapshot_order(&mut host.parts, &host.rafts, &mut states.snapshots, port, token, slot);
        }
        Event::Campaign { slot } => {
            let slot = target(&host.parts.groups, slot);
            on_campaign(host, slot);
        }
        Event::Drain(draining) => {
            on_drain(&mut host.parts, &host.rafts, &host.promises, &host.clocks, draining)
        }
        Event::HandOver => {
            flush_all_waiting(host, states, scratch);
            on_hand_over(&mut host.parts, &host.rafts);
        }
    }
    host.parts.log.maybe_submit_early(host.parts.now);
    Ok(())
}

fn handle_proposals(
    host: &mut Host,
    states: &mut States,
    scratch: &mut Scratch,
    now: Moment,
    waiting: &mut ProposalBatch,
) {
    // After a panic, the ports that are dropped must not find the same proposals waiting again.
    let mut batch = std::mem::take(waiting);
    host.parts.advance_clock(now);
    host.parts.foreground_at = host.parts.now;
    batch.proposals.iter_mut().for_each(|proposal| proposal.slot = target(&host.parts.groups, proposal.slot));
    let slot_at = |at: usize| batch.proposals.get(at).map(|next| next.slot.0);
    let mut payloads = &batch.payloads[..];
    for (n, &BatchedProposal { port, token, slot, bytes }) in batch.proposals.iter().enumerate() {
        ahead_of(n, AHEAD).map_while(slot_at).for_each(|next| host.parts.groups.prefetch_timer(next));
        prefetch_writes(&host.rafts, &host.parts.groups, &host.parts.log, n, slot_at);
        let payload = payloads.split_off(..bytes).expect("every proposal has its payload");
        on_propose(host, states, scratch, port, token, slot, payload);
        host.parts.log.maybe_submit_early(host.parts.now);
    }
    batch.proposals.clear();
    batch.payloads.clear();
    *waiting = batch;
}

/// The slot that a request is for. An unknown id stays out of range, so the request is refused.
#[inline(always)]
fn target(groups: &Groups, slot: Slot) -> Slot {
    resolve(groups, slot).unwrap_or(slot)
}
