//! Raft's safety properties, checked against the state after each turn and against outgoing messages.

use std::collections::BTreeMap;

use logdrive::core::GroupStatus;
use logdrive::wire::FrameView;
use logdrive_shard::{AppendOutcome, GroupId, Intent, LogIndex, Membership, NodeId, Role, Term};

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::world::state::{Observer, World};

/// A member's last observed state.
#[derive(Clone, Debug, Default)]
struct ObservedMember {
    durable: LogIndex,
    last: LogIndex,
    membership: Option<Membership>,
    /// If it leads: its term, its commit index on election, and the term's first index.
    leads: Option<(Term, LogIndex, LogIndex)>,
}

/// What a member has promised in its messages.
#[derive(Clone, Copy, Debug, Default)]
struct Promise {
    /// The highest term in which it voted or acknowledged.
    term: Term,
    /// The last index it acknowledged in `term`.
    matched: LogIndex,
}

impl Promise {
    fn in_term(&mut self, term: Term) {
        if self.term < term {
            *self = Promise { term, matched: LogIndex(0) };
        }
    }
}

#[derive(Default)]
struct ObservedGroup {
    leaders: BTreeMap<Term, NodeId>,
    /// The highest commit index of any leader.
    commit: LogIndex,
    members: BTreeMap<NodeId, ObservedMember>,
    votes: BTreeMap<(NodeId, Term), NodeId>,
    promises: BTreeMap<NodeId, Promise>,
    /// Term and last index of members whose last entry is from their current term.
    in_term: BTreeMap<NodeId, (Term, LogIndex)>,
    /// The indexes that the log may jump to, each with the entry that says so.
    jumps: BTreeMap<LogIndex, LogIndex>,
}

/// Checks Raft's safety properties.
#[derive(Default)]
pub struct Raft {
    groups: BTreeMap<GroupId, ObservedGroup>,
}

impl ObservedGroup {
    /// `lied`: nodes whose disks may have lost what they held.
    fn see(&mut self, node: NodeId, status: &GroupStatus, lied: impl Fn(NodeId) -> bool) -> CheckResult {
        let raft = &status.raft;
        ensure(status.applied <= raft.commit, "only committed entries are applied", || {
            format!("applied {}, commit {}", status.applied, raft.commit)
        })?;
        let before = self.members.entry(node).or_default().clone();
        let mut seen = ObservedMember {
            durable: raft.durable,
            last: raft.last,
            membership: Some(raft.membership.clone()),
            leads: None,
        };
        if raft.role == Role::Leader {
            let first = *self.leaders.entry(raft.term).or_insert(node);
            ensure(first == node, "one leader per term", || {
                format!("nodes {first} and {node} in term {}", raft.term)
            })?;
            let leads = match before.leads {
                Some(leads) if leads.0 == raft.term => leads,
                _ => (raft.term, raft.commit, before.last.next()),
            };
            // Raft paper, figure 8.
            let own_term = raft.commit <= leads.1 || raft.commit >= leads.2;
            ensure(own_term, "older entries commit only through one of the current term", || {
                format!("leads {leads:?} and commits {}", raft.commit)
            })?;
            seen.leads = Some(leads);
        }
        self.members.insert(node, seen);
        if let Some(&Intent::Jump { index, .. }) = raft.membership.intent() {
            self.jumps.insert(index, raft.membership_index);
        }
        if raft.role == Role::Leader && raft.commit > self.commit {
            self.commit = raft.commit;
            // Each member jumps by itself.
            let entry = self.jumps.get(&raft.commit).copied().unwrap_or(raft.commit);
            // The commit may predate a configuration appended in the same turn.
            let quorum = self.holds_quorum(&raft.membership, entry, &lied)
                || before.membership.is_some_and(|membership| self.holds_quorum(&membership, entry, &lied));
            ensure(quorum, "committed entries are durable on a quorum", || {
                format!("{} is committed under {:?}; {:?}", raft.commit, raft.membership, self.members)
            })?;
        }
        Ok(())
    }

