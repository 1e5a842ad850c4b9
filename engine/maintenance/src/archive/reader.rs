//! Reading one backup.

use std::path::{Path, PathBuf};

use super::check::check_piece;
use super::directory::{Lock, manifest_numbers, manifest_path, series_path};
use super::entries::EntriesReader;
use super::error::ArchiveError;
use super::manifest::{BackupInfo, GroupBackup, Manifest};
use super::piece::{GroupKey, Piece};
use super::state::StateReader;

/// An open backup. The directory cannot be pruned meanwhile.
pub struct Reader {
    folder: PathBuf,
    manifest: Manifest,
    info: BackupInfo,
    _lock: Lock,
}

impl Reader {
    /// Opens the backup with this number, or else the newest one. The directory must then have backups of one cluster only.
    pub fn open(dir: &Path, number: Option<u64>) -> Result<Reader, ArchiveError> {
        let lock = Lock::for_reading(dir)?;
        let numbers = manifest_numbers(dir)?;
        let newest = *numbers.last().ok_or_else(|| ArchiveError::Empty { dir: dir.to_owned() })?;
        let chosen = number.unwrap_or(newest);
        if !numbers.contains(&chosen) {
            return Err(ArchiveError::NoSuchBackup { dir: dir.to_owned(), number: chosen });
        }
        let path = manifest_path(dir, chosen);
        let (manifest, info) = Manifest::read(&path, chosen).map_err(|flaw| flaw.at(&path))?;
        let is_foreign = |other: &u64| {
            Manifest::read(&manifest_path(dir, *other), *other)
                .is_ok_and(|(_, other)| (other.cluster, other.history) != (info.cluster, info.history))
        };
        if number.is_none() && numbers.iter().any(is_foreign) {
            return Err(ArchiveError::SeveralClusters { dir: dir.to_owned() });
        }
        Ok(Reader {
            folder: series_path(dir, manifest.cluster, manifest.series),
            manifest,
            info,
            _lock: lock,
        })
    }

    /// The backup.
    pub fn info(&self) -> &BackupInfo {
        &self.info
    }

    /// Its groups, ascending by id.
    pub fn groups(&self) -> &[GroupBackup] {
        &self.manifest.groups
    }

    /// The file of a piece. That of a snapshot is an ordinary snapshot file.
    pub fn path(&self, key: &GroupKey, piece: &Piece) -> PathBuf {
        self.folder.join(piece.name(key.owner()))
    }

    /// Reads a piece in full and verifies it.
    pub fn check(&self, key: &GroupKey, piece: &Piece) -> Result<(), ArchiveError> {
        let path = self.path(key, piece);
        check_piece(&path, key.group, *piece).map_err(|flaw| flaw.at(&path))
    }

    /// Opens a snapshot.
    #[doc(hidden)]
    pub fn snapshot(&self, key: &GroupKey, base: &Piece) -> Result<StateReader, ArchiveError> {
        let path = self.path(key, base);
        StateReader::open(&path, key.group, *base).map_err(|flaw| flaw.at(&path))
    }

    /// Opens a run of entries.
    pub fn entries(&self, key: &GroupKey, run: &Piece) -> Result<EntriesReader, ArchiveError> {
        let path = self.path(key, run);
        EntriesReader::open(&path, key.group, *run).map_err(|flaw| flaw.at(&path))
    }
}
