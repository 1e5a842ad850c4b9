//! Checks that a node's other drives are there, are its own, and are as it left them.
//!
//! The manifest exposes an older copy of a log, but not of snapshots or a store. So each start writes its boot to every drive, and then
//! to the data directory. The file has the boot (8 bytes, little-endian) and its CRC32C (4). One that is missing or damaged says nothing.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, AtFlags, CWD, accessat};

use crate::node::Inventory;
use crate::runtime::base::dirs::current_path;
use crate::runtime::base::drive_error::DriveError;
use crate::runtime::base::drives::{LAST_BOOT, Site, Sites, Wanted, drive_of, home_on, owner_of};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::start_error::StartError;

/// The sites of a data directory's parts.
pub(crate) fn sites(dir: &Path, cores: u16) -> Sites {
    Sites::read(cores, |name| Site::of(&current_path(dir, cores, name)))
}

/// Fails if `dir` is a data directory and one of its drives is missing.
pub fn check_drives(dir: &Path) -> Result<(), DriveError> {
    // The callers report a damaged data directory themselves.
    homes_in_use(dir, Inventory::read(dir, None).map_or(0, |inventory| inventory.cores.len() as u16))
        .map(drop)
}

/// Refuses drives that the node cannot start with. It changes nothing.
pub(super) fn verify(
    settings: &NodeSettings,
    wanted: &Wanted,
    inventory: &Inventory,
) -> Result<(), DriveError> {
    let used = homes_in_use(&settings.dir, inventory.cores.len() as u16).map_err(|error| match error {
        DriveError::Missing { ref drive, .. } => check_owner(drive, settings).err().unwrap_or(error),
        error => error,
    })?;
    used.iter().try_for_each(|home| check_access(home))?;
    check_wanted(settings, wanted)?;
    let now = sites(&settings.dir, inventory.cores.len() as u16);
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
    Ok(())
}

/// Refuses directories in the settings that cannot take parts of this node.
pub(crate) fn check_wanted(settings: &NodeSettings, wanted: &Wanted) -> Result<(), DriveError> {
    wanted.drives().try_for_each(|drive| check_access(drive).and_then(|()| check_owner(drive, settings)))
}

/// Durably notes `boot` on the drives that have or may get parts, and then in the data directory.
pub(super) fn note_boot(
    settings: &NodeSettings,
    wanted: &Wanted,
    cores: u16,
    boot: u64,
) -> Result<(), StartError> {
    let mut dirs = homes_in_use(&settings.dir, cores)?;
    dirs.extend(wanted.drives().map(|drive| home_on(drive, settings)).filter(|home| home.is_dir()));
    dirs.extend((!dirs.is_empty()).then(|| settings.dir.clone()));
    for dir in dirs.into_iter().filter(|dir| read_boot(dir) != Some(boot)) {
        // A node must start on a full disk, where it is enough that the old number is gone.
        let forget = |error: io::Error| match fs::remove_file(dir.join(LAST_BOOT)) {
            Err(other) if other.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        };
        let noted = write_boot(&dir, boot).or_else(forget).and_then(|()| File::open(&dir)?.sync_all());
        noted.map_err(|error| StartError::Directory { dir, error })?;
    }
    Ok(())
}

/// The node's directories on other drives. Fails if one lacks a part.
fn homes_in_use(dir: &Path, cores: u16) -> Result<Vec<PathBuf>, DriveError> {
    let (mut homes, mut missing) = (Vec::new(), Vec::new());
    for (name, _) in sites(dir, cores).parts() {
        let link = current_path(dir, cores, &name);
        let Ok(target) = link.read_link() else { continue };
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

fn read_boot(dir: &Path) -> Option<u64> {
    let (mut file, mut boot, mut crc) = (File::open(dir.join(LAST_BOOT)).ok()?, [0; 8], [0; 4]);
    file.read_exact(&mut boot).and_then(|()| file.read_exact(&mut crc)).ok()?;
    (crc32c::crc32c(&boot) == u32::from_le_bytes(crc)).then(|| u64::from_le_bytes(boot))
}

/// Writes in place, which needs no space.
fn write_boot(dir: &Path, boot: u64) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).open(dir.join(LAST_BOOT))?;
    let boot = boot.to_le_bytes();
    file.write_all(&[&boot[..], &crc32c::crc32c(&boot).to_le_bytes()].concat())?;
    file.sync_all()
}
