//! Groups whose log does not match their snapshot. Any group may have grown from one node, or shrunk to one. So the configuration
//! that survives the damage does not tell whether there are other copies.

use logdrive_shard::LogIndex;
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::state::Core;
use crate::wire::FrameView;

/// A log that does not match its snapshot. It may be the only copy, which restoring the snapshot would bring back.
pub(super) struct UntouchedLog {
    pub(super) last: LogIndex,
    /// A leader has appeared, but there was no room to restart the log.
    is_given_up: bool,
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Whether the log has lost records that it cannot identify. The core then starts each dynamic group as a member in doubt.
    pub fn has_unknown_losses(&self) -> bool {
        self.dynamic.has_unknown_losses
    }

    /// Gives up the untouched logs that a frame would write to. Learners and stale replicas send no such messages.
    #[cold]
    pub(in crate::core) fn give_up_logs_for(&mut self, at: usize, frame: &FrameView<'_>) {
        let appends = frame.appends().map(|(to, message, _)| (to, message.term));
        let heartbeats = frame.heartbeats().map(|(to, message)| (to, message.term));
        let offers = frame.snapshot_offers().map(|(to, offer, _)| (to, offer.term));
        let votes = frame
            .vote_requests()
            .filter(|(_, request)| !request.pre_vote)
            .map(|(to, request)| (to, request.term));
        for (to, term) in appends.chain(heartbeats).chain(offers).chain(votes) {
            if self.dynamic.untouched.contains_key(&to.slot)
                && let Some(slot) = self.addressed_slot(at, to)
                && term >= self.raft[slot as usize].term()
            {
                self.give_up_untouched_log(slot);
            }
        }
    }

    /// Leaves a log that ends at `last` on the disk until another node leads the group, or campaigns with a majority behind it.
    pub(in crate::core) fn keep_log_untouched(&mut self, slot: u32, last: LogIndex) {
        self.dynamic.untouched.insert(slot, UntouchedLog { last, is_given_up: false });
    }

    /// Restarts an untouched log, so that a leader can restore it. Returns false if the group cannot take messages yet.
    pub(super) fn give_up_untouched_log(&mut self, slot: u32) -> bool {
        let Some(untouched) = self.dynamic.untouched.get_mut(&slot) else { return true };
        let (index, state) = (self.raft[slot as usize].last_index(), self.raft[slot as usize].hard_state());
        if self.parts.log.restart_after(&mut self.parts.groups, slot, index, untouched.last, state).is_err() {
            if !std::mem::replace(&mut untouched.is_given_up, true) {
                self.note_numbers(slot);
                self.poll_dynamic_soon();
            }
            return false;
        }
        self.dynamic.untouched.remove(&slot);
        self.note_numbers(slot);
        self.write_losses(slot, state);
        true
    }

    /// Whether a group must ignore its peers, because there is no room to restart its log yet.
    pub(in crate::core) fn awaits_log_restart(&self, slot: u32) -> bool {
        self.dynamic.untouched.get(&slot).is_some_and(|untouched| untouched.is_given_up)
    }

    /// The last entry on the disk, which Raft does not know of if the log is untouched.
    pub(in crate::core) fn last_stored_index(&self, slot: u32) -> LogIndex {
        let untouched = self.dynamic.untouched.get(&slot).map(|untouched| untouched.last);
        self.raft[slot as usize].last_index().max(untouched.unwrap_or_default())
    }

    /// A group's log was discarded with its replica.
    pub(in crate::core) fn on_log_discarded(&mut self, slot: u32) {
        self.dynamic.untouched.remove(&slot);
    }

    pub(super) fn poll_untouched_logs(&mut self) {
        let due = self.dynamic.untouched.iter().filter(|(_, untouched)| untouched.is_given_up);
        for slot in due.map(|(slot, _)| *slot).collect::<Vec<_>>() {
            self.give_up_untouched_log(slot);
        }
    }
}
