//! Checks that a node's other drives are there, are its own, and are as it left them.
//!
//! The manifest exposes an older copy of a log, but not of snapshots or a store. So each start writes its boot to every drive, and then
//! to the data directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::node::Inventory;
use crate::runtime::base::cores_error::CoresError;
use crate::runtime::base::dirs::{MOVING, STORE, cores_of_staging, current_path};
use crate::runtime::base::drive_error::DriveError;
use crate::runtime::base::drives::{
    Site, Sites, Wanted, drive_of, home_on, open_file_in, owner_of, resolved,
};
use crate::runtime::base::last_boot::{LAST_BOOT, LastBoot, is_unstarted_copy, is_younger, owns};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;

/// The name of a link in the data directory until it replaces another.
const NEW_LINK: &str = "link.new";

/// The sites of a data directory's parts, as a start with these settings finds them.
pub(crate) fn sites(dir: &Path, cores: u16, wanted: &Wanted) -> Sites {
    Sites::read(cores, |name| {
        let link = current_path(dir, cores, name);
        let target = wanted.new_target(dir, &link);
        target
            .as_deref()
            .and_then(drive_of)
            .map_or_else(|| Site::of(&link), |drive| Site::Drive(drive.into()))
    })
}

/// Fails if `dir` is a data directory and one of its drives is missing.
pub fn check_drives(dir: &Path) -> Result<(), DriveError> {
    // The callers report a damaged data directory themselves.
    let cores = Inventory::read(dir, None).map_or(0, |inventory| inventory.cores.len() as u16);
    homes_in_use(dir, cores, &Wanted::default()).map(drop)
}

/// Refuses drives that the node cannot start with. It changes nothing.
pub(super) fn verify(
    settings: &NodeSettings,
    wanted: &Wanted,
    inventory: &Inventory,
) -> Result<(), DriveError> {
    let used =
        homes_in_use(&settings.dir, inventory.cores.len() as u16, wanted).map_err(|error| match error {
            DriveError::Missing { ref drive, .. } => check_owner(drive, settings).err().unwrap_or(error),
            error => error,
        })?;
    used.iter().try_for_each(|home| check_unshared(&settings.dir, home).and_then(|()| check_access(home)))?;
    check_wanted(settings, wanted)?;
    let now = sites(&settings.dir, inventory.cores.len() as u16, wanted);
    for link in
        now.parts().filter(|(_, site)| **site == Site::Linked).map(|(name, _)| settings.dir.join(name))
    {
        let target = link.canonicalize().unwrap_or_else(|_| link.clone());
        if let Some(drive) = wanted.drives().find(|drive| drive.starts_with(&target)) {
            return Err(DriveError::BehindLink { drive: drive.clone(), link });
        }
    }
    if inventory.is_adopted {
        // The links of a copy may still lead to the original, which a move or a change of cores would delete.
        let found = inventory.cores.len() as u16;
        let (then, cores) = (now.arranged(wanted, found), (found != settings.cores).then_some(found));
        return now.parts().zip(then.parts()).try_for_each(|((_, from), (_, to))| match from {
            Site::Drive(drive) if from != to || cores.is_some() => {
                Err(DriveError::CopyMoves { drive: drive.clone(), cores })
            }
            Site::Drive(drive) => check_copied_together(settings, drive),
            _ => Ok(()),
        });
    }
    let all_have_seen = read_boot(&settings.dir).unwrap_or(0);
    for home in used.iter().cloned().chain(wanted.drives().map(|drive| home_on(drive, settings))) {
        let drive = home.parent().unwrap_or(&home).to_owned();
        match read_boot(&home) {
            Some(found) if found > inventory.boot => {
                return Err(DriveError::Newer { drive, found, expected: inventory.boot });
            }
            Some(found) if found < all_have_seen && used.contains(&home) => {
                return Err(DriveError::Older { drive, found, expected: all_have_seen });
            }
            _ => {}
        }
    }
    now.arranged(wanted, settings.cores).parts().try_for_each(|(_, site)| match site {
        Site::Drive(drive) => check_copied_together(settings, drive),
        _ => Ok(()),
    })
}

