//! Keeping the entries after a snapshot that is being sent, because the receiver continues with them.
//!
//! They are kept even when the log asks for old entries; otherwise a transfer under load would restart forever. Three rules bound this. A
//! transfer that makes no progress retains nothing. A transfer exceeds `transfer_bytes_per_s` if the retained entries, or the writes of other
//! groups, would otherwise outgrow its share of the log ([`is_urgent`]). And once the log is seven eighths full, the entries are discarded.

use std::collections::BTreeSet;

use logdrive_shard::{Group, LogIndex, Moment, NodeId};

use super::handler::SnapshotHandler;
use super::queries::{KEEP_FOR, bytes_after, heartbeats, is_getting_snapshot};
use crate::mutant;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::transfers::{Retention, Sending};
use crate::parts::Parts;

/// All transfers together may retain the space for entries divided by this.
const RETAINED_DIVISOR: u64 = 2;
/// The eighths of that allowance that may be used at the start of a transfer, and in addition by its end. The rest gives the member
/// time to install the snapshot and catch up.
const EIGHTHS_AT_START: u128 = 1;
const EIGHTHS_AT_END: u128 = 4;

impl SnapshotHandler<'_> {
    /// The index after which entries must be kept for receivers of snapshots, and for backups. `is_asked`: the log has asked for old entries.
    pub(crate) fn retained_for_transfers(&mut self, slot: u32, is_asked: bool) -> LogIndex {
        renew_retentions(self.parts, self.rafts, self.snapshots, |of| of == slot);
        if is_asked && (self.parts.log.is_nearly_full() || mutant::TRANSFER_OUTRUN.on()) {
            return LogIndex(u64::MAX);
        }
        let (now, keep) = (self.parts.now, heartbeats(&self.parts.config, KEEP_FOR));
        let transfers = &self.snapshots.transfers;
        let held = transfers.retentions.iter().filter(|hold| hold.slot == slot).map(|hold| hold.index);
        let sent = transfers.outgoing.iter().filter(|outgoing| outgoing.slot == slot);
        let sent = sent.filter_map(|outgoing| outgoing.file.as_deref());
        let makes_progress = |file: &&Sending| file.has_arrived() || now.since(file.moved) < keep;
        let sent = sent.filter(|file| !is_asked || makes_progress(file)).map(|file| file.header.index);
        let relayed = transfers.queue.range((slot, NodeId(0))..=(slot, NodeId(u32::MAX)));
        let relayed = relayed.filter(|(of, _)| transfers.relays.contains_key(*of));
        let relayed = relayed.map(|(_, waiting)| waiting.wanted.at_least);
        held.chain(sent)
            .chain(relayed)
            .chain(self.snapshots.pins.retained_after(slot, self.parts.log.generation(slot)))
            .chain(self.retained_on_disk(slot, is_asked))
            .min()
            .unwrap_or(LogIndex(u64::MAX))
    }

    /// The index after which entries stay for peers. A snapshot of a large state costs far more than entries do, so those for a lagging
    /// member stay until the log is half full, and then up to the group's share.
    /// `is_asked`: the log has asked for old entries.
    fn retained_on_disk(&self, slot: u32, is_asked: bool) -> Option<LogIndex> {
        if self.backend.restarts_from_snapshots() {
            return None;
        }
        if (self.parts.problems.is_store_damaged(slot) || self.snapshots.awaits_refill(slot))
            && (!is_asked || is_getting_snapshot(self.parts, self.snapshots, slot))
        {
            // The snapshot that replaces the state may be older than it.
            return Some(LogIndex(0));
        }
        let is_awaited = self
            .snapshots
            .transfers
            .queue
            .range((slot, NodeId(0))..=(slot, NodeId(u32::MAX)))
            .next()
            .is_some();
        let exported = self.snapshots.stored.files.get(&slot).copied().filter(|_| is_awaited);
        let (raft, wal) = (&self.rafts[slot as usize], self.parts.log.wal());
        // This is 0 while a member is disconnected.
        let matched = LogIndex(raft.needed_from().0 - 1);
        let half = wal.entry_bytes_max() / 2;
        let sharers = if wal.space().used_bytes < half { 1 } else { self.rafts.len() as u64 };
        let share = (half / sharers).min(self.parts.settings.snapshots.group_log_bytes_max);
        let keeps = !is_asked && bytes_after(&self.parts.groups, &self.parts.log, slot, matched) < share;
        let streams = self.snapshots.stored.streams.values().filter(|it| it.of.0 == slot && !it.is_offered);
        streams.filter_map(|stream| stream.index).chain(exported).chain(keeps.then_some(matched)).min()
    }
}

