//! Splits, merges and removals: each key is in exactly one group at any position, a parent keeps what its child needs, and a removed
//! or absorbed group serves nothing.

use std::collections::BTreeSet;

use logdrive::api::Error;
use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, LogIndex};

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::node::CoreAt;
use crate::cluster::state::carries;
use crate::machine::commands::Applied;
use crate::machine::journal::lock;
use crate::workload::ops::{ClientOpKind, counter_of};
use crate::world::state::{Observer, World};

/// Checks the creation, splitting, merging and removal of groups.
#[derive(Default)]
pub(super) struct GroupLifecycle {
    /// The attempts that went to a group after another had committed to absorbing it.
    late: BTreeSet<u64>,
}

fn check_slot(world: &World, at: CoreAt, changed: &ChangedSlot) -> CheckResult {
    let Some(core) = world.core(at) else { return Ok(()) };
    let ChangedSlot { slot, now, .. } = *changed;
    let record = &world.cluster.directory[now.id];
    let (membership, index) = core.membership(slot);
    let (home, _) = world.home(world.node_of(at), now.id);
    ensure(home == at, "a group is on one core of a node", || format!("it is on core {}", core.id().0))?;
    let is_empty = now.last == LogIndex(0) && core.machine().count(slot.0) == 0;
    ensure(core.replica(slot).0.is_some() || is_empty, "a slot without a replica holds no data", || {
        format!("{now:?}")
    })?;
    if let Some(left) = membership.merged_into() {
        ensure(
            record.successor.is_some_and(|it| it.0 == left),
            "a group is merged only once it is absorbed",
            || format!("at {index}; {record:?}"),
        )?;
    } else if membership.is_removal() {
        ensure(record.is_removal_requested, "a group is removed only on request", || format!("at {index}"))?;
    }
    if record.parent.is_some() && now.last > LogIndex(0) {
        let is_own_cut = record.cut_at == Some(now.last)
            && membership.learning_copies().any(|copy| copy == world.node_id(at));
        world.mark("children cut by copies", is_own_cut);
        ensure(
            record.cut_at.is_some_and(|cut| now.last >= cut),
            "a child's log begins at its split",
            || format!("it ends at {}, and the split is at {:?}", now.last, record.cut_at),
        )?;
    }
    if let Some(child) = record.children.last().map(|cut| &world.cluster.directory[cut.child])
        && let Some(cut) = child.cut_at.filter(|_| child.stage == Stage::CutOff)
    {
        // Until the cut is committed here, a later configuration may be left over from a deposed leader.
        let is_ended = index > cut && now.commit >= cut;
        ensure(!is_ended, "a split ends only when the child has committed an entry", || {
            format!("{cut} is followed by {index}")
        })?;
        let snapshot = core.snapshot_status(slot).index;
        // A machine on disk makes its own copy of the child durable first. A learner that is no copy has no share in the
        // child, and its store is sent to nobody.
        let is_stored_learner =
            world.cluster.store_factory().is_some() && !membership.shares_child_with(world.node_id(at));
        let copy = child
            .cut
            .and_then(|cut| world.replica(world.node_of(at), cut.child))
            .filter(|_| world.cluster.store_factory().is_some());
        // A damaged log may have lost the origin of that copy.
        let may_have_lost_copy =
            world.cluster.store_factory().is_some() && world.disk_lied(world.node_of(at));
        // A fork in place puts the copy into the commit of the split, so the same sync covers both before the core hears of it.
        let journal = &world.cluster.nodes[world.node_of(at)].journal;
        let is_forked_in_place =
            || copy.and(child.cut).is_some_and(|cut| lock(journal).has_forked_in_place(cut.child));
        world.mark("stores of learners synced past a split", is_stored_learner && snapshot >= cut);
        ensure(
            snapshot < cut
                || may_have_lost_copy
                || is_stored_learner
                || is_forked_in_place()
                || copy.is_some_and(|(core, copy)| core.snapshot_status(copy).index >= cut),
            "a parent keeps the log that its child needs",
            || format!("snapshot {snapshot} covers the split at {cut}"),
        )?;
    }
    Ok(())
}

