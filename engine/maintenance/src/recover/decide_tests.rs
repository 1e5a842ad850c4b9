//! The choice of a survivor, and of the splits that it missed.

use super::*;
use crate::ids::CoreId;
use crate::wire::groups::GroupOrigin;
use crate::wire::maintenance::common::{Held, Span};
use crate::wire::maintenance::recovery::{Details, ReplicaReport};

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
const PARENT: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(100);
const GRANDCHILD: GroupId = GroupId(101);
const ABSORBER: GroupId = GroupId(102);
const RESERVED_AT: LogIndex = LogIndex(20);

fn five_voters() -> Membership {
    Membership::founding(&[1, 2, 3, 4, 5].map(NodeId)).unwrap()
}

/// `terms`: the commit index and the ends of the later terms, each as (term, index).
fn survivor(node: u32, terms: &[(u64, u64)], intent: Option<Intent>) -> Survivor {
    let membership = five_voters().with_intent(intent).encode();
    let report =
        ReplicaReport { number: 1, lowest: 1, terms: terms.to_vec(), membership, ..Default::default() };
    Survivor::new((NodeId(node), CoreId(0)), report)
}

fn child_key(child: GroupId, parent: GroupId, index: LogIndex) -> GroupKey {
    let parent = Some(Parent { group: parent, root: PARENT, index, argument_crc: crc32c::crc32c(b"m") });
    let mut origin = Vec::new();
    GroupOrigin::new(five_voters().voters(), &[], parent).encode(&mut origin);
    (child, origin)
}

fn census_of(groups: Vec<(GroupKey, Vec<Survivor>)>) -> Census {
    let mut census = Census { groups: groups.into_iter().collect(), ..Census::default() };
    for (key, survivors) in &mut census.groups {
        survivors.iter_mut().for_each(|survivor| survivor.report.group = key.0.0);
    }
    census
}

fn plan(
    groups: Vec<(GroupKey, Vec<Survivor>)>,
    options: &RecoverOptions,
) -> Result<RecoveryPlan, RecoverError> {
    let mut census = census_of(groups);
    census.give_up(|key| options.give_up.contains(&key.0));
    decide(&census, &BTreeSet::new(), &NODES, options).map(|decision| decision.plan)
}

fn plan_one(survivors: Vec<Survivor>) -> GroupRecovery {
    plan(vec![((PARENT, Vec::new()), survivors)], &RecoverOptions::new(&[])).unwrap().groups.remove(0)
}

fn plan_split(
    parent: Survivor,
    child: Survivor,
    options: &RecoverOptions,
) -> Result<RecoveryPlan, RecoverError> {
    plan(
        vec![((PARENT, Vec::new()), vec![parent]), (child_key(CHILD, PARENT, RESERVED_AT), vec![child])],
        options,
    )
}

#[test]
fn applied_entry_beats_a_newer_uncommitted_one() {
    let planned = plan_one(vec![survivor(1, &[(2, 2)], None), survivor(2, &[(1, 1), (3, 2)], None)]);
    assert_eq!((planned.node, planned.voters), (NodeId(1), NODES.to_vec()));
}

#[test]
fn uncommitted_tail_is_kept() {
    let planned = plan_one(vec![survivor(1, &[(2, 5)], None), survivor(2, &[(1, 1), (2, 9)], None)]);
    assert_eq!((planned.node, planned.commit, planned.last), (NodeId(2), LogIndex(5), LogIndex(9)));
}

#[test]
fn hindered_survivor_yields_only_to_an_equal_one_or_on_request() {
    let mut best = survivor(1, &[(2, 9)], None);
    best.report.problem = Some("its store is damaged".into());
    assert_eq!(plan_one(vec![best.clone(), survivor(2, &[(2, 9)], None)]).node, NodeId(2));
    let groups = || vec![((PARENT, Vec::new()), vec![best.clone(), survivor(2, &[(2, 5)], None)])];
    let mut options = RecoverOptions::new(&[]);
    let planned = plan(groups(), &options).unwrap();
    assert_eq!((planned.hindered[0].node, planned.groups), (NodeId(1), Vec::new()));
    options.give_up = vec![PARENT];
    let planned = plan(groups(), &options).unwrap().groups.remove(0);
    assert_eq!((planned.node, planned.commit, planned.last), (NodeId(2), LogIndex(9), LogIndex(5)));
}

/// A survivor that has applied its whole log, and knows these nodes to be quarantined.
fn knowing(node: u32, applied: u64, nodes: &[u32]) -> Survivor {
    let details = Details { applied, quarantined: nodes.to_vec(), ..Details::default() };
    Survivor { details, ..survivor(node, &[(2, applied)], None) }
}

