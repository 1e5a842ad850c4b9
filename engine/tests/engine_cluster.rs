//! Three nodes in one process: what a program that embeds the engine sees.

use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Busy, Error, ReadPolicy};
use logdrive::kv::Reply;
use logdrive::runtime::{Group, SettingsError, StartError};
use logdrive_shard::{GroupId, LogIndex, NodeId, Role};
use logdrive_testkit::threads::{Cluster, get, increment, log_to_stderr, set};
use logdrive_testkit_base::wait::{eventually, until};

const LOCAL: ReadPolicy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };

#[test]
fn writes_are_readable_on_every_node_under_every_policy() {
    log_to_stderr();
    let cluster = Cluster::steady(3, 1, 8).run();
    for group in 1..=8 {
        cluster.set(group, "color", &format!("blue {group}"));
    }
    for group in 1..=8 {
        let expected = Some(format!("blue {group}"));
        assert_eq!(cluster.get(group, "color"), expected);
        let leader = cluster.leader(group);
        assert_eq!(cluster.read(leader, group, "color", ReadPolicy::LeaderLease), Ok(expected.clone()));
        for id in 1..=3 {
            let local = || cluster.read(id, group, "color", LOCAL).ok().filter(|value| *value == expected);
            eventually("the value is applied here too", local);
        }
        assert_eq!(cluster.get(group, "shape"), None);
    }
    cluster.await_equal();
}

#[test]
fn follower_redirects_to_leader_and_future_read_reports_lag() {
    let cluster = Cluster::steady(3, 1, 1).run();
    cluster.set(1, "a", "1");
    let leader = cluster.leader(1);
    let follower = 1 + leader % 3;
    let known = || (cluster.engine(follower).leader_of(GroupId(1)) == NodeId(leader)).then_some(());
    eventually("the follower knows the leader", known);
    let refused = block_on(cluster.group(follower, 1).propose(set("a", "2")));
    assert_eq!(refused, Err(Error::NotLeader { leader: NodeId(leader) }));
    let far = ReadPolicy::Local { min_index: LogIndex(1_000_000), max_wait: Duration::ZERO };
    let lagging = cluster.read(follower, 1, "a", far);
    assert!(matches!(lagging, Err(Error::CommitLagging { want: LogIndex(1_000_000), .. })), "{lagging:?}");
    assert!(matches!(cluster.engine(1).group(GroupId(2)), Err(Error::NoSuchGroup)));
    assert!(matches!(cluster.engine(1).group(GroupId(0)), Err(Error::NoSuchGroup)));
}

#[test]
fn a_batch_is_answered_in_order_and_a_dropped_future_does_no_harm() {
    let cluster = Cluster::steady(3, 1, 1).run();
    cluster.set(1, "n", "0");
    let group = cluster.group(cluster.leader(1), 1);
    let payloads: Vec<_> = (0..100).map(|n| set("n", &n.to_string())).collect();
    let replies = block_on(group.propose_batch(payloads));
    assert_eq!(replies.len(), 100);
    for reply in replies {
        assert_eq!(Reply::decode(&reply.unwrap()).unwrap(), Reply::Ok);
    }
    assert_eq!(cluster.get(1, "n").as_deref(), Some("99"));
    assert_eq!(block_on(group.propose_batch(Vec::new())), []);

    let mut forgotten = Box::pin(group.propose(set("n", "forgotten")));
    assert!(block_on(poll_once(&mut forgotten)).is_none_or(|reply| reply.is_ok()));
    drop(forgotten);
    // It may still take effect, but before any later proposal.
    cluster.set(1, "n", "last");
    assert_eq!(cluster.get(1, "n").as_deref(), Some("last"));
}

