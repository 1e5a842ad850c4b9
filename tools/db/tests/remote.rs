//! What a node allows a client that is no node.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use logdrive::api::{Action, Caller, Error as Reason, GroupOperation, ReadPolicy, Request, SYSTEM_GROUPS};
use logdrive::maintenance::{RecoverOptions, plan_recovery, recover};
use logdrive::shard::Moment;
use logdrive::wire::requests::{Message, VERSION_WITH_CLIENTS};
use logdrive::{GroupId, LogIndex, NodeId};
use logdrive_catalog::{Command, Update};
use logdrive_db::{Client, Error, ErrorKind, Login, Server};
use logdrive_rows::wire;
use logdrive_server::security::PasswordHash;
use logdrive_testkit_base::seccomp::without_io_uring;
use logdrive_testkit_base::wait::{patience, retry, until};
use logdrive_tls::{Authority, node_name};

use crate::cluster::{CLUSTER, Cluster};
use crate::shelf::Shelf;

pub(crate) const SECURITY: &str = "[security]\ntls = \"require\"\nca = \"ca.pem\"\ncertificate = \"node.pem\"\nkey = \"node.key\"\naccounts = \"accounts.toml\"\n";

/// The password of each account is its rights.
pub(crate) fn write_accounts(cluster: &Cluster, rights: &[&str]) {
    let account = |right: &&str| {
        let hash = String::from(PasswordHash::new(right.as_bytes()));
        format!("[accounts.{right}]\nrights = [\"{right}\"]\npasswords = [\"{hash}\"]\n")
    };
    write_secret(cluster, "accounts.toml", &String::from_iter(rights.iter().map(account)));
}

pub(crate) fn write_secret(cluster: &Cluster, name: &str, text: &str) {
    let mut file = tempfile::NamedTempFile::new_in(&cluster.dir).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file.persist(cluster.dir.path().join(name)).unwrap();
}

/// Gives the first node a certificate of a new authority, and returns that.
pub(crate) fn issue_certificates(cluster: &Cluster) -> String {
    let ca = Authority::generate(CLUSTER).unwrap();
    let (name, hosts, day) =
        (node_name(CLUSTER, NodeId(1)), ["127.0.0.1".to_owned()], Duration::from_secs(86_400));
    let node = Authority::open(CLUSTER, &ca.key).unwrap().issue(&name, &hosts, day).unwrap();
    for (name, text) in
        [("ca.pem", &ca.certificate), ("node.pem", &node.certificate), ("node.key", &node.key)]
    {
        write_secret(cluster, name, text);
    }
    ca.certificate
}

#[tokio::test]
#[ignore = "long"]
async fn client_has_the_rights_of_its_account_and_none_of_a_peer() {
    let cluster = Cluster::describe(1, SECURITY);
    let ca = issue_certificates(&cluster);
    write_accounts(&cluster, &["read", "write", "admin"]);
    let server = Server::new(Shelf).into_lower().needs_admin(|payload| payload.ends_with(b"put reserved"));
    server.init(cluster.config(0)).unwrap();
    let _node = server.start(cluster.config(0)).unwrap();
    let tls = Login::default().tls(ca);
    let stranger = Login::default().tls(Authority::generate(CLUSTER).unwrap().certificate);
    for (login, reason) in [
        (Login::default().account("read", "read"), "requires TLS"),
        (tls.clone(), "requires a login"),
        (tls.clone().account("read", "guess"), "wrong user or password"),
        (stranger.account("read", "read"), "trusted authority"),
    ] {
        let error = Client::connect_as(&cluster.addresses, login).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Denied && error.to_string().contains(reason), "{error}");
    }

    let log_in = async |name| cluster.client(tls.clone().account(name, name)).await;
    let (reader, writer, admin) = (log_in("read").await, log_in("write").await, log_in("admin").await);
    admin.split_at(["m"]).await.unwrap();
    admin.load([("a", "loaded")]).await.unwrap();
    writer.write("z", "put written").await.unwrap();
    assert_eq!(reader.read("z", "").await.unwrap(), b"written");
    for denied in [
        reader.write("z", "delete").await.unwrap_err(),
        admin.read("z", "").await.unwrap_err(),
        writer.load([("b", "loaded")]).await.unwrap_err(),
        writer.write("z", "put reserved").await.unwrap_err(),
        writer.split_at(["c"]).await.unwrap_err(),
        reader.feed("feed", "", None, None).await.unwrap_err(),
    ] {
        assert_eq!(denied.kind(), ErrorKind::Denied, "{denied}");
    }
    for (group, request) in [
        (1, Request::from(Action::Maintain { node: NodeId(1) })),
        (1, Request::operate(GroupOperation::Remove)),
        (SYSTEM_GROUPS.start, Request::write(Command::Update(Update::default()).encode())),
    ] {
        assert_eq!(admin.group(group).call(request, patience()).await.unwrap_err().error, Reason::Denied);
    }

    write_accounts(&cluster, &["admin"]);
    let stale = read_until_error(&reader, "wrong user or password").await;
    let text = stale.to_string();
    assert_eq!(stale.kind(), ErrorKind::Denied, "{text}");
    assert!(
        text.starts_with("cannot log in") && text.contains("account") && !text.contains("majority"),
        "{text}"
    );
}

