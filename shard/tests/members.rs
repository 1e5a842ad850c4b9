//! Random membership changes under message loss and crashes. The safety properties are checked after every
//! step (`common/checks.rs` counts copies by the current configuration). Once the faults end, the members
//! must converge.
//!
//! `LOGDRIVE_SEED=n` runs one seed with its trace, and `LOGDRIVE_SEEDS=n` runs n seeds.

use crate::common::Cluster;
use crate::common::chaos::{Chaos, for_seeds_of};
use logdrive_shard::{
    Config, Group, HardState, LogIndex, LogState, MemberStep, Members, Membership, MembershipChange, Moment,
    NodeId, Random, Role, Setup, Term,
};

const STEPS: u32 = 800;

#[test]
fn membership_changes_under_faults_lose_no_committed_entry() {
    let (mut runs, mut changes) = (0, 0);
    for_seeds_of(Chaos::with_few_founders, "members::", 1_000, |chaos| {
        for _ in 0..STEPS {
            chaos.step(&mut |chaos| match chaos.dice.below(12) {
                0..5 => chaos.change(),
                5..7 => {
                    let id = chaos.addressee()?;
                    chaos.cluster.read(id).ok().map(drop)
                }
                _ => {
                    let (id, count) = (chaos.addressee()?, 1 + chaos.dice.below(3) as u32);
                    let _ = chaos.cluster.propose(id, count, 1);
                    Some(())
                }
            });
        }
        chaos.heal_with_strangers();
        runs += 1;
        changes += chaos.changes;
    });
    println!("{runs} runs, {changes} changes");
    assert!(runs < 10 || changes > runs, "changes happen");
}

fn voters(ids: &[u32]) -> Membership {
    Membership::founding(&ids.iter().copied().map(NodeId).collect::<Vec<_>>()).unwrap()
}

/// A group whose log begins at 6, behind a snapshot, and ends at 9.
fn recovered(memberships: &[(LogIndex, Membership)], commit: u64) -> Group {
    let term_runs = vec![(LogIndex(6), Term(2))];
    let log = LogState { first: LogIndex(6), last: LogIndex(9), prev_term: Term(1), term_runs };
    let hard_state =
        HardState { term: Term(2), vote: NodeId::NONE, commit: LogIndex(commit), ..HardState::default() };
    let setup = Setup {
        me: NodeId(1),
        memberships,
        hard_state,
        log: &log,
        applied: LogIndex(5),
        fresh: false,
        preferred_leader: NodeId::NONE,
        ..Setup::default()
    };
    Group::new(Moment(0), &Config::default(), &mut Random::new(1), &setup)
}

/// Guards against a known bug: a snapshot without its configuration.
#[test]
fn snapshot_configuration_applies_until_log_has_newer_one() {
    let of_snapshot = (LogIndex(3), voters(&[1, 2, 3]));
    let group = recovered(std::slice::from_ref(&of_snapshot), 5);
    assert_eq!((group.membership(), group.membership_index()), (&of_snapshot.1, LogIndex(3)));
    assert!(group.membership_is_settled());
    let nodes: Vec<NodeId> = group.report().peers.iter().map(|peer| peer.node).collect();
    assert_eq!(nodes, [NodeId(2), NodeId(3)]);

    let in_log = (LogIndex(8), voters(&[1, 2, 3, 4]));
    let group = recovered(&[of_snapshot.clone(), in_log.clone()], 5);
    assert_eq!((group.membership(), group.membership_index()), (&in_log.1, LogIndex(8)));
    assert!(!group.membership_is_settled(), "8 is not known to be committed");
    let group = recovered(&[of_snapshot, in_log], 8);
    assert!(group.membership_is_settled());
}

#[test]
#[should_panic(expected = "a configuration of index 10 is past the log's last index 9")]
fn configuration_beyond_log_end_panics() {
    recovered(&[(LogIndex(10), voters(&[1]))], 5);
}

/// Nine initial voters, the maximum. No more can join.
#[test]
fn nine_voters_work_and_are_the_maximum() {
    let mut cluster = Cluster::new(9, Config::default(), 1);
    let leader = cluster.elect();
    let others: Vec<u32> = cluster.ids().into_iter().filter(|&id| id != leader).collect();
    for &id in &others[..4] {
        cluster.crash(id, 0);
    }
    let proposed = cluster.replicate(leader, 1, 1);
    assert_eq!(cluster.group(leader).commit(), proposed.first, "by five of nine");
    let tenth = MembershipChange::of(&[MemberStep::AddVoter(NodeId(10))]);
    let refused = cluster.change(leader, &tenth).unwrap_err();
    assert_eq!(refused.to_string(), "10 voters and 10 members exceed the limits of 9 and 14");
    cluster.crash(others[4], 0);
    assert_eq!(cluster.group(leader).role(), Role::Follower, "four of nine lead nothing");
    let nine: Vec<NodeId> = (1..=9).map(NodeId).collect();
    assert!(Membership::new(Members { voters: nine, ..Members::default() }).is_ok());
}

#[test]
fn replica_is_excluded_by_configuration_naming_its_successor() {
    let change = |membership: Membership, step| membership.changed(&MembershipChange::of(&[step])).unwrap();
    let removed = change(voters(&[1, 2, 3]).with_numbers(), MemberStep::Remove(NodeId(1)));
    let added_again = change(removed, MemberStep::AddVoter(NodeId(1)));
    assert!(added_again.is_voter(NodeId(1)));
    assert!(!recovered(&[(LogIndex(3), added_again)], 5).is_member());
}
