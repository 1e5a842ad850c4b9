//! The log behind a snapshot that is sent stays: the member continues with it.
//!
//! It stays when the log of the core asks for old entries as well, or a transfer under load would begin anew for ever. That is bounded in
//! three ways. The transfer gets on, or holds nothing. It is sent faster than `transfer_bytes_per_s` where the log behind it would grow to
//! its part of what entries may use before it ends ([`is_hurried`]), or where other groups write that much meanwhile. And where proposals are about to be refused all the same, the entries go.

use logdrive_shard::{LogIndex, Moment, NodeId};
use logdrive_wal::Disk;

use super::send::{KEEP_FOR, Outgoing, Sending};
use crate::api::StateMachine;
use crate::core::Core;
use crate::mutant;

/// Logs that stay for members that were just brought up, at most.
const HOLDS_MAX: usize = 1024;

/// The log behind all transfers together may take this part of what entries may use.
const BEHIND_PART: u64 = 2;
/// So many eighths of that are there before anything was sent, and so many more when all of it is: the rest is for the member to take in
/// what it got, and to catch up.
const BEHIND_AT_ONCE: u128 = 1;
const BEHIND_AT_END: u128 = 4;

/// The log behind a snapshot that a member has just got.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    slot: u32,
    to: NodeId,
    index: LogIndex,
    until: Moment,
}

