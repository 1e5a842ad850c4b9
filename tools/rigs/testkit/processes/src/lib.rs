//! The test kit's cluster of `logdrive` processes. However a test ends, its processes are killed by pid.
//!
//! It is a crate of its own so that the Redis client is neither optimised nor compiled for the engine's tests.
#![allow(missing_docs, clippy::unwrap_used, reason = "test helpers, in which a panic fails the test")]

mod client;
pub mod commands;
mod mounted;

use std::cell::RefCell;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::Duration;

use logdrive_testkit_base::child::Running;
use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::temp_dir;
use logdrive_testkit_base::wait::{eventually, patience, retry, wait_for};
use rustix::process::{Pid, Signal, kill_process};

pub use client::{Addresses, RetryingClient, final_reply, is_transient};
pub use mounted::{Frozen, Mounted};

/// A cluster mostly waits, so several share a machine well. One per core of a large machine would crowd its disk.
const CLUSTERS_MAX: u32 = 6;
static CLUSTERS: Mutex<u32> = Mutex::new(0);
static CLUSTER_ENDED: Condvar = Condvar::new();

/// The right to run a cluster.
struct Permit;

impl Permit {
    /// A thread's clusters share one. Tests that each waited for a second would wait for ever.
    fn acquire() -> Arc<Permit> {
        thread_local!(static HELD: RefCell<Weak<Permit>> = const { RefCell::new(Weak::new()) });
        HELD.with_borrow(Weak::upgrade).unwrap_or_else(|| {
            *CLUSTER_ENDED.wait_while(CLUSTERS.lock().unwrap(), |count| *count >= CLUSTERS_MAX).unwrap() += 1;
            let permit = Arc::new(Permit);
            HELD.set(Arc::downgrade(&permit));
            permit
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *CLUSTERS.lock().unwrap() -= 1;
        CLUSTER_ENDED.notify_one();
    }
}

/// The configuration of a test cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    pub nodes: u32,
    pub groups: u64,
    pub cores: u16,
    pub timing: &'static str,
    /// Appended to every `node.toml`.
    pub more: &'static str,
}

impl Default for Shape {
    fn default() -> Shape {
        Shape { nodes: 3, groups: 64, cores: 1, timing: "lan", more: "" }
    }
}

impl Shape {
    /// For tests that need no failover: a node must stall for seconds to lose its leaders.
    pub fn steady(groups: u64) -> Shape {
        Shape { groups, timing: "wan", ..Shape::default() }
    }
}

/// A node's addresses and files, and its process while it runs.
pub struct Node {
    pub id: u32,
    pub clients: String,
    pub peers: String,
    pub config: PathBuf,
    pub dir: PathBuf,
    stderr: PathBuf,
    process: Option<Process>,
}

struct Process {
    child: Running,
    lines: Receiver<String>,
}

impl Node {
    /// A node that is not running, on two free ports.
    fn new(id: u32, parent: &Path) -> Node {
        let address = || format!("127.0.0.1:{}", free_port());
        Node::at(id, parent, address(), address())
    }

    /// A node that is not running, with its files in `parent`. The caller writes its configuration.
    pub fn at(id: u32, parent: &Path, clients: String, peers: String) -> Node {
        Node {
            id,
            clients,
            peers,
            config: parent.join(format!("node-{id}.toml")),
            dir: parent.join(format!("node-{id}")),
            stderr: parent.join(format!("node-{id}.stderr")),
            process: None,
        }
    }

    /// Starts the process; `Node::wait_ready` waits for it.
    pub fn spawn(&mut self, bootstrap: bool) {
        self.spawn_with(if bootstrap { &["--bootstrap"] } else { &[] });
    }

    /// The first start of a node that joins a cluster.
    pub fn spawn_to_join(&mut self) {
        self.spawn_with(&["--join"]);
    }

