//! Reacting to a log that fills up.
//!
//! The log asks groups to discard old entries that pin segments. Such a group takes a snapshot, if it has anything new, and compacts its log
//! without keeping entries for slow followers. Nothing depends on that: if the group has not compacted after
//! [`reclaim_patience_ms`](logdrive_wal::Options::reclaim_patience_ms), the log rewrites its entries at the head, or asks again if they are too many.
//!
//! If the log fills up anyway, the core tells its peers at once, and sheds its leaders a little later.

use logdrive_shard::Group;

use crate::activities::leadership::fitness::shed_leaders;
use crate::activities::peers::pulses::pulse_all;
use crate::activities::snapshots::triggers::{reclaim_log, reclaim_when_half_full};
use crate::host::Host;
use crate::mutant;
use crate::owners::apply::Backend;
use crate::owners::log::promise::Promises;
use crate::owners::machine::clocks::Clocks;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;

/// Handles the log's requests for compaction, once per turn.
pub(crate) fn poll_log_pressure(
    host: &mut Host,
    backend: &Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
) {
    while let Some((slot, bytes)) = host.parts.log.poll_pressure(&host.parts.groups) {
        on_log_pressure(host, backend, sessions, snapshots, slot, bytes);
    }
    reclaim_when_half_full(host, backend, sessions, snapshots);
}

/// A group pins old segments with about `bytes` of entries. Unless it compacts in time, the log moves them itself.
fn on_log_pressure(
    host: &mut Host,
    backend: &Backend,
    sessions: &mut Sessions,
    snapshots: &mut Snapshots,
    slot: u32,
    bytes: u64,
) {
    host.parts.counters.log_pressure += 1;
    tracing::debug!(group = %host.parts.groups.id(slot), bytes, "the log asks the group to discard old entries");
    reclaim_log(host, backend, sessions, snapshots, slot);
}

/// Tells all peers at once when this log fills up or has room again.
pub(crate) fn report_log_full(parts: &mut Parts, rafts: &[Group], promises: &Promises, clocks: &Clocks) {
    let full = parts.log.is_full();
    if parts.eligibility.set_log_full(full) {
        pulse_all(parts, promises, clocks);
    }
    watch_room(parts, rafts, promises, clocks);
}

/// Decides once per turn whether to shed leaders for lack of room, or to accept them again.
fn watch_room(parts: &mut Parts, rafts: &[Group], promises: &Promises, clocks: &Clocks) {
    if mutant::FULL_LEADS.on() {
        return;
    }
    if !parts.eligibility.watch_room(parts.now, || parts.log.has_ample_room()) {
        return;
    }
    let (core, space) = (parts.core_id.0, parts.log.wal().space());
    if parts.eligibility.is_out_of_room() {
        tracing::warn!(
            core,
            used_bytes = space.used_bytes,
            budget_bytes = space.budget_bytes,
            "the log is full; moving leaders to nodes with room, if there are any"
        );
        shed_leaders(parts, rafts, promises, clocks);
    } else {
        tracing::info!(core, "the log has room again: leaders may come back");
        pulse_all(parts, promises, clocks);
    }
}
