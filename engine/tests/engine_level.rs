//! The feature level, between engines and with a node from the first release.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use futures_lite::future::block_on;
use logdrive::core::CoreId;
use logdrive::kv::KvMachine;
use logdrive::node::LEVEL_MAX;
use logdrive::runtime::{BlockingNode, Engine, PeerAddress, StartOptions, UpgradeError};
use logdrive::wire::program::Name;
use logdrive::wire::{
    BootName, BootNames, HANDSHAKE_HEADER_LEN, Handshake, Hello, PeerHello, Reject, Remembered, VERSION_MAX,
    Versions, handshake_len,
};
use logdrive_shard::NodeId;
use logdrive_testkit::threads::{CLUSTER, Cluster};
use logdrive_testkit_base::wait::{eventually, until};

/// Node 2's greeting under the first release, which speaks only frame version 2.
pub(crate) fn released(boot: u64) -> Handshake {
    Handshake::Hello(Hello {
        versions: Versions { min: 2, max: 2 },
        cluster: CLUSTER,
        node: NodeId(2),
        core: CoreId(0),
        cores: 1,
        incarnation: 5,
        boot,
        names: (1..=boot).fold(BootNames::default(), |names, boot| names.begin(BootName(boot))),
        durable_end: 0,
        to_node: NodeId(1),
        to_core: CoreId(0),
        remembered: Remembered::default(),
    })
}

/// Greets a node, and returns its answer and the connection.
fn greet(cluster: &Cluster, hello: &Handshake) -> (Handshake, TcpStream) {
    let mut socket = TcpStream::connect(cluster.engine(1).peer_address()).unwrap();
    send(&mut socket, hello);
    (receive(&mut socket).unwrap(), socket)
}

fn send(socket: &mut TcpStream, message: &Handshake) {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    socket.write_all(&bytes).unwrap();
}

fn receive(socket: &mut TcpStream) -> Option<Handshake> {
    let mut bytes = vec![0; HANDSHAKE_HEADER_LEN];
    socket.read_exact(&mut bytes).ok()?;
    bytes.resize(handshake_len(&bytes).unwrap(), 0);
    socket.read_exact(&mut bytes[HANDSHAKE_HEADER_LEN..]).ok()?;
    Some(Handshake::decode(&bytes).unwrap())
}

#[test]
fn every_core_dials_every_core_of_a_released_build() {
    let mut cluster = Cluster::new(2, 2, 1);
    let settings = cluster.settings(1);
    (settings.bootstrap, settings.join) = (false, true);
    cluster.start_node(1);
    let listener = cluster.settings(2).listener.clone().unwrap();
    listener.set_nonblocking(true).unwrap();
    let Handshake::Hello(first_core) = released(1) else { unreachable!() };
    let (mut pairs, mut open) = (BTreeSet::new(), Vec::new());
    eventually("all four pairs are dialled", || {
        let (mut socket, _) = listener.accept().ok()?;
        let Handshake::Hello(hello) = receive(&mut socket)? else { panic!("no greeting") };
        if (hello.core, hello.to_core) == (CoreId(0), CoreId(0)) {
            send(&mut socket, &Handshake::Hello(Hello { cores: 2, ..first_core }));
            receive(&mut socket)?;
            let groups = PeerHello { node: NodeId(2), core: CoreId(0), boot: 1, groups: Vec::new() };
            send(&mut socket, &Handshake::Groups(groups));
            open.push(socket);
        }
        pairs.insert((hello.core, hello.to_core));
        (pairs.len() == 4).then_some(())
    });
}

#[test]
fn first_release_node_is_admitted_only_at_level_1() {
    let mut cluster = Cluster::new(2, 1, 1);
    let settings = cluster.settings(1);
    (settings.bootstrap, settings.join) = (false, true);
    cluster.start_node(1);
    assert_eq!(cluster.engine(1).level(), 1);
    let (answer, _connection) = greet(&cluster, &released(1));
    match answer {
        Handshake::Hello(hello) => assert_eq!(hello.versions, Versions { min: 2, max: VERSION_MAX }),
        other => panic!("{other:?}"),
    }
    let held_back = UpgradeError::Blocked { nodes: vec![BlockingNode { node: NodeId(2), is_old: false }] };
    assert_eq!(cluster.engine(1).upgrade(&[]), Err(held_back));
    assert_eq!(cluster.engine(1).upgrade(&[NodeId(7)]), Err(UpgradeError::NoSuchNode { node: NodeId(7) }));
    assert_eq!(cluster.engine(1).level(), 1);

    assert_eq!(cluster.engine(1).upgrade(&[NodeId(2)]), Ok(LEVEL_MAX));
    let expected = Reject::VersionMismatch {
        ours_min: VERSION_MAX,
        ours_max: VERSION_MAX,
        theirs_min: 2,
        theirs_max: 2,
    };
    assert_eq!(greet(&cluster, &released(2)).0, Handshake::Reject(expected));
    assert!(expected.to_string().contains("install the newer build"), "{expected}");
    cluster.shutdown(1);
    cluster.start_node(1);
    assert_eq!((cluster.engine(1).level(), cluster.engine(1).upgrade(&[])), (LEVEL_MAX, Ok(LEVEL_MAX)));
    assert_eq!(greet(&cluster, &released(3)).0, Handshake::Reject(expected));
}

