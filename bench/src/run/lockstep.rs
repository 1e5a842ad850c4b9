//! `run --on core --lockstep`: the cores do the same work in every run, whatever the speed of the CPU and the disk.

use std::time::Duration;

use logdrive_wal::{Buffer, Buggify, Completion, Disk, DiskError, FileId, Op, RingDisk, Token};

use crate::clock;
use crate::slow_disk::forward_to_ring;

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

    forward_to_ring!();
}
