//! Adding a backup to a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File};
use std::io::{BufWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use logdrive_shard::{GroupId, LogEnd, Term};

use super::check::{check_piece, check_snapshot};
use super::directory::{
    Lock, TEMPORARY, all_series, manifest_numbers, manifest_path, names_in, remove, run_name, series_path,
    sync, touch, witness_name,
};
use super::entries::{EntriesReader, encode_head, encode_header};
use super::error::{ArchiveError, failed};
use super::manifest::{BackupInfo, GroupBackup, Manifest, Proof};
use super::piece::{GroupKey, Owner, Piece, best_chain, check_chain};
use crate::snapshot::offline::Depth;
use crate::wire::EntryKind;

/// Finished files get their names in batches of this many files or bytes. A killed backup copies at most one batch again.
const BATCH_FILES_MAX: usize = 1024;
const BATCH_BYTES_MAX: u64 = 64 << 20;
/// A larger batch syncs the whole file system once. That also waits for the writes of other programs.
const SYNCS_MAX: usize = 64;
/// A group's chain ends in at most two runs that are shorter than this.
const SHORT_RUN_BYTES: u64 = 32 << 20;
const BUFFER_BYTES: usize = 64 << 10;
/// The disk begins to write a file in pieces of this size, while the next ones are fetched.
const WRITE_BACK_BYTES: u64 = 8 << 20;

/// The cluster that a backup is taken of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Its id.
    pub cluster: u64,
    /// The ids of its nodes' data directories. They tell it from an earlier cluster with the same id.
    pub incarnations: Vec<u64>,
    /// The ids of its nodes' processes. If all are new, the nodes may have gone back to copies of their directories. They would repeat
    /// indexes and terms with other data, so no earlier file is reused.
    pub runs: Vec<u64>,
    /// Its feature level.
    pub level: u16,
    /// Its number of configured groups.
    pub configured_groups: u64,
}

/// Writes one backup. If it is dropped before [`Writer::finish`], the next one reuses the finished files.
pub struct Writer {
    dir: PathBuf,
    /// The folder of the data files.
    folder: PathBuf,
    source: Source,
    series: u64,
    history: u64,
    is_durable: bool,
    pieces: BTreeMap<Owner, Vec<Piece>>,
    /// The pieces that this writer has written or read in full.
    intact: BTreeSet<(Owner, Piece)>,
    /// Those of them that the directory did not have before.
    added: BTreeSet<(Owner, Piece)>,
    proof: Proof,
    /// Finished files that still have their temporary names, with the names that they will get.
    batch: Vec<(PathBuf, String)>,
    batch_bytes: u64,
    files_begun: u64,
    groups: BTreeMap<GroupId, GroupBackup>,
    _lock: Lock,
}

