//! Heavy runs: clients overwrite small logs several times a second, so a log that stops reclaiming space
//! fills at once.
//!
//! Budgets start at the minimum, and the snapshot disk is small. Most values are small; a few have the
//! maximum size. Some groups have two voters, so losing a node leaves them with entries they cannot commit.
//! The other groups must keep working, and the node must later catch up under load.

use logdrive::snapshot::SnapshotFileSettings;
use logdrive_shard::{GroupId, LogIndex, NodeId, Random};

use super::clock::{MILLISECOND, Nanos};
use super::observer::{CheckResult, Violation};
use super::ops::ClientOpKind;
use super::plan::Plan;
use super::random::chance;
use super::shape::Shape;
use super::world::World;

/// Size of the snapshot disk, which is below the default reserve.
const SNAPSHOT_DISK_BYTES: u64 = 48 << 20;
/// One value in this many is large.
const LARGE_ONE_IN: u64 = 12;
/// Maximum padding of a large value. Leaves room for a session header in the payload.
const LARGE_BYTES: u64 = 8_000;
/// Writes that a group gets just after it has lost its quorum.
const ORPHANED_WRITES: u32 = 400;
/// How often catch-up is checked.
const POLL_INTERVAL: Nanos = 20 * MILLISECOND;

/// Turns the shape of an ordinary run into that of a heavy one.
pub(super) fn reshape(shape: &mut Shape, plan: &Plan, random: &mut Random) {
    let mut pick = |choices: &[u64]| choices[random.below(choices.len() as u64) as usize];
    shape.think = 40 * MILLISECOND;
    shape.padding = pick(&[300, 3_000]);
    shape.segment_bytes = pick(&[64 << 10, 128 << 10]);
    shape.log_bytes =
        pick(&[5, 5, 6, 8, 16]) * shape.segment_bytes + pick(&[0, 4 << 10]) * u64::from(plan.groups);
    shape.rewrite_bytes = pick(&[4 << 10, shape.rewrite_bytes]);
    shape.snapshot_disk_bytes = SNAPSHOT_DISK_BYTES;
    shape.filler_bytes = pick(&[0, 3_000, 20_000]) as u32;
    let snapshots = &mut shape.snapshots;
    (snapshots.every_entries, snapshots.every_bytes) = (10_000, pick(&[32 << 10, 64 << 20]));
    snapshots.group_log_bytes_max = 256 << 20;
    snapshots.slice_bytes = 64 << 10;
    snapshots.transfer_bytes_per_s = pick(&[32 << 10, 64 << 20]);
    snapshots.files.space_reserve_bytes = SnapshotFileSettings::default().space_reserve_bytes;
}

impl World {
    /// Maximum padding of the next value.
    pub(super) fn padding_max(&mut self) -> u64 {
        let is_large = self.shape.is_heavy && chance(&mut self.random.clients, LARGE_ONE_IN);
        if is_large { LARGE_BYTES } else { self.shape.padding }
    }

    /// Whether a group need not be available: it has lost one of its two voters, or any voter while a learner blocks its election.
    pub(super) fn is_orphaned(&self, group: GroupId) -> bool {
        let is_lost = |voter: &NodeId| !self.is_participating(voter.0 as usize - 1);
        let homes = (0..self.nodes.len())
            .filter(|&node| self.is_participating(node))
            .filter_map(|node| self.replica(node, group));
        let known = homes.map(|(core, slot)| core.membership(slot));
        let voters = known
            .max_by_key(|(membership, index)| (*index, !membership.is_empty()))
            .map_or(&[][..], |newest| newest.0.voters());
        let present: Vec<usize> = (0..self.nodes.len()).filter(|&node| self.is_participating(node)).collect();
        let is_blocked = || {
            self.leader_of(group).is_none_or(|leader| !present.contains(&leader))
                && self.is_blocked_by_learner(group, &present)
        };
        voters.iter().any(is_lost) && (voters.len() == 2 || is_blocked())
    }

    /// Whether the longest log among `nodes` is a learner's, which another counts as a voter by a configuration that was never
    /// committed. The learner refuses its vote and cannot lead, so the group may have to wait for an absent voter.
    pub(crate) fn is_blocked_by_learner(&self, group: GroupId, nodes: &[usize]) -> bool {
        let replicas =
            || nodes.iter().filter_map(|&node| Some((self.nodes[node].id, self.replica(node, group)?)));
        let ends = replicas().map(|(id, (core, slot))| {
            let last = core.group_status(slot).raft.last;
            (core.term_at(slot, last), last, core.membership(slot).0.is_voter(id), id)
        });
        ends.max().is_some_and(|(_, _, is_voter, id)| {
            !is_voter && replicas().any(|(_, (core, slot))| core.membership(slot).0.is_voter(id))
        })
    }

    /// Floods leaders that have lost their quorum but not yet noticed.
    pub(super) fn flood_orphans(&mut self) -> CheckResult {
        for group in self.groups() {
            let leader =
                self.leader_of(group).filter(|&node| self.is_participating(node) && self.is_orphaned(group));
            let Some(leader) = leader else { continue };
            self.reach("groups orphaned with entries");
            for _ in 0..ORPHANED_WRITES {
                self.ask(ClientOpKind::Propose, group, self.nodes[leader].id)?;
            }
        }
        Ok(())
    }

    /// Pauses the follower of a two-voter group and floods the group. The other groups must keep working
    /// until the node returns.
    pub(super) fn orphan_a_group(&mut self) -> CheckResult {
        let pair = self.groups().find(|&group| self.shape.is_heavy && self.founders(group).len() == 2);
        let Some((group, leader)) = pair.and_then(|group| Some((group, self.leader_of(group)?))) else {
            return Ok(());
        };
        let (&[follower], 3..) = (&self.other_voters(group, leader)[..], self.nodes.len()) else {
            return Ok(());
        };
        self.pause(follower, Nanos::MAX);
        self.flood_orphans()?;
        self.load_then_settle()?;
        self.heal_the_rest()?;
        self.settle(self.longest_heal())
    }

    /// Runs under load until every participating member has applied all entries committed so far.
    pub(super) fn catch_up_under_load(&mut self, limit: Nanos) -> CheckResult {
        let end = self.now + limit;
        for group in self.groups() {
            let wanted = self.applied_by_members(group).max();
            while !self.is_orphaned(group) && self.applied_by_members(group).min() < wanted {
                if self.now >= end {
                    let what = format!("still behind after {} ms", limit / MILLISECOND);
                    return Err(Violation::new("members catch up under load", what).in_group(group));
                }
                self.run_for(POLL_INTERVAL)?;
            }
        }
        Ok(())
    }

    /// The applied index of each participating member. Heavy runs never change membership.
    fn applied_by_members(&self, group: GroupId) -> impl Iterator<Item = LogIndex> {
        let members = self.founders(group).iter().map(|node| node.0 as usize - 1);
        members.filter(|&node| self.is_participating(node)).filter_map(move |node| {
            let (at, slot) = self.home(node, group);
            Some(self.core(at)?.applied(slot))
        })
    }
}