#[test]
fn quarantined_survivor_yields_to_any_sound_one() {
    let planned = plan_one(vec![knowing(1, 9, &[1]), knowing(2, 5, &[])]);
    assert_eq!((planned.node, planned.commit, planned.last), (NodeId(2), LogIndex(9), LogIndex(5)));
    assert_eq!(planned.quarantined, [NodeId(1)]);
    let unaware = survivor(1, &[(2, 4), (2, 9)], None);
    assert_eq!(plan_one(vec![unaware, knowing(2, 5, &[1])]).node, NodeId(2));
    let planned = plan_one(vec![knowing(1, 9, &[1, 2, 3]), knowing(2, 5, &[])]);
    assert_eq!((planned.node, planned.quarantined), (NodeId(1), NODES.to_vec()));
}

#[test]
fn quarantine_that_has_ended_is_ignored() {
    let planned = plan_one(vec![knowing(1, 9, &[]), knowing(2, 5, &[1])]);
    assert_eq!((planned.node, planned.quarantined), (NodeId(1), Vec::new()));
}

#[test]
fn merge_that_only_a_quarantined_survivor_has_made_does_not_end_the_right_group() {
    let mut merged = knowing(1, 40, &[1]);
    merged.report.absorbed = vec![(CHILD.0, 30)];
    let mut behind = knowing(2, 25, &[]);
    behind.report.committed_membership = 21;
    let right = (child_key(CHILD, PARENT, RESERVED_AT), vec![knowing(2, 25, &[])]);
    let planned = plan(vec![((PARENT, Vec::new()), vec![merged, behind]), right], &RecoverOptions::new(&[]));
    assert!(planned.unwrap().groups.iter().map(|it| (it.group, it.node.0)).eq([(PARENT, 2), (CHILD, 2)]));
}

#[test]
fn parent_keeps_a_lost_childs_keys_up_to_its_living_descendant() {
    let groups = vec![
        ((PARENT, Vec::new()), vec![survivor(1, &[(2, 10)], None)]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![survivor(2, &[(0, 0)], None)]),
        (child_key(GRANDCHILD, CHILD, LogIndex(30)), vec![survivor(2, &[(2, 40)], None)]),
    ];
    let mut options = RecoverOptions::new(&[]);
    options.split_argument = Box::new(|_, _, _| Some(b"m".to_vec()));
    assert_eq!(plan(groups, &options).unwrap().groups[0].cuts, [GRANDCHILD]);
}

fn tombstone(end: Option<Intent>) -> Survivor {
    let retired_by = end.map(|end| (35, five_voters().with_intent(Some(end)).encode()));
    let report = ReplicaReport { lowest: 2, terms: vec![(0, 0)], retired_by, ..Default::default() };
    Survivor::new((NodeId(1), CoreId(0)), report)
}

/// The cuts of `PARENT`, if only `GRANDCHILD` and the `known` groups can say where they begin.
fn cuts_of(
    parent: Survivor,
    relatives: Vec<(GroupKey, Vec<Survivor>)>,
    known: &'static [GroupId],
) -> Result<Vec<GroupId>, RecoverError> {
    let mut options = RecoverOptions::new(&[]);
    options.discard_lost_groups = true;
    options.split_argument =
        Box::new(|_, child, _| (child == GRANDCHILD || known.contains(&child)).then(|| b"m".to_vec()));
    let grandchild = (child_key(GRANDCHILD, CHILD, LogIndex(25)), vec![survivor(2, &[(2, 40)], None)]);
    let groups = [((PARENT, Vec::new()), vec![parent]), grandchild];
    Ok(plan(groups.into_iter().chain(relatives).collect(), &options)?.groups.remove(0).cuts)
}

#[test]
fn lost_parent_is_cut_at_the_living_descendant_of_an_ended_child() {
    let (merged, kept) = (tombstone(Some(MERGED)), survivor(2, &[(2, 32)], Some(MERGED)));
    let untraced = GroupId(99);
    for parent in [PARENT, untraced] {
        let removed = tombstone(Some(Intent::Remove));
        for child in [vec![merged.clone()], vec![merged.clone(), kept.clone()], vec![removed]] {
            let child = vec![(child_key(CHILD, parent, RESERVED_AT), child)];
            assert_eq!(cuts_of(tombstone(None), child, &[]).unwrap(), [GRANDCHILD]);
        }
    }
}

#[test]
fn older_state_keeps_a_removed_child_only_if_that_is_given_up() {
    let groups = vec![
        ((PARENT, Vec::new()), vec![survivor(1, &[(2, 10)], None)]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![tombstone(Some(Intent::Remove))]),
    ];
    let mut options = RecoverOptions::new(&[]);
    assert!(matches!(plan(groups.clone(), &options), Err(RecoverError::UnknownSplit { child: CHILD, .. })));
    options.give_up = vec![CHILD];
    let planned = plan(groups, &options).unwrap().groups;
    assert_eq!(Vec::from_iter(planned.iter().map(|it| (it.group, it.cuts.len()))), [(PARENT, 0)]);
}

