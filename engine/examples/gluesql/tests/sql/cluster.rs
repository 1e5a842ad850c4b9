//! Real nodes on loopback.

use std::fs::{self, File};
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive_db::Client;
use logdrive_txn::Database;
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_logdrive-gluesql");
pub const PATIENCE: Duration = Duration::from_secs(300);

pub struct Cluster {
    dir: TempDir,
    addresses: Vec<String>,
    nodes: Vec<Child>,
}

impl Cluster {
    /// The counter, the indexes, the rows and the schemas of the database `name` get a range each.
    pub fn start(nodes: usize, name: &str) -> Cluster {
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        // On a loopback address of its own, no other test takes a port while its node is down.
        let number = CLUSTERS.fetch_add(1, Ordering::Relaxed) % 250 + 1;
        let ip = Ipv4Addr::from_bits(127 << 24 | number << 16 | (std::process::id() % (1 << 16)));
        let listeners = Vec::from_iter((0..2 * nodes).map(|_| TcpListener::bind((ip, 0)).unwrap()));
        let mut addresses =
            Vec::from_iter(listeners.into_iter().map(|it| it.local_addr().unwrap().to_string()));
        let mut shared = "log = { segment_bytes = '4 MiB', budget_bytes = '128 MiB' }\n".to_owned();
        for (id, (peers, clients)) in (1..).zip(addresses.split_off(nodes).iter().zip(&addresses)) {
            shared += &format!("[[nodes]]\nid = {id}\npeers = '{peers}'\nclients = '{clients}'\n");
        }
        let mut cluster = Cluster { dir: tempfile::tempdir().unwrap(), addresses, nodes: Vec::new() };
        for node in 1..=nodes {
            let config = format!("cluster = 1\nnode = {node}\ndirectory = 'data-{node}'\n{shared}");
            fs::write(cluster.dir.path().join(format!("{node}.toml")), config).unwrap();
            assert!(cluster.spawn(node, "init").wait().unwrap().success());
            cluster.nodes.push(cluster.spawn(node, "serve"));
        }
        let database = cluster.database();
        let firsts = ["index", "row", "schema"].map(|part| database.row_key(format!("{name}\0\x01{part}")));
        block_on(cluster.client().split_at(firsts)).unwrap();
        cluster
    }

    fn spawn(&self, node: usize, verb: &str) -> Child {
        let log = File::options().create(true).append(true).open(self.dir.path().join("log")).unwrap();
        let mut command = Command::new(PROGRAM);
        command.args([verb, "--config", &format!("{node}.toml")]).current_dir(&self.dir);
        command.stdout(Stdio::null()).stderr(log).spawn().unwrap()
    }

    /// Sends SIGKILL, and starts the node again.
    pub fn crash(&mut self, node: usize) {
        self.nodes[node - 1].kill().unwrap();
        self.nodes[node - 1].wait().unwrap();
        self.nodes[node - 1] = self.spawn(node, "serve");
    }

    fn client(&self) -> Client {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match block_on(Client::connect(&self.addresses)) {
                Ok(client) => return client.with_timeout(PATIENCE),
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Each call connects anew, as another process would.
    pub fn database(&self) -> Database {
        Database::new(&self.client(), 0).unwrap().with_timeout(PATIENCE)
    }

    /// What the prompt prints for a script.
    pub fn prompt(&self, script: &str) -> String {
        let mut command = Command::new(PROGRAM);
        command.arg("sql").args(&self.addresses).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut prompt = command.spawn().unwrap();
        prompt.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        let output = prompt.wait_with_output().unwrap();
        assert!(output.status.success(), "{script}");
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(|node| _ = node.kill().and_then(|()| node.wait()));
        if std::thread::panicking() {
            println!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}
