//! Enters what cores have committed and applied in the directory of groups.

use logdrive::api::GroupEvent;
use logdrive::core::Slot;
use logdrive_shard::{Intent, Term};

use super::directory::{GroupRecord, Stage};
use super::disaster::Refounding;
use super::node::CoreAt;
use super::state::{Cluster, NO_GROUP};
use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::counts::{Counts, Tally};
use crate::machine::effects::{Cut, Forwarding, Join, Reshape};
use crate::plan::setup::Setup;

const SPLIT_PATHS: [&str; 2] = ["key-value: splits in memory", "key-value: splits on disk"];
const MERGE_PATHS: [&str; 2] = ["key-value: merges in memory", "key-value: merges on disk"];

fn slots_path(cluster: &Cluster, [in_memory, on_disk]: [&'static str; 2]) -> &'static str {
    if cluster.store_factory().is_some() { on_disk } else { in_memory }
}

/// Enters the splits and merges that state machines have applied.
pub(crate) fn note_cuts(cluster: &mut Cluster, reached: &mut Counts) -> CheckResult {
    cluster.directory.cuts.take().into_iter().try_for_each(|reshape| match reshape {
        _ if cluster.disaster.keeps_catalog => Ok(()),
        Reshape::Cut(cut) => note_cut(cluster, reached, cut),
        Reshape::Join(join) => note_join(cluster, reached, join),
    })
}

fn note_cut(cluster: &mut Cluster, reached: &mut Counts, cut: Cut) -> CheckResult {
    let GroupRecord { cut: known, parent, .. } = cluster.directory[cut.child];
    let parent = parent.expect("only the ids of splits are given to `split`");
    // A recovery cuts a parent again where its log ends, and may commit a split that was called off.
    let is_forced = cluster.disaster.has_struck;
    ensure(is_forced || known.is_none_or(|known| known == cut), "a child is cut off at one position", || {
        format!("{known:?}, and now {cut:?}")
    })
    .map_err(|broken| broken.in_group(parent))?;
    if known.is_none() {
        cluster.directory.on_cut(parent, cut);
        reached.tally("groups split");
        reached.tally_by(slots_path(cluster, SPLIT_PATHS), (cut.forwarding == Forwarding::Upwards).into());
    }
    Ok(())
}

fn note_join(cluster: &mut Cluster, reached: &mut Counts, join: Join) -> CheckResult {
    let known = cluster.directory[join.right].joined;
    // A recovery may commit a merge that a later leader had overwritten, and then repeated elsewhere in its log.
    let is_forced = cluster.disaster.refoundings.contains_key(&join.left);
    ensure(
        is_forced || known.is_none_or(|known| known == join),
        "a group is absorbed once, at one position",
        || format!("{known:?}, and now {join:?}"),
    )
    .map_err(|broken| broken.in_group(join.left))?;
    if known.is_none() {
        cluster.directory.on_join(join);
        reached.tally("groups merged");
        reached.tally_by("groups merged in place", join.is_in_place.into());
        let has_slots =
            cluster.directory[join.right].cut.is_some_and(|cut| cut.forwarding == Forwarding::Upwards);
        reached.tally_by(slots_path(cluster, MERGE_PATHS), has_slots.into());
        let is_apart = |node| cluster.home(node, join.left).0 != cluster.home(node, join.right).0;
        reached.tally_by("groups merged across cores", (0..cluster.nodes.len()).any(is_apart).into());
    } else if !cluster.directory[join.left].joins.contains(&join) {
        cluster.directory[join.left].joins.push(join);
    }
    Ok(())
}

/// Takes a core's events, if the run needs them. The first call makes the core keep them.
pub(crate) fn take_events(setup: &Setup, cluster: &mut Cluster, at: CoreAt) -> Vec<GroupEvent> {
    let live =
        cluster.cores[at.0].live.as_mut().filter(|_| setup.shape.is_dynamic || setup.shape.has_programs);
    live.map_or_else(Vec::new, |live| live.core.take_group_events())
}

/// Enters the children that have first committed since a core's last turn. A clean stop saves that, and the start shows no change.
pub(crate) fn note_children_at_close(setup: &Setup, cluster: &mut Cluster, at: CoreAt) {
    let Some(live) = cluster.cores[at.0].live.as_ref().filter(|_| setup.shape.is_dynamic) else { return };
    let mut groups = Vec::new();
    live.core.slot_list(&mut groups);
    for (slot, now) in (0..).map(Slot).zip(groups).filter(|(_, now)| now.id != NO_GROUP) {
        if live.core.term_at(slot, now.commit) > Some(Term(1))
            && cluster.directory[now.id].stage == Stage::CutOff
        {
            cluster.directory.advance(now.id, Stage::Established);
        }
    }
}

/// Enters what a core's groups have committed.
pub(crate) fn note_stages(
    setup: &Setup,
    cluster: &mut Cluster,
    reached: &mut Counts,
    at: CoreAt,
    changed: &[ChangedSlot],
    events: &[GroupEvent],
) {
    let Some(live) = cluster.cores[at.0].live.as_mut().filter(|_| setup.shape.is_dynamic) else { return };
    let (core, directory) = (&mut live.core, &mut cluster.directory);
    let (mut established, mut removed) = (0, 0);
    for &ChangedSlot { slot, now, .. } in changed {
        // The first snapshot of a child has term 1.
        let initial_term = Term(directory[now.id].parent.is_some().into());
        if core.term_at(slot, now.commit) > Some(initial_term) {
            established += u64::from(directory.advance(now.id, Stage::Established));
        }
        let (membership, index) = core.committed_membership(slot);
        if index <= now.commit {
            removed += u64::from(directory.on_committed(now.id, index, membership));
        }
    }
    // The next configuration may be appended in the turn that commits one.
    for event in events {
        if let GroupEvent::Members { group, index, membership } = event {
            removed += u64::from(directory.on_committed(*group, *index, membership));
        }
    }
    reached.tally_by("groups established", established);
    reached.tally_by("groups removed", removed);
}

/// Enters the splits that a start finds committed. A clean stop may have committed one after its last turn.
pub(crate) fn note_splits_at_start(cluster: &mut Cluster, at: CoreAt) {
    let Some(live) = &cluster.cores[at.0].live else { return };
    for (slot, summary) in (0..).zip(&live.summaries) {
        let (membership, index) = live.core.committed_membership(Slot(slot));
        if let Some(Intent::Split { child, .. }) = membership.intent().filter(|_| index <= summary.commit) {
            cluster.directory[*child].cut_at.get_or_insert(index);
        }
    }
}

/// Enters the refoundings that a turn has committed, and returns their slots.
pub(crate) fn note_refoundings(
    cluster: &mut Cluster,
    at: CoreAt,
    changed: &[ChangedSlot],
) -> Vec<ChangedSlot> {
    let Some(live) = cluster.cores[at.0].live.as_ref().filter(|_| cluster.disaster.has_struck) else {
        return Vec::new();
    };
    let is_new = |changed: &&ChangedSlot| {
        let (membership, _) = live.core.committed_membership(changed.slot);
        let Some(&Intent::Refound { index: restart, .. }) = membership.intent() else { return false };
        let known = cluster.disaster.refoundings.insert(changed.now.id, Refounding { at, restart });
        known.is_none_or(|known| (known.at, known.restart) != (at, restart))
    };
    changed.iter().filter(is_new).copied().collect()
}
