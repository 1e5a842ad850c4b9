//! The real disk: one directory, with completions signalled on an eventfd. A ring performs its operations, or else worker threads.
//!
//! A disk belongs to the thread that opened it (`SINGLE_ISSUER`) and is not `Send`. Only listing the directory, exchanging names and
//! asking for the free space are direct calls.
//!
//! | module | job |
//! |---|---|
//! | `backend` | the choice between io_uring and threads |
//! | `kind`, `turn` | the operations; handing them over and collecting their results |
//! | `setup`, `entry`, `container` | io_uring: building a ring, its entries, and why it was refused |
//! | `threads`, `job` | the workers, and their system calls |
//! | `files`, `list`, `lock` | open files, and the directory's listing and lock |
//! | `ledger` | the files that the directory should have |
//! | `probe`, `memo` | the faster way to make writes durable |

mod backend;
mod container;
mod entry;
mod files;
mod job;
mod kind;
mod ledger;
mod list;
mod lock;
mod memo;
mod probe;
mod setup;
mod threads;
mod turn;

pub(crate) use self::list::list;
pub(crate) use self::lock::LOCK_FILE;

use std::collections::VecDeque;
use std::ffi::CString;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use io_uring::IoUring;

pub use self::backend::DiskBackend;
use self::kind::Kind;
pub use self::ledger::{Ledger, Loss};
pub use self::setup::{DiskFacts, DurableChoice, DurableWrites, RingError, RingOptions};
use self::threads::Workers;
use crate::buffer::{Buffer, Spares};
use crate::disk::{Completion, Disk, DiskError, FileId, Op, Token};

/// An operation in flight. It owns all memory that the kernel may access for it.
struct Slot {
    kind: Kind,
    token: Token,
    file: FileId,
    offset: u64,
    len: u32,
    durable: bool,
    /// For a write with a linked fdatasync, the result of whichever completed first.
    half: Option<i32>,
    buffer: Option<Buffer>,
    names: Option<Box<(CString, CString)>>,
    /// The file that is being closed. It no longer has an id.
    closing: Option<Arc<File>>,
    /// The number of resubmissions.
    repeats: u32,
}

struct OpenFile {
    file: Arc<File>,
    name: String,
    /// The end of what was written or allocated.
    end: u64,
    /// Without direct I/O: a write or sync of this file is in flight, and others must wait.
    busy: bool,
    held: VecDeque<u32>,
}

impl OpenFile {
    fn new(file: File, name: String) -> OpenFile {
        OpenFile { file: Arc::new(file), name, end: 0, busy: false, held: VecDeque::new() }
    }
}

/// What performs the operations.
enum Driver {
    Ring(Box<IoUring>),
    Threads(Workers),
}

/// A directory accessed through io_uring, or through threads where that is refused: see [`DiskBackend`].
pub struct RingDisk {
    driver: Driver,
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Slots that found no room in the submission queue.
    waiting: VecDeque<u32>,
    /// Operations that completed without reaching the kernel.
    ready: VecDeque<Completion>,
    /// In the submission queue, in the kernel or with the workers.
    in_flight: u32,
    files: Vec<Option<OpenFile>>,
    /// Files below this id are registered with the ring. The others cost one file reference per operation.
    registered_files: u32,
    pool: Vec<Buffer>,
    /// How much of each buffer in the pool is registered.
    fixed_bytes: u32,
    spares: Spares,
    root: PathBuf,
    directory: Arc<File>,
    ledger: Option<Arc<Ledger>>,
    event: File,
    /// Held as long as the ring lives: it is also in the ring's table of files.
    lock: File,
    facts: DiskFacts,
    background: bool,
    /// Set when io_uring_enter has failed permanently. All later operations fail with this errno.
    broken: Option<i32>,
}

impl RingDisk {
    /// Locks an existing directory and opens it with [`DiskBackend::Auto`]. This blocks, so call it only at startup.
    pub fn open(root: &Path, options: RingOptions) -> Result<RingDisk, RingError> {
        RingDisk::open_with(root, options, DiskBackend::Auto)
    }

    /// As [`RingDisk::open`], with this back end. Worker threads may run on the CPUs that the calling thread has now.
    pub fn open_with(root: &Path, options: RingOptions, backend: DiskBackend) -> Result<RingDisk, RingError> {
        RingDisk::open_within(root, options, backend, u64::MAX)
    }

