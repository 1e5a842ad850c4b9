//! Holding back the groups of a node that was started from a copy of its directory.
//!
//! Such a node may have forgotten votes and acknowledgements, and whole groups. So until the cluster is recovered, none of its replicas
//! campaigns, not even one that appears later. Without a leader, nothing is acknowledged or served.

use crate::consensus::step::end_step;
use crate::owners::machine::split::SEED_TERM;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// Holds back all replicas, and those that this node gets until [`end_copy`].
pub(crate) fn begin_copy(parts: &mut Parts, rafts: &mut Rafts) {
    parts.dynamic.registry.set_awaits_recovery(true);
    (0..rafts.len() as u32).for_each(|slot| maybe_hold_back(parts, rafts, slot));
}

/// Lets new replicas start as usual. Those that are held back follow the leaders that the recovery has made.
pub(crate) fn end_copy(parts: &Parts) {
    parts.dynamic.registry.set_awaits_recovery(false);
}

pub(super) fn maybe_hold_back(parts: &mut Parts, rafts: &mut Rafts, slot: u32) {
    let (groups, raft) = (&parts.groups, &rafts[slot as usize]);
    // The child of a split gets its configuration with its seed, and needs no leader for that.
    let awaits_seed = groups.table().is_dynamic(slot) && raft.number().is_some();
    if parts.dynamic.registry.awaits_recovery() && (awaits_seed || !raft.membership().is_empty()) {
        rafts.step(parts, slot, |group, env| group.await_leader(env, SEED_TERM));
        end_step(parts, rafts, slot);
    }
}
