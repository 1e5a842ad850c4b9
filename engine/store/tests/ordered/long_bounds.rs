//! Splits whose argument does not fit into a snapshot's header.

use logdrive::api::{Error, GroupOperation};
use logdrive::core::Event;
use logdrive_shard::GroupId;
use logdrive_testkit::simulated::groups::by_id;
use logdrive_testkit::simulated::ms;

use super::merges::Halves;

fn long_split() -> GroupOperation {
    GroupOperation::Split { child: GroupId(3), argument: vec![b'c'; 4096] }
}

#[test]
fn long_split_is_refused_below_level_8() {
    let refusal = Halves::at_level(7, 0).cluster.operate(1, 1, long_split());
    assert_eq!(refusal, Err(Error::PayloadTooLarge { bytes: 4096, limit: 256 }));
    let split = GroupOperation::Split { child: GroupId(3), argument: vec![b'c'; 241] };
    assert_eq!(Halves::at_level(7, 0).cluster.operate(1, 1, split), Err(Error::BadSplit));
}

#[test]
fn long_split_is_refused_if_entries_are_too_small_for_the_catalog() {
    let mut halves = Halves::at_level(8, 0);
    halves.cluster.kill(4);
    halves.cluster.setup.settings.payload_bytes_max = 24 << 10;
    halves.cluster.start(4);
    let refusal = halves.cluster.operate(4, 1, long_split());
    assert_eq!(refusal, Err(Error::PayloadTooLarge { bytes: 4096, limit: 256 }));
}

#[test]
fn long_split_survives_snapshots_and_a_power_loss() {
    let mut halves = Halves::at_level(8, 0);
    halves.cluster.begin(1, 1, long_split());
    halves.reach(2, 1, "Split");
    // No node gets past the split meanwhile.
    halves.cluster.partition(&[&[1], &[2], &[3], &[4]]);
    for node in 1..=3 {
        halves.cluster.ask(node, |port, token| Event::Snapshot { port, token, slot: by_id(1) });
    }
    halves.cluster.run_for(ms(2_000));
    halves.cluster.heal();
    (1..=3).for_each(|node| halves.power_loss(node));
    halves.cluster.start_each(1..=3);
    halves.cluster.insist_on(1, long_split());
    halves.put(3, vec![b'c'; 4096]);
    [1, 3].into_iter().for_each(|group| halves.cluster.converge(group));
}
