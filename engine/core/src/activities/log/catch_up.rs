//! Limiting the bandwidth with which copies, and the new members of a moving group, receive old entries.
//!
//! After each batch from the disk, the group pauses for as long as the batch takes at `transfer_bytes_per_s`. Entries written since the
//! move began are exempt, so a move always catches up. So are entries that a voter needs, because commits may wait for it.

use std::time::Duration;

use logdrive_shard::{Group, Intent, LogIndex};

use crate::api::CoreSettings;
use crate::consensus::step::end_step;
use crate::owners::log::cold_reads::ColdRange;
use crate::parts::Parts;
use crate::rafts::Rafts;

pub(super) fn is_paced(rafts: &[Group], settings: &CoreSettings, read: &ColdRange) -> bool {
    let group = &rafts[read.slot as usize];
    let membership = group.membership();
    let began = match membership.intent() {
        Some(Intent::Move { .. }) => group.membership_index(),
        _ if membership.learning_copies().next().is_some() => LogIndex(read.first).next(),
        _ => return false,
    };
    settings.snapshots.transfer_bytes_per_s > 0
        && LogIndex(read.first) < began
        && !group
            .report()
            .peers
            .iter()
            .any(|peer| peer.alive && peer.matched.next() < began && membership.voters().contains(&peer.node))
}

/// Lets a group send the entries that were read for it, and delays its next read.
pub(super) fn send_paced_entries(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    let before = parts.peers.frame_bytes();
    parts.log.begin_cold_send();
    rafts.step(parts, slot, |group, env| group.on_entries_loaded(env));
    end_step(parts, rafts, slot);
    let bytes = parts.peers.frame_bytes().saturating_sub(before) as u64;
    let pause = Duration::from_nanos(bytes * 1_000_000_000 / parts.settings.snapshots.transfer_bytes_per_s);
    parts.log.pause_cold_send(parts.now, slot, pause);
}
