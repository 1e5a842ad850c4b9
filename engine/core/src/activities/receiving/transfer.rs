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

use logdrive_shard::{Group, Moment, NodeId};

use super::handler::ReceiveHandler;
use super::receive::{next_of_reception, reception_status};
use crate::activities::backup::bases::{on_base_chunk, on_base_failed};
use crate::activities::sending::relay::{queued_status, send_relay_messages};
use crate::activities::sending::repair_and_refusal::want_for_repair;
use crate::activities::sending::send::{end_unneeded, next_of_outgoing, on_chunk_read, want_transfer};
use crate::activities::snapshots::queries::refused_transfers;
use crate::ids::Slot;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::status::{TransferCounters, TransferStatus};
use crate::owners::snapshots::transfers::Outgoing;
use crate::parts::{Parts, SnapshotOrder};
use crate::snapshot::StoreEvent;

impl ReceiveHandler<'_> {
    /// Does a turn's work on transfers, after everything else.
    pub(crate) fn poll_transfers(&mut self) {
        for order in std::mem::take(&mut self.parts.snapshot_orders) {
            match order {
                SnapshotOrder::Wanted { slot, to, route, wanted } => {
                    want_transfer(self.parts, self.snapshots, slot, to, route, wanted)
                }
                SnapshotOrder::Unneeded { slot, to } => {
                    end_unneeded(self.parts, self.rafts, self.snapshots, slot, to)
                }
                SnapshotOrder::Missed { slot, link, at_least } => {
                    want_for_repair(self.parts, self.rafts, self.snapshots, slot, link, at_least)
                }
            }
        }
        for event in std::mem::take(&mut self.snapshots.transfer_events) {
            match event {
                StoreEvent::Chunk { read, number, bytes } => {
                    if let Some(bytes) =
                        on_base_chunk(&mut self.parts.requests, self.snapshots, read, number, bytes)
                    {
                        on_chunk_read(self.snapshots, read, number, bytes);
                    }
                }
                StoreEvent::ReadFailed { read, ref failure, .. } => {
                    on_base_failed(self.parts, self.backend, self.snapshots, read, failure);
                    self.send_handler().on_send_failed(read, failure)
                }
                StoreEvent::Writable { write } => self.on_reception_writable(write),
                StoreEvent::Durable { write, .. } => self.on_reception_durable(write),
                StoreEvent::WriteFailed { write, ref failure } => self.on_reception_failed(write, failure),
                StoreEvent::Readable { .. } => {}
            }
        }
        self.send_handler().poll_outgoing();
        self.poll_receiving();
        send_relay_messages(self.parts, self.snapshots);
    }
}

/// When transfers next need a turn.
pub(crate) fn next_transfer_work(parts: &Parts, snapshots: &Snapshots) -> Moment {
    let transfers = &snapshots.transfers;
    if !snapshots.transfer_events.is_empty()
        || !transfers.strays.is_empty()
        || !transfers.relay_messages.is_empty()
    {
        return parts.now;
    }
    let next = transfers
        .receiving
        .iter()
        .map(|receiving| next_of_reception(&parts.config, parts.now, receiving))
        .min();
    next_of_outgoing(parts, snapshots).min(next.unwrap_or(Moment::NEVER))
}

/// A group's snapshots that are being sent or received.
pub(crate) fn transfer_status(rafts: &[Group], snapshots: &Snapshots, slot: Slot) -> Vec<TransferStatus> {
    let transfers = &snapshots.transfers;
    let sent = transfers.outgoing.iter().filter(|outgoing| outgoing.slot == slot.0);
    let queue = transfers.queue.range((slot.0, NodeId(0))..=(slot.0, NodeId(u32::MAX)));
    let sent = sent.map(Outgoing::status);
    let outgoing = sent.chain(queue.map(|(_, waiting)| queued_status(snapshots, waiting)));
    let receiving = transfers.receiving.iter().filter(|receiving| receiving.slot == slot.0);
    let received = receiving.map(|receiving| reception_status(snapshots, receiving));
    let all = outgoing.chain(received);
    all.chain(refused_transfers(rafts, snapshots, slot.0)).collect()
}

/// Counters since the core opened.
pub(crate) fn transfer_counters(snapshots: &Snapshots) -> TransferCounters {
    snapshots.transfers.counters
}
