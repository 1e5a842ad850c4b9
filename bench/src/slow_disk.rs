//! A log's disk whose durable writes take longer, for `--slow-disk` and `--slow-follower`.

use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use logdrive_wal::{Buffer, Buggify, Completion, Disk, DiskError, FileId, Op, RingDisk, Token};

use crate::clock;

/// The methods of `Disk` that a wrapper leaves to its field `ring`.
macro_rules! forward_to_ring {
    () => {
        fn buffer(&mut self, len: usize) -> Buffer {
            self.ring.buffer(len)
        }

        fn recycle(&mut self, buffer: Buffer) {
            self.ring.recycle(buffer);
        }

        fn free_spare_buffers(&mut self) {
            self.ring.free_spare_buffers();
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
    };
}
pub(crate) use forward_to_ring;

pub(crate) struct SlowDisk {
    ring: RingDisk,
    delay: Duration,
    /// The durable writes and syncs in flight.
    slowed: BTreeSet<Token>,
    /// Their completions, each with the time when it really happened.
    held: VecDeque<(u64, Completion)>,
    /// Tells a thread of those times, so that it wakes the core when each delay is over.
    alarm: Sender<u64>,
}

impl SlowDisk {
    pub(crate) fn new(ring: RingDisk, delay: Duration) -> SlowDisk {
        let ((alarm, alarms), event) =
            (channel(), ring.clone_event_fd().expect("a node has descriptors to spare"));
        std::thread::spawn(move || {
            for completed_at in alarms {
                std::thread::sleep(delay.saturating_sub(clock::since(completed_at)));
                let _ = rustix::io::write(&event, &1_u64.to_ne_bytes());
            }
        });
        SlowDisk { ring, delay, slowed: BTreeSet::new(), held: VecDeque::new(), alarm }
    }

    /// Holds back the slowed completions from position `new` on, and adds those whose delay is over.
    fn sift(&mut self, completions: &mut Vec<Completion>, new: usize) {
        let now = clock::now_nanos();
        for completion in completions.extract_if(new.., |completion| self.slowed.remove(&completion.token)) {
            self.held.push_back((now, completion));
            let _ = self.alarm.send(now);
        }
        while let Some((_, completion)) = self.held.pop_front_if(|(at, _)| clock::since(*at) >= self.delay) {
            completions.push(completion);
        }
    }
}

impl Buggify for SlowDisk {}

#[deny(clippy::missing_trait_methods)]
impl Disk for SlowDisk {
    fn submit(&mut self, token: Token, op: Op) {
        if matches!(op, Op::Write { durable: true, .. } | Op::Sync { .. }) {
            self.slowed.insert(token);
        }
        self.ring.submit(token, op);
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        let new = completions.len();
        self.ring.poll(completions);
        self.sift(completions, new);
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        let new = completions.len();
        if self.held.is_empty() {
            self.ring.wait(completions);
            self.sift(completions, new);
        }
        while let Some((at, _)) = self.held.front().filter(|_| completions.len() == new) {
            std::thread::sleep(self.delay.saturating_sub(clock::since(*at)));
            self.poll(completions);
        }
    }

    forward_to_ring!();
}
