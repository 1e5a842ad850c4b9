//! Measurements from the operating system. These calls may block: never make them on a core.

use std::path::{Path, PathBuf};

use logdrive::snapshot::offline::evidence_in;
use rustix::process::{Resource, getrlimit};

use crate::diagnosis::report::{AsideFile, Host};
use crate::memory;

const ASIDE_FILES_MAX: usize = 1_000;

/// Updates the measured fields. A field that cannot be measured keeps its value.
pub(super) fn refresh(host: &mut Host) {
    if host.machine.is_empty()
        && let Ok(boot) = std::fs::read("/proc/sys/kernel/random/boot_id")
    {
        host.machine = format!("{:08x}", crc32c::crc32c(&boot));
    }
    for drive in &mut host.drives {
        if let Ok(space) = rustix::fs::statfs(drive.directory.as_str()) {
            drive.file_system = file_system_name(space.f_type as u64);
            drive.bytes = space.f_blocks.saturating_mul(space.f_frsize as u64);
            drive.free_bytes = space.f_bavail.saturating_mul(space.f_frsize as u64);
        }
    }
    if let Some(own) = host.drives.first() {
        (host.file_system, host.disk_bytes, host.disk_free_bytes) =
            (own.file_system.clone(), own.bytes, own.free_bytes);
    }
    host.open_files = open_files().unwrap_or(host.open_files);
    host.open_files_limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    host.output_stalled_s = crate::base::logging::stalled_for().as_secs();
    host.memory_bytes = memory::used_bytes();
    host.resident_bytes = memory::resident_bytes();
}

/// The states that are set aside in a data directory.
pub(super) fn aside_files(dir: &Path, cores: u16) -> Vec<AsideFile> {
    let found =
        (0..cores).flat_map(|core| evidence_in(&dir.join(format!("snapshots-{core}"))).unwrap_or_default());
    let describe = |(path, group): (PathBuf, _)| {
        let (bytes, path) = (path.metadata().ok()?.len(), std::path::absolute(path).ok()?);
        Some(AsideFile { group, path: path.display().to_string(), bytes })
    };
    found.filter_map(describe).take(ASIDE_FILES_MAX).collect()
}

fn open_files() -> std::io::Result<u64> {
    // Since Linux 6.2 the directory's size is the count, which avoids listing thousands of sockets.
    match std::fs::metadata("/proc/self/fd")?.len() {
        0 => Ok(std::fs::read_dir("/proc/self/fd")?.count() as u64),
        count => Ok(count),
    }
}

/// The magic numbers are those of statfs(2).
fn file_system_name(magic: u64) -> String {
    let name = match magic {
        0xef53 => "ext4",
        0x5846_5342 => "xfs",
        0x9123_683e => "btrfs",
        0x2fc1_2fc1 => "zfs",
        0xf2f5_2010 => "f2fs",
        0x0102_1994 => "tmpfs",
        0x8584_58f6 => "ramfs",
        0x794c_7630 => "overlayfs",
        0x6969 => "nfs",
        0x6573_5546 => "fuse",
        _ => return format!("file system {magic:#x}"),
    };
    name.to_owned()
}
