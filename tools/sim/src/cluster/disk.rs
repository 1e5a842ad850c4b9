//! A wrapper around the simulated disk that records its operations for the checks.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use logdrive_wal::{
    ALIGNMENT, Buffer, Buggify, Completion, Disk, DiskError, Done, FileId, Op, Point, SimDisk, Token,
};

use super::buggify::CoreBuggify;

/// A submission to a disk, or a completion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskEvent {
    /// A file was opened under this id.
    Opened {
        /// The file.
        file: FileId,
        /// Its name.
        name: String,
    },
    /// A write was submitted.
    Writes {
        /// Identifies the operation.
        token: Token,
        /// The file.
        file: FileId,
        /// Byte offset.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// As with O_DSYNC.
        durable: bool,
    },
    /// A read was submitted.
    Reads {
        /// Identifies the operation.
        token: Token,
        /// The file.
        file: FileId,
        /// Byte offset.
        offset: u64,
        /// Length in bytes.
        len: u32,
    },
    /// A sync was submitted.
    Syncs {
        /// Identifies the operation.
        token: Token,
        /// The file.
        file: FileId,
    },
    /// A rename was submitted.
    Renames {
        /// Identifies the operation.
        token: Token,
        /// Old name.
        from: String,
        /// New name.
        to: String,
    },
    /// An unlink was submitted.
    Unlinks {
        /// Identifies the operation.
        token: Token,
        /// The file's name.
        name: String,
    },
    /// An operation completed.
    Ended {
        /// Identifies the operation.
        token: Token,
        /// Bytes read or written (0 for other operations), or the error.
        transferred: Result<u32, DiskError>,
    },
}

/// Disk events not yet passed to the checks.
pub type DiskEvents = Rc<RefCell<Vec<DiskEvent>>>;

/// Number of recent writes to remember.
const WRITES_KEPT: usize = 512;

/// The newest writes, which no later write may attest yet. Exceeds what a log can have in flight, including
/// marks.
const WRITES_FRESH: usize = 48;

/// The blocks covered by one write.
#[derive(Clone, Copy, Debug)]
struct WrittenBlocks {
    file: FileId,
    first: u64,
    blocks: u64,
}

/// A [`SimDisk`] that records its events and its recent writes.
pub struct WatchedDisk {
    /// The disk.
    pub inner: SimDisk,
    events: Option<DiskEvents>,
    buggify: Option<CoreBuggify>,
    /// Files that are being opened, by token.
    opening: Vec<(Token, String)>,
    /// Names of the files that were opened.
    files: Vec<(FileId, String)>,
    written: VecDeque<WrittenBlocks>,
    longest_write: u32,
}

impl WatchedDisk {
    /// Wraps a disk, recording into `events` if given.
    pub fn new(inner: SimDisk, events: Option<DiskEvents>) -> WatchedDisk {
        let written = VecDeque::with_capacity(WRITES_KEPT);
        WatchedDisk {
            inner,
            events,
            buggify: None,
            opening: Vec::new(),
            files: Vec::new(),
            written,
            longest_write: 0,
        }
    }

    /// Enables buggify points for the disk's owner.
    pub fn with_buggify(self, buggify: CoreBuggify) -> WatchedDisk {
        WatchedDisk { buggify: Some(buggify), ..self }
    }

    /// Picks a block untouched by the newest writes: usually from a remembered write, occasionally from any
    /// file. `place` selects it. Returns `None` if too little has been written.
    pub fn settled_block(&self, place: u32) -> Option<(String, u64)> {
        let settled = self.written.len().checked_sub(WRITES_FRESH).filter(|settled| *settled > 0)?;
        let (any, place) = (place & 3 == 0, (place >> 2) as usize);
        let (name, block) = if any {
            let files: Vec<(String, u64)> = self.inner.device().list();
            let (name, bytes) = files.get(place % files.len().max(1))?;
            let blocks = bytes / ALIGNMENT as u64;
            (name.clone(), (place as u64 / files.len() as u64) % blocks.max(1))
        } else {
            let WrittenBlocks { file, first, blocks } = self.written[place % settled];
            (self.name(file)?.to_owned(), first + (place / settled) as u64 % blocks.max(1))
        };
        let is_fresh = |written: &WrittenBlocks| {
            let within = written.first..written.first + written.blocks;
            within.contains(&block) && self.name(written.file) == Some(&name)
        };
        (!self.written.iter().skip(settled).any(is_fresh)).then_some((name, block))
    }

    /// The blocks of the newest writes.
    pub fn newest_blocks(&self, writes: usize) -> Vec<(String, u64)> {
        let newest = self.written.iter().rev().take(writes);
        let blocks = newest.filter_map(|written| {
            let name = self.name(written.file)?.to_owned();
            Some((written.first..written.first + written.blocks).map(move |block| (name.clone(), block)))
        });
        blocks.flatten().collect()
    }

    /// Whether a remembered write covers this block.
    pub fn was_written(&self, name: &str, block: u64) -> bool {
        self.written.iter().any(|written| {
            (written.first..written.first + written.blocks).contains(&block)
                && self.name(written.file) == Some(name)
        })
    }