#[test]
fn removed_descendant_is_named_and_given_up_by_its_own_id() {
    let groups = vec![
        ((PARENT, Vec::new()), vec![survivor(1, &[(2, 10)], None)]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![tombstone(Some(Intent::Remove))]),
        (child_key(GRANDCHILD, CHILD, LogIndex(25)), vec![tombstone(Some(Intent::Remove))]),
    ];
    let mut options = RecoverOptions::new(&[]);
    options.give_up = vec![CHILD];
    let refused = plan(groups.clone(), &options);
    assert!(matches!(refused, Err(RecoverError::UnknownSplit { child: GRANDCHILD, .. })));
    options.give_up.push(GRANDCHILD);
    assert!(plan(groups, &options).unwrap().groups[0].cuts.is_empty());
}

#[test]
fn older_state_does_not_keep_what_another_family_has_absorbed() {
    let (absorbed_at, frozen_at) = (LogIndex(40), LogIndex(30));
    let end = Intent::Merged { left: ABSORBER, absorbed_at, frozen_at, is_removal: true };
    let child = (child_key(CHILD, PARENT, RESERVED_AT), vec![tombstone(Some(end))]);
    let mut living = survivor(2, &[(2, 50)], None);
    living.report.committed_membership = 41;
    let relatives = vec![child, ((ABSORBER, Vec::new()), vec![living])];
    let refused = cuts_of(survivor(1, &[(2, 15)], None), relatives.clone(), &[]);
    assert!(matches!(refused, Err(RecoverError::UnknownSplit { child: CHILD, .. })));
    assert_eq!(cuts_of(tombstone(None), relatives.clone(), &[]).unwrap(), [GRANDCHILD]);
    let mut options = RecoverOptions::new(&[]);
    options.give_up = vec![CHILD];
    let groups = [vec![((PARENT, Vec::new()), vec![survivor(1, &[(2, 15)], None)])], relatives].concat();
    assert_eq!(plan(groups, &options).unwrap().may_overlap, [(PARENT, ABSORBER)]);
}

#[test]
fn child_that_a_living_group_has_absorbed_is_cut_where_that_begins() {
    let (absorbed_at, frozen_at) = (LogIndex(40), LogIndex(30));
    let end = Intent::Merged { left: ABSORBER, absorbed_at, frozen_at, is_removal: true };
    let cuts_if = |absorber, known| {
        let child = (child_key(CHILD, PARENT, RESERVED_AT), vec![tombstone(Some(end.clone()))]);
        let absorber = (child_key(ABSORBER, PARENT, LogIndex(10)), vec![absorber]);
        let mut parent = survivor(1, &[(2, 15)], None);
        parent.report.committed_membership = 11;
        cuts_of(parent, vec![child, absorber], known)
    };
    let mut living = survivor(2, &[(2, 50)], None);
    living.report.committed_membership = 41;
    assert_eq!(cuts_if(living.clone(), &[ABSORBER]).unwrap(), [ABSORBER, GRANDCHILD]);
    assert!(matches!(cuts_if(living.clone(), &[]), Err(RecoverError::UnknownSplit { child: ABSORBER, .. })));
    living.details.held = Held::Absorbed;
    assert_eq!(cuts_if(living, &[]).unwrap(), [GRANDCHILD]);
    assert_eq!(cuts_if(tombstone(Some(MERGED)), &[]).unwrap(), [GRANDCHILD]);
}

#[test]
fn parent_that_missed_a_split_needs_its_argument() {
    let (parent, child) = (survivor(1, &[(2, 10)], None), survivor(2, &[(2, 30)], None));
    let mut options = RecoverOptions::new(&[]);
    let wrong = plan_split(parent.clone(), child.clone(), &options);
    assert!(matches!(wrong, Err(RecoverError::UnknownSplit { parent: PARENT, child: CHILD, .. })));
    options.split_argument = Box::new(|_, _, _| Some(b"m".to_vec()));
    assert_eq!(plan_split(parent, child, &options).unwrap().groups[0].cuts, [CHILD]);
}

#[test]
fn reservation_supplies_the_argument() {
    let parent = survivor(1, &[(2, 20)], Some(Intent::Reserve { child: CHILD, argument: b"m".to_vec() }));
    let planned = plan_split(parent, survivor(2, &[(2, 30)], None), &RecoverOptions::new(&[])).unwrap();
    assert_eq!(planned.groups[0].cuts, [CHILD]);
}

#[test]
fn empty_child_depends_on_how_far_its_parent_got() {
    let with = |parent| plan_split(parent, survivor(1, &[(0, 0)], None), &RecoverOptions::new(&[])).unwrap();
    assert_eq!(with(survivor(1, &[(2, 10)], None)).unborn, [CHILD]);
    let split = Intent::Split { child: CHILD, argument: b"m".to_vec(), reserved_at: RESERVED_AT };
    assert_eq!(with(survivor(1, &[(2, 20), (2, 21)], Some(split))).groups[1].from_parent, Some(PARENT));
    let mut past = survivor(1, &[(2, 40)], None);
    past.report.committed_membership = 25;
    assert_eq!(with(past).without_survivor, [CHILD]);
}

