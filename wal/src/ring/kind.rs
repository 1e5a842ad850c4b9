//! The kinds of operations, and the arguments that both back ends give the kernel.

use crate::disk::OpenMode;

/// The lowest best-effort priority; see ioprio_set(2).
pub(super) const BACKGROUND_PRIORITY: u16 = 2 << 13 | 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Free,
    Open(OpenMode),
    Close,
    Write,
    Read,
    /// With its length in bytes.
    Allocate(u64),
    Sync,
    Rename,
    Unlink,
    SyncDir,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Free => "nothing",
            Kind::Open(_) => "open",
            Kind::Close => "close",
            Kind::Write => "write",
            Kind::Read => "read",
            Kind::Allocate(_) => "allocate",
            Kind::Sync => "sync",
            Kind::Rename => "rename",
            Kind::Unlink => "unlink",
            Kind::SyncDir => "sync directory",
        }
    }

    /// Whether it may report, and so consume, the error of a write-back.
    pub(super) fn changes_file(self) -> bool {
        matches!(self, Kind::Write | Kind::Allocate(_) | Kind::Sync)
    }
}

/// The flags of open(2).
pub(super) fn open_flags(mode: OpenMode, is_direct: bool) -> i32 {
    let access = match mode {
        OpenMode::CreateNew => libc::O_RDWR | libc::O_CREAT | libc::O_EXCL,
        OpenMode::ReadWrite => libc::O_RDWR,
        OpenMode::ReadOnly => libc::O_RDONLY,
    };
    access | libc::O_CLOEXEC | libc::O_NOFOLLOW | if is_direct { libc::O_DIRECT } else { 0 }
}
