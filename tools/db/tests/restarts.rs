//! A planned restart leaves the ranges where they are.

use logdrive_catalog::Command;
use logdrive_db::Login;
use logdrive_testkit_base::wait::{now, patience, wait_for};

use crate::cluster::Cluster;

#[test]
#[ignore = "long"]
fn stopping_node_does_not_count_as_full() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut cluster = Cluster::describe(4, "[ranges]\nautomatic = true\ninterval_ms = 100\n").found();
    let client = runtime.block_on(cluster.client(Login::default()));
    let (ranges, deadline) = (client.ranges().unwrap(), || now() + patience());
    let catalog = || wait_for("the catalog", || runtime.block_on(ranges.catalog_by(deadline())).ok());
    wait_for("the request", || {
        let mut request = catalog().request(1);
        request.replicas = Some(3);
        runtime.block_on(ranges.submit_by(&Command::Request(request), deadline())).ok()?.ok()
    });
    wait_for("a node without the range", || {
        runtime.block_on(ranges.list_by(b"", deadline())).ok()?.pop().filter(|range| range.voters.len() == 3)
    });

    for at in (0..4).chain(0..4) {
        cluster.nodes[at].take().unwrap().shutdown().unwrap();
        cluster.start(at);
        let service = cluster.nodes[at].as_ref().unwrap().lower().catalog();
        wait_for("all nodes to be up", || {
            service.directory().overview.as_ref()?.nodes.values().all(|node| node.is_up).then_some(())
        });
    }
    let reasons =
        Vec::from_iter(catalog().operations.iter().filter_map(|operation| operation.reason.clone()));
    assert!(reasons.iter().all(|reason| !reason.starts_with("node ")), "{reasons:?}");
}