#[test]
fn empty_child_on_another_core_is_planned_as_lost() {
    let split = Intent::Split { child: CHILD, argument: b"m".to_vec(), reserved_at: RESERVED_AT };
    let parent = survivor(1, &[(2, 20), (2, 21)], Some(split));
    let child = Survivor { place: (NodeId(1), CoreId(1)), ..survivor(1, &[(0, 0)], None) };
    // A second parent helps only if it has the split too.
    let twin = Survivor { place: (NodeId(2), CoreId(0)), ..parent.clone() };
    let others = [(None, true), (Some(survivor(2, &[(2, 10)], None)), true), (Some(twin), false)];
    for (other, is_lost) in others {
        let parents = ((PARENT, Vec::new()), Vec::from_iter([parent.clone()].into_iter().chain(other)));
        let children = (child_key(CHILD, PARENT, RESERVED_AT), vec![child.clone()]);
        let planned = plan(vec![parents, children], &RecoverOptions::new(&[])).unwrap();
        assert_eq!((planned.without_survivor == [CHILD], planned.groups.len() == 1), (is_lost, is_lost));
    }
}

#[test]
fn uncommitted_split_yields_to_a_later_child() {
    let split = Intent::Split { child: CHILD, argument: b"m".to_vec(), reserved_at: RESERVED_AT };
    let groups = vec![
        ((PARENT, Vec::new()), vec![survivor(1, &[(2, 20), (2, 21)], Some(split))]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![survivor(1, &[(0, 0)], None)]),
        (child_key(GroupId(101), PARENT, LogIndex(30)), vec![survivor(2, &[(2, 40)], None)]),
    ];
    let mut options = RecoverOptions::new(&[]);
    options.split_argument = Box::new(|_, _, _| Some(b"m".to_vec()));
    let planned = plan(groups, &options).unwrap();
    assert_eq!((planned.without_survivor, &planned.groups[0].cuts), (vec![CHILD], &vec![GroupId(101)]));
}

#[test]
fn only_one_of_two_rival_creations_is_recovered() {
    let rival = |origin, node, terms| ((CHILD, vec![origin]), vec![survivor(node, terms, None)]);
    let groups = vec![rival(1, 1, &[(1, 4)][..]), rival(2, 2, &[(0, 0), (1, 1)][..])];
    let planned = plan(groups, &RecoverOptions::new(&[])).unwrap().groups;
    assert_eq!((planned.len(), &planned[0].voters), (1, &vec![NodeId(1)]));
}

#[test]
fn group_without_state_starts_empty_only_on_request() {
    let groups = || vec![((PARENT, Vec::new()), vec![survivor(1, &[(0, 0)], None)])];
    let mut options = RecoverOptions::new(&[]);
    let planned = plan(groups(), &options).unwrap();
    assert_eq!((planned.without_survivor, planned.groups), (vec![PARENT], Vec::new()));
    options.discard_lost_groups = true;
    assert_eq!(plan(groups(), &options).unwrap().groups[0].last, LogIndex(0));
}

#[test]
fn grandchild_of_an_untraced_group_is_reported() {
    let orphan = (child_key(GRANDCHILD, CHILD, LogIndex(50)), vec![survivor(2, &[(2, 60)], None)]);
    let groups = vec![((PARENT, Vec::new()), vec![survivor(1, &[(2, 10)], None)]), orphan];
    assert_eq!(plan(groups, &RecoverOptions::new(&[])).unwrap().may_overlap, [(PARENT, GRANDCHILD)]);
}

/// A survivor that has applied its whole log, and holds the keys from `start` up to `end`.
fn holding(node: u32, applied: u64, start: &str, end: Option<&str>) -> Survivor {
    let span = Span { start: start.into(), end: end.map(Into::into), ..Span::default() };
    let details = Details { applied, held: Held::Keys(span), ..Details::default() };
    Survivor { details, ..survivor(node, &[(2, applied)], None) }
}

#[test]
fn range_is_not_suspected_of_the_keys_of_one_that_has_outlived_its_parent() {
    let upper = (child_key(GRANDCHILD, CHILD, LogIndex(50)), vec![holding(2, 60, "m", None)]);
    let mut census = census_of(vec![((PARENT, Vec::new()), vec![holding(1, 10, "", Some("m"))]), upper]);
    census.forgotten.insert(CHILD);
    let decision = decide(&census, &BTreeSet::new(), &NODES, &RecoverOptions::new(&[])).unwrap();
    assert_eq!((decision.plan.groups.len(), decision.plan.may_overlap), (2, Vec::new()));
}

