//! Checking against the groups' own states that a cut has every key exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::GroupId;

use super::api::{BackupError, Obstacle};
use super::census::Nodes;
use super::roll::{Present, Roll};
use crate::api::is_system_group;
use crate::archive::{Completeness, Misfit, Proof, Spans, misfits};
use crate::ask::{Place, ask_if_known, long_ended};
use crate::mutant;
use crate::transport::Transport;
use crate::wire::ended::LEVEL_WITH_ENDED_IDS;
use crate::wire::maintenance::backup::{Inspect, Inspected};
use crate::wire::maintenance::common::Held;

const PATIENCE: Duration = Duration::from_secs(2);
/// The bounds of the pause while states apply their last split or merge, or their stores are asked. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Asks about each group at one place. A group is left out if it has no answer, and is `None` if the build there cannot give one.
pub(super) fn inspect(
    transport: &mut dyn Transport,
    groups: impl Iterator<Item = (GroupId, Place)>,
    wants_keys: bool,
) -> BTreeMap<GroupId, Option<Inspected>> {
    let mut questions = BTreeMap::<Place, Inspect>::new();
    groups.for_each(|(group, place)| questions.entry(place).or_default().groups.push((group.0, wants_keys)));
    let (questions, mut found) = (Vec::from_iter(questions), BTreeMap::new());
    for ((_, asked), answer) in questions.iter().zip(ask_if_known(transport, &questions, PATIENCE)) {
        match answer {
            Ok(Some(all)) => found.extend(all.into_iter().map(|one| (GroupId(one.group), Some(one)))),
            Ok(None) => found.extend(asked.groups.iter().map(|(group, _)| (GroupId(*group), None))),
            Err(_) => {}
        }
    }
    found
}

/// `roll` is that of a cut. Only a lenient proof may be of a partial backup.
pub(super) fn prove(
    transport: &mut dyn Transport,
    nodes: &Nodes,
    roll: &mut Roll,
    is_lenient: bool,
) -> Result<Proof, BackupError> {
    let (mut spans, keyless) = read_states(transport, roll);
    let present: BTreeSet<GroupId> = roll.present.iter().map(|group| group.key.group).collect();
    let has_all_keys = present.iter().all(|group| is_system_group(*group) || spans.contains_key(group));
    if nodes.level >= LEVEL_WITH_ENDED_IDS {
        let named = spans.values().map(|span| GroupId(span.next)).chain(nodes.down.iter().copied());
        let roots = roll.present.iter().filter_map(|it| Some(it.key.decode_origin()?.parent?.root));
        let unknown =
            named.chain(roots).filter(|it| it.0 > 0 && !present.contains(it) && !roll.ended.contains(it));
        let ended = long_ended(transport, &nodes.answering(), unknown.collect());
        roll.ended.extend(ended);
    }
    let is_accounted_for = |group: &GroupId| present.contains(group) || roll.ended.contains(group);
    if !has_all_keys {
        let down = nodes.down.iter().filter(|group| !is_accounted_for(group) && !is_system_group(**group));
        roll.missing.extend(down.map(|group| (*group, Obstacle::NoReplica)));
    }
    // Only a program without the catalog may remove a group that has keys, or give one up in a recovery.
    let is_intended = |missing: GroupId| {
        !present.iter().any(|group| is_system_group(*group))
            && nodes.down.is_empty()
            && (roll.ended.contains(&missing) || !nodes.recoveries.is_empty() || missing == GroupId(0))
    };
    let found = misfits(roll.present.iter().map(|group| &group.key), &spans);
    let mut without_first_keys = Vec::new();
    for misfit in
        found.into_iter().filter(|_| roll.missing.values().all(Obstacle::is_lack)).collect::<Vec<_>>()
    {
        let (group, obstacle) = match misfit {
            Misfit::Gap { below, missing } if is_intended(missing) || mutant::BACKUP_IGNORES_KEYS.on() => {
                below.and_then(|below| spans.get_mut(&below)).into_iter().for_each(|span| span.next = 0);
                without_first_keys.extend(below.is_none().then_some(missing.0));
                continue;
            }
            Misfit::Gap { missing, .. } => (missing, Obstacle::Gap),
            Misfit::Overlap { group, upper } => (group, Obstacle::Overlap { upper }),
        };
        roll.missing.entry(group).or_insert(obstacle);
    }
    let knows_all_groups =
        has_all_keys && keyless.is_some_and(|keyless| keyless.iter().all(is_accounted_for));
    let too_few = || BackupError::TooFewNodes { silent_nodes: roll.silent_nodes.clone() };
    let lacks = match roll.error().or_else(|| (roll.may_hide_groups && !knows_all_groups).then(too_few)) {
        Some(error) => Some(error.lack().filter(|_| is_lenient).ok_or(error)?),
        None => None,
    };
    let completeness = match lacks {
        Some(_) => Completeness::Partial,
        None if has_all_keys => Completeness::Keys,
        None => Completeness::Lineage,
    };
    Ok(Proof {
        completeness,
        lacks,
        recoveries: nodes.recoveries.clone(),
        is_left_out: nodes.is_left_out,
        spans,
        without_first_keys,
        program: transport.program(),
    })
}