fn check_answer(world: &World, group: GroupId, attempt: u64, reply: &[u8], is_late: bool) -> CheckResult {
    let (record, history) = (&world.cluster.directory[group], world.client_history());
    let (op, what) = (history.op_of(attempt), history.attempts[attempt as usize]);
    let Some((key, _)) = op.key else { return Ok(()) };
    let describe = || format!("attempt {attempt} on key {key}: {:?}; {record:?}", what.answer);
    match what.answer {
        Some(Err(Error::Moved { group })) => {
            ensure(record.forwards(key, group), "`Moved` names the group that took the key", describe)
        }
        Some(Err(Error::UnknownSession { .. })) => {
            let mut line =
                std::iter::successors(Some(record), |it| Some(&world.cluster.directory[it.parent?]));
            let may_have_ended = world.clients.session_opened_at(&world.history, attempt).is_none()
                || (world.clients.is_in_old_session(&world.history, attempt)
                    && line.any(|it| !it.joins.is_empty()));
            ensure(may_have_ended, "sessions continue in both halves", describe)
        }
        Some(Ok(_)) => {
            let is_late = is_late || record.removed_after_ops.is_some_and(|ops| what.op >= ops);
            ensure(
                !is_late || op.kind == ClientOpKind::ReadLocal,
                "a removed group serves nothing",
                describe,
            )?;
            let before_last = counter_of(reply).and_then(|commands| commands.checked_sub(1));
            // A repeated command is answered with the counter of the group that ran it.
            let may_be_repeat = op.kind == ClientOpKind::InSession && world.plan().has_merges();
            let is_owner = before_last.is_none_or(|commands| record.owned_at(commands).contains(&key));
            ensure(is_owner || may_be_repeat, "a key is served only by the group that has it", describe)
        }
        _ => Ok(()),
    }
}

impl Observer for GroupLifecycle {
    fn name(&self) -> &'static str {
        "group lifecycle"
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        changed.iter().try_for_each(|changed| {
            check_slot(world, at, changed)
                .map_err(|broken| broken.in_group(changed.now.id).on_node(world.node_id(at)))
        })
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        let record = &world.cluster.directory[applied.group];
        let key = applied.attempt.and_then(|attempt| world.client_history().op_of(attempt).key);
        let is_owner = key.is_some_and(|(key, _)| record.owned_at(applied.place).contains(&key));
        // The replay checks the keys of a user's machine, and the catalog has none.
        let is_owner = is_owner || world.clients.user().is_some() || applied.group == CATALOG;
        // The programs of a run with rows encode their own commands, which `by_key` follows.
        let is_owner = is_owner || (world.setup.shape.has_rows && key.is_none());
        let is_late = record.removed_at.is_some_and(|removal| applied.index > removal)
            || record.joined.is_some_and(|join| applied.place >= join.taken.0);
        let describe = || format!("{key:?} at {}; {record:?}", applied.index);
        ensure(is_owner, "a command is applied only by the group that has its key", describe)
            .and_then(|()| ensure(!is_late, "no command follows a removal", describe))
            .map_err(|broken| broken.in_group(applied.group).on_node(world.node_id(at)))
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        for (address, _) in frame.vote_requests() {
            let Some(group) =
                world.addressee(to, address).filter(|group| world.cluster.directory[*group].is_contested)
            else {
                continue;
            };
            // A node that has restarted may have lost a binding that was not durable, and made another.
            let receiver = world
                .replica(world.node_of(to), group)
                .filter(|_| world.cluster.nodes[world.node_of(to)].boot == frame.receiver_boot());
            let is_same = receiver.is_none_or(|(core, slot)| carries(address, core.creation_id(slot)));
            ensure(is_same, "groups with one id and different origins never talk", || {
                format!("to node {}", world.node_id(to))
            })
            .map_err(|broken| broken.in_group(group).on_node(world.node_id(from)))?;
        }
        Ok(())
    }

    fn asked(&mut self, world: &World, attempt: u64) -> CheckResult {
        if world.cluster.directory[world.group_of_attempt(attempt)].successor.is_some() {
            self.late.insert(attempt);
        }
        Ok(())
    }

    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        let group = world.group_of_attempt(attempt);
        check_answer(world, group, attempt, reply, self.late.remove(&attempt))
            .map_err(|broken| broken.in_group(group))
    }
}
