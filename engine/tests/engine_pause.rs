//! A node in its own process is paused for longer than its leases, then resumes where it left off.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::SocketAddr;
use std::process::{ChildStdin, ChildStdout, Stdio};

use futures_lite::future::block_on;
use logdrive::api::ReadPolicy;
use logdrive::kv::{KvMachine, Reply};
use logdrive::runtime::{Engine, NodeSettings, PeerAddress};
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::threads::{CLUSTER, Cluster, get, small};
use logdrive_testkit_base::child::{Running, test_command};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{eventually, until};
use rustix::process::{Pid, Signal, kill_process};

/// Passes the directory and all node addresses to the node's process.
const PLACES: &str = "LOGDRIVE_TEST_PAUSED_NODE";
const NODE: &str = "engine_pause::paused_node_child_process";
/// The number of reads waiting in its pipe when it resumes.
const READS: usize = 20;

/// Node 1, in a process of its own. Ended when dropped.
struct Paused {
    child: Running,
    asks: ChildStdin,
    says: Lines<BufReader<ChildStdout>>,
}

impl Paused {
    fn start(places: String) -> Paused {
        let mut child = test_command(NODE)
            .env(PLACES, places)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (asks, says) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        Paused { child: Running(child), asks, says: BufReader::new(says).lines() }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
    }

    fn ask(&mut self) {
        writeln!(self.asks, "read").unwrap();
    }

    /// Its answer to a read: the value or an error.
    fn answer(&mut self) -> String {
        loop {
            let line = self.says.next().expect("it resumes").unwrap();
            if let Some((_, answer)) = line.split_once("answer: ") {
                return answer.to_owned();
            }
        }
    }
}

#[test]
fn leader_paused_past_its_lease_does_not_use_it() {
    let mut cluster = Cluster::new(3, 1, 1);
    cluster.settings(1).listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let addresses: Vec<String> = cluster.settings.iter().map(|node| node.listen.to_string()).collect();
    let dir = cluster.path().join("node-1");
    for id in [2, 3] {
        cluster.settings(id).nodes[0].peer = addresses[0].clone();
        cluster.settings(id).core.balance_leaders = false;
        cluster.start_node(id);
    }
    cluster.set(1, "k", "old");
    let mut paused = Paused::start(format!("{};{}", dir.display(), addresses.join(";")));
    eventually("the node to lead and serve reads", || {
        let leader = cluster.engine(2).leader_of(GroupId(1));
        if [2, 3].contains(&leader.0) {
            // The resulting leader shows whether this worked.
            let _ = block_on(cluster.group(leader.0, 1).transfer_leadership(NodeId(1)));
        }
        let is_served = |_| {
            paused.ask();
            let answer = paused.answer();
            assert!(answer == "old" || answer.starts_with("error: "), "{answer}");
            answer == "old"
        };
        (leader == NodeId(1) && (0..READS).all(is_served)).then_some(())
    });

    paused.signal(Signal::STOP);
    // The others time out, elect a new leader and continue.
    cluster.set(1, "k", "new");
    (0..READS).for_each(|_| paused.ask());
    paused.signal(Signal::CONT);
    let answers: Vec<String> = (0..READS).map(|_| paused.answer()).collect();
    assert!(answers.iter().all(|answer| answer != "old"), "a stale read: {answers:?}");
    until("the node to know who leads", || {
        paused.ask();
        let answer = paused.answer();
        // On a busy machine it may win a later election.
        let leads_again = answer == "new" && cluster.engine(2).leader_of(GroupId(1)) == NodeId(1);
        answer.contains("not the leader") || leads_again
    });
}

/// The child process's entry point. It does nothing when run as an ordinary test.
#[test]
fn paused_node_child_process() {
    let Ok(places) = std::env::var(PLACES) else { return };
    let mut places = places.split(';');
    let dir = places.next().expect("a directory");
    let peers: Vec<PeerAddress> = (1..)
        .zip(places)
        .map(|(id, peer)| PeerAddress { node: NodeId(id), peer: peer.to_owned(), client: String::new() })
        .collect();
    let address: SocketAddr = peers[0].peer.parse().unwrap();
    let mut settings = NodeSettings::new(CLUSTER, NodeId(1), dir, address, peers, 1);
    settings.bootstrap = true;
    small(&mut settings);
    settings.core.balance_leaders = false;
    let engine = Engine::start(settings, |_| KvMachine::new(), Vec::new()).unwrap();
    let group = engine.group(GroupId(1)).unwrap();
    for line in std::io::stdin().lines() {
        assert_eq!(line.unwrap(), "read");
        let answer = match block_on(group.read(ReadPolicy::LeaderLease, get("k"))) {
            Ok(reply) => match Reply::decode(&reply).unwrap() {
                Reply::Value(value) => String::from_utf8(value.to_vec()).unwrap(),
                other => format!("{other:?}"),
            },
            Err(error) => format!("error: {error}"),
        };
        println!("answer: {answer}");
    }
}
