//! Asking a group's state which keys it holds: at once in memory, or in a job.

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::handler::StoreHandler;
use crate::activities::snapshots::queries::applied_membership_index;
use crate::api::{Holdings, StateMachine};
use crate::base::slot::SlotFlags;
use crate::wire::maintenance::common::{Held, Span};

impl StoreHandler<'_> {
    pub(crate) fn held(&mut self, slot: u32) -> Held {
        let (hot, raft) = (&self.parts.groups[slot], &self.rafts[slot as usize]);
        let (applied, is_stopped) = (hot.applied, hot.flags.has(SlotFlags::STOPPED));
        // A log has at most one configuration that is not known to be committed.
        let is_reshaping =
            matches!(raft.membership().intent(), Some(Intent::Split { .. } | Intent::Absorb { .. }));
        let is_settled =
            applied >= if is_reshaping { raft.membership_index() } else { raft.committed_membership().0 };
        let has_failed = self.parts.problems.is_store_damaged(slot)
            || (is_stopped && (!is_settled || self.backend.disk.is_some()));
        if has_failed || raft.last_index() == LogIndex(0) {
            return Held::Unknown;
        }
        match self.applied_keys(slot) {
            Held::Keys(span) if !is_settled => Held::Changing(span),
            held => held,
        }
    }

    /// For a recovery, which asks many times. The job of another group takes a frozen one's data in place, so no entry of this group
    /// outdates its answer. That is renewed for the next time.
    pub(crate) fn held_and_renew(&mut self, slot: u32) -> Held {
        let held = self.held(slot);
        let intent = self.rafts[slot as usize].membership().intent();
        if let Some(disk) = &mut self.backend.disk
            && matches!(held, Held::Keys(_))
            && matches!(intent, Some(Intent::Freeze { .. } | Intent::Merged { .. }))
        {
            disk.group(slot).wants_holdings = true;
            disk.wake(slot);
        }
        held
    }

    /// What the state holds, whatever its log has yet to change.
    pub(crate) fn applied_keys(&mut self, slot: u32) -> Held {
        self.read_keys(slot).unwrap_or(Held::Unknown)
    }

    /// The same, but `None` if the machine has failed to say.
    pub(crate) fn read_keys(&mut self, slot: u32) -> Option<Held> {
        let applied = self.parts.groups[slot].applied;
        let Some(disk) = &mut self.backend.disk else {
            if applied == LogIndex(0) || self.guard.is_behind(slot) {
                return Some(Held::Pending);
            }
            return self.guard.call_read_only(|| self.machine.holdings(slot)).ok().map(held_of);
        };
        let (group, changed_at) = (disk.group(slot), applied_membership_index(self.snapshots, slot));
        let current = changed_at.max(LogIndex(1))..=applied;
        let Some(known) = group.holdings.take().filter(|known| current.contains(&known.0)) else {
            group.wants_holdings = applied > LogIndex(0);
            disk.wake(slot);
            return Some(Held::Pending);
        };
        let held = known.1.clone().map(held_of);
        // Keys change only with a configuration, but a directory with any entry.
        group.holdings = Some(known).filter(|_| !matches!(held, Some(Held::Directory(_))));
        held
    }
}

fn held_of(holdings: Holdings) -> Held {
    match holdings {
        Holdings::Keys(range) => Held::Keys(Span {
            start: range.start().to_vec(),
            end: range.end().map(<[u8]>::to_vec),
            next: range.next().map_or(0, |next| next.0),
            are_slots: false,
        }),
        Holdings::Slots { first, next } => Held::Keys(Span {
            start: first.to_be_bytes().to_vec(),
            end: next.map(|(end, _)| end.to_be_bytes().to_vec()),
            next: next.map_or(0, |(_, next)| next.0),
            are_slots: true,
        }),
        Holdings::Directory { keyless } => {
            Held::Directory(keyless.into_iter().map(|GroupId(id)| id).collect())
        }
        Holdings::Absorbed { .. } => Held::Absorbed,
        _ => Held::Unknown,
    }
}
