//! The members that wait for a snapshot while the maximum number of transfers is in progress.

use logdrive_shard::{Intent, NodeId, SnapshotStatus};

use super::handler::SendHandler;
use super::outgoing::report_transfer;
use crate::activities::feeds::moves::{SnapshotFor, snapshot_for};
use crate::activities::snapshots::queries::{ASK_AFTER, REPORT_AFTER, heartbeats, oldest_export};
use crate::consensus::schedule::after_elections;
use crate::owners::snapshots::transfers::Outgoing;

impl SendHandler<'_> {
    /// Starts queued transfers. The queue can be as long as the number of groups, so this runs only periodically and after a change.
    pub(super) fn poll_send_queue(&mut self) {
        let now = self.parts.now;
        self.snapshots.transfers.next_queue_check = now.after(heartbeats(&self.parts.config, ASK_AFTER));
        let report = heartbeats(&self.parts.config, REPORT_AFTER);
        let capacity = self.parts.settings.snapshots.transfers_max.max(1) as usize;
        let mut queue = std::mem::take(&mut self.snapshots.transfers.queue);
        let mut first = queue.split_off(&self.snapshots.transfers.queue_cursor);
        let mut waits = |&(slot, to): &(u32, NodeId), waiting: &mut Outgoing| {
            let of = slot as usize;
            let is_connected = self.parts.peers.is_connected(waiting.link, waiting.connection);
            let leads = self.rafts[of].is_leader() && self.rafts[of].term() == waiting.wanted.term;
            if !is_connected || !leads || self.parts.log.generation(slot) != waiting.generation {
                // The group has ended the attempt, and asks again if it must.
                return false;
            }
            if self.may_still_jump(slot) {
                // The group probes the member again.
                report_transfer(self.parts, self.rafts, self.snapshots, slot, to, SnapshotStatus::Failed);
                return false;
            }
            let oldest = oldest_export(self.parts, &self.rafts[of], self.backend, self.sessions, slot);
            waiting.wanted.at_least = waiting.wanted.at_least.max(oldest);
            let has_capacity = self.snapshots.transfers.outgoing.len() < capacity;
            // A receiver that stands still would hold a place for a long silence, once for each of its groups.
            let in_contact = self.parts.peers[waiting.link].in_contact();
            let held = snapshot_for(self.parts, &self.rafts[of], self.sessions, slot, to);
            let may_relay = in_contact && !has_capacity && held == SnapshotFor::Anyone;
            if !self.is_relayed(waiting, may_relay)
                && in_contact
                && has_capacity
                && let Some(wanted) = held.wanted(waiting.wanted)
                && let Some(file) = self.begin_file(slot, wanted, Some(to))
            {
                if let Some(held) = self.parts.dynamic.moves.get_mut(&slot) {
                    held.on_sent(to, file.header.index);
                }
                let begun = Outgoing { file: Some(Box::new(file)), ..*waiting };
                self.snapshots.transfers.outgoing.push(begun);
                self.snapshots.transfers.queue_cursor = (slot, NodeId(to.0.saturating_add(1)));
                return false;
            }
            if now.since(waiting.reported) >= report {
                waiting.reported = now;
                report_transfer(self.parts, self.rafts, self.snapshots, slot, to, SnapshotStatus::Moving);
            }
            true
        };
        first.retain(&mut waits);
        queue.retain(&mut waits);
        queue.append(&mut first);
        self.snapshots.transfers.counters.waited +=
            u64::from(self.snapshots.transfers.outgoing.len() >= capacity);
        self.snapshots.transfers.relays.retain(|of, _| queue.contains_key(of));
        assert!(
            self.snapshots.transfers.queue.is_empty(),
            "transfers were queued during a poll: {}",
            self.snapshots.transfers.queue.len()
        );
        self.snapshots.transfers.queue = queue;
    }

    /// Whether the leader has only just jumped. A member that is about to follow by itself needs no snapshot.
    fn may_still_jump(&self, slot: u32) -> bool {
        let (raft, step) = (&self.rafts[slot as usize], self.parts.dynamic.merges.steps.get(&slot));
        matches!(raft.membership().intent(), Some(Intent::PrepareMerge { .. }))
            && raft.membership_index() < raft.first_index()
            && self.backend.hands_data_over()
            && step.is_none_or(|step| self.parts.now < after_elections(&self.parts.config, step.began, 1))
    }
}
