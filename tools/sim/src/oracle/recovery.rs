//! A recovery continues from a survivor's log, as it was, and keeps whatever a survivor knows to be committed. It leaves groups alone
//! that have a majority.

use std::collections::BTreeMap;

use logdrive::core::Slot;
use logdrive_shard::{GroupId, LogIndex, NodeId, Term};

use crate::check::{ChangedSlot, CheckResult, ensure, took_over};
use crate::cluster::node::{CoreAt, SimCore};
use crate::workload::ops::ClientOpKind;
use crate::world::state::{Observer, World};

/// Checks which logs are committed by force.
#[derive(Default)]
pub(super) struct Recovery {
    /// Each replica's end when it was last seen without a fence.
    ends: BTreeMap<(GroupId, CoreAt), (LogIndex, Option<Term>)>,
    leaders: BTreeMap<(GroupId, Option<u32>, Term), CoreAt>,
    /// The term that each fenced replica was last seen in.
    fenced_in: BTreeMap<(GroupId, CoreAt), Term>,
}

/// The other running replicas of a group.
fn others(world: &World, at: CoreAt, group: GroupId) -> impl Iterator<Item = (usize, &SimCore, Slot)> {
    let nodes = (0..world.nodes()).filter(move |node| *node != world.node_of(at));
    nodes.filter_map(move |node| world.replica(node, group).map(|(core, slot)| (node, core, slot)))
}

impl Recovery {
    fn note_end(&mut self, core: &SimCore, at: CoreAt, slot: Slot) -> CheckResult {
        let (group, raft) = (core.group_of(slot), core.group_status(slot).raft);
        let end = (raft.last, core.term_at(slot, raft.last));
        let is_fenced = raft.lost.log.is_some_and(|floor| floor.term == raft.term && floor.index.0 > 1 << 32);
        let was_fenced = is_fenced && self.fenced_in.insert((group, at), raft.term) == Some(raft.term);
        // Only the refounding itself appends in the term of a fence. A crash may take back what was not durable.
        if end.1 == Some(raft.term) && is_fenced {
            return Ok(());
        }
        // An empty child may still get its first state from its parent. Every other log continues that one.
        let before = self.ends.insert((group, at), end).filter(|before| was_fenced && before.0 > LogIndex(0));
        ensure(before.is_none_or(|before| before.0 >= end.0), "a fenced log does not grow", || {
            format!("{end:?} after {before:?}")
        })
    }
}

impl Observer for Recovery {
    fn name(&self) -> &'static str {
        "recovery"
    }

    fn outlasts_recovery(&self) -> bool {
        true
    }

    fn opened(&mut self, _: &World, at: CoreAt) -> CheckResult {
        self.fenced_in.retain(|key, _| key.1 != at);
        self.ends.retain(|key, _| key.1 != at);
        Ok(())
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        for &ChangedSlot { slot, now, .. } in changed.iter().filter(|changed| took_over(changed)) {
            // A catalog that goes on may give the id of a lost group to a new one.
            let reuses_ids = world.plan().has_rows() || world.cluster.disaster.keeps_catalog;
            let creation = world.core(at).filter(|_| reuses_ids).map(|core| core.creation_id(slot));
            let first = *self.leaders.entry((now.id, creation, now.term)).or_insert(at);
            ensure(first == at, "one leader per term", || format!("term {}", now.term))
                .map_err(|broken| broken.in_group(now.id))?;
        }
        let Some(core) = world.core(at).filter(|_| world.cluster.disaster.has_struck) else {
            return Ok(());
        };
        changed.iter().try_for_each(|changed| {
            let noted = self.note_end(core, at, changed.slot);
            noted.map_err(|broken| broken.in_group(changed.now.id).on_node(world.node_id(at)))
        })
    }

    fn answered(&mut self, world: &World, attempt: u64, _: &[u8]) -> CheckResult {
        let (group, history) = (world.group_of_attempt(attempt), world.client_history());
        let Some(refounding) = world.cluster.disaster.refoundings.get(&group) else { return Ok(()) };
        let opened = world.clients.session_opened_at(&world.history, attempt);
        let is_old = history.op_of(attempt).kind == ClientOpKind::InSession
            && opened.is_some_and(|opened| opened < refounding.restart);
        let answer = history.attempts[attempt as usize].answer.and_then(Result::ok);
        ensure(!is_old || answer.is_none_or(|index| index < refounding.restart), "old sessions end", || {
            format!("attempt {attempt} ran at {answer:?}")
        })
        .map_err(|broken| broken.in_group(group))
    }

    fn refounded(&mut self, world: &World, at: CoreAt, changed: &ChangedSlot) -> CheckResult {
        let (Some(core), ChangedSlot { slot, now, .. }) = (world.core(at), *changed) else { return Ok(()) };
        let holds = |index: LogIndex, term| {
            index <= now.last && core.term_at(slot, index).is_none_or(|own| Some(own) == term)
        };
        if let Some(&(last, term)) = self.ends.get(&(now.id, at)) {
            let is_whole = holds(last, term) && core.term_at(slot, last.next()) == Some(now.term);
            ensure(is_whole, "a recovered log is its survivor's log", || {
                format!("it ended at {last} of {term:?}")
            })?;
        }
        for (node, other, slot) in others(world, at, now.id) {
            let raft = other.group_status(slot).raft;
            let describe = || format!("node {} has {raft:?}", node + 1);
            // A state that was set aside has committed the end of its own log for that.
            let is_usable = other.apply_failure(slot).is_none()
                && !world.disk_lied(node)
                && !world.cluster.disaster.set_aside.contains(&(now.id, node));
            ensure(
                !is_usable
                    || raft.commit == LogIndex(0)
                    || holds(raft.commit, other.term_at(slot, raft.commit)),
                "a recovery keeps what a survivor knows to be committed",
                describe,
            )?;
            let is_member = other.replica(slot).0.is_some() && raft.last > LogIndex(0);
            ensure(
                !is_member || raft.term >= now.term,
                "all survivors stand still before one is chosen",
                describe,
            )?;
        }
        // The chosen replica has forgotten its old voters, and a survivor with a stale configuration proves nothing.
        let is_whole = |node: NodeId| {
            !world.cluster.disaster.lost.contains(&node) && !world.disk_lied(node.0 as usize - 1)
        };
        let newest = others(world, at, now.id).find(|(_, other, slot)| {
            let (last, commit) = (other.group_status(*slot).raft.last, other.group_status(*slot).raft.commit);
            let is_equal = self.ends.get(&(now.id, at)) == Some(&(last, other.term_at(*slot, last)));
            is_equal && last > LogIndex(0) && other.membership(*slot).1 <= commit
        });
        let members = newest.map(|(_, other, slot)| other.membership(slot).0);
        ensure(
            members.is_none_or(|members| !members.members().all(is_whole)),
            "a group without a lost member is left alone",
            || format!("{members:?}"),
        )
    }
}
