//! The layout of a local cluster: ports, directories, configuration files, and the manifest that allows a directory to be reused.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Args;
use super::ports::Ports;
use crate::base::failure::{Exit, Failure};
use crate::config::{Machine, Program, StoreEngine, load_for_command};
use crate::memory;
use crate::node::is_locked;

/// A peer port is the client port plus this offset, if that port is free.
const PEER_PORT_OFFSET: u16 = 10_000;
/// The offset of the ports for replica reads.
const REPLICA_PORT_OFFSET: u16 = 100;
/// The offset of the ports for metrics and the status page.
const METRICS_PORT_OFFSET: u16 = 200;
/// The memory of each store on disk. The nodes share one machine.
const STORE_MEMORY_BYTES: u64 = 128 << 20;
/// How often a locked directory is tried, and the pause. The nodes of an earlier run may still be stopping.
const LOCK_POLLS: usize = 50;
const LOCK_PAUSE: Duration = Duration::from_millis(100);
/// The manifest's file name.
const MANIFEST: &str = "cluster.toml";

/// The settings that must not change when a directory is reused.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    cluster: u64,
    nodes: u32,
    groups: u64,
    /// All nodes have started once, so an empty data directory now means lost data.
    started: bool,
}

/// One node of the cluster.
#[derive(Clone, Debug)]
pub(super) struct NodeLayout {
    pub(super) id: u32,
    pub(super) clients: u16,
    peers: u16,
    /// Only the Redis server has it.
    replicas: Option<u16>,
    pub(super) metrics: u16,
    pub(super) config: PathBuf,
}

impl NodeLayout {
    /// The client address.
    pub(super) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.clients)
    }
}

/// The directories and ports of a local cluster.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) dir: PathBuf,
    /// Removes the directory when dropped. `None` with `--dir`.
    temporary: Option<tempfile::TempDir>,
    manifest: Manifest,
    pub(super) nodes: Vec<NodeLayout>,
    _ports: Ports,
}

impl Layout {
    /// Chooses ports, creates or reuses the directory, and writes the configuration files.
    pub(super) fn prepare(program: &Program, args: &Args) -> Result<Layout, Failure> {
        if args.set.iter().any(|setting| setting.name() == "groups") {
            return Err(Failure::with_help(Exit::Refused, "--set cannot change `groups`", "use --groups"));
        }
        let mut ports = Ports::default();
        let nodes = choose_ports(program, args, &mut ports)?;
        let (dir, temporary) = match &args.dir {
            Some(dir) => {
                std::fs::create_dir_all(dir).map_err(|error| Failure::io(dir.display(), &error))?;
                let dir = dir.canonicalize().map_err(|error| Failure::io(dir.display(), &error))?;
                (dir, None)
            }
            None => {
                let temporary = temporary_dir()?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        check_reuse(&dir, &nodes)?;
        let manifest = load_manifest(program, &dir, args)?;
        let mut layout = Layout { dir, temporary, manifest, nodes, _ports: ports };
        layout.write_note()?;
        layout.write_configs(program, args)?;
        Ok(layout)
    }

    /// Whether the directory is removed at the end.
    pub(super) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    /// Whether the data directories may be new.
    pub(super) fn bootstraps(&self) -> bool {
        !self.manifest.started
    }

    /// Records that all nodes have started and must not bootstrap again.
    pub(super) fn set_started(&mut self) -> Result<(), Failure> {
        self.manifest.started = true;
        self.write_note()
    }

    fn write_note(&self) -> Result<(), Failure> {
        let text = toml::to_string(&self.manifest)
            .map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), ""))?;
        write(&self.dir.join(MANIFEST), &text)
    }

    fn write_configs(&mut self, program: &Program, args: &Args) -> Result<(), Failure> {
        let entry = |node: &NodeLayout| Entry {
            id: node.id,
            peers: format!("127.0.0.1:{}", node.peers),
            clients: node.address(),
            replicas: node.replicas.map(|port| format!("127.0.0.1:{port}")),
            metrics: format!("127.0.0.1:{}", node.metrics),
        };
        let entries: Vec<Entry> = self.nodes.iter().map(entry).collect();
        // Divide a single node's default limit among the nodes. With 0, each node chooses its own.
        let memory = memory::available_bytes().unwrap_or(0) / 4 * 3 / self.nodes.len().max(1) as u64;
        for node in &mut self.nodes {
            let file = NodeFile {
                cluster: self.manifest.cluster,
                node: node.id,
                directory: self.dir.join(format!("node-{}", node.id)),
                groups: self.manifest.groups,
                cores: logdrive_config::cores_per_node(args.cores, entries.len() as u32),
                nodes: &entries,
                timing: Timing { preset: args.timing, disk_stall_ms: args.disk_stall_ms },
                store: (args.store == StoreEngine::Disk).then_some(Store {
                    engine: program.store.is_none().then_some(args.store),
                    memory_bytes: STORE_MEMORY_BYTES,
                }),
                clients: Clients { memory_bytes_max: memory },
            };
            let mut file = toml::Table::try_from(file)
                .map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), ""))?;
            args.set.iter().for_each(|setting| setting.insert_into(&mut file));
            node.config = self.dir.join(format!("node-{}.toml", node.id));
            write(&node.config, &file.to_string())?;
        }
        // One report of a bad setting is enough.
        self.nodes
            .iter()
            .take(args.set.len().min(1))
            .try_for_each(|node| load_for_command(program, &node.config, Machine::This).map(drop))
    }
}

