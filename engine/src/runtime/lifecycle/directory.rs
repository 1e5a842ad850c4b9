//! What a program can do with a data directory before it starts the node.

use std::path::Path;

use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::engine::Engine;
use super::start_options::StartOptions;
use crate::node::{NodeError, has_subdirectories};
use crate::runtime::base::dirs::dirs_of_core;
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::runtime::identity::directory_writer::{create_directory, with_start};
use crate::runtime::identity::verify::{Checker, verify};
use crate::runtime::resize::check_evidence;

impl Engine {
    /// Creates the data directory as a first start would: for a founder of a new cluster, or with `settings.join` for a new node of
    /// an existing one. The node can then always start without `bootstrap` and `join`, so a lost disk never founds a second cluster.
    ///
    /// An existing directory is left as it is. This blocks.
    pub fn init(settings: &NodeSettings) -> Result<(), StartError> {
        let settings = NodeSettings { bootstrap: true, ..settings.clone() };
        super::checks::check(&settings)?;
        Engine::check_directory(&settings)?;
        create_directory(&settings)
    }

    /// Returns the error with which a start would refuse these settings and options on this machine: its CPUs, io_uring and locked
    /// memory. It touches neither the directory nor the address.
    pub fn check(settings: &NodeSettings, options: &StartOptions) -> Result<(), StartError> {
        let settings = super::auto_cores::follow_machine(settings.clone(), options);
        super::checks::check_machine(&settings, options).map(drop)
    }

    /// Returns the error with which a start would refuse the data directory, or the settings of the logs in it. It changes and locks
    /// nothing, so the node may be running. It finds missing parts of a stopped node's logs, but no other damage in logs, snapshots or
    /// the store, and does not tell whether a change of cores has room.
    pub fn check_directory(settings: &NodeSettings) -> Result<(), StartError> {
        let dir = &settings.dir;
        let file_system_bytes = check_access(dir)?;
        let wal = settings.core.clone().checked().map_err(|error| StartError::Settings(error.into()))?.wal;
        let occupied = dir.exists() && has_subdirectories(dir)?;
        with_start(settings, occupied, |start| verify(dir, start, Checker::Bystander))?;
        check_evidence(settings)?;
        wal.check(file_system_bytes).map(drop).map_err(|error| StartError::Log {
            core: 0,
            dir: dirs_of_core(dir, 0).log,
            error: error.into(),
        })
    }
}

/// Checks that this process may create the directory, or write in it. Returns the size of its file system.
fn check_access(dir: &Path) -> Result<u64, NodeError> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
    let doing = if existing == dir && dir.is_dir() { "cannot write to" } else { "cannot create" };
    // With the dot, a file in the directory's place is an error.
    let space = accessat(CWD, existing.join("."), Access::WRITE_OK | Access::EXEC_OK, AtFlags::empty())
        .and_then(|()| rustix::fs::statvfs(existing))
        .map_err(|errno| NodeError::Io { doing, dir: dir.to_owned(), error: errno.into() })?;
    Ok(space.f_blocks.saturating_mul(space.f_frsize))
}