/// Repeats a brief read until it fails with these words.
pub(crate) async fn read_until_error(client: &Client, words: &str) -> Error {
    let (brief, deadline) =
        (client.with_timeout(Duration::from_secs(1)), logdrive_testkit_base::wait::now() + patience());
    loop {
        match brief.read("z", "").await {
            Err(error) if error.to_string().contains(words) => return error,
            other => assert!(logdrive_testkit_base::wait::now() < deadline, "no {words:?} in {other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn client_needs_no_io_uring() {
    let cluster = Cluster::describe(1, "").found();
    let reply = without_io_uring(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { cluster.client(Login::default()).await.write("key", "add 2").await })
    });
    assert_eq!(reply.unwrap(), b"2");
}

pub(crate) fn encoded(message: Message, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(data, &mut bytes);
    bytes
}

/// Logs in, and waits for the welcome.
pub(crate) fn raw_client(address: &str, version: u16) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(patience())).unwrap();
    stream.write_all(&encoded(Message::Login { version, user: Vec::new() }, &[])).unwrap();
    stream.peek(&mut [0]).unwrap();
    stream
}

/// Pulses fail to arrive only once the node has closed the connection.
pub(crate) fn until_closed(mut stream: TcpStream) {
    until("the node closes the connection", || !matches!(stream.read(&mut vec![0; 1 << 20]), Ok(1..)));
}

#[tokio::test]
async fn node_disconnects_a_client_that_breaks_the_protocol_and_serves_the_others() {
    let cluster = Cluster::describe(1, "").found();
    let (address, client) = (&cluster.addresses[0], cluster.client(Login::default()).await);
    client.write("key", "put value").await.unwrap();

    let mut refusal = Vec::new();
    raw_client(address, VERSION_WITH_CLIENTS - 1).read_to_end(&mut refusal).unwrap();
    assert!(
        matches!(Message::decode(&refusal).unwrap(), (Message::Refused { is_final: true }, reason) if reason.ends_with(b"upgrade it"))
    );

    let read = Action::Read { policy: ReadPolicy::Linearizable };
    let request = Message::Request { id: 1, expires: Moment::NEVER, group: GroupId(1), action: read };
    let mut damaged = encoded(request.clone(), &wire::encode_query(b"key", 0, b""));
    damaged[20] ^= 1;
    for bytes in
        [encoded(Message::Service { topic: 1 }, b"news"), damaged, encoded(request, &vec![0; 8 << 20])]
    {
        // A later version is welcome too.
        let mut stream = raw_client(address, u16::MAX);
        // The node may close it before the end.
        let _ = stream.write_all(&bytes);
        until_closed(stream);
    }
    assert_eq!(client.read("key", "").await.unwrap(), b"value");

    let wrong = Client::connect(["no port"]).await.unwrap_err();
    assert_eq!(wrong.kind(), ErrorKind::Invalid, "{wrong}");
}