#[test]
fn session_survives_leader_change_and_executes_once() {
    let mut cluster = Cluster::start(3, 1, 1);
    cluster.set(1, "n", "0");
    let ask = |cluster: &Cluster, call| {
        cluster.retry_at_leader(1, |group| block_on(group.propose_in_session(call, increment("n"))))
    };
    let mut session = cluster.retry_at_leader(1, |group| block_on(group.open_session())).unwrap();
    let first = session.next_call().unwrap();
    let one = ask(&cluster, first).unwrap();
    assert_eq!(Reply::decode(&one).unwrap(), Reply::Integer(1));
    // The client missed the answer. The leader dies, and the client retries at the next one.
    let leader = cluster.leader(1);
    cluster.crash(leader);
    assert_eq!(ask(&cluster, first), Ok(one));
    session.answered(first);
    let second = session.next_call().unwrap();
    let two = ask(&cluster, second).unwrap();
    assert_eq!(Reply::decode(&two).unwrap(), Reply::Integer(2));
    assert_eq!(cluster.get(1, "n").as_deref(), Some("2"));
    cluster.retry_at_leader(1, |group| block_on(group.keep_session(session.id()))).unwrap();
    let mut attempts = 0;
    let closed = cluster.retry_at_leader(1, |group| {
        attempts += 1;
        block_on(group.close_session(session.id()))
    });
    let was_closed_before = attempts > 1 && matches!(closed, Err(Error::UnknownSession { .. }));
    assert!(closed.is_ok() || was_closed_before, "{closed:?}");
    let ended = ask(&cluster, second);
    assert_eq!(ended, Err(Error::UnknownSession { session: session.id() }));
    cluster.start_node(leader);
    cluster.await_equal();
}

#[test]
fn a_payload_over_the_limit_is_refused_and_nothing_is_appended() {
    let mut cluster = Cluster::steady(3, 1, 1);
    for id in 1..=3 {
        cluster.settings(id).core.payload_bytes_max = 1000;
    }
    let cluster = cluster.run();
    cluster.set(1, "a", "1");
    let group = cluster.group(cluster.leader(1), 1);
    let before = block_on(group.status()).unwrap();
    let refused = block_on(group.propose(vec![0; 1001]));
    assert_eq!(refused, Err(Error::PayloadTooLarge { bytes: 1001, limit: 1000 }));
    assert_eq!(block_on(group.status()).unwrap().raft.last, before.raft.last);
}

#[test]
#[ignore = "long"]
fn data_larger_than_socket_buffers_is_delivered() {
    let mut cluster = Cluster::steady(3, 1, 2);
    for id in 1..=3 {
        // A small backlog limit and one write in flight make the followers withhold their grants.
        cluster.settings(id).core.log_backlog_bytes_max = 64 << 10;
        cluster.settings(id).core.wal.writes_in_flight = 1;
        cluster.settings(id).runtime.socket_buffer_bytes = 64 << 10;
        cluster.settings(id).core.wal.budget_bytes = 512 << 20;
    }
    let cluster = cluster.run();
    cluster.set(1, "k", "first");
    cluster.set(2, "k", "first");
    let value = "v".repeat(250 << 10);
    for round in 0..4 {
        // Far more than a socket holds, in one turn.
        for group in 1..=2 {
            loop {
                let payloads = (0..20).map(|n| set(&format!("{round}-{n}"), &value)).collect();
                let answers = block_on(cluster.group(cluster.leader(group), group).propose_batch(payloads));
                if answers.iter().any(Result::is_ok) {
                    break;
                }
                // A transfer to the preferred leader is in progress, or the previous round is still being
                // written.
                let moves = |answer: &Result<_, Error>| {
                    matches!(
                        answer,
                        Err(Error::NotLeader { .. }
                            | Error::Busy { why: Busy::Transferring | Busy::LogBacklog, .. })
                    )
                };
                assert!(answers.iter().all(moves), "round {round}, group {group}: {answers:?}");
            }
        }
    }
    cluster.set(1, "k", "last");
    cluster.set(2, "k", "last");
    cluster.await_equal();
    assert_eq!(cluster.get(2, "k").as_deref(), Some("last"));
    let counters: Vec<_> = (1..=3).map(|id| cluster.engine(id).counters()).collect();
    assert!(counters.iter().any(|node| node.writes_blocked > 0), "{counters:?}");
    assert!(counters.iter().all(|node| node.reads_paused == 0), "pulses must be read: {counters:?}");
    assert!(counters.iter().all(|node| node.frames_refused == 0), "{counters:?}");
}

#[test]
fn full_core_queue_returns_busy() {
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).runtime.queue_requests_max = 10;
    cluster.start_node(1);
    cluster.set(1, "a", "1");
    let group = cluster.group(1, 1);
    // The core drains its queue quickly, so submit in bursts.
    let refused = eventually("the queue is full", || {
        let mut asked: Vec<_> = (0..100).map(|_| Box::pin(group.read(LOCAL, get("a")))).collect();
        let begun: Vec<_> = asked.iter_mut().filter_map(|read| block_on(poll_once(read))).collect();
        begun.into_iter().find_map(Result::err)
    });
    assert!(matches!(refused, Error::Busy { why: Busy::Queue, .. }), "{refused:?}");
    assert_eq!(cluster.get(1, "a").as_deref(), Some("1"));
}

