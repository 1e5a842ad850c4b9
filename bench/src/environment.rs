//! The conditions of a measurement: machine, disk and build.

use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::load::endpoint::redact;

/// File systems that lose their contents on power loss (statfs(2)).
const MEMORY_FILE_SYSTEMS: [(u64, &str); 2] = [(0x0102_1994, "tmpfs"), (0x8584_58F6, "ramfs")];
/// `CAP_IPC_LOCK` (capabilities(7)): the limit on locked memory does not apply.
const CAP_IPC_LOCK: u32 = 14;

/// The machine and build that produced a result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Environment {
    pub(crate) kernel: String,
    /// CPUs this process may run on.
    pub(crate) cores: usize,
    pub(crate) cpu_model: String,
    /// The CPU reports a hypervisor.
    pub(crate) virtual_machine: bool,
    /// Frequency governor, where the kernel has one.
    pub(crate) governor: Option<String>,
    pub(crate) memory_bytes: u64,
    /// RLIMIT_MEMLOCK, or `None` if no limit applies to this process.
    pub(crate) memlock_bytes: Option<u64>,
    /// The one-minute load average at the start.
    pub(crate) load_average_before: f64,
    pub(crate) directory: String,
    /// Block device under the directory.
    pub(crate) disk: String,
    pub(crate) disk_model: Option<String>,
    pub(crate) disk_rotational: Option<bool>,
    /// The device's cache mode; `write back` can lose unflushed data.
    pub(crate) disk_write_cache: Option<String>,
    pub(crate) file_system: String,
    pub(crate) mount_options: String,
    /// Reads and writes bypass the page cache.
    pub(crate) o_direct: bool,
    /// Acknowledged writes survive a power loss, provided that the device honours flushes.
    pub(crate) durable: bool,
    /// How the log describes its disk.
    pub(crate) log_disk: String,
    /// Revision of the source.
    pub(crate) commit: String,
    pub(crate) version: String,
    /// `release` or `debug`.
    pub(crate) build: String,
    pub(crate) command_line: Vec<String>,
    /// The start time in seconds since the Unix epoch.
    pub(crate) started_unix_seconds: u64,
}

/// Disk properties as detected by the log.
#[derive(Clone, Debug)]
pub(crate) struct LogDisk {
    pub(crate) o_direct: bool,
    pub(crate) durable: bool,
    pub(crate) description: String,
}

impl Environment {
    /// Never fails: anything that cannot be determined is `unknown`.
    pub(crate) fn collect(directory: &Path, log_disk: &LogDisk) -> Environment {
        let mount = mount_of(directory);
        let device = device_of(directory);
        let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        Environment {
            kernel: read("/proc/sys/kernel/osrelease").unwrap_or_else(unknown),
            cores: cores(),
            cpu_model: cpu_field(&cpu, "model name").unwrap_or_else(unknown),
            virtual_machine: cpu_field(&cpu, "flags")
                .is_some_and(|f| f.split_ascii_whitespace().any(|f| f == "hypervisor")),
            governor: read("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor"),
            memory_bytes: memory_bytes(),
            memlock_bytes: memlock_bytes(),
            load_average_before: load_average(),
            directory: directory.display().to_string(),
            disk: device.as_ref().map_or_else(unknown, |d| d.name.clone()),
            disk_model: device.as_ref().and_then(|d| d.model.clone()),
            disk_rotational: device.as_ref().and_then(|d| d.rotational),
            disk_write_cache: device.as_ref().and_then(|d| d.write_cache.clone()),
            file_system: mount.as_ref().map_or_else(unknown, |m| m.file_system.clone()),
            mount_options: mount.as_ref().map_or_else(unknown, |m| m.options.clone()),
            o_direct: log_disk.o_direct,
            durable: log_disk.durable,
            log_disk: log_disk.description.clone(),
            commit: env!("LOGDRIVE_BUILT_COMMIT").to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            build: if cfg!(debug_assertions) { "debug" } else { "release" }.to_owned(),
            command_line: command_line(),
            started_unix_seconds: crate::clock::unix_seconds(),
        }
    }

    /// For a machine that only generates load.
    pub(crate) fn without_disk() -> Environment {
        Environment::collect(
            Path::new(""),
            &LogDisk { o_direct: false, durable: false, description: String::new() },
        )
    }

    pub(crate) fn has_disk(&self) -> bool {
        !self.directory.is_empty()
    }

    pub(crate) fn describe_build(&self) -> String {
        format!("{} {}, commit {}", self.build, self.version, self.commit)
    }

