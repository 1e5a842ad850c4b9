//! A follower sends a snapshot on behalf of its leader.
//!
//! The leader asks for this when it is at its limit of transfers and a follower in contact has the entries that the snapshot must cover. The
//! follower sends its own file, with the leader's term, for as long as it follows that leader. The receiver accepts it only on behalf of the
//! leader that it knows for that term. As with any transfer, the leader learns of success from the receiver's log. If the follower has no suitable
//! file, fails or goes silent, the leader sends the snapshot itself when it has capacity, or asks again later.

use logdrive_shard::{LogIndex, Moment, NodeId, SnapshotWanted};

use super::handler::SendHandler;
use super::outgoing::{RELAY_MESSAGES_MAX, queue_relay_message};
use crate::activities::snapshots::queries::{SILENCE_MAX, heartbeats};
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::status::{TransferStatus, TransferStep};
use crate::owners::snapshots::transfers::{Outgoing, Relay, RelayMessage, SendCause};
use crate::parts::Parts;
use crate::wire::{RelayWord, SnapshotRelay};

/// Heartbeats to wait after a failed relay before asking again. The follower may not have been connected to the receiver yet.
const RELAY_AGAIN: u32 = 10;

impl SendHandler<'_> {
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
            waiting.relay_from = now.after(heartbeats(&self.parts.config, RELAY_AGAIN));
        }
        if !may_ask || now < waiting.relay_from || waiting.cause != SendCause::Behind {
            return false;
        }
        let Some((node, link)) = self.relay_for(waiting) else {
            return false;
        };
        let SnapshotWanted { term, at_least } = waiting.wanted;
        let until = now.after(heartbeats(&self.parts.config, SILENCE_MAX));
        let connection = self.parts.peers[link].connection();
        let transfers = &mut self.snapshots.transfers;
        transfers.counters.relayed += 1;
        transfers.relays.insert(of, Relay { node, link, connection, until });
        let relay = SnapshotRelay { term, to: waiting.to, at_least, word: RelayWord::Send };
        queue_relay_message(self.snapshots, waiting.slot, node, relay);
        true
    }

    /// A follower that has the required entries and spare capacity.
    fn relay_for(&self, waiting: &Outgoing) -> Option<(NodeId, usize)> {
        let (slot, group) = (waiting.slot, &self.rafts[waiting.slot as usize]);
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
        able.into_iter()
            .find(|(_, node)| has_it(*node) && !self.parts.problems.is_quarantined(slot, *node))
            .map(|(link, node)| (node, link))
    }

    pub(crate) fn on_snapshot_relay(&mut self, link: usize, slot: u32, relay: &SnapshotRelay) {
        self.snapshots.more = true;
        let from = self.parts.peers[link].node();
        if relay.word == RelayWord::Send {
            return self.send_on_behalf(from, slot, relay);
        }
        let (now, silence) = (self.parts.now, heartbeats(&self.parts.config, SILENCE_MAX));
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

    /// A leader asks this node to send in its place.
    fn send_on_behalf(&mut self, leader: NodeId, slot: u32, relay: &SnapshotRelay) {
        let SnapshotRelay { term, to, at_least, .. } = *relay;
        let group = &self.rafts[slot as usize];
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
        let begun = remote.and_then(|remote| Some((remote, self.begin_file(slot, wanted, None)?)));
        let Some(((link, remote), file)) = begun else {
            if !is_sending {
                queue_relay_message(
                    self.snapshots,
                    slot,
                    leader,
                    SnapshotRelay { word: RelayWord::Failed, ..*relay },
                );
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
}

pub(crate) fn send_relay_messages(parts: &mut Parts, snapshots: &mut Snapshots) {
    for RelayMessage { slot, node, relay } in std::mem::take(&mut snapshots.transfers.relay_messages) {
        let Some(at) = parts.peers.link_to(slot, node) else { continue };
        let link = &parts.peers[at];
        let Some(remote) = link.remote(slot).filter(|_| link.has_room()) else { continue };
        let to = parts.address(slot, at, remote);
        parts.peers[at].frame().snapshot_relay(to, &relay);
    }
}

pub(crate) fn queued_status(snapshots: &Snapshots, waiting: &Outgoing) -> TransferStatus {
    let status = waiting.status();
    match snapshots.transfers.relays.contains_key(&(waiting.slot, waiting.to)) {
        true => TransferStatus { step: TransferStep::Relayed, ..status },
        false => status,
    }
}