impl Writer {
    /// Creates the directory if needed, locks it, and removes half-written files.
    pub fn open(dir: &Path, source: Source) -> Result<Writer, ArchiveError> {
        // A backup holds all the data, so other users get no access.
        let create =
            |dir| DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed("create", dir));
        create(dir)?;
        let lock = Lock::for_writing(dir)?;
        touch(&dir.join("read.lock"))?;
        let series = choose_series(dir, &source)?;
        let history = find_history(dir, &source)?.unwrap_or(series);
        let folder = series_path(dir, source.cluster, series);
        create(&folder)?;
        for run in &source.runs {
            touch(&folder.join(run_name(*run)))?;
        }
        for incarnation in &source.incarnations {
            touch(&folder.join(witness_name(*incarnation)))?;
        }
        Ok(Writer {
            dir: dir.to_owned(),
            pieces: find_pieces(&folder)?,
            folder,
            source,
            series,
            history,
            is_durable: true,
            intact: BTreeSet::new(),
            added: BTreeSet::new(),
            proof: Proof::default(),
            batch: Vec::new(),
            batch_bytes: 0,
            files_begun: 0,
            groups: BTreeMap::new(),
            _lock: lock,
        })
    }

    /// Never syncs. For simulations.
    #[must_use]
    pub fn without_syncs(mut self) -> Writer {
        self.is_durable = false;
        self
    }

    /// The chain of stored pieces that comes closest to `cut`; empty if there is none. It reads them, and leaves out damaged ones.
    ///
    /// Unless the chain ends at `cut`, the caller must confirm that the group's history contains its last entry.
    pub fn held(&mut self, key: &GroupKey, cut: LogEnd) -> Vec<Piece> {
        let owner = key.owner();
        let Some(pieces) = self.pieces.get_mut(&owner) else { return Vec::new() };
        loop {
            let chain = best_chain(key, pieces, cut);
            let mut unread = chain.iter().filter(|piece| self.intact.insert((owner, **piece)));
            let damaged = unread.find(|piece| {
                let path = self.folder.join(piece.name(owner));
                let checked = check_piece(&path, key.group, **piece);
                checked.inspect_err(|flaw| tracing::warn!(?path, %flaw, "cannot reuse a file")).is_err()
            });
            let Some(damaged) = damaged else { return chain };
            self.intact.remove(&(owner, *damaged));
            pieces.retain(|piece| piece != damaged);
        }
    }

    /// Begins a snapshot. Any number of files may be open at once.
    pub fn begin_snapshot(&mut self, key: &GroupKey) -> Result<SnapshotFile, ArchiveError> {
        Ok(SnapshotFile(self.begin(key)?))
    }

    /// Verifies the snapshot in full and keeps it. [`ArchiveError::BadFile`] means that its source sent damaged bytes.
    pub fn end_snapshot(&mut self, SnapshotFile(mut output): SnapshotFile) -> Result<Piece, ArchiveError> {
        output.flush()?;
        let end = check_snapshot(&output.path, output.owner.group, Depth::All);
        let end = end.map_err(|flaw| flaw.at(&output.path))?;
        self.keep(output, None, end)
    }

    /// Begins a run of the entries that follow `after`, which is zero at the start of a log.
    pub fn begin_entries(&mut self, key: &GroupKey, after: LogEnd) -> Result<EntriesFile, ArchiveError> {
        let mut output = self.begin(key)?;
        output.write(&encode_header(key.group, after))?;
        Ok(EntriesFile { output, after, end: after })
    }

    /// Keeps the run, which must have at least one entry.
    pub fn end_entries(&mut self, file: EntriesFile) -> Result<Piece, ArchiveError> {
        let EntriesFile { mut output, after, end } = file;
        if after == end {
            return Err(ArchiveError::BadPieces { group: output.owner.group, what: "a run has no entries" });
        }
        output.flush()?;
        self.keep(output, Some(after), end)
    }

    /// Puts a group into the backup, in place of an earlier one with its id. The last piece ends at the cut.
    pub fn add_group(&mut self, key: GroupKey, pieces: Vec<Piece>) -> Result<(), ArchiveError> {
        let bad = |what| ArchiveError::BadPieces { group: key.group, what };
        check_chain(&key, &pieces).map_err(bad)?;
        if !pieces.iter().all(|piece| self.intact.contains(&(key.owner(), *piece))) {
            return Err(bad("a piece is not in the directory"));
        }
        self.groups.insert(key.group, GroupBackup { key, pieces });
        Ok(())
    }

    /// Joins the short runs at the end of a chain, so that its files do not pile up. The first of them is rewritten only once the others
    /// have a quarter of its size.
    pub(crate) fn join_runs(&mut self, key: &GroupKey, pieces: &mut Vec<Piece>) -> Result<(), ArchiveError> {
        let short = pieces
            .iter()
            .rev()
            .take_while(|piece| piece.after.is_some() && piece.bytes < SHORT_RUN_BYTES)
            .count();
        if short <= 2 {
            return Ok(());
        }
        let first = pieces.len() - short;
        let is_first_spared =
            4 * pieces[first + 1..].iter().map(|piece| piece.bytes).sum::<u64>() < pieces[first].bytes;
        let runs = pieces.split_off(first + usize::from(is_first_spared));
        let mut joined = self.begin_entries(key, runs[0].after.unwrap_or_default())?;
        for run in runs {
            let name = run.name(key.owner());
            let unnamed = self.batch.iter().find(|(_, next)| *next == name);
            let path = unnamed.map_or_else(|| self.folder.join(&name), |(path, _)| path.clone());
            let mut entries = EntriesReader::open(&path, key.group, run).map_err(|flaw| flaw.at(&path))?;
            while let Some(entry) = entries.next_entry()? {
                joined.push(entry.kind, entry.position.term, entry.payload)?;
            }
        }
        pieces.push(self.end_entries(joined)?);
        Ok(())
    }

    /// Makes the finished files available to the next backup, even if this process is killed.
    pub fn checkpoint(&mut self) -> Result<(), ArchiveError> {
        self.name_batch()
    }

    /// Notes what was found at the cut. After an upgrade during the copy, an older build must refuse the backup.
    pub(crate) fn describe_cut(&mut self, level: u16, proof: Proof) {
        (self.source.level, self.proof) = (self.source.level.max(level), proof);
    }

    /// Makes all files durable, and then writes the manifest. `unix_ms` is the time of the cut.
    pub fn finish(mut self, unix_ms: u64) -> Result<BackupInfo, ArchiveError> {
        let Source { cluster, level, configured_groups, .. } = self.source;
        let groups = std::mem::take(&mut self.groups).into_values().collect();
        let manifest = Manifest {
            cluster,
            series: self.series,
            history: self.history,
            unix_ms,
            level,
            configured_groups,
            groups,
            proof: std::mem::take(&mut self.proof),
        };
        manifest.check().map_err(|(group, what)| ArchiveError::BadPieces { group, what })?;
        self.name_batch()?;
        self.sync(&self.folder)?;
        self.sync(&self.dir)?;

        let number = manifest_numbers(&self.dir)?.last().map_or(1, |last| last + 1);
        let (path, bytes) = (manifest_path(&self.dir, number), manifest.encode());
        let (_, info) = Manifest::decode(&bytes, number).map_err(|flaw| flaw.at(&path))?;
        let temporary = self.dir.join(format!("manifest{TEMPORARY}"));
        std::fs::write(&temporary, bytes).map_err(failed("write", &temporary))?;
        self.sync(&temporary)?;
        std::fs::rename(&temporary, &path).map_err(failed("rename", &temporary))?;
        self.sync(&self.dir)?;
        // The directory itself may be new. Its parent need not be readable.
        let _ = self.sync(&self.dir.join(".."));
        self.tidy(&manifest);
        Ok(info)
    }

    /// Removes the new files that the backup has no use for, and the marks of ended processes. What it fails to remove does no harm.
    fn tidy(&mut self, manifest: &Manifest) {
        for GroupBackup { key, pieces } in &manifest.groups {
            pieces.iter().for_each(|piece| _ = self.added.remove(&(key.owner(), *piece)));
        }
        let running: Vec<_> = self.source.runs.iter().map(|run| run_name(*run)).collect();
        let ended = names_in(&self.folder)
            .into_iter()
            .flatten()
            .filter(|name| name.ends_with(".run") && !running.contains(name));
        for name in ended.chain(self.added.iter().map(|(owner, piece)| piece.name(*owner))) {
            let _ = remove(&self.folder.join(name));
        }
    }

    fn begin(&mut self, key: &GroupKey) -> Result<Output, ArchiveError> {
        self.files_begun += 1;
        let path = self.folder.join(format!("{}{TEMPORARY}", self.files_begun));
        let file =
            BufWriter::with_capacity(BUFFER_BYTES, File::create(&path).map_err(failed("create", &path))?);
        Ok(Output { owner: key.owner(), path, file, bytes: 0, crc: 0, is_kept: false })
    }

    fn keep(
        &mut self,
        mut output: Output,
        after: Option<LogEnd>,
        end: LogEnd,
    ) -> Result<Piece, ArchiveError> {
        let (owner, piece) = (output.owner, Piece { after, end, bytes: output.bytes, crc: output.crc });
        if self.intact.insert((owner, piece)) {
            output.is_kept = true;
            self.added.extend((!self.folder.join(piece.name(owner)).exists()).then_some((owner, piece)));
            if self.is_durable && piece.bytes >= BUFFER_BYTES as u64 {
                output.begin_write_back();
            }
            self.pieces.entry(owner).or_default().push(piece);
            self.batch.push((output.path.clone(), piece.name(owner)));
            self.batch_bytes += piece.bytes;
        }
        if self.batch.len() >= BATCH_FILES_MAX || self.batch_bytes >= BATCH_BYTES_MAX {
            self.name_batch()?;
        }
        Ok(piece)
    }

    fn name_batch(&mut self) -> Result<(), ArchiveError> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let named = self.sync_batch(&batch).and_then(|()| {
            batch.iter().try_for_each(|(path, name)| {
                std::fs::rename(path, self.folder.join(name)).map_err(failed("rename", path))
            })
        });
        if named.is_err() {
            // A failed sync is never retried, so no manifest may rely on these files.
            self.intact.clear();
            self.groups.clear();
        }
        named
    }

    fn sync_batch(&self, batch: &[(PathBuf, String)]) -> Result<(), ArchiveError> {
        if batch.len() <= SYNCS_MAX || !self.is_durable {
            return batch.iter().try_for_each(|(path, _)| self.sync(path));
        }
        let synced = File::open(&self.folder).and_then(|folder| Ok(rustix::fs::syncfs(folder)?));
        synced.map_err(failed("sync", &self.folder))
    }

    fn sync(&self, path: &Path) -> Result<(), ArchiveError> {
        if self.is_durable { sync(path) } else { Ok(()) }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Err(error) = self.name_batch() {
            tracing::warn!(%error, "the next backup will copy some files again");
        }
    }
}

