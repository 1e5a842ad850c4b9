//! What a program can do with a data directory before it starts the node.

use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::engine::Engine;
use super::start_options::StartOptions;
use crate::node::{Inventory, NodeError, has_subdirectories};
use crate::runtime::base::dirs::{STORE, dirs_of_core};
use crate::runtime::base::drive_error::DriveError;
use crate::runtime::base::drives::{Directories, Site, Wanted, device, resolved};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;
use crate::runtime::identity::directory_writer::{create_directory, move_parts, with_start};
use crate::runtime::identity::drives::sites;
use crate::runtime::identity::verify::{Checker, verify};

/// A file system, and what a node has on it once it has started.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DriveUse {
    /// A directory on it.
    pub path: PathBuf,
    pub total_bytes: u64,
    /// The cores whose logs it has.
    pub logs: Vec<u16>,
    pub has_snapshots: bool,
    /// It has the store, if the node has one.
    pub has_store: bool,
    /// The names of the parts that the start moves here.
    pub incoming: Vec<String>,
}

impl Engine {
    /// Creates the data directory as a first start would: for a founder of a new cluster, or with `settings.join` for a new node of
    /// an existing one. The node can then always start without `bootstrap` and `join`, so a lost disk never founds a second cluster.
    ///
    /// An existing directory is left as it is. This blocks.
    pub fn init(settings: &NodeSettings) -> Result<(), StartError> {
        let settings = NodeSettings { bootstrap: true, ..settings.clone() };
        super::checks::check(&settings)?;
        match Engine::check_directory(&settings) {
            // It exists, and only a start knows where its drives are now.
            Err(StartError::Drive(
                DriveError::Missing { .. } | DriveError::Shared { .. } | DriveError::NotCopied { .. },
            )) => Ok(()),
            checked => checked.and_then(|()| create_directory(&settings)),
        }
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
        Engine::check_directories(settings, &Directories::default())
    }

    /// [`Engine::check_directory`] for a start with [`StartOptions::directories`]. It does not tell whether a move has room.
    pub fn check_directories(settings: &NodeSettings, directories: &Directories) -> Result<(), StartError> {
        let dir = &settings.dir;
        check_access(dir)?;
        let wal = settings.core.clone().checked().map_err(|error| StartError::Settings(error.into()))?.wal;
        let (occupied, wanted) = (dir.exists() && has_subdirectories(dir)?, Wanted::new(dir, directories)?);
        with_start(settings, occupied, |start| verify(settings, &wanted, start, Checker::Bystander))?;
        Engine::drives(settings, directories).iter().try_for_each(|drive| {
            let Some(&core) = drive.logs.first() else { return Ok(()) };
            let checked = wal.check(drive.total_bytes).map(drop);
            checked.map_err(|error| StartError::Log {
                core,
                dir: dirs_of_core(dir, core).log,
                error: error.into(),
            })
        })
    }

    /// Moves a stopped node's files to [`StartOptions::directories`], as its start would. Call this before a state machine opens files in
    /// `store`. The data directory must have been [created](Engine::init). This blocks.
    pub fn move_files(settings: &NodeSettings, options: &StartOptions) -> Result<(), StartError> {
        let settings = NodeSettings { bootstrap: false, join: false, ..settings.clone() };
        super::checks::check(&settings)?;
        let wanted = Wanted::new(&settings.dir, &options.directories)?;
        let attempt = |cores| {
            move_parts(&NodeSettings { cores, ..settings.clone() }, &wanted, options.from_copies.as_deref())
        };
        // Whether the number of cores can change is for the start to say.
        attempt(settings.cores).or_else(|error| error.recorded_cores().map_or(Err(error), attempt))
    }

    /// The file systems that a start would use, the data directory's first. It is a guess where the start would be refused.
    #[doc(hidden)]
    pub fn drives(settings: &NodeSettings, directories: &Directories) -> Vec<DriveUse> {
        let dir = &settings.dir;
        let found = Inventory::read(dir, None).map_or(0, |inventory| inventory.cores.len() as u16);
        let wanted = Wanted::new(dir, directories).unwrap_or_default();
        let present = sites(dir, if found == 0 { settings.cores } else { found }, &wanted);
        let arranged = present.arranged(&wanted, settings.cores);
        let new = |path: &Path| {
            let path = resolved(path);
            let space = path.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
            let total_bytes = space.map_or(0, |space| space.f_blocks.saturating_mul(space.f_frsize));
            DriveUse { path, total_bytes, ..DriveUse::default() }
        };
        let mut drives = vec![(device(dir), new(dir))];
        for (name, site) in arranged.parts() {
            let path = dir.join(&name);
            let (place, text) = (site.place(dir, &path), name.to_string_lossy());
            let device = device(place);
            let at = drives.iter().position(|(known, _)| *known == device).unwrap_or(drives.len());
            drives.extend((at == drives.len()).then(|| (device, new(place))));
            let (drive, core) = (&mut drives[at].1, text.strip_prefix("core-"));
            drive.logs.extend(core.and_then(|core| core.parse::<u16>().ok()));
            drive.has_snapshots |= text.starts_with("snapshots-");
            drive.has_store |= text == STORE;
            if ![site, &Site::Missing].contains(&&Site::of(&path)) && wanted.new_target(dir, &path).is_none()
            {
                drive.incoming.push(text.into_owned());
            }
        }
        drives.into_iter().map(|(_, drive)| drive).collect()
    }
}

/// Checks that this process may create the directory, or write in it.
fn check_access(dir: &Path) -> Result<(), NodeError> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
    let doing = if existing == dir && dir.is_dir() { "cannot write to" } else { "cannot create" };
    // With the dot, a file in the directory's place is an error.
    accessat(CWD, existing.join("."), Access::WRITE_OK | Access::EXEC_OK, AtFlags::empty())
        .map_err(|errno| NodeError::Io { doing, dir: dir.to_owned(), error: errno.into() })
}
