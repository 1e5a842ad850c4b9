//! Hands operations to the kernel or the workers, and handles the results: completions, resubmissions and a broken ring.

use std::fs::File;
use std::os::fd::{FromRawFd, IntoRawFd};
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use super::entry::LINKED_SYNC;
use super::job::{Durability, Job};
use super::threads::Workers;
use super::{Driver, Kind, RingDisk};
use crate::disk::{Completion, DiskError, Done};

/// The maximum rounds in one poll while the kernel keeps reporting completions.
const ROUNDS_MAX: u32 = 8;
/// The io_uring_enter flag that collects completions.
const ENTER_GETEVENTS: u32 = 1;
/// The maximum resubmissions of an interrupted operation.
const REPEATS_MAX: u32 = 1000;

impl RingDisk {
    /// Submits the queue and collects completions in one system call.
    pub(super) fn enter(&mut self, wait_for: u32) {
        let queued = self.ring().submission().len() as u32;
        // SAFETY: the arguments are those of io_uring_enter without a signal mask; no memory is passed.
        let result = unsafe {
            self.ring().submitter().enter::<libc::sigset_t>(queued, wait_for, ENTER_GETEVENTS, None)
        };
        let Err(error) = result else { return };
        match error.raw_os_error() {
            Some(libc::EINTR) | Some(libc::EAGAIN) | Some(libc::EBUSY) => {}
            errno => {
                tracing::error!(%error, "io_uring_enter failed: all further disk operations will fail");
                self.give_up(errno.unwrap_or(libc::EIO));
            }
        }
    }

    /// Fails all operations in flight with `errno`, because their completions will never arrive.
    fn give_up(&mut self, errno: i32) {
        self.broken = Some(errno);
        let slots = std::mem::take(&mut self.slots);
        for slot in slots.iter().filter(|slot| slot.kind != Kind::Free) {
            let error =
                DiskError { op: slot.kind.name(), name: self.name_of(slot.file), offset: None, errno };
            self.ready.push_back(Completion { token: slot.token, result: Err(error), buffer: None });
        }
        // The kernel may still access their memory, so leak it.
        std::mem::forget(slots);
        self.free.clear();
        self.waiting.clear();
        self.in_flight = 0;
    }

    /// Whether the kernel holds completions back until it is entered.
    fn taskrun(&mut self) -> bool {
        self.facts.deferred && self.ring().submission().taskrun()
    }

    pub(super) fn turn(&mut self, wait: bool, out: &mut Vec<Completion>) {
        if let Driver::Threads(_) = self.driver {
            return self.turn_of_threads(wait, out);
        }
        let before = out.len();
        out.extend(self.ready.drain(..));
        for _ in 0..ROUNDS_MAX {
            while let Some(&index) = self.waiting.front() {
                if !self.push(index) {
                    break;
                }
                self.waiting.pop_front();
            }
            out.extend(self.ready.drain(..));
            let must_wait =
                wait && out.len() == before && self.in_flight > 0 && self.ring().completion().is_empty();
            let queued = !self.ring().submission().is_empty();
            if self.broken.is_none() && (queued || must_wait || self.taskrun()) {
                // Completions that this call collects need no wakeup.
                self.ring().completion().disable_eventfd();
                self.enter(u32::from(must_wait));
                self.reap(out);
                self.ring().completion().enable_eventfd();
                // The kernel checks the flag after posting a completion, and we check for completions after
                // setting it.
                fence(Ordering::SeqCst);
            } else {
                self.reap(out);
            }
            let more = self.taskrun() || !self.ring().completion().is_empty() || !self.waiting.is_empty();
            let starved = wait && out.len() == before && self.in_flight > 0 && self.broken.is_none();
            if !more && !starved {
                break;
            }
        }
        if self.broken.is_none() && !self.ring().submission().is_empty() {
            // Submit the operations that the last completions unblocked. They wake the owner when they
            // finish.
            self.enter(0);
        }
        out.extend(self.ready.drain(..));
    }

    pub(super) fn reap(&mut self, out: &mut Vec<Completion>) {
        while self.broken.is_none() {
            let Some(entry) = self.ring().completion().next() else { break };
            self.in_flight -= 1;
            out.extend(self.take(entry.user_data(), entry.result()));
        }
    }

    /// Handles one completion queue entry.
    pub(super) fn take(&mut self, user_data: u64, result: i32) -> Option<Completion> {
        let index = user_data as u32;
        let result = self.join(user_data, result)?;
        if let Some(file) = self.slots[index as usize].closing.take().and_then(Arc::into_inner) {
            // Even a close that fails releases the descriptor, unless no kernel worker could start it.
            if result != -libc::ECANCELED {
                let _ = file.into_raw_fd();
            }
            return Some(self.complete(index, 0));
        }
        (!self.repeats(index, result)).then(|| self.complete(index, result))
    }