fn set_aside(plan: &RecoveryPlan) -> Vec<(u64, u32)> {
    plan.set_aside.iter().map(|state| (state.group.0, state.node.0)).collect()
}

/// Group 1 has all keys, beside groups whose parent left no trace. The program cannot read those.
fn plan_beside(orphans: Vec<Survivor>, options: &RecoverOptions) -> RecoveryPlan {
    let keys = [GRANDCHILD, ABSORBER].map(|orphan| child_key(orphan, CHILD, LogIndex(50)));
    let mut groups = vec![((PARENT, Vec::new()), vec![holding(1, 10, "", None)])];
    groups.extend(keys.into_iter().zip(orphans).map(|(key, orphan)| (key, vec![orphan])));
    let mut census = census_of(groups);
    census.give_up(|key| options.give_up.contains(&key.0));
    let [planned, once_forgotten] = [None, Some(CHILD)].map(|forgotten| {
        census.forgotten.extend(forgotten);
        decide(&census, &BTreeSet::new(), &NODES, options).unwrap().plan
    });
    assert_eq!((&planned.may_overlap, &planned), (&Vec::new(), &once_forgotten));
    planned
}

fn cutting_at_keys() -> RecoverOptions {
    RecoverOptions { cut_at: Some(Box::new(|_, _, key| Some(key.to_vec()))), ..RecoverOptions::new(&[]) }
}

#[test]
fn first_key_of_a_survivor_supplies_the_argument() {
    // Only "m" matches the checksum.
    for (start, options) in [("m", RecoverOptions::new(&[])), ("t", cutting_at_keys())] {
        assert_eq!(plan_beside(vec![holding(2, 60, start, None)], &options).groups[0].cuts, [GRANDCHILD]);
    }
    let (parent, child) = (holding(1, 10, "", None), holding(2, 30, "t", None));
    assert!(matches!(
        plan_split(parent, child, &RecoverOptions::new(&[])),
        Err(RecoverError::UnknownSplit { .. })
    ));
}

#[test]
fn orphan_with_unknown_keys_must_be_placed_or_given_up() {
    let mut broken = survivor(2, &[(2, 60)], None);
    broken.report.problem = Some("its store is damaged".into());
    let mut options = cutting_at_keys();
    let planned = plan_beside(vec![broken.clone(), holding(2, 60, "t", None)], &options);
    assert!(planned.hindered.iter().map(|it| it.group).eq([PARENT, GRANDCHILD]), "{planned:?}");
    assert!(planned.groups.iter().map(|it| it.group).eq([ABSORBER]), "{planned:?}");

    let span = Span { start: "g".into(), end: Some("m".into()), next: GRANDCHILD.0, are_slots: false };
    let mut below = holding(2, 60, "", None);
    below.details.held = Held::Keys(span);
    assert_eq!(plan_beside(vec![broken.clone(), below], &options).groups[0].cuts, [GRANDCHILD, ABSORBER]);

    options.give_up = vec![GRANDCHILD];
    assert_eq!(plan_beside(vec![broken], &options).groups[0].cuts, []);
}

#[test]
fn unrelated_orphan_does_not_call_a_split_off() {
    let split = Intent::Split { child: CHILD, argument: b"m".to_vec(), reserved_at: RESERVED_AT };
    let mut parent = survivor(1, &[(2, 20), (2, 21)], Some(split));
    parent.details.held = Held::Changing(Span { end: Some("p".into()), ..Span::default() });
    let groups = vec![
        ((PARENT, Vec::new()), vec![parent]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![survivor(1, &[(0, 0)], None)]),
        (child_key(GRANDCHILD, ABSORBER, LogIndex(50)), vec![holding(2, 60, "t", None)]),
    ];
    assert_eq!(plan(groups, &cutting_at_keys()).unwrap().groups[1].from_parent, Some(PARENT));
}

#[test]
fn range_is_not_cut_for_one_that_it_has_absorbed_long_ago() {
    let right = child_key(CHILD, PARENT, RESERVED_AT);
    let mut left = holding(1, 90, "", None);
    left.report.committed_membership = 80;
    let census =
        census_of(vec![((PARENT, Vec::new()), vec![left]), (right.clone(), vec![holding(2, 30, "m", None)])]);
    let mut options = cutting_at_keys();
    options.split_argument = Box::new(|_, _, _| Some(Vec::new()));
    let decision = decide(&census, &[right].into(), &NODES, &options).unwrap();
    assert!(decision.choices[0].cuts.iter().all(|cut| cut.1.is_empty()), "{:?}", decision.choices[0].cuts);
}

#[test]
fn stale_state_with_other_keys_is_set_aside() {
    for (end, expected) in [(None, vec![(1, 2)]), (Some("m"), vec![]), (Some("g"), vec![])] {
        let survivors = vec![holding(1, 30, "", Some("m")), holding(2, 10, "", end)];
        let planned = plan(vec![((PARENT, Vec::new()), survivors)], &RecoverOptions::new(&[])).unwrap();
        assert_eq!(set_aside(&planned), expected);
    }
}

