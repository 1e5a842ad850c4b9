//! The log's disk interface: a flat directory of files with asynchronous operations.
//!
//! The real disk, on io_uring or on threads, and the simulated one pass the same conformance suite.

use crate::buffer::Buffer;
use crate::buggify::Buggify;

/// An open file of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u32);

/// Chosen by the caller, returned with the completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// How a file is opened. All files are opened for direct I/O where the file system has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Must not exist; read and write.
    CreateNew,
    /// Must exist; read and write.
    ReadWrite,
    /// Must exist; read only.
    ReadOnly,
}

/// One operation. Paths are names inside the disk's directory, without `/`.
#[derive(Debug)]
pub enum Op {
    /// Completes with [`Done::Opened`].
    Open {
        /// File name.
        name: String,
        /// The open mode.
        mode: OpenMode,
    },
    /// Closes; the id is not used again.
    Close {
        /// The file.
        file: FileId,
    },
    /// Writes `buffer[..len]` at `offset`, and completes with the number of bytes written. The caller must
    /// treat a short write as a failure. `durable` works like O_DSYNC.
    Write {
        /// Which file.
        file: FileId,
        /// Byte offset, a multiple of [`ALIGNMENT`](crate::ALIGNMENT).
        offset: u64,
        /// Returned with the completion.
        buffer: Buffer,
        /// Bytes to write, a multiple of [`ALIGNMENT`](crate::ALIGNMENT).
        len: u32,
        /// On stable storage at completion.
        durable: bool,
    },
    /// Reads up to `len` bytes at `offset` into `buffer[..len]`. Fewer only at the end of the file.
    Read {
        /// Which file.
        file: FileId,
        /// Byte offset, a multiple of [`ALIGNMENT`](crate::ALIGNMENT).
        offset: u64,
        /// Returned with the completion.
        buffer: Buffer,
        /// Bytes to read, a multiple of [`ALIGNMENT`](crate::ALIGNMENT).
        len: u32,
    },
    /// Everything written to the file by completed writes is on stable storage when this completes.
    Sync {
        /// Which file.
        file: FileId,
    },
    /// Atomically renames a file, replacing any existing target. Durable only after [`Op::SyncDir`].
    Rename {
        /// Old name.
        from: String,
        /// New name.
        to: String,
    },
    /// Removes a name. Durable only after [`Op::SyncDir`].
    Unlink {
        /// File name.
        name: String,
    },
    /// The directory's entries are on stable storage when this completes.
    SyncDir,
    /// Lists the directory: completes with [`Done::Listed`], sorted by name.
    List,
}

/// The result of a successful operation.
#[derive(Debug)]
pub enum Done {
    /// Open.
    Opened {
        /// The new id.
        file: FileId,
        /// Length in bytes.
        len: u64,
    },
    /// Read or Write: bytes transferred.
    Transferred(u32),
    /// List.
    Listed(Vec<(String, u64)>),
    /// Everything else.
    Ok,
}

/// How an operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{op} {name}{}: {}", offset.map(|o| format!(" at {o}")).unwrap_or_default(), std::io::Error::from_raw_os_error(*errno))]
pub struct DiskError {
    /// `write`, `sync`, ...
    pub op: &'static str,
    /// File name.
    pub name: String,
    /// Byte offset of reads and writes.
    pub offset: Option<u64>,
    /// errno of the failure.
    pub errno: i32,
}

impl DiskError {
    /// The file system is full (or a quota is).
    pub fn is_out_of_space(&self) -> bool {
        self.errno == libc::ENOSPC || self.errno == libc::EDQUOT
    }

    /// Descriptors, memory or threads are temporarily exhausted. The disk itself is fine.
    pub fn is_postponed(&self) -> bool {
        // io_uring cancels an operation for which it cannot start a worker.
        let lacks_thread =
            matches!(self.op, "open" | "read") && [libc::ECANCELED, libc::EAGAIN].contains(&self.errno);
        lacks_thread || [libc::EMFILE, libc::ENFILE, libc::ENOMEM].contains(&self.errno)
    }