#[test]
fn level_propagates_to_connected_and_later_nodes() {
    let mut cluster = Cluster::new(3, 2, 4);
    for id in 1..=3 {
        let settings = cluster.settings(id);
        (settings.bootstrap, settings.join) = (false, true);
    }
    cluster.start_each(1..=2);
    until("they are connected", || {
        let peers = cluster.engine(1).peers();
        peers.iter().any(|peer| peer.node == 2 && peer.links == 2)
    });
    assert_eq!(cluster.engine(1).upgrade(&[NodeId(3)]), Ok(LEVEL_MAX));
    until("node 2 follows", || cluster.engine(2).level() == LEVEL_MAX);
    cluster.start_node(3);
    until("node 3 follows", || cluster.engine(3).level() == LEVEL_MAX);
    cluster.await_links();
}

#[test]
#[ignore = "long"]
fn upgrade_spreads_leaders_over_cores_and_moves_each_once() {
    let mut cluster = Cluster::steady(3, 3, 18);
    (cluster.settings(2).cores, cluster.settings(3).cores) = (2, 6);
    // Founders that have met another node do not raise the level by themselves.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    for id in 1..=3 {
        // The greeting of an earlier founder may wait at the port, and would make this one raise the level.
        let listener = cluster.settings(id).listener.clone().unwrap();
        listener.set_nonblocking(true).unwrap();
        while listener.accept().is_ok() {}
        cluster.start_node(id);
        let other = PeerAddress {
            node: NodeId(4),
            peer: silent.local_addr().unwrap().to_string(),
            client: String::new(),
        };
        cluster.engine(id).add_node(other).unwrap();
        let Handshake::Hello(hello) = released(1) else { unreachable!() };
        let mut socket = TcpStream::connect(cluster.engine(id).peer_address()).unwrap();
        send(&mut socket, &Handshake::Hello(Hello { node: NodeId(4), to_node: NodeId(id), ..hello }));
        let answer = receive(&mut socket);
        assert!(matches!(answer, Some(Handshake::Hello(_))), "node {id}: {answer:?}");
        cluster.shutdown(id);
    }
    cluster.start_each(1..=3);
    let leaders_and_terms = |cluster: &Cluster| -> (Vec<u32>, Vec<u64>) {
        cluster.await_preferred_leaders();
        let of_group = |group| {
            let status = |id| block_on(cluster.group(id, group).status()).unwrap();
            let leader = cluster.leader(group);
            assert!(cluster.ids().all(|id| status(id).preferred_leader == NodeId(leader)));
            (leader, status(leader).raft.term.0)
        };
        (1..=18).map(of_group).unzip()
    };
    let (before, old_terms) = leaders_and_terms(&cluster);
    assert_eq!((cluster.engine(1).level(), &before), (1, &[1, 2, 3].repeat(6)));

    assert_eq!(cluster.engine(1).upgrade(&[NodeId(4)]), Ok(LEVEL_MAX));
    let spread = [[1, 2, 3], [2, 3, 1], [3, 1, 2]].map(|round| round.repeat(2)).concat();
    until("the leaders have moved", || {
        (1..=18).map(|group| cluster.leader(group)).eq(spread.iter().copied())
    });
    let moves = old_terms
        .iter()
        .zip(before.iter().zip(&spread))
        .map(|(term, (from, to))| term + u64::from(from != to));
    assert_eq!(leaders_and_terms(&cluster), (spread.clone(), moves.collect()));
    for (id, led) in [(1, 2), (2, 3), (3, 1)] {
        assert!(cluster.engine(id).status().iter().all(|core| core.leaders == led), "node {id}");
    }
}

#[test]
fn new_founder_prefers_spread_leaders_unless_its_peer_is_older() {
    let mut cluster = Cluster::steady(3, 1, 18);
    cluster.start_node(1);
    let preferred = |group| block_on(cluster.group(1, group).status()).unwrap().preferred_leader.0;
    let spread = [[1, 2, 3], [2, 3, 1], [3, 1, 2]].map(|round| round.repeat(2)).concat();
    assert_eq!((cluster.engine(1).level(), Vec::from_iter((1..=18).map(preferred))), (1, spread));

    // Its first peer is of the first release, which knows only plain turns.
    assert!(matches!(greet(&cluster, &released(1)).0, Handshake::Hello(_)));
    until("it prefers the same leaders", || (1..=18).map(preferred).eq([1, 2, 3].repeat(6)));
}

#[test]
fn level_stays_during_the_rollout_of_a_program() {
    let mut cluster = Cluster::new(2, 1, 1);
    let refused = Err(UpgradeError::Rollout { node: NodeId(1), other: NodeId(2) });
    for (second, expected) in [((1, ""), &refused), ((0, "shop"), &refused), ((0, ""), &Ok(LEVEL_MAX))] {
        cluster.engines.fill_with(|| None);
        for (id, (version, name)) in [(1, (0, "")), (2, second)] {
            let (mut settings, mut options) = (cluster.settings(id).clone(), StartOptions::default());
            (settings.bootstrap, settings.join) = (false, true);
            (options.build.version, options.build.name) = (version, Name::declared(name));
            cluster.engines[id as usize - 1] =
                Some(Engine::start_with_options(settings, |_| KvMachine::new(), options).unwrap());
        }
        cluster.await_links();
        // `cluster upgrade` leaves out the nodes that it has asked itself.
        assert_eq!(cluster.engine(1).upgrade(&[NodeId(2)]), *expected);
    }
}