/// Starts three nodes with one group, whose leader is not moved by balancing.
fn unbalanced(mut cluster: Cluster) -> (Cluster, u32, Group) {
    for id in 1..=3 {
        cluster.settings(id).core.balance_leaders = false;
        cluster.start_node(id);
    }
    cluster.set(1, "a", "1");
    let leader = cluster.leader(1);
    let group = cluster.group(leader, 1);
    (cluster, leader, group)
}

#[test]
fn leadership_transfers_only_to_voters() {
    let (cluster, leader, group) = unbalanced(Cluster::steady(3, 1, 1));
    cluster.await_links();
    cluster.await_equal();
    let to = NodeId(1 + leader % 3);
    assert_eq!(block_on(group.transfer_leadership(NodeId(9))), Err(Error::BadTransferee { to: NodeId(9) }));
    assert_eq!(block_on(group.transfer_leadership(NodeId(leader))), Ok(()));
    assert_eq!(block_on(group.transfer_leadership(to)), Ok(()));
    until("all nodes know the new leader", || {
        cluster.running().all(|(_, engine)| engine.leader_of(GroupId(1)) == to)
    });
    let refused = block_on(group.transfer_leadership(NodeId(leader)));
    assert_eq!(refused, Err(Error::NotLeader { leader: to }));
    cluster.set(1, "a", "2");
    assert_eq!(cluster.get(1, "a").as_deref(), Some("2"));
}

#[test]
fn transfer_can_be_cancelled() {
    let (mut cluster, leader, group) = unbalanced(Cluster::steady(3, 1, 1));
    let (gone, other) = (NodeId(1 + leader % 3), 1 + (leader + 1) % 3);
    assert_eq!(block_on(group.cancel_transfer()), Ok(None));
    let refused = block_on(cluster.group(other, 1).cancel_transfer());
    assert!(matches!(refused, Err(Error::NotLeader { .. })), "{refused:?}");
    cluster.shutdown(gone.0);
    eventually("a transfer that is called off", || {
        // A busy machine may cause an election. If so, retry at the new leader.
        let group = cluster.group(cluster.leader(1), 1);
        let transfer = group.transfer_leadership(gone);
        let waits = std::thread::spawn(move || block_on(transfer));
        let was_cancelled = eventually("the transfer to be called off, or over", || {
            let cancelled = block_on(group.cancel_transfer()) == Ok(Some(gone));
            (cancelled || waits.is_finished()).then_some(cancelled)
        });
        let ended = waits.join().expect("the transfer ends");
        assert!(!was_cancelled || ended == Err(Error::TransferCancelled { to: gone }), "{ended:?}");
        was_cancelled.then_some(())
    });
    cluster.set(1, "a", "2");
}

#[test]
fn status_reports_roles_links_and_progress() {
    let cluster = Cluster::steady(3, 1, 6).run();
    cluster.await_leaders();
    cluster.set_in_each(1..=6, "k", "v");
    until("six leaders, and everybody in contact", || {
        let all: Vec<_> = (1..=3).flat_map(|id| cluster.engine(id).status()).collect();
        let leaders: u32 = all.iter().map(|core| core.leaders).sum();
        let links: u32 = all.iter().map(|core| core.links_alive).sum();
        let followers: u32 = all.iter().map(|core| core.followers).sum();
        leaders == 6 && followers == 12 && links == 6
    });
    for id in 1..=3 {
        let peers = cluster.engine(id).peers();
        assert_eq!(peers.len(), 2);
        assert!(peers.iter().all(|peer| peer.links == 1 && peer.cores == 1 && peer.refused.is_none()));
        let status = cluster.engine(id).status();
        assert_eq!(status.len(), 1);
        assert!(status[0].log_writes > 0 && status[0].log_used_bytes > 0);
    }
    let group = cluster.group(cluster.leader(1), 1);
    let status = block_on(group.status()).unwrap();
    assert_eq!((status.id, status.raft.role), (GroupId(1), Role::Leader));
    assert_eq!(status.raft.peers.len(), 2);
}

#[test]
fn node_and_cluster_restarts_keep_data() {
    log_to_stderr();
    let mut cluster = Cluster::start(3, 1, 4);
    cluster.set_in_each(1..=4, "before", "crash");
    cluster.crash(2);
    cluster.set_in_each(1..=4, "while", "away");
    cluster.start_node(2);
    cluster.await_equal();
    assert_eq!(cluster.read(2, 3, "while", LOCAL), Ok(Some("away".to_owned())));

    cluster.shutdown_each(1..=3);
    cluster.start_each(1..=3);
    for group in 1..=4 {
        assert_eq!(cluster.get(group, "before").as_deref(), Some("crash"));
        assert_eq!(cluster.get(group, "while").as_deref(), Some("away"));
    }
}

