//! Test clusters of real processes. However a test ends, its processes are killed by pid.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use logdrive::node::LEVEL_MAX;
use rustix::process::{Pid, Signal, kill_process};

use super::retry::{RetryingClient, retry};

/// The timeout of every wait, long enough for a busy machine. `LOGDRIVE_PATIENCE_S` overrides it for scaled-up tests.
pub(crate) fn patience() -> Duration {
    let seconds = std::env::var("LOGDRIVE_PATIENCE_S").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(60))
}

/// A cluster mostly waits, so several share a machine well. One per core of a large machine would crowd its disk.
const CLUSTERS_MAX: u32 = 6;
static CLUSTERS: Mutex<u32> = Mutex::new(0);
static CLUSTER_ENDED: Condvar = Condvar::new();

/// The right to run a cluster.
struct Permit;

impl Permit {
    fn acquire() -> Permit {
        *CLUSTER_ENDED.wait_while(CLUSTERS.lock().unwrap(), |count| *count >= CLUSTERS_MAX).unwrap() += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *CLUSTERS.lock().unwrap() -= 1;
        CLUSTER_ENDED.notify_one();
    }
}

#[allow(clippy::disallowed_methods, reason = "tests of processes wait in real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// Polls until `ask` returns a value. Fails the test on timeout.
#[track_caller]
pub(crate) fn wait_for<T>(what: &str, mut ask: impl FnMut() -> Option<T>) -> T {
    retry(what, || ask().ok_or("timed out"))
}

/// A directory on the disk of the build, removed when dropped.
pub(crate) fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// An unused port below the ephemeral range, so that it is still free when a node restarts. `logdrive dev` and the
/// engine's tests use lower ports, and the scripts in `.ci` higher ones.
pub(crate) fn free_port() -> u16 {
    free_listener().local_addr().unwrap().port()
}

/// A listener on a [`free_port`].
pub(crate) fn free_listener() -> TcpListener {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = 12_000 + (std::process::id() % 1000) as u16 * 20;
    for _ in 0..20_000 {
        let port = 12_000 + (start - 12_000 + NEXT.fetch_add(1, Ordering::Relaxed)) % 20_000;
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            return listener;
        }
    }
    panic!("no port is free");
}

/// The configuration of a test cluster.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) nodes: u32,
    pub(crate) groups: u64,
    pub(crate) cores: u16,
    pub(crate) timing: &'static str,
    /// Appended to every `node.toml`.
    pub(crate) more: &'static str,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape { nodes: 3, groups: 64, cores: 1, timing: "lan", more: "" }
    }
}

impl Shape {
    /// For tests that need no failover: a node must stall for seconds to lose its leaders.
    pub(crate) fn steady(groups: u64) -> Shape {
        Shape { groups, timing: "wan", ..Shape::default() }
    }
}

/// A node's addresses and files, and its process while it runs.
pub(crate) struct Node {
    pub(crate) id: u32,
    pub(crate) clients: String,
    pub(crate) peers: String,
    pub(crate) config: PathBuf,
    pub(crate) dir: PathBuf,
    stderr: PathBuf,
    process: Option<Process>,
}

struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Node {
    /// Starts the process; `Node::wait_ready` waits for it.
    pub(crate) fn spawn(&mut self, bootstrap: bool) {
        self.spawn_with(if bootstrap { &["--bootstrap"] } else { &[] });
    }

    /// The first start of a node that joins a cluster.
    pub(crate) fn spawn_to_join(&mut self) {
        self.spawn_with(&["--join"]);
    }

    /// The first start, with limits as the shell's `ulimit` sets them.
    pub(crate) fn spawn_limited(&mut self, limits: &str) {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{limits} && exec \"$0\" \"$@\"")).arg(env!("CARGO_BIN_EXE_logdrive"));
        self.spawn_as(shell, &["--bootstrap"]);
    }

    fn spawn_with(&mut self, arguments: &[&str]) {
        self.spawn_as(Command::new(env!("CARGO_BIN_EXE_logdrive")), arguments);
    }

    fn spawn_as(&mut self, mut command: Command, arguments: &[&str]) {
        assert!(self.process.is_none(), "node {} runs already", self.id);
        let stderr = File::options().create(true).append(true).open(&self.stderr).unwrap();
        command.arg("serve").arg("--config").arg(&self.config).args(arguments);
        command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = command.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        self.process = Some(Process { child, lines });
    }

    pub(crate) fn wait_ready(&mut self) {
        let process = self.process.as_ref().unwrap();
        let line = process.lines.recv_timeout(patience());
        let line =
            line.unwrap_or_else(|error| panic!("node {} is not ready ({error}): {}", self.id, self.stderr()));
        assert!(line.starts_with(&format!("ready node={} ", self.id)), "{line}");
    }

    /// What it wrote to standard error since the first start.
    pub(crate) fn stderr(&self) -> String {
        std::fs::read_to_string(&self.stderr).unwrap_or_default()
    }

    /// A path under the process's directory in /proc.
    pub(crate) fn proc_path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.process.as_ref().unwrap().child.id()).into()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let child = &self.process.as_ref().unwrap().child;
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// The most memory that the process has had, as the kernel counts it, without the pages of the binary.
    pub(crate) fn peak_resident_bytes(&self) -> u64 {
        let path = format!("/proc/{}/status", self.process.as_ref().unwrap().child.id());
        let status = std::fs::read_to_string(path).unwrap();
        let kib = |name| {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            let value = value.unwrap_or_else(|| panic!("node {} has died: {}", self.id, self.stderr()));
            value.trim_end_matches("kB").trim().parse::<u64>().unwrap()
        };
        (kib("VmHWM:") - kib("RssFile:")) << 10
    }

    pub(crate) fn wait_end(&mut self) -> ExitStatus {
        let what = format!("the end of node {}", self.id);
        let mut process = self.process.take().unwrap();
        wait_for(&what, || process.child.try_wait().unwrap())
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait_end();
    }

    /// Sends SIGTERM and expects a clean exit.
    pub(crate) fn stop(&mut self) {
        self.signal(Signal::TERM);
        let status = self.wait_end();
        assert!(status.success(), "node {}: {status}: {}", self.id, self.stderr());
    }

    /// A connection to this node alone, which follows no redirects.
    pub(crate) fn connect(&self) -> Option<redis::Connection> {
        let client = redis::Client::open(format!("redis://{}", self.clients)).unwrap();
        let connection = client.get_connection_with_timeout(patience()).ok()?;
        connection.set_read_timeout(Some(patience())).unwrap();
        Some(connection)
    }

    /// The reply to LOGDRIVE STATUS, if the node is reachable.
    fn status(&self) -> Option<serde_json::Value> {
        let json: String = redis::cmd("LOGDRIVE").arg("STATUS").query(&mut self.connect()?).ok()?;
        Some(serde_json::from_str(&json).unwrap())
    }

    /// Waits until the node is connected to exactly `count` peers.
    pub(crate) fn wait_for_peers(&self, count: usize) {
        wait_for(&format!("node {} to have {count} connected peers", self.id), || {
            let status = self.status()?;
            let connected = status["peers"].as_array()?.iter().filter(|peer| peer["links"] != 0);
            (connected.count() == count).then_some(())
        });
    }

    /// A counter's total over the node's cores, if the node is reachable.
    pub(crate) fn count(&self, name: &str) -> Option<u64> {
        let json = self.status()?;
        let cores = json["cores"].as_array().unwrap_or_else(|| panic!("no cores in {json}"));
        Some(
            cores
                .iter()
                .map(|core| core[name].as_u64().unwrap_or_else(|| panic!("no {name} in {json}")))
                .sum(),
        )
    }
}

