//! Clusters with TLS and accounts, set up with the commands that operators use.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use logdrive_testkit_base::wait::{patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, text};
use logdrive_tools::security::Report;
use redis::{RedisResult, TlsCertificates};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

use super::doctor::is_of_setup;

pub(crate) const PASSWORD: &str = "pass wörd:@/";
pub(crate) const AS_ROOT: &str = "--ca certs/ca.pem --user root --password-file password";

pub(crate) type TlsStream = StreamOwned<ClientConnection, TcpStream>;

pub(crate) struct Secured {
    pub(crate) cluster: Cluster,
    pub(crate) dir: PathBuf,
}

impl Secured {
    /// Certificates, an account "root" with all rights, and configurations that end with `[security]`. Nothing runs.
    pub(crate) fn prepare(nodes: u32, cores: u16, mode: &str) -> Secured {
        let more = "[log]\nsegment_bytes = 4194304\n";
        let cluster = Cluster::prepare(Shape { nodes, cores, groups: 6, timing: "default", more });
        let secured = Secured { dir: cluster.nodes[0].config.parent().unwrap().to_owned(), cluster };
        secured.write("password", format!("\u{feff}{PASSWORD}\r\n"));
        secured.run(0, "cert --config node-1.toml");
        secured.run(0, "account add root --rights write,admin --password-file password");
        for Node { id, config, .. } in &secured.cluster.nodes {
            let files = format!(
                "ca = 'certs/ca.pem'\ncertificate = 'certs/node-{id}.pem'\nkey = 'certs/node-{id}.key'"
            );
            edit(
                config,
                more,
                &format!("{more}[security]\ntls = '{mode}'\n{files}\naccounts = 'accounts.toml'\n"),
            );
        }
        secured
    }

    pub(crate) fn start(mut self) -> Secured {
        self.cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
        self.cluster.nodes.iter_mut().for_each(Node::wait_ready);
        self
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.dir.join(name)).unwrap()
    }

    pub(crate) fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.dir.join(name), bytes).unwrap();
    }

    /// Runs `logdrive` in the cluster's directory, checks its exit code, and returns what it printed.
    pub(crate) fn run(&self, code: i32, line: &str) -> String {
        let output = self.output(line);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
        printed
    }

    fn output(&self, line: &str) -> std::process::Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_logdrive"));
        command.args(line.split_whitespace()).current_dir(&self.dir).env("NO_COLOR", "1").output().unwrap()
    }

    /// Repeats a `doctor` command until it has exactly this finding.
    #[track_caller]
    pub(crate) fn wait_for_doctor(&self, line: &str, code: Option<&str>) {
        retry(line, || {
            let json: Value = serde_json::from_slice(&self.output(&format!("{line} --json")).stdout).unwrap();
            let findings = json["findings"].as_array().unwrap().iter();
            let codes = findings.filter(|it| !is_of_setup(&self.cluster.nodes[0], it)).map(|it| &it["code"]);
            (json["error"].is_null() && codes.eq(code)).then_some(()).ok_or(json["findings"].clone())
        });
    }

    pub(crate) fn expect(&self, code: i32, line: &str, expected: &str) {
        let printed = self.run(code, line);
        assert!(printed.contains(expected), "{line}: {printed}");
    }

    fn certificates(&self) -> TlsCertificates {
        TlsCertificates { client_tls: None, root_cert: Some(self.read("certs/ca.pem")) }
    }

    pub(crate) fn log_in(&self, node: usize, user: &str, password: &str) -> RedisResult<redis::Connection> {
        let url = format!("rediss://{}", self.cluster.nodes[node].clients);
        let mut connection = redis::Client::build_with_tls(url, self.certificates())?
            .get_connection_with_timeout(patience())?;
        connection.set_read_timeout(Some(patience()))?;
        redis::cmd("AUTH").arg(user).arg(password).exec(&mut connection)?;
        Ok(connection)
    }

    pub(crate) fn root(&self, node: usize) -> redis::Connection {
        wait_for("a login", || self.log_in(node, "root", PASSWORD).ok())
    }

    /// A cluster client that is logged in as root.
    pub(crate) fn client(&self, scheme: &str) -> redis::cluster::ClusterConnection {
        let urls = self.cluster.nodes.iter().map(|node| format!("{scheme}://{}", node.clients));
        let builder = redis::cluster::ClusterClient::builder(urls).username("root").password(PASSWORD);
        let builder = if scheme == "rediss" { builder.certs(self.certificates()) } else { builder };
        let client = builder.connection_timeout(patience()).max_retry_wait(2_000).build().unwrap();
        wait_for("a connection to the cluster", || client.get_connection().ok())
    }

    pub(crate) fn wait_for_report(&self, node: usize, what: &str, holds: impl Fn(&Report) -> bool) {
        let mut root = self.root(node);
        wait_for(what, || holds(&report(&mut root)).then_some(()));
    }

    /// Waits until these nodes lead all groups.
    pub(crate) fn wait_for_leaders(&self, nodes: &[usize]) {
        let mut roots: Vec<_> = nodes.iter().map(|node| self.root(*node)).collect();
        let led = |root: &mut redis::Connection| -> u64 {
            ask(root, "STATUS")["cores"]
                .as_array()
                .unwrap()
                .iter()
                .map(|core| core["leaders"].as_u64().unwrap())
                .sum()
        };
        wait_for("leaders", || {
            (roots.iter_mut().map(led).sum::<u64>() == self.cluster.shape.groups).then_some(())
        });
    }

    pub(crate) fn wait_for_log(&self, node: usize, expected: &str) {
        wait_for(expected, || self.cluster.nodes[node].stderr().contains(expected).then_some(()));
    }

    /// A client configuration that trusts the cluster's authority.
    pub(crate) fn trusting(&self) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&self.read("certs/ca.pem")).unwrap()).unwrap();
        #[allow(deprecated, reason = "ring is the only provider in this build")]
        ClientConfig::builder().with_root_certificates(roots)
    }
}

/// Connects and sends the first message of the handshake.
pub(crate) fn start_tls(config: &Arc<ClientConfig>, address: &str) -> TlsStream {
    let connection = ClientConnection::new(config.clone(), "localhost".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, tcp(address));
    stream.conn.write_tls(&mut stream.sock).unwrap();
    stream
}

pub(crate) fn tcp(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(patience())).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Waits until the node closes a connection.
pub(crate) fn wait_closed(stream: &mut impl Read) {
    let end = stream.read_to_end(&mut Vec::new());
    assert!(!end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "still open");
}

pub(crate) fn send_login(stream: &mut TlsStream) {
    stream.write_all(&redis::cmd("AUTH").arg("root").arg(PASSWORD).get_packed_command()).unwrap();
}

/// The answer to `LOGDRIVE words`.
pub(crate) fn ask(connection: &mut redis::Connection, words: &str) -> Value {
    let json: String =
        redis::cmd("LOGDRIVE").arg(words.split(' ').collect::<Vec<_>>()).query(connection).unwrap();
    serde_json::from_str(&json).unwrap()
}

pub(crate) fn report(connection: &mut redis::Connection) -> Report {
    serde_json::from_value(ask(connection, "STATUS")["security"].take()).unwrap()
}
