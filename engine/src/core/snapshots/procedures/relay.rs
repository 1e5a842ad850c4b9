//! A follower sends a snapshot on behalf of its leader.
//!
//! The leader asks for this when it is at its limit of transfers and a follower in contact has the entries that the snapshot must cover. The
//! follower sends its own file, with the leader's term, for as long as it follows that leader. The receiver accepts it only on behalf of the
//! leader that it knows for that term. As with any transfer, the leader learns of success from the receiver's log. If the follower has no suitable
//! file, fails or goes silent, the leader sends the snapshot itself when it has capacity, or asks again later.

use logdrive_shard::{LogIndex, Moment, NodeId, SnapshotWanted};
use logdrive_wal::Disk;

use super::send::SILENCE_MAX;
use crate::api::StateMachine;
use crate::core::snapshots::status::{TransferStatus, TransferStep};
use crate::core::snapshots::transfers::{Outgoing, Relay, RelayMessage, SendCause};
use crate::core::state::Core;
use crate::wire::{RelayWord, SnapshotRelay};

/// Heartbeats to wait after a failed relay before asking again. The follower may not have been connected to the receiver yet.
const RELAY_AGAIN: u32 = 10;
/// The most relay messages in one turn.
const RELAY_MESSAGES_MAX: usize = 64;

impl<D: Disk, M: StateMachine> Core<D, M> {
    fn queue_relay_message(&mut self, slot: u32, node: NodeId, relay: SnapshotRelay) {
        let relay_messages = &mut self.snapshots.transfers.relay_messages;
        if relay_messages.len() < RELAY_MESSAGES_MAX {
            relay_messages.push(RelayMessage { slot, node, relay });
        }
    }

    pub(super) fn send_relay_messages(&mut self) {
        for RelayMessage { slot, node, relay } in std::mem::take(&mut self.snapshots.transfers.relay_messages)
        {
            let Some(at) = self.parts.peers.link_to(slot, node) else { continue };
            let link = &self.parts.peers[at];
            let Some(remote) = link.remote(slot).filter(|_| link.has_room()) else { continue };
            let to = self.parts.address(slot, at, remote);
            self.parts.peers[at].frame().snapshot_relay(to, &relay);
        }
    }

    // -- the leader ---------------------------------------------------------------------------------------------------

    /// Whether a follower sends this queued snapshot. With `may_ask`, asks one to.
    pub(super) fn is_relayed(&mut self, waiting: &mut Outgoing, may_ask: bool) -> bool {
        let now = self.parts.now;
        let of = (waiting.slot, waiting.to);
        if let Some(relay) = self.snapshots.transfers.relays.get(&of) {
            let is_connected = self.parts.peers.is_connected(relay.link, relay.connection);
            if is_connected && now < relay.until {
                return true;
            }
            self.snapshots.transfers.relays.remove(&of);
            waiting.relay_from = now.after(self.heartbeats(RELAY_AGAIN));
        }
        if !may_ask || now < waiting.relay_from || waiting.cause != SendCause::Behind {
            return false;
        }
        let Some((node, link)) = self.relay_for(waiting) else { return false };
        let SnapshotWanted { term, at_least } = waiting.wanted;
        let until = now.after(self.heartbeats(SILENCE_MAX));
        let connection = self.parts.peers[link].connection();
        let transfers = &mut self.snapshots.transfers;
        transfers.counters.relayed += 1;
        transfers.relays.insert(of, Relay { node, link, connection, until });
        let relay = SnapshotRelay { term, to: waiting.to, at_least, word: RelayWord::Send };
        self.queue_relay_message(waiting.slot, node, relay);
        true
    }

    /// A follower that has the required entries and spare capacity.
    fn relay_for(&self, waiting: &Outgoing) -> Option<(NodeId, usize)> {
        let (slot, group) = (waiting.slot, &self.raft[waiting.slot as usize]);
        let capacity = self.parts.settings.snapshots.transfers_max.max(1) as usize;
        let relays = &self.snapshots.transfers.relays;
        let is_free = |node: NodeId| relays.values().filter(|relay| relay.node == node).count() < capacity;
        let links = self.parts.peers.iter().enumerate();
        let able = links.filter(|(_, link)| {
            link.is_up() && link.shares(slot) && link.node() != waiting.to && is_free(link.node())
        });
        let able: Vec<(usize, NodeId)> = able.map(|(at, link)| (at, link.node())).collect();
        if able.is_empty() || self.snapshots.transfers.relay_messages.len() >= RELAY_MESSAGES_MAX {
            return None;
        }
        let report = group.report();
        let has_it = |node: NodeId| {
            report.peers.iter().any(|p| p.node == node && p.alive && p.matched >= waiting.wanted.at_least)
        };
        able.into_iter().find(|(_, node)| has_it(*node)).map(|(link, node)| (node, link))
    }

