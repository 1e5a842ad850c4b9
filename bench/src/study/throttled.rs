//! Throttled drives: ext4 on loop devices, limited by the kernel through a control group. All of it needs root.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::terminal;

/// The images are sparse.
const IMAGE_BYTES: u64 = 1 << 30;
const CGROUP_V1: &str = "/sys/fs/cgroup/blkio";
const CGROUP_V2: &str = "/sys/fs/cgroup";

/// What each drive allows per second.
#[derive(Clone, Copy, Debug)]
pub(super) enum Limit {
    Writes(u64),
    Bytes(u64),
}

/// Drop it after the processes that use it.
pub(super) struct Drives {
    pub(super) roots: Vec<PathBuf>,
    cgroup: Option<PathBuf>,
    directory: TempDir,
}

impl Drives {
    pub(super) fn mount(parent: &Path, count: usize) -> Result<Drives> {
        let directory = tempfile::tempdir_in(parent)?;
        let mut drives = Drives { roots: Vec::new(), cgroup: None, directory };
        for number in 0..count {
            let root = drives.directory.path().join(format!("drive-{number}"));
            let image = root.with_extension("image");
            std::fs::create_dir(&root).and_then(|()| std::fs::File::create(&image)?.set_len(IMAGE_BYTES))?;
            run(Command::new("mkfs.ext4").args(["-q", "-F", "-E", "lazy_journal_init=1"]).arg(&image))?;
            run(Command::new("mount").args(["-o", "loop,noinit_itable"]).args([&image, &root]))
                .context("this study needs root and loop devices")?;
            drives.roots.push(root);
        }
        Ok(drives)
    }

    /// Limits what a process writes to each drive.
    pub(super) fn throttle(&mut self, process: u32, limit: Limit) -> Result<()> {
        let is_v1 = Path::new(CGROUP_V1).is_dir();
        let name = format!("logdrive-bench.{}", std::process::id());
        let cgroup = Path::new(if is_v1 { CGROUP_V1 } else { CGROUP_V2 }).join(name);
        std::fs::create_dir(&cgroup).with_context(|| format!("cannot create {}", cgroup.display()))?;
        let cgroup = self.cgroup.insert(cgroup);
        let write = |file: &str, text: String| {
            std::fs::write(cgroup.join(file), text).with_context(|| {
                format!("cannot write {file} in {}: enable the io controller", cgroup.display())
            })
        };
        let (unit, rate) = match limit {
            Limit::Writes(rate) => ("iops", rate),
            Limit::Bytes(rate) => ("bps", rate),
        };
        for root in &self.roots {
            let device = root.metadata()?.dev();
            let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
            match is_v1 {
                true => write(&format!("blkio.throttle.write_{unit}_device"), format!("{device} {rate}"))?,
                false => write("io.max", format!("{device} w{unit}={rate}"))?,
            }
        }
        write("cgroup.procs", process.to_string())
    }
}

impl Drop for Drives {
    fn drop(&mut self) {
        // The kernel releases an io_uring's files late, so the unmount is lazy.
        let unmounted = self.roots.iter().map(|root| run(Command::new("umount").arg("-l").arg(root)));
        let remove =
            |cgroup: &PathBuf| std::fs::remove_dir(cgroup).with_context(|| cgroup.display().to_string());
        for error in unmounted.chain(self.cgroup.iter().map(remove)).filter_map(Result::err) {
            terminal::note(&format!("remove this by hand: {error:#}"));
        }
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