    /// Conditions that make the figures unreliable, with remedies.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if is_memory_name(&self.file_system) {
            warnings.push(format!(
                "{} is on {}, which is memory-backed: writes are not durable and the figures say nothing \
                 about a disk; name a directory on a disk with --dir",
                self.directory, self.file_system
            ));
        } else if self.has_disk() && !self.durable {
            warnings.push(format!(
                "the log in {} is not durable ({}): a power failure may lose acknowledged writes",
                self.directory, self.log_disk
            ));
        }
        if self.has_disk() && !self.o_direct {
            warnings.push(format!(
                "{} has no direct I/O here ({}): writes go through the page cache",
                self.file_system, self.directory
            ));
        }
        if self.build == "debug" {
            warnings.push("this is a debug build: the figures mean nothing; build with --release".to_owned());
        }
        if let Some(governor) = &self.governor
            && governor != "performance"
        {
            warnings.push(format!(
                "the CPU frequency governor is `{governor}`, so the figures vary with the clock speed; set \
                 it to `performance`"
            ));
        }
        warnings
    }
}

pub(crate) fn command_line() -> Vec<String> {
    std::env::args_os().map(|word| redact(&word.to_string_lossy())).collect()
}

fn unknown() -> String {
    "unknown".to_owned()
}

/// Reads a one-line file.
fn read(path: impl AsRef<Path>) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    let text = text.trim();
    (!text.is_empty()).then(|| text.to_owned())
}

/// The number of CPUs available to this process, given its affinity and cgroup.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

fn cpu_field(cpuinfo: &str, name: &str) -> Option<String> {
    let line = cpuinfo.lines().find(|l| l.split(':').next().is_some_and(|key| key.trim() == name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

pub(crate) fn memory_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kilobytes = |l: &str| l.split_ascii_whitespace().nth(1)?.parse::<u64>().ok();
    text.lines().find(|l| l.starts_with("MemTotal:")).and_then(kilobytes).map_or(0, |k| k * 1024)
}

/// This process's peak resident memory.
pub(crate) fn memory_peak_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kilobytes = |l: &str| l.split_ascii_whitespace().nth(1)?.parse::<u64>().ok();
    status.lines().find(|l| l.starts_with("VmHWM:")).and_then(kilobytes).map_or(0, |k| k * 1024)
}

/// This process's current resident memory.
pub(crate) fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kilobytes = |l: &str| l.split_ascii_whitespace().nth(1)?.parse::<u64>().ok();
    status.lines().find(|l| l.starts_with("VmRSS:")).and_then(kilobytes).map_or(0, |k| k * 1024)
}

/// Files and sockets that this process has open.
pub(crate) fn file_descriptors() -> usize {
    // The listing itself is one of them.
    std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count().saturating_sub(1))
}

/// A directory's disk usage. Files deleted during the scan are skipped.
pub(crate) fn disk_use_bytes(directory: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let Ok(entries) = std::fs::read_dir(directory) else { return 0 };
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_use_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries.filter_map(Result::ok).map(bytes).sum()
}

/// The size of a directory's file system.
pub(crate) fn total_bytes(directory: &Path) -> Result<u64> {
    let space =
        rustix::fs::statvfs(directory).with_context(|| format!("cannot examine {}", directory.display()))?;
    Ok(space.f_blocks.saturating_mul(space.f_frsize))
}

/// RLIMIT_MEMLOCK, or `None` if it is unlimited or this process is exempt.
pub(crate) fn memlock_bytes() -> Option<u64> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current?;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    (!has_capability(&status, CAP_IPC_LOCK)).then_some(limit)
}

fn has_capability(status: &str, capability: u32) -> bool {
    status
        .lines()
        .find_map(|l| l.strip_prefix("CapEff:"))
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .is_some_and(|set| set & (1 << capability) != 0)
}

fn load_average() -> f64 {
    read("/proc/loadavg").and_then(|l| l.split_ascii_whitespace().next()?.parse().ok()).unwrap_or(0.0)
}

fn is_memory_name(file_system: &str) -> bool {
    MEMORY_FILE_SYSTEMS.iter().any(|(_, name)| *name == file_system)
}

/// Whether a directory is on an in-memory file system.
pub(crate) fn is_memory(directory: &Path) -> Result<bool> {
    let kind = rustix::fs::statfs(directory)?.f_type as u64;
    Ok(MEMORY_FILE_SYSTEMS.iter().any(|(magic, _)| *magic == kind))
}

/// The free space available to an unprivileged user.
pub(crate) fn free_bytes(directory: &Path) -> Result<u64> {
    let stat = rustix::fs::statvfs(directory)
        .with_context(|| format!("cannot get the free space of {}", directory.display()))?;
    Ok(stat.f_bavail * stat.f_frsize)
}

struct Mount {
    point: String,
    file_system: String,
    options: String,
}

fn mount_of(directory: &Path) -> Option<Mount> {
    let directory = directory.canonicalize().ok()?;
    parse_mounts(&std::fs::read_to_string("/proc/self/mountinfo").ok()?, &directory)
}

