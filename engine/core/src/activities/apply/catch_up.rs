//! Keeping a member that catches up from the log within its node's memory.
//!
//! A leader refuses growth while a member in contact is short of memory. But what the others have committed without this member may be
//! more than it can hold. So it takes such entries only as far as it has room, and deletes always. The deletes that would make room may be
//! behind an entry that it refuses, so it also asks for a snapshot that fits.

use logdrive_shard::{Append, LogIndex};

use super::handler::ApplyHandler;
use crate::activities::snapshots::claims::{room_per_core, room_to_load, set_turn_taken};
use crate::activities::snapshots::queries::bytes_after;
use crate::api::{StateMachine, is_system_group};
use crate::base::catch_up_memory::{CatchUpMemory, Room};
use crate::levels;
use crate::owners::dynamic::Dynamic;
use crate::owners::machine::sessions::command_of;
use crate::owners::snapshots::disk_plan::GROWTH_MAX;
use crate::panics::contained;
use crate::parts::Parts;
use crate::wire::{Entries, NUMBER_LIMIT};

/// A node without any room wants a snapshot that is smaller than its state by that divided by this.
const SHRINKAGE_DIVISOR: u64 = 8;

/// The part of an append that a member has room for.
pub(crate) struct Admitted {
    pub(crate) count: u32,
    /// The most memory that applying it takes.
    pub(crate) growth_bytes: u64,
}

impl ApplyHandler<'_> {
    /// Decides about an append that begins with committed entries.
    #[cold]
    pub(crate) fn admit_committed(
        &mut self,
        link: usize,
        slot: u32,
        message: &Append,
        entries: &Entries<'_>,
    ) -> Admitted {
        let mut admitted = Admitted { count: message.count, growth_bytes: 0 };
        let group = &self.rafts[slot as usize];
        // A store on disk stops the group at the entry that does not fit. Earlier levels have no snapshot to ask for.
        let is_exempt = self.backend.disk.is_some() || self.parts.level < levels::REFILLS;
        if is_exempt || message.prev_index > group.last_index() || is_system_group(self.parts.groups.id(slot))
        {
            return admitted;
        }
        // Half at a time, because the allocator's overhead shows only in the next measurement.
        let measure = || {
            Some(Room {
                share: room_per_core(&self.parts.dynamic)? / 2,
                node: room_to_load(&self.parts.dynamic),
            })
        };
        let Some(room) = self.parts.catch_up_memory.room(self.parts.now, measure) else { return admitted };
        let machine = &*self.machine;
        let unapplied =
            bytes_after(&self.parts.groups, &self.parts.log, slot, self.parts.groups[slot].applied);
        let carried = (unapplied + entries.payload_bytes() as u64).saturating_mul(GROWTH_MAX);
        let state_bytes = machine.state_bytes(slot).saturating_add(carried);
        for (n, (kind, payload)) in (0..message.commit.0 - message.prev_index.0).zip(entries.clone()) {
            let index = message.prev_index.plus(n + 1);
            let is_new = index > group.commit() && group.term_at(index) != Some(message.entry_term);
            let Some(command) = command_of(kind, payload)
                .filter(|command| is_new && contained(|| machine.may_grow(command)).unwrap_or(true))
            else {
                continue;
            };
            let built = machine.built_bytes_max(command, state_bytes);
            let growth = built.saturating_add(command.len() as u64 * GROWTH_MAX);
            let before = self.parts.catch_up_memory.bytes() + admitted.growth_bytes;
            if growth > room.share.saturating_sub(before) {
                // One entry at a time may take more, so that a member can fill up as far as its leader did.
                let fits_alone = before == 0 && built < room.node.div_ceil(2);
                if !fits_alone
                    || (built > 0 && !take_turn(&mut self.parts.catch_up_memory, &self.parts.dynamic))
                {
                    admitted.count = n as u32;
                    if before == 0 && !fits_alone {
                        ask_for_state_that_fits(self.parts, machine.state_bytes(slot), room.node, link, slot);
                    }
                    break;
                }
            } else {
                self.parts.catch_up_memory.is_refusing = false;
            }
            admitted.growth_bytes += growth;
        }
        admitted
    }
}

/// Only one core of a node at a time exceeds its share.
fn take_turn(catch_up_memory: &mut CatchUpMemory, dynamic: &Dynamic) -> bool {
    catch_up_memory.has_turn = catch_up_memory.has_turn || !set_turn_taken(dynamic, true);
    catch_up_memory.has_turn
}

/// Call it after applying.
#[inline]
pub(super) fn settle_catch_up_memory(parts: &mut Parts) {
    if parts.catch_up_memory.bytes() > 0 && parts.groups.apply_queue_len() == 0 {
        parts.catch_up_memory.on_applied(parts.log.wal().durable(), parts.log.wal().last_ticket());
    }
    if parts.catch_up_memory.has_turn && parts.catch_up_memory.bytes() == 0 {
        parts.catch_up_memory.has_turn = false;
        set_turn_taken(&parts.dynamic, false);
    }
}

fn ask_for_state_that_fits(parts: &mut Parts, own_bytes: u64, room: u64, link: usize, slot: u32) {
    if !std::mem::replace(&mut parts.catch_up_memory.is_refusing, true) {
        tracing::warn!(
            core = parts.core_id.0,
            group = %parts.groups.id(slot),
            "no memory for entries that the other members have committed; groups lag on this node. Delete data, move groups away, \
             or give the node more"
        );
    }
    let bytes_max =
        if room > 0 { own_bytes.saturating_add(room) } else { own_bytes - own_bytes / SHRINKAGE_DIVISOR };
    let peer = &parts.peers[link];
    if let Some(remote) = peer.remote(slot).filter(|_| peer.has_room()) {
        let to = parts.address(slot, link, remote);
        parts.peers[link].frame().fetch(to, LogIndex(0), LogIndex(bytes_max.clamp(1, NUMBER_LIMIT - 1)));
    }
}
