//! Answers that a client has not taken yet.
//!
//! Reading from a client pauses while much waits for it, so that one that reads slowly costs little memory. But a client may write all
//! of a pipeline before it reads anything, and then a pause would last for ever: one that takes nothing for a while is read from again, and
//! its answers pile up until a bound at which it is disconnected.

use std::time::Duration;

use logdrive_shard::Moment;

/// Output buffer kept by a connection that has nothing to send.
const KEPT_BYTES: usize = 16 * 1024;
/// A client that has taken nothing for so long is not about to.
const STALL: Duration = Duration::from_millis(100);

/// The answers of one connection.
#[derive(Debug)]
pub(crate) struct Output {
    buffer: Vec<u8>,
    sent: usize,
    /// Reading pauses while more than this waits.
    pause_bytes: u64,
    /// When the client last took something, or was last given up on.
    moved_at: Moment,
    /// So much of it is in the sum over all connections.
    counted: u64,
    /// Is among the connections that may have stalled.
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

    /// What is to be sent.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[self.sent..]
    }

    /// Where answers are added.
    pub(crate) fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Whether reading pauses with `expected` more bytes on their way.
    pub(crate) fn is_full(&self, expected: u64) -> bool {
        expected.saturating_add(self.bytes().len() as u64) >= self.pause_bytes
    }

    /// The client took so many bytes: from now on reading pauses at `pause_bytes` again.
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

    /// Lets a client that takes nothing ask for twice as much. False while it may be about to read.
    pub(crate) fn yield_to_stall(&mut self, now: Moment) -> bool {
        let has_stalled = now >= self.moved_at.after(STALL);
        if has_stalled {
            self.moved_at = now;
            self.pause_bytes = self.pause_bytes.saturating_mul(2);
        }
        has_stalled
    }

    /// Brings its part of the sum up to date.
    pub(crate) fn count(&mut self, sum: &mut u64) {
        let bytes = self.bytes().len() as u64;
        *sum = *sum + bytes - self.counted;
        self.counted = bytes;
    }

    /// Forgets what was not sent.
    pub(crate) fn clear(&mut self) {
        self.buffer = Vec::new();
        self.sent = 0;
    }
}