    /// Picks a block of a complete snapshot file. Every read verifies the whole file, so no block is too new
    /// to damage.
    pub fn snapshot_block(&self, place: u32) -> Option<(String, u64)> {
        let mut files: Vec<(String, u64)> = self.inner.device().list();
        files
            .retain(|(name, bytes)| (name.ends_with(".snapshot") || name.ends_with(".bundle")) && *bytes > 0);
        let (name, bytes) = files.get((place as usize).checked_rem(files.len())?)?;
        let block = u64::from(place) / files.len() as u64 % bytes.div_ceil(ALIGNMENT as u64);
        Some((name.clone(), block))
    }

    /// The length of the longest write since the last call, apart from those that zero a file.
    pub(crate) fn take_longest_write(&mut self) -> u32 {
        std::mem::take(&mut self.longest_write)
    }

    fn name(&self, file: FileId) -> Option<&str> {
        self.files.iter().find(|(id, _)| *id == file).map(|(_, name)| name.as_str())
    }

    fn remember(&mut self, token: Token, op: &Op) {
        match op {
            Op::Open { name, .. } => self.opening.push((token, name.clone())),
            &Op::Write { file, offset, len, ref buffer, .. } => {
                if buffer.as_slice().iter().take(64).any(|byte| *byte != 0) {
                    self.longest_write = self.longest_write.max(len);
                }
                if self.written.len() == WRITES_KEPT {
                    self.written.pop_front();
                }
                let (first, blocks) = (offset / ALIGNMENT as u64, u64::from(len) / ALIGNMENT as u64);
                self.written.push_back(WrittenBlocks { file, first, blocks });
            }
            Op::Rename { from, to } => {
                let named = self.files.iter_mut().filter(|(_, name)| name == from);
                named.for_each(|(_, name)| name.clone_from(to));
            }
            Op::Close { file } => self.files.retain(|(id, _)| id != file),
            _ => {}
        }
    }

    fn remember_opened(&mut self, ended: &[Completion]) {
        if self.opening.is_empty() {
            return;
        }
        for completion in ended {
            let Some(at) = self.opening.iter().position(|(token, _)| *token == completion.token) else {
                continue;
            };
            let (_, name) = self.opening.swap_remove(at);
            if let Ok(Done::Opened { file, .. }) = completion.result {
                self.files.push((file, name.clone()));
                if let Some(events) = &self.events {
                    events.borrow_mut().push(DiskEvent::Opened { file, name });
                }
            }
        }
    }

    fn record_submission(&mut self, token: Token, op: &Op) {
        let Some(events) = &self.events else { return };
        let event = match op {
            &Op::Write { file, offset, len, durable, .. } => {
                DiskEvent::Writes { token, file, offset, len, durable }
            }
            &Op::Read { file, offset, len, .. } => DiskEvent::Reads { token, file, offset, len },
            &Op::Sync { file } => DiskEvent::Syncs { token, file },
            Op::Rename { from, to } => DiskEvent::Renames { token, from: from.clone(), to: to.clone() },
            Op::Unlink { name } => DiskEvent::Unlinks { token, name: name.clone() },
            Op::Open { .. } | Op::Close { .. } | Op::SyncDir | Op::List => return,
        };
        events.borrow_mut().push(event);
    }

    fn record_completions(&mut self, ended: &[Completion]) {
        let Some(events) = &self.events else { return };
        let mut events = events.borrow_mut();
        for completion in ended {
            let token = completion.token;
            if matches!(completion.result, Ok(Done::Opened { .. })) {
                continue;
            }
            let transferred = match &completion.result {
                Ok(Done::Transferred(bytes)) => Ok(*bytes),
                Ok(_) => Ok(0),
                Err(error) => Err(error.clone()),
            };
            events.push(DiskEvent::Ended { token, transferred });
        }
    }
}

impl Buggify for WatchedDisk {
    fn strikes(&mut self, point: Point) -> bool {
        self.buggify.as_mut().is_some_and(|buggify| buggify.strikes(point))
    }
}

impl Disk for WatchedDisk {
    fn submit(&mut self, token: Token, op: Op) {
        self.remember(token, &op);
        self.record_submission(token, &op);
        self.inner.submit(token, op);
    }

    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        self.inner.submit_allocate(token, file, offset, len)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        let before = completions.len();
        self.inner.poll(completions);
        self.remember_opened(&completions[before..]);
        self.record_completions(&completions[before..]);
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        let before = completions.len();
        self.inner.wait(completions);
        self.remember_opened(&completions[before..]);
        self.record_completions(&completions[before..]);
    }

    fn buffer(&mut self, len: usize) -> Buffer {
        self.inner.buffer(len)
    }

    fn recycle(&mut self, buffer: Buffer) {
        self.inner.recycle(buffer);
    }

    fn free_bytes(&mut self) -> u64 {
        self.inner.free_bytes()
    }

    fn total_bytes(&mut self) -> u64 {
        self.inner.total_bytes()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn root(&self) -> String {
        self.inner.root()
    }
}
