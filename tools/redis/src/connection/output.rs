//! A connection's output buffer.
//!
//! Reading from a client pauses while its output buffer is full, so a slow reader costs little memory. But a client may write a
//! whole pipeline before it reads anything, and a pause would then deadlock. So reading resumes if the client reads nothing for a
//! while, and its replies accumulate up to a hard limit. If it still reads nothing, it is disconnected.

use std::time::Duration;

use logdrive_shard::Moment;

/// The buffer capacity that an idle connection keeps.
const KEPT_BYTES: usize = 16 * 1024;
/// A client that has read nothing for this long counts as stalled.
const STALL: Duration = Duration::from_millis(100);

/// The unsent replies of one connection.
#[derive(Debug)]
pub(crate) struct Output {
    buffer: Vec<u8>,
    sent: usize,
    /// Reading pauses while the buffer holds more than this.
    pause_bytes: u64,
    /// When the client last read something, or last counted as stalled.
    moved_at: Moment,
    /// This buffer's current contribution to the core's total.
    counted: u64,
    /// Whether the connection is on the list of slow readers.
    pub(crate) is_watched: bool,
}

impl Output {
    pub(crate) fn new(pause_bytes: u32) -> Output {
        Output {
            buffer: Vec::new(),
            sent: 0,
            pause_bytes: pause_bytes.into(),
            moved_at: Moment(0),
            counted: 0,
            is_watched: false,
        }
    }

    /// The unsent bytes.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[self.sent..]
    }

    /// The buffer to append replies to.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Whether reading should pause, given `expected` more reply bytes.
    pub(crate) fn is_full(&self, expected: u64) -> bool {
        expected.saturating_add(self.bytes().len() as u64) >= self.pause_bytes
    }

    /// Records that `bytes` were sent, and resets the pause threshold to `pause_bytes`.
    pub(crate) fn on_sent(&mut self, now: Moment, bytes: usize, pause_bytes: u32) {
        self.moved_at = now;
        self.pause_bytes = pause_bytes.into();
        self.sent += bytes;
        if self.sent == self.buffer.len() {
            self.sent = 0;
            self.buffer.clear();
            self.buffer.shrink_to(KEPT_BYTES);
        } else if self.sent > self.buffer.len() / 2 && self.sent > KEPT_BYTES {
            self.buffer.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Whether the client has read nothing since the last time that this returned true, and for a while.
    pub(crate) fn take_stall(&mut self, now: Moment) -> bool {
        let has_stalled = now >= self.moved_at.after(STALL);
        if has_stalled {
            self.moved_at = now;
        }
        has_stalled
    }

    /// Doubles the pause threshold, until the buffer can pass `bytes_max`.
    pub(crate) fn raise_limit(&mut self, bytes_max: u64) {
        self.pause_bytes = self.pause_bytes.saturating_mul(2).min(bytes_max.saturating_add(1));
    }

    /// Appends a reply, and leaves an unspecified buffer in its place.
    pub(crate) fn append(&mut self, reply: &mut Vec<u8>) {
        if self.buffer.is_empty() && reply.len() > KEPT_BYTES {
            std::mem::swap(&mut self.buffer, reply);
        } else {
            self.buffer.extend_from_slice(reply);
        }
    }

    /// The size of its allocation.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Updates this buffer's contribution to `sum`.
    pub(crate) fn count(&mut self, sum: &mut u64) {
        let bytes = self.bytes().len() as u64;
        *sum = *sum + bytes - self.counted;
        self.counted = bytes;
    }

    /// Discards the unsent bytes.
    pub(crate) fn clear(&mut self) {
        self.buffer = Vec::new();
        self.sent = 0;
    }
}
