use proptest::prelude::*;

use super::*;
use crate::{MemberStep, MembershipChange};

fn nodes(ids: &[u32]) -> Vec<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

fn lists(voters: &[u32], outgoing: &[u32], learners: &[u32], learners_next: &[u32]) -> Members {
    Members {
        voters: nodes(voters),
        outgoing: nodes(outgoing),
        learners: nodes(learners),
        learners_next: nodes(learners_next),
        auto_leave: false,
    }
}

#[test]
fn member_lists_are_sorted_and_unique() {
    let membership = Membership::new(lists(&[4, 1, 3], &[3, 2, 1], &[9, 7], &[2])).unwrap();
    assert_eq!(membership.voters(), nodes(&[1, 3, 4]));
    assert_eq!(membership.members().collect::<Vec<_>>(), nodes(&[1, 3, 4, 2, 7, 9]));
    assert!(membership.is_joint() && membership.is_voter(NodeId(2)) && !membership.is_voter(NodeId(7)));
    assert_eq!(membership.kind(NodeId(2)), MemberKind::Outgoing);
    assert_eq!(membership.kind(NodeId(5)), MemberKind::Stranger);
    assert_eq!(membership.to_string(), "voters 1 3 4, outgoing 1 2 3, learners 7 9, learners to be 2");
}

#[test]
fn inconsistent_configuration_is_rejected() {
    use InvalidMembership::{Contradiction, NoVoters, NotJoint, TooMany};
    let refused = |members| Membership::new(members).unwrap_err();
    let twice = |id| Contradiction { node: NodeId(id) };
    assert_eq!(refused(lists(&[], &[1], &[], &[])), NoVoters);
    assert_eq!(refused(lists(&[1, 1], &[], &[], &[])), twice(1));
    assert_eq!(refused(lists(&[0, 1], &[], &[], &[])), twice(0));
    assert_eq!(refused(lists(&[1], &[], &[1], &[])), twice(1));
    assert_eq!(refused(lists(&[1], &[2], &[2], &[])), twice(2));
    assert_eq!(refused(lists(&[1, 2], &[1, 2], &[], &[2])), twice(2));
    assert_eq!(refused(lists(&[1], &[], &[], &[2])), NotJoint);
    assert_eq!(refused(Members { auto_leave: true, ..lists(&[1], &[], &[], &[]) }), NotJoint);
    let many: Vec<u32> = (1..=10).collect();
    assert_eq!(refused(lists(&many, &[], &[], &[])), TooMany { voters: 10, members: 10 });
    let joint = lists(&many[..8], &[11, 12, 13, 14, 15, 16, 17, 18], &[], &[]);
    assert_eq!(refused(joint), TooMany { voters: 8, members: 16 });
}

/// This encoding is stored in logs and snapshots, so it must stay readable.
#[test]
fn v1_encoding_is_stable() {
    let joint = Members { auto_leave: true, ..lists(&[1, 300], &[1, 2], &[5], &[2]) };
    let membership = Membership::new(joint).unwrap();
    let bytes = [1, 1, 2, 2, 1, 1, 1, 0, 0, 0, 44, 1, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 5, 0, 0, 0, 2, 0, 0, 0];
    assert_eq!(membership.encode(), bytes);
    assert_eq!(Membership::decode(&bytes), Ok(membership));
    assert_eq!(Membership::decode(&[4, 0]), Err(InvalidMembership::Version { version: 4 }));
    for len in 0..bytes.len() {
        assert!(Membership::decode(&bytes[..len]).is_err(), "{len} bytes of it");
    }
}

/// The replica number of `node`.
fn number(membership: &Membership, node: u32) -> u32 {
    membership.number_of(NodeId(node)).0
}

fn changed(membership: &Membership, steps: &[MemberStep]) -> Membership {
    membership.changed(&MembershipChange::of(steps)).unwrap()
}

