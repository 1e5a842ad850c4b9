//! Limiting the bandwidth with which the new members of a moving group receive its old entries.
//!
//! After each batch from the disk, the group pauses for as long as the batch takes at `transfer_bytes_per_s`. Entries written since the
//! move began are exempt, so a move always catches up. So are entries that a voter needs, because commits may wait for it.

use std::time::Duration;

use logdrive_shard::{Group, Intent, LogIndex};

use crate::api::CoreSettings;
use crate::host::Host;
use crate::owners::log::cold_reads::ColdRange;
use crate::step::end_step;

pub(super) fn is_paced(rafts: &[Group], settings: &CoreSettings, read: &ColdRange) -> bool {
    let group = &rafts[read.slot as usize];
    let (membership, began) = (group.membership(), group.membership_index());
    settings.snapshots.transfer_bytes_per_s > 0
        && matches!(membership.intent(), Some(Intent::Move { .. }))
        && LogIndex(read.first) < began
        && !group
            .report()
            .peers
            .iter()
            .any(|peer| peer.alive && peer.matched.next() < began && membership.voters().contains(&peer.node))
}

/// Lets a group send the entries that were read for it, and delays its next read.
pub(super) fn send_paced_entries(host: &mut Host, slot: u32) {
    let before = host.parts.peers.frame_bytes();
    host.parts.log.begin_cold_send();
    host.step(slot, |group, env| group.on_entries_loaded(env));
    end_step(host, slot);
    let bytes = host.parts.peers.frame_bytes().saturating_sub(before) as u64;
    let pause =
        Duration::from_nanos(bytes * 1_000_000_000 / host.parts.settings.snapshots.transfer_bytes_per_s);
    host.parts.log.pause_cold_send(host.parts.now, slot, pause);
}
