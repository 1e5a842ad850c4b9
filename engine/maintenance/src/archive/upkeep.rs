//! Listing, verifying and pruning the backups of a directory.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;

use super::check::check_piece;
use super::directory::{
    Lock, TEMPORARY, all_series, manifest_numbers, manifest_path, names_in, remove, series_path, sync,
};
use super::error::{ArchiveError, Flaw};
use super::manifest::{BackupInfo, Manifest};
use super::piece::Piece;

/// The backups of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// Oldest first.
    pub backups: Vec<BackupInfo>,
    /// The manifests that cannot be read.
    pub bad_files: Vec<BadFile>,
}

/// A file that is missing, damaged or of a later version.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BadFile {
    /// The file.
    pub path: PathBuf,
    /// What is wrong with it.
    pub flaw: Flaw,
    /// The numbers of the backups that cannot be restored without it.
    pub spoils: Vec<u64>,
}

/// The result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The backups whose files are all intact, oldest first.
    pub intact: Vec<BackupInfo>,
    /// Every file that a backup needs and that is not intact.
    pub bad_files: Vec<BadFile>,
    /// The number of data files that were checked.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
}

/// The result of [`prune`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The backups that remain, oldest first.
    pub kept: Vec<BackupInfo>,
    /// The backups that were removed.
    pub removed: Vec<BackupInfo>,
    /// The number of data files that were removed.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
}

/// Reads the manifests, and no other file.
///
/// # Errors
/// The directory cannot be listed.
pub fn list(dir: &Path) -> Result<Listing, ArchiveError> {
    let mut listing = Listing::default();
    for number in manifest_numbers(dir)? {
        match read_manifest(dir, number) {
            Ok((_, info)) => listing.backups.push(info),
            Err(bad) => listing.bad_files.push(bad),
        }
    }
    Ok(listing)
}

/// Reads every byte of the backup with this number, or of all backups. `progress` is called with the bytes done and the total.
///
/// # Errors
/// There is no such backup, or the directory is being pruned. Damage is part of the result.
pub fn verify(
    dir: &Path,
    number: Option<u64>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Verified, ArchiveError> {
    let _lock = Lock::for_reading(dir)?;
    let mut numbers = manifest_numbers(dir)?;
    numbers.retain(|found| number.is_none_or(|number| number == *found));
    if numbers.is_empty() {
        let dir = dir.to_owned();
        return Err(match number {
            Some(number) => ArchiveError::NoSuchBackup { dir, number },
            None => ArchiveError::Empty { dir },
        });
    }
    Ok(check_backups(dir, &numbers, progress).0)
}

/// Keeps the newest `keep` backups of each cluster; one that was created again with the same id counts as another. Removes the others,
/// and every file that no remaining backup needs, except those that an interrupted backup has finished since the newest one.
/// It first verifies the backups that it keeps, and calls `progress` as [`verify`] does. If it is interrupted, every backup that is
/// still listed is complete.
///
/// # Errors
/// [`ArchiveError::BadFile`] if a backup to keep is damaged, or a manifest cannot be read. Nothing was removed then.
pub fn prune(
    dir: &Path,
    keep: NonZeroUsize,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Pruned, ArchiveError> {
    if manifest_numbers(dir)?.is_empty() {
        return Err(ArchiveError::Empty { dir: dir.to_owned() });
    }
    let _lock = Lock::for_pruning(dir)?;
    let Listing { backups, bad_files } = list(dir)?;
    let is_kept = |backup: &BackupInfo| {
        let is_newer = |other: &&BackupInfo| {
            (other.cluster, other.history) == (backup.cluster, backup.history) && other.number > backup.number
        };
        backups.iter().filter(is_newer).count() < keep.get()
    };
    let (kept, removed): (Vec<_>, Vec<_>) = backups.iter().cloned().partition(is_kept);
    let numbers: Vec<u64> = kept.iter().map(|backup| backup.number).collect();
    let (verified, needed) = check_backups(dir, &numbers, progress);
    if let Some(BadFile { path, flaw, .. }) = bad_files.into_iter().chain(verified.bad_files).next() {
        return Err(ArchiveError::BadFile { path, flaw });
    }
    removed.iter().try_for_each(|backup| remove(&manifest_path(dir, backup.number)))?;
    // No manifest may return after a crash once its files are gone.
    sync(dir)?;
    let written = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    let newest = numbers.last().and_then(|number| written(&manifest_path(dir, *number)));
    let mut pruned = Pruned { kept, removed, files: 0, bytes: 0 };
    for (cluster, series) in all_series(dir)? {
        let folder = series_path(dir, cluster, series);
        for name in names_in(&folder)? {
            let path = folder.join(&name);
            let is_old = Piece::parse(&name, 0).is_some() && written(&path) <= newest;
            if (name.ends_with(TEMPORARY) || is_old) && !needed.contains_key(&path) {
                pruned.bytes += path.metadata().map_or(0, |file| file.len());
                pruned.files += 1;
                remove(&path)?;
            }
        }
    }
    Ok(pruned)
}

/// A data file, and the backups that need it.
struct Need {
    group: GroupId,
    piece: Piece,
    backups: Vec<u64>,
}

fn read_manifest(dir: &Path, number: u64) -> Result<(Manifest, BackupInfo), BadFile> {
    let path = manifest_path(dir, number);
    Manifest::read(&path, number).map_err(|flaw| BadFile { path, flaw, spoils: vec![number] })
}

/// Reads each file of these backups once.
fn check_backups(
    dir: &Path,
    numbers: &[u64],
    progress: &mut dyn FnMut(u64, u64),
) -> (Verified, BTreeMap<PathBuf, Need>) {
    let (mut verified, mut needed) = (Verified::default(), BTreeMap::new());
    for &number in numbers {
        let Ok((manifest, info)) = read_manifest(dir, number).map_err(|bad| verified.bad_files.push(bad))
        else {
            continue;
        };
        verified.intact.push(info);
        let folder = series_path(dir, manifest.cluster, manifest.series);
        for group in &manifest.groups {
            for &piece in &group.pieces {
                let need = Need { group: group.key.group, piece, backups: Vec::new() };
                needed.entry(folder.join(piece.name(group.key.owner()))).or_insert(need).backups.push(number);
            }
        }
    }
    let total = needed.values().fold(0_u64, |sum, need| sum.saturating_add(need.piece.bytes));
    for (path, need) in &needed {
        if let Err(flaw) = check_piece(path, need.group, need.piece) {
            verified.intact.retain(|backup| !need.backups.contains(&backup.number));
            verified.bad_files.push(BadFile { path: path.clone(), flaw, spoils: need.backups.clone() });
        }
        verified.files += 1;
        verified.bytes = verified.bytes.saturating_add(need.piece.bytes);
        progress(verified.bytes, total);
    }
    (verified, needed)
}
