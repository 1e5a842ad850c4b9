//! The messages about dynamic groups that a link has no room for yet.

use std::collections::VecDeque;

/// Enough to offer a million groups on a new connection.
const BACKLOG_BYTES_MAX: usize = 128 << 20;

/// Encoded messages that wait for room in a frame.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    messages: VecDeque<Vec<u8>>,
    /// Their memory. Once it is over the limit it stays there, so that no message follows a dropped one.
    bytes: usize,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn is_overrun(&self) -> bool {
        self.bytes > BACKLOG_BYTES_MAX
    }

    pub(super) fn push(&mut self, message: Vec<u8>) {
        self.bytes += size_of_val(&message) + message.capacity();
        if self.is_overrun() {
            self.messages = VecDeque::new();
        } else {
            self.messages.push_back(message);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        self.messages.pop_front().inspect(|message| self.bytes -= size_of_val(message) + message.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflowing_backlog_drops_messages_and_accepts_no_more() {
        let (mut backlog, half) = (Backlog::default(), || Vec::with_capacity(BACKLOG_BYTES_MAX / 2));
        for _ in 0..3 {
            backlog.push(half());
            assert!(backlog.pop().is_some() && !backlog.is_overrun());
        }
        [half(), half(), vec![1]].into_iter().for_each(|message| backlog.push(message));
        assert!(backlog.pop().is_none() && backlog.is_overrun());
    }
}
