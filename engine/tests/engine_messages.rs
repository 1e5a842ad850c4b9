//! Messages between the services of nodes.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use logdrive::api::Error;
use logdrive::node::LEVEL_MAX;
use logdrive::runtime::{CoreClient, Service};
use logdrive_shard::NodeId;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::patience;

const TOPIC: u32 = 7;
const MESSAGES: u32 = 1_000;

/// A service that reports the sender, core and number in each message.
fn listener(heard: Sender<(NodeId, u16, u32)>, ready: Sender<()>) -> Box<Service> {
    Box::new(move |client| {
        let heard = heard.clone();
        let listener = client.on_message(TOPIC, move |from, payload| {
            let (core, number) = payload.split_first_chunk().unwrap();
            let _ =
                heard.send((from, u16::from_le_bytes(*core), u32::from_le_bytes(number.try_into().unwrap())));
        });
        ready.send(()).unwrap();
        Box::pin(async move {
            client.stopping().await;
            drop(listener);
        })
    })
}

/// Sends numbers to node 2, and then more than fits into a queue. Returns how many of those were refused.
async fn send(client: &CoreClient) -> u64 {
    while client.level() < LEVEL_MAX {
        client.sleep(Duration::from_millis(5)).await;
    }
    for node in [client.node(), NodeId(9)] {
        assert_eq!(client.send_message(node, TOPIC, b""), Err(Error::NoSuchNode { node }));
    }
    for number in 0..MESSAGES {
        let payload = [&client.core().0.to_le_bytes()[..], &number.to_le_bytes()].concat();
        client.send_message(NodeId(2), TOPIC, &payload).unwrap();
        client.send_message(NodeId(2), TOPIC + 1, b"nobody listens").unwrap();
        if number % 100 == 0 {
            client.sleep(Duration::from_millis(1)).await;
        }
    }
    let large = vec![0; 1 << 20];
    let results = (0..20).map(|_| client.send_message(NodeId(2), TOPIC + 1, &large));
    let refused = results.filter(|result| matches!(result, Err(Error::Busy { .. }))).count() as u64;
    refused.min(client.messages_dropped())
}

fn next<T>(receiver: &Receiver<T>) -> T {
    receiver.recv_timeout(patience()).unwrap()
}

#[test]
fn messages_of_each_core_arrive_once_in_order_and_queues_are_bounded() {
    let mut cluster = Cluster::steady(2, 2, 1);
    let ((heard, messages), (ready, listening), (report, reports)) = (channel(), channel(), channel());
    cluster.try_start(2, vec![listener(heard, ready)]).unwrap();
    (0..2).for_each(|_| next(&listening));
    let sender: Box<Service> = Box::new(move |client| {
        let report = report.clone();
        Box::pin(async move { report.send(send(&client).await).unwrap() })
    });
    cluster.try_start(1, vec![sender]).unwrap();
    let mut expected = [0; 2];
    while expected != [MESSAGES; 2] {
        let (from, core, number) = next(&messages);
        assert_eq!((from, number), (NodeId(1), expected[usize::from(core)]));
        expected[usize::from(core)] += 1;
    }
    assert_eq!([next(&reports), next(&reports)], [4, 4], "each of two cores may queue 16 MiB");
}