    /// The first start, with limits as the shell's `ulimit` sets them.
    pub fn spawn_limited(&mut self, limits: &str) {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{limits} && exec \"$0\" \"$@\"")).arg(program());
        self.spawn_as(shell, &["--bootstrap"]);
    }

    /// Starts the process with more arguments for `serve`.
    pub fn spawn_with(&mut self, arguments: &[&str]) {
        self.spawn_as(Command::new(program()), arguments);
    }

    fn spawn_as(&mut self, mut command: Command, arguments: &[&str]) {
        command.arg("serve").arg("--config").arg(&self.config).args(arguments);
        self.spawn_command(command);
    }

    /// Starts a command that becomes this node's `logdrive serve`.
    pub fn spawn_command(&mut self, mut command: Command) {
        assert!(self.process.is_none(), "node {} runs already", self.id);
        let stderr = File::options().create(true).append(true).open(&self.stderr).unwrap();
        command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
        let mut child = command.spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            // A test program that becomes a node prints these first.
            let is_preamble = |line: &String| line.is_empty() || line == "running 1 test";
            stdout
                .lines()
                .map_while(Result::ok)
                .skip_while(is_preamble)
                .try_for_each(|line| sender.send(line))
        });
        self.process = Some(Process { child: Running(child), lines });
    }

    pub fn wait_ready(&mut self) {
        if let Err(status) = self.wait_ready_or_end() {
            panic!("node {} is not ready ({status}): {}", self.id, self.stderr());
        }
    }

    /// Waits for a start that may be refused.
    pub fn wait_ready_or_end(&mut self) -> Result<(), ExitStatus> {
        let line = self.process.as_ref().unwrap().lines.recv_timeout(patience());
        if line == Err(RecvTimeoutError::Disconnected) {
            return Err(self.wait_end());
        }
        let line =
            line.unwrap_or_else(|error| panic!("node {} is not ready ({error}): {}", self.id, self.stderr()));
        assert!(line.starts_with(&format!("ready node={} ", self.id)), "{line}");
        Ok(())
    }

    /// Whether it was started, and the test has not seen it end.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    pub fn clear_stderr(&self) {
        File::create(&self.stderr).unwrap();
    }

    /// What it wrote to standard error since the first start.
    pub fn stderr(&self) -> String {
        std::fs::read_to_string(&self.stderr).unwrap_or_default()
    }

    /// A path under the process's directory in /proc.
    pub fn proc_path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.process.as_ref().unwrap().child.0.id()).into()
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.as_ref().unwrap().child.0), signal).unwrap();
    }

    /// Runs `during` while all threads of the process are stopped.
    pub fn while_frozen<T>(&self, during: impl FnOnce() -> T) -> T {
        self.signal(Signal::STOP);
        eventually("all threads to stop", || {
            let threads = self.proc_path("task").read_dir().unwrap().flatten();
            let mut states = threads.filter_map(|it| std::fs::read_to_string(it.path().join("stat")).ok());
            states.all(|state| state.contains(") T ")).then_some(())
        });
        let result = during();
        self.signal(Signal::CONT);
        result
    }

    /// Runs `during` while the process gets a fifth of the time, as under a CPU quota.
    pub fn starve(&self, during: impl FnOnce()) {
        let pid = Pid::from_child(&self.process.as_ref().unwrap().child.0);
        std::thread::scope(|threads| {
            let (_lasts, ended) = channel::<()>();
            threads.spawn(move || {
                while ended.recv_timeout(Duration::from_millis(100)) == Err(RecvTimeoutError::Timeout) {
                    kill_process(pid, Signal::STOP).unwrap();
                    std::thread::sleep(Duration::from_millis(400));
                    kill_process(pid, Signal::CONT).unwrap();
                }
            });
            during();
        });
    }

    /// The most memory that the process has had, as the kernel counts it, without the pages of the binary.
    pub fn peak_resident_bytes(&self) -> u64 {
        self.peak_if_running().unwrap_or_else(|| panic!("node {} has died: {}", self.id, self.stderr()))
    }

    /// [`Node::peak_resident_bytes`] of a process that may have died.
    pub fn peak_if_running(&self) -> Option<u64> {
        let status = std::fs::read_to_string(self.proc_path("status")).ok()?;
        let kib = |name| {
            let value = status.lines().find_map(|line| line.strip_prefix(name))?;
            value.trim_end_matches("kB").trim().parse::<u64>().ok()
        };
        Some(kib("VmHWM:")?.saturating_sub(kib("RssFile:")?) << 10)
    }

    pub fn wait_end(&mut self) -> ExitStatus {
        let what = format!("the end of node {}", self.id);
        let mut process = self.process.take().unwrap();
        wait_for(&what, || process.child.0.try_wait().unwrap())
    }

    /// The exit status, if the process has ended.
    pub fn poll_end(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().unwrap().child.0.try_wait().unwrap().inspect(|_| self.process = None)
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait_end();
    }

    /// Sends SIGTERM and expects a clean exit.
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        let status = self.wait_end();
        assert!(status.success(), "node {}: {status}: {}", self.id, self.stderr());
    }

    /// A connection to this node alone, which follows no redirects.
    pub fn connect(&self) -> Option<redis::Connection> {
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
    pub fn wait_for_peers(&self, count: usize) {
        wait_for(&format!("node {} to have {count} connected peers", self.id), || {
            let status = self.status()?;
            let connected = status["peers"].as_array()?.iter().filter(|peer| peer["links"] != 0);
            (connected.count() == count).then_some(())
        });
    }

    /// A counter's total over the node's cores, if the node is reachable.
    pub fn count(&self, name: &str) -> Option<u64> {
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

/// A cluster. Creating one waits until fewer than `CLUSTERS_MAX` exist.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub shape: Shape,
    dir: tempfile::TempDir,
    permit: Arc<Permit>,
}

/// The nodes' logs are removed with the cluster, so a test that fails prints their last errors.
impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes.iter().filter(|_| std::thread::panicking()) {
            let log = node.stderr();
            let errors: Vec<&str> = log.lines().filter(|line| line.contains("ERROR")).collect();
            for line in &errors[errors.len().saturating_sub(10)..] {
                eprintln!("node {}: {line}", node.id);
            }
        }
    }
}

