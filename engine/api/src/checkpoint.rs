//! Snapshots that consist of a store's own files. `engine/core/src/owners/apply/disk/FORMAT.md` has the layout.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use super::{DiskResult, SnapshotStream};

/// The magic number and the version.
const START: &[u8; 8] = b"LDCP\x01\0\0\0";
/// The size that marks a directory.
const DIRECTORY: u64 = u64::MAX;
const PIECE_BYTES: u64 = 256 << 10;

/// Turns a directory of checkpoint files or hard links into the result of [`DiskMachine::snapshot`](super::DiskMachine::snapshot).
///
/// Each file is sent up to its present length, and those bytes must not change. **The directory is deleted** with the stream. A crash
/// leaves it behind, so keep checkpoints in a place that your program empties when it starts.
pub fn stream_checkpoint(dir: PathBuf) -> DiskResult<SnapshotStream> {
    let mut checkpoint = Checkpoint { dir, items: Vec::new(), file: None };
    checkpoint.list(Path::new("")).map_err(at(&checkpoint.dir))?;
    // Items are taken from the back: a directory before its contents, and the end marker last.
    checkpoint.items.sort_unstable_by(|a, b| b.cmp(a));
    checkpoint.items.insert(0, (PathBuf::new(), DIRECTORY));
    Ok(Box::new(
        std::iter::once(Ok(START.to_vec())).chain(std::iter::from_fn(move || checkpoint.piece().transpose())),
    ))
}

/// Unpacks the bytes of [`stream_checkpoint`]. Keep one in the group's handle during a load.
#[derive(Debug)]
pub struct CheckpointLoader {
    root: PathBuf,
    /// The directories made so far.
    dirs: Vec<PathBuf>,
    /// The file being written, and the bytes that it lacks.
    file: Option<(File, u64)>,
    has_ended: bool,
}

impl CheckpointLoader {
    /// Unpacks into `dir`, which must be empty or missing.
    pub fn new(dir: PathBuf) -> CheckpointLoader {
        CheckpointLoader { root: dir, dirs: Vec::new(), file: None, has_ended: false }
    }

    /// Implements [`DiskMachine::load`](super::DiskMachine::load).
    pub fn load(&mut self, bytes: &[u8]) -> DiskResult<usize> {
        Ok(self.unpack(bytes).map_err(at(&self.root))?)
    }

    /// Checks that the checkpoint is complete, and makes it durable. The store can then open or ingest the files.
    pub fn finish(self) -> DiskResult<()> {
        if !self.has_ended {
            return Err(at(&self.root)(io::ErrorKind::UnexpectedEof.into()).into());
        }
        for dir in self.dirs.iter().chain([&self.root.join("..")]) {
            File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))?;
        }
        Ok(())
    }

    fn unpack(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.has_ended {
            return Err(io::Error::other("there is data after its end"));
        }
        if self.dirs.is_empty() {
            let Some(start) = bytes.first_chunk() else { return Ok(0) };
            if start != START {
                return Err(io::Error::other("its format is unknown: run the same program on all nodes"));
            }
            fs::create_dir_all(&self.root)?;
            self.dirs.push(self.root.clone());
            return Ok(START.len());
        }
        let used = match &mut self.file {
            None => self.begin_item(bytes)?,
            Some((file, left)) => {
                let used = (*left).min(bytes.len() as u64);
                file.write_all(&bytes[..used as usize])?;
                *left -= used;
                used as usize
            }
        };
        if let Some((file, _)) = self.file.take_if(|(_, left)| *left == 0) {
            file.sync_all()?;
        }
        Ok(used)
    }

    fn begin_item(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some((&[size @ .., low, high], rest)) = bytes.split_first_chunk::<10>() else { return Ok(0) };
        let Some(name) = rest.get(..u16::from_le_bytes([low, high]).into()) else { return Ok(0) };
        let relative = Path::new(OsStr::from_bytes(name));
        if !relative.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other(format!("the name {relative:?} leads outside it")));
        }
        let path = self.root.join(relative);
        match u64::from_le_bytes(size) {
            _ if name.is_empty() => self.has_ended = true,
            DIRECTORY => {
                fs::create_dir(&path)?;
                self.dirs.push(path);
            }
            size => self.file = Some((File::create_new(path)?, size)),
        }
        Ok(10 + name.len())
    }
}

struct Checkpoint {
    dir: PathBuf,
    /// The relative names and the sizes of what remains to be sent.
    items: Vec<(PathBuf, u64)>,
    file: Option<io::Take<File>>,
}

impl Checkpoint {
    fn list(&mut self, relative: &Path) -> io::Result<()> {
        for entry in fs::read_dir(self.dir.join(relative))? {
            let name = relative.join(entry?.file_name());
            let metadata = fs::metadata(self.dir.join(&name))?;
            if metadata.is_dir() {
                self.list(&name)?;
            }
            self.items.push((name, if metadata.is_dir() { DIRECTORY } else { metadata.len() }));
        }
        Ok(())
    }

    fn piece(&mut self) -> DiskResult<Option<Vec<u8>>> {
        if let Some(file) = self.file.as_mut().filter(|file| file.limit() > 0) {
            let mut piece = vec![0; file.limit().min(PIECE_BYTES) as usize];
            file.read_exact(&mut piece).map_err(at(&self.dir))?;
            return Ok(Some(piece));
        }
        let Some((name, size)) = self.items.pop() else { return Ok(None) };
        if size != DIRECTORY {
            let path = self.dir.join(&name);
            self.file = Some(File::open(&path).map_err(at(&path))?.take(size));
        }
        let name = name.as_os_str().as_bytes();
        Ok(Some([&size.to_le_bytes()[..], &u16::try_from(name.len())?.to_le_bytes(), name].concat()))
    }
}

impl Drop for Checkpoint {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot delete a checkpoint");
        }
    }
}

/// Keeps the error's kind, by which the engine recognises a full disk.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("checkpoint {}: {error}", path.display()))
}
