//! The members that wait for a snapshot while the maximum number of transfers is in progress.

use logdrive_shard::{NodeId, SnapshotStatus};
use logdrive_wal::Disk;

use super::send::{ASK_AFTER, REPORT_AFTER};
use crate::api::StateMachine;
use crate::core::snapshots::transfers::Outgoing;
use crate::core::state::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Starts queued transfers. The queue can be as long as the number of groups, so this runs only periodically and after a change.
    pub(super) fn poll_send_queue(&mut self) {
        let now = self.parts.now;
        self.snapshots.transfers.next_queue_check = now.after(self.heartbeats(ASK_AFTER));
        let report = self.heartbeats(REPORT_AFTER);
        let capacity = self.parts.settings.snapshots.transfers_max.max(1) as usize;
        let mut queue = std::mem::take(&mut self.snapshots.transfers.queue);
        let mut first = queue.split_off(&self.snapshots.transfers.queue_cursor);
        let mut waits = |&(slot, to): &(u32, NodeId), waiting: &mut Outgoing| {
            let of = slot as usize;
            let is_connected = self.parts.peers.is_connected(waiting.link, waiting.connection);
            let leads = self.raft[of].is_leader() && self.raft[of].term() == waiting.wanted.term;
            if !is_connected || !leads || self.parts.log.generation(slot) != waiting.generation {
                // The group has ended the attempt, and asks again if it must.
                return false;
            }
            let has_capacity = self.snapshots.transfers.outgoing.len() < capacity;
            // A receiver that stands still would hold a place for a long silence, once for each of its groups.
            let in_contact = self.parts.peers[waiting.link].in_contact();
            if !self.is_relayed(waiting, in_contact && !has_capacity)
                && in_contact
                && has_capacity
                && let Some(file) = self.begin_file(slot, waiting.wanted)
            {
                let begun = Outgoing { file: Some(Box::new(file)), ..*waiting };
                self.snapshots.transfers.outgoing.push(begun);
                self.snapshots.transfers.queue_cursor = (slot, NodeId(to.0.saturating_add(1)));
                return false;
            }
            if now.since(waiting.reported) >= report {
                waiting.reported = now;
                self.report_transfer(slot, to, SnapshotStatus::Moving);
            }
            true
        };
        first.retain(&mut waits);
        queue.retain(&mut waits);
        queue.append(&mut first);
        // Reporting requests no new transfer, so nothing was queued meanwhile.
        self.snapshots.transfers.counters.waited +=
            u64::from(self.snapshots.transfers.outgoing.len() >= capacity);
        self.snapshots.transfers.relays.retain(|of, _| queue.contains_key(of));
        self.snapshots.transfers.queue = queue;
    }
}