    /// As [`RingDisk::open_with`], and its buffers lock at most `locked_bytes`. If that is less than their size, only the start of each
    /// is registered, which serves the short writes.
    #[doc(hidden)]
    pub fn open_within(
        root: &Path,
        options: RingOptions,
        backend: DiskBackend,
        locked_bytes: u64,
    ) -> Result<RingDisk, RingError> {
        let fixed_bytes = setup::fixed_bytes(&options, locked_bytes);
        let io = |op: &'static str| move |source| RingError::Io { op, path: root.to_owned(), source };
        let directory = Arc::new(File::open(root).map_err(io("open"))?);
        let lock = lock::lock(root, options.lock_wait_ms)?;
        let direct = setup::probe_direct(root)?;
        let (file_system, durable) = setup::file_system(&directory);
        if !direct {
            tracing::warn!(path = %root.display(), file_system, "no direct I/O here: the log goes through the page cache");
        }
        if !durable {
            tracing::warn!(path = %root.display(), file_system, "this file system is in memory: nothing here is durable");
        }
        let event = setup::event_fd().map_err(io("make an eventfd for"))?;
        let built = match (backend != DiskBackend::Threads).then(|| setup::build_ring(&options)) {
            Some(Err(refusal)) => backend.fall_back(refusal).map(|_| None)?,
            built => built.transpose()?,
        };
        let (driver, pool, registered_files, deferred) = match built {
            Some(setup::Built { ring, deferred }) => {
                let pool = setup::register_buffers(&ring, &options, fixed_bytes);
                let files = setup::register_files(&ring, &lock).map_err(io("register the lock of"))?;
                ring.submitter()
                    .register_eventfd(event.as_raw_fd())
                    .map_err(io("register an eventfd for"))?;
                (Driver::Ring(Box::new(ring)), pool, files, deferred)
            }
            None => {
                let workers = Workers::start(&directory, &event, direct, &options);
                (Driver::Threads(workers.map_err(io("start a thread for"))?), Vec::new(), 0, false)
            }
        };
        let facts = DiskFacts {
            file_system,
            direct,
            durable,
            registered_buffers: pool.len() as u32,
            buffer_bytes: options.buffer_bytes,
            deferred,
            durable_writes: DurableChoice::Unprobed,
        };
        let mut disk = RingDisk {
            driver,
            slots: Vec::new(),
            free: Vec::new(),
            waiting: VecDeque::new(),
            ready: VecDeque::new(),
            in_flight: 0,
            files: Vec::new(),
            registered_files,
            pool,
            fixed_bytes,
            spares: Spares::default(),
            root: root.to_owned(),
            directory,
            ledger: None,
            event,
            lock,
            facts,
            background: options.background,
            broken: None,
        };
        disk.facts.durable_writes = disk.choose_durable_writes(options.durable_writes);
        tracing::info!(path = %root.display(), how = %disk.facts.durable_writes, "durable writes");
        Ok(disk)
    }

    /// Begins a ledger of the files that are opened from now on. It does not follow [`Disk::exchange`].
    #[doc(hidden)]
    pub fn keep_ledger(&mut self) -> Result<Arc<Ledger>, RingError> {
        let failed = |source| RingError::Io { op: "resolve", path: self.root.clone(), source };
        let ledger = Ledger::new(&self.root, self.directory.clone()).map_err(failed)?;
        Ok(self.ledger.insert(Arc::new(ledger)).clone())
    }

    /// Checks that this process may use io_uring, without touching a directory.
    pub fn check_available() -> Result<(), RingError> {
        setup::check_available()
    }

    /// An eventfd that becomes readable when completions are waiting; read it to reset it. Completions that
    /// [`Disk::poll`] collects itself need not signal it.
    pub fn event_fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    /// A duplicate of [`RingDisk::event_fd`].
    pub fn clone_event_fd(&self) -> std::io::Result<OwnedFd> {
        self.event.try_clone().map(OwnedFd::from)
    }

    /// The back end in use; never [`DiskBackend::Auto`].
    pub fn backend(&self) -> DiskBackend {
        match self.driver {
            Driver::Ring(_) => DiskBackend::IoUring,
            Driver::Threads(_) => DiskBackend::Threads,
        }
    }

    /// The detected properties of the disk.
    pub fn facts(&self) -> &DiskFacts {
        &self.facts
    }

    /// The number of submitted operations not yet collected. A write and its linked sync count as one.
    pub fn in_flight(&self) -> u32 {
        (self.slots.len() - self.free.len()) as u32
    }

    fn ring(&mut self) -> &mut IoUring {
        match &mut self.driver {
            Driver::Ring(ring) => ring,
            Driver::Threads(_) => unreachable!("workers have no ring"),
        }
    }

    fn name_of(&self, file: FileId) -> String {
        match self.files.get(file.0 as usize) {
            Some(Some(open)) => open.name.clone(),
            _ => format!("file {}", file.0),
        }
    }