#[test]
fn stale_replica_of_a_healthy_group_is_set_aside_even_if_its_keys_are_unread() {
    for (is_kept, is_unread) in [(true, false), (true, true), (false, false), (false, true)] {
        let (mut newest, mut stale) = (holding(1, 30, "", Some("m")), holding(2, 10, "", None));
        (newest.report.committed_membership, stale.details.is_kept) = (22, is_kept);
        if is_unread {
            (stale.details.held, stale.report.problem) = (Held::Unknown, Some("it has stopped".into()));
        }
        let census = census_of(vec![((PARENT, Vec::new()), vec![newest, stale])]);
        let healthy = census.groups.keys().cloned().collect();
        let decision = decide(&census, &healthy, &NODES, &RecoverOptions::new(&[])).unwrap();
        assert_eq!(set_aside(&decision.plan), [(1, 2)]);
        assert_eq!(decision.dismissed, [((NodeId(2), CoreId(0)), PARENT)]);
    }
}

#[test]
fn replica_that_missed_its_removal_is_set_aside_unless_its_keys_have_an_owner() {
    for (end, expected) in [(Some("m"), vec![(CHILD.0, 1)]), (None, vec![])] {
        let (mut left, mut tombstone) = (holding(2, 60, "", end), survivor(2, &[], None));
        (left.report.committed_membership, tombstone.report.number) = (50, 0);
        tombstone.retired_by = Some((LogIndex(40), five_voters().with_intent(Some(Intent::Remove))));
        let right = (child_key(CHILD, PARENT, RESERVED_AT), vec![holding(1, 30, "m", None), tombstone]);
        let planned = plan(vec![((PARENT, Vec::new()), vec![left]), right], &RecoverOptions::new(&[]));
        assert_eq!(set_aside(&planned.unwrap()), expected);
    }
}

/// Node 1 has group 1 and its child from "m" on. It has missed their merge, and the split of group 101 at `later`, which node 2 has.
fn plan_after_merge(later: &'static str) -> RecoveryPlan {
    let (mut parent, mut heir) = (holding(1, 25, "", Some("m")), holding(2, 60, later, None));
    (parent.report.committed_membership, heir.report.absorbed) = (22, vec![(CHILD.0, 40)]);
    let mut options = RecoverOptions::new(&[]);
    options.split_argument = Box::new(move |_, _, _| Some(later.into()));
    let groups = vec![
        ((PARENT, Vec::new()), vec![parent]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![holding(1, 30, "m", None)]),
        (child_key(GroupId(101), PARENT, LogIndex(50)), vec![heir]),
    ];
    plan(groups, &options).unwrap()
}

#[test]
fn absorbed_group_with_the_last_copy_of_its_keys_is_trimmed() {
    let planned = plan_after_merge("x");
    assert_eq!((planned.groups[1].group, &planned.groups[1].cuts), (CHILD, &vec![GroupId(101)]));
    assert_eq!((set_aside(&planned), planned.without_survivor), (vec![(1, 1), (100, 1)], vec![]));
}

#[test]
fn absorbed_group_whose_first_key_a_later_one_holds_is_set_aside_and_ended() {
    for later in ["g", "m"] {
        let planned = plan_after_merge(later);
        assert!(
            planned.groups.iter().all(|group| group.group != CHILD)
                && set_aside(&planned).contains(&(100, 1))
        );
    }
}

#[test]
fn hollow_survivor_is_no_copy_of_its_keys() {
    let merged = Intent::Merged {
        left: PARENT,
        absorbed_at: LogIndex(40),
        frozen_at: LogIndex(30),
        is_removal: false,
    };
    for intent in [None, Some(merged)] {
        let details = Details { applied: 31, held: Held::Absorbed, ..Details::default() };
        let hollow = Survivor { details, ..survivor(2, &[(2, 31)], intent) };
        let plan_with = |copies| {
            let mut parent = holding(1, 25, "", Some("m"));
            parent.report.committed_membership = 22;
            let child = (child_key(CHILD, PARENT, RESERVED_AT), copies);
            plan(vec![((PARENT, Vec::new()), vec![parent]), child], &RecoverOptions::new(&[])).unwrap()
        };
        let alone = plan_with(vec![hollow.clone()]);
        assert_eq!((alone.groups.len(), set_aside(&alone), alone.without_survivor), (1, vec![], vec![CHILD]));
        let beside = plan_with(vec![holding(1, 28, "m", None), hollow]);
        assert_eq!((beside.groups[1].node, set_aside(&beside)), (NodeId(1), vec![]));
    }
}