/// A cluster. Creating one waits until fewer than [`CLUSTERS_MAX`] exist.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    pub(crate) shape: Shape,
    dir: tempfile::TempDir,
    _permit: Permit,
}

impl Cluster {
    /// A second process for a node's directory and identity, with listening addresses of its own.
    pub(crate) fn twin(node: &Node) -> Node {
        let config = node.config.with_extension("twin.toml");
        let (clients, peers) = (free_port(), free_port());
        let listen = format!(
            "[listen]\nclients = \"127.0.0.1:{clients}\"\npeers = \"127.0.0.1:{peers}\"\n[[nodes]]\n"
        );
        let text = std::fs::read_to_string(&node.config).unwrap();
        std::fs::write(&config, text.replacen("[[nodes]]\n", &listen, 1)).unwrap();
        let stderr = node.stderr.with_extension("twin.stderr");
        Node {
            id: node.id,
            clients: format!("127.0.0.1:{clients}"),
            peers: format!("127.0.0.1:{peers}"),
            config,
            dir: node.dir.clone(),
            stderr,
            process: None,
        }
    }

    /// The directories and files of a cluster, nothing started.
    pub(crate) fn prepare(shape: Shape) -> Cluster {
        let permit = Permit::acquire();
        let dir = temp_dir();
        let ports: Vec<(u16, u16)> = (0..shape.nodes).map(|_| (free_port(), free_port())).collect();
        let list: String = (1..).zip(&ports).map(|(id, ports)| node_entry(id, *ports)).collect();
        let node = |(id, (clients, peers)): (u32, &(u16, u16))| {
            let config = dir.path().join(format!("node-{id}.toml"));
            std::fs::write(&config, node_file(7, id, &shape, &list)).unwrap();
            Node {
                id,
                clients: format!("127.0.0.1:{clients}"),
                peers: format!("127.0.0.1:{peers}"),
                config,
                dir: dir.path().join(format!("node-{id}")),
                stderr: dir.path().join(format!("node-{id}.stderr")),
                process: None,
            }
        };
        let nodes = (1..).zip(&ports).map(node).collect();
        Cluster { nodes, shape, dir, _permit: permit }
    }

    /// Prepares a node that will join, without starting it. Returns its index.
    pub(crate) fn add_node(&mut self) -> usize {
        let (id, ports) = (self.nodes.len() as u32 + 1, (free_port(), free_port()));
        let dir = self.dir.path();
        let config = dir.join(format!("node-{id}.toml"));
        let port = |address: &str| address.rsplit_once(':').unwrap().1.parse().unwrap();
        let known =
            self.nodes.iter().map(|node| node_entry(node.id, (port(&node.clients), port(&node.peers))));
        let list: String = known.chain([node_entry(id, ports)]).collect();
        std::fs::write(&config, node_file(7, id, &self.shape, &list)).unwrap();
        self.nodes.push(Node {
            id,
            clients: format!("127.0.0.1:{}", ports.0),
            peers: format!("127.0.0.1:{}", ports.1),
            config,
            dir: dir.join(format!("node-{id}")),
            stderr: dir.join(format!("node-{id}.stderr")),
            process: None,
        });
        self.nodes.len() - 1
    }

    /// A running cluster: fully connected, at the highest level, with its catalog, and with a leader for every group.
    pub(crate) fn start(shape: Shape) -> Cluster {
        let mut cluster = Cluster::prepare(shape);
        cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
        cluster.nodes.iter_mut().for_each(Node::wait_ready);
        for node in &cluster.nodes {
            node.wait_for_peers(cluster.nodes.len() - 1);
            wait_for("the highest level", || node.status().filter(|status| status["level"] == LEVEL_MAX));
        }
        wait_for("a complete catalog", || {
            cluster.nodes[0].status().filter(|status| {
                status["placement"]["is_current"] == true
                    && status["placement"]["nodes"]["1"]["replicas"] == cluster.shape.groups
            })
        });
        cluster.wait_for_leaders();
        cluster
    }