    fn fail_now(&mut self, token: Token, op: &'static str, name: String, errno: i32, buffer: Option<Buffer>) {
        let error = DiskError { op, name, offset: None, errno };
        self.ready.push_back(Completion { token, result: Err(error), buffer });
    }

    fn slot(&mut self, kind: Kind, token: Token) -> u32 {
        let fresh = Slot {
            kind,
            token,
            file: FileId(u32::MAX),
            offset: 0,
            len: 0,
            durable: false,
            half: None,
            buffer: None,
            names: None,
            closing: None,
            repeats: 0,
        };
        match self.free.pop() {
            Some(index) => {
                self.slots[index as usize] = fresh;
                index
            }
            None => {
                self.slots.push(fresh);
                self.slots.len() as u32 - 1
            }
        }
    }

    /// Starts a slot's operation. Buffered writes to one file run one at a time: the kernel reports a failed
    /// write-back only once, so another sync could consume the error.
    fn start(&mut self, index: u32) {
        let Slot { kind, file, .. } = self.slots[index as usize];
        if !self.facts.direct
            && kind.changes_file()
            && let Some(Some(open)) = self.files.get_mut(file.0 as usize)
        {
            if open.busy {
                return open.held.push_back(index);
            }
            open.busy = true;
        }
        self.queue(index);
    }

    /// Starts the next operation that was waiting for this file.
    fn start_held(&mut self, file: FileId) {
        let Some(Some(open)) = self.files.get_mut(file.0 as usize).filter(|_| !self.facts.direct) else {
            return;
        };
        match open.held.pop_front() {
            Some(next) => self.queue(next),
            None => open.busy = false,
        }
    }

    /// Queues a slot's operation after those already waiting.
    fn queue(&mut self, index: u32) {
        if let Driver::Threads(_) = self.driver {
            self.push_job(index);
        } else if !self.waiting.is_empty() || !self.push(index) {
            self.waiting.push_back(index);
        }
    }

    fn push(&mut self, index: u32) -> bool {
        let Some((entry, sync)) = self.entries(index) else {
            let slot = &mut self.slots[index as usize];
            let (token, op, file) = (slot.token, slot.kind.name(), slot.file);
            let buffer = slot.buffer.take();
            slot.kind = Kind::Free;
            self.free.push(index);
            let name = self.name_of(file);
            self.fail_now(token, op, name, libc::EBADF, buffer);
            return true;
        };
        let (pushed, operations) = match sync {
            None => {
                // SAFETY: the slot owns the buffer and names that the entry points to, and is untouched until
                // the completion is collected. Descriptors stay open until `Close`, which the caller issues
                // only with nothing in flight.
                (unsafe { self.ring().submission().push(&entry) }.is_ok(), 1)
            }
            Some(sync) => {
                // SAFETY: as above; the sync refers only to the file. Both are queued or neither, so the link
                // stays intact.
                (unsafe { self.ring().submission().push_multiple(&[entry, sync]) }.is_ok(), 2)
            }
        };
        if pushed {
            self.in_flight += operations;
        }
        pushed
    }

    fn submit_names(&mut self, kind: Kind, token: Token, first: String, second: String) {
        let valid = |name: &str| !name.is_empty() && !name.contains('/') && name != "." && name != "..";
        let bad = !valid(&first) || (kind == Kind::Rename && !valid(&second));
        match (CString::new(first.as_str()), CString::new(second)) {
            (Ok(a), Ok(b)) if !bad => {
                match (&self.ledger, kind) {
                    (Some(ledger), Kind::Rename) => ledger.on_renaming(&first, &b.to_string_lossy()),
                    (Some(ledger), Kind::Unlink) => ledger.forget(&first),
                    _ => {}
                }
                let index = self.slot(kind, token);
                self.slots[index as usize].names = Some(Box::new((a, b)));
                self.start(index);
            }
            _ => self.fail_now(token, kind.name(), first, libc::EINVAL, None),
        }
    }
}

impl crate::Buggify for RingDisk {}

