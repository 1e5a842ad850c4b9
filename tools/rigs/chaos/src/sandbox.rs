//! Keeps a run away from the machine, and removes what it leaves.
//!
//! The program starts itself again in new namespaces for mounts, the network and processes. However that inner process ends, the
//! kernel then removes its nodes, networks, mounts and loop devices. The outer process only waits, and removes files and cgroups.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use logdrive_testkit_base::child::Running;
use rustix::process::{Signal, geteuid, set_parent_process_death_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::options::{Options, name};
use crate::report::{retry, sleep_ms};

/// These tell the inner process what the outer one has made.
const DIRECTORY: &str = "LOGDRIVE_CHAOS_DIRECTORY";
const CGROUP: &str = "LOGDRIVE_CHAOS_CGROUP";

const INTERRUPTED: u8 = 130;

/// What a run may use.
pub(crate) struct Sandbox {
    /// For configurations, logs and the history. It stays if the run fails.
    pub(crate) directory: PathBuf,
    /// A cgroup with the memory controller, if one could be made.
    pub(crate) cgroup: Option<PathBuf>,
}

impl Sandbox {
    /// The sandbox that this process is in. It is the first process of its namespace.
    pub(crate) fn current() -> Option<Sandbox> {
        let directory = std::env::var_os(DIRECTORY).filter(|_| std::process::id() == 1)?.into();
        Some(Sandbox { directory, cgroup: std::env::var_os(CGROUP).map(PathBuf::from) })
    }

    /// For the nodes' data and the backups. It is always removed.
    pub(crate) fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Mounts what only this run sees.
    pub(crate) fn prepare(&self, options: &Options) -> Result<()> {
        // `ip netns` keeps its names there.
        run("mount -t tmpfs chaos /run", "")?;
        fs::create_dir(self.data())?;
        if options.ram {
            run_command(Command::new("mount").args(["-t", "tmpfs", "chaos"]).arg(self.data()), "")?;
        }
        Ok(())
    }

    fn remove(&self, keeps_logs: bool) -> Result<()> {
        // The kernel ends the nodes a little after the inner process.
        let time = Duration::from_secs(60);
        let cgroup = self.cgroup.as_ref().map_or(Ok(()), |cgroup| {
            retry(time, || remove_cgroup(cgroup))
                .with_context(|| format!("remove {} by hand", cgroup.display()))
        });
        let files = if keeps_logs { self.data() } else { self.directory.clone() };
        retry(time, || if files.exists() { Ok(fs::remove_dir_all(&files)?) } else { Ok(()) })
            .with_context(|| format!("remove {} by hand", files.display()))?;
        cgroup
    }
}

/// Runs this program again in a new sandbox, and returns its exit code.
pub(crate) fn run_inside(options: &Options) -> Result<u8> {
    ensure!(
        geteuid().is_root(),
        "the process test creates namespaces and mounts file systems; run it as root"
    );
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
    }
    fs::create_dir_all(&options.dir).with_context(|| format!("cannot create {}", options.dir.display()))?;
    let prefix = format!("{}-{}-", name(options.mode), options.seed);
    let directory = tempfile::Builder::new().prefix(&prefix).tempdir_in(options.dir.canonicalize()?)?.keep();
    let sandbox = Sandbox { directory, cgroup: create_cgroup() };
    let code = supervise(&sandbox, &is_interrupted);
    let has_failed = matches!(code, Ok(code) if code != 0 && code != INTERRUPTED);
    sandbox.remove(has_failed)?;
    if has_failed {
        println!("the logs are in {}", sandbox.directory.display());
    }
    code
}

fn supervise(sandbox: &Sandbox, is_interrupted: &AtomicBool) -> Result<u8> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).stdin(Stdio::null());
    command.env(DIRECTORY, &sandbox.directory).env("TMPDIR", sandbox.data()).env_remove(CGROUP);
    command.envs(sandbox.cgroup.iter().map(|cgroup| (CGROUP, cgroup)));
    // Ctrl-C must not reach the nodes first, or their end would count as a violation.
    command.process_group(0);
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    let mut inner = Running(command.spawn().context("cannot run unshare; install util-linux")?);
    while !is_interrupted.load(Ordering::Relaxed) {
        if let Some(status) = inner.0.try_wait()? {
            return status
                .code()
                .map(|code| code as u8)
                .with_context(|| format!("the run ended with {status}"));
        }
        sleep_ms(100);
    }
    Ok(INTERRUPTED)
}

/// Creates a cgroup below that of this process, so that the limits of the latter still apply.
fn create_cgroup() -> Option<PathBuf> {
    let lines = fs::read_to_string("/proc/self/cgroup").ok()?;
    let version_1 =
        lines.lines().find_map(|line| Some(format!("memory/{}", line.split_once(":memory:/")?.1)));
    let version_2 = || lines.lines().find_map(|line| line.strip_prefix("0::/")).map(str::to_owned);
    let own = Path::new("/sys/fs/cgroup").join(version_1.clone().or_else(version_2)?);
    if !own.join("cgroup.procs").exists() {
        return None;
    }
    let cgroup = own.join(format!("logdrive-chaos-{}", std::process::id()));
    fs::create_dir(&cgroup).ok()?;
    if version_1.is_none() && fs::write(cgroup.join("cgroup.subtree_control"), "+memory").is_err() {
        _ = fs::remove_dir(&cgroup);
        return None;
    }
    Some(cgroup)
}

fn remove_cgroup(cgroup: &Path) -> Result<()> {
    for child in cgroup.read_dir()?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        fs::remove_dir(child)?;
    }
    Ok(fs::remove_dir(cgroup)?)
}

/// Runs a command line whose words contain no spaces.
pub(crate) fn run(line: &str, input: &str) -> Result<String> {
    let words: Vec<&str> = line.split(' ').collect();
    run_command(Command::new(words[0]).args(&words[1..]), input)
}

/// Runs a system tool, and returns its output.
pub(crate) fn run_command(command: &mut Command, input: &str) -> Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot run {command:?}; install iproute2, nftables and util-linux"))?;
    // If it has ended already, its message says more than the broken pipe.
    _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("{command:?} ended with {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
