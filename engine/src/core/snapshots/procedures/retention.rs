//! Keeping the entries after a snapshot that is being sent, because the receiver continues with them.
//!
//! They are kept even when the log asks for old entries; otherwise a transfer under load would restart forever. Three rules bound this. A
//! transfer that makes no progress retains nothing. A transfer exceeds `transfer_bytes_per_s` if the retained entries, or the writes of other
//! groups, would otherwise outgrow its share of the log ([`is_urgent`]). And if proposals are about to be refused anyway, the entries are discarded.

use logdrive_shard::{LogIndex, NodeId};
use logdrive_wal::Disk;

use super::send::KEEP_FOR;
use crate::api::StateMachine;
use crate::core::snapshots::transfers::{Outgoing, Retention, Sending};
use crate::core::state::Core;
use crate::mutant;

/// The most retentions for members that have just received a snapshot.
const RETENTIONS_MAX: usize = 1024;
/// All transfers together may retain the space for entries divided by this.
const RETAINED_DIVISOR: u64 = 2;
/// The eighths of that allowance that may be used at the start of a transfer, and in addition by its end. The rest gives the member
/// time to install the snapshot and catch up.
const EIGHTHS_AT_START: u128 = 1;
const EIGHTHS_AT_END: u128 = 4;

/// Whether `behind` retained bytes, of an allowance of `room`, are too many for the progress of the transfer.
fn is_urgent(behind: u64, room: u64, arrived: u64, total: u64) -> bool {
    let (behind, room, total) = (u128::from(behind), u128::from(room), u128::from(total.max(1)));
    8 * behind * total > room * (EIGHTHS_AT_START * total + EIGHTHS_AT_END * u128::from(arrived))
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(super) fn end_unneeded(&mut self, slot: u32, to: NodeId) {
        let transfers = &mut self.snapshots.transfers;
        let waiting = transfers.queue.remove(&(slot, to));
        let relayed = transfers.relays.remove(&(slot, to)).and(waiting);
        transfers.refused.remove(&(slot, to));
        let is_of = |outgoing: &Outgoing| (outgoing.slot, outgoing.to) == (slot, to);
        let ended = transfers.outgoing.iter().position(is_of).map(|at| self.remove_outgoing(at));
        self.snapshots.transfers.counters.ended += u64::from(ended.is_some());
        let index = ended.and_then(|ended| ended.file).map(|file| file.header.index);
        let Some(index) = index.or(relayed.map(|relayed| relayed.wanted.at_least)) else { return };
        self.renew_retentions(|_| true);
        let until = self.parts.now.after(self.heartbeats(KEEP_FOR));
        let retentions = &mut self.snapshots.transfers.retentions;
        if retentions.len() < RETENTIONS_MAX {
            retentions.push(Retention { slot, to, index, until });
        }
    }

    /// Extends the retentions of members that make progress. Drops those that have expired or whose member has caught up.
    fn renew_retentions(&mut self, is_meant: impl Fn(u32) -> bool) {
        let (now, keep) = (self.parts.now, self.heartbeats(KEEP_FOR));
        let mut retentions = std::mem::take(&mut self.snapshots.transfers.retentions);
        retentions.retain_mut(|hold| {
            if !is_meant(hold.slot) {
                return true;
            }
            let matched = self.matched(hold.slot, hold.to);
            if matched > hold.index {
                (hold.index, hold.until) = (matched, now.after(keep));
            }
            hold.until > now && matched < self.raft[hold.slot as usize].commit()
        });
        self.snapshots.transfers.retentions = retentions;
    }

    /// The index after which entries must be kept for receivers of snapshots. `is_asked`: the log has asked for old entries.
    pub(super) fn retained_for_transfers(&mut self, slot: u32, is_asked: bool) -> LogIndex {
        self.renew_retentions(|of| of == slot);
        if is_asked && (!self.parts.log.has_ample_room() || mutant::TRANSFER_OUTRUN.on()) {
            return LogIndex(u64::MAX);
        }
        let (now, keep) = (self.parts.now, self.heartbeats(KEEP_FOR));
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
            .chain(self.retained_on_disk(slot, is_asked))
            .min()
            .unwrap_or(LogIndex(u64::MAX))
    }

    /// Nodes that have just received a snapshot, and none of the entries after it yet.
    pub(in crate::core) fn resuming_nodes(&self) -> impl Iterator<Item = NodeId> {
        let waits = |hold: &&Retention| {
            let group = &self.raft[hold.slot as usize];
            let is_open = hold.until > self.parts.now && group.is_leader() && group.commit() > hold.index;
            is_open && self.matched(hold.slot, hold.to) <= hold.index
        };
        self.snapshots.transfers.retentions.iter().filter(waits).map(|hold| hold.to)
    }

    /// A member's match index, in a group that this node leads.
    fn matched(&self, slot: u32, member: NodeId) -> LogIndex {
        let report = self.raft[slot as usize].report();
        report.peers.iter().find(|peer| peer.node == member).map_or(LogIndex(0), |peer| peer.matched)
    }

    /// Decides which transfers must exceed the configured rate.
    pub(super) fn update_urgency(&mut self) {
        for at in 0..self.snapshots.transfers.outgoing.len() {
            let end = self.parts.log.wal().durable_end();
            let written = end - *self.snapshots.transfers.outgoing[at].began_at.get_or_insert(end);
            let outgoing = &self.snapshots.transfers.outgoing[at];
            let is_urgent = outgoing
                .file
                .as_deref()
                .is_some_and(|file| self.must_exceed_rate(outgoing.slot, file, written));
            if let Some(file) = self.snapshots.transfers.outgoing[at].file.as_deref_mut() {
                file.is_urgent = is_urgent;
            }
        }
    }

    /// `written`: bytes that all groups have written since the transfer began. They push the retained entries into the oldest
    /// segment.
    fn must_exceed_rate(&self, slot: u32, file: &Sending, written: u64) -> bool {
        let files = self.snapshots.transfers.outgoing.len().max(1) as u64;
        let room = self.parts.log.wal().entry_bytes_max() / RETAINED_DIVISOR;
        let behind = self.bytes_after(slot, file.header.index).saturating_mul(files).max(written);
        !mutant::TRANSFER_OUTRUN.on()
            && is_urgent(behind, room, file.arrived.bytes(&file.header), file.total())
    }

    /// The approximate size of a group's entries after `index`.
    pub(in crate::core) fn bytes_after(&self, slot: u32, index: LogIndex) -> u64 {
        let stream = self.parts.groups[slot].stream;
        let Some((first, last)) = self.parts.log.wal().entries(stream) else { return 0 };
        let behind = u128::from(last.saturating_sub(index.0.max(first - 1)));
        let bytes =
            behind * u128::from(self.parts.log.wal().entry_bytes(stream)) / u128::from(last - first + 1);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_sent_as_fast_as_the_log_behind_it_grows() {
        assert!(!is_urgent(0, 800, 0, 1_000) && !is_urgent(100, 800, 0, 1_000), "it has just begun");
        assert!(is_urgent(101, 800, 0, 1_000) && !is_urgent(300, 800, 500, 1_000));
        assert!(is_urgent(301, 800, 500, 1_000) && !is_urgent(500, 800, 1_000, 1_000));
        assert!(!is_urgent(1, 800, 0, 0), "an empty file");
    }
}
