//! Noting work on whole groups, and when it is polled next.

use std::time::Duration;

use logdrive_shard::{Config as ShardConfig, Group, LogIndex, Moment};

use crate::api::GroupEvent;
use crate::owners::dynamic::{Dynamic, UntouchedLog};
use crate::parts::Parts;
use crate::wire::groups::Stage;

/// A request ends after this many election timeouts without a leader or a node that it needs.
pub(crate) const STALL_ELECTIONS: u32 = 5;
/// How many election timeouts a vacant slot stays: enough for an invitation to arrive.
const VACANT_ELECTIONS: u32 = 2;

/// Leaves a log that ends at `last` on the disk until another node leads the group, or campaigns with a majority behind it.
pub(crate) fn keep_log_untouched(dynamic: &mut Dynamic, slot: u32, last: LogIndex) {
    dynamic.untouched.insert(slot, UntouchedLog { last, is_given_up: false });
}

/// Whether a group must ignore its peers, because there is no room to restart its log yet.
pub(super) fn awaits_log_restart(dynamic: &Dynamic, slot: u32) -> bool {
    dynamic.untouched.get(&slot).is_some_and(|untouched| untouched.is_given_up)
}

/// The last entry on the disk, which Raft does not know of if the log is untouched.
pub(crate) fn last_stored_index(rafts: &[Group], dynamic: &Dynamic, slot: u32) -> LogIndex {
    let untouched = dynamic.untouched.get(&slot).map(|untouched| untouched.last);
    rafts[slot as usize].last_index().max(untouched.unwrap_or_default())
}

/// A group's log was discarded with its replica.
pub(crate) fn on_log_discarded(dynamic: &mut Dynamic, slot: u32) {
    dynamic.untouched.remove(&slot);
}

/// Starts to watch a group if its configuration has an intent.
pub(crate) fn note_intent(parts: &mut Parts, rafts: &[Group], slot: u32) {
    if rafts[slot as usize].membership().intent().is_some() {
        parts.dynamic.intents.insert(slot);
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    }
}

#[inline]
pub(crate) fn poll_dynamic_soon(dynamic: &mut Dynamic, now: Moment) {
    dynamic.next_poll = dynamic.next_poll.min(now.max(dynamic.rests_until));
}

/// Polls after a short pause, for work that requests wait for.
pub(crate) fn poll_again(dynamic: &mut Dynamic, now: Moment) {
    poll_dynamic_soon(dynamic, now.after(Duration::from_millis(1)));
}

pub(crate) fn poll_interval(config: &ShardConfig) -> Duration {
    (config.heartbeat_interval / 4).max(Duration::from_millis(1))
}

/// The time after `count` of the longest election timeouts.
pub(crate) fn after_elections(config: &ShardConfig, now: Moment, count: u32) -> Moment {
    now.after((config.election_base + config.election_spread) * count)
}

/// The states are being rebuilt. Parents whose children may need their seeds cut again.
pub(crate) fn drop_seeds(dynamic: &mut Dynamic) {
    dynamic.seeds.clear();
}

/// Whether a child that lost its state had entries after its seed.
pub(crate) fn has_outgrown_seed(dynamic: &Dynamic, slot: u32, seed: LogIndex) -> bool {
    dynamic.untouched.get(&slot).is_some_and(|untouched| untouched.last > seed)
}

/// This node has created or discarded its replica of a group.
pub(crate) fn on_replica_changed(parts: &mut Parts, slot: u32) {
    let (group, replica) = (parts.groups.id(slot), parts.groups.replica(slot));
    let is_hosted = replica.number.is_some();
    let is_removed = replica.retired_by.as_ref().is_some_and(|by| by.1.is_removal());
    let merged_into = replica.retired_by.as_ref().and_then(|by| by.1.merged_into());
    parts.dynamic.registry.update(group, |known| {
        (known.is_hosted, known.is_retiring, known.merged_into) = (is_hosted, !is_hosted, merged_into)
    });
    if let Some(origin) = parts.groups.table().origin(slot).filter(|_| is_removed) {
        parts.dynamic.registry.note_origin(group, origin, Stage::Removed);
    }
    parts.dynamic.emit(|| {
        if is_hosted { GroupEvent::Added { group } } else { GroupEvent::Dropped { group, is_removed } }
    });
    note_vacancy(parts, slot);
}

/// Schedules the release of a slot if it is vacant, and cancels it otherwise.
pub(crate) fn note_vacancy(parts: &mut Parts, slot: u32) {
    if parts.groups.is_vacant(slot) {
        parts.dynamic.vacant.insert(
            slot,
            (after_elections(&parts.config, parts.now, VACANT_ELECTIONS), parts.log.wal().last_ticket()),
        );
        poll_dynamic_soon(&mut parts.dynamic, parts.now);
    } else {
        parts.dynamic.vacant.remove(&slot);
    }
}
