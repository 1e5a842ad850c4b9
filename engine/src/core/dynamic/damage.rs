//! Dynamic groups whose disk lost data. They often start on one node and grow, or shrink to one. So the configuration that survives
//! the damage does not tell whether there are other copies.

use logdrive_shard::{LogIndex, Start};
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::state::Core;

/// A log that does not match its snapshot. It may be the only copy, which restoring the snapshot would bring back.
pub(super) struct UntouchedLog {
    last: LogIndex,
    /// Another replica has appeared, but there was no room to restart the log.
    is_given_up: bool,
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Drops the founding configuration of a sole founder that lost both entries and votes. The group may have grown since, and with
    /// that configuration the member would resolve its doubt without asking anybody.
    pub(in crate::core) fn distrust_sole_founder(&self, start: &mut Start) {
        let lost = start.hard_state.lost;
        let is_sole = matches!(&start.memberships[..], [(LogIndex(0), founding)] if founding.voters() == [self.parts.me]);
        if is_sole && lost.state && lost.log.is_some() {
            start.memberships.clear();
        }
    }

    /// Leaves a log that ends at `last` on the disk until another replica of the group appears.
    pub(in crate::core) fn keep_log_untouched(&mut self, slot: u32, last: LogIndex) {
        self.dynamic.untouched.insert(slot, UntouchedLog { last, is_given_up: false });
    }

    /// Restarts an untouched log, so that a leader can restore it. Returns false if the group cannot take messages yet.
    pub(super) fn give_up_untouched_log(&mut self, slot: u32) -> bool {
        let Some(untouched) = self.dynamic.untouched.get_mut(&slot) else { return true };
        let (index, state) = (self.raft[slot as usize].last_index(), self.raft[slot as usize].hard_state());
        if self.parts.log.restart_after(&mut self.parts.groups, slot, index, untouched.last, state).is_err() {
            if !std::mem::replace(&mut untouched.is_given_up, true) {
                self.poll_dynamic_soon();
            }
            return false;
        }
        self.dynamic.untouched.remove(&slot);
        self.write_losses(slot, state);
        true
    }

    pub(super) fn poll_untouched_logs(&mut self) {
        let due = self.dynamic.untouched.iter().filter(|(_, untouched)| untouched.is_given_up);
        for slot in due.map(|(slot, _)| *slot).collect::<Vec<_>>() {
            if self.give_up_untouched_log(slot) {
                (0..self.parts.peers.len()).for_each(|at| self.send_share(at, slot, false));
            }
        }
    }
}
