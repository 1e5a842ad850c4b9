//! A node inside a program with its own `main`, and the limits of its port. `tools/tests/process/library.rs` runs whole clusters.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::mpsc::channel;

use logdrive::kv::KvMachine;
use logdrive_server::Server;
use logdrive_server::security::{Account, Accounts, PasswordHash, Right};
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::temp_dir;
use logdrive_testkit_base::wait::{patience, wait_for};

struct Setup {
    dir: tempfile::TempDir,
    config: PathBuf,
    clients: u16,
    metrics: u16,
}

impl Setup {
    fn new(more: &str) -> Setup {
        let (dir, [peers, clients, metrics]) = (temp_dir(), [(); 3].map(|()| free_port()));
        let text = format!(
            "cluster = 1\nnode = 1\ndirectory = 'data'\nlog.segment_bytes = '4 MiB'\n{more}\n[[nodes]]\nid = 1\n\
             peers = '127.0.0.1:{peers}'\nclients = '127.0.0.1:{clients}'\nmetrics = '127.0.0.1:{metrics}'\n"
        );
        let config = dir.path().join("node.toml");
        std::fs::write(&config, text).unwrap();
        Setup { dir, config, clients, metrics }
    }

    fn start(&self) -> logdrive_server::Node {
        server().init(&self.config).unwrap();
        server().start(&self.config).unwrap()
    }

    fn connect(&self) -> Client {
        let stream = TcpStream::connect(("127.0.0.1", self.clients)).unwrap();
        stream.set_read_timeout(Some(patience())).unwrap();
        Client(BufReader::new(stream))
    }
}

fn server() -> Server {
    Server::with_machine(|_| KvMachine::new()).plain_groups(2)
}

struct Client(BufReader<TcpStream>);

impl Client {
    /// The first line of the reply, which is empty if the node has closed the connection.
    fn send(&mut self, request: impl AsRef<[u8]>) -> String {
        let mut line = String::new();
        let reply = self.0.get_mut().write_all(request.as_ref()).and_then(|()| self.0.read_line(&mut line));
        assert!(!reply.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "no reply");
        line.trim_end().to_owned()
    }
}

#[test]
fn node_starts_again_in_the_same_process() {
    let setup = Setup::new("");
    let refusal = server().start(&setup.config).unwrap_err();
    assert!(refusal.exit_code() == 3.into() && refusal.to_string().contains(" init`"), "{refusal}");
    server().init(&setup.config).unwrap();
    let failing = server().on_start(|_| Err("no licence".into()));
    assert_eq!(failing.start(&setup.config).unwrap_err().to_string(), "no licence");
    for _ in 0..2 {
        let (sender, started) = channel();
        let service = move |client: logdrive::runtime::CoreClient, _| {
            sender.send(client.groups()).unwrap();
            async move { client.stopping().await }
        };
        let node = server().service(service).start(&setup.config).unwrap();
        assert_eq!(started.recv_timeout(patience()), Ok(2));
        wait_for("a leader", || node.engine().leader_of(logdrive::GroupId(2)).is_some().then_some(()));
        let mut client = setup.connect();
        assert_eq!(client.send("PING\r\n"), "+PONG");
        node.shutdown().unwrap();
        assert_eq!(client.send(""), "");
        assert!(TcpStream::connect(("127.0.0.1", setup.metrics)).is_err());
    }
}

#[test]
fn error_names_each_problem_with_its_place() {
    let error = server()
        .start(Setup::new("clients.park_ms = 5\ncores = 0").config.as_path())
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("node.toml:5:9: `clients.park_ms`") && error.contains("node.toml:6:9:"),
        "{error}"
    );
}

#[test]
#[ignore = "long"]
fn first_bytes_choose_the_protocol_and_bad_requests_are_refused() {
    let setup = Setup::new(
        "clients.memory_bytes_max = '300 MiB'\nclients.request_bytes_max = '16 MiB'\nsecurity.login_timeout_ms = 1000",
    );
    let _node = setup.start();
    assert_eq!(setup.connect().send(b"LDS\x1a\r\n"), "", "frames are not answered in RESP");
    let mut client = setup.connect();
    assert!(client.send("GET key\r\n").starts_with("-ERR unknown command 'get'"));
    assert!(client.send("LOGDRIVE RANGE START 1\r\n").starts_with("-ERR"));
    for (bytes, why) in [(12 << 20, "no memory for the request"), (17 << 20, "over the limit")] {
        let reply =
            client.send([format!("*1\r\n${bytes}\r\n").as_bytes(), &vec![b'x'; bytes], b"\r\n"].concat());
        assert!(reply.contains(why), "{reply}");
    }
    assert_eq!(client.send("PING\r\n"), "+PONG");
    assert!(client.send("*1\r\n?\r\n").starts_with("-ERR Protocol error"));
    assert_eq!(client.send(""), "");
}

#[test]
fn burst_of_reports_is_answered() {
    let setup = Setup::new("");
    let _node = setup.start();
    let mut clients = [(); 64].map(|()| setup.connect());
    clients.iter_mut().for_each(|client| client.0.get_mut().write_all(b"LOGDRIVE REPORT\r\n").unwrap());
    for mut client in clients {
        assert!(client.send("").starts_with('$'));
        assert!(client.send("").contains(r#""groups":{"total":2,"#));
    }
}

#[test]
fn full_node_admits_only_admin_commands() {
    let setup = Setup::new("clients.connections_max = 1");
    let _node = setup.start();
    let mut first = setup.connect();
    assert_eq!(first.send("PING\r\n"), "+PONG");
    assert_eq!(setup.connect().send("PING\r\n"), "-ERR max number of clients reached");
    assert!(setup.connect().send("LOGDRIVE STATUS\r\n").starts_with('$'));
    drop(first);
    wait_for("its place", || (setup.connect().send("PING\r\n") == "+PONG").then_some(()));
}

#[test]
fn connections_without_a_login_are_bounded() {
    let setup = Setup::new("[security]\naccounts = 'accounts.toml'\npending_connections_max = 2");
    let passwords = vec![PasswordHash::with_iterations(b"secret", 1_000.try_into().unwrap())];
    let account = Account { rights: vec![Right::Read].into(), passwords, no_password: false };
    let accounts = Accounts { by_name: [("app".to_owned(), account)].into() };
    std::fs::write(setup.dir.path().join("accounts.toml"), accounts.to_toml()).unwrap();
    let _node = setup.start();

    let mut member = setup.connect();
    assert!(member.send("AUTH app guess\r\n").starts_with("-WRONGPASS"));
    assert_eq!(member.send("AUTH app secret\r\n"), "+OK");
    let [mut oldest, mut chatty, mut newest] = [(); 3].map(|()| {
        let mut client = setup.connect();
        assert!(client.send("LOGDRIVE STATUS\r\n").starts_with("-NOAUTH"));
        client
    });
    assert_eq!(oldest.send(""), "");
    assert!((0..200).any(|_| chatty.send("PING\r\n").is_empty()));
    assert_eq!(newest.send([&b"*1\r\n$99999\r\n"[..], &[0; 20_000]].concat()), "");
    assert!(member.send("LOGDRIVE GROUP LIST\r\n").starts_with("-NOPERM"));
}
