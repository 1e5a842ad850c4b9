//! The memory cap of a node. In a cgroup, the kernel kills a node that exceeds it. Without one, the node's peak is compared with it.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::options::Options;
use crate::sandbox::Sandbox;

/// The memory of the store on disk.
pub(super) const STORE_BYTES: u64 = 32 << 20;

/// The lowest `memory_bytes_max` that the manual allows.
pub(super) fn limit_bytes(options: &Options) -> u64 {
    (1 + options.cores_max()) * (128 << 20) + STORE_BYTES
}

/// A node's default limit is three quarters of this.
pub(crate) fn cap_bytes(options: &Options) -> u64 {
    limit_bytes(options) / 3 * 4
}

pub(crate) fn describe_cap(options: &Options, sandbox: &Sandbox) -> String {
    let mib = cap_bytes(options) >> 20;
    match sandbox.cgroup {
        Some(_) => format!("each node has a cgroup of {mib} MiB"),
        None => format!(
            "no cgroup can be made here, so each node's peak resident size is compared with {mib} MiB"
        ),
    }
}

pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    pub(super) fn create(path: PathBuf, bytes: u64) -> Result<Cgroup> {
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let (limit, swap) = match path.join("memory.max").exists() {
            true => ("memory.max", "memory.swap.max"),
            false => ("memory.limit_in_bytes", "memory.swappiness"),
        };
        fs::write(path.join(limit), bytes.to_string())
            .with_context(|| format!("cannot limit {}", path.display()))?;
        // A kernel without swap lacks the file.
        _ = fs::write(path.join(swap), "0");
        Ok(Cgroup(path))
    }

    /// The words that run a command in this cgroup.
    pub(super) fn enter(&self) -> [String; 4] {
        ["sh", "-c", r#"echo 0 >"$0/cgroup.procs" && exec "$@""#, &self.0.to_string_lossy()]
            .map(str::to_owned)
    }

    pub(super) fn has_killed(&self) -> bool {
        let read = |name| fs::read_to_string(self.0.join(name)).unwrap_or_default();
        let events = read("memory.events") + &read("memory.oom_control");
        events.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0"))
    }
}
