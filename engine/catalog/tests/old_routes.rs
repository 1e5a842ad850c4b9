//! In a region, a range's log gets no write for the keys of another.

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{Caller, Request};
use logdrive_catalog::Change;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::patience;

use crate::nodes::Nodes;

const WRITES: u64 = 20;

fn restart(nodes: &mut Nodes) {
    nodes.cluster.shutdown(1);
    nodes.start_node(1);
    nodes.write(&nodes.any_client(), '+', "a");
}

/// Writes an upper key through group 1, which `owner` must serve. Returns whether the log of group 1 has got the writes.
#[track_caller]
fn is_logged_in_first(nodes: &Nodes, owner: u64) -> bool {
    let last = || block_on(nodes.cluster.group(1, 1).status()).unwrap().raft.last.0;
    let (before, first) = (last(), nodes.cluster.engine(1).client(GroupId(1)));
    for _ in 0..WRITES {
        assert_eq!(block_on(first.call(Request::write(b"+x".to_vec()), patience())).unwrap().group.0, owner);
    }
    last() - before >= WRITES
}

#[test]
fn write_with_an_old_route_is_not_logged_in_the_old_range() {
    for is_on_disk in [false, true] {
        let mut nodes = Nodes::run(Cluster::new(1, 1, 1), is_on_disk, None);
        nodes.regions.insert(1, "europe".to_owned());
        restart(&mut nodes);
        nodes.await_ranges("the first range", |_| true);
        let upper = nodes.split(1, "m");
        assert!(!is_logged_in_first(&nodes, upper));
        restart(&mut nodes);
        assert!(!is_logged_in_first(&nodes, upper));
        nodes.perform(Change::Merge { group: 1, upper });
        assert!(is_logged_in_first(&nodes, 1));
    }
}
