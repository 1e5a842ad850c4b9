//! One node with its machine.

use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use logdrive_testkit_processes::{Mounted, Node};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::Signal;

use super::memory::{Cgroup, cap_bytes};
use super::network::Network;
use crate::options::{Options, Store};
use crate::report::{retry, say, violation};
use crate::sandbox::Sandbox;

const CLIENT_PORT: u16 = 7001;
const PEER_PORT: u16 = 17001;

/// The directories in a node's folder that can hold logs, snapshots and the store. The first is the data directory.
pub(crate) const DRIVES: [&str; 3] = ["node", "drive-a", "drive-b"];

/// Where a node keeps what, out of [`DRIVES`].
#[derive(Debug)]
pub(crate) struct Drives {
    pub(super) logs: &'static [&'static str],
    pub(super) snapshots: &'static str,
    pub(super) store: &'static str,
}

pub(crate) struct Host {
    /// It comes first, so that the process ends before its disk goes.
    pub(crate) node: Node,
    pub(crate) network: Network,
    /// The `logdrive` of the release that the next start runs.
    pub(crate) binary: PathBuf,
    pub(crate) is_on_disk: bool,
    pub(crate) cores: u64,
    pub(crate) drives: Option<Drives>,
    /// Only a run with rules configures it. They are numbered from 1.
    pub(crate) region: u32,
    /// The most memory that any of its processes has had.
    pub(crate) peak_bytes: u64,
    disk: Option<Mounted>,
    cgroup: Option<Cgroup>,
    options: &'static Options,
    rng: Rng,
}

