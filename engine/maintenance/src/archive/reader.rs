//! Reading one backup.

use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;

use super::check::{check_piece, describe_snapshot};
use super::directory::{Lock, manifest_numbers, manifest_path, series_path};
use super::entries::EntriesReader;
use super::error::ArchiveError;
use super::manifest::{BackupInfo, Completeness, GroupBackup, Manifest, Proof};
use super::piece::{GroupKey, Piece};
use super::state::StateReader;
use super::upkeep::list;

/// An open backup. The directory cannot be pruned meanwhile.
pub struct Reader {
    folder: PathBuf,
    manifest: Manifest,
    info: BackupInfo,
    /// In place of a directory: one snapshot file, and the group that it is of.
    lone: Option<(PathBuf, GroupId)>,
    _lock: Option<Lock>,
}

impl Reader {
    /// Opens the backup with this number, or else the newest one. The directory must then have backups of one cluster only.
    ///
    /// A snapshot file opens as a partial backup of a cluster whose only group has that state.
    pub fn open(dir: &Path, number: Option<u64>) -> Result<Reader, ArchiveError> {
        if dir.is_file() {
            return Reader::open_lone(dir);
        }
        let lock = Lock::for_reading(dir)?;
        let numbers = manifest_numbers(dir)?;
        let newest = *numbers.last().ok_or_else(|| ArchiveError::Empty { dir: dir.to_owned() })?;
        let chosen = number.unwrap_or(newest);
        if !numbers.contains(&chosen) {
            return Err(ArchiveError::NoSuchBackup { dir: dir.to_owned(), number: chosen });
        }
        let path = manifest_path(dir, chosen);
        let (manifest, info) = Manifest::read(&path, chosen).map_err(|flaw| flaw.at(&path))?;
        if number.is_none() {
            check_default(dir, &info)?;
        }
        Ok(Reader {
            folder: series_path(dir, manifest.cluster, manifest.series),
            manifest,
            info,
            lone: None,
            _lock: Some(lock),
        })
    }

    fn open_lone(file: &Path) -> Result<Reader, ArchiveError> {
        let (group, piece) = describe_snapshot(file).map_err(|flaw| flaw.at(file))?;
        let lacks = Some(format!("all but the state of group {group}"));
        let manifest = Manifest {
            cluster: 0,
            series: 0,
            history: 0,
            unix_ms: 0,
            level: 0,
            configured_groups: 1,
            groups: vec![GroupBackup {
                key: GroupKey { group: GroupId(1), origin: Vec::new() },
                pieces: vec![piece],
            }],
            proof: Proof { completeness: Completeness::Partial, lacks, ..Proof::default() },
        };
        let (manifest, info) = Manifest::decode(&manifest.encode(), 0).map_err(|flaw| flaw.at(file))?;
        Ok(Reader {
            folder: PathBuf::new(),
            manifest,
            info,
            lone: Some((file.to_owned(), group)),
            _lock: None,
        })
    }

    /// The group that the files of `key` name.
    fn stored_group(&self, key: &GroupKey) -> GroupId {
        self.lone.as_ref().map_or(key.group, |(_, group)| *group)
    }

    /// The backup.
    pub fn info(&self) -> &BackupInfo {
        &self.info
    }

    /// Its groups, ascending by id.
    pub fn groups(&self) -> &[GroupBackup] {
        &self.manifest.groups
    }

    /// The keys or slots that a group had at the cut, from feature level 7 on.
    #[doc(hidden)]
    pub fn span(&self, group: GroupId) -> Option<&crate::wire::maintenance::common::Span> {
        self.manifest.proof.spans.get(&group)
    }

    /// The file of a piece. That of a snapshot is an ordinary snapshot file.
    pub fn path(&self, key: &GroupKey, piece: &Piece) -> PathBuf {
        self.lone.as_ref().map_or_else(|| self.folder.join(piece.name(key.owner())), |(file, _)| file.clone())
    }

    /// Reads a piece in full and verifies it.
    pub fn check(&self, key: &GroupKey, piece: &Piece) -> Result<(), ArchiveError> {
        let path = self.path(key, piece);
        check_piece(&path, self.stored_group(key), *piece).map_err(|flaw| flaw.at(&path))
    }

    /// Opens a snapshot.
    #[doc(hidden)]
    pub fn snapshot(&self, key: &GroupKey, base: &Piece) -> Result<StateReader, ArchiveError> {
        let path = self.path(key, base);
        StateReader::open(&path, self.stored_group(key), *base).map_err(|flaw| flaw.at(&path))
    }

    /// Opens a run of entries.
    pub fn entries(&self, key: &GroupKey, run: &Piece) -> Result<EntriesReader, ArchiveError> {
        let path = self.path(key, run);
        EntriesReader::open(&path, key.group, *run).map_err(|flaw| flaw.at(&path))
    }
}

/// Checks that the newest backup is beyond doubt the one to restore.
fn check_default(dir: &Path, newest: &BackupInfo) -> Result<(), ArchiveError> {
    let (others, dir) = (list(dir)?.backups, dir.to_owned());
    let why = if others.iter().any(|other| !other.has_cluster_of(newest)) {
        return Err(ArchiveError::SeveralClusters { dir });
    } else if newest.completeness == Completeness::Partial {
        "it is partial"
    } else if (newest.is_left_out && others.len() > 1)
        || others.iter().any(|other| other.is_recovered_from(newest))
    {
        "it is of nodes that a recovery has left out"
    } else {
        return Ok(());
    };
    Err(ArchiveError::NewestIsDoubtful { dir, number: newest.number, why })
}
