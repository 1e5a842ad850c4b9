//! A request that coincides with an election, a shutdown or its client's disconnect executes at most once.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::redis_common::{Client, Cluster, Reply};
use logdrive_testkit_base::wait::{eventually, now};
use logdrive_tools::redis::Limits;

/// A stopping node closes connections that have been idle for this long.
const IDLE: Duration = Duration::from_millis(100);

/// A number in a node's INFO.
fn info(client: &mut Client, section: &str, name: &str) -> u64 {
    let info = client.ask(&["INFO", section]);
    let line =
        info.text().lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::to_owned);
    line.unwrap_or_else(|| panic!("no {name} in {}", info.text())).parse().unwrap()
}

/// The value of a counter, wherever its leader is; 0 if there is none.
fn counter(cluster: &Cluster, key: &str) -> i64 {
    eventually("the counter is read", || {
        match Client::connect(cluster.address(cluster.leader_of(key))).ask(&["GET", key]) {
            Reply::Nil => Some(0),
            Reply::Bulk(text) => Some(std::str::from_utf8(&text).unwrap().parse().unwrap()),
            _ => None,
        }
    })
}

#[test]
fn parked_requests_are_dropped_on_disconnect() {
    let limits = Limits { park_ms: 600_000, pipeline_requests_max: 32, ..Limits::default() };
    let mut cluster = Cluster::start_with(3, 1, 16, limits);
    for id in [2, 3] {
        cluster.crash(id);
    }
    let mut watcher = Client::connect(cluster.address(1));
    eventually("node 1 knows that it leads nothing", || {
        watcher.ask(&["CLUSTER", "INFO"]).text().contains("cluster_state:fail").then_some(())
    });
    let keys: Vec<String> = (0..40).map(|n| format!("counter:{n}")).collect();
    // Each client disconnects, as it would after a timeout.
    for key in &keys {
        let mut client = Client::connect(cluster.address(1));
        client.send(&["INCR", key]);
    }
    // This client sends more than the node will read.
    let mut busy = Client::connect(cluster.address(1));
    busy.send_bytes(
        &keys.iter().flat_map(|key| Client::encode(&["INCR", key]).repeat(100)).collect::<Vec<_>>(),
    );
    eventually("only the requests of the busy one wait", || {
        (info(&mut watcher, "logdrive", "held_requests") == 32).then_some(())
    });
    drop(busy);
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.await_known_leaders();
    eventually("nothing waits any more", || {
        let idle = info(&mut watcher, "logdrive", "held_requests") == 0
            && info(&mut watcher, "clients", "connected_clients") == 1;
        idle.then_some(())
    });
    let counted: Vec<i64> = keys.iter().map(|key| counter(&cluster, key)).collect();
    assert_eq!(counted, [0; 40], "nobody waited for these any more");
}

#[test]
fn clients_are_not_redirected_to_dead_leader() {
    let mut cluster = Cluster::start(3, 1, 24);
    let keys = cluster.keys_led_by(1, 20);
    let dead = cluster.address(1);
    let mut survivor = Client::connect(cluster.address(2));
    cluster.crash(1);
    eventually("node 2 does not hear node 1 any more", || {
        let nodes = survivor.ask(&["CLUSTER", "NODES"]);
        let line = nodes.text().lines().find(|line| line.contains(&dead.to_string())).unwrap().to_owned();
        line.contains("master,fail").then_some(())
    });
    // Send immediately, whether or not the election has finished.
    for key in &keys {
        survivor.send(&["INCR", key]);
    }
    for key in &keys {
        match survivor.receive() {
            Reply::Integer(1) => {}
            // The new leader appended it and then lost its leadership.
            Reply::Error(text) if text.starts_with("INDETERMINATE") => {}
            other => assert_eq!(
                other.error().split_whitespace().last().unwrap(),
                cluster.address(3).to_string(),
                "{key}"
            ),
        }
    }
}

/// Increments a key until stopped, following redirects, and returns the number of acknowledgements. Any unexpected reply fails
/// the test.
fn count(key: &str, [first, second]: [SocketAddr; 2], stop: &AtomicBool, progress: &AtomicU64) -> i64 {
    let mut clients: BTreeMap<SocketAddr, Client> = BTreeMap::new();
    let (mut at, mut acknowledged, mut last_sent) = (first, 0, now());
    while !stop.load(Ordering::Relaxed) {
        let client = clients.entry(at).or_insert_with(|| Client::connect(at));
        let previous = std::mem::replace(&mut last_sent, now());
        match client.try_send(&["INCR", key]).and_then(|()| client.try_receive()) {
            Some(Reply::Integer(value)) => {
                acknowledged += 1;
                assert_eq!(value, acknowledged, "{key} counted twice");
                progress.fetch_add(1, Ordering::Relaxed);
            }
            Some(Reply::Error(text)) if text.starts_with("MOVED ") => {
                at = text.rsplit(' ').next().unwrap().parse().unwrap();
            }
            // Nothing was written: on a busy machine an election may take long.
            Some(Reply::Error(text)) if text.starts_with("CLUSTERDOWN ") => {}
            // A stall made the connection look idle. The next value shows that the request was not executed.
            None if at == first && previous.elapsed() >= IDLE => {
                clients.remove(&first);
                at = second;
            }
            other => panic!("{key} at {at} after {acknowledged}: {other:?}"),
        }
    }
    acknowledged
}

/// Clients that each increment their own key and must not notice changes in the cluster. See [`count`].
struct Counting {
    clients: Vec<(String, JoinHandle<i64>)>,
    stop: Arc<AtomicBool>,
    progress: Arc<AtomicU64>,
}

