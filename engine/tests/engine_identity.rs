//! Refused directories and connections.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::node::NodeError;
use logdrive::runtime::StartError;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, until};

#[track_caller]
fn refusal(cluster: &mut Cluster, id: u32) -> NodeError {
    match cluster.try_start(id, Vec::new()) {
        Err(StartError::Node(error)) => *error,
        other => panic!("expected the directory to be refused, got {other:?}"),
    }
}

/// Why nodes 1 and 3 refuse each other, as each of them reports it.
fn refusals(cluster: &Cluster) -> (String, String) {
    let reason = |id, other| cluster.engine(id).peers().into_iter().find(|peer| peer.node == other)?.refused;
    eventually("the refusal is visible on both sides", || Some((reason(1, 3)?, reason(3, 1)?)))
}

fn links(cluster: &Cluster, id: u32) -> u32 {
    cluster.engine(id).peers().iter().map(|peer| peer.links).sum()
}

#[test]
fn a_new_directory_needs_an_explicit_first_start() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).bootstrap = false;
    assert!(matches!(refusal(&mut cluster, 1), NodeError::NotBootstrapped { .. }));
    cluster.settings(1).bootstrap = true;
    cluster.start_node(1);
    cluster.set(1, "a", "1");
}

#[test]
fn a_wiped_directory_under_a_known_identity_is_refused_by_the_others() {
    let mut cluster = Cluster::start(3, 1, 1);
    cluster.set(1, "a", "1");
    cluster.await_equal();
    cluster.await_links();
    cluster.crash(3);
    std::fs::remove_dir_all(&cluster.settings(3).dir).unwrap();
    cluster.settings(3).bootstrap = true;
    cluster.start_node(3);
    let reason = refusals(&cluster);
    assert!(reason.0.contains("wiped"), "{reason:?}");
    assert!(reason.1.contains("wiped"), "{reason:?}");
    assert_eq!(links(&cluster, 3), 0);
    // The others continue without it.
    cluster.set(1, "a", "2");
}

fn copy(from: &Path, to: &Path) {
    eventually("a copy during which no file is renamed", || match try_copy(from, to) {
        Ok(()) => Some(()),
        Err(error) => {
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
            std::fs::remove_dir_all(to).unwrap();
            None
        }
    });
}

fn try_copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => try_copy(&entry.path(), &to)?,
            false => drop(std::fs::copy(entry.path(), to)?),
        }
    }
    Ok(())
}

/// A copy is taken in boot 1. The node acknowledges more in boot 2, then starts a second boot 2 from the
/// copy.
#[test]
fn restored_backup_is_refused_even_with_known_boot_number() {
    let mut cluster = Cluster::start(3, 1, 1);
    cluster.set(1, "a", "1");
    cluster.await_equal();
    cluster.await_links();
    cluster.crash(3);
    let dir = cluster.settings(3).dir.clone();
    let backup = cluster.path().join("backup");
    copy(&dir, &backup);
    cluster.start_node(3);
    cluster.set(1, "a", "2");
    cluster.await_equal();
    cluster.await_links();
    cluster.crash(3);
    std::fs::remove_dir_all(&dir).unwrap();
    copy(&backup, &dir);
    // The copy's second start has an unseen boot number, but descends from the wrong boot 2.
    for boot in [2, 3] {
        cluster.start_node(3);
        let reason = refusals(&cluster);
        for reason in [&reason.0, &reason.1] {
            assert!(reason.contains("boot 2 of node 3 was known as"), "in boot {boot}: {reason}");
            assert!(reason.contains("replace it with a new member"), "in boot {boot}: {reason}");
        }
        assert_eq!(links(&cluster, 3), 0);
        cluster.crash(3);
    }
    // The others continue without it.
    cluster.set(1, "a", "3");
    assert_eq!(cluster.get(1, "a").as_deref(), Some("3"));
}

/// Waits for more pulses than can have been in flight, so the receiver knows the sender's durable end.
#[allow(clippy::disallowed_methods, reason = "pulses are told apart by when they came")]
fn await_pulses(cluster: &Cluster, from: u32, to: u32) {
    let begin = Instant::now();
    let mut last = Duration::ZERO;
    for _ in 0..10 {
        last = eventually("another pulse", || {
            let status = block_on(cluster.group(to, 1).status()).unwrap();
            let ago = status.heard_nanos_ago.iter().find(|(node, _)| node.0 == from)?.1;
            let came = begin.elapsed().checked_sub(Duration::from_nanos(ago))?;
            (came > last + Duration::from_millis(5)).then_some(came)
        });
    }
}

