//! A move waits before it replaces voters with replicas that lack held changes. `feeds/moves.rs` usually makes that unnecessary.

use logdrive_shard::{LogIndex, NodeId};

use super::handler::DynamicHandler;
use crate::activities::feeds::moves::{is_held_move, is_repair, notes_of};
use crate::activities::feeds::reach::holders;
use crate::api::Error;
use crate::consensus::schedule::after_elections;
use crate::wire::EntryKind;

/// For how many election timeouts a move waits for a consumer. It then ends, so that it blocks no other operation.
const WAIT_ELECTIONS: u32 = 120;
/// The same if another attempt could carry the changes, as after a change of leader, or if a repair may need the group.
const RETRY_ELECTIONS: u32 = 5;

impl DynamicHandler<'_> {
    /// Whether the voters must stay as they are for now.
    pub(super) fn wait_for_holds(
        &mut self,
        slot: u32,
        from: &[NodeId],
        to: &[NodeId],
    ) -> Result<bool, Error> {
        let raft = &self.rafts[slot as usize];
        if !is_held_move(self.parts, raft, self.sessions, slot) {
            return Ok(false);
        }
        let Some(held) = notes_of(self.parts, raft, slot) else { return Ok(true) };
        let (report, index) = (raft.report(), raft.membership_index());
        let peer = |node: &NodeId| report.peers.iter().find(|peer| peer.node == *node);
        let added = to.iter().filter(|node| !from.contains(node));
        let added =
            Vec::from_iter(added.map(|node| (*node, peer(node).map_or(LogIndex(0), |it| it.matched))));
        if added.iter().any(|(_, matched)| *matched < index) {
            // The newest snapshot may be at the last index, and carry nothing.
            if held.carries_from > Some(raft.last_index()) {
                self.merge_handler().append(slot, (EntryKind::Empty, &[]));
            }
            self.snapshots.transfers.has_changed = true;
            return Ok(true);
        }
        let is_own_move = raft.term_at(index) == Some(raft.term());
        let may_wait = from.iter().any(|node| !to.contains(node)) && !is_repair(self.parts, raft, slot);
        let is_whole =
            from.iter().all(|node| *node == self.parts.me || peer(node).is_some_and(|peer| peer.alive));
        let holders = holders(self.parts, raft, self.sessions, slot);
        let earliest =
            holders.filter(|it| it.position >= held.readable_from).min_by_key(|it| it.position).cloned();
        let (group, now) = (self.parts.groups.id(slot), self.parts.now);
        let Some(held) = self.parts.dynamic.moves.get_mut(&slot) else { return Ok(true) };
        // A member that got no snapshot from this leader has the whole log, unless an earlier leader has sent it one.
        let first_fed = added.iter().map(|(node, matched)| {
            *held.first_fed.entry(*node).or_insert(if is_own_move { LogIndex(0) } else { matched.next() })
        });
        let until = first_fed.max().unwrap_or_default();
        let Some(consumer) = earliest.filter(|it| it.position.max(LogIndex(1)) < until && may_wait) else {
            held.waits_for = None;
            return Ok(false);
        };
        if held.waits_for.as_deref() != Some(&consumer.name[..]) {
            held.waits_for = Some(self.parts.dynamic.registry.note_held_move(group, &consumer.name));
            tracing::warn!(
                %group, consumer = ?consumer.name, position = %consumer.position, %until,
                "a move waits for a feed's consumer, because the new replicas lack changes that it holds"
            );
        }
        let since = *held.waits_since.get_or_insert(now);
        let (elections, error) = match held.carry {
            Some(_) => (RETRY_ELECTIONS, Error::MoveSuperseded),
            None => (if is_whole { WAIT_ELECTIONS } else { RETRY_ELECTIONS }, Error::MoveHeld),
        };
        if now >= after_elections(&self.parts.config, since, elections) {
            self.call_off_move(slot, to, error)?;
        }
        Ok(true)
    }
}
