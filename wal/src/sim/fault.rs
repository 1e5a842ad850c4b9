//! Faults as values, so that they can be printed as source code, replayed and minimised.

use std::fmt;

/// What a fault applies to: a kind of operation, or one of the disk's own decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpKind {
    /// [`crate::Op::Open`]
    Open,
    /// [`crate::Op::Close`]
    Close,
    /// [`crate::Op::Write`], or [`crate::Disk::submit_allocate`]
    Write,
    /// [`crate::Op::Read`]
    Read,
    /// [`crate::Op::Sync`]
    Sync,
    /// [`crate::Op::Rename`]
    Rename,
    /// [`crate::Op::Unlink`]
    Unlink,
    /// [`crate::Op::SyncDir`]
    SyncDir,
    /// [`crate::Op::List`]
    List,
    /// Which operation in flight is performed next: [`FaultKind::Overtakes`].
    Turn,
    /// An operation's latency above the minimum: [`FaultKind::Delay`].
    Latency,
    /// A write in flight when its process died: [`FaultKind::Lands`].
    Orphan,
    /// A block that was not durable at a power loss: [`FaultKind::Keeps`].
    CachedBlock,
    /// A file's length or extents that were not durable at a power loss: [`FaultKind::KeepsLength`].
    CachedLength,
    /// The directory at a power loss: [`FaultKind::KeepsNames`].
    CachedNames,
}

impl OpKind {
    /// How many there are.
    pub(super) const COUNT: usize = OpKind::CachedNames as usize + 1;

    pub(super) fn name(self) -> &'static str {
        match self {
            OpKind::Open => "open",
            OpKind::Close => "close",
            OpKind::Write => "write",
            OpKind::Read => "read",
            OpKind::Sync => "sync",
            OpKind::Rename => "rename",
            OpKind::Unlink => "unlink",
            OpKind::SyncDir => "sync directory",
            OpKind::List => "list",
            OpKind::Turn | OpKind::Latency => "wait",
            OpKind::Orphan | OpKind::CachedBlock | OpKind::CachedLength | OpKind::CachedNames => "crash",
        }
    }
}

/// The effect of a fault. Offsets and sectors wrap at the operation's size, so every value is valid for every
/// operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// The operation fails with this errno and changes nothing.
    Errno(i32),
    /// A sync fails with this errno and marks the unwritten pages clean. The next sync succeeds and reads see
    /// the bytes, but a power loss discards them.
    Forgets(i32),
    /// A read or write transfers only this many bytes, usually a multiple of the sector size.
    Short(u32),
    /// The operation takes this many extra nanoseconds. Needs [`crate::SimDisk::set_latency`].
    Delay(u64),
    /// The operation skips this many polls. Applies only without a latency.
    Stall(u32),
    /// A write reports success but reaches neither the cache nor the device. The old contents remain.
    Lost,
    /// Only some sectors of a write reach the device: sector `n` if bit `n % 64` is set.
    Torn {
        /// The sectors.
        sectors: u64,
        /// The error to report; 0 reports success.
        errno: i32,
    },
    /// Bits of one byte of a read or write are flipped in transit.
    Flip {
        /// Byte of the transfer.
        at: u32,
        /// Bits.
        mask: u8,
    },
    /// One sector of a read or write is replaced with garbage in transit.
    Garbage {
        /// Sector of the transfer.
        sector: u32,
        /// Seed of the garbage.
        seed: u32,
    },
    /// A write goes to this block of its file instead, or a read comes from there.
    Misdirected {
        /// Number of the block.
        block: u32,
    },
    /// A read finds the blocks as they were before they were last written.
    Stale,
    /// The operation at this queue position is performed first.
    Overtakes(u32),
    /// A dead process's write lands after this many polls, or when its file is flushed. Without this fault it
    /// never lands.
    Lands(u32),
    /// These sectors of a cached block reach the medium. Without this fault none does.
    Keeps {
        /// A bit for each sector.
        sectors: u8,
    },
    /// A file's cached length and extents reach the medium. Without this fault they revert to the durable ones.
    KeepsLength,
    /// This many unsynced directory changes reach the medium, oldest first. Without this fault none does.
    KeepsNames(u32),
}

/// A fault that skips `skip` matching operations and then hits the next `times`. `Display` prints it as a
/// Rust expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Which kind of operation.
    pub on: OpKind,
    /// Only files whose name contains this; empty for all.
    pub name_contains: String,
    /// Only durable writes (`Some(true)`), only others (`Some(false)`).
    pub durable: Option<bool>,
    /// Matching operations that are let through first.
    pub skip: u32,
    /// Operations that are hit; `u32::MAX` for all.
    pub times: u32,
    /// What happens to them.
    pub what: FaultKind,
}

impl Fault {
    /// A fault that hits the next operation of a kind.
    pub fn next(on: OpKind, what: FaultKind) -> Fault {
        Fault { on, name_contains: String::new(), durable: None, skip: 0, times: 1, what }
    }

    /// A fault that hits one operation of a kind, after skipping `skip` of them.
    pub fn at(on: OpKind, skip: u32, what: FaultKind) -> Fault {
        Fault { skip, ..Fault::next(on, what) }
    }

    /// Counts an operation and returns whether this fault hits it. One already `taken` by another fault is
    /// only counted.
    pub(super) fn hits(&mut self, on: OpKind, name: &str, durable: bool, taken: bool) -> bool {
        let matches = self.on == on
            && (self.name_contains.is_empty() || name.contains(&self.name_contains))
            && self.durable.is_none_or(|wanted| on != OpKind::Write || wanted == durable);
        if !matches || self.times == 0 {
            return false;
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        if taken {
            return false;
        }
        if self.times != u32::MAX {
            self.times -= 1;
        }
        true
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Fault { on, name_contains, durable, skip, times, what } = self;
        let plain = name_contains.is_empty() && durable.is_none() && *times == 1;
        if plain {
            return write!(f, "Fault::at(OpKind::{on:?}, {skip}, FaultKind::{what:?})");
        }
        write!(
            f,
            "Fault {{ on: OpKind::{on:?}, name_contains: {name_contains:?}.to_owned(), durable: {durable:?}, skip: {skip}, \
             times: {times}, what: FaultKind::{what:?} }}"
        )
    }
}

/// The faults as a list to be pasted into a test.
pub fn list_faults(faults: &[Fault]) -> String {
    let lines: Vec<String> = faults.iter().map(|fault| format!("    {fault},\n")).collect();
    format!("[\n{}]", lines.concat())
}