/// The series that has seen one of the source's processes, or else a new one.
fn choose_series(dir: &Path, source: &Source) -> Result<u64, ArchiveError> {
    let is_ours = |&(cluster, series): &(u64, u64)| {
        let knows = |run: &u64| series_path(dir, cluster, series).join(run_name(*run)).exists();
        cluster == source.cluster && source.runs.iter().any(knows)
    };
    let found = all_series(dir)?.into_iter().find(is_ours).map(|(_, series)| series);
    Ok(found.or(source.runs.iter().copied().min()).unwrap_or(0))
}

/// The history of the newest backup whose series has seen one of the source's data directories.
fn find_history(dir: &Path, source: &Source) -> Result<Option<u64>, ArchiveError> {
    let read =
        |number| Manifest::read(&manifest_path(dir, number), number).ok().map(|(manifest, _)| manifest);
    let is_ours = |&Manifest { cluster, series, .. }: &Manifest| {
        let knows = |node: &u64| series_path(dir, cluster, series).join(witness_name(*node)).exists();
        cluster == source.cluster && source.incarnations.iter().any(knows)
    };
    Ok(manifest_numbers(dir)?
        .into_iter()
        .rev()
        .filter_map(read)
        .find(is_ours)
        .map(|manifest| manifest.history))
}

