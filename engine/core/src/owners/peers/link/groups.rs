//! A link's part in dynamic groups.

use logdrive_shard::{GroupId, ReplicaNumber};

use super::Link;
use crate::wire::groups::GroupMessage;
use crate::wire::{ReplicaNews, VERSION_WITH_GROUPS};

impl Link {
    /// Sends a message about a dynamic group. These arrive in order, and are lost only with the connection.
    pub(crate) fn send_group_message(&mut self, group: GroupId, message: &GroupMessage) {
        if self.up && self.version >= VERSION_WITH_GROUPS {
            self.quiet.has_sent = true;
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