/// The copy is taken while the node runs. After one more acknowledged write, the node restarts from the copy
/// repeatedly.
#[test]
fn backup_of_running_node_is_refused_on_every_restart() {
    let mut cluster = Cluster::start(3, 1, 1);
    cluster.set(1, "a", "1");
    cluster.await_equal();
    cluster.await_links();
    let dir = cluster.settings(3).dir.clone();
    let backup = cluster.path().join("backup");
    copy(&dir, &backup);
    cluster.set(1, "a", "2");
    cluster.await_equal();
    for to in [1, 2] {
        await_pulses(&cluster, 3, to);
    }
    cluster.crash(3);
    std::fs::remove_dir_all(&dir).unwrap();
    copy(&backup, &dir);
    for start in 1..=3 {
        // New logs for other cores do not hide the loss either.
        cluster.settings(3).cores = [2, 2, 1][start - 1];
        cluster.start_node(3);
        for other in [1, 2] {
            let reason = eventually("the refusal is visible", || {
                cluster.engine(other).peers().into_iter().find(|peer| peer.node == 3)?.refused
            });
            assert!(reason.contains("it has lost acknowledged entries"), "at start {start}: {reason}");
        }
        assert_eq!(links(&cluster, 3), 0, "at start {start}");
        // A clean shutdown makes the log longer.
        cluster.shutdown(3);
    }
    assert_eq!(cluster.get(1, "a").as_deref(), Some("2"));
}

#[test]
fn missing_log_is_detected_at_startup() {
    let mut cluster = Cluster::start(1, 1, 1);
    cluster.set(1, "a", "1");
    cluster.shutdown(1);
    std::fs::remove_dir_all(cluster.settings(1).dir.join("core-0")).unwrap();
    let refused = cluster.try_start(1, Vec::new());
    assert!(matches!(refused, Err(StartError::Directory { .. })), "{refused:?}");
}

#[test]
fn the_directory_of_another_cluster_or_node_or_shape_is_refused() {
    let mut cluster = Cluster::start(1, 1, 4);
    cluster.set(1, "a", "1");
    cluster.shutdown(1);
    let good = cluster.settings(1).clone();

    cluster.settings(1).cluster += 1;
    assert!(matches!(refusal(&mut cluster, 1), NodeError::ForeignCluster { .. }));
    *cluster.settings(1) = good.clone();
    cluster.settings(1).node.0 = 2;
    cluster.settings(1).nodes[0].node.0 = 2;
    assert!(matches!(refusal(&mut cluster, 1), NodeError::OtherNode { .. }));
    *cluster.settings(1) = good.clone();
    cluster.settings(1).groups = 5;
    assert!(matches!(refusal(&mut cluster, 1), NodeError::GroupsChanged { .. }));

    *cluster.settings(1) = good;
    cluster.start_node(1);
    assert_eq!(cluster.get(1, "a").as_deref(), Some("1"));
}

#[test]
fn two_engines_on_one_directory_are_refused() {
    let mut cluster = Cluster::start(1, 1, 1);
    cluster.set(1, "a", "1");
    let mut second = cluster.settings(1).clone();
    second.listen.set_port(0);
    let refused = logdrive::runtime::Engine::start(second, |_| logdrive::kv::KvMachine::new(), Vec::new());
    match refused {
        Err(StartError::Node(error)) => assert!(matches!(*error, NodeError::Locked { .. }), "{error}"),
        other => panic!("expected the directory to be locked, got {other:?}"),
    }
    cluster.set(1, "a", "2");
}

#[test]
fn a_cluster_does_not_talk_to_another() {
    let mut cluster = Cluster::new(3, 1, 1);
    // Node 3 was set up for another cluster under the addresses of this one.
    cluster.settings(3).cluster += 1;
    cluster.start_each(1..=3);
    cluster.set(1, "a", "1");
    eventually("the refusal is visible", || {
        let peer = cluster.engine(1).peers().into_iter().find(|peer| peer.node == 3)?;
        peer.refused.filter(|reason| reason.contains("cluster"))
    });
    assert_eq!(links(&cluster, 3), 0);
}

#[test]
fn garbage_on_peer_port_is_harmless() {
    let cluster = Cluster::start(3, 1, 1);
    cluster.set(1, "a", "1");
    let connected = || cluster.engine(2).peers().iter().all(|peer| peer.links == 1);
    until("node 2 is connected", connected);
    let mut stranger = TcpStream::connect(cluster.engine(2).peer_address()).unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\nHost: logdrive\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    // Closed without an answer; a reset also counts.
    let _ = stranger.read_to_end(&mut answer);
    assert_eq!(answer, b"");
    // A caller that disconnects without sending.
    drop(TcpStream::connect(cluster.engine(2).peer_address()).unwrap());
    // A caller with the right magic followed by garbage.
    let mut stranger = TcpStream::connect(cluster.engine(2).peer_address()).unwrap();
    stranger.write_all(b"LDS\x1a0123456789abcdefghijklmnopqrstuvwxyz").unwrap();
    let _ = stranger.read_to_end(&mut answer);
    until("the strangers are counted", || cluster.engine(2).counters().handshakes_failed >= 3);
    cluster.set(1, "a", "2");
    assert_eq!(cluster.get(1, "a").as_deref(), Some("2"));
    assert!(connected());
}

#[test]
fn concurrent_handshakes_are_bounded() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).runtime.handshakes_max = 4;
    cluster.start_node(1);
    let address = cluster.engine(1).peer_address();
    let silent: Vec<_> = (0..8).map(|_| TcpStream::connect(address).unwrap()).collect();
    until("those over the bound are closed", || cluster.engine(1).counters().handshakes_over_limit >= 4);
    drop(silent);
    cluster.set(1, "a", "1");
}