    /// The number of groups led by reachable nodes.
    pub(crate) fn leaders(&self) -> u64 {
        self.nodes.iter().filter(|node| node.process.is_some()).filter_map(|node| node.count("leaders")).sum()
    }

    pub(crate) fn wait_for_leaders(&self) {
        wait_for("a leader of every group", || (self.leaders() == self.shape.groups).then_some(()));
    }

    /// Where clients find the nodes.
    pub(crate) fn addresses(&self) -> Addresses {
        Addresses(self.nodes.iter().map(|node| format!("redis://{}", node.clients)).collect())
    }

    /// A cluster client for idempotent commands, which retries through elections.
    pub(crate) fn client(&self) -> RetryingClient {
        RetryingClient::new(&self.addresses())
    }

    /// This node's digest of each group.
    pub(crate) fn digests(&self, node: usize) -> Vec<String> {
        let mut connection = self.nodes[node].connect().unwrap();
        let mut digest = |group: u64| {
            retry("a digest", || {
                redis::cmd("LOGDRIVE").arg("DIGEST").arg(group).query::<String>(&mut connection)
            })
        };
        (1..=self.shape.groups).map(&mut digest).collect()
    }

    /// Waits until all nodes have the same state.
    pub(crate) fn wait_for_equal_digests(&self) {
        self.wait_for_equal_digests_of(&(0..self.nodes.len()).collect::<Vec<_>>());
    }

    /// Waits until the given nodes have the same state.
    pub(crate) fn wait_for_equal_digests_of(&self, nodes: &[usize]) {
        wait_for("equal digests on all nodes", || {
            let first = self.digests(nodes[0]);
            nodes[1..].iter().all(|node| self.digests(*node) == first).then_some(())
        });
    }
}

/// The client addresses of a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Addresses(pub(crate) Vec<String>);

impl Addresses {
    /// A client that knows the whole cluster, as applications use it.
    pub(crate) fn client(&self) -> redis::cluster::ClusterConnection {
        let client = redis::cluster::ClusterClientBuilder::new(self.0.clone())
            .connection_timeout(Duration::from_secs(2))
            .response_timeout(Duration::from_secs(8))
            // By default the backoff doubles up to eleven minutes.
            .max_retry_wait(2_000)
            .build()
            .unwrap();
        wait_for("a connection to the cluster", || client.get_connection().ok())
    }
}

fn node_entry(id: u32, (clients, peers): (u16, u16)) -> String {
    format!("[[nodes]]\nid = {id}\nclients = \"127.0.0.1:{clients}\"\npeers = \"127.0.0.1:{peers}\"\n")
}

/// Other tests share the disk, so a slow write must not cost a node its leaders. Small segments spare it the zeros that
/// fill each new one.
fn node_file(cluster: u64, id: u32, shape: &Shape, list: &str) -> String {
    let Shape { groups, cores, timing, more, .. } = shape;
    let log = if more.contains("[log]") { "" } else { "[log]\nsegment_bytes = \"4 MiB\"\n" };
    format!(
        "cluster = {cluster}\nnode = {id}\ndirectory = \"node-{id}\"\ngroups = {groups}\ncores = {cores}\n{list}\
         [timing]\npreset = \"{timing}\"\ndisk_stall_ms = 60000\n{more}\n{log}"
    )
}

/// Runs the binary to completion.
pub(crate) fn logdrive(arguments: &[&str]) -> std::process::Output {
    Command::new(env!("CARGO_BIN_EXE_logdrive")).args(arguments).env("NO_COLOR", "1").output().unwrap()
}

/// As text.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Replaces a text in a file.
pub(crate) fn edit(path: &Path, from: &str, to: &str) {
    let old = std::fs::read_to_string(path).unwrap();
    assert!(old.contains(from), "{from} is not in {}", path.display());
    std::fs::write(path, old.replace(from, to)).unwrap();
}
