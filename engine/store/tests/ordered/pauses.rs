//! How long a split keeps keys from being served, in a simulated cluster.

use logdrive_testkit::simulated::groups::split;
use logdrive_testkit::simulated::ms;

use super::merges::Halves;

#[test]
fn parent_of_a_split_waits_for_no_sync() {
    let mut halves = Halves::new(1);
    halves.cluster.must_operate(2, split(3, b't'));
    halves.cluster.run_for(ms(2_000));
    assert_eq!(halves.cluster.hosts(3), [1, 2, 3]);
    assert_eq!(halves.stores.each_ref().map(|store| store.watch().synced_handovers), [0; 4]);
}

/// One of the nodes is the child's preferred leader.
#[test]
fn child_of_a_split_waits_no_election_timeout_for_a_slow_store() {
    for slow in 1..=3 {
        let Halves { mut cluster, .. } = Halves::new(1);
        cluster.workers(slow).stalled.insert(3);
        cluster.begin(1, 2, split(3, b't'));
        let timeout = cluster.setup.settings.shard.election_base;
        cluster.run_until(timeout, |cluster| cluster.leading(3).is_some());
    }
}
