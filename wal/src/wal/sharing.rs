//! Lingering on a drive that several logs share.
//!
//! A drive that is at its limit of writes completes no more of them if each log keeps several in flight. They only queue up, and each
//! holds fewer records. So a log leaves a **gap** between two submits, in proportion to the time that its writes spend in that queue.
//! All logs of a drive see the same queue. They arrive at the same gap, and so at equal shares, without any shared state.
//!
//! The log takes for the queue what its mean write time has beyond twice the time of its fastest writes. A drive that is merely slow causes no gap.

use super::Wal;
use super::batch::Batch;
use crate::disk::Disk;

/// The logs of a drive together aim at this many writes in its queue, so that it never runs dry.
const QUEUED_WRITES: u64 = 2;
/// The gap is at most this many times the wait in the queue. More would turn a drive's jitter into long gaps.
const GAIN_MAX: u64 = 4;
const GAP_NANOS_MAX: u64 = 50_000_000;
/// A write may take this much longer without a queue, because its owner sees the completion only in the next turn.
const SLACK_NANOS: u64 = 250_000;
/// And this much longer for each byte.
const NANOS_PER_BYTE: u64 = 4;
/// A stall counts as no more than this.
const SAMPLE_NANOS_MAX: u64 = 100_000_000;
/// The mean covers about this many writes.
const MEAN_WRITES: u64 = 8;
/// A log that has had no batch for this long measures its drive anew.
const IDLE_NANOS: u64 = 1_000_000_000;
/// A lone client has up to two entries that are not durable here, if other replicas have answered for the first.
const CROWD_MIN: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// The logs on the drive, this one included. Nothing lingers with fewer than two.
    logs: u32,
    /// `None` before the first write.
    times: Option<WriteTimes>,
    gap_nanos: u64,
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

    pub(super) fn on_submitted(&mut self, entries: u32) {
        (self.entries_in_flight, self.crowd, self.due_nanos) = (self.entries_in_flight + entries, 0, None);
    }

    /// Records a batch of `entries` that is durable. The open batch has `waiting` more.
    pub(super) fn on_written(&mut self, entries: u32, waiting: u32) {
        self.crowd = self.crowd.max(self.entries_in_flight + waiting);
        self.entries_in_flight -= entries;
    }

    /// Records a durable write of any kind. It began `idle_nanos` after the last submit of a batch.
    pub(super) fn measure(&mut self, nanos: u64, bytes: u32, idle_nanos: u64) {
        if self.logs < 2 {
            return;
        }
        let sample = nanos.min(SAMPLE_NANOS_MAX).saturating_sub(NANOS_PER_BYTE * u64::from(bytes));
        let first = WriteTimes { last: sample, mean: sample, floor: sample };
        let WriteTimes { last, mean, floor } = self.times.unwrap_or(first);
        let mean = mean - mean / MEAN_WRITES + sample / MEAN_WRITES;
        // Under load the floor only falls, or a lasting queue would come to look like a slow drive.
        let rise = if idle_nanos >= IDLE_NANOS { sample.saturating_sub(floor) / MEAN_WRITES } else { 0 };
        let floor = (floor + rise).min(sample.max(last));
        self.times = Some(WriteTimes { last: sample, mean, floor });
        let queued = mean.saturating_sub(2 * floor + SLACK_NANOS);
        let gap = queued * u64::from(self.logs).min(GAIN_MAX * QUEUED_WRITES) / QUEUED_WRITES;
        self.gap_nanos = gap.min(GAP_NANOS_MAX);
    }

    /// Whether more entries are likely to join `waiting` ones. Once all that were seen have returned, waiting gains nothing.
    fn expects_more(&self, waiting: u32) -> bool {
        let crowd = self.crowd.max(self.entries_in_flight + waiting);
        crowd >= CROWD_MIN && waiting < crowd
    }
}

impl<D: Disk> Wal<D> {
    /// Says how many logs write to this one's drive, itself included. With several, a batch may linger while the drive is the limit,
    /// and the owner must call [`Wal::submit`] at [`Wal::linger_due_nanos`].
    pub fn share_drive(&mut self, logs: u32) {
        let sharing = &mut self.sharing;
        (sharing.logs, sharing.gap_nanos, sharing.due_nanos) = (logs, 0, None);
    }

    /// When the open batch stops lingering, if the last [`Wal::submit`] has left it for a [shared drive](Wal::share_drive).
    #[inline]
    pub fn linger_due_nanos(&self) -> Option<u64> {
        self.sharing.due_nanos
    }

    /// The end of the gap, if the open batch should wait for it. A vote or a term does not, and neither does a batch that is worth its write.
    pub(super) fn gap_end(&self, open: &Batch, now_nanos: u64) -> Option<u64> {
        let end = self.last_submit_nanos.saturating_add(self.sharing.gap_nanos);
        let lingers = self.sharing.gap_nanos > 0
            && now_nanos < end
            && open.states == self.states
            && open.len < self.options.batch_bytes_max as usize / 2
            && self.sharing.expects_more(open.appended());
        lingers.then_some(end)
    }
}
