//! Links that open on demand. Node 1 believes that node 3 has more cores than the one that is simulated.

use std::sync::Arc;

use logdrive::api::Error;
use logdrive::core::{Core, CoreId, CoreOptions, ErasedMachine, Event, GroupRegistry};
use logdrive::wire::PeerHello;
use logdrive_shard::{GroupId, Moment, NodeId};
use logdrive_testkit::simulated::groups::{create, dynamic, split};
use logdrive_testkit::simulated::{Cluster, Journal, MS, Setup, Simulated, TestCore, ms};
use logdrive_wal::{Fault, FaultKind, OpKind};

/// The ids of dynamic groups that belong on this core of two.
fn groups_on(core: u16) -> impl Iterator<Item = u64> {
    let registry = GroupRegistry::new(2, 1);
    (10..).filter(move |group| registry.core_of(GroupId(*group)) == CoreId(core))
}

/// Core 1 of node 3 has a parent and its child, but no links. Returns their ids; the child's hashes to core 0.
fn with_unlinked_core() -> (Cluster, u64, u64) {
    let mut setup = dynamic(4);
    setup.settings.disk_stall = ms(500);
    let mut cluster = Cluster::stopped(setup);
    cluster.start_each(1..=3);
    // Node 4 plays that core.
    let (now, level) = (cluster.now, cluster.setup.level);
    let options = CoreOptions { core: CoreId(1), ..cluster.core_options(4) };
    let make = Box::new(|| ErasedMachine::new(Journal { is_dynamic: true, ..Journal::default() }));
    let disks = cluster.node(4).open_disks();
    let mut core: TestCore = Core::open_with(Moment(now), options, disks, make, &mut |_, _| {}).unwrap();
    core.set_level(level);
    core.log_disk().advance(now);
    core.snapshots_disk().advance(now);
    cluster.node(4).run(core);
    let registry = Arc::new(GroupRegistry::new(2, 1));
    (3..=4).for_each(|node| cluster.core(node).set_registry(registry.clone()));
    cluster.core(1).set_links_on_demand(NodeId(3), Some(2));
    cluster.core(3).set_links_on_demand(NodeId(1), Some(1));
    cluster.run_for(ms(500));
    let (parent, child) = (groups_on(1).next().unwrap(), groups_on(0).next().unwrap());
    assert_eq!(cluster.operate(4, parent, create(&[4])), Ok(()));
    cluster.must_operate(parent, split(child, 5));
    (cluster, parent, child)
}

fn stall(cluster: &mut Cluster, node: u32) {
    for on in [OpKind::Write, OpKind::Sync] {
        let fault = Fault { times: u32::MAX, ..Fault::next(on, FaultKind::Delay(100_000 * MS)) };
        cluster.node(node).device.inject(fault);
    }
    cluster.run_for(ms(3_000));
    assert_eq!(cluster.core(1).status().links_alive, 1);
}

#[test]
fn lost_link_counts_against_contact_only_if_it_is_needed() {
    // Core 1 has no configured group, has one, or has a standing link to this node's only core.
    for (groups, own_cores, is_needed) in [(1, 3, false), (2, 3, true), (1, 1, true)] {
        let mut cluster = Cluster::new(Setup { groups, ..Setup::default() });
        cluster.core(1).set_registry(Arc::new(GroupRegistry::new(own_cores, groups)));
        let now = Moment(cluster.now);
        let hello = PeerHello { node: NodeId(3), core: CoreId(1), boot: 1, groups: Vec::new() };
        cluster.core(1).handle(now, Event::LinkUp { hello: &hello }).unwrap();
        let link = cluster.core(1).link_of(hello.node, hello.core).unwrap();
        cluster.core(1).handle(now, Event::LinkDown { link }).unwrap();
        let is_in_contact = |cluster: &mut Cluster| {
            cluster.run_for(ms(500));
            let now = Moment(cluster.now);
            cluster.core(1).metrics(now).links.iter().all(|link| link.in_contact)
        };
        assert!(!is_in_contact(&mut cluster), "a released peer needs every link");
        cluster.core(1).set_links_on_demand(NodeId(3), Some(2));
        assert_eq!(is_in_contact(&mut cluster), !is_needed);
        cluster.kill(3);
        assert!(!is_in_contact(&mut cluster));
    }
}

#[test]
fn dead_home_core_delays_only_the_first_creation() {
    let (mut cluster, parent, _) = with_unlinked_core();
    // The home core has the first id, for all that node 1 knows from an earlier attempt at this creation.
    let [first, second] = [parent, groups_on(1).nth(1).unwrap()].map(|group| {
        let token = cluster.begin(1, group, create(&[1, 2, 3]));
        let began = cluster.now;
        cluster.run_until(ms(10_000), |cluster| cluster.hosts(group).contains(&1));
        let waited = cluster.now - began;
        assert_eq!(cluster.wait(1, token).result.map(drop), Ok(()));
        waited
    });
    assert!(second < first / 4, "{first}, {second}");
}

#[test]
fn id_on_a_dead_core_is_refused_even_if_the_standing_core_stalls() {
    for is_stalled in [false, true] {
        let (mut cluster, _, child) = with_unlinked_core();
        if is_stalled {
            stall(&mut cluster, 3);
        }
        let exists = Error::GroupExists { group: GroupId(child), node: NodeId(3) };
        assert_eq!(cluster.operate(1, child, create(&[1, 2, 3])), Err(exists), "{is_stalled}");
    }
}

#[test]
fn stalled_core_reports_its_ids_and_blocks_no_others() {
    let (mut cluster, ..) = with_unlinked_core();
    let [used, free] = [1, 2].map(|n| groups_on(0).nth(n).unwrap());
    assert_eq!(cluster.operate(3, used, create(&[3])), Ok(()));
    stall(&mut cluster, 3);
    let exists = Error::GroupExists { group: GroupId(used), node: NodeId(3) };
    assert_eq!(cluster.operate(1, used, create(&[1, 2, 3])), Err(exists));
    assert_eq!(cluster.operate(1, free, create(&[1, 2, 3])), Ok(()));
}
