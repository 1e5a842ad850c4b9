//! The submission queue entry of each operation.

use std::os::fd::AsRawFd;

use io_uring::{opcode, squeue, types};

use super::RingDisk;
use super::kind::{BACKGROUND_PRIORITY, Kind, open_flags};
use crate::disk::FileId;

/// Set in the user data of an fdatasync that is linked to its slot's write.
pub(super) const LINKED_SYNC: u64 = 1 << 32;

/// A file as the ring knows it.
enum Target {
    Fixed(types::Fixed),
    Plain(types::Fd),
}

impl RingDisk {
    fn descriptor(&self, file: FileId) -> Option<Target> {
        let open = self.files.get(file.0 as usize)?.as_ref()?;
        if file.0 < self.registered_files {
            return Some(Target::Fixed(types::Fixed(file.0)));
        }
        Some(Target::Plain(types::Fd(open.file.as_raw_fd())))
    }

    /// A slot's submission entry; `None` if its file is not open.
    pub(super) fn entry(&mut self, index: u32) -> Option<squeue::Entry> {
        let target = match self.slots[index as usize].kind {
            Kind::Write | Kind::Read | Kind::Allocate(_) | Kind::Sync => {
                Some(self.descriptor(self.slots[index as usize].file)?)
            }
            _ => None,
        };
        let directory = types::Fd(self.directory.as_raw_fd());
        let priority = if self.background { BACKGROUND_PRIORITY } else { 0 };
        let slot = &mut self.slots[index as usize];
        let names = slot.names.as_deref();
        let entry = match slot.kind {
            Kind::Free => return None,
            Kind::Open(mode) => opcode::OpenAt::new(directory, names?.0.as_ptr())
                .flags(open_flags(mode, self.facts.direct))
                .mode(0o600)
                .build(),
            Kind::Close => opcode::Close::new(types::Fd(slot.closing.as_ref()?.as_raw_fd())).build(),
            Kind::Write => {
                let linked = self.facts.durable_writes.is_linked();
                let flags = if slot.durable && !linked { libc::RWF_DSYNC } else { 0 };
                let buffer = slot.buffer.as_mut()?;
                let memory = buffer.as_mut_ptr();
                match (target?, buffer.registered().filter(|_| slot.len <= self.fixed_bytes)) {
                    (Target::Fixed(f), Some(b)) => opcode::WriteFixed::new(f, memory, slot.len, b)
                        .offset(slot.offset)
                        .ioprio(priority)
                        .rw_flags(flags)
                        .build(),
                    (Target::Fixed(f), None) => opcode::Write::new(f, memory, slot.len)
                        .offset(slot.offset)
                        .ioprio(priority)
                        .rw_flags(flags)
                        .build(),
                    (Target::Plain(f), _) => opcode::Write::new(f, memory, slot.len)
                        .offset(slot.offset)
                        .ioprio(priority)
                        .rw_flags(flags)
                        .build(),
                }
            }
            Kind::Read => {
                let memory = slot.buffer.as_mut()?.as_mut_ptr();
                match target? {
                    Target::Fixed(f) => {
                        opcode::Read::new(f, memory, slot.len).offset(slot.offset).ioprio(priority).build()
                    }
                    Target::Plain(f) => {
                        opcode::Read::new(f, memory, slot.len).offset(slot.offset).ioprio(priority).build()
                    }
                }
            }
            Kind::Allocate(len) => match target? {
                Target::Fixed(f) => opcode::Fallocate::new(f, len).offset(slot.offset).build(),
                Target::Plain(f) => opcode::Fallocate::new(f, len).offset(slot.offset).build(),
            },
            Kind::Sync => match target? {
                Target::Fixed(f) => opcode::Fsync::new(f).build(),
                Target::Plain(f) => opcode::Fsync::new(f).build(),
            },
            Kind::Rename => {
                let names = names?;
                opcode::RenameAt::new(directory, names.0.as_ptr(), directory, names.1.as_ptr()).build()
            }
            Kind::Unlink => opcode::UnlinkAt::new(directory, names?.0.as_ptr()).build(),
            Kind::SyncDir => opcode::Fsync::new(directory).build(),
        };
        // An operation that could not start is handed to a kernel worker, which may block. So is a close: the last one of a removed
        // file frees its blocks.
        let is_started_elsewhere = slot.repeats > 0
            || slot.kind == Kind::Close
            || self.background && matches!(slot.kind, Kind::Read | Kind::Write);
        let flags = if is_started_elsewhere { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
        Some(entry.flags(flags).user_data(u64::from(index)))
    }

    /// A slot's submission entries. A write made durable by fdatasync has two, linked.
    pub(super) fn entries(&mut self, index: u32) -> Option<(squeue::Entry, Option<squeue::Entry>)> {
        let entry = self.entry(index)?;
        let slot = &self.slots[index as usize];
        if slot.kind != Kind::Write || !slot.durable || !self.facts.durable_writes.is_linked() {
            return Some((entry, None));
        }
        let sync = match self.descriptor(slot.file)? {
            Target::Fixed(f) => opcode::Fsync::new(f).flags(types::FsyncFlags::DATASYNC).build(),
            Target::Plain(f) => opcode::Fsync::new(f).flags(types::FsyncFlags::DATASYNC).build(),
        };
        let sync = sync.user_data(u64::from(index) | LINKED_SYNC);
        Some((entry.flags(squeue::Flags::IO_LINK), Some(sync)))
    }
}