    pub(super) fn queued_status(&self, waiting: &Outgoing) -> TransferStatus {
        let status = waiting.status();
        match self.snapshots.transfers.relays.contains_key(&(waiting.slot, waiting.to)) {
            true => TransferStatus { step: TransferStep::Relayed, ..status },
            false => status,
        }
    }

    // -- both ---------------------------------------------------------------------------------------------------------

    pub(in crate::core) fn on_snapshot_relay(&mut self, link: usize, slot: u32, relay: &SnapshotRelay) {
        self.snapshots.more = true;
        let from = self.parts.peers[link].node();
        if relay.word == RelayWord::Send {
            return self.send_on_behalf(from, slot, relay);
        }
        let (now, silence) = (self.parts.now, self.heartbeats(SILENCE_MAX));
        let transfers = &mut self.snapshots.transfers;
        let of = (slot, relay.to);
        let is_of_term = transfers.queue.get(&of).is_some_and(|waiting| waiting.wanted.term == relay.term);
        let known = transfers.relays.get_mut(&of).filter(|known| known.node == from && is_of_term);
        let Some(known) = known else {
            self.parts.counters.ignored += 1;
            return;
        };
        transfers.has_changed = true;
        if relay.word == RelayWord::Done {
            transfers.refused.remove(&of);
        }
        known.until = match relay.word {
            // It is being installed, if all goes well.
            RelayWord::Going | RelayWord::Done => now.after(silence),
            _ => now,
        };
    }

    // -- the follower -------------------------------------------------------------------------------------------------

    /// A leader asks this node to send in its place.
    fn send_on_behalf(&mut self, leader: NodeId, slot: u32, relay: &SnapshotRelay) {
        let SnapshotRelay { term, to, at_least, .. } = *relay;
        let group = &self.raft[slot as usize];
        let follows = group.term() == term && group.leader() == leader && leader != self.parts.me;
        let transfers = &self.snapshots.transfers;
        let is_sending = transfers.outgoing.iter().any(|outgoing| (outgoing.slot, outgoing.to) == (slot, to));
        let capacity = self.parts.settings.snapshots.transfers_max.max(1) as usize;
        let has_capacity = transfers.outgoing.len() < capacity;
        let has_it = self.snapshots.groups[slot as usize].index >= at_least && at_least > LogIndex(0);
        let via =
            self.parts.peers.link_to(slot, to).filter(|_| follows && has_capacity && has_it && !is_sending);
        let remote = via.and_then(|via| Some((via, self.parts.peers[via].remote(slot)?)));
        let wanted = SnapshotWanted { term, at_least };
        let begun = remote.and_then(|remote| Some((remote, self.begin_file(slot, wanted)?)));
        let Some(((link, remote), file)) = begun else {
            if !is_sending {
                self.queue_relay_message(slot, leader, SnapshotRelay { word: RelayWord::Failed, ..*relay });
            }
            return;
        };
        let outgoing = Outgoing {
            slot,
            generation: self.parts.log.generation(slot),
            to,
            wanted,
            link,
            remote,
            connection: self.parts.peers[link].connection(),
            cause: SendCause::OnBehalf(leader),
            relay_from: Moment(0),
            broken_at: None,
            began_at: None,
            reported: self.parts.now,
            file: Some(Box::new(file)),
        };
        self.snapshots.transfers.outgoing.push(outgoing);
    }

    /// Tells the leader that the transfer is making progress.
    pub(super) fn report_on_behalf(&mut self, slot: u32, to: NodeId) {
        let outgoing = &self.snapshots.transfers.outgoing;
        let sent = outgoing.iter().find(|outgoing| (outgoing.slot, outgoing.to) == (slot, to));
        let Some(&Outgoing { cause: SendCause::OnBehalf(leader), wanted, .. }) = sent else { return };
        let SnapshotWanted { term, at_least } = wanted;
        self.queue_relay_message(slot, leader, SnapshotRelay { term, to, at_least, word: RelayWord::Going });
    }

    /// Tells the leader how it ended.
    pub(super) fn end_on_behalf(&mut self, outgoing: &Outgoing, is_there: bool) {
        let Outgoing { slot, to, wanted: SnapshotWanted { term, at_least }, cause, .. } = *outgoing;
        if let SendCause::OnBehalf(leader) = cause {
            let word = if is_there { RelayWord::Done } else { RelayWord::Failed };
            self.queue_relay_message(slot, leader, SnapshotRelay { term, to, at_least, word });
        }
    }
}
