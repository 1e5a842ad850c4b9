//! The names of the cores' directories.

use std::path::{Path, PathBuf};

use crate::core::Disks;

/// The directory of the state on disk, by convention.
pub(crate) const STORE: &str = "store";
/// Where the copies are named while parts move between drives.
pub(crate) const MOVING: &str = "moving";

/// The directories of a core within a data directory.
pub(crate) fn dirs_of_core(dir: &Path, core: u16) -> Disks<PathBuf> {
    Disks { log: dir.join(format!("core-{core}")), snapshots: dir.join(format!("snapshots-{core}")) }
}

/// The core whose log or snapshots have this name.
pub(crate) fn core_of_dir(name: &str) -> Option<u16> {
    name.strip_prefix("core-").or_else(|| name.strip_prefix("snapshots-"))?.parse().ok()
}

/// Where the directories of new cores are written, while a node changes to that many.
pub(crate) fn staging_dir(dir: &Path, cores: u16) -> PathBuf {
    dir.join(format!("resize-{cores}"))
}

/// The number of cores in the name of such a directory.
pub(crate) fn cores_of_staging(name: &str) -> Option<u16> {
    name.strip_prefix("resize-")?.parse().ok()
}

/// Where a part with this name is. An interrupted change may not have put it in its place yet.
pub(crate) fn current_path(dir: &Path, cores: u16, name: &Path) -> PathBuf {
    let staged = staging_dir(dir, cores).join(name);
    if staged.symlink_metadata().is_ok() { staged } else { dir.join(name) }
}
