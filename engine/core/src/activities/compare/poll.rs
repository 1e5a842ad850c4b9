//! The messages and the deadlines of comparisons.

use std::time::Duration;

use logdrive_shard::Moment;

use super::handler::CompareHandler;
use super::rounds::on_answer;
use crate::wire::groups::CompareMessage;

/// The time between two polls while anything is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl CompareHandler<'_> {
    /// Handles a message from a member on this link.
    pub(crate) fn on_compare_message(&mut self, link: usize, slot: u32, message: CompareMessage) {
        let from = self.parts.peers[link].node();
        match message {
            CompareMessage::Ask { round, index, is_requested } => {
                self.on_ask(slot, from, (round, index), is_requested)
            }
            CompareMessage::Refill { after } => self.on_refill_asked(link, slot, after),
            answer => on_answer(self.parts, slot, from, answer),
        }
    }

    /// Call it once per turn, before the groups are flushed.
    #[inline]
    pub(crate) fn compare_when_due(&mut self) {
        if self.parts.comparisons.next_work() <= self.parts.now {
            self.poll_comparisons();
        }
    }

    #[cold]
    fn poll_comparisons(&mut self) {
        self.parts.comparisons.next_poll = Moment::NEVER;
        self.visit_when_due();
        self.poll_rounds();
        self.poll_digests();
        self.poll_refills();
        self.watch_evidence();
        let Self { parts, snapshots, .. } = self;
        if !(parts.comparisons.rounds.is_empty()
            && snapshots.digests.owed.is_empty()
            && snapshots.refills.is_empty())
        {
            parts.comparisons.poll_by(parts.now.after(POLL_INTERVAL));
        }
    }
}
