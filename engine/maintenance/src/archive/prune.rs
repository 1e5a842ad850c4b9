//! Removing backups, and the files that none needs.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::directory::{
    Lock, TEMPORARY, all_series, manifest_numbers, manifest_path, names_in, remove, series_path, sync,
};
use super::error::ArchiveError;
use super::manifest::{BackupInfo, Completeness, Manifest};
use super::piece::Piece;
use super::upkeep::{BadFile, Listing, check_backups, list, needs};

/// What [`prune_with`] removes. The default is only the files that no backup will use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PruneOptions {
    /// Removes older backups as [`prune`] does.
    pub keep: Option<NonZeroUsize>,
    /// Removes the backups with these numbers, even damaged ones, and those that `keep` would spare.
    pub drop: Vec<u64>,
    /// Also removes what an interrupted backup has left for the next one.
    pub removes_leftovers: bool,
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

/// Keeps the newest `keep` backups of each cluster; one that was created again with the same id counts as another. A partial backup
/// displaces no complete one, and the last complete one before each recovery stays too. Removes the others, and every file that no
/// remaining backup needs, except those that an interrupted backup has finished since the newest one.
/// It first verifies the backups that it keeps, and calls `progress` as [`verify`](super::verify) does. If it is interrupted, every backup
/// that is still listed has all its files.
///
/// # Errors
/// [`ArchiveError::BadFile`] if a backup to keep is damaged, or a manifest cannot be read. Nothing was removed then.
pub fn prune(
    dir: &Path,
    keep: NonZeroUsize,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Pruned, ArchiveError> {
    prune_with(dir, &PruneOptions { keep: Some(keep), ..PruneOptions::default() }, progress)
}

/// As [`prune`], with more choices.
///
/// # Errors
/// Also [`ArchiveError::NoSuchBackup`].
pub fn prune_with(
    dir: &Path,
    options: &PruneOptions,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Pruned, ArchiveError> {
    let all = manifest_numbers(dir)?;
    if all.is_empty() && (!options.removes_leftovers || all_series(dir)?.is_empty()) {
        return Err(ArchiveError::Empty { dir: dir.to_owned() });
    }
    if let Some(&number) = options.drop.iter().find(|number| !all.contains(number)) {
        return Err(ArchiveError::NoSuchBackup { dir: dir.to_owned(), number });
    }
    let _lock = Lock::for_pruning(dir)?;
    let Listing { backups, mut bad_files } = list(dir)?;
    bad_files.retain(|bad| bad.spoils.iter().all(|number| !options.drop.contains(number)));
    let others: Vec<_> = backups.iter().filter(|backup| !options.drop.contains(&backup.number)).collect();
    let is_kept = |backup: &BackupInfo| {
        !options.drop.contains(&backup.number)
            && options.keep.is_none_or(|keep| !is_displaced(backup, &others, keep))
    };
    let (kept, removed): (Vec<_>, Vec<_>) = backups.iter().cloned().partition(is_kept);
    let numbers: Vec<u64> = kept.iter().map(|backup| backup.number).collect();
    if options.keep.is_some() || !removed.is_empty() {
        bad_files.extend(check_backups(dir, &numbers, progress).bad_files);
    }
    refuse_damage(bad_files)?;
    let mut gone = manifest_numbers(dir)?.into_iter().filter(|number| !numbers.contains(number));
    // The files of a removed backup are no leftovers, even if it was the newest.
    let newest = all.last().and_then(|number| written(&manifest_path(dir, *number)));
    gone.try_for_each(|number| remove(&manifest_path(dir, number)))?;
    // No manifest may return after a crash once its files are gone.
    sync(dir)?;
    let mut files = unneeded(dir)?;
    files.retain(|(path, _)| options.removes_leftovers || is_temporary(path) || written(path) <= newest);
    files.iter().try_for_each(|(path, _)| remove(path))?;
    remove_unused_series(dir, &numbers)?;
    Ok(Pruned { kept, removed, files: files.len() as u64, bytes: files.iter().map(|(_, bytes)| bytes).sum() })
}

/// Removes all files that no backup needs, if they have more than `bytes_min`. Returns whether it did.
pub(crate) fn free_leftovers(dir: &Path, bytes_min: u64) -> Result<bool, ArchiveError> {
    let _lock = Lock::for_writing(dir)?;
    let files = unneeded(dir)?;
    let is_worth_it = files.iter().map(|(_, bytes)| bytes).sum::<u64>() > bytes_min;
    files.iter().filter(|_| is_worth_it).try_for_each(|(path, _)| remove(path)).map(|()| is_worth_it)
}

/// Whether `keep` later backups are at least as good, and one of them has its history too. Nodes that were left out may be stale.
fn is_displaced(backup: &BackupInfo, others: &[&BackupInfo], keep: NonZeroUsize) -> bool {
    let has_history = |other: &BackupInfo| {
        other.has_cluster_of(backup) && other.recoveries.last() == backup.recoveries.last()
    };
    let is_partial = backup.completeness == Completeness::Partial;
    let mut later = others.iter().filter(|other| {
        other.number > backup.number
            && (backup.is_left_out || !other.is_left_out)
            && (has_history(other) || other.is_recovered_from(backup))
            && (is_partial || other.completeness != Completeness::Partial)
    });
    let is_as_sure = |other: &BackupInfo| {
        backup.completeness != Completeness::Keys || other.completeness == Completeness::Keys
    };
    later.clone().count() >= keep.get()
        && (is_partial || later.any(|other| has_history(other) && is_as_sure(other)))
}

fn refuse_damage(bad_files: Vec<BadFile>) -> Result<(), ArchiveError> {
    bad_files.into_iter().next().map_or(Ok(()), |BadFile { path, flaw, .. }| Err(flaw.at(&path)))
}

/// The data files that no manifest lists, with their sizes.
fn unneeded(dir: &Path) -> Result<Vec<(PathBuf, u64)>, ArchiveError> {
    let (manifests, needed) = needs(dir, &manifest_numbers(dir)?);
    refuse_damage(manifests.bad_files)?;
    let mut files = Vec::new();
    for (cluster, series) in all_series(dir)? {
        let folder = series_path(dir, cluster, series);
        for name in names_in(&folder)? {
            let path = folder.join(&name);
            if (is_temporary(&path) || Piece::parse(&name, 0).is_some()) && !needed.contains_key(&path) {
                let bytes = path.metadata().map_or(0, |file| file.len());
                files.push((path, bytes));
            }
        }
    }
    Ok(files)
}

/// Removes the folders that none of these backups is in, and that have only empty marks left.
fn remove_unused_series(dir: &Path, numbers: &[u64]) -> Result<(), ArchiveError> {
    let read = |number: &u64| Manifest::read(&manifest_path(dir, *number), *number).ok();
    let used: Vec<_> =
        numbers.iter().filter_map(read).map(|(manifest, _)| (manifest.cluster, manifest.series)).collect();
    for (cluster, series) in all_series(dir)?.into_iter().filter(|series| !used.contains(series)) {
        let folder = series_path(dir, cluster, series);
        let names = names_in(&folder)?;
        if names.iter().all(|name| name.ends_with(".run") || name.ends_with(".node")) {
            names.iter().try_for_each(|name| remove(&folder.join(name)))?;
            // An empty folder does no harm.
            let _ = std::fs::remove_dir(folder);
        }
    }
    Ok(())
}

fn is_temporary(path: &Path) -> bool {
    path.to_string_lossy().ends_with(TEMPORARY)
}

fn written(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|file| file.modified()).ok()
}