/// The part of `node.toml` that a local cluster needs.
#[derive(Serialize)]
struct NodeFile<'a> {
    cluster: u64,
    node: u32,
    directory: PathBuf,
    groups: u64,
    cores: u16,
    nodes: &'a [Entry],
    timing: Timing,
    store: Option<Store>,
    clients: Clients,
}

#[derive(Serialize)]
struct Store {
    engine: Option<StoreEngine>,
    memory_bytes: u64,
}

#[derive(Serialize)]
struct Entry {
    id: u32,
    peers: String,
    clients: String,
    replicas: Option<String>,
    metrics: String,
}

#[derive(Serialize)]
struct Clients {
    memory_bytes_max: u64,
}

#[derive(Serialize)]
struct Timing {
    preset: logdrive_config::Preset,
    disk_stall_ms: Option<u64>,
}

/// On a full disk, the file stays as it was.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let new = path.with_extension("new");
    let written = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, path));
    written
        .inspect_err(|_| _ = std::fs::remove_file(&new))
        .map_err(|error| Failure::io(path.display(), &error))
}

/// Refuses to replace the configuration files of a running cluster, or of another kind of program.
fn check_reuse(dir: &Path, nodes: &[NodeLayout]) -> Result<(), Failure> {
    let refuse =
        |what, help| Err(Failure::with_help(Exit::Directory, format!("{} {what}", dir.display()), help));
    let old = std::fs::read_to_string(dir.join("node-1.toml")).ok();
    let Some(old) = old.and_then(|text| text.parse::<toml::Table>().ok()) else { return Ok(()) };
    let has_port = |name| old.get("nodes").and_then(|nodes| nodes.get(0)?.get(name)).is_some();
    // Only the Redis server has `replicas`. Its first release wrote neither.
    if has_port("metrics") && has_port("replicas") != nodes.iter().any(|node| node.replicas.is_some()) {
        return refuse("holds the cluster of another program", "pass another --dir");
    }
    for _ in 0..LOCK_POLLS {
        if !nodes.iter().any(|node| is_locked(&dir.join(format!("node-{}", node.id)))) {
            return Ok(());
        }
        std::thread::sleep(LOCK_PAUSE);
    }
    refuse("is in use by a running node", "stop that cluster, or pass another --dir")
}

/// Reads the manifest of an existing cluster, or creates one for an empty directory.
fn load_manifest(program: &Program, dir: &Path, args: &Args) -> Result<Manifest, Failure> {
    let path = dir.join(MANIFEST);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return new_note(program, dir, args),
        Err(error) => return Err(Failure::io(path.display(), &error)),
    };
    let manifest: Manifest = toml::from_str(&text)
        .map_err(|error| Failure::with_help(Exit::Directory, format!("{}: {error}", path.display()), ""))?;
    if (manifest.nodes, manifest.groups) != (args.nodes, args.groups) {
        let what = format!(
            "{} holds a cluster of {} nodes and {} groups, not {} and {}",
            dir.display(),
            manifest.nodes,
            manifest.groups,
            args.nodes,
            args.groups
        );
        let help = format!("use --nodes {} --groups {}, or another --dir", manifest.nodes, manifest.groups);
        return Err(Failure::with_help(Exit::Directory, what, help));
    }
    Ok(manifest)
}

