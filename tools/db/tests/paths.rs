//! How a client reaches the nodes: through relays, on single cores, and with credentials that change.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use futures_util::future::try_join_all;
use logdrive::api::{Action, Caller, Error as Reason, ReadPolicy, Request};
use logdrive::core::CoreId;
use logdrive::shard::Moment;
use logdrive::wire::requests::{
    GroupCores, ListedNode, Message, Target, VERSION_WITH_CLIENTS, VERSION_WITH_TARGETS, Welcome,
};
use logdrive::{LogIndex, NodeId};
use logdrive_db::{Client, ErrorKind, Login};
use logdrive_server::security::PasswordHash;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{now, patience};

use crate::cluster::Cluster;
use crate::overload::receive;
use crate::remote::{
    SECURITY, encoded, issue_certificates, read_until_error, until_closed, write_accounts, write_secret,
};

/// For each connection through a proxy: its target, and the bytes that the client has sent.
type Seen = Arc<Mutex<Vec<(Option<Target>, usize)>>>;

/// Passes connections to each of `nodes` in turn. One that has no target gets `default`.
fn proxy(listener: TcpListener, nodes: Vec<String>, default: Option<Target>) -> Seen {
    let (seen, turn) = (Seen::default(), AtomicUsize::new(0));
    let noted = seen.clone();
    let pass = Arc::new(move |mut client: TcpStream| -> io::Result<()> {
        let mut node = TcpStream::connect(&nodes[turn.fetch_add(1, Relaxed) % nodes.len()])?;
        [&client, &node].iter().try_for_each(|stream| stream.set_nodelay(true))?;
        let (mut from, mut to) = (node.try_clone()?, client.try_clone()?);
        thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        let (mut bytes, mut prefix) = ([0; 4096], Vec::new());
        let mut count = client.read(&mut bytes)?;
        let target = Target::decode(&bytes[..count]);
        default.filter(|_| target.is_none()).inspect(|default| default.encode(&mut prefix));
        node.write_all(&prefix)?;
        let mut all = noted.lock().unwrap();
        let at = all.len();
        all.push((target, 0));
        drop(all);
        while count > 0 {
            noted.lock().unwrap()[at].1 += count;
            node.write_all(&bytes[..count])?;
            count = client.read(&mut bytes).unwrap_or(0);
        }
        node.shutdown(Shutdown::Both)
    });
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let pass = pass.clone();
            thread::spawn(move || pass(client));
        }
    });
    seen
}

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

/// Lists other client addresses than those that the nodes listen on.
fn describe(listed: &[&str], cores: u16, tables: &str) -> Cluster {
    let cluster = Cluster::describe(listed.len(), tables);
    for config in (0..listed.len()).map(|at| cluster.config(at)) {
        let mut text = fs::read_to_string(&config).unwrap().replace("cores = 1", &format!("cores = {cores}"));
        for (real, listed) in cluster.addresses.iter().zip(listed) {
            let at = text.rfind(&format!("{real}\"")).unwrap();
            text.replace_range(at..at + real.len(), listed);
        }
        fs::write(config, text).unwrap();
    }
    cluster
}

