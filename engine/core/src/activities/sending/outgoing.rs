//! Beginning and ending the transfer of one file to a member.

use std::collections::BTreeMap;

use logdrive_shard::{LogIndex, NodeId, SnapshotStatus, SnapshotWanted};

use super::handler::SendHandler;
use crate::activities::snapshots::queries::{ASK_AFTER, heartbeats};
use crate::activities::snapshots::queue::{forget_unusable_snapshot, want_snapshot};
use crate::consensus::step::end_step;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::transfers::{
    FilePosition, Outgoing, RelayMessage, SendCause, SendPhase, Sending,
};
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::snapshot::{BeginError, ReadId, SnapshotHeader};
use crate::wire::{RelayWord, SnapshotRelay};

/// The most relay messages in one turn.
pub(super) const RELAY_MESSAGES_MAX: usize = 64;

impl SendHandler<'_> {
    /// Opens a group's newest snapshot for sending if it is recent enough. Otherwise requests a new one. A quarantined state needs an operator's trust.
    ///
    /// A member that is `queued` may get a stream instead.
    pub(super) fn begin_file(
        &mut self,
        slot: u32,
        wanted: SnapshotWanted,
        queued: Option<NodeId>,
    ) -> Option<Sending> {
        if self.parts.is_quarantined(slot)
            && self.parts.comparisons.self_trusted.get(&slot) != Some(&wanted.term)
        {
            return None;
        }
        let of = slot as usize;
        let needed = wanted.at_least.max(LogIndex(self.rafts[of].first_index().0 - 1));
        let newest =
            self.snapshots.store.newest(self.parts.groups.id(slot), self.parts.log.generation(slot).number());
        let Some(header) = newest.ok().flatten().filter(|header| header.index >= needed).cloned() else {
            if let Some(to) = queued.filter(|_| self.may_stream(slot)) {
                let header = self.begin_stream((slot, to), needed)?;
                return Some(self.begin_sending(header, None));
            }
            if !self.backend.restarts_from_snapshots() {
                self.store_handler().want_export(slot);
                return None;
            }
            forget_unusable_snapshot(self.parts, self.backend, self.snapshots, slot);
            want_snapshot(self.snapshots, slot, true);
            return None;
        };
        let read = match self.snapshots.store.begin_send(header.id) {
            Ok(read) => read,
            Err(BeginError::TooMany { .. }) => {
                self.snapshots.transfers.counters.waited += 1;
                return None;
            }
            Err(error) => {
                tracing::warn!(group = %self.parts.groups.id(slot), %error, "cannot send a snapshot now");
                return None;
            }
        };
        self.snapshots.stored.wants_file.remove(&slot);
        Some(self.begin_sending(header, Some(read)))
    }

    fn begin_sending(&mut self, header: SnapshotHeader, read: Option<ReadId>) -> Sending {
        let now = self.parts.now;
        self.snapshots.more = true;
        self.snapshots.transfers.counters.begun += 1;
        Sending {
            header,
            read,
            step: SendPhase::Offer,
            attempt: 0,
            offered: now,
            heard: now,
            moved: now,
            arrived: FilePosition::default(),
            sent: FilePosition::default(),
            window: 0,
            is_urgent: false,
            asked: 0,
            ready: BTreeMap::new(),
        }
    }
}

pub(super) fn queue_relay_message(snapshots: &mut Snapshots, slot: u32, node: NodeId, relay: SnapshotRelay) {
    let relay_messages = &mut snapshots.transfers.relay_messages;
    if relay_messages.len() < RELAY_MESSAGES_MAX {
        relay_messages.push(RelayMessage { slot, node, relay });
    }
}

/// Tells the leader that the transfer is making progress.
fn report_on_behalf(snapshots: &mut Snapshots, slot: u32, to: NodeId) {
    let outgoing = &snapshots.transfers.outgoing;
    let sent = outgoing.iter().find(|outgoing| (outgoing.slot, outgoing.to) == (slot, to));
    let Some(&Outgoing { cause: SendCause::OnBehalf(leader), wanted, .. }) = sent else { return };
    let SnapshotWanted { term, at_least } = wanted;
    queue_relay_message(
        snapshots,
        slot,
        leader,
        SnapshotRelay { term, to, at_least, word: RelayWord::Going },
    );
}

/// Tells the leader how it ended.
fn end_on_behalf(snapshots: &mut Snapshots, outgoing: &Outgoing, is_there: bool) {
    let Outgoing { slot, to, wanted: SnapshotWanted { term, at_least }, cause, .. } = *outgoing;
    if let SendCause::OnBehalf(leader) = cause {
        let word = if is_there { RelayWord::Done } else { RelayWord::Failed };
        queue_relay_message(snapshots, slot, leader, SnapshotRelay { term, to, at_least, word });
    }
}

pub(super) fn remove_outgoing(snapshots: &mut Snapshots, at: usize) -> Outgoing {
    let outgoing = snapshots.transfers.outgoing.swap_remove(at);
    snapshots.transfers.has_changed = true;
    if let Some(file) = &outgoing.file {
        file.read.into_iter().for_each(|read| snapshots.store.end_read(read));
        snapshots.more = true;
        end_on_behalf(snapshots, &outgoing, file.step == SendPhase::Here);
    }
    outgoing
}

/// Aborts the outgoing transfers of some slots.
pub(crate) fn abort_transfers(
    parts: &mut Parts,
    rafts: &mut Rafts,
    snapshots: &mut Snapshots,
    is_meant: impl Fn(u32) -> bool,
) {
    while let Some(at) = snapshots.transfers.outgoing.iter().rposition(|outgoing| is_meant(outgoing.slot)) {
        fail_outgoing(parts, rafts, snapshots, at, SnapshotStatus::Failed);
    }
}

pub(super) fn fail_outgoing(
    parts: &mut Parts,
    rafts: &mut Rafts,
    snapshots: &mut Snapshots,
    at: usize,
    status: SnapshotStatus,
) {
    let Outgoing { slot, to, .. } = remove_outgoing(snapshots, at);
    snapshots.transfers.counters.failed += 1;
    if status == SnapshotStatus::Failed {
        // Nothing is sent to the node until the group has probed it again. It must not count as caught up meanwhile.
        parts.balancer.on_contact(parts.now.after(heartbeats(&parts.config, ASK_AFTER)), to);
    }
    report_transfer(parts, rafts, snapshots, slot, to, status);
}

pub(super) fn report_transfer(
    parts: &mut Parts,
    rafts: &mut Rafts,
    snapshots: &mut Snapshots,
    slot: u32,
    to: NodeId,
    status: SnapshotStatus,
) {
    if !rafts[slot as usize].is_leader() {
        return report_on_behalf(snapshots, slot, to);
    }
    rafts.step(parts, slot, |group, env| group.on_snapshot_report(env, to, status));
    end_step(parts, rafts, slot);
}
