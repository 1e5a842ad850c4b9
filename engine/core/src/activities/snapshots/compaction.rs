//! Discarding the entries that a durable snapshot covers.

use std::time::Duration;

use logdrive_shard::{Consumer, Group, LogIndex};

use super::queries::{bytes_after, unreadable};
use super::retention::retained_for_transfers;
use crate::host::Host;
use crate::ids::Slot;
use crate::owners::apply::Backend;
use crate::owners::dynamic::Dynamic;
use crate::owners::groups::Groups;
use crate::owners::log::Log;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;

/// How often to retry a compaction that the log had no room to record.
pub(super) const COMPACTION_RETRY: Duration = Duration::from_millis(100);

/// The consumers of one group may hold the space for entries divided by this.
const HELD_DIVISOR: u64 = 4;

/// At a start: discards the damaged entries that the group does without, so that they are not reported as awaiting repair.
pub(super) fn cut_skipped_damage(
    rafts: &[Group],
    dynamic: &Dynamic,
    groups: &Groups,
    log: &mut Log,
    snapshots: &Snapshots,
    slot: u32,
) {
    if unreadable(groups, log, Slot(slot)).is_some() {
        cut_skipped_entries(rafts, dynamic, groups, log, slot, snapshots.groups[slot as usize].index);
    }
}

/// Discards the entries that a durable snapshot covers, except the last ones, which followers may need.
pub(super) fn compact_log(
    host: &mut Host,
    backend: &Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
    slot: u32,
) {
    let at = slot as usize;
    // A member that receives a snapshot needs the entries after it.
    let held = retained_for_transfers(
        &host.parts,
        &host.rafts,
        &host.config,
        backend,
        snapshots,
        slot,
        snapshots.groups[at].under_pressure,
    );
    let settings = &host.parts.settings.snapshots;
    let state = &mut snapshots.groups[at];
    let trailing = match std::mem::take(&mut state.under_pressure) {
        true => 0,
        false => settings.keep_trailing_entries.min(settings.keep_trailing_bytes / state.entry_bytes.max(1)),
    };
    // No backup or peer can read damaged entries, and their repair may be waiting for this cut.
    let damaged = unreadable(&host.parts.groups, &host.parts.log, Slot(slot))
        .filter(|(first, _)| trailing == 0 && *first <= state.index);
    let upto = state.index.min(damaged.map_or(held, |(_, last)| held.max(last)));
    cut_log(host, sessions, snapshots, slot, upto, trailing);
}

/// The index after which a group's entries stay for change feeds, once all that it has applied is in a snapshot.
pub(super) fn kept_for_feeds(host: &Host, sessions: &Sessions, slot: u32) -> LogIndex {
    let trailing =
        host.parts.groups[slot].applied.0.saturating_sub(host.parts.settings.snapshots.keep_trailing_entries);
    held_for_consumers(host, sessions, slot).min(LogIndex(trailing))
}

/// The index after which a group's consumers hold its log. One that is beyond its bound or has lost entries holds nothing, and neither does any when the
/// log is nearly full.
fn held_for_consumers(host: &Host, sessions: &Sessions, slot: u32) -> LogIndex {
    let (log, first) = (&host.parts.log, host.rafts[slot as usize].first_index());
    let holds = |consumer: &Consumer| {
        let position = consumer.position.max(LogIndex(1));
        let (after, stream) = (LogIndex(position.0 - 1), host.parts.groups[slot].stream);
        // The first is an estimate from the mean size, and the second includes the entries of other groups.
        let bytes =
            bytes_after(&host.parts.groups, log, slot, after).min(log.wal().bytes_since(stream, position.0));
        let bytes_max = consumer.bytes_max.min(log.wal().entry_bytes_max() / HELD_DIVISOR);
        (position >= first && log.has_ample_room() && bytes <= bytes_max).then_some(after)
    };
    sessions.consumers(slot).iter().filter_map(holds).min().unwrap_or(LogIndex(u64::MAX))
}

/// Discards the entries up to `trailing` before `upto`, which a durable snapshot covers.
pub(super) fn cut_log(
    host: &mut Host,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
    slot: u32,
    upto: LogIndex,
    trailing: u64,
) {
    let at = slot as usize;
    let (raft, held) = (&host.rafts[at], held_for_consumers(host, sessions, slot));
    // A repair that no peer can serve ends only when the damaged entries are discarded.
    let damaged = unreadable(&host.parts.groups, &host.parts.log, Slot(slot)).filter(|_| trailing == 0);
    let held = damaged.map_or(held, |(_, last)| held.max(last));
    let first = raft.first_index();
    let Some(index) = raft.compactable(upto, trailing).and_then(|index| raft.compactable(index.min(held), 0))
    else {
        if trailing == 0 {
            cut_skipped_entries(
                &host.rafts,
                &host.dynamic,
                &host.parts.groups,
                &mut host.parts.log,
                slot,
                upto,
            );
        }
        return;
    };
    let state = &mut snapshots.groups[at];
    if let Err(error) = host.parts.log.compact(slot, index) {
        if snapshots.uncompacted.is_empty() && !snapshots.compaction_failure_logged {
            tracing::warn!(group = %host.parts.groups.id(slot), %error, "cannot compact logs after snapshots; will keep retrying");
            snapshots.compaction_failure_logged = true;
        }
        state.under_pressure = trailing == 0;
        if !std::mem::replace(&mut state.is_uncompacted, true) {
            snapshots.uncompacted.push(slot);
        }
        snapshots.next_compaction = host.parts.now.after(COMPACTION_RETRY);
        return;
    }
    host.rafts[at].compacted(index);
    sessions.outcomes.forget_until(slot, index.0);
    for Consumer { name, .. } in
        sessions.consumers(slot).iter().filter(|it| (first..=index).contains(&it.position))
    {
        let group = host.parts.groups.id(slot);
        tracing::warn!(%group, consumer = ?name, "a feed's consumer is too far behind; discarding entries that it has not read");
    }
    host.parts.log.release_cached(&mut host.parts.groups[slot], index.next());
    snapshots.counters.logs_cut += 1;
}

/// Discards the entries up to `upto` that are still on the disk, although Raft's log began after them at the start. If one is
/// damaged, nothing else ends its repair or frees its segment.
fn cut_skipped_entries(
    rafts: &[Group],
    dynamic: &Dynamic,
    groups: &Groups,
    log: &mut Log,
    slot: u32,
    upto: LogIndex,
) {
    let index = upto.min(LogIndex(rafts[slot as usize].first_index().0 - 1));
    let stored = log.wal().entries(groups[slot].stream);
    if stored.is_some_and(|(first, _)| first <= index.0)
        && !dynamic.is_log_untouched(slot)
        && let Err(error) = log.compact(slot, index)
    {
        // The log, or the repair, asks again.
        tracing::debug!(group = %groups.id(slot), %error, "cannot compact the log yet");
    }
}

pub(super) fn retry_compactions(
    host: &mut Host,
    backend: &Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
) {
    if host.parts.now < snapshots.next_compaction {
        return;
    }
    snapshots.next_compaction = logdrive_shard::Moment::NEVER;
    let mut slots = std::mem::take(&mut snapshots.uncompacted);
    while let Some(slot) = slots.pop() {
        snapshots.groups[slot as usize].is_uncompacted = false;
        compact_log(host, backend, sessions, snapshots, slot);
        if !snapshots.uncompacted.is_empty() {
            // If one compaction was refused, the others would be too.
            break;
        }
    }
    snapshots.uncompacted.append(&mut slots);
    snapshots.compaction_failure_logged &= !snapshots.uncompacted.is_empty();
}
