//! Publish and subscribe across the cores and nodes of a cluster that grows, and whose nodes stall, die and hand over.

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Node, Shape};
use rustix::process::Signal;

use super::admin::{DONE, ask};
use super::members::join_another;
use crate::redis_common::{Client, Reply};

const MESSAGES: usize = 200;

fn connect(node: &Node) -> Client {
    Client::connect(node.clients.parse().unwrap())
}

fn confirmation(word: &str, name: &str, count: i64) -> Reply {
    Reply::Array(vec![Reply::bulk(word), Reply::bulk(name), Reply::Integer(count)])
}

fn subscribe(node: &Node, command: &str, name: &str) -> Client {
    let mut client = connect(node);
    assert_eq!(client.ask(&[command, name]), confirmation(command, name, 1));
    client
}

fn next_message(subscriber: &mut Client) -> String {
    let Reply::Array(push) = subscriber.receive() else { panic!("no message") };
    push.last().unwrap().text().to_owned()
}

fn statistic(client: &mut Client, name: &str) -> u64 {
    let info = client.ask(&["INFO", "stats"]);
    info.text().lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).unwrap()
}

/// Every node publishes a series, and each of many subscribers on every node gets each series in order.
fn all_reach_all(cluster: &Cluster) {
    let forms = [("subscribe", "news"), ("psubscribe", "n*")].repeat(4);
    let on_node = |node| forms.iter().map(move |(command, name)| subscribe(node, command, name));
    let subscribers: Vec<Client> = cluster.nodes.iter().flat_map(on_node).collect();
    let mut publishers: Vec<Client> = cluster.nodes.iter().map(connect).collect();
    greet(cluster, &mut publishers);
    for (at, publisher) in publishers.iter_mut().enumerate() {
        (0..MESSAGES).for_each(|number| publisher.send(&["PUBLISH", "news", &format!("{at} {number}")]));
    }
    for publisher in &mut publishers {
        (0..MESSAGES).for_each(|_| assert_eq!(publisher.receive(), Reply::Integer(8)));
    }
    for mut subscriber in subscribers {
        let mut expected = vec![0; publishers.len()];
        while expected.iter().any(|next| *next < MESSAGES) {
            let message = next_message(&mut subscriber);
            let (at, number) = message.split_once(' ').unwrap();
            let next = &mut expected[at.parse::<usize>().unwrap()];
            assert_eq!(number, next.to_string());
            *next += 1;
        }
    }
}

fn shard_channel_follows_a_transfer(cluster: &Cluster) {
    let transfer = |to| {
        let is_done = || ask(cluster, &["group", "transfer", "1", "--to", to, "--wait"]).0 == DONE;
        wait_for("the transfer", || is_done().then_some(()));
    };
    transfer("1");
    let mut subscriber = wait_for("node 1 to lead", || {
        let mut client = connect(&cluster.nodes[0]);
        (client.ask(&["ssubscribe", "a"]) == confirmation("ssubscribe", "a", 1)).then_some(client)
    });
    assert_eq!(connect(&cluster.nodes[0]).ask(&["SPUBLISH", "a", "first"]), Reply::Integer(1));
    assert_eq!(next_message(&mut subscriber), "first");
    transfer("2");
    assert_eq!(subscriber.receive(), confirmation("sunsubscribe", "a", 0));
    assert!(connect(&cluster.nodes[2]).ask(&["SSUBSCRIBE", "a"]).error().starts_with("MOVED 15495 "));
}

/// Waits until each publisher's core knows of every node, and reaches it.
fn greet(cluster: &Cluster, publishers: &mut [Client]) {
    for (publisher, channel) in publishers.iter_mut().zip(["a", "b", "c", "d"]) {
        for node in &cluster.nodes {
            let mut listener = subscribe(node, "subscribe", channel);
            wait_for("a greeting", || {
                publisher.ask(&["PUBLISH", channel, ""]);
                matches!(listener.ask(&["PING"]), Reply::Array(push) if push[0] == Reply::bulk("message"))
                    .then_some(())
            });
        }
    }
}

/// Publishes far more than the queues and sockets hold while the last node is stopped, and a subscriber does not read.
fn stalls_delay_nobody(cluster: &Cluster) {
    let (stalled, mut publisher) = (cluster.nodes.last().unwrap(), connect(&cluster.nodes[0]));
    let (mut late, _slow) =
        (subscribe(stalled, "subscribe", "end"), subscribe(&cluster.nodes[0], "subscribe", "flood"));
    let mut healthy = subscribe(&cluster.nodes[1], "subscribe", "flood");
    stalled.signal(Signal::STOP);
    let large = "x".repeat(500_000);
    wait_for("dropped messages and a disconnected subscriber", || {
        for _ in 0..10 {
            assert!(matches!(publisher.ask(&["PUBLISH", "flood", &large]), Reply::Integer(_)));
            assert!(next_message(&mut healthy) == large);
        }
        let counters = ["pubsub_messages_dropped", "pubsub_slow_disconnections"];
        counters.iter().all(|name| statistic(&mut publisher, name) > 0).then_some(())
    });
    stalled.signal(Signal::CONT);
    wait_for("the node to get messages again", || {
        publisher.ask(&["PUBLISH", "end", ""]);
        matches!(late.ask(&["PING"]), Reply::Array(push) if push[0] == Reply::bulk("message")).then_some(())
    });
}

#[test]
#[ignore = "long"]
fn messages_reach_all_nodes_in_order_and_no_node_holds_them_up() {
    // Balancing would undo the transfer.
    let more = "balance_leaders = false\n[clients]\nsubscriber_bytes_max = 2_000_000\n";
    let mut cluster = Cluster::start(Shape { cores: 2, more, ..Shape::steady(1) });
    shard_channel_follows_a_transfer(&cluster);
    join_another(&mut cluster);
    cluster.nodes.iter().for_each(|node| node.wait_for_peers(3));
    all_reach_all(&cluster);
    cluster.nodes[3].kill();
    assert_eq!(connect(&cluster.nodes[0]).ask(&["PUBLISH", "other", "lost"]), Reply::Integer(0));
    cluster.nodes[3].spawn(false);
    cluster.nodes[3].wait_ready();
    cluster.nodes.iter().for_each(|node| node.wait_for_peers(3));
    all_reach_all(&cluster);
    stalls_delay_nobody(&cluster);
}