impl Disk for RingDisk {
    fn submit(&mut self, token: Token, op: Op) {
        if let Some(errno) = self.broken {
            let buffer = match op {
                Op::Write { buffer, .. } | Op::Read { buffer, .. } => Some(buffer),
                _ => None,
            };
            return self.fail_now(token, "submit", self.root(), errno, buffer);
        }
        match op {
            Op::Open { name, mode } => self.submit_names(Kind::Open(mode), token, name, String::new()),
            Op::Rename { from, to } => self.submit_names(Kind::Rename, token, from, to),
            Op::Unlink { name } => self.submit_names(Kind::Unlink, token, name, String::new()),
            Op::Close { file } => self.submit_close(token, file),
            Op::List => {
                let result = list(&self.root);
                self.ready.push_back(Completion { token, result, buffer: None });
            }
            Op::Write { file, offset, buffer, len, durable } => {
                assert!(len as usize <= buffer.capacity(), "a write of {len} bytes from {buffer:?}");
                let index = self.slot(Kind::Write, token);
                let slot = &mut self.slots[index as usize];
                (slot.file, slot.offset, slot.len, slot.durable) = (file, offset, len, durable);
                slot.buffer = Some(buffer);
                self.start(index);
            }
            Op::Read { file, offset, buffer, len } => {
                assert!(len as usize <= buffer.capacity(), "a read of {len} bytes into {buffer:?}");
                let index = self.slot(Kind::Read, token);
                let slot = &mut self.slots[index as usize];
                (slot.file, slot.offset, slot.len) = (file, offset, len);
                slot.buffer = Some(buffer);
                self.start(index);
            }
            Op::Sync { file } => {
                let index = self.slot(Kind::Sync, token);
                self.slots[index as usize].file = file;
                self.start(index);
            }
            Op::SyncDir => {
                let index = self.slot(Kind::SyncDir, token);
                self.start(index);
            }
        }
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        self.turn(false, completions);
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        let before = completions.len();
        loop {
            self.turn(true, completions);
            let idle = self.in_flight == 0 && self.waiting.is_empty() && self.ready.is_empty();
            if completions.len() > before || idle || self.broken.is_some() {
                return;
            }
        }
    }

    fn buffer(&mut self, len: usize) -> Buffer {
        // Small operations leave the registered buffers to the batches of the log.
        let size = self.facts.buffer_bytes as usize;
        if len <= size
            && len * 2 > size
            && let Some(buffer) = self.pool.pop()
        {
            return buffer;
        }
        self.spares.take(len).unwrap_or_else(|| Buffer::heap(len))
    }

    fn recycle(&mut self, buffer: Buffer) {
        match buffer.registered() {
            Some(_) => self.pool.push(buffer),
            None => self.spares.put(buffer),
        }
    }

    fn free_spare_buffers(&mut self) {
        self.spares = Spares::default();
    }

    fn free_bytes(&mut self) -> u64 {
        rustix::fs::fstatvfs(&self.directory).map_or(0, |s| s.f_bavail * s.f_frsize)
    }

    fn total_bytes(&mut self) -> u64 {
        rustix::fs::fstatvfs(&self.directory).map_or(0, |s| s.f_blocks * s.f_frsize)
    }

    fn describe(&self) -> String {
        let facts = &self.facts;
        let driver = match self.driver {
            Driver::Ring(_) => format!(
                "io_uring{} with {} registered buffers of {} KiB",
                if facts.deferred { " (DEFER_TASKRUN)" } else { "" },
                facts.registered_buffers,
                self.fixed_bytes >> 10,
            ),
            Driver::Threads(_) => "threads".to_owned(),
        };
        format!(
            "{} at {}: {}{}, {}, {driver}",
            facts.file_system,
            self.root.display(),
            if facts.durable { "" } else { "NOT DURABLE (a file system in memory), " },
            facts.durable_writes,
            if facts.direct { "O_DIRECT" } else { "buffered (no O_DIRECT here)" },
        )
    }

    fn root(&self) -> String {
        self.root.display().to_string()
    }

    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        let (directory, flags) = (&self.directory, rustix::fs::RenameFlags::EXCHANGE);
        rustix::fs::renameat_with(directory, first, directory, second, flags).map_err(|error| {
            let name = format!("{first} with {second}");
            DiskError { op: "exchange", name, offset: None, errno: error.raw_os_error() }
        })
    }

    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        if let Some(errno) = self.broken {
            self.fail_now(token, "submit", self.root(), errno, None);
            return true;
        }
        let index = self.slot(Kind::Allocate(len), token);
        let slot = &mut self.slots[index as usize];
        (slot.file, slot.offset) = (file, offset);
        self.start(index);
        true
    }
}

impl Drop for RingDisk {
    fn drop(&mut self) {
        // The kernel may still write to the buffers of operations in flight, so wait before freeing them.
        let mut ended = Vec::new();
        while self.in_flight > 0 && self.broken.is_none() {
            if let Driver::Threads(_) = self.driver {
                self.turn_of_threads(true, &mut ended);
            } else {
                self.enter(1);
                self.reap(&mut ended);
            }
        }
        if self.broken.is_some() {
            return;
        }
        // Nothing is in flight, so the next process need not wait for the ring's teardown. If this fails, the
        // teardown releases the lock.
        let _ = rustix::fs::flock(&self.lock, rustix::fs::FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests;