/// The groups' keys at the cut, and what a directory among them lists besides. Keys change only with a configuration, so the leader's
/// state still shows them unless one has followed the cut. A group for which that fails is added to the missing ones.
fn read_states(transport: &mut dyn Transport, roll: &mut Roll) -> (Spans, Option<Vec<GroupId>>) {
    let (mut spans, mut keyless) = (Spans::new(), None);
    let (mut open, mut pause): (Vec<&Present>, _) = (roll.present.iter().collect(), PAUSE_MIN);
    while !open.is_empty() {
        let mut found = inspect(transport, open.iter().map(|group| (group.key.group, group.leader)), true);
        open.retain(|&Present { key, last, .. }| {
            match found.remove(&key.group).map(|it| it.map(|it| (it.configured_at <= *last, it.held))) {
                Some(None | Some((_, Held::Unknown))) => {}
                Some(Some((_, Held::Directory(groups)))) => {
                    keyless = Some(groups.into_iter().map(GroupId).collect())
                }
                Some(Some((true, Held::Keys(span)))) => _ = spans.insert(key.group, span),
                Some(Some((true, _))) if pause <= PAUSE_MAX => return true,
                _ => _ = roll.missing.insert(key.group, Obstacle::Unconfirmed),
            }
            false
        });
        if !open.is_empty() {
            transport.sleep(pause);
            pause *= 2;
        }
    }
    (spans, keyless)
}

#[cfg(test)]
mod tests {
    use logdrive_shard::{Moment, NodeId};

    use super::*;
    use crate::api::SYSTEM_GROUPS;
    use crate::archive::GroupKey;
    use crate::ids::CoreId;
    use crate::transport::TransportError;
    use crate::wire::maintenance::backup::HaveEnded;
    use crate::wire::maintenance::common::Span;
    use crate::wire::maintenance::{Question, encode};

    /// One core, whose group 1 ends where group 2 began.
    struct Core;

    impl Transport for Core {
        fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
            Ok(vec![NodeId(1)])
        }

        fn exchange(
            &mut self,
            requests: Vec<(NodeId, Vec<u8>)>,
            _: Duration,
        ) -> Vec<Result<Vec<u8>, TransportError>> {
            if requests[0].1[1] == HaveEnded::KIND {
                return vec![Ok(encode(&vec![2_u64]))];
            }
            let span = Span { end: Some(b"m".to_vec()), next: 2, ..Span::default() };
            let inspected = |(group, held)| Inspected {
                group,
                commit: 9,
                configured_at: 5,
                held,
                fresh_bytes: 0,
                is_estimate: false,
            };
            let all = [(1, Held::Keys(span)), (SYSTEM_GROUPS.start, Held::Directory(Vec::new()))];
            vec![Ok(encode(&Vec::from(all.map(inspected))))]
        }

        fn sleep(&mut self, _: Duration) {}

        fn now(&self) -> Moment {
            Moment(0)
        }

        fn unix_ms(&self) -> u64 {
            0
        }
    }

    fn roll(groups: &[u64], last: u64) -> Roll {
        let present = |group: &u64| {
            let key = GroupKey { group: GroupId(*group), origin: Vec::new() };
            Present { key, term: 1, last, commit: last, leader: (NodeId(1), CoreId(0)), sources: Vec::new() }
        };
        let (present, ended) = (groups.iter().map(present).collect(), [GroupId(2)].into());
        Roll { present, missing: BTreeMap::new(), ended, silent_nodes: Vec::new(), may_hide_groups: false }
    }

    fn proof(groups: &[u64], last: u64, is_lenient: bool) -> Result<Proof, BackupError> {
        prove(&mut Core, &Nodes::default(), &mut roll(groups, last), is_lenient)
    }

    #[test]
    fn removed_range_is_no_gap_once_its_tombstones_are_gone() {
        let mut nodes = Nodes::of(NodeId(1));
        let roll = || Roll { ended: BTreeSet::new(), ..roll(&[1], 9) };
        assert!(prove(&mut Core, &nodes, &mut roll(), false).is_err());
        nodes.level = LEVEL_WITH_ENDED_IDS;
        assert_eq!(prove(&mut Core, &nodes, &mut roll(), false).unwrap().completeness, Completeness::Keys);
    }

    #[test]
    fn gap_beside_the_catalog_makes_a_backup_partial() {
        let groups = [1, SYSTEM_GROUPS.start];
        assert!(proof(&groups, 9, false).is_err_and(|error| error.has(|it| *it == Obstacle::Gap)));
        assert_eq!(proof(&groups, 9, true).unwrap().completeness, Completeness::Partial);
    }

    #[test]
    fn range_that_a_program_has_removed_is_no_gap() {
        let proof = proof(&[1], 9, false).unwrap();
        assert_eq!((proof.completeness, proof.spans[&GroupId(1)].next), (Completeness::Keys, 0));
    }

    #[test]
    fn configuration_after_the_cut_proves_nothing() {
        assert!(proof(&[1], 4, true).is_err_and(|error| error.has(|it| *it == Obstacle::Unconfirmed)));
    }
}