/// Lists the finished files, and removes the others.
fn find_pieces(folder: &Path) -> Result<BTreeMap<Owner, Vec<Piece>>, ArchiveError> {
    let mut pieces: BTreeMap<Owner, Vec<Piece>> = BTreeMap::new();
    for name in names_in(folder)? {
        let path = folder.join(&name);
        if name.ends_with(TEMPORARY) {
            remove(&path)?;
        } else if let Some((owner, piece)) =
            path.metadata().ok().and_then(|file| Piece::parse(&name, file.len()))
        {
            pieces.entry(owner).or_default().push(piece);
        }
    }
    Ok(pieces)
}

/// A file under its temporary name. Dropping it removes it.
struct Output {
    owner: Owner,
    path: PathBuf,
    file: BufWriter<File>,
    bytes: u64,
    crc: u32,
    is_kept: bool,
}

impl Output {
    fn write(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        self.file.write_all(bytes).map_err(failed("write", &self.path))?;
        if (self.bytes + bytes.len() as u64) / WRITE_BACK_BYTES > self.bytes / WRITE_BACK_BYTES {
            self.begin_write_back();
        }
        self.bytes += bytes.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        Ok(())
    }

    /// Leaves little to do for the sync, which would otherwise hold up the copy and everything else on that disk.
    fn begin_write_back(&self) {
        // It is only a hint.
        let _ = rustix::fs::fadvise(self.file.get_ref(), 0, None, rustix::fs::Advice::DontNeed);
    }

    fn flush(&mut self) -> Result<(), ArchiveError> {
        self.file.flush().map_err(failed("write", &self.path))
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if !self.is_kept {
            // The next backup removes it otherwise.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// A snapshot that is being written. Dropping it discards it.
pub struct SnapshotFile(Output);

impl SnapshotFile {
    /// Appends bytes of a snapshot file: first the header, then the chunks in order.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ArchiveError> {
        self.0.write(bytes)
    }

    /// The number of bytes so far.
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }
}

/// A run of entries that is being written. Dropping it discards it.
pub struct EntriesFile {
    output: Output,
    after: LogEnd,
    end: LogEnd,
}

impl EntriesFile {
    /// Appends the next entry.
    pub fn push(&mut self, kind: EntryKind, term: Term, payload: &[u8]) -> Result<(), ArchiveError> {
        let bad = |what| ArchiveError::BadPieces { group: self.output.owner.group, what };
        if term < self.end.term.max(Term(1)) {
            return Err(bad("the terms of its entries are out of order"));
        }
        let len = u32::try_from(payload.len()).map_err(|_| bad("an entry is too long"))?;
        self.output.write(&encode_head(kind, term, len))?;
        self.output.write(payload)?;
        self.end = LogEnd { index: self.end.index.next(), term };
        Ok(())
    }

    /// The last entry so far, or the one that the run follows.
    pub fn end(&self) -> LogEnd {
        self.end
    }

    /// The number of bytes so far.
    pub fn bytes(&self) -> u64 {
        self.output.bytes
    }
}
