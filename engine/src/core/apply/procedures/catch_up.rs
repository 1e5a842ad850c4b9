//! Keeping a member that catches up from the log within its node's memory.
//!
//! A leader refuses growth while a member in contact is short of memory. But what the others have committed without this member may be
//! more than it can hold. So it takes such entries only as far as it has room, and deletes always. The deletes that would make room may be
//! behind an entry that it refuses, so it also asks for a snapshot that fits.

use logdrive_shard::{Append, LogIndex};
use logdrive_wal::Disk;

use crate::api::{StateMachine, is_system_group};
use crate::core::dynamic::procedures::claims::{room_per_core, room_to_load};
use crate::core::host::Host;
use crate::core::machine::sessions::command_of;
use crate::core::snapshots::disk_plan::GROWTH_MAX;
use crate::core::snapshots::procedures::queries::bytes_after;
use crate::core::states::States;
use crate::node::LEVEL_WITH_LIMITS;
use crate::wire::{Entries, NUMBER_LIMIT};

/// The part of an append that a member has room for.
pub(in crate::core) struct Admitted {
    pub(in crate::core) count: u32,
    /// The most memory that applying it takes.
    pub(in crate::core) growth_bytes: u64,
}

/// Decides about an append that begins with committed entries.
#[cold]
pub(in crate::core) fn admit_committed<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    states: &States<D, M>,
    link: usize,
    slot: u32,
    message: &Append,
    entries: &Entries<'_>,
) -> Admitted {
    let mut admitted = Admitted { count: message.count, growth_bytes: 0 };
    let Host { parts, dynamic, rafts, .. } = host;
    let Some(held) = rafts[slot as usize].last_index().0.checked_sub(message.prev_index.0) else {
        return admitted;
    };
    // A store on disk stops the group at the entry that does not fit.
    if states.backend.disk.is_some() || is_system_group(parts.groups.id(slot)) {
        return admitted;
    }
    // Half at a time, because the allocator's overhead shows only in the next measurement.
    let measure = || room_per_core(dynamic).map(|room| room / 2);
    let Some(room) = parts.arrears.room(parts.now, measure) else { return admitted };
    let machine = &states.machine;
    let unapplied = bytes_after(&parts.groups, &parts.log, slot, parts.groups[slot].applied);
    let carried = (unapplied + entries.payload_bytes() as u64).saturating_mul(GROWTH_MAX);
    let state_bytes = machine.state_bytes(slot).saturating_add(carried);
    let committed = (0..message.commit.0 - message.prev_index.0).zip(entries.clone());
    for (n, (kind, payload)) in committed.filter(|(n, _)| *n >= held) {
        let Some(command) = command_of(kind, payload).filter(|command| machine.may_grow(command)) else {
            continue;
        };
        let (built, owed) = (machine.built_bytes_max(command, state_bytes), parts.arrears.bytes());
        let growth = built.saturating_add(command.len() as u64 * GROWTH_MAX);
        let fits = match owed + admitted.growth_bytes {
            // One entry at a time may use the whole node's room, so that a member can fill up as far as its leader did.
            0 => growth <= room || built < room_to_load(dynamic),
            before => growth <= room.saturating_sub(before),
        };
        if !fits {
            admitted.count = n as u32;
            if owed + admitted.growth_bytes == 0 {
                ask_for_state_that_fits(host, machine, link, slot);
            }
            break;
        }
        admitted.growth_bytes += growth;
        parts.arrears.is_refusing &= room < growth;
    }
    admitted
}

fn ask_for_state_that_fits<D: Disk, M: StateMachine>(
    host: &mut Host<D>,
    machine: &M,
    link: usize,
    slot: u32,
) {
    let parts = &mut host.parts;
    if !std::mem::replace(&mut parts.arrears.is_refusing, true) {
        tracing::warn!(
            core = parts.core_id.0,
            group = %parts.groups.id(slot),
            "no memory for entries that the other members have committed; groups lag on this node. Delete data, move groups away, \
             or give the node more"
        );
    }
    let bytes_max = machine.state_bytes(slot).saturating_add(room_to_load(&host.dynamic));
    let peer = &parts.peers[link];
    if let Some(remote) = peer.remote(slot).filter(|_| parts.level >= LEVEL_WITH_LIMITS && peer.has_room()) {
        let to = parts.address(slot, link, remote);
        parts.peers[link].frame().fetch(to, LogIndex(0), LogIndex(bytes_max.clamp(1, NUMBER_LIMIT - 1)));
    }
}
