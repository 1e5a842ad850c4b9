//! What a program may build on a leader: its events, fenced writes and leases.

use std::collections::BTreeMap;

use logdrive::api::GroupEvent;
use logdrive_shard::{GroupId, Intent, LogIndex, NodeId, Role, Term};

use crate::check::{ChangedSlot, CheckResult, ensure, took_over};
use crate::cluster::node::CoreAt;
use crate::machine::commands::Applied;
use crate::workload::programs::local::HeldLease;
use crate::world::state::{Observer, World};

#[derive(Default)]
pub(super) struct Leadership {
    /// The leaders that events have named.
    leaders: BTreeMap<(GroupId, Term), NodeId>,
    /// Where the leader of a term has appended a split or a merge.
    reshaped: BTreeMap<(GroupId, Term), LogIndex>,
    /// The latest term in which a group had a ready leader.
    ready: BTreeMap<GroupId, Term>,
    /// For a child, the term of its committed split.
    inherited: BTreeMap<GroupId, Term>,
}

impl Leadership {
    /// Checks that a key's terms rise when it changes its group.
    fn check_key_terms(&mut self, world: &World, at: CoreAt, changed: &ChangedSlot) -> CheckResult {
        let (Some(core), now) = (world.core(at), changed.now) else { return Ok(()) };
        let (membership, index) = core.membership(changed.slot);
        let (intent, term) = (membership.intent(), core.term_at(changed.slot, index));
        if let (Some(Intent::Split { child, .. }), Some(term), true) = (intent, term, index <= now.commit) {
            self.inherited.entry(*child).or_insert(term);
        }
        if now.role != Role::Leader {
            return Ok(());
        }
        let describe = || format!("{intent:?} at {index} in term {}", now.term);
        ensure(
            self.inherited.get(&now.id) < Some(&now.term),
            "a child's terms follow that of its split",
            describe,
        )?;
        if term == Some(now.term) && matches!(intent, Some(Intent::Split { .. } | Intent::Absorb { .. })) {
            self.reshaped.entry((now.id, now.term)).or_insert(index);
        }
        if let Some(Intent::Absorb { right, .. }) = intent {
            ensure(
                self.ready.get(right) <= Some(&now.term),
                "a merge reaches the terms of both groups",
                describe,
            )?;
        }
        let reshaped = self.reshaped.get(&(now.id, now.term));
        ensure(reshaped.is_none_or(|at| *at == index), "a split or merge ends in a later term", describe)
    }

    fn expect_leader(&mut self, world: &World, group: GroupId, term: Term, leader: NodeId) -> CheckResult {
        let known = *self.leaders.entry((group, term)).or_insert(leader);
        ensure(
            known == leader || world.cluster.directory[group].is_contested,
            "events name one leader per term",
            || format!("nodes {known} and {leader} in term {term}"),
        )
        .map_err(|broken| broken.in_group(group))
    }
}

fn check_ready(world: &World, at: CoreAt, group: GroupId, term: Term, index: LogIndex) -> CheckResult {
    let Some((core, slot)) = world.replica(world.node_of(at), group) else { return Ok(()) };
    let applied = core.applied(slot);
    // A leader that was deposed in the same turn may have another log by now.
    let next = core.term_at(slot, applied.next()).filter(|_| core.is_leader(slot));
    ensure(
        applied >= index && next.is_none_or(|next| next >= term),
        "a ready leader has applied all earlier terms",
        || {
            format!(
                "ready in term {term} at {index}; it has applied {applied}, and the next entry has {next:?}"
            )
        },
    )
    .map_err(|broken| broken.in_group(group))
}

fn check_lease(world: &World, lease: &HeldLease, changed: &ChangedSlot) -> CheckResult {
    let record = &world.cluster.directory[lease.group];
    ensure(
        !took_over(changed) || changed.now.term <= lease.term,
        "no leader is elected during a lease",
        || format!("term {} has a leader during {lease:?}", changed.now.term),
    )?;
    let children = world.cluster.directory.ids().map(|group| &world.cluster.directory[group]);
    let mut cuts =
        children.filter(|child| child.parent == Some(lease.group)).filter_map(|child| child.cut_at);
    let end = record.removed_at.or_else(|| cuts.find(|cut| *cut > lease.index));
    let end = end.or(record.frozen_at.filter(|freeze| *freeze > lease.index));
    ensure(end.is_none(), "no split or removal commits during a lease", || {
        format!("{end:?} during {lease:?}")
    })
}

impl Observer for Leadership {
    fn name(&self) -> &'static str {
        "leadership"
    }

    fn reported(&mut self, world: &World, at: CoreAt, event: &GroupEvent) -> CheckResult {
        match *event {
            GroupEvent::LeaderInTerm { group, leader, term, .. } if leader.is_some() => {
                self.expect_leader(world, group, term, leader)
            }
            GroupEvent::LeaderReady { group, term, index, .. } => {
                self.expect_leader(world, group, term, world.node_id(at))?;
                self.ready.entry(group).and_modify(|known| *known = term.max(*known)).or_insert(term);
                check_ready(world, at, group, term, index)
            }
            _ => Ok(()),
        }
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        for changed in changed {
            self.check_key_terms(world, at, changed)
                .map_err(|broken| broken.in_group(changed.now.id).on_node(world.node_id(at)))?;
        }
        let leases = world.programs.local.leases.iter().filter(|_| world.setup.shape.leases_hold);
        for lease in leases.filter(|lease| lease.runs(world.now(), &world.cluster.nodes[lease.node])) {
            let Some(changed) = changed.iter().find(|changed| changed.now.id == lease.group) else {
                continue;
            };
            check_lease(world, lease, changed)
                .map_err(|broken| broken.in_group(lease.group).on_node(world.node_id(at)))?;
        }
        Ok(())
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        let call = applied.attempt.and_then(|attempt| world.programs.call_of(attempt));
        let Some(fence) = call.and_then(|call| call.request.term()) else { return Ok(()) };
        let replica = world.replica(world.node_of(at), applied.group);
        let term = replica.and_then(|(core, slot)| core.term_at(slot, applied.index));
        let is_late = self.reshaped.get(&(applied.group, fence)).is_some_and(|at| applied.index > *at);
        ensure(
            term.is_none_or(|term| term == fence) && !is_late,
            "a fenced write is applied only in its term",
            || format!("{:?} is for term {fence}, and entry {} has {term:?}", applied.attempt, applied.index),
        )
        .map_err(|broken| broken.in_group(applied.group).on_node(world.node_id(at)))
    }
}