    /// The kernel or the file system does not have this operation.
    pub(crate) fn is_unsupported(&self) -> bool {
        [libc::EOPNOTSUPP, libc::ENOSYS, libc::EINVAL].contains(&self.errno)
    }

    /// A read hit a media error. That range is damaged, but the rest of the disk is still usable.
    pub fn is_unreadable(&self) -> bool {
        let medium = [libc::EIO, libc::EILSEQ, libc::ENODATA, libc::EBADMSG, libc::EREMOTEIO];
        self.op == "read" && medium.contains(&self.errno)
    }
}

/// A completed operation.
#[derive(Debug)]
pub struct Completion {
    /// As given to [`Disk::submit`].
    pub token: Token,
    /// Its result.
    pub result: Result<Done, DiskError>,
    /// The buffer of a read or write.
    pub buffer: Option<Buffer>,
}

impl Completion {
    /// Checks that a write of `len` bytes at `offset` was complete. A short write counts as ENOSPC, because
    /// some file systems report a full disk only that way.
    pub(crate) fn written(&self, offset: u64, len: u32) -> Result<(), DiskError> {
        match &self.result {
            Ok(Done::Transferred(bytes)) if *bytes == len => Ok(()),
            Ok(_) => {
                let (op, name, errno) = ("write", String::new(), libc::ENOSPC);
                Err(DiskError { op, name, offset: Some(offset), errno })
            }
            Err(error) => Err(error.clone()),
        }
    }
}

/// A directory of files with asynchronous operations, which are unordered unless documented otherwise.
pub trait Disk: Buggify {
    /// Queues an operation. Concurrent operations may complete in any order.
    fn submit(&mut self, token: Token, op: Op);
    /// Submits all queued operations in one system call and collects completions, without blocking.
    fn poll(&mut self, completions: &mut Vec<Completion>);
    /// Like `poll`, but blocks for at least one completion if any operation is in flight. For opening,
    /// closing and offline tools; never call it from a running core.
    fn wait(&mut self, completions: &mut Vec<Completion>);
    /// A buffer of at least `len` bytes, zeroed or not, aligned to [`ALIGNMENT`](crate::ALIGNMENT); registered with the device
    /// if one is free.
    fn buffer(&mut self, len: usize) -> Buffer;
    /// Takes a buffer back for reuse.
    fn recycle(&mut self, buffer: Buffer);
    /// Frees the buffers that it keeps for reuse.
    fn free_spare_buffers(&mut self) {}
    /// Bytes free for a new file, for budgets and messages.
    fn free_bytes(&mut self) -> u64;
    /// Total bytes of the file system.
    fn total_bytes(&mut self) -> u64;
    /// What to print about durability: device, file system, O_DIRECT, method.
    fn describe(&self) -> String;
    /// The directory, for messages.
    fn root(&self) -> String;
    /// Atomically swaps the names of two files. Durable only after [`Op::SyncDir`]. It blocks, and no
    /// operation may be in flight, so use it at startup or on a thread that may block. A disk without support
    /// returns `EOPNOTSUPP` or `EINVAL` and changes nothing.
    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        let name = format!("{first} with {second}");
        Err(DiskError { op: "exchange", name, offset: None, errno: libc::EOPNOTSUPP })
    }
    /// Queues the allocation of `len` bytes at `offset`, as by fallocate(2), which completes with [`Done::Ok`].
    /// It reserves the space and extends the file without writing data. Existing bytes are unchanged, and new
    /// ones read as zeros. The allocation is durable only after [`Op::Sync`]. A durable write into the range
    /// must not complete before the metadata needed to read it back is durable too.
    ///
    /// A disk without support returns false and queues nothing, or completes with `EOPNOTSUPP`. The log then
    /// writes zeros instead.
    #[must_use]
    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        let _ = (token, file, offset, len);
        false
    }
}
