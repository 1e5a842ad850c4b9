//! `run --on core --lockstep`: the cores do the same work in every run, whatever the speed of the CPU and the disk.

use std::time::Duration;

use logdrive_wal::{Buffer, Buggify, Completion, Disk, DiskError, FileId, Op, RingDisk, Token};

use crate::clock;

/// The simulated duration of one turn of every core: about that of a durable write.
pub(super) const ROUND_NANOS: u64 = 500_000;

/// The time that the cores see.
#[derive(Clone, Copy)]
pub(super) enum CoreClock {
    Real,
    /// Only a round advances it.
    Lockstep {
        nanos: u64,
    },
}

impl CoreClock {
    pub(super) fn nanos(self) -> u64 {
        match self {
            CoreClock::Real => clock::now_nanos(),
            CoreClock::Lockstep { nanos } => nanos,
        }
    }

    pub(super) fn since(self, earlier: u64) -> Duration {
        Duration::from_nanos(self.nanos() - earlier)
    }
}

/// A disk on which the operations that one poll submits always complete in the next, in a fixed order.
pub(super) struct LockstepDisk {
    ring: RingDisk,
    done: Vec<Completion>,
}

impl LockstepDisk {
    pub(super) fn new(ring: RingDisk) -> LockstepDisk {
        LockstepDisk { ring, done: Vec::new() }
    }

    fn finish_all(&mut self) {
        loop {
            let before = self.done.len();
            self.ring.wait(&mut self.done);
            if self.done.len() == before {
                break;
            }
        }
        self.done.sort_by_key(|completion| completion.token);
    }
}

impl Buggify for LockstepDisk {}

#[deny(clippy::missing_trait_methods)]
impl Disk for LockstepDisk {
    fn submit(&mut self, token: Token, op: Op) {
        self.ring.submit(token, op);
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        completions.append(&mut self.done);
        self.finish_all();
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.finish_all();
        completions.append(&mut self.done);
    }

    fn buffer(&mut self, len: usize) -> Buffer {
        self.ring.buffer(len)
    }

    fn recycle(&mut self, buffer: Buffer) {
        self.ring.recycle(buffer);
    }

    fn free_bytes(&mut self) -> u64 {
        self.ring.free_bytes()
    }

    fn total_bytes(&mut self) -> u64 {
        self.ring.total_bytes()
    }

    fn describe(&self) -> String {
        self.ring.describe()
    }

    fn root(&self) -> String {
        self.ring.root()
    }

    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        self.ring.exchange(first, second)
    }

    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        self.ring.submit_allocate(token, file, offset, len)
    }
}
