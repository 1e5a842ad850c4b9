//! Caps the memory of a child process, page cache included, with a control group of its own. No other group's limits are changed.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::format::bytes;

/// A group's name is this, and the id of the process that made it.
const PREFIX: &str = "logdrive-bench.";

/// Drop it after its processes have ended.
pub(crate) struct MemoryCap(PathBuf);

impl MemoryCap {
    /// Makes a group inside `parent`, or inside that of this process. The error is a warning for a report.
    pub(crate) fn new(parent: Option<&Path>, limit: u64) -> Result<MemoryCap, String> {
        MemoryCap::create(parent, limit).map_err(|error| {
            format!(
                "memory is NOT capped at {}, so the data may all be in the page cache ({error:#}): run as root, and with cgroup v2 \
                 name a group without processes in --cgroup",
                bytes(limit as f64)
            )
        })
    }

    fn create(given: Option<&Path>, limit: u64) -> Result<MemoryCap> {
        let own = || own_group(&fs::read_to_string("/proc/self/cgroup").ok()?);
        let parent = given.map(Path::to_owned).or_else(own).context("this process is in no control group")?;
        let is_v2 = parent.join("cgroup.controllers").exists();
        if is_v2 && given.is_some() {
            set(&parent.join("cgroup.subtree_control"), "+memory")?;
        }
        remove_left_behind(&parent);
        let path = parent.join(format!("{PREFIX}{}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let cap = MemoryCap(path);
        let [memory, swap] = if is_v2 {
            ["memory.max", "memory.swap.max"]
        } else {
            ["memory.limit_in_bytes", "memory.swappiness"]
        };
        set(&cap.0.join(memory), &limit.to_string())?;
        // A kernel without swap lacks the file.
        let _ = set(&cap.0.join(swap), "0");
        // Moving a process needs more rights than making a group.
        cap.apply(Command::new(crate::child::this_program()).arg("--version"))?
            .output()
            .context("cannot move a process into the group")?;
        Ok(cap)
    }

    /// Has a command start inside the group, since a node reads its limit once.
    pub(crate) fn apply<'c>(&self, command: &'c mut Command) -> Result<&'c mut Command> {
        let mut members = File::options().write(true).open(self.0.join("cgroup.procs"))?;
        // SAFETY: the closure makes one system call, and does not allocate.
        Ok(unsafe { command.pre_exec(move || members.write_all(b"0")) })
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// Drops a directory's files from the page cache. Pages that are cached already would not count against a new cap.
pub(crate) fn evict(directory: &Path) {
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            evict(&path);
        } else if let Ok(file) = File::open(path) {
            let _ = (file.sync_data(), rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed));
        }
    }
}

fn set(file: &Path, text: &str) -> Result<()> {
    let written = File::options().write(true).open(file).and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// From the text of /proc/self/cgroup.
fn own_group(groups: &str) -> Option<PathBuf> {
    let below = |controller: &str, root: &str| {
        groups.lines().find_map(|line| Some(Path::new(root).join(line.split_once(controller)?.1)))
    };
    below(":memory:/", "/sys/fs/cgroup/memory").or_else(|| below("::/", "/sys/fs/cgroup"))
}

/// Removes the groups of benchmarks that were killed. The kernel refuses that for one that is in use.
fn remove_left_behind(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let owner =
            entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u32>().ok());
        if owner.is_some_and(|id| id == std::process::id() || !Path::new(&format!("/proc/{id}")).exists()) {
            let _ = fs::remove_dir(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_group_is_found_in_both_versions() {
        assert_eq!(own_group("0::/\n4:memory:/a/b\n"), Some("/sys/fs/cgroup/memory/a/b".into()));
        assert_eq!(own_group("0::/user.slice\n"), Some("/sys/fs/cgroup/user.slice".into()));
    }
}
