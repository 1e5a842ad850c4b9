//! A link's part in dynamic groups.

use std::collections::VecDeque;

use logdrive_shard::{GroupId, ReplicaNumber};

use super::Link;
use crate::wire::groups::GroupMessage;
use crate::wire::{ReplicaNews, VERSION_WITH_GROUPS};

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

    fn push(&mut self, message: Vec<u8>) {
        self.bytes += size_of_val(&message) + message.capacity();
        if self.is_overrun() {
            self.messages = VecDeque::new();
        } else {
            self.messages.push_back(message);
        }
    }

    fn pop(&mut self) -> Option<Vec<u8>> {
        self.messages.pop_front().inspect(|message| self.bytes -= size_of_val(message) + message.capacity())
    }
}

impl Link {
    /// Sends a message about a dynamic group. These arrive in order, and are lost only with the connection.
    pub(crate) fn send_group_message(&mut self, group: GroupId, message: &GroupMessage) {
        if self.up && self.version >= VERSION_WITH_GROUPS {
            self.group_backlog.push(message.encode(group));
            self.drain_group_backlog();
        }
    }

    pub(super) fn drain_group_backlog(&mut self) {
        while self.has_room()
            && let Some(message) = self.group_backlog.pop()
        {
            self.builder.replica_news(&ReplicaNews::Group(&message));
        }
    }

    /// Allows a group's members to be sent again before the next pulse.
    pub(crate) fn reset_informed(&mut self, slot: u32) {
        self.informed.set(slot, false);
    }

    /// Forgets all about the peer's replica of the group in `slot`.
    pub(crate) fn unshare(&mut self, slot: u32) {
        self.slots.retain(|shared| *shared != slot);
        self.set_number(slot, ReplicaNumber::FIRST);
        for set in [&mut self.shared, &mut self.is_superseded, &mut self.is_later, &mut self.informed] {
            set.set(slot, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_over_its_limit_frees_its_messages_and_takes_no_more() {
        let (mut backlog, half) = (Backlog::default(), || Vec::with_capacity(BACKLOG_BYTES_MAX / 2));
        for _ in 0..3 {
            backlog.push(half());
            assert!(backlog.pop().is_some() && !backlog.is_overrun());
        }
        [half(), half(), vec![1]].into_iter().for_each(|message| backlog.push(message));
        assert!(backlog.pop().is_none() && backlog.is_overrun());
    }
}
