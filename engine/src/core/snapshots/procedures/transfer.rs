//! The snapshot transfer protocol, and what both ends share.
//!
//! A leader sends a snapshot to a member that needs entries that are no longer in its log. It **offers** a file by sending its header. The answer
//! names the first missing byte. **Parts** of chunks follow, up to a window of unacknowledged bytes. The sender repeats the offer after a reconnect
//! or when nothing moves, and continues where the answer says. That recovers from any loss, duplication or reordering. The receiver needs no clock
//! for it, and a broken connection costs only the bytes in flight.
//!
//! **Low priority.** Parts are built at the end of a turn, at most `transfer_bytes_per_turn` of them, and are sent in a separate frame after the
//! main one. No more are built while that frame waits for its socket. So a heartbeat can queue behind at most `transfer_window_bytes` for each of
//! `transfers_max` transfers: 4 MiB by default, or 4 ms at 10 Gbit/s. On slower links, lower `transfer_bytes_per_s`. A separate connection
//! would save the wait in the socket but not on the wire. It would cost a handshake, another case in the connection rules, and ordering between
//! two connections that fail independently.
//!
//! **No mixing.** Each part names its snapshot and the sending leader's term. A receiver accepts parts of one snapshot per group, from the latest
//! term that offered one, and none from a past term. The store checks each chunk against its snapshot, number and position, and checks the whole
//! file before it renames it.

use logdrive_shard::{Moment, NodeId};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::parts::SnapshotOrder;
use crate::core::snapshots::status::{TransferCounters, TransferStatus};
use crate::core::snapshots::transfers::Outgoing;
use crate::core::state::Core;
use crate::ids::Slot;
use crate::snapshot::StoreEvent;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Does a turn's work on transfers, after everything else.
    pub(super) fn poll_transfers(&mut self) {
        for order in std::mem::take(&mut self.parts.snapshot_orders) {
            match order {
                SnapshotOrder::Wanted { slot, to, route, wanted } => {
                    self.want_transfer(slot, to, route, wanted)
                }
                SnapshotOrder::Unneeded { slot, to } => self.end_unneeded(slot, to),
                SnapshotOrder::Missed { slot, link, at_least } => self.want_for_repair(slot, link, at_least),
            }
        }
        for event in std::mem::take(&mut self.snapshots.transfer_events) {
            match event {
                StoreEvent::Chunk { read, number, bytes } => self.on_chunk_read(read, number, bytes),
                StoreEvent::ReadFailed { read, ref failure, .. } => self.on_send_failed(read, failure),
                StoreEvent::Writable { write } => self.on_reception_writable(write),
                StoreEvent::Durable { write, .. } => self.on_reception_durable(write),
                StoreEvent::WriteFailed { write, ref failure } => self.on_reception_failed(write, failure),
                StoreEvent::Readable { .. } => {}
            }
        }
        self.poll_outgoing();
        self.poll_receiving();
        self.send_relay_messages();
    }

    /// When transfers next need a turn.
    pub(super) fn next_transfer_work(&self) -> Moment {
        let transfers = &self.snapshots.transfers;
        if !self.snapshots.transfer_events.is_empty()
            || !transfers.strays.is_empty()
            || !transfers.relay_messages.is_empty()
        {
            return self.parts.now;
        }
        let next = transfers.receiving.iter().map(|receiving| self.next_of_reception(receiving)).min();
        self.next_of_outgoing().min(next.unwrap_or(Moment::NEVER))
    }

    /// The duration of `count` heartbeat intervals.
    pub(super) fn heartbeats(&self, count: u32) -> std::time::Duration {
        self.config.heartbeat_interval * count
    }

    /// A group's snapshots that are being sent or received.
    pub fn transfer_status(&self, slot: Slot) -> Vec<TransferStatus> {
        let transfers = &self.snapshots.transfers;
        let sent = transfers.outgoing.iter().filter(|outgoing| outgoing.slot == slot.0);
        let queue = transfers.queue.range((slot.0, NodeId(0))..=(slot.0, NodeId(u32::MAX)));
        let sent = sent.map(Outgoing::status);
        let outgoing = sent.chain(queue.map(|(_, waiting)| self.queued_status(waiting)));
        let receiving = transfers.receiving.iter().filter(|receiving| receiving.slot == slot.0);
        let received = receiving.map(|receiving| self.reception_status(receiving));
        let all = outgoing.chain(received);
        all.chain(self.refused_transfers(slot.0)).collect()
    }

    /// Counters since the core opened.
    pub fn transfer_counters(&self) -> TransferCounters {
        self.snapshots.transfers.counters
    }
}