#[test]
fn shutdown_hands_over_groups_and_ends_pending_requests() {
    let mut cluster = Cluster::start(3, 1, 6);
    cluster.await_leaders();
    cluster.set_in_each(1..=6, "k", "v");
    let orphan: Group = cluster.group(1, 1);
    cluster.shutdown(1);
    assert_eq!(block_on(orphan.propose(set("k", "w"))), Err(Error::Stopped));
    assert_eq!(block_on(orphan.read(LOCAL, get("k"))), Err(Error::Stopped));
    assert!(block_on(orphan.status()).is_err());
    for group in 1..=6 {
        assert_ne!(cluster.leader(group), 1);
        cluster.set(group, "k", "later");
    }
}

#[test]
fn single_node_works_without_peers() {
    let mut cluster = Cluster::start(1, 1, 2);
    cluster.set(1, "a", "1");
    cluster.set(2, "a", "2");
    cluster.shutdown(1);
    cluster.start_node(1);
    assert_eq!(cluster.get(1, "a").as_deref(), Some("1"));
    assert_eq!(cluster.get(2, "a").as_deref(), Some("2"));
}

#[test]
fn inconsistent_settings_are_refused_with_reason() {
    #[track_caller]
    fn refused(change: impl FnOnce(&mut Cluster)) -> SettingsError {
        let mut cluster = Cluster::new(3, 1, 1);
        change(&mut cluster);
        match cluster.try_start(1, Vec::new()) {
            Err(StartError::Settings(error)) => error,
            other => panic!("expected a refusal, got {other:?}"),
        }
    }
    let node = NodeId(1);
    assert_eq!(refused(|c| c.settings(1).node = NodeId(0)), SettingsError::NodeZero);
    assert_eq!(refused(|c| c.settings(1).cluster = 0), SettingsError::ClusterZero);
    assert_eq!(
        refused(|c| c.settings(1).nodes.retain(|n| n.node != node)),
        SettingsError::SelfMissing { node }
    );
    assert_eq!(refused(|c| c.settings(1).nodes[1].node = node), SettingsError::DuplicateNode { node });
    assert_eq!(refused(|c| c.settings(1).cores = 0), SettingsError::NoCores);
    assert!(matches!(refused(|c| c.settings(1).groups = 0), SettingsError::Groups { groups: 0, .. }));
    assert!(matches!(refused(|c| c.settings(1).pin_from = Some(100_000)), SettingsError::Pinning { .. }));
}

#[test]
fn address_in_use_is_reported() {
    let mut cluster = Cluster::new(1, 1, 1);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let wanted = taken.local_addr().unwrap();
    cluster.settings(1).listener = None;
    cluster.settings(1).listen = wanted;
    match cluster.try_start(1, Vec::new()) {
        Err(StartError::Listen { address, error }) => {
            assert_eq!(address, wanted);
            assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
        }
        other => panic!("expected the address to be refused, got {other:?}"),
    }
    // Nothing is left behind: the directory is free again.
    drop(taken);
    cluster.start_node(1);
    cluster.set(1, "a", "1");
}

#[test]
fn commits_need_two_of_three_nodes() {
    let (mut cluster, leader, _) = unbalanced(Cluster::new(3, 1, 1));
    let (second, third) = (1 + leader % 3, 1 + (leader + 1) % 3);
    cluster.crash(second);
    cluster.set(1, "a", "2");
    // The third node may be the leader by now.
    cluster.await_equal();
    cluster.crash(third);
    let group = cluster.group(leader, 1);
    // The last node cannot commit. Accepted proposals are indeterminate, and later ones are refused.
    let failed = eventually("the minority gives up", || block_on(group.propose(set("a", "3"))).err());
    assert!(matches!(failed, Error::Indeterminate | Error::NotLeader { .. }), "{failed:?}");
    assert_eq!(cluster.read(leader, 1, "a", LOCAL), Ok(Some("2".to_owned())));
    cluster.start_node(second);
    cluster.set(1, "a", "4");
    assert_eq!(cluster.get(1, "a").as_deref(), Some("4"));
    let stopping = std::thread::spawn(move || cluster.shutdown(second));
    eventually("a shutdown that cannot hand over ends all the same", || {
        stopping.is_finished().then_some(Duration::ZERO)
    });
    stopping.join().unwrap();
}
