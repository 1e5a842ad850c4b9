//! Many nodes that share few groups each.

use std::time::{Duration, Instant};

use crate::cluster::{Client, Cluster};
use crate::node::{FOUNDERS, Request};

const GROUPS_PER_NODE: u64 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// Creates groups on each three neighbours of a ring, and checks them after a node was killed and a group has crossed the ring.
pub(crate) fn run(nodes: u32) {
    let began = Instant::now();
    let mut cluster = Cluster::start(nodes, FOUNDERS);
    let mut client = Client::new(cluster.dir());
    // Every node passes a changed node list on to all others, so the list is completed while few are running.
    (FOUNDERS + 1..=nodes).for_each(|id| _ = client.call(&[1], &Request::AddNode(id)));
    (FOUNDERS + 1..=nodes).for_each(|id| cluster.spawn(id));
    println!("{nodes} nodes have joined in {:.1?}", began.elapsed());
    let voters_from = |first: u32| [0, 1, 2].map(|n| (first - 1 + n) % nodes + 1).to_vec();
    let groups_of = |first: u32| u64::from(first) * GROUPS_PER_NODE..u64::from(first + 1) * GROUPS_PER_NODE;
    let mut groups = Vec::new();
    for first in 1..=nodes {
        client.call(&[first], &Request::Create(groups_of(first), voters_from(first)));
        groups.extend(groups_of(first).map(|group| (group, voters_from(first))));
    }
    for (group, voters) in &groups {
        client.call(voters, &Request::Write { group: *group, key: 1, value: *group as u8 });
    }
    let (moved, voters) = &mut groups[0];
    let far = voters_from(nodes / 2);
    client.call(&[voters.clone(), far.clone()].concat(), &Request::Move(*moved, far.clone()));
    *voters = far;
    cluster.kill(nodes / 2);
    for (group, voters) in &groups {
        let value = client.call(voters, &Request::Read { group: *group, key: 1 });
        assert_eq!(value, [group % 256], "the value in group {group}");
    }
    println!("{} groups were created, written and read after {:.1?}", groups.len(), began.elapsed());
    std::thread::sleep(PERIOD);
    let (_, before) = cluster.usage(nodes);
    std::thread::sleep(PERIOD);
    let (bytes, after) = cluster.usage(nodes);
    let cpu = 100.0 * (after - before).div_duration_f64(PERIOD);
    println!("an idle node uses {} MiB and {cpu:.2} % of a core", bytes >> 20);
}
