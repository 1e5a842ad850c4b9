//! Many nodes that share few groups each.

use std::time::{Duration, Instant};

use logdrive_testkit::launcher::Cluster;

use crate::cluster::{Client, start};
use crate::node::{FOUNDERS, Request};

const GROUPS_PER_NODE: u64 = 10;
const CLIENTS: u32 = 32;
const PERIOD: Duration = Duration::from_secs(10);

/// Creates groups on each three neighbours of a ring, and checks them after a node was killed and a group has crossed the ring.
pub(crate) fn run(nodes: u32) {
    let began = Instant::now();
    let mut cluster = start(nodes, FOUNDERS);
    let mut client = Client::new(&cluster);
    // Every node passes a changed node list on to all others, so the list is completed while few are running.
    (FOUNDERS + 1..=nodes).for_each(|id| _ = client.call(&[1], &Request::AddNode(id)));
    (FOUNDERS + 1..=nodes).for_each(|id| cluster.spawn(id, &()));
    println!("{nodes} nodes have joined in {:.1?}", began.elapsed());
    let voters_from = |first: u32| [0, 1, 2].map(|n| (first - 1 + n) % nodes + 1).to_vec();
    let groups_of = |first: u32| u64::from(first) * GROUPS_PER_NODE..u64::from(first + 1) * GROUPS_PER_NODE;
    for_each_node(&cluster, nodes, |client, first| {
        client.call(&[first], &Request::Create(groups_of(first), voters_from(first)));
        for group in groups_of(first) {
            client.call(&voters_from(first), &Request::Write { group, key: 1, value: group as u8 });
        }
    });
    println!(
        "{} groups were created and written after {:.1?}",
        u64::from(nodes) * GROUPS_PER_NODE,
        began.elapsed()
    );
    let (moved, far) = (groups_of(1).start, voters_from(nodes / 2));
    client.call(&[voters_from(1), far.clone()].concat(), &Request::Move(moved, far.clone()));
    cluster.kill(nodes / 2);
    for_each_node(&cluster, nodes, |client, first| {
        for group in groups_of(first) {
            let voters = if group == moved { far.clone() } else { voters_from(first) };
            assert_eq!(
                client.call(&voters, &Request::Read { group, key: 1 }),
                [group % 256],
                "group {group}"
            );
        }
    });
    println!("all values were read back after {:.1?}", began.elapsed());
    std::thread::sleep(PERIOD);
    let (_, before) = cluster.usage(nodes);
    std::thread::sleep(PERIOD);
    let (bytes, after) = cluster.usage(nodes);
    let cpu = 100.0 * (after - before).div_duration_f64(PERIOD);
    println!("an idle node uses {} MiB and {cpu:.2} % of a core", bytes >> 20);
}

/// Does the work for all nodes on a few threads, each with a client of its own.
fn for_each_node(cluster: &Cluster, nodes: u32, work: impl Fn(&mut Client, u32) + Sync) {
    std::thread::scope(|scope| {
        for start in 1..=CLIENTS {
            let work = &work;
            scope.spawn(move || {
                (start..=nodes)
                    .step_by(CLIENTS as usize)
                    .for_each(|node| work(&mut Client::new(cluster), node))
            });
        }
    });
}