/// Finds the mount that contains a path: the longest matching mount point. On a tie the last one wins, because it hides the
/// others (proc_pid_mountinfo(5)).
fn parse_mounts(mountinfo: &str, directory: &Path) -> Option<Mount> {
    let mut found: Option<Mount> = None;
    for line in mountinfo.lines() {
        let Some((left, right)) = line.split_once(" - ") else { continue };
        let left: Vec<&str> = left.split(' ').collect();
        let right: Vec<&str> = right.split(' ').collect();
        let (Some(point), Some(options), Some(kind)) = (left.get(4), left.get(5), right.first()) else {
            continue;
        };
        let point = unescape(point);
        if directory.starts_with(&point) && found.as_ref().is_none_or(|f| point.len() >= f.point.len()) {
            let super_options = right.get(2).copied().unwrap_or_default();
            let options = format!("{options},{super_options}").trim_end_matches(',').to_owned();
            found = Some(Mount { point, file_system: (*kind).to_owned(), options });
        }
    }
    found
}

/// Spaces, tabs, newlines and backslashes are written as octal numbers.
fn unescape(text: &str) -> String {
    text.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}

struct Device {
    name: String,
    model: Option<String>,
    rotational: Option<bool>,
    write_cache: Option<String>,
}

/// Looks up a directory's block device in sysfs. Overlay and network file systems have none.
fn device_of(directory: &Path) -> Option<Device> {
    use std::os::unix::fs::MetadataExt;
    let number = std::fs::metadata(directory).ok()?.dev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let path = Path::new("/sys/dev/block").join(format!("{major}:{minor}")).canonicalize().ok()?;
    let name = path.file_name()?.to_string_lossy().into_owned();
    // A partition inherits the settings of its disk, one directory up.
    let disk = if path.join("queue").is_dir() { path.clone() } else { path.parent()?.to_owned() };
    Some(Device {
        name,
        model: read(disk.join("device/model")),
        rotational: read(disk.join("queue/rotational")).map(|r| r == "1"),
        write_cache: read(disk.join("queue/write_cache")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 27 0:21 / /proc rw,relatime - proc proc rw
27 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard
30 27 0:40 / /data\\040disk rw,noatime shared:5 - xfs /dev/vdb1 rw,attr2
31 27 0:41 / /tmp rw - ext4 /dev/vdc rw
32 27 0:42 / /tmp rw - tmpfs tmpfs rw
garbage
";

    #[test]
    fn mount_lookup_picks_longest_and_latest_match() {
        let of = |path: &str| parse_mounts(MOUNTS, Path::new(path)).unwrap();
        assert_eq!(of("/home/me").file_system, "ext4");
        assert_eq!(of("/home/me").options, "rw,relatime,rw,discard");
        assert_eq!(of("/data disk/x").file_system, "xfs");
        assert_eq!(of("/tmp/x").file_system, "tmpfs");
        assert_eq!(of("/tmpfoo").file_system, "ext4");
    }

    #[test]
    fn reads_cpuinfo_and_capabilities() {
        let cpuinfo = "processor\t: 0\nmodel name\t: Some CPU @ 2 GHz\nflags\t\t: fpu hypervisor sse\n";
        assert_eq!(cpu_field(cpuinfo, "model name").as_deref(), Some("Some CPU @ 2 GHz"));
        assert!(cpu_field(cpuinfo, "flags").unwrap().contains("hypervisor"));
        assert_eq!(cpu_field(cpuinfo, "bogomips"), None);
        assert!(has_capability("Name:\tx\nCapEff:\t0000000000004000\n", CAP_IPC_LOCK));
        assert!(!has_capability("CapEff:\t00000000a80425fb\n", CAP_IPC_LOCK));
        assert!(!has_capability("", CAP_IPC_LOCK));
    }

    fn environment(o_direct: bool, durable: bool) -> Environment {
        let log_disk = LogDisk { o_direct, durable, description: "a disk".to_owned() };
        Environment::collect(Path::new("."), &log_disk)
    }

    #[test]
    fn environment_is_detected_on_this_machine() {
        let found = environment(true, true);
        assert!(found.cores > 0);
        assert!(found.memory_bytes > 0);
        assert_ne!(found.kernel, "unknown");
        assert_ne!(found.file_system, "unknown");
        assert!(!found.command_line.is_empty());
        assert!(free_bytes(Path::new(".")).unwrap() > 0);
        assert!(resident_bytes() > 0 && resident_bytes() <= memory_peak_bytes());
        assert!(file_descriptors() >= 3);
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("below")).unwrap();
        std::fs::write(directory.path().join("below/file"), [1; 10_000]).unwrap();
        assert!((8_192..1 << 20).contains(&disk_use_bytes(directory.path())));
    }

    #[test]
    fn non_durable_log_triggers_warning() {
        let mut found = environment(false, false);
        found.file_system = "ext4".to_owned();
        let all = found.warnings().join("\n");
        assert!(all.contains("not durable") && all.contains("no direct I/O"), "{all}");
        found.file_system = "tmpfs".to_owned();
        let all = found.warnings().join("\n");
        assert!(all.contains("is memory") && all.contains("--dir"), "{all}");
    }
}
