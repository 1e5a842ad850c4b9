//! The seeds that take a profile to its extreme: small logs under load, and more nodes than a group has positions for.

use logdrive_sim::plan::{NODES_MAX, Plan, Profile};

use crate::common::cover;

/// The extreme run with this number.
fn extreme(profile: Profile, number: u64) -> Plan {
    Plan { ticks: 3_000, ..Plan::new(profile, 7 * number + 6) }
}

#[test]
#[ignore = "long"]
fn members_get_their_snapshots_while_other_groups_overwrite_a_small_log() {
    let wanted = ["snapshots installed", "snapshots failed", "groups orphaned with entries"];
    cover(1..6, |number| extreme(Profile::Disk, number), &wanted);
}

#[test]
fn member_lagging_in_one_group_still_gets_snapshots_of_others() {
    cover(3..4, |number| Plan { ticks: 1_000, ..extreme(Profile::Disk, number) }, &["snapshots installed"]);
}

#[test]
#[ignore = "long"]
fn members_change_among_eighteen_nodes() {
    assert_eq!(extreme(Profile::Membership, 0).nodes, NODES_MAX);
    cover(0..4, |number| extreme(Profile::Membership, number), &["changes answered"]);
}
