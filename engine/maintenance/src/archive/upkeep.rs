//! Listing and verifying the backups of a directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;

use super::check::check_piece;
use super::directory::{Lock, manifest_numbers, manifest_path, series_path};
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
    Ok(check_backups(dir, &numbers, progress))
}

/// A data file, and the backups that need it.
pub(super) struct Need {
    group: GroupId,
    piece: Piece,
    backups: Vec<u64>,
}

fn read_manifest(dir: &Path, number: u64) -> Result<(Manifest, BackupInfo), BadFile> {
    let path = manifest_path(dir, number);
    Manifest::read(&path, number).map_err(|flaw| BadFile { path, flaw, spoils: vec![number] })
}

/// Reads the manifests of these backups, and lists the files that they need.
pub(super) fn needs(dir: &Path, numbers: &[u64]) -> (Verified, BTreeMap<PathBuf, Need>) {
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
    (verified, needed)
}

/// Reads each file of these backups once.
pub(super) fn check_backups(dir: &Path, numbers: &[u64], progress: &mut dyn FnMut(u64, u64)) -> Verified {
    let (mut verified, needed) = needs(dir, numbers);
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
    verified
}