#[tokio::test]
async fn client_that_reads_no_replies_is_dropped_once_the_memory_for_clients_is_used_up() {
    let cluster = Cluster::describe(1, "[clients]\nmemory_bytes_max = \"320 MiB\"\n").found();
    let client = cluster.client(Login::default()).await;
    client.write("key", [&b"put "[..], &vec![7; 512 << 10]].concat()).await.unwrap();
    let read = Action::Read { policy: ReadPolicy::Linearizable };
    let request = Message::Request { id: 1, expires: Moment::NEVER, group: GroupId(1), action: read };
    let requests = encoded(request, &wire::encode_query(b"key", 0, b"")).repeat(40);
    // Clients have a tenth of the limit. Reads wait before that is used up, but each client gets one reply. Writing to a closed
    // connection fails.
    let (mut streams, deadline) = (Vec::<TcpStream>::new(), logdrive_testkit_base::wait::now() + patience());
    while streams.iter_mut().all(|stream| stream.write_all(&requests[..requests.len() / 40]).is_ok()) {
        assert!(logdrive_testkit_base::wait::now() < deadline, "no client was dropped");
        if streams.len() < 80 {
            let mut stream = raw_client(&cluster.addresses[0], VERSION_WITH_CLIENTS);
            stream.write_all(&requests).unwrap();
            streams.push(stream);
        }
        assert_eq!(client.read("missing", "").await.unwrap_err().kind(), ErrorKind::Rejected);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    drop(streams);
    assert_eq!(client.read("key", "").await.unwrap().len(), 512 << 10);
}

#[tokio::test]
async fn silent_seeds_do_not_hold_up_the_next() {
    let cluster = Cluster::describe(1, "").found();
    // One after another, they would take minutes.
    let silent = [(); 8].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let seeds = silent.iter().map(|listener| listener.local_addr().unwrap().to_string());
    let connecting = Client::connect(seeds.chain(cluster.addresses.clone()));
    let client = tokio::time::timeout(patience(), connecting).await.unwrap().unwrap();
    assert_eq!(client.with_timeout(patience()).write("key", "add 2").await.unwrap(), b"2");
}

#[tokio::test]
async fn node_ends_a_local_read_that_would_wait_for_an_hour() {
    let cluster = Cluster::describe(1, "").found();
    let (client, hour) = (cluster.client(Login::default()).await, Duration::from_secs(3_600));
    client.write("key", "put value").await.unwrap();
    let policy = ReadPolicy::Local { min_index: LogIndex(1 << 30), max_wait: hour };
    let read = client.group(1).call(Request::read(policy, wire::encode_query(b"key", 0, b"")), hour);
    let failure = tokio::time::timeout(patience(), read).await.unwrap().unwrap_err();
    assert!(matches!(failure.error, Reason::CommitLagging { .. }), "{failure}");
}

/// Its positions need that to notice a range that the recovery has emptied.
#[tokio::test]
#[ignore = "long"]
async fn client_hears_of_a_recovery() {
    let mut cluster = Cluster::describe(3, "").found();
    let client = cluster.client(Login::default()).await;
    client.write("key", "put value").await.unwrap();
    assert_eq!(client.group(1).history(), (CLUSTER, 0));
    cluster.nodes.truncate(1);
    let mut transport = cluster.nodes[0].as_ref().unwrap().lower().engine().transport();
    let options = RecoverOptions::new(&[NodeId(2), NodeId(3)]);
    let plan = retry("the plan", || plan_recovery(&mut transport, &options));
    recover(&mut transport, &options, &plan).unwrap();
    until("the client hears of it", || client.group(1).history().1 != 0);
}
