//! A directory as a disk that cannot change it.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::io::{pread, retry_on_intr};

use crate::buffer::{ALIGNMENT, Buffer};
use crate::disk::{Completion, Disk, DiskError, Done, FileId, Op, Token};

/// It takes no lock and keeps no file open, and every operation blocks.
pub(super) struct ReadOnlyDisk {
    directory: PathBuf,
    /// By file id.
    names: Vec<String>,
    complete: Vec<Completion>,
}

impl ReadOnlyDisk {
    pub(super) fn new(directory: &Path) -> ReadOnlyDisk {
        ReadOnlyDisk { directory: directory.to_owned(), names: Vec::new(), complete: Vec::new() }
    }

    /// Avoids the page cache if it can: cached pages would slow down the log's direct writes.
    fn read(&self, name: &str, offset: u64, out: &mut [u8]) -> io::Result<Done> {
        let mut read = |flags| {
            let file = File::options().read(true).custom_flags(flags).open(self.directory.join(name))?;
            let mut done = 0;
            while done < out.len() && done.is_multiple_of(ALIGNMENT) {
                match retry_on_intr(|| pread(&file, &mut out[done..], offset + done as u64))? {
                    0 => break,
                    count => done += count,
                }
            }
            Ok(Done::Transferred(done as u32))
        };
        read(libc::O_DIRECT).or_else(|error: io::Error| match error.raw_os_error() {
            Some(libc::EINVAL) => read(0),
            _ => Err(error),
        })
    }
}

impl crate::Buggify for ReadOnlyDisk {}

impl Disk for ReadOnlyDisk {
    fn submit(&mut self, token: Token, op: Op) {
        let failed = |op, name: &str, offset, error: io::Error| DiskError {
            op,
            name: name.to_owned(),
            offset,
            errno: error.raw_os_error().unwrap_or(libc::EIO),
        };
        let refused = || Err(failed("change", ".", None, io::Error::from_raw_os_error(libc::EROFS)));
        let (result, buffer) = match op {
            Op::List => (crate::ring::list(&self.directory), None),
            Op::Open { name, .. } => {
                let (file, found) = (FileId(self.names.len() as u32), self.directory.join(&name).metadata());
                let found = found.map_err(|error| failed("open", &name, None, error));
                self.names.push(name);
                (found.map(|found| Done::Opened { file, len: found.len() }), None)
            }
            Op::Read { file, offset, mut buffer, len } => {
                let name = &self.names[file.0 as usize];
                let read = self.read(name, offset, &mut buffer.as_mut_slice()[..len as usize]);
                (read.map_err(|error| failed("read", name, Some(offset), error)), Some(buffer))
            }
            Op::Close { .. } => (Ok(Done::Ok), None),
            Op::Write { buffer, .. } => (refused(), Some(buffer)),
            Op::Sync { .. } | Op::Rename { .. } | Op::Unlink { .. } | Op::SyncDir => (refused(), None),
        };
        self.complete.push(Completion { token, result, buffer });
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        completions.append(&mut self.complete);
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.poll(completions);
    }

    fn buffer(&mut self, len: usize) -> Buffer {
        Buffer::heap(len)
    }

    fn recycle(&mut self, buffer: Buffer) {
        drop(buffer);
    }

    fn free_bytes(&mut self) -> u64 {
        0
    }

    fn total_bytes(&mut self) -> u64 {
        0
    }

    fn describe(&self) -> String {
        "files opened for reading".to_owned()
    }

    fn root(&self) -> String {
        self.directory.display().to_string()
    }
}