impl Counting {
    fn start(cluster: &Cluster, keys: Vec<String>) -> Counting {
        let (stop, progress) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let start = |key: String| {
            let (at, stop, progress) = ([1, 2].map(|id| cluster.address(id)), stop.clone(), progress.clone());
            (key.clone(), std::thread::spawn(move || count(&key, at, &stop, &progress)))
        };
        Counting { clients: keys.into_iter().map(start).collect(), stop, progress }
    }

    /// Waits until the clients make progress or one fails.
    fn go_on(&self, what: &str) {
        let until = self.progress.load(Ordering::Relaxed) + 2_000;
        eventually(what, || {
            let goes_on = self.clients.iter().all(|(_, client)| !client.is_finished());
            (!goes_on || self.progress.load(Ordering::Relaxed) >= until).then_some(())
        });
    }

    /// Stops the clients and checks that each counter equals its number of acknowledgements.
    fn end(self, cluster: &Cluster) {
        self.stop.store(true, Ordering::Relaxed);
        for (key, client) in self.clients {
            let acknowledged = client.join().unwrap();
            assert_eq!(counter(cluster, &key), acknowledged, "{key}");
        }
    }
}

#[test]
#[ignore = "long"]
fn clients_do_not_notice_that_a_node_stops() {
    let mut cluster = Cluster::start_steady(3, 1, 24);
    let counting = Counting::start(&cluster, cluster.keys_led_by(1, 12));
    counting.go_on("clients count");
    cluster.shutdown(1);
    counting.go_on("clients go on elsewhere");
    counting.end(&cluster);
}

#[test]
#[ignore = "long"]
fn clients_do_not_notice_that_leaders_are_moved() {
    let cluster = Cluster::start_steady(3, 1, 24);
    let counting = Counting::start(&cluster, cluster.keys_led_by(1, 12));
    for id in cluster.ids() {
        counting.go_on("clients count");
        let mut operator = Client::connect(cluster.address(id));
        operator.ask(&["LOGDRIVE", "NODE", "DRAIN"]);
        eventually("the node leads nothing", || {
            (info(&mut operator, "logdrive", "groups_led") == 0).then_some(())
        });
        counting.go_on("clients go on elsewhere");
        operator.ask(&["LOGDRIVE", "NODE", "DRAIN", "UNDO"]);
    }
    counting.end(&cluster);
}

/// What one client knows of its counter.
#[derive(Debug, Default)]
struct Counted {
    acknowledged: i64,
    /// Attempts that were neither acknowledged nor refused.
    unknown: i64,
}

/// Increments a key until stopped, with a short timeout after which it tries another node.
fn count_impatiently(key: &str, nodes: &[SocketAddr], stop: &AtomicBool, progress: &AtomicU64) -> Counted {
    let (mut counted, mut at, mut highest) = (Counted::default(), 0, 0);
    let mut connection: Option<Client> = None;
    while !stop.load(Ordering::Relaxed) {
        let Some(client) = connection.as_mut() else {
            at = (at + 1) % nodes.len();
            connection = Client::try_connect(nodes[at]);
            if let Some(client) = &connection {
                client.socket().set_read_timeout(Some(Duration::from_millis(200))).unwrap();
            }
            continue;
        };
        if client.try_send(&["INCR", key]).is_none() {
            connection = None;
            counted.unknown += 1;
            continue;
        }
        match client.try_receive() {
            Some(Reply::Integer(value)) => {
                counted.acknowledged += 1;
                assert!(value > highest, "{key}: {value} after {highest}");
                highest = value;
                progress.fetch_add(1, Ordering::Relaxed);
            }
            Some(Reply::Error(text)) if text.starts_with("MOVED ") => {
                let leader: SocketAddr = text.rsplit(' ').next().unwrap().parse().unwrap();
                at = nodes.iter().position(|node| *node == leader).unwrap() + nodes.len() - 1;
                connection = None;
            }
            Some(Reply::Error(text)) if text.starts_with("CLUSTERDOWN ") => {}
            // Indeterminate, timed out or disconnected.
            _ => {
                counted.unknown += 1;
                connection = None;
            }
        }
    }
    counted
}

#[test]
#[ignore = "long"]
fn refused_requests_of_impatient_clients_never_apply_during_crashes() {
    let mut cluster = Cluster::start(3, 1, 24);
    let nodes: Arc<[SocketAddr]> = cluster.ids().map(|id| cluster.address(id)).collect();
    let (stop, progress) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let start = |n: u32| {
        let (nodes, stop, progress) = (nodes.clone(), stop.clone(), progress.clone());
        let key = format!("counter:{n}");
        (key.clone(), std::thread::spawn(move || count_impatiently(&key, &nodes, &stop, &progress)))
    };
    let clients: Vec<_> = (0..12).map(start).collect();
    let go_on = |what: &str| {
        let until = progress.load(Ordering::Relaxed) + 1_000;
        eventually(what, || (progress.load(Ordering::Relaxed) >= until).then_some(()));
    };
    for id in cluster.ids() {
        go_on("clients count");
        cluster.crash(id);
        go_on("clients go on elsewhere");
        cluster.start_node(id);
        cluster.await_known_leaders();
    }
    stop.store(true, Ordering::Relaxed);
    for (key, client) in clients {
        let counted = client.join().unwrap();
        let (least, value) = (counted.acknowledged, counter(&cluster, &key));
        assert!((least..=least + counted.unknown).contains(&value), "{key} is {value}: {counted:?}");
    }
}