impl Host {
    /// A machine for node `id`. Its configuration and log are in `directory`.
    pub(super) fn create(
        options: &'static Options,
        sandbox: &Sandbox,
        directory: &Path,
        (id, region): (u32, u32),
        rng: Rng,
    ) -> Result<Host> {
        let network = Network::create()?;
        let (ip, name) = (network.ip, format!("host-{}", network.ip));
        let mut node = Node::at(id, directory, format!("{ip}:{CLIENT_PORT}"), format!("{ip}:{PEER_PORT}"));
        let root = sandbox.data().join(&name);
        node.dir = root.join("folder").join(DRIVES[0]);
        let is_on_disk = options.has_rows()
            || options.store == Store::Disk
            || options.store == Store::Mixed && id.is_multiple_of(2);
        // Files in memory would count against the node's cgroup, unless they are behind a loop device.
        let disk = match options.ram || options.faults.iter().any(|fault| fault.needs_own_disk()) {
            true => Some(create_disk(options, sandbox, &root, is_on_disk)?),
            false => fs::create_dir(&root).map(|()| None)?,
        };
        DRIVES[1..].iter().try_for_each(|drive| fs::create_dir_all(node.dir.with_file_name(drive)))?;
        let cgroup = sandbox.cgroup.as_ref();
        let cgroup =
            cgroup.map(|parent| Cgroup::create(parent.join(name), cap_bytes(options))).transpose()?;
        let (binary, cores, drives) = (options.binary.clone(), options.cores, None);
        Ok(Host {
            node,
            network,
            binary,
            is_on_disk,
            cores,
            drives,
            region,
            peak_bytes: 0,
            disk,
            cgroup,
            options,
            rng,
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        (self.network.ip, CLIENT_PORT).into()
    }

    /// It takes effect when the node is configured and started again.
    pub(crate) fn change_cores(&mut self) {
        let most = self.options.cores_max();
        self.cores = (self.cores + self.rng.u64(..most - 1)) % most + 1;
    }

    /// Likewise. The first change takes the logs out of the data directory.
    pub(crate) fn change_drives(&mut self) {
        let choices: [&[&str]; 4] = [&DRIVES[1..2], &DRIVES[2..], &DRIVES[1..], &DRIVES[..1]];
        let logs = choices[self.rng.usize(..3 + usize::from(self.drives.is_some()))];
        let [snapshots, store] = [(); 2].map(|()| DRIVES[self.rng.usize(..DRIVES.len())]);
        self.drives = Some(Drives { logs, snapshots, store });
    }

    pub(crate) fn disk(&self) -> &Mounted {
        self.disk.as_ref().expect("nodes have disks if a chosen fault needs them")
    }

    /// Starts the process unless it runs, and does not wait for it.
    pub(crate) fn start(&mut self) {
        if !self.node.is_started() {
            self.start_with(&[]);
        }
    }

    pub(crate) fn start_with(&mut self, flags: &[&str]) {
        let mut words: Vec<String> = self.cgroup.iter().flat_map(Cgroup::enter).collect();
        words.extend(self.network.enter());
        if self.options.shift_clocks {
            let offset = self.rng.u32(..1_000_000);
            words.extend(
                format!("unshare --time --monotonic {offset} --boottime {offset}")
                    .split(' ')
                    .map(String::from),
            );
        }
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .arg(self.options.program(&self.binary))
            .args(["serve", "--config"])
            .arg(&self.node.config)
            .args(flags);
        self.node.spawn_command(command);
    }

    /// Signals the process, if it was started.
    pub(crate) fn signal(&mut self, signal: Signal) {
        if self.node.is_started() {
            self.check_memory();
            self.node.signal(signal);
        }
    }

    /// Ends the process, if it was started, and returns its status.
    pub(crate) fn stop(&mut self, signal: Signal) -> Option<ExitStatus> {
        self.signal(signal);
        self.wait_stopped()
    }

    /// Waits for a process that was told to end.
    pub(crate) fn wait_stopped(&mut self) -> Option<ExitStatus> {
        if !self.node.is_started() {
            return None;
        }
        let status = self.wait_end();
        if let Err(error) = &status {
            violation("stopping", format_args!("{error:#}"));
            self.save_stacks();
            self.node.kill();
        }
        status.ok()
    }

    pub(crate) fn wait_end(&mut self) -> Result<ExitStatus> {
        let id = self.node.id;
        retry(self.options.patience() * 2, || {
            self.node.poll_end().with_context(|| format!("node {id} still runs"))
        })
    }

    /// Reports a process that has ended by itself, and starts it again.
    pub(crate) fn check_alive(&mut self) {
        if !self.node.is_started() {
            return;
        }
        self.check_memory();
        let Some(status) = self.node.poll_end() else { return };
        let (id, log) = (self.node.id, self.log_tail());
        if self.cgroup.as_ref().is_some_and(Cgroup::has_killed) {
            violation("the memory cap", format_args!("the kernel has killed node {id}:\n{log}"));
        } else {
            violation("staying up", format_args!("node {id} ended by itself with {status}:\n{log}"));
        }
        self.start();
    }

    fn check_memory(&mut self) {
        let peak = self.node.peak_if_running().unwrap_or(0);
        if peak > self.peak_bytes.max(cap_bytes(self.options)) {
            violation("the memory cap", format_args!("node {} has used {} MiB", self.node.id, peak >> 20));
        }
        self.peak_bytes = self.peak_bytes.max(peak);
    }

    /// Ends the process for good, and checks its log.
    pub(crate) fn retire(&mut self) {
        self.stop(Signal::KILL);
        let log = self.node.stderr();
        let is_bug = |line: &&str| line.contains("panicked") && !line.contains("stopped on purpose");
        if let Some(line) = log.lines().find(is_bug) {
            violation("staying up", format_args!("node {}: {line}", self.node.id));
        }
        if self.cgroup.as_ref().is_some_and(Cgroup::has_killed) {
            violation(
                "the memory cap",
                format_args!("the kernel has killed node {} at least once", self.node.id),
            );
        }
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = self.node.stderr();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }

    /// Writes down where each thread of a node that does not answer is waiting.
    pub(crate) fn save_stacks(&self) {
        if !self.node.is_started() {
            return;
        }
        let mut text = String::new();
        for thread in self.node.proc_path("task").read_dir().into_iter().flatten().flatten() {
            for name in ["comm", "stat", "wchan", "syscall", "stack"] {
                let content =
                    fs::read_to_string(thread.path().join(name)).unwrap_or_else(|error| error.to_string());
                _ = writeln!(text, "{} {name}: {}", thread.file_name().display(), content.trim_end());
            }
        }
        if let Err(error) = fs::write(self.node.config.with_extension("stacks"), text) {
            say(format_args!("cannot save the stacks of node {}: {error}", self.node.id));
        }
    }
}

fn create_disk(options: &Options, sandbox: &Sandbox, root: &Path, is_on_disk: bool) -> Result<Mounted> {
    ensure!(
        Path::new("/dev/loop-control").exists(),
        "--ram and faults of disks need loop devices; run `modprobe loop`, or choose others with --faults"
    );
    // A node takes no snapshot with less than its log's budget free.
    let bytes = (96 << 20) + 4 * options.log_bytes() + if is_on_disk { 256 << 20 } else { 0 };
    let bytes = bytes + if options.fills_memory() { 4 * cap_bytes(options) } else { 0 };
    let disk = Mounted::with_image_in(tempfile::tempdir_in(sandbox.data())?, root, bytes);
    // The space is then not charged to the node, and no other user of the real disk can take it.
    let image = fs::File::options().write(true).open(disk.image())?;
    fallocate(&image, FallocateFlags::empty(), 0, bytes)
        .context("no room for a node's disk; choose another --dir")?;
    Ok(disk)
}