#[test]
fn plan_names_what_damage_has_cut_off() {
    let mut damaged = survivor(1, &[(2, 5)], None);
    (damaged.details.is_damaged, damaged.report.floor) = (true, Some((2, 2_005)));
    let planned = plan_one(vec![damaged.clone()]);
    assert_eq!((planned.is_damaged, planned.end_before_damage), (true, Some(LogIndex(2_005))));
    assert!(!plan_one(vec![damaged, survivor(2, &[(2, 2_005)], None)]).is_damaged);
}

/// An index that only a recovery, or a merge with a recovered range, reaches.
const FAR: u64 = 1 << 45;

/// Whether a child at index 30 is ended and set aside, if its parent commits far ahead, has all keys, and lists these merges.
fn ends_beside_a_distant_parent(absorbed: Vec<(u64, u64)>) -> bool {
    let (mut parent, key) = (holding(2, FAR + 9, "", None), (PARENT, Vec::new()));
    (parent.report.committed_membership, parent.report.absorbed) = (FAR, absorbed);
    let child = (child_key(CHILD, PARENT, RESERVED_AT), vec![holding(1, 30, "m", None)]);
    let census = census_of(vec![(key.clone(), vec![parent]), child]);
    let decision = decide(&census, &[key].into(), &NODES, &RecoverOptions::new(&[])).unwrap();
    assert_eq!(decision.choices.len() + decision.absorbed.len(), 1);
    decision.choices.is_empty() && set_aside(&decision.plan) == [(CHILD.0, 1)]
}

#[test]
fn group_that_is_stale_by_more_merges_than_a_state_lists_ends_across_a_jump() {
    let later = (1..32).map(|n| (CHILD.0 + n, 40 + n)).chain([(200, FAR + 5)]);
    assert!(ends_beside_a_distant_parent(later.collect()));
    assert!(!ends_beside_a_distant_parent(Vec::new()), "a refounding alone makes no state later");
}

#[test]
fn group_that_is_kept_starts_beyond_its_merge_at_a_distant_index() {
    let (mut parent, mut heir) = (holding(1, 25, "", Some("m")), holding(2, FAR + 20, "x", None));
    (parent.report.committed_membership, heir.report.absorbed) = (22, vec![(CHILD.0, FAR)]);
    let census = census_of(vec![
        ((PARENT, Vec::new()), vec![parent]),
        (child_key(CHILD, PARENT, RESERVED_AT), vec![holding(1, 30, "m", None)]),
        (child_key(GroupId(101), PARENT, LogIndex(FAR + 10)), vec![heir]),
    ]);
    let mut options = RecoverOptions::new(&[]);
    options.split_argument = Box::new(|_, _, _| Some(b"x".to_vec()));
    let decision = decide(&census, &BTreeSet::new(), &NODES, &options).unwrap();
    assert_eq!((decision.choices[1].key.0, decision.choices[1].highest_index), (CHILD, LogIndex(FAR)));
}

const MERGED: Intent =
    Intent::Merged { left: PARENT, absorbed_at: LogIndex(40), frozen_at: LogIndex(30), is_removal: true };

/// A parent that has not reached the merge, and its child, which has ended in it and is kept.
fn missed_merge() -> Vec<(GroupKey, Vec<Survivor>)> {
    let (mut parent, mut child) = (holding(1, 25, "", Some("m")), holding(1, 32, "m", None));
    parent.report.committed_membership = 22;
    (child.membership, child.details.is_kept) = (five_voters().with_intent(Some(MERGED)), true);
    vec![((PARENT, Vec::new()), vec![parent]), (child_key(CHILD, PARENT, RESERVED_AT), vec![child])]
}

#[test]
fn merged_group_waits_for_a_hindered_neighbour() {
    let (mut groups, mut options) = (missed_merge(), RecoverOptions::new(&[]));
    groups[0].1[0].report.problem = Some("its store is damaged".into());
    let planned = plan(groups.clone(), &options).unwrap();
    assert_eq!((planned.hindered[1].group, planned.groups), (CHILD, Vec::new()));
    options.give_up = vec![PARENT];
    assert_eq!(plan(groups, &options).unwrap().groups[0].group, CHILD);
}

#[test]
fn last_copy_of_a_merged_group_is_set_aside_beside_its_tombstone() {
    let (mut groups, mut buried) = (missed_merge(), survivor(2, &[], None));
    (buried.report.number, buried.retired_by) =
        (0, Some((LogIndex(32), five_voters().with_intent(Some(MERGED)))));
    groups[1].1.push(buried);
    let planned = plan(groups, &RecoverOptions::new(&[])).unwrap();
    assert_eq!((set_aside(&planned), planned.without_survivor), (vec![(100, 1)], vec![CHILD]));
}

#[test]
fn group_that_commits_and_then_ends_in_a_lost_merge_is_revived() {
    let census = census_of(missed_merge());
    let healthy = census.groups.keys().cloned().collect();
    let decision = decide(&census, &healthy, &NODES, &RecoverOptions::new(&[])).unwrap();
    assert_eq!((decision.plan.groups[0].group, decision.dismissed), (CHILD, Vec::new()));
}