    /// Resubmits an operation after EAGAIN or EINTR. Older kernels leave that to the program.
    fn repeats(&mut self, index: u32, result: i32) -> bool {
        let slot = &mut self.slots[index as usize];
        if !matches!(-result, libc::EAGAIN | libc::EINTR) || slot.repeats == REPEATS_MAX {
            return false;
        }
        slot.repeats += 1;
        self.queue(index);
        true
    }

    /// An operation's result, once all its parts are complete. A failed or short write cancels its linked
    /// sync (ECANCELED), and the write's result is reported. If only the sync fails, the data's state is
    /// unknown.
    fn join(&mut self, user_data: u64, result: i32) -> Option<i32> {
        let slot = &mut self.slots[user_data as u32 as usize];
        if slot.kind != Kind::Write || !slot.durable || !self.facts.durable_writes.is_linked() {
            return Some(result);
        }
        let Some(other) = slot.half.take() else {
            slot.half = Some(result);
            return None;
        };
        let (written, synced) = if user_data & LINKED_SYNC != 0 { (other, result) } else { (result, other) };
        let whole = u32::try_from(written) == Ok(slot.len);
        Some(if whole && synced < 0 { synced } else { written })
    }

    /// Frees a slot, and starts the operation that waited for its file.
    pub(super) fn complete(&mut self, index: u32, result: i32) -> Completion {
        self.note_in_ledger(index, result);
        let slot = &mut self.slots[index as usize];
        let (kind, token, file, offset) = (slot.kind, slot.token, slot.file, slot.offset);
        let buffer = slot.buffer.take();
        let names = slot.names.take();
        slot.kind = Kind::Free;
        self.free.push(index);
        let name = |disk: &RingDisk| match &names {
            Some(names) => names.0.to_string_lossy().into_owned(),
            None if kind == Kind::SyncDir => ".".to_owned(),
            None => disk.name_of(file),
        };
        let result = if result < 0 {
            let offset = matches!(kind, Kind::Write | Kind::Read | Kind::Allocate(_)).then_some(offset);
            Err(DiskError { op: kind.name(), name: name(self), offset, errno: -result })
        } else {
            match kind {
                Kind::Write | Kind::Read => Ok(Done::Transferred(result as u32)),
                Kind::Open(_) => {
                    // SAFETY: the kernel just returned this descriptor as the result of an open; it belongs
                    // to nobody else.
                    let opened = unsafe { File::from_raw_fd(result) };
                    let name = name(self);
                    self.opened(opened, name)
                }
                _ => Ok(Done::Ok),
            }
        };
        if kind.changes_file() {
            self.start_held(file);
        }
        Completion { token, result, buffer }
    }
}

/// The same for threads.
impl RingDisk {
    fn workers(&mut self) -> &mut Workers {
        match &mut self.driver {
            Driver::Threads(workers) => workers,
            Driver::Ring(_) => unreachable!("a ring has no workers"),
        }
    }

    /// Queues a slot's operation for the next poll. The job borrows the slot's memory until it is collected.
    pub(super) fn push_job(&mut self, index: u32) {
        let slot = &mut self.slots[index as usize];
        let open = self.files.get(slot.file.0 as usize).and_then(Option::as_ref);
        let job = Job {
            slot: index,
            kind: slot.kind,
            file: slot.closing.take().or_else(|| Some(open?.file.clone())),
            offset: slot.offset,
            len: slot.len,
            durability: match (slot.durable, self.facts.durable_writes.is_linked()) {
                (false, _) => Durability::None,
                (true, false) => Durability::Dsync,
                (true, true) => Durability::Fdatasync,
            },
            buffer: slot.buffer.take(),
            names: slot.names.take(),
            result: 0,
        };
        self.workers().push(job);
        self.in_flight += 1;
    }

    /// Hands over the queued jobs and collects the finished ones.
    pub(super) fn turn_of_threads(&mut self, wait: bool, out: &mut Vec<Completion>) {
        self.workers().hand_over();
        let wait = wait && self.in_flight > 0 && self.ready.is_empty();
        let mut jobs = self.workers().collect(wait);
        for job in jobs.drain(..) {
            self.in_flight -= 1;
            let slot = &mut self.slots[job.slot as usize];
            debug_assert!(slot.kind != Kind::Free, "a job ends once");
            (slot.buffer, slot.names) = (job.buffer, job.names);
            out.push(self.complete(job.slot, job.result));
        }
        let workers = self.workers();
        workers.reuse(jobs);
        // These waited for their file.
        workers.hand_over();
        out.extend(self.ready.drain(..));
    }
}
