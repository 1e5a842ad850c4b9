//! Entries lost while a member runs: no new commit may depend on that member until they are repaired. If it
//! leads, it must not block followers that could proceed without it.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::core::{GroupSummary, Slot};
use logdrive::wire::FrameView;
use logdrive_shard::{LogIndex, NodeId, Role, Term};

use super::promises::{acknowledged, is_quorum};
use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::node::{CoreAt, SimCore};
use crate::world::state::{Observer, World};

/// Interval between polls of a core.
const POLL_INTERVAL: Nanos = 5 * MILLISECOND;

/// Maximum delay before a core starts handing over a group that it cannot lead.
const HANDS_OVER_WITHIN: Nanos = 100 * MILLISECOND;

/// A leader steps down after one failed transfer. The check allows time for this many.
const TRANSFERS: Nanos = 3;

/// A period in which a leader commits nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Standstill {
    term: Term,
    commit: LogIndex,
    since: Nanos,
}

/// Checks members with unreadable entries.
#[derive(Default)]
pub struct Unreadable {
    /// Members with unreadable entries, each with its last index when that was detected.
    unfit: BTreeMap<(CoreAt, Slot), LogIndex>,
    /// Members whose logs were damaged at startup. Those logs were truncated at the damage, so later entries
    /// are sound.
    since_start: BTreeSet<(CoreAt, Slot)>,
    looked_at: BTreeMap<CoreAt, Nanos>,
    standstills: BTreeMap<(CoreAt, Slot), Standstill>,
}

/// Checks that a member with unreadable entries acknowledges no new uncommitted entry.
fn rests_on_nothing_new(last: LogIndex, commit: LogIndex, acknowledged: LogIndex) -> CheckResult {
    ensure(acknowledged <= last.max(commit), "no commit depends on an unreadable log", || {
        format!(
            "{acknowledged} is acknowledged; it had {last} when entries were lost, and {commit} is committed"
        )
    })
}

/// Whether others wait for entries that this leader cannot read, and could do without it.
fn blocks_followers(core: &SimCore, slot: Slot, me: NodeId) -> bool {
    let Some((_, last)) = core.unreadable(slot) else { return false };
    let raft = core.group_status(slot).raft;
    let is_alive = |node: NodeId| raft.peers.iter().any(|peer| peer.node == node && peer.alive);
    let waits = raft.peers.iter().any(|peer| {
        let is_sent_entries = peer.state != "snapshot" && peer.next <= last;
        peer.alive && is_sent_entries && raft.membership.is_voter(peer.node)
    });
    waits && is_quorum(&raft.membership, |node| node != me && is_alive(node))
}

impl Unreadable {
    /// Notes whether a member can read its log.
    fn see(&mut self, world: &World, at: CoreAt, slot: Slot, now: &GroupSummary) {
        let place = (at, slot);
        let Some(core) = world.core(at) else { return };
        if core.unreadable(slot).is_none() {
            self.unfit.remove(&place);
            self.since_start.remove(&place);
        } else if !self.since_start.contains(&place) {
            self.unfit.entry(place).or_insert(now.last);
        }
    }

    fn look_at_leaders(&mut self, world: &World, at: CoreAt) -> CheckResult {
        let (Some(core), now) = (world.core(at), world.now()) else { return Ok(()) };
        let before = self.looked_at.insert(at, now);
        let base = world.settings().shard.election_base.as_nanos() as Nanos;
        // A core that was silent this long had no chance to react.
        let was_away = before.is_none_or(|before| now - before > base / 2);
        for (slot, summary) in (0..).map(Slot).zip(world.summaries(at)) {
            let leads = summary.role == Role::Leader && summary.commit < summary.last;
            if was_away || !leads || !blocks_followers(core, slot, world.node_id(at)) {
                self.standstills.remove(&(at, slot));
                continue;
            }
            let (term, commit) = (summary.term, summary.commit);
            let seen = self.standstills.entry((at, slot)).or_insert(Standstill { term, commit, since: now });
            if (seen.term, seen.commit) != (term, commit) {
                *seen = Standstill { term, commit, since: now };
            }
            let for_nanos = now - seen.since;
            ensure(
                for_nanos < TRANSFERS * (base + HANDS_OVER_WITHIN),
                "a leader that cannot read needed entries steps down",
                || {
                    format!(
                        "the leader of term {term} has committed nothing after {commit} for {} ms",
                        for_nanos / MILLISECOND
                    )
                },
            )
            .map_err(|broken| broken.in_group(summary.id).on_node(world.node_id(at)))?;
        }
        Ok(())
    }
}

impl Observer for Unreadable {
    fn name(&self) -> &'static str {
        "unreadable"
    }

    fn opened(&mut self, world: &World, at: CoreAt) -> CheckResult {
        self.unfit.retain(|(core, _), _| *core != at);
        self.since_start.retain(|(core, _)| *core != at);
        self.standstills.retain(|(core, _), _| *core != at);
        self.looked_at.remove(&at);
        let Some(core) = world.core(at) else { return Ok(()) };
        let slots = (0..world.groups_of(at).len() as u32).map(Slot);
        let lost = slots.filter(|&slot| core.unreadable(slot).is_some());
        self.since_start.extend(lost.map(|slot| (at, slot)));
        Ok(())
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        if world.disk_lied(world.node_of(at)) {
            changed.iter().for_each(|changed| self.see(world, at, changed.slot, &changed.now));
        }
        Ok(())
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        let node = world.node_of(from);
        if !world.disk_lied(node) || world.has_lost_data(node) {
            return Ok(());
        }
        for (group, slot, term, index) in acknowledged(world, (from, to), frame) {
            let Some(now) = world.summaries(from).get(slot.0 as usize) else { continue };
            self.see(world, from, slot, now);
            let Some(&last) = self.unfit.get(&(from, slot)).filter(|_| now.term == term) else {
                continue;
            };
            let me = world.node_id(from);
            let is_alone = |core: &SimCore| is_quorum(core.membership(slot).0, |node| node == me);
            if !world.core(from).is_some_and(is_alone) {
                rests_on_nothing_new(last, now.commit, index)
                    .map_err(|broken| broken.in_group(group).on_node(me))?;
            }
        }
        if self.looked_at.get(&from).is_none_or(|&before| world.now() >= before + POLL_INTERVAL) {
            self.look_at_leaders(world, from)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_acknowledgement_of_uncommitted_entries_after_loss() {
        let (four, six, seven) = (LogIndex(4), LogIndex(6), LogIndex(7));
        rests_on_nothing_new(six, four, six).unwrap();
        rests_on_nothing_new(four, seven, seven).unwrap();
        let broken = rests_on_nothing_new(six, four, seven).unwrap_err();
        assert_eq!(broken.assertion, "no commit depends on an unreadable log");
    }
}
