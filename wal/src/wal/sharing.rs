//! Lingering on a drive that several logs share.
//!
//! A drive that is at its limit of writes completes no more of them if each log keeps several in flight. They only queue up, and each
//! holds fewer records. So the logs take **turns**, and their batches wait in the logs, where they can still grow. All turns of one round
//! together take a **gap**, which is in proportion to the time that writes spend in the drive's queue.
//!
//! A gap between each log's own submits would need no shared state. But a stall lines the logs up, and a client that has its answer then
//! waits for a whole gap instead of half a one.
//!
//! The log takes for the queue what its mean write time has beyond twice the time of its fastest writes. A drive that is merely slow causes no gap.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::Wal;
use crate::disk::Disk;

/// The gap is this many times the wait in the queue. Less leaves more of a round to the queue, where a batch cannot grow. More would leave
/// the drive idle, and turn its jitter into long gaps.
const GAIN: u64 = 4;
const GAP_NANOS_MAX: u64 = 50_000_000;
/// A write may take this much longer without a queue, because its owner sees the completion only in the next turn.
const SLACK_NANOS: u64 = 250_000;
/// And this much longer for each byte.
const NANOS_PER_BYTE: u64 = 4;
/// A stall counts as no more than this.
const SAMPLE_NANOS_MAX: u64 = 100_000_000;
/// The mean covers about this many writes.
const MEAN_WRITES: u64 = 16;
/// A log that has had no batch for this long measures its drive anew.
const IDLE_NANOS: u64 = 1_000_000_000;
/// A lone client has up to two entries that are not durable here, if other replicas have answered for the first.
const CROWD_MIN: u32 = 3;

/// What the logs of one drive have in common. Give each a clone through [`Wal::share_drive`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SharedDrive {
    /// Nothing lingers with fewer than two.
    logs: u32,
    /// When the next free turn begins. It is written once for each batch that lingers, and not at all while the drive keeps up.
    next_turn_nanos: Arc<AtomicU64>,
}

impl SharedDrive {
    /// A drive with this many logs.
    pub fn new(logs: u32) -> SharedDrive {
        SharedDrive { logs, next_turn_nanos: Arc::default() }
    }

    /// Takes the next free turn, and returns its time.
    fn take_turn(&self, gap_nanos: u64, now_nanos: u64) -> u64 {
        let turn = |next: u64| next.clamp(now_nanos, now_nanos.saturating_add(GAP_NANOS_MAX));
        let after = |next| Some(turn(next).saturating_add(gap_nanos / u64::from(self.logs)));
        let (Ok(next) | Err(next)) = self.next_turn_nanos.fetch_update(Relaxed, Relaxed, after);
        turn(next)
    }
}

#[derive(Debug, Default)]
pub(super) struct Sharing {
    drive: SharedDrive,
    /// The turn that this log has taken. A batch that cannot wait for it leaves it to the next, so a log never has two.
    turn_nanos: Option<u64>,
    /// `None` before the first write.
    times: Option<WriteTimes>,
    gap_nanos: u64,
    /// The mean time between two of this log's batches.
    round_nanos: u64,
    entries_in_flight: u32,
    /// The most entries that were in flight or in the open batch at a completion since the last submit.
    crowd: u32,
    /// Set while the open batch lingers.
    pub(super) due_nanos: Option<u64>,
}

/// In nanoseconds.
#[derive(Clone, Copy, Debug)]
struct WriteTimes {
    last: u64,
    mean: u64,
    /// The least that two writes in a row have taken. One alone may have been timed by an old reading of the clock.
    floor: u64,
}

impl Sharing {
    pub(super) fn gap_nanos(&self) -> u64 {
        self.gap_nanos
    }

    pub(super) fn on_submitted(&mut self, entries: u32, previous_nanos: u64, now_nanos: u64) {
        self.turn_nanos.take_if(|turn| *turn <= now_nanos);
        let since = now_nanos.saturating_sub(previous_nanos);
        self.round_nanos = averaged(self.round_nanos, since.min(SAMPLE_NANOS_MAX));
        (self.entries_in_flight, self.crowd, self.due_nanos) = (self.entries_in_flight + entries, 0, None);
    }

    /// Records a batch of `entries` that is durable. The open batch has `waiting` more.
    pub(super) fn on_written(&mut self, entries: u32, waiting: u32) {
        self.crowd = self.crowd.max(self.entries_in_flight + waiting);
        self.entries_in_flight -= entries;
    }

    /// Records a durable write of any kind. It began `idle_nanos` after the last submit of a batch.
    pub(super) fn measure(&mut self, nanos: u64, bytes: u32, idle_nanos: u64) {
        if self.drive.logs < 2 {
            return;
        }
        let sample = nanos.min(SAMPLE_NANOS_MAX).saturating_sub(NANOS_PER_BYTE * u64::from(bytes));
        let first = WriteTimes { last: sample, mean: sample, floor: sample };
        let WriteTimes { last, mean, floor } = self.times.unwrap_or(first);
        let mean = averaged(mean, sample);
        // Under load the floor only falls, or a lasting queue would come to look like a slow drive.
        let rise = if idle_nanos >= IDLE_NANOS { sample.saturating_sub(floor) / MEAN_WRITES } else { 0 };
        let floor = (floor + rise).min(sample.max(last));
        self.times = Some(WriteTimes { last: sample, mean, floor });
        let queued = mean.saturating_sub(2 * floor + SLACK_NANOS);
        // The drive has kept up with the recent rounds. Slightly longer ones drain its queue, and much longer ones would leave it idle.
        self.gap_nanos = (GAIN * queued).min(self.round_nanos + self.round_nanos / 8).min(GAP_NANOS_MAX);
    }
}

fn averaged(mean: u64, sample: u64) -> u64 {
    mean - mean / MEAN_WRITES + sample / MEAN_WRITES
}

impl<D: Disk> Wal<D> {
    /// Names the drive that this log shares with others, which must use the same clock. A batch may then linger while the drive is the
    /// limit, and the owner must call [`Wal::submit`] at [`Wal::linger_due_nanos`].
    pub fn share_drive(&mut self, drive: SharedDrive) {
        let sharing = &mut self.sharing;
        (sharing.drive, sharing.gap_nanos, sharing.turn_nanos, sharing.due_nanos) = (drive, 0, None, None);
    }

    /// When the open batch stops lingering, if the last [`Wal::submit`] has left it for a [shared drive](Wal::share_drive).
    #[inline]
    pub fn linger_due_nanos(&self) -> Option<u64> {
        self.sharing.due_nanos
    }

    /// Whether the open batch waits for its turn. A vote or a term does not, nor a lone client, nor a batch that is worth its write.
    pub(super) fn awaits_turn(&mut self, now_nanos: u64) -> bool {
        let (sharing, Some(open)) = (&mut self.sharing, &self.open) else { return false };
        let takes_turn = sharing.gap_nanos > 0
            && open.states == self.states
            && open.len < self.options.batch_bytes_max as usize / 2
            && sharing.crowd.max(sharing.entries_in_flight + open.appended()) >= CROWD_MIN;
        let take = || sharing.drive.take_turn(sharing.gap_nanos, now_nanos);
        let turn = takes_turn.then(|| *sharing.turn_nanos.get_or_insert_with(take));
        sharing.due_nanos = turn.filter(|turn| now_nanos < *turn);
        sharing.due_nanos.is_some()
    }
}