fn new_note(program: &Program, dir: &Path, args: &Args) -> Result<Manifest, Failure> {
    let mut entries = std::fs::read_dir(dir).map_err(|error| Failure::io(dir.display(), &error))?;
    if entries.next().is_some() {
        let what = format!(
            "{} is not empty and holds no cluster created by `{} dev`",
            dir.display(),
            program.name()
        );
        return Err(Failure::with_help(Exit::Directory, what, "pass an empty or new directory with --dir"));
    }
    let mut random = [0; 8];
    rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())
        .map_err(|error| Failure::io("random bytes for the cluster id", &error.into()))?;
    // TOML integers are signed, and 0 is not a valid cluster id.
    let cluster = (u64::from_le_bytes(random) >> 1).max(1);
    Ok(Manifest { cluster, nodes: args.nodes, groups: args.groups, started: false })
}

/// Creates a directory on a real disk. The log uses direct I/O, which in-memory file systems lack, and a cluster in memory would
/// give misleading performance figures.
fn temporary_dir() -> Result<tempfile::TempDir, Failure> {
    let candidates = [std::env::temp_dir(), PathBuf::from("/var/tmp"), PathBuf::from(".")];
    let mut last = None;
    for parent in candidates.iter().filter(|parent| parent.is_dir() && !is_in_memory(parent)) {
        match tempfile::Builder::new().prefix("logdrive-dev-").tempdir_in(parent) {
            Ok(dir) => return Ok(dir),
            Err(error) => {
                last = Some(Failure::io(format_args!("a directory in {}", parent.display()), &error))
            }
        }
    }
    Err(last.unwrap_or_else(|| {
        let what =
            "nowhere to store the cluster: $TMPDIR, /var/tmp and the current directory are all in memory (tmpfs)";
        Failure::with_help(Exit::Machine, what, "pass a directory on a disk with --dir")
    }))
}

/// Whether a directory is on tmpfs or ramfs.
fn is_in_memory(dir: &Path) -> bool {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const RAMFS_MAGIC: u64 = 0x8584_58f6;
    rustix::fs::statfs(dir).is_ok_and(|fs| matches!(fs.f_type as u64, TMPFS_MAGIC | RAMFS_MAGIC))
}

/// Client ports start at `--port`, and the others are at fixed offsets if possible. With 0, any free ports are used.
fn choose_ports(program: &Program, args: &Args, ports: &mut Ports) -> Result<Vec<NodeLayout>, Failure> {
    let mut nodes = Vec::new();
    for index in 0..args.nodes {
        let clients = match args.port {
            0 => ports.claim(0),
            first => {
                let port = u32::from(first) + index;
                u16::try_from(port)
                    .map_err(|_| io::Error::other("there are only 65535 ports"))
                    .and_then(|port| ports.claim(port))
                    .map_err(|error| io::Error::new(error.kind(), format!("127.0.0.1:{port}: {error}")))
            }
        };
        let clients = clients.map_err(|error| {
            let help =
                "choose other ports with --port (0 picks free ones); `logdrive status` shows what is running there";
            Failure::with_help(Exit::Machine, format!("cannot listen for clients: {error}"), help)
        })?;
        let mut near = |offset: u16, what: &str| {
            let port = clients.checked_add(offset).filter(|_| args.port != 0).unwrap_or(0);
            let port = ports.claim(port).or_else(|_| ports.claim(0));
            port.map_err(|error| Failure::io(what, &error))
        };
        let peers = near(PEER_PORT_OFFSET, "a port for peers")?;
        let replicas = program
            .product
            .is_redis()
            .then(|| near(REPLICA_PORT_OFFSET, "a port for reads from replicas"))
            .transpose()?;
        let metrics = near(METRICS_PORT_OFFSET, "a port for metrics")?;
        nodes.push(NodeLayout { id: index + 1, clients, peers, replicas, metrics, config: PathBuf::new() });
    }
    Ok(nodes)
}