/// Fails if a copy of the data directory would write to an original drive that does not record whose it is.
fn check_copied_together(settings: &NodeSettings, drive: &Path) -> Result<(), DriveError> {
    let home = home_on(drive, settings);
    let is_ownerless = LastBoot::read(&home).is_some_and(|last| last.owner.is_none());
    // A drive in a new place was named on purpose.
    let is_copy = is_unstarted_copy(&settings.dir) == Some(true)
        || (has_link_into(&settings.dir, &home) && is_younger(&settings.dir, &home));
    if is_ownerless && is_copy && is_unstarted_copy(&home) == Some(false) {
        let records = [&settings.dir, &home].map(|dir| dir.join(LAST_BOOT));
        return Err(DriveError::NotCopied { drive: drive.to_owned(), records });
    }
    Ok(())
}

/// Refuses directories in the settings that cannot take parts of this node.
pub(crate) fn check_wanted(settings: &NodeSettings, wanted: &Wanted) -> Result<(), DriveError> {
    wanted.drives().try_for_each(|drive| {
        check_access(drive)?;
        check_owner(drive, settings)?;
        check_unshared(&settings.dir, &home_on(drive, settings))
    })
}

/// Durably points the links, also those of an interrupted change, at [their new targets](Wanted::new_target). Returns whether any had one.
pub(super) fn relink(dir: &Path, wanted: &Wanted) -> Result<bool, StartError> {
    let store = dir.join(STORE);
    if let Some(path) = wanted.new_target(dir, &store).and_then(|_| open_file_in(&store)) {
        // The machine would go on writing to the original's files.
        return Err(StartError::Move { dir: dir.to_owned(), error: Box::new(CoresError::Open { path }) });
    }
    let (new, mut has_changed) = (dir.join(NEW_LINK), false);
    for link in links_in(dir) {
        let Some(target) = wanted.new_target(dir, &link) else { continue };
        tracing::info!(link = %link.display(), to = %target.display(), "following a drive to its new place");
        // A crash may have left one.
        let _ = fs::remove_file(&new);
        symlink(&target, &new)
            .and_then(|()| fs::rename(&new, &link))
            .and_then(|()| File::open(link.parent().unwrap_or(dir))?.sync_all())
            .map_err(|error| StartError::Directory { dir: link, error })?;
        has_changed = true;
    }
    Ok(has_changed)
}

/// The point in a start at which it notes its boot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// A drive that the node may be about to leave stays untouched, unless it is known to be the node's own.
    BeforeMoves,
    /// All parts have passed their checks, so the drives that the settings name become its own.
    AfterMoves,
}

