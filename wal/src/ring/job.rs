//! One operation as blocking system calls, for a worker thread.

use std::ffi::CString;
use std::fs::File;
use std::io::IoSlice;
use std::os::fd::IntoRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{self, AtFlags, FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags, Result, pread, pwrite, pwritev2, retry_on_intr};

use super::kind::{Kind, open_flags};
use crate::buffer::{ALIGNMENT, Buffer};

/// An operation, and everything that it touches. A file that is closed meanwhile keeps its descriptor until the job ends.
pub(super) struct Job {
    pub(super) slot: u32,
    pub(super) kind: Kind,
    pub(super) file: Option<Arc<File>>,
    pub(super) offset: u64,
    pub(super) len: u32,
    pub(super) durability: Durability,
    pub(super) buffer: Option<Buffer>,
    pub(super) names: Option<Box<(CString, CString)>>,
    /// As in a ring's completion: a count, a descriptor or a negative errno.
    pub(super) result: i32,
}

// SAFETY: only the buffer is not `Send`, for its pointer. It owns that memory, and nothing else refers to it.
unsafe impl Send for Job {}

/// What makes a write durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    None,
    Dsync,
    Fdatasync,
}

/// What all jobs of a disk share.
pub(super) struct Directory {
    pub(super) file: Arc<File>,
    pub(super) is_direct: bool,
    /// The kernel, a sandbox or the file system has refused RWF_DSYNC.
    pub(super) lacks_dsync: AtomicBool,
}

impl Job {
    /// Blocks.
    pub(super) fn perform(&mut self, directory: &Directory) {
        // Dropping the last reference closes the file, which may block too.
        let file = self.file.take();
        self.result = self.call(file.as_deref(), directory).unwrap_or_else(|errno| -errno.raw_os_error());
    }

    /// Only EINTR repeats a call. After any other failure of a sync, a second one could succeed without the data.
    fn call(&mut self, file: Option<&File>, directory: &Directory) -> Result<i32> {
        let (file, names) = (file.ok_or(Errno::BADF), self.names.as_deref().ok_or(Errno::INVAL));
        let bytes = self.buffer.as_mut().map(|buffer| &mut buffer.as_mut_slice()[..self.len as usize]);
        let (bytes, root) = (bytes.ok_or(Errno::INVAL), &directory.file);
        match self.kind {
            Kind::Write => return directory.write(file?, bytes?, self.offset, self.durability),
            Kind::Read => return directory.read(file?, bytes?, self.offset),
            Kind::Open(mode) => {
                let flags = OFlags::from_bits_retain(open_flags(mode, directory.is_direct) as u32);
                let opened = retry_on_intr(|| fs::openat(root, &names?.0, flags, Mode::RUSR | Mode::WUSR));
                return opened.map(IntoRawFd::into_raw_fd);
            }
            Kind::Allocate(len) => {
                retry_on_intr(|| fs::fallocate(file?, FallocateFlags::empty(), self.offset, len))?;
            }
            Kind::Sync => retry_on_intr(|| fs::fsync(file?))?,
            Kind::SyncDir => retry_on_intr(|| fs::fsync(root))?,
            Kind::Rename => retry_on_intr(|| fs::renameat(root, &names?.0, root, &names?.1))?,
            Kind::Unlink => retry_on_intr(|| fs::unlinkat(root, &names?.0, AtFlags::empty()))?,
            Kind::Close | Kind::Free => {}
        }
        Ok(0)
    }
}

impl Directory {
    /// A short write is continued, because the caller takes it for a full disk.
    fn write(&self, file: &File, bytes: &[u8], offset: u64, mut durability: Durability) -> Result<i32> {
        if durability == Durability::Dsync && self.lacks_dsync.load(Ordering::Relaxed) {
            durability = Durability::Fdatasync;
        }
        let mut done = 0;
        while done < bytes.len() {
            let (rest, at) = (&bytes[done..], offset + done as u64);
            let written = retry_on_intr(|| match durability {
                Durability::Dsync => pwritev2(file, &[IoSlice::new(rest)], at, ReadWriteFlags::DSYNC),
                _ => pwrite(file, rest, at),
            });
            match written {
                Ok(count) if count > 0 && self.may_continue_at(done + count) => done += count,
                Ok(count) => return Ok((done + count) as i32),
                // These come before anything is written.
                Err(Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM) if durability == Durability::Dsync => {
                    self.lacks_dsync.store(true, Ordering::Relaxed);
                    durability = Durability::Fdatasync;
                }
                Err(Errno::NOSPC | Errno::DQUOT | Errno::FBIG) if done > 0 => return Ok(done as i32),
                Err(errno) => return Err(errno),
            }
        }
        if durability == Durability::Fdatasync {
            retry_on_intr(|| fs::fdatasync(file))?;
        }
        Ok(done as i32)
    }

    /// Stops short only at the end of the file.
    fn read(&self, file: &File, bytes: &mut [u8], offset: u64) -> Result<i32> {
        let mut done = 0;
        while done < bytes.len() && self.may_continue_at(done) {
            match retry_on_intr(|| pread(file, &mut bytes[done..], offset + done as u64))? {
                0 => break,
                count => done += count,
            }
        }
        Ok(done as i32)
    }

    fn may_continue_at(&self, done: usize) -> bool {
        !self.is_direct || done.is_multiple_of(ALIGNMENT)
    }
}