impl Cluster {
    /// A second process for a node's directory and identity, with listening addresses of its own.
    pub fn twin(node: &Node) -> Node {
        let twin = Node {
            config: node.config.with_extension("twin.toml"),
            dir: node.dir.clone(),
            stderr: node.stderr.with_extension("twin.stderr"),
            ..Node::new(node.id, &node.dir)
        };
        let listen = format!("[listen]\n{}[[nodes]]\n", address_keys(&twin));
        let text = std::fs::read_to_string(&node.config).unwrap();
        std::fs::write(&twin.config, text.replacen("[[nodes]]\n", &listen, 1)).unwrap();
        twin
    }

    /// The directories and files of a cluster, nothing started.
    pub fn prepare(shape: Shape) -> Cluster {
        Cluster::prepare_with(shape, Permit::acquire())
    }

    /// Prepares another cluster of this shape, for a test that runs several at a time. Together they count as one.
    pub fn prepare_sibling(&self) -> Cluster {
        Cluster::prepare_with(self.shape.clone(), Arc::clone(&self.permit))
    }

    fn prepare_with(shape: Shape, permit: Arc<Permit>) -> Cluster {
        let dir = temp_dir();
        let nodes = (1..=shape.nodes).map(|id| Node::new(id, dir.path())).collect();
        let cluster = Cluster { nodes, shape, dir, permit };
        cluster.nodes.iter().for_each(|node| cluster.write_config(node));
        cluster
    }

    /// Prepares a node that will join, without starting it. Returns its index.
    pub fn add_node(&mut self) -> usize {
        let at = self.nodes.len();
        self.nodes.push(Node::new(at as u32 + 1, self.dir.path()));
        self.write_config(&self.nodes[at]);
        at
    }

