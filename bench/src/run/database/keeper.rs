//! The process that looks after one node of a database, on that node's machine. It starts the node, measures it from outside, and
//! cleans up when its input ends.

use std::fs::{self, File};
use std::io::Write;
use std::net::{IpAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::backlog;
use super::config::{Addresses, DATA, SharedConfig};
use crate::directory::DataDir;
use crate::memory_cap::{self, MemoryCap};
use crate::process::Process;
use crate::run::network::Network;
use crate::run::sample::NodeSample;
use crate::{child, clock, etcd, space, usage};

/// `logdrive-bench shelf` is the tutorial's program.
pub(crate) const NODE_COMMAND: &str = "shelf";
/// `logdrive-bench sleeper` is the program that `overload` measures.
pub(crate) const SLEEPER_COMMAND: &str = "sleeper";
/// `logdrive-bench bank` is a node of `logdrive-txn`.
pub(crate) const BANK_COMMAND: &str = "bank";
/// This file marks a complete load, and counts the new keys since then.
const LOADED: &str = "loaded";
/// The program, if it came from another machine.
const COPY: &str = "program";

/// The first message. The answer has the node's [`Addresses`], and the number in [`LOADED`].
#[derive(Serialize, Deserialize)]
pub(super) struct Setup {
    pub(super) index: usize,
    pub(super) address: IpAddr,
    pub(super) directory: PathBuf,
    pub(super) keeps_data: bool,
    pub(super) program: Option<PathBuf>,
    /// The command that runs a node, if there is no program.
    pub(super) built_in: String,
    pub(super) etcd_settings: String,
    /// `None` for etcd.
    pub(super) config: Option<SharedConfig>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) cgroup: Option<PathBuf>,
    pub(super) rtt: f64,
    pub(super) can_partition: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Order {
    /// Removes the node's data, and checks that this many bytes are free.
    Clear(u64),
    /// The next piece of the program, in Base64.
    Copy(String),
    /// Answered with a warning, if the memory cannot be capped.
    Start(Vec<Addresses>),
    /// Writes [`LOADED`].
    Loaded(u64),
    /// Answered with a [`NodeSample`]. Fails if the node has ended.
    Sample,
    Kill,
    Pause,
    /// Cuts off the node with this index.
    Isolate(usize),
}

struct Keeper {
    setup: Setup,
    directory: DataDir,
    /// They hold the node's ports until it starts.
    listeners: Vec<TcpListener>,
    node: Option<Process>,
    cap: Option<MemoryCap>,
    network: Option<Network>,
}

/// `logdrive-bench keeper`.
pub(crate) fn run() -> Result<()> {
    // It outlives a killed parent, to clean up.
    rustix::process::set_parent_process_death_signal(None)?;
    // Without a parent, nobody reads the error.
    let _ = serve().or_else(|error| child::to_parent(&Err::<(), _>(format!("{error:#}"))));
    Ok(())
}

fn serve() -> Result<()> {
    let setup: Setup = child::from_parent()?.context("no setup was sent")?;
    let directory = DataDir::keep(&setup.directory)?;
    let _ = fs::remove_file(directory.path().join(COPY));
    let listen = |_| {
        TcpListener::bind((setup.address, 0)).with_context(|| format!("cannot listen on {}", setup.address))
    };
    let listeners = (0..3).map(listen).collect::<Result<Vec<_>>>()?;
    let at = |index: usize| listeners[index].local_addr();
    let loaded =
        fs::read_to_string(directory.path().join(LOADED)).ok().and_then(|text| text.parse::<u64>().ok());
    let mut answer = json!((Addresses { peers: at(0)?, clients: at(1)?, metrics: at(2)? }, loaded));
    let mut keeper = Keeper { setup, directory, listeners, node: None, cap: None, network: None };
    loop {
        child::to_parent(&Ok::<_, ()>(answer))?;
        let Some(order) = child::from_parent()? else { return Ok(()) };
        answer = keeper.obey(order)?;
    }
}

impl Keeper {
    fn obey(&mut self, order: Order) -> Result<Value> {
        let directory = self.directory.path();
        match order {
            Order::Start(nodes) => return Ok(json!(self.start(nodes)?)),
            Order::Sample => return Ok(json!(self.sample()?)),
            Order::Clear(needed) => {
                self.directory.clear()?;
                for folder in self.folders() {
                    let _ = fs::remove_dir_all(&folder);
                    fs::create_dir(&folder).with_context(|| {
                        format!("cannot create {}, on a drive of --config", folder.display())
                    })?;
                }
                if self.folders().is_empty() {
                    space::check(directory, needed, "the number or size of the rows")?;
                }
            }
            Order::Copy(piece) => {
                let path = self.setup.program.insert(directory.join(COPY));
                let mut file = File::options().create(true).append(true).mode(0o700).open(path)?;
                file.write_all(&BASE64_STANDARD.decode(piece)?).context("cannot copy the program")?;
            }
            Order::Loaded(keys) => {
                crate::report::write_file(&directory.join(LOADED), keys.to_string().as_bytes())?
            }
            Order::Kill => self.node.iter_mut().for_each(|node| node.signal(Signal::KILL)),
            Order::Pause => self.node.iter_mut().for_each(|node| node.signal(Signal::STOP)),
            Order::Isolate(index) => self.network.iter().for_each(|network| network.isolate(index)),
        }
        Ok(Value::Null)
    }

    /// The name of its folder on other drives. The lock on the directory covers those too.
    fn folder(&self) -> String {
        format!(
            "bench-{:016x}",
            crate::load::template::digest(self.directory.path().as_os_str().as_encoded_bytes())
        )
    }

    fn folders(&self) -> Vec<PathBuf> {
        let drives = self.setup.config.iter().flat_map(|config| config.drives.iter().flatten().flatten());
        drives.map(|drive| drive.join(self.folder())).collect()
    }

    fn start(&mut self, mut nodes: Vec<Addresses>) -> Result<Option<String>> {
        let (setup, directory) = (&self.setup, self.directory.path());
        let peers = Vec::from_iter(nodes.iter().map(|node| node.peers));
        let network = self.network.insert(Network::new(setup.index, &peers, setup.rtt, setup.can_partition)?);
        nodes.iter_mut().zip(&network.routes).for_each(|(node, route)| node.peers = *route);
        let program = setup.program.clone().unwrap_or_else(child::this_program);
        let with_verb = |verb| {
            let mut command = Command::new(&program);
            command.args(setup.program.is_none().then_some(&setup.built_in)).args([
                verb,
                "--config",
                "node.toml",
            ]);
            command
        };
        let mut command = if let Some(config) = &setup.config {
            let file = config.of_node(setup.index, &nodes, &self.folder());
            crate::report::write_file(&directory.join("node.toml"), file.as_bytes())?;
            if !directory.join(LOADED).exists() {
                Process::start("init", &mut with_verb("init"), directory, Signal::KILL)?.succeed(&mut [])?;
            }
            with_verb("serve")
        } else {
            etcd::member(&program, setup.index, nodes[setup.index].clients, &peers, &setup.etcd_settings)
        };
        let mut warning = None;
        match setup.memory_bytes.map(|limit| MemoryCap::new(setup.cgroup.as_deref(), limit)) {
            Some(Ok(cap)) => {
                memory_cap::evict(&directory.join(DATA));
                self.cap.insert(cap).apply(&mut command)?;
            }
            failure => warning = failure.and_then(Result::err),
        }
        self.listeners.clear();
        self.node = Some(Process::serve("serve", &mut command, directory)?);
        Ok(warning)
    }

    fn sample(&mut self) -> Result<NodeSample> {
        let node = self.node.as_mut().context("the node was not started")?;
        node.ensure_running().map_err(|error| match self.cap {
            Some(_) if error.to_string().contains("SIGKILL") => {
                error.context("it may have exceeded --memory")
            }
            _ => error,
        })?;
        let process = Path::new("/proc").join(node.id().to_string());
        Ok(NodeSample {
            at: clock::now_nanos() as f64 / 1e9,
            cpu_seconds: usage::cpu_seconds(&process),
            core_seconds: usage::thread_seconds(&process, &format!("logdrive-{}-", self.setup.index + 1)),
            machine_ticks: usage::machine_ticks(),
            benchmark_ticks: Some(usage::benchmark_ticks()),
            traffic: if self.setup.address.is_loopback() { Default::default() } else { usage::traffic() },
            resident_bytes: usage::field(&process.join("status"), "VmRSS:").map(|kib| kib as u64 * 1024),
            read_bytes: usage::field(&process.join("io"), "read_bytes:"),
            written_bytes: usage::field(&process.join("io"), "write_bytes:"),
            backlog_bytes: backlog::bytes(&self.directory.path().join(DATA)),
            ..NodeSample::default()
        })
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.node = None;
        if !self.setup.keeps_data {
            self.folders().iter().for_each(|folder| _ = fs::remove_dir_all(folder));
        }
    }
}
