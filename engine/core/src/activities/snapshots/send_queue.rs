//! The members that wait for a snapshot while the maximum number of transfers is in progress.

use logdrive_shard::{NodeId, SnapshotStatus};

use super::outgoing::{begin_file, report_transfer};
use super::queries::{ASK_AFTER, REPORT_AFTER, heartbeats};
use super::relay::is_relayed;
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::transfers::Outgoing;

/// Starts queued transfers. The queue can be as long as the number of groups, so this runs only periodically and after a change.
pub(super) fn poll_send_queue(
    host: &mut Host,
    machine: &ErasedMachine,
    backend: &mut Backend,
    snapshots: &mut Snapshots,
) {
    let now = host.parts.now;
    snapshots.transfers.next_queue_check = now.after(heartbeats(&host.config, ASK_AFTER));
    let report = heartbeats(&host.config, REPORT_AFTER);
    let capacity = host.parts.settings.snapshots.transfers_max.max(1) as usize;
    let mut queue = std::mem::take(&mut snapshots.transfers.queue);
    let mut first = queue.split_off(&snapshots.transfers.queue_cursor);
    let mut waits = |&(slot, to): &(u32, NodeId), waiting: &mut Outgoing| {
        let of = slot as usize;
        let is_connected = host.parts.peers.is_connected(waiting.link, waiting.connection);
        let leads = host.rafts[of].is_leader() && host.rafts[of].term() == waiting.wanted.term;
        if !is_connected || !leads || host.parts.log.generation(slot) != waiting.generation {
            // The group has ended the attempt, and asks again if it must.
            return false;
        }
        let has_capacity = snapshots.transfers.outgoing.len() < capacity;
        // A receiver that stands still would hold a place for a long silence, once for each of its groups.
        let in_contact = host.parts.peers[waiting.link].in_contact();
        if !is_relayed(
            &host.parts,
            &host.rafts,
            &host.config,
            snapshots,
            waiting,
            in_contact && !has_capacity,
        ) && in_contact
            && has_capacity
            && let Some(file) = begin_file(host, machine, backend, snapshots, slot, waiting.wanted)
        {
            let begun = Outgoing { file: Some(Box::new(file)), ..*waiting };
            snapshots.transfers.outgoing.push(begun);
            snapshots.transfers.queue_cursor = (slot, NodeId(to.0.saturating_add(1)));
            return false;
        }
        if now.since(waiting.reported) >= report {
            waiting.reported = now;
            report_transfer(host, snapshots, slot, to, SnapshotStatus::Moving);
        }
        true
    };
    first.retain(&mut waits);
    queue.retain(&mut waits);
    queue.append(&mut first);
    snapshots.transfers.counters.waited += u64::from(snapshots.transfers.outgoing.len() >= capacity);
    snapshots.transfers.relays.retain(|of, _| queue.contains_key(of));
    assert!(
        snapshots.transfers.queue.is_empty(),
        "transfers were queued during a poll: {}",
        snapshots.transfers.queue.len()
    );
    snapshots.transfers.queue = queue;
}