/// Whether `behind` retained bytes, of an allowance of `room`, are too many for the progress of the transfer.
fn is_urgent(behind: u64, room: u64, arrived: u64, total: u64) -> bool {
    let (behind, room, total) = (u128::from(behind), u128::from(room), u128::from(total.max(1)));
    8 * behind * total > room * (EIGHTHS_AT_START * total + EIGHTHS_AT_END * u128::from(arrived))
}

/// Extends the retentions of members that make progress. Drops those that have expired or whose member has caught up.
pub(crate) fn renew_retentions(
    parts: &Parts,
    rafts: &[Group],
    snapshots: &mut Snapshots,
    is_meant: impl Fn(u32) -> bool,
) {
    let (now, keep) = (parts.now, heartbeats(&parts.config, KEEP_FOR));
    let mut retentions = std::mem::take(&mut snapshots.transfers.retentions);
    retentions.retain_mut(|hold| {
        if !is_meant(hold.slot) {
            return true;
        }
        let matched = matched(rafts, hold.slot, hold.to);
        if matched > hold.index {
            (hold.index, hold.until) = (matched, now.after(keep));
        }
        hold.until > now && matched < rafts[hold.slot as usize].commit()
    });
    assert!(
        snapshots.transfers.retentions.is_empty(),
        "retentions began during their renewal: {}",
        snapshots.transfers.retentions.len()
    );
    snapshots.transfers.retentions = retentions;
}

/// Nodes that need a snapshot from this core, or have just received one and none of the entries after it yet. They may not know that
/// they are behind.
pub(crate) fn nodes_catching_up(rafts: &[Group], snapshots: &Snapshots, now: Moment) -> BTreeSet<NodeId> {
    let waits = move |hold: &&Retention| {
        let group = &rafts[hold.slot as usize];
        let is_open = hold.until > now && group.is_leader() && group.commit() > hold.index;
        is_open && matched(rafts, hold.slot, hold.to) <= hold.index
    };
    let resuming = snapshots.transfers.retentions.iter().filter(waits).map(|hold| hold.to);
    snapshots.snapshot_receivers().chain(resuming).collect()
}

/// A member's match index, in a group that this node leads.
fn matched(rafts: &[Group], slot: u32, member: NodeId) -> LogIndex {
    let report = rafts[slot as usize].report();
    report.peers.iter().find(|peer| peer.node == member).map_or(LogIndex(0), |peer| peer.matched)
}

/// Decides which transfers must exceed the configured rate.
pub(crate) fn update_urgency(parts: &Parts, snapshots: &mut Snapshots) {
    for at in 0..snapshots.transfers.outgoing.len() {
        let end = parts.log.wal().durable_end();
        let written = end - *snapshots.transfers.outgoing[at].began_at.get_or_insert(end);
        let outgoing = &snapshots.transfers.outgoing[at];
        let is_urgent = outgoing
            .file
            .as_deref()
            .is_some_and(|file| must_exceed_rate(parts, snapshots, outgoing.slot, file, written));
        if let Some(file) = snapshots.transfers.outgoing[at].file.as_deref_mut() {
            file.is_urgent = is_urgent;
        }
    }
}

/// `written`: bytes that all groups have written since the transfer began. They push the retained entries into the oldest
/// segment.
fn must_exceed_rate(parts: &Parts, snapshots: &Snapshots, slot: u32, file: &Sending, written: u64) -> bool {
    let files = snapshots.transfers.outgoing.len().max(1) as u64;
    let room = parts.log.wal().entry_bytes_max() / RETAINED_DIVISOR;
    let behind =
        bytes_after(&parts.groups, &parts.log, slot, file.header.index).saturating_mul(files).max(written);
    !mutant::TRANSFER_OUTRUN.on() && is_urgent(behind, room, file.arrived.bytes(&file.header), file.total())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_is_urgent_when_log_growth_outpaces_it() {
        assert!(!is_urgent(0, 800, 0, 1_000) && !is_urgent(100, 800, 0, 1_000), "it has just begun");
        assert!(is_urgent(101, 800, 0, 1_000) && !is_urgent(300, 800, 500, 1_000));
        assert!(is_urgent(301, 800, 500, 1_000) && !is_urgent(500, 800, 1_000, 1_000));
        assert!(!is_urgent(1, 800, 0, 0), "an empty file");
    }
}
