//! Opening and closing files.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::{Kind, OpenFile, RingDisk};
use crate::disk::{DiskError, Done, FileId, Token};

impl RingDisk {
    pub(super) fn opened(&mut self, opened: File, name: String) -> Result<Done, DiskError> {
        let fail = |error: io::Error, name: &str| DiskError {
            op: "open",
            name: name.to_owned(),
            offset: None,
            errno: error.raw_os_error().unwrap_or(libc::EIO),
        };
        let found = opened.metadata().map_err(|e| fail(e, &name))?;
        let index = match self.files.iter().position(Option::is_none) {
            Some(index) => index,
            None => {
                self.files.push(None);
                self.files.len() - 1
            }
        };
        if (index as u32) < self.registered_files {
            let fds = [opened.as_raw_fd()];
            self.ring().submitter().register_files_update(index as u32, &fds).map_err(|e| fail(e, &name))?;
        }
        let (file, open) = (FileId(index as u32), self.files[index].insert(OpenFile::new(opened, name)));
        self.ledger.iter().for_each(|ledger| ledger.on_opened(file, &open.name, &open.file, &found));
        Ok(Done::Opened { file, len: found.len() })
    }

    /// Tells the ledger how an operation has ended.
    pub(super) fn note_in_ledger(&mut self, index: u32, result: i32) {
        let (Some(ledger), slot) = (&self.ledger, &self.slots[index as usize]) else { return };
        let open = self.files.get_mut(slot.file.0 as usize).and_then(Option::as_mut).filter(|_| result >= 0);
        match (slot.kind, open, slot.names.as_deref()) {
            (Kind::Write, Some(open), _) if result > 0 => {
                open.end = open.end.max(slot.offset + result as u64)
            }
            (Kind::Allocate(len), Some(open), _) => open.end = open.end.max(slot.offset + len),
            (Kind::Sync, Some(open), _) => ledger.on_synced(slot.file, open.end),
            (Kind::Rename, _, Some((from, to))) => {
                ledger.on_renamed(
                    &from.to_string_lossy(),
                    &if result < 0 { from } else { to }.to_string_lossy(),
                );
            }
            _ => {}
        }
    }

    pub(super) fn submit_close(&mut self, token: Token, file: FileId) {
        let Some(open) = self.forget(file) else {
            return self.fail_now(token, "close", self.name_of(file), libc::EBADF, None);
        };
        let index = self.slot(Kind::Close, token);
        self.slots[index as usize].closing = Some(open.file);
        self.queue(index);
        // These never started, and now fail.
        open.held.into_iter().for_each(|held| self.queue(held));
    }

    /// Frees a file's id.
    pub(super) fn forget(&mut self, file: FileId) -> Option<OpenFile> {
        let open = self.files.get_mut(file.0 as usize)?.take()?;
        self.ledger.iter().for_each(|ledger| ledger.on_closing(file));
        if file.0 < self.registered_files {
            // If this fails the kernel keeps a reference to a file that is not used again; nothing depends on
            // it.
            let _ = self.ring().submitter().register_files_update(file.0, &[-1]);
        }
        Some(open)
    }
}
