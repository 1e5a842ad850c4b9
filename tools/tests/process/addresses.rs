//! Nodes that get new addresses.

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit};

use super::admin::UNWELL;
use super::doctor::{bootstrap, small, wait_for_no_findings};
use super::members::join_another;
use super::placement::{done, expect, restart};

fn entry(Node { id, clients, peers, .. }: &Node) -> String {
    format!("[[nodes]]\nid = {id}\nclients = \"{clients}\"\npeers = \"{peers}\"\n")
}

/// Stops all nodes, and changes their ports in every file that has them.
fn move_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    let files: Vec<_> = cluster.nodes.iter().map(|node| node.config.clone()).collect();
    for node in &mut cluster.nodes {
        let old = entry(node);
        [node.clients, node.peers] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
        for file in &files {
            std::fs::write(file, std::fs::read_to_string(file).unwrap().replace(&old, &entry(node))).unwrap();
        }
    }
}

#[test]
#[ignore = "long"]
fn newcomer_learns_the_present_address_of_an_added_node() {
    let mut cluster = Cluster::start(Shape { nodes: 2, groups: 2, ..Shape::default() });
    join_another(&mut cluster);
    done(&cluster, "group add-voter all 3 --wait");
    // Node 1 has the added node in its file. Node 2 knows it only from `node add`.
    edit(&cluster.nodes[0].config, "[timing]", &format!("{}[timing]", entry(&cluster.nodes[2])));
    move_all(&mut cluster);
    // Without node 1, only the added node itself can tell its address.
    restart(&mut cluster, &[1, 2]);
    cluster.wait_for_leaders();
    restart(&mut cluster, &[0]);
    cluster.nodes[0].wait_for_peers(2);
    move_all(&mut cluster);
    restart(&mut cluster, &[0, 1, 2]);
    wait_for_no_findings(&cluster.nodes[1]);

    let at = cluster.add_node();
    let (added, new) = (&cluster.nodes[2], &cluster.nodes[at]);
    edit(&new.config, &entry(added), "");
    done(&cluster, &format!("node add 4 --peers {} --clients {}", new.peers, new.clients));
    cluster.nodes[at].spawn_to_join();
    cluster.nodes[at].wait_ready();
    let (added, new) = (&cluster.nodes[2], &cluster.nodes[at]);
    retry("a redirect to the added node", || {
        done(&cluster, "group transfer all --to 3 --wait");
        match redis::cmd("GET").arg("key").exec(&mut new.connect().unwrap()) {
            Err(error) if error.redirect_node().is_some_and(|(to, _)| to == added.clients) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    wait_for_no_findings(new);
}

#[test]
#[ignore = "long"]
fn nodes_behind_a_tunnel_are_not_taken_for_lost() {
    let mut cluster = Cluster::prepare(small("lan"));
    // The advertised ports, which never answer.
    let silent = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    for node in &cluster.nodes {
        for (other, port) in cluster.nodes.iter().zip(&silent) {
            let advertised = port.local_addr().unwrap();
            edit(&node.config, &format!("\"{}\"", other.clients), &format!("\"{advertised}\""));
        }
        edit(&node.config, "[timing]", &format!("[listen]\nclients = \"{}\"\n[timing]", node.clients));
    }
    bootstrap(&mut cluster);
    cluster.wait_for_leaders();
    let status = expect(&cluster, "status", UNWELL, "0 without a leader; 1 of 3 nodes answer");
    assert!(status.contains("cannot be reached from here") && !status.contains("recover"), "{status}");
    expect(&cluster, "recover --lost 1 --yes", UNWELL, "node 1 is named as lost, but");
    expect(&cluster, "recover --lost 2,3 --yes", UNWELL, "node 1 does not answer this machine");
}