/// Durably notes `boot` on the drives that have or may get parts, and once all have it, in the data directory.
pub(super) fn note_boot(
    settings: &NodeSettings,
    wanted: &Wanted,
    cores: u16,
    boot: u64,
    stage: Stage,
) -> Result<(), StartError> {
    let may_write =
        |home: &PathBuf| stage == Stage::AfterMoves || wanted.names(home) || owns(&settings.dir, home);
    let (mut dirs, others): (Vec<_>, _) =
        homes_in_use(&settings.dir, cores, wanted)?.into_iter().partition(may_write);
    dirs.extend(wanted.drives().map(|drive| home_on(drive, settings)).filter(|home| home.is_dir()));
    dirs.extend((!dirs.is_empty() && others.is_empty()).then(|| settings.dir.clone()));
    for dir in dirs {
        let mut last = LastBoot::new(&settings.dir, &dir, boot);
        let is_owned = (stage == Stage::AfterMoves && wanted.names(&dir)) || owns(&settings.dir, &dir);
        last.owner.take_if(|_| !is_owned);
        if LastBoot::read(&dir).as_ref() == Some(&last) {
            continue;
        }
        // A node must start on a full disk, where it is enough that the old number is gone.
        let forget = |error: io::Error| match fs::remove_file(dir.join(LAST_BOOT)) {
            Err(other) if other.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        let noted = last.write(&dir).or_else(forget).and_then(|()| File::open(&dir)?.sync_all());
        noted.map_err(|error| StartError::Directory { dir, error })?;
    }
    Ok(())
}

/// The node's directories on other drives. Fails if one lacks a part.
fn homes_in_use(dir: &Path, cores: u16, wanted: &Wanted) -> Result<Vec<PathBuf>, DriveError> {
    let (mut homes, mut missing) = (Vec::new(), Vec::new());
    for (name, _) in sites(dir, cores, wanted).parts() {
        let link = current_path(dir, cores, &name);
        let Some(target) = wanted.new_target(dir, &link).or_else(|| link.read_link().ok()) else { continue };
        let Some(drive) = drive_of(&target).map(Path::to_owned) else { continue };
        let is_log = name.to_string_lossy().starts_with("core-");
        match target.try_exists() {
            Ok(true) => homes.extend(target.parent().map(Path::to_owned)),
            Ok(false) => missing.push(DriveError::Missing { drive, link, target, is_log }),
            Err(error) => return Err(DriveError::Unusable { drive, error }),
        }
    }
    homes.sort_unstable();
    homes.dedup();
    // A log decides what the operator can do.
    let worst = missing.into_iter().min_by_key(|it| !matches!(it, DriveError::Missing { is_log: true, .. }));
    worst.map_or(Ok(homes), Err)
}

fn check_access(dir: &Path) -> Result<(), DriveError> {
    // With the dot, a file in the directory's place is an error.
    accessat(CWD, dir.join("."), Access::WRITE_OK | Access::EXEC_OK, AtFlags::empty())
        .map_err(|errno| DriveError::Unusable { drive: dir.to_owned(), error: errno.into() })
}

/// Fails if a drive has another node's directory, and none of this one's.
fn check_owner(drive: &Path, settings: &NodeSettings) -> Result<(), DriveError> {
    let entries = drive.read_dir().into_iter().flatten().flatten();
    match entries.filter_map(|entry| owner_of(&entry.path())).min() {
        Some((cluster, node)) if !home_on(drive, settings).exists() => {
            Err(DriveError::OtherNode { drive: drive.to_owned(), cluster, node })
        }
        _ => Ok(()),
    }
}

/// Fails if another data directory was the last to use `home`, and still has a link into it.
fn check_unshared(dir: &Path, home: &Path) -> Result<(), DriveError> {
    let Some(owner) = LastBoot::read(home).and_then(|last| last.owner) else { return Ok(()) };
    if file_id(&owner.path) != file_id(dir) && has_link_into(&owner.path, home) {
        return Err(DriveError::Shared { drive: home.parent().unwrap_or(home).into(), original: owner.path });
    }
    Ok(())
}

fn has_link_into(dir: &Path, home: &Path) -> bool {
    links_in(dir).iter().any(|link| resolved(link).parent().and_then(file_id) == file_id(home))
}

fn file_id(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|found| (found.dev(), found.ino()))
}

/// The links in a data directory and in its staging directories.
fn links_in(dir: &Path) -> Vec<PathBuf> {
    let links = |entry: fs::DirEntry| match &*entry.file_name().to_string_lossy() {
        NEW_LINK => Vec::new(),
        _ if entry.path().is_symlink() => vec![entry.path()],
        name if name == MOVING || cores_of_staging(name).is_some() => links_in(&entry.path()),
        _ => Vec::new(),
    };
    dir.read_dir().into_iter().flatten().flatten().flat_map(links).collect()
}

fn read_boot(dir: &Path) -> Option<u64> {
    LastBoot::read(dir).map(|last| last.boot)
}