#[test]
fn revived_group_is_recovered_again_in_spite_of_an_old_tombstone() {
    let (mut groups, mut buried) = (missed_merge(), survivor(2, &[], None));
    (buried.report.number, buried.retired_by) =
        (0, Some((LogIndex(32), five_voters().with_intent(Some(MERGED)))));
    groups[1].1 = vec![holding(1, 1 << 50, "m", None), buried];
    let planned = plan(groups, &RecoverOptions::new(&[])).unwrap();
    assert_eq!((planned.groups[1].group, planned.without_survivor), (CHILD, Vec::new()));
}

#[test]
fn empty_child_is_not_lost_while_its_parent_replays() {
    for (applied, lost) in [(10, vec![]), (25, vec![CHILD])] {
        let mut groups = missed_merge();
        (groups[0].1[0].details.applied, groups[0].1[0].details.may_split) = (applied, true);
        groups[1].1 = vec![survivor(1, &[(0, 0)], None)];
        let (healthy, census) = (BTreeSet::from([groups[0].0.clone()]), census_of(groups));
        let decision = decide(&census, &healthy, &NODES, &RecoverOptions::new(&[])).unwrap();
        assert_eq!((decision.postponed.len(), decision.plan.without_survivor), (1 - lost.len(), lost));
    }
}

#[test]
fn empty_child_is_counted_twice_before_it_is_lost() {
    let census = |intent| {
        let child = (child_key(CHILD, PARENT, RESERVED_AT), vec![survivor(1, &[(0, 0)], None)]);
        census_of(vec![((PARENT, Vec::new()), vec![survivor(1, &[(2, 19)], intent)]), child])
    };
    let split = Intent::Split { child: CHILD, argument: b"m".to_vec(), reserved_at: RESERVED_AT };
    let (healthy, mut suspects) = (BTreeSet::from([(PARENT, Vec::new())]), BTreeSet::new());
    let rounds = [
        (None, true, vec![]),
        (Some(split), false, vec![]),
        (None, true, vec![]),
        (None, false, vec![CHILD]),
    ];
    for (intent, is_partial, lost) in rounds {
        let mut census = census(intent);
        assert_eq!(census.drop_unconfirmed(&healthy, &mut suspects), is_partial);
        let decision = decide(&census, &healthy, &NODES, &RecoverOptions::new(&[])).unwrap();
        assert_eq!(decision.plan.without_survivor, lost);
    }
}

#[test]
fn merged_group_that_a_feed_keeps_running_is_revived_if_its_neighbour_lacks_its_keys() {
    for (applied, end, is_revived) in
        [(25, Some("m"), true), (1 << 50, Some("m"), true), (1 << 50, None, false)]
    {
        let (mut groups, mut left) = (missed_merge(), holding(1, applied, "", end));
        left.report.committed_membership = applied;
        groups[0].1 = vec![left];
        let (absorbed_at, frozen_at) = (LogIndex(40), LogIndex(30));
        let held = Intent::Merged { left: PARENT, absorbed_at, frozen_at, is_removal: false };
        groups[1].1[0].membership = five_voters().with_intent(Some(held));
        let (healthy, census) = (BTreeSet::from([groups[1].0.clone()]), census_of(groups));
        let planned = decide(&census, &healthy, &NODES, &RecoverOptions::new(&[])).unwrap().plan;
        assert_eq!(planned.groups.iter().any(|it| it.group == CHILD), is_revived);
        assert_eq!(planned.healthy.is_empty(), is_revived);
    }
}

#[test]
fn merged_group_whose_log_has_outgrown_its_neighbours_stays_merged() {
    let (absorbed_at, frozen_at) = (LogIndex(40), LogIndex(30));
    let merged = Intent::Merged { left: PARENT, absorbed_at, frozen_at, is_removal: false };
    let frozen = Intent::Freeze { left: PARENT, left_creation: 0, prepared_at: LogIndex(35) };
    for (intent, applied) in [(merged.clone(), 32), (merged, 60), (frozen, 60)] {
        let (mut groups, mut left) = (missed_merge(), holding(1, 45, "", None));
        (left.report.committed_membership, left.report.absorbed) = (41, vec![(CHILD.0, 40)]);
        // Its last entry is not committed.
        let right = survivor(1, &[(2, applied), (2, applied + 1)], Some(intent.clone()));
        groups[0].1 = vec![left];
        groups[1].1 = vec![Survivor { details: holding(1, applied, "m", None).details, ..right }];
        let planned = plan(groups, &cutting_at_keys()).unwrap();
        let recovered = Vec::from_iter(planned.groups.iter().map(|it| (it.group, it.cuts.len())));
        assert_eq!(recovered, [(PARENT, 0)], "{intent:?} at {applied}");
    }
}
