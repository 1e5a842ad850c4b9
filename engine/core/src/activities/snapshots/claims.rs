//! The room that a core has leased to splits and moves, and the snapshots that it owes.

use logdrive_shard::{Group, GroupId, Intent, LogIndex};

use super::queue::want_snapshot_after_split;
use crate::consensus::hosting::hosted_slot;
use crate::ids::CoreId;
use crate::owners::dynamic::Dynamic;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// Larger sizes count as this, so that no sum of claims overflows.
pub(crate) const CLAIM_BYTES_MAX: u64 = 1 << 48;

pub(crate) fn end_lease(dynamic: &mut Dynamic, core_id: CoreId, group: GroupId) {
    if dynamic.claims.release(group) {
        publish_claims(dynamic, core_id);
    }
}

/// Notes that a parent of `bytes` was cut at `index`, and needs a snapshot.
pub(crate) fn owe_snapshot(parts: &mut Parts, core_id: CoreId, parent: u32, index: LogIndex, bytes: u64) {
    let (claims, bytes) = (&mut parts.dynamic.claims, bytes.min(CLAIM_BYTES_MAX));
    // The child's file is yet to be written.
    if let Some((need, _)) = claims.leases.get_mut(&parts.groups.id(parent)) {
        claims.total.leased.state -= std::mem::take(&mut need.state);
    }
    if !parts.settings.snapshots.are_on_order_only() {
        claims.total.owed -= claims.debts.insert((parent, index), bytes).unwrap_or(0);
        claims.total.owed += bytes;
    }
    publish_claims(&parts.dynamic, core_id);
}

/// The child has turned out to have `bytes`, which is all that a restart would load twice.
pub(crate) fn lower_debt(dynamic: &mut Dynamic, core_id: CoreId, parent: u32, index: LogIndex, bytes: u64) {
    let claims = &mut dynamic.claims;
    if let Some(debt) = claims.debts.get_mut(&(parent, index)).filter(|debt| **debt > bytes) {
        claims.total.owed -= std::mem::replace(debt, bytes) - bytes;
        publish_claims(dynamic, core_id);
    }
}

/// Whether the parent has no snapshot since this split, and the node could not restart with all such parents and their children.
pub(crate) fn is_overdrawn_by(dynamic: &Dynamic, parent: u32, index: LogIndex) -> bool {
    let ledger = dynamic.registry.room.lock();
    dynamic.claims.debts.contains_key(&(parent, index))
        && ledger.claimed().owed > ledger.measure().brief_bytes
}

/// The room for loading a snapshot from another node.
pub(crate) fn room_to_load(dynamic: &Dynamic) -> u64 {
    let ledger = dynamic.registry.room.lock();
    ledger.measure().brief_bytes.saturating_sub(ledger.claimed().owed)
}

/// This core's share of the node's room, if that has a limit.
pub(crate) fn room_per_core(dynamic: &Dynamic) -> Option<u64> {
    let (registry, ledger) = (&dynamic.registry, dynamic.registry.room.lock());
    ledger.gauge.as_ref().map(|gauge| gauge().brief_bytes / u64::from(registry.cores))
}

/// Takes or returns the turn to exceed a core's share. Returns whether it was taken before.
pub(crate) fn set_turn_taken(dynamic: &Dynamic, is_taken: bool) -> bool {
    std::mem::replace(&mut dynamic.registry.room.lock().is_turn_taken, is_taken)
}

pub(crate) fn is_splitting(raft: &Group) -> bool {
    raft.membership().intent().and_then(Intent::split).is_some()
}

/// Ends the leases that have run out, and asks for the snapshots that are owed.
pub(crate) fn poll_claims(parts: &mut Parts, rafts: &[Group], snapshots: &mut Snapshots) {
    if parts.dynamic.claims.is_empty() {
        return;
    }
    // A leader takes a new member for caught up while its store still loads the snapshot.
    let is_in_use = |group: GroupId| {
        hosted_slot(&parts.groups, group)
            .is_some_and(|slot| is_splitting(&rafts[slot as usize]) || parts.problems.is_restoring(slot))
    };
    let leases = parts.dynamic.claims.leases.iter();
    let ended = leases.filter(|(group, lease)| lease.1 <= parts.now && !is_in_use(**group));
    for group in ended.map(|(group, _)| *group).collect::<Vec<_>>() {
        parts.dynamic.claims.release(group);
    }
    let mut debts = std::mem::take(&mut parts.dynamic.claims.debts);
    debts.retain(|&(slot, index), _| {
        let is_owed = snapshots.newest_index(slot) < index && index <= parts.groups[slot].applied;
        if is_owed {
            want_snapshot_after_split(snapshots, slot);
        }
        is_owed
    });
    parts.dynamic.claims.total.owed = debts.values().sum();
    assert!(
        parts.dynamic.claims.debts.is_empty(),
        "debts arose during a poll: {}",
        parts.dynamic.claims.debts.len()
    );
    parts.dynamic.claims.debts = debts;
    publish_claims(&parts.dynamic, parts.core_id);
}

fn publish_claims(dynamic: &Dynamic, core_id: CoreId) {
    dynamic.registry.room.lock().cores.insert(core_id, dynamic.claims.total);
}