    /// Other tests share the disk, so a slow write must not cost a node its leaders. Small segments spare it the zeros that
    /// fill each new one.
    fn write_config(&self, node: &Node) {
        let (id, Shape { groups, cores, timing, more, .. }) = (node.id, &self.shape);
        let entry = |node: &Node| format!("[[nodes]]\nid = {}\n{}", node.id, address_keys(node));
        let list: String = self.nodes.iter().map(entry).collect();
        let log = if more.contains("[log]") { "" } else { "[log]\nsegment_bytes = \"4 MiB\"\n" };
        let text = format!(
            "cluster = 7\nnode = {id}\ndirectory = \"node-{id}\"\ngroups = {groups}\ncores = {cores}\n{list}\
             [timing]\npreset = \"{timing}\"\ndisk_stall_ms = 60000\n{more}\n{log}"
        );
        std::fs::write(&node.config, text).unwrap();
    }

    /// A running cluster: fully connected, at the highest level, with its catalog, and with a leader for every group.
    pub fn start(shape: Shape) -> Cluster {
        let mut cluster = Cluster::prepare(shape);
        cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
        cluster.nodes.iter_mut().for_each(Node::wait_ready);
        for node in &cluster.nodes {
            node.wait_for_peers(cluster.nodes.len() - 1);
            wait_for("the highest level", || {
                node.status().filter(|status| status["level"] == status["level_max"])
            });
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
    pub fn leaders(&self) -> u64 {
        self.nodes.iter().filter(|node| node.process.is_some()).filter_map(|node| node.count("leaders")).sum()
    }

    pub fn wait_for_leaders(&self) {
        wait_for("a leader of every group", || (self.leaders() == self.shape.groups).then_some(()));
    }

    /// Where clients find the nodes.
    pub fn addresses(&self) -> Addresses {
        Addresses(self.nodes.iter().map(|node| format!("redis://{}", node.clients)).collect())
    }

    /// A cluster client for idempotent commands, which retries through elections.
    pub fn client(&self) -> RetryingClient {
        RetryingClient::new(&self.addresses())
    }

    /// This node's digest of each group.
    pub fn digests(&self, node: usize) -> Vec<String> {
        let mut connection = self.nodes[node].connect().unwrap();
        let mut digest = |group: u64| {
            retry("a digest", || {
                redis::cmd("LOGDRIVE").arg("DIGEST").arg(group).query::<String>(&mut connection)
            })
        };
        (1..=self.shape.groups).map(&mut digest).collect()
    }

    /// Waits until all nodes have the same state.
    pub fn wait_for_equal_digests(&self) {
        self.wait_for_equal_digests_of(&(0..self.nodes.len()).collect::<Vec<_>>());
    }

    /// Waits until the given nodes have the same state.
    pub fn wait_for_equal_digests_of(&self, nodes: &[usize]) {
        wait_for("equal digests on all nodes", || {
            let first = self.digests(nodes[0]);
            nodes[1..].iter().all(|node| self.digests(*node) == first).then_some(())
        });
    }
}

fn address_keys(Node { clients, peers, .. }: &Node) -> String {
    format!("clients = \"{clients}\"\npeers = \"{peers}\"\n")
}

/// The `logdrive` binary. Cargo names it; a test program that is run directly finds it in the folder above its own.
pub fn program() -> PathBuf {
    let beside = || std::env::current_exe().unwrap().with_file_name("../logdrive");
    std::env::var_os("CARGO_BIN_EXE_logdrive").map_or_else(beside, PathBuf::from)
}

/// Runs the binary to completion.
pub fn logdrive(arguments: &[&str]) -> std::process::Output {
    Command::new(program()).args(arguments).env("NO_COLOR", "1").output().unwrap()
}

/// As text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Replaces a text in a file.
pub fn edit(path: &Path, from: &str, to: &str) {
    let old = std::fs::read_to_string(path).unwrap();
    assert!(old.contains(from), "{from} is not in {}", path.display());
    std::fs::write(path, old.replace(from, to)).unwrap();
}