    /// Checks what a member has applied beyond its durable log. `term_at` reads its log in memory.
    fn applies_early(
        &self,
        node: NodeId,
        status: &GroupStatus,
        is_on_disk: bool,
        term_at: impl Fn(LogIndex) -> Option<Term>,
    ) -> CheckResult {
        let (applied, durable, config) = (status.applied, status.raft.durable, status.raft.membership_index);
        if applied <= durable {
            return Ok(());
        }
        let term = term_at(applied);
        let describe =
            || format!("applied {applied} of term {term:?}, durable {durable}, configuration at {config}");
        ensure(!is_on_disk, "a store is never ahead of the log", describe)?;
        let has_led = term.is_some_and(|term| self.leaders.get(&term) == Some(&node));
        let are_proposals = term_at(durable) == term && !(durable.next()..=applied).contains(&config);
        ensure(
            has_led && are_proposals,
            "only a leader's own proposals are applied before they are durable",
            describe,
        )
    }

    fn holds_quorum(&self, membership: &Membership, index: LogIndex, lied: &impl Fn(NodeId) -> bool) -> bool {
        let holds = |voters: &[NodeId]| {
            let has = |node: &&NodeId| {
                lied(**node) || self.members.get(node).is_some_and(|seen| seen.durable >= index)
            };
            voters.is_empty() || voters.iter().filter(has).count() > voters.len() / 2
        };
        holds(membership.voters()) && holds(membership.outgoing())
    }

    fn vote(&mut self, voter: NodeId, term: Term, candidate: NodeId) -> CheckResult {
        let first = *self.votes.entry((voter, term)).or_insert(candidate);
        self.promises.entry(voter).or_default().in_term(term);
        ensure(first == candidate, "one vote per term", || {
            format!("node {voter} voted for {first} and {candidate} in term {term}")
        })
    }

    fn matched(&mut self, node: NodeId, term: Term, matched: LogIndex) {
        let promise = self.promises.entry(node).or_default();
        promise.in_term(term);
        if promise.term == term {
            promise.matched = promise.matched.max(matched);
        }
    }

    /// Checks a log that ends at `last` with term `of`. A leader's log only grows, so a member keeps the
    /// current term's entries for as long as it stays in that term.
    fn keeps(&mut self, node: NodeId, term: Term, last: LogIndex, of: Option<Term>) -> CheckResult {
        let before = self.in_term.remove(&node).filter(|before| before.0 == term);
        if of == Some(term) {
            self.in_term.insert(node, (term, last));
        }
        ensure(before.is_none_or(|before| last >= before.1), "entries of the current term are kept", || {
            format!("the log ends with {last} of {of:?} in term {term}; it had {before:?}")
        })
    }

    fn reset_log(&mut self, node: NodeId) {
        self.in_term.remove(&node);
        if let Some(promise) = self.promises.get_mut(&node) {
            promise.matched = LogIndex(0);
        }
    }

    /// Checks that a node which takes up a dynamic group remembers its earlier votes there, or knows that it has lost them.
    fn takes_slot(&mut self, node: NodeId, status: &GroupStatus) -> CheckResult {
        self.in_term.remove(&node);
        let later = self.votes.range((node, Term(status.raft.term.0 + 1))..=(node, Term(u64::MAX))).next();
        ensure(
            later.is_none() || status.raft.lost.state,
            "a node remembers the groups that it has voted in",
            || format!("term {} after {later:?}", status.raft.term),
        )
    }

    /// Checks that a restarted member's state honours its promises.
    fn came_back(&mut self, node: NodeId, status: &GroupStatus) -> CheckResult {
        let Some(promise) = self.promises.get(&node) else { return Ok(()) };
        let (term, last) = (status.raft.term, status.raft.last);
        ensure(term >= promise.term, "terms survive a restart", || {
            format!("recovered term {term} after {promise:?}")
        })?;
        // In a later term another leader may have replaced what was acknowledged.
        let kept = term > promise.term || last >= promise.matched;
        ensure(kept, "acknowledged entries survive a restart", || {
            format!("recovered last index {last} after {promise:?}")
        })
    }
}

impl Raft {
    fn forget(&mut self, node: NodeId) {
        for group in self.groups.values_mut() {
            group.promises.remove(&node);
        }
    }
}

/// Whether a node's disk was ever damaged, so that it may have lost committed entries.
fn lied(world: &World, node: NodeId) -> bool {
    world.disk_lied(node.0 as usize - 1)
}

/// A member that cannot know whom it voted for does not vote.
fn gives_no_vote_in_doubt(world: &World, from: CoreAt, group: GroupId) -> CheckResult {
    let in_doubt = world
        .replica(world.node_of(from), group)
        .is_some_and(|(core, slot)| core.group_status(slot).raft.lost.state);
    ensure(!in_doubt, "a member that lost its vote does not vote", || format!("group {group}"))
}

