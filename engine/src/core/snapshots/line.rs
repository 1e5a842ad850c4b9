//! The members that wait for a snapshot while as many as allowed are being sent.

use logdrive_shard::{NodeId, SnapshotStatus};
use logdrive_wal::Disk;

use super::send::{ASK_AFTER, Outgoing, REPORT_AFTER};
use crate::api::StateMachine;
use crate::core::Core;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Looks after those who wait, which may be as many as there are groups: now and then, and when something has happened.
    pub(super) fn tend_line(&mut self) {
        let now = self.io.now;
        self.snapshots.transfers.next_look = now.after(self.beats(ASK_AFTER));
        let report = self.beats(REPORT_AFTER);
        let places = self.io.settings.snapshots.transfers_max.max(1) as usize;
        let mut line = std::mem::take(&mut self.snapshots.transfers.line);
        let mut first = line.split_off(&self.snapshots.transfers.next_in_line);
        let mut waits = |&(slot, to): &(u32, NodeId), waiting: &mut Outgoing| {
            let of = slot as usize;
            let link = self.io.links.get(waiting.link);
            let has_way = link.is_some_and(|link| link.up && link.generation == waiting.generation);
            let leads = self.groups[of].is_leader() && self.groups[of].term() == waiting.wanted.term;
            if !has_way || !leads || self.lives[of] != waiting.life {
                // The group has ended the attempt, and asks again if it must.
                return false;
            }
            let has_place = self.snapshots.transfers.outgoing.len() < places;
            if !self.is_relayed(waiting, has_place)
                && has_place
                && let Some(file) = self.begin_file(slot, waiting.wanted)
            {
                let begun = Outgoing { file: Some(Box::new(file)), ..*waiting };
                self.snapshots.transfers.outgoing.push(begun);
                self.snapshots.transfers.next_in_line = (slot, NodeId(to.0.saturating_add(1)));
                return false;
            }
            if now.since(waiting.reported) >= report {
                waiting.reported = now;
                self.report_transfer(slot, to, SnapshotStatus::Moving);
            }
            true
        };
        first.retain(&mut waits);
        line.retain(&mut waits);
        line.append(&mut first);
        // Reporting asks for nothing new, so nobody came into the line meanwhile.
        self.snapshots.transfers.counters.waited +=
            u64::from(self.snapshots.transfers.outgoing.len() >= places);
        self.snapshots.transfers.relays.retain(|of, _| line.contains_key(of));
        self.snapshots.transfers.line = line;
    }
}