/// This encoding is stored in logs and snapshots, so it must stay readable.
#[test]
fn v2_encoding_is_stable() {
    let founding = Membership::founding(&nodes(&[1, 2, 3])).unwrap().with_numbers();
    let membership = changed(&founding, &[MemberStep::AddLearner(NodeId(300))]);
    let bytes = [
        2, 0, 3, 0, 1, 0, // version, flags, voters, outgoing, learners, learners to be
        1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 44, 1, 0, 0, // who
        3, 0, 0, 0, // the next number
        1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, // their numbers
    ];
    assert_eq!(membership.encode(), bytes);
    assert_eq!(Membership::decode(&bytes), Ok(membership));
    for len in 0..bytes.len() {
        assert!(Membership::decode(&bytes[..len]).is_err(), "{len} bytes of it");
    }
    let with = |at: usize, value: u8| {
        let mut bytes = bytes;
        bytes[at] = value;
        Membership::decode(&bytes)
    };
    assert!(with(22, 1).is_err(), "the next number is one that was given");
    assert!(with(38, 3).is_err() && with(38, 0).is_err(), "a number that was not given");
    assert!(with(25, 0x80).is_err(), "above the limit for replica numbers");
}

#[test]
fn staying_member_keeps_number_and_readded_one_gets_new_number() {
    use MemberStep::{AddLearner, AddVoter, Demote, Promote, Remove};
    let founding = Membership::founding(&nodes(&[1, 2, 3])).unwrap();
    let first = changed(&founding.with_numbers(), &[AddLearner(NodeId(4))]);
    assert_eq!([1, 2, 3, 4].map(|node| number(&first, node)), [1, 1, 1, 2]);
    let joint = changed(&first, &[Remove(NodeId(2)), Promote(NodeId(4))]);
    assert!(joint.is_joint() && !joint.retires(NodeId(2), ReplicaNumber::FIRST), "it decides until the end");
    let left = joint.left();
    assert_eq!([1, 2, 3, 4].map(|node| number(&left, node)), [1, 0, 1, 2]);
    assert!(left.retires(NodeId(2), ReplicaNumber::FIRST));
    let back = changed(&left, &[AddVoter(NodeId(2))]);
    assert_eq!(number(&back, 2), 3);
    assert!(back.retires(NodeId(2), ReplicaNumber::FIRST), "another replica of the same node is named");
    let demoted = changed(&back, &[Demote(NodeId(1))]);
    assert_eq!([1, 2, 3, 4].map(|node| number(&demoted, node)), [1, 3, 1, 2]);
}

/// A new member replays configurations from before it was added. They must not retire it.
#[test]
fn configuration_retires_only_previously_assigned_numbers() {
    let first = Membership::founding(&nodes(&[1, 2, 3])).unwrap().with_numbers();
    assert!(!first.retires(NodeId(4), ReplicaNumber(2)), "it is to be added");
    let added = changed(&first, &[MemberStep::AddLearner(NodeId(4))]);
    assert!(!added.retires(NodeId(4), ReplicaNumber(2)));
    assert!(!added.retires(NodeId(5), ReplicaNumber::NONE), "who has no replica has nothing to lose");
    assert!(changed(&added, &[MemberStep::Remove(NodeId(4))]).retires(NodeId(4), ReplicaNumber(2)));
}

/// The versions that wrote them let removed members vote. Numbering by position would also retire a member
/// that never left: node 3 is third among 1, 2 and 3, but second among 1, 3 and 4.
#[test]
fn unnumbered_configuration_means_first_replicas_and_retires_none() {
    let old = Membership::founding(&nodes(&[1, 3, 4])).unwrap();
    assert_eq!([1, 2, 3, 4].map(|node| number(&old, node)), [1, 0, 1, 1]);
    assert!(!old.retires(NodeId(2), ReplicaNumber::FIRST));
    let changed = changed(&old, &[MemberStep::AddLearner(NodeId(2))]);
    assert!(!changed.is_numbered(), "an old program reads on");
    let numbered = old.with_numbers();
    assert!(numbered.retires(NodeId(2), ReplicaNumber::FIRST));
    assert_eq!([2, 3].map(|node| numbered.lowest_number(NodeId(node)).0), [2, 1]);
    assert_eq!(numbered.with_numbers(), numbered);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Any input gives either an error or a configuration that encodes to the same bytes.
    #[test]
    fn garbage_is_an_error(
        version in 1..=VERSION,
        counts in prop::array::uniform4(0..5u8),
        flags in 0..3u8,
        ids in prop::collection::vec(0..6u32, 0..12),
    ) {
        let mut bytes = vec![version, flags];
        bytes.extend(counts);
        bytes.extend(ids.iter().flat_map(|id| id.to_le_bytes()));
        if let Ok(membership) = Membership::decode(&bytes) {
            prop_assert_eq!(membership.encode(), bytes);
        }
    }

    #[test]
    fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        drop(Membership::decode(&bytes));
    }
}