async fn until(what: &str, mut is_done: impl AsyncFnMut() -> bool) {
    let deadline = now() + patience();
    while !is_done().await {
        assert!(now() < deadline, "timed out until {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Adds 1 to a row until `node` has done so as the leader.
async fn add_at(cluster: &Cluster, client: &Client, node: u32, sum: &mut u32) {
    let own = cluster.nodes.iter().flatten().next().unwrap().client().group(1);
    let deadline = now() + patience();
    loop {
        let _ = own.transfer_leadership_by(NodeId(node), now() + patience()).await;
        let add = logdrive_rows::wire::encode_command(b"key", 0, None, b"add 1");
        let answer =
            client.ranges().unwrap().for_key(b"key").propose_once_by(add, now() + patience()).await.unwrap();
        *sum += 1;
        assert_eq!(client.read("key", "").await.unwrap(), sum.to_string().as_bytes());
        if answer.node.0 == node {
            return;
        }
        assert!(now() < deadline, "node {node} serves no write");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn node_relays_with_the_clients_rights_until_the_listed_address_works() {
    let ([first, closed], (_listener, silent)) =
        ([(); 2].map(|()| format!("127.0.0.1:{}", free_port())), listen());
    let cluster = describe(&[&first, &closed, &silent], 1, "[security]\naccounts = \"accounts.toml\"\n");
    write_accounts(&cluster, &["write"]);
    let (cluster, mut sum) = (cluster.found(), 0);
    let client = cluster.client(Login::default().account("write", "write")).await;
    for node in 1..=3 {
        add_at(&cluster, &client, node, &mut sum).await;
        assert_eq!(client.load([("a", "loaded")]).await.unwrap_err().kind(), ErrorKind::Denied);
        let maintain = Request::from(Action::Maintain { node: NodeId(node) });
        assert_eq!(client.group(1).call(maintain, patience()).await.unwrap_err().error, Reason::Denied);
    }

    let (mut stream, mut login) = (TcpStream::connect(&cluster.addresses[0]).unwrap(), Vec::new());
    Target { node: NodeId(2), core: None }.encode(&mut login);
    Message::Login { version: VERSION_WITH_TARGETS, user: b"write".into() }.encode(b"write", &mut login);
    stream.write_all(&login).unwrap();
    stream.peek(&mut [0]).unwrap();
    stream.write_all(&encoded(Message::Service { topic: 1 }, b"only for nodes")).unwrap();
    until_closed(stream);

    let seen = proxy(TcpListener::bind(closed).unwrap(), cluster.addresses[1..2].into(), None);
    until("requests take the listed address", async || {
        add_at(&cluster, &client, 2, &mut sum).await;
        seen.lock().unwrap().iter().any(|(target, bytes)| target.is_none() && *bytes > 100)
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn client_behind_a_load_balancer_reaches_every_leader_and_outlives_a_relay() {
    let ((listener, balancer), mut sum) = (listen(), 0);
    let closed = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut cluster = describe(&closed.each_ref().map(String::as_str), 1, "").found();
    proxy(listener, cluster.addresses[..2].into(), None);
    let client = Client::connect([balancer]).await.unwrap().with_timeout(patience());
    for lost in 0..2 {
        add_at(&cluster, &client, lost as u32 + 1, &mut sum).await;
        add_at(&cluster, &client, 3, &mut sum).await;
        cluster.nodes[lost] = None;
        add_at(&cluster, &client, 3, &mut sum).await;
        cluster.start(lost);
    }
}

async fn read_often(client: &Client) {
    try_join_all((0..64).map(|_| client.read("key", ""))).await.unwrap();
}

/// A client whose first connection leads to the core without the range.
async fn on_wrong_core(tables: &str) -> (Cluster, Client, Seen) {
    let (listener, listed) = listen();
    let cluster = describe(&[&listed], 2, tables).found();
    let seen =
        proxy(listener, cluster.addresses.clone(), Some(Target { node: NodeId(1), core: Some(CoreId(1)) }));
    let client = Client::connect([listed]).await.unwrap().with_timeout(patience());
    client.write("key", "put value").await.unwrap();
    (cluster, client, seen)
}

#[tokio::test]
async fn busy_client_moves_to_the_core_of_its_range() {
    let (_cluster, client, seen) = on_wrong_core("").await;
    let bytes_to_any =
        || seen.lock().unwrap().iter().filter(|it| it.0.is_none()).map(|it| it.1).sum::<usize>();
    until("no request takes the first connection", async || {
        let before = bytes_to_any();
        read_often(&client).await;
        bytes_to_any() == before
    })
    .await;
    assert!(seen.lock().unwrap().iter().filter_map(|it| it.0?.core).all(|core| core == CoreId(0)));
}

#[tokio::test]
async fn crowded_node_gets_no_connections_to_cores() {
    let (_cluster, client, seen) = on_wrong_core("[clients]\nconnections_max = 3\n").await;
    for _ in 0..10 {
        read_often(&client).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(seen.lock().unwrap().iter().find_map(|it| it.0?.core), None);
}

/// Plays a node on one connection. Group 203 is on core 3 of node 2.
fn play_node(mut stream: TcpStream, welcome: Welcome, seen: &Seen) -> Option<()> {
    let (node, mut bytes) = (welcome.node, [0; Target::BYTES]);
    stream.set_nodelay(true).and_then(|()| stream.peek(&mut bytes)).ok()?;
    let target = Target::decode(&bytes);
    if target.is_some_and(|target| target.node != node) {
        return None;
    }
    seen.lock().unwrap().push((target, 0));
    let (mut out, pulse) = (stream.try_clone().ok()?, encoded(Message::Pulse { now: Moment(0) }, &[]));
    let (answers, waiting) = std::sync::mpsc::channel();
    answers
        .send([encoded(Message::Welcome { welcome: welcome.into() }, &[]), pulse.clone()].concat())
        .ok()?;
    thread::spawn(move || {
        while out
            .write_all(waiting.recv_timeout(Duration::from_millis(100)).as_ref().unwrap_or(&pulse))
            .is_ok()
        {}
    });
    loop {
        let Message::Request { id, group, .. } = receive(&mut stream)? else { continue };
        let leader = NodeId(group.0 as u32 / 100);
        let mut end = Message::Failure { id, error: Reason::NotLeader { leader } };
        if leader == node {
            let (hint, data) = GroupCores(vec![(group, CoreId(group.0 as u16 % 100))]).encode();
            answers.send(encoded(hint, &data)).ok()?;
            end = Message::Answer { id, index: LogIndex(1) };
        }
        answers.send(encoded(end, &[])).ok()?;
    }
}

#[tokio::test]
async fn client_connects_to_at_most_16_cores_of_a_node_and_64_in_all() {
    let (listeners, seen) = ([1, 2, 3, 4, 5].map(|node| (NodeId(node), listen())), Seen::default());
    let seed = listeners[0].1.1.clone();
    let nodes = listeners
        .each_ref()
        .map(|(node, (_, address))| ListedNode { node: *node, address: address.clone().into() });
    let welcome = Welcome {
        version: VERSION_WITH_TARGETS,
        nodes: nodes.into(),
        election_timeout: patience(),
        ..Welcome::default()
    };
    for (node, (listener, _)) in listeners {
        let (welcome, seen) = (Welcome { node, ..welcome.clone() }, seen.clone());
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (welcome, seen) = (welcome.clone(), seen.clone());
                thread::spawn(move || play_node(stream, welcome, &seen));
            }
        });
    }
    let client = Client::connect([seed]).await.unwrap();
    let cores_of = |node| {
        let seen = seen.lock().unwrap();
        BTreeSet::from_iter(seen.iter().filter_map(|it| it.0.filter(|to| to.node.0 == node)?.core)).len()
    };
    let expected = [16, 16, 16, 16, 0];
    for (node, count) in (1..).zip(expected) {
        until("the connections are open", async || {
            // The first round learns the cores, and the second dials them.
            for core in (0..20).cycle().take(60) {
                let read = Request::read(ReadPolicy::Linearizable, Vec::new());
                client.group(u64::from(node) * 100 + core).call(read, patience()).await.unwrap();
            }
            cores_of(node) >= count
        })
        .await;
    }
    assert_eq!([1, 2, 3, 4, 5].map(cores_of), expected);
}

#[tokio::test]
#[ignore = "long"]
async fn client_follows_its_authority_and_password_files() {
    let (listener, listed) = listen();
    let cluster = describe(&[&listed], 2, SECURITY);
    let seen = proxy(listener, cluster.addresses.clone(), None);
    let renew = |cluster: &Cluster, password: &str| {
        let hash = String::from(PasswordHash::new(password.as_bytes()));
        write_secret(
            cluster,
            "accounts.toml",
            &format!("[accounts.app]\nrights = [\"write\"]\npasswords = [\"{hash}\"]\n"),
        );
        write_secret(cluster, "trusted", &issue_certificates(cluster));
        write_secret(cluster, "password", password);
    };
    renew(&cluster, "first");
    let [trusted, password] = ["trusted", "password"].map(|name| cluster.dir.path().join(name));
    let login = Login::default().tls_file(&trusted).unwrap().account_file("app", &password).unwrap();
    let mut cluster = cluster.found();
    let client = cluster.client(login.clone()).await;
    assert_eq!(client.write("key", "add 1").await.unwrap(), b"1");

    cluster.nodes[0] = None;
    renew(&cluster, "second");
    cluster.start(0);
    assert_eq!(client.write("key", "add 1").await.unwrap(), b"2");

    // Half of all clients begin on the wrong core.
    let (mut others, before) = (Vec::new(), seen.lock().unwrap().len());
    until("a connection with TLS is handed to another core", async || {
        others.push(cluster.client(login.clone()).await);
        for other in &others {
            read_often(other).await;
        }
        seen.lock().unwrap()[before..].iter().filter(|it| it.1 > 2_000).count() > others.len()
    })
    .await;

    cluster.nodes[0] = None;
    fs::write(trusted, "half written").and(fs::remove_file(password)).unwrap();
    cluster.start(0);
    assert_eq!(client.write("key", "add 1").await.unwrap(), b"3");
}

/// Plays a node that gives each login this greeting, and names `leader` to each request. Without one, it closes its connections.
fn follower(listener: TcpListener, greeting: Vec<u8>, leader: Arc<Mutex<Option<NodeId>>>) {
    let serve = move |mut stream: TcpStream| -> Option<()> {
        loop {
            let message = receive(&mut stream)?;
            let error = Reason::NotLeader { leader: (*leader.lock().unwrap())? };
            let answer = match message {
                Message::Login { .. } => greeting.clone(),
                Message::Request { id, .. } => encoded(Message::Failure { id, error }, &[]),
                _ => Vec::new(),
            };
            stream.write_all(&[answer, encoded(Message::Pulse { now: Moment(0) }, &[])].concat()).ok()?;
        }
    };
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(stream));
        }
    });
}

#[tokio::test]
async fn refused_login_leads_an_error_only_if_it_explains_it() {
    const WRONG: &str = "wrong user or password";
    let ((accepting, first), (refusing, second)) = (listen(), listen());
    let nodes = [(1, first.clone()), (2, second)]
        .map(|(node, address)| ListedNode { node: NodeId(node), address: address.into() });
    let welcome = Welcome {
        version: VERSION_WITH_CLIENTS,
        node: NodeId(1),
        level: 7,
        payload_bytes_max: 1 << 20,
        has_keys: true,
        nodes: nodes.into(),
        ..Welcome::default()
    };
    let leader = Arc::new(Mutex::new(Some(NodeId(2))));
    follower(accepting, encoded(Message::Welcome { welcome: welcome.into() }, &[]), leader.clone());
    let refusal = encoded(Message::Refused { is_final: true }, WRONG.as_bytes());
    follower(refusing, refusal, Arc::new(Mutex::new(Some(NodeId::NONE))));
    let client = Client::connect([first]).await.unwrap();

    // Only the leader refuses, and another node may lead soon.
    assert_eq!(read_until_error(&client, WRONG).await.kind(), ErrorKind::Unavailable);

    *leader.lock().unwrap() = Some(NodeId::NONE);
    let error = read_until_error(&client, "election of a leader").await;
    let text = error.to_string();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{text}");
    assert!(text.starts_with("group 1") && text.contains("majority") && text.contains(WRONG), "{text}");

    // No node takes the client, but a login alone would not help.
    *leader.lock().unwrap() = None;
    let error = read_until_error(&client, "authority. Also, group 1").await;
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
}
