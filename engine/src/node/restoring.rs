//! Creating a data directory for a restore.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use logdrive_wal::Disk;

use super::directory::{FIRST_FILES, is_unused, write_first_files};
use super::files::Files;
use super::manifest::{COPIES, Copies, CoreFiles, Manifest};
use super::program::PROGRAM;
use super::restore_mark::{RESTORED, RESTORING, read_fingerprint};
use super::{LEVEL_MAX, NodeError, Start};
use crate::wire::program::Agreement;

/// A locked directory that a restore is filling. No node starts from it before [`Restoring::finish`].
pub(crate) struct Restoring<D: Disk> {
    dir: PathBuf,
    files: Files<D>,
}

impl<D: Disk> Restoring<D> {
    /// Marks an empty directory, or empties one whose restore was interrupted. `None` if this very restore has finished there, and the node
    /// has not started since. `remove_dir` also follows a link to another drive.
    pub(crate) fn begin(
        dir: &Path,
        disk: D,
        start: &Start<'_>,
        fingerprint: u64,
        remove_dir: impl Fn(&Path) -> io::Result<()>,
    ) -> Result<Option<Restoring<D>>, NodeError> {
        let mut files = Files::new(disk);
        let mut names = names_in(dir)?;
        if names.iter().any(|name| name == RESTORED.name) {
            let is_same = read_fingerprint(&mut files, &names)? == Some(fingerprint);
            if is_same && is_unused(&mut files, start) {
                return sync(dir).map(|()| None);
            }
        }
        let is_repeated = names.iter().any(|name| name == RESTORING.name);
        names.retain(|name| {
            ![RESTORING.name, RESTORING.temporary, "LOCK", "lost+found"].contains(&name.as_str())
        });
        if let Some(found) = names.iter().find(|name| !is_repeated || !is_written_by_restore(name)) {
            let is_node = !is_repeated && names.iter().any(|name| name == "identity");
            let found = if is_node { "a node's data" } else { found };
            return Err(NodeError::NotEmpty { dir: files.root(), found: found.to_owned() });
        }
        for path in names.iter().map(|name| dir.join(name)) {
            let removed = if path.is_file() { std::fs::remove_file(&path) } else { remove_dir(&path) };
            removed.map_err(failed("cannot remove", &path))?;
        }
        files.write(&RESTORING, &fingerprint.to_le_bytes())?;
        Ok(Some(Restoring { dir: dir.to_owned(), files }))
    }

    /// Makes all files on the directory's file systems durable, and lets the node start. Its logs must be closed.
    pub(crate) fn finish(
        mut self,
        start: &Start<'_>,
        cores: Vec<CoreFiles>,
        program: Option<Agreement>,
    ) -> Result<(), NodeError> {
        let dir = &self.dir;
        if let Some(program) = program {
            // A hold concerned the old cluster's nodes.
            self.files.write(&PROGRAM, &Agreement { holds: 0, ..program }.encode())?;
        }
        write_first_files(&mut self.files, start, LEVEL_MAX)?;
        Copies::default()
            .save(&mut self.files, &Manifest { is_restored: true, cores, ..Manifest::default() })?;
        // One call is much cheaper than a sync of each group's snapshot.
        let links = names_in(dir)?.into_iter().map(|name| dir.join(name)).filter(|path| path.is_symlink());
        for dir in links.chain([dir.clone()]) {
            let synced = File::open(&dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
            synced.map_err(failed("cannot sync", &dir))?;
        }
        let renamed = std::fs::rename(dir.join(RESTORING.name), dir.join(RESTORED.name));
        renamed.map_err(failed("cannot rename a file in", dir))?;
        sync(dir)
    }
}

fn is_written_by_restore(name: &str) -> bool {
    let core = name.strip_prefix("core-").or_else(|| name.strip_prefix("snapshots-"));
    core.is_some_and(|core| core.parse::<u16>().is_ok())
        || FIRST_FILES
            .into_iter()
            .chain(&COPIES)
            .chain([&PROGRAM])
            .any(|format| name == format.name || name == format.temporary)
}

/// The names of files and subdirectories, sorted.
fn names_in(dir: &Path) -> Result<Vec<String>, NodeError> {
    let name = |entry: io::Result<std::fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names = std::fs::read_dir(dir).and_then(|entries| entries.map(name).collect());
    let mut names: Vec<String> = names.map_err(failed("cannot list", dir))?;
    names.sort_unstable();
    Ok(names)
}

fn sync(dir: &Path) -> Result<(), NodeError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("cannot sync", dir))
}

fn failed<'p>(doing: &'static str, path: &'p Path) -> impl FnOnce(io::Error) -> NodeError + 'p {
    move |error| NodeError::Io { doing, dir: path.to_owned(), error }
}