/// Whether so many bytes of log behind a file, of `room` that there may be, are too many for the part of the file that has arrived.
fn is_hurried(behind: u64, room: u64, arrived: u64, total: u64) -> bool {
    let (behind, room, total) = (u128::from(behind), u128::from(room), u128::from(total.max(1)));
    8 * behind * total > room * (BEHIND_AT_ONCE * total + BEHIND_AT_END * u128::from(arrived))
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    pub(super) fn end_unneeded(&mut self, slot: u32, to: NodeId) {
        let transfers = &mut self.snapshots.transfers;
        let waiting = transfers.line.remove(&(slot, to));
        let relayed = transfers.relays.remove(&(slot, to)).and(waiting);
        transfers.refused.remove(&(slot, to));
        let is_of = |outgoing: &Outgoing| (outgoing.slot, outgoing.to) == (slot, to);
        let ended = transfers.outgoing.iter().position(is_of).map(|at| self.remove_outgoing(at));
        self.snapshots.transfers.counters.ended += u64::from(ended.is_some());
        let index = ended.and_then(|ended| ended.file).map(|file| file.header.index);
        let Some(index) = index.or(relayed.map(|relayed| relayed.wanted.at_least)) else { return };
        self.renew_holds(|_| true);
        let until = self.io.now.after(self.beats(KEEP_FOR));
        let holds = &mut self.snapshots.transfers.holds;
        if holds.len() < HOLDS_MAX {
            holds.push(Hold { slot, to, index, until });
        }
    }

    /// A member that gets on with the log behind what it was brought up to keeps the rest of it; one that is level needs it no more.
    fn renew_holds(&mut self, is_meant: impl Fn(u32) -> bool) {
        let (now, keep) = (self.io.now, self.beats(KEEP_FOR));
        let mut holds = std::mem::take(&mut self.snapshots.transfers.holds);
        holds.retain_mut(|hold| {
            if !is_meant(hold.slot) {
                return true;
            }
            let matched = self.matched(hold.slot, hold.to);
            if matched > hold.index {
                (hold.index, hold.until) = (matched, now.after(keep));
            }
            hold.until > now && matched < self.groups[hold.slot as usize].commit()
        });
        self.snapshots.transfers.holds = holds;
    }

    /// The log behind this index stays for those who continue with it; `is_asked`: although the log of the core asks for old entries.
    pub(super) fn held_for_transfers(&mut self, slot: u32, is_asked: bool) -> LogIndex {
        self.renew_holds(|of| of == slot);
        if is_asked && (!self.has_ample_room() || mutant::TRANSFER_OUTRUN.on()) {
            return LogIndex(u64::MAX);
        }
        let (now, keep) = (self.io.now, self.beats(KEEP_FOR));
        let transfers = &self.snapshots.transfers;
        let held = transfers.holds.iter().filter(|hold| hold.slot == slot).map(|hold| hold.index);
        let sent = transfers.outgoing.iter().filter(|outgoing| outgoing.slot == slot);
        let sent = sent.filter_map(|outgoing| outgoing.file.as_deref());
        let gets_on = |file: &&Sending| file.has_arrived() || now.since(file.moved) < keep;
        let sent = sent.filter(|file| !is_asked || gets_on(file)).map(|file| file.header.index);
        let relayed = transfers.line.range((slot, NodeId(0))..=(slot, NodeId(u32::MAX)));
        let relayed = relayed.filter(|(of, _)| transfers.relays.contains_key(*of));
        let relayed = relayed.map(|(_, waiting)| waiting.wanted.at_least);
        held.chain(sent).chain(relayed).min().unwrap_or(LogIndex(u64::MAX))
    }

    /// Nodes that have just got a snapshot and nothing yet of the log behind it.
    pub(in crate::core) fn resuming_nodes(&self) -> impl Iterator<Item = NodeId> {
        let waits = |hold: &&Hold| {
            let group = &self.groups[hold.slot as usize];
            let is_open = hold.until > self.io.now && group.is_leader() && group.commit() > hold.index;
            is_open && self.matched(hold.slot, hold.to) <= hold.index
        };
        self.snapshots.transfers.holds.iter().filter(waits).map(|hold| hold.to)
    }

    /// What a member is known to have of the log that this node leads.
    fn matched(&self, slot: u32, member: NodeId) -> LogIndex {
        let report = self.groups[slot as usize].report();
        report.peers.iter().find(|peer| peer.node == member).map_or(LogIndex(0), |peer| peer.matched)
    }

    /// Sees which files are to be sent faster than the settings say.
    pub(super) fn look_at_haste(&mut self) {
        for at in 0..self.snapshots.transfers.outgoing.len() {
            let end = self.io.wal.durable_end();
            let written = end - *self.snapshots.transfers.outgoing[at].began_at.get_or_insert(end);
            let outgoing = &self.snapshots.transfers.outgoing[at];
            let is_hurried = outgoing
                .file
                .as_deref()
                .is_some_and(|file| self.is_pressed_for_time(outgoing.slot, file, written));
            if let Some(file) = self.snapshots.transfers.outgoing[at].file.as_deref_mut() {
                file.is_hurried = is_hurried;
            }
        }
    }

    /// `written`: bytes that all groups have written since the transfer began. They push the entries behind the file into the oldest segment.
    fn is_pressed_for_time(&self, slot: u32, file: &Sending, written: u64) -> bool {
        let files = self.snapshots.transfers.outgoing.len().max(1) as u64;
        let room = self.io.wal.entry_bytes_max() / BEHIND_PART;
        let behind = self.bytes_behind(slot, file.header.index).saturating_mul(files).max(written);
        !mutant::TRANSFER_OUTRUN.on()
            && is_hurried(behind, room, file.arrived.bytes(&file.header), file.total())
    }

    /// About the bytes of a group's entries behind an index.
    fn bytes_behind(&self, slot: u32, index: LogIndex) -> u64 {
        let stream = self.io.lanes[slot as usize].stream;
        let Some((first, last)) = self.io.wal.entries(stream) else { return 0 };
        let behind = u128::from(last.saturating_sub(index.0.max(first - 1)));
        let bytes = behind * u128::from(self.io.wal.entry_bytes(stream)) / u128::from(last - first + 1);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_sent_as_fast_as_the_log_behind_it_grows() {
        assert!(!is_hurried(0, 800, 0, 1_000) && !is_hurried(100, 800, 0, 1_000), "it has just begun");
        assert!(is_hurried(101, 800, 0, 1_000) && !is_hurried(300, 800, 500, 1_000));
        assert!(is_hurried(301, 800, 500, 1_000) && !is_hurried(500, 800, 1_000, 1_000));
        assert!(!is_hurried(1, 800, 0, 0), "an empty file");
    }
}
