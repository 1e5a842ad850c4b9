//! The names of the cores' directories.

use std::path::{Path, PathBuf};

use crate::core::Disks;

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
