//! Failures that only silence reveals: the remote kernel acknowledges every byte, or answers no dial.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::until;

/// A TCP proxy in front of a node.
struct Relay {
    address: SocketAddr,
    /// The number of connections accepted.
    taken: Arc<AtomicUsize>,
    /// Data on the first N connections is discarded.
    swallowed: Arc<AtomicUsize>,
}

impl Relay {
    fn to(node: SocketAddr) -> Relay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Relay {
            address: listener.local_addr().unwrap(),
            taken: Arc::default(),
            swallowed: Arc::default(),
        };
        let (taken, swallowed) = (Arc::clone(&relay.taken), Arc::clone(&relay.swallowed));
        // It ends with the test program.
        std::thread::spawn(move || {
            for dialler in listener.incoming().flatten() {
                let Ok(target) = TcpStream::connect(node) else { continue };
                let number = taken.fetch_add(1, Ordering::SeqCst);
                let ends = [(&dialler, &target), (&target, &dialler)];
                for (from, to) in ends.map(|(from, to)| (from.try_clone().unwrap(), to.try_clone().unwrap()))
                {
                    let swallowed = Arc::clone(&swallowed);
                    std::thread::spawn(move || pass(from, to, || number < swallowed.load(Ordering::SeqCst)));
                }
            }
        });
        relay
    }
}

fn pass(mut from: TcpStream, mut to: TcpStream, is_swallowed: impl Fn() -> bool) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        if !is_swallowed() && to.write_all(&buffer[..read]).is_err() {
            break;
        }
    }
    let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
}

#[test]
fn silent_connection_is_replaced() {
    let mut cluster = Cluster::new(2, 1, 1);
    let relay = Relay::to(cluster.settings(2).listen);
    cluster.settings(1).nodes[1].peer = relay.address.to_string();
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.set(1, "before", "1");
    let taken = relay.taken.load(Ordering::SeqCst);
    relay.swallowed.store(taken, Ordering::SeqCst);
    until("node 1 dials again", || relay.taken.load(Ordering::SeqCst) > taken);
    cluster.set(1, "after", "2");
}

#[test]
fn lost_peer_is_redialled_often_despite_dropped_syns() {
    let mut cluster = Cluster::new(2, 1, 1);
    let (runtime, hour) = (&mut cluster.settings(1).runtime, Duration::from_secs(3_600));
    (runtime.connect_timeout, runtime.dial_backoff_min, runtime.dial_backoff_max) = (hour, hour, hour);
    runtime.handshake_timeout = Duration::from_secs(1);
    cluster.start_node(2);
    cluster.start_node(1);
    cluster.set(1, "before", "1");
    // The listener outlives the node. One connection fills its queue, and the kernel then drops every SYN.
    let listener = cluster.settings(2).listener.clone().unwrap();
    rustix::net::listen(&*listener, 0).unwrap();
    let failed = cluster.engine(1).counters().dials_failed;
    cluster.crash(2);
    until("ten dials", || cluster.engine(1).counters().dials_failed >= failed + 10);
    cluster.start_node(2);
    cluster.set(1, "after", "2");
}