/// Whether a group's log is empty on a node. Any acknowledgement it still sends was queued by a removed
/// replica and is not binding.
fn has_nothing(world: &World, from: CoreAt, group: GroupId) -> bool {
    let (at, slot) = world.home(world.node_of(from), group);
    world.summaries(at).get(slot.0 as usize).is_none_or(|own| own.last == LogIndex(0))
}

impl Observer for Raft {
    fn name(&self) -> &'static str {
        "raft"
    }

    fn opened(&mut self, world: &World, core: CoreAt) -> CheckResult {
        let (Some(live), node) = (world.core(core), world.node_id(core)) else { return Ok(()) };
        if world.has_lost_data(world.node_of(core)) {
            return Ok(());
        }
        if world.disk_lied(world.node_of(core)) {
            // Damage may have destroyed what it promised, so stop holding it to that.
            self.forget(node);
        }
        for slot in 0..world.groups_of(core).len() as u32 {
            let status = live.group_status(logdrive::core::Slot(slot));
            let group = self.groups.entry(status.id).or_default();
            // Entries that were not durable may be gone.
            group.in_term.remove(&node);
            let verdict = group
                .came_back(node, &status)
                .and_then(|()| group.see(node, &status, |node| lied(world, node)));
            verdict.map_err(|broken| broken.in_group(status.id).on_node(node))?;
        }
        Ok(())
    }

    fn turned(&mut self, world: &World, core: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        let (Some(live), node) = (world.core(core), world.node_id(core)) else { return Ok(()) };
        if world.has_lost_data(world.node_of(core)) {
            return Ok(());
        }
        for changed in changed {
            if changed.now.last == LogIndex(0) && changed.before.last > LogIndex(0) {
                // The member was removed: its log is reset, but its term and vote are kept.
                self.groups.entry(changed.now.id).or_default().reset_log(node);
            }
            let status = live.group_status(changed.slot);
            let group = self.groups.entry(status.id).or_default();
            // The parent has committed a child's first snapshot.
            group.commit = group.commit.max(world.cluster.directory[status.id].cut_at.unwrap_or_default());
            if changed.before.term == Term(0) && world.cluster.is_dynamic(status.id) {
                group.takes_slot(node, &status).map_err(|broken| broken.in_group(status.id).on_node(node))?;
            }
            let term_at = |index| live.term_at(changed.slot, index);
            let of = term_at(status.raft.last);
            group
                .see(node, &status, |node| lied(world, node))
                .and_then(|()| group.applies_early(node, &status, world.setup.plan.is_on_disk(), term_at))
                .and_then(|()| group.keeps(node, status.raft.term, status.raft.last, of))
                .map_err(|broken| broken.in_group(status.id).on_node(node))?;
        }
        Ok(())
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        let (node, peer) = (world.node_id(from), world.node_id(to));
        let mut vote = |address, term, candidate| {
            let Some(id) = world.addressee(to, address) else { return Ok(()) };
            let group = self.groups.entry(id).or_default();
            group.vote(node, term, candidate).map_err(|broken| broken.in_group(id).on_node(node))
        };
        for (address, request) in frame.vote_requests().filter(|(_, vote)| !vote.pre_vote) {
            vote(address, request.term, node)?;
        }
        for (address, reply) in frame.vote_replies().filter(|(_, vote)| vote.granted && !vote.pre_vote) {
            vote(address, reply.term, peer)?;
            if let Some(id) = world.addressee(to, address) {
                gives_no_vote_in_doubt(world, from, id)
                    .map_err(|broken| broken.in_group(id).on_node(node))?;
            }
        }
        for (address, reply) in frame.append_replies() {
            if let (AppendOutcome::Matched(index), Some(id)) = (reply.outcome, world.addressee(to, address))
                && !has_nothing(world, from, id)
            {
                self.groups.entry(id).or_default().matched(node, reply.term, index);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_dropped_entries_of_current_term() {
        let (mut group, node) = (ObservedGroup::default(), NodeId(1));
        let mut keeps = |term, last, of| group.keeps(node, Term(term), LogIndex(last), Some(Term(of)));
        keeps(3, 7, 2).unwrap();
        keeps(3, 5, 3).unwrap();
        keeps(3, 9, 3).unwrap();
        assert_eq!(keeps(3, 8, 3).unwrap_err().assertion, "entries of the current term are kept");
        keeps(3, 9, 3).unwrap();
        keeps(4, 6, 2).unwrap();
    }
}
