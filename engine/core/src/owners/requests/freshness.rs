//! How recent each replica's state is known to be, for reads with bounded staleness.
//!
//! A confirmed read index covers every write that was acknowledged before this node *asked* for it, however late the answer came. Only
//! groups that get such reads are here, and only they ask.

use std::collections::BTreeMap;

use logdrive_shard::{LogIndex, Moment};

use crate::mutant;

/// The state at `index` has every write that was acknowledged before `at`, on this node's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fresh {
    pub(crate) at: Moment,
    pub(crate) index: LogIndex,
}

#[derive(Debug, Default)]
struct Known {
    /// The round in flight and the next one, each with a time at which it had not begun.
    asked: [Option<(u64, Moment)>; 2],
    newest: Option<Fresh>,
    /// For the time until `newest` is applied.
    applied: Option<Fresh>,
}

/// By slot.
#[derive(Debug, Default)]
pub(crate) struct Freshness(BTreeMap<u32, Known>);

impl Freshness {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `round` begins at `now` or later.
    pub(crate) fn on_asked(&mut self, slot: u32, round: u64, now: Moment) {
        let [older, newer] = &mut self.0.entry(slot).or_default().asked;
        if let Some(before) = newer.replace((round, now)).filter(|before| before.0 != round) {
            *older = Some(before);
        }
    }

    /// The rounds up to `round` are confirmed, for a group that has applied up to `applied`.
    pub(crate) fn on_confirmed(
        &mut self,
        slot: u32,
        round: u64,
        index: LogIndex,
        applied: LogIndex,
        now: Moment,
    ) {
        let Some(known) = self.0.get_mut(&slot) else { return };
        let confirmed = known.asked.iter_mut().filter_map(|asked| asked.take_if(|asked| asked.0 <= round));
        if let Some((_, asked_at)) = confirmed.max() {
            let at = if mutant::AGE_FROM_CONFIRMATION.on() { now } else { asked_at };
            let before = known.newest.replace(Fresh { at, index });
            known.applied = before.filter(|before| before.index <= applied).or(known.applied);
        }
    }

    /// The latest confirmation whose index is at most `applied`.
    pub(crate) fn latest(&self, slot: u32, applied: LogIndex) -> Option<Fresh> {
        let known = self.0.get(&slot)?;
        [known.newest, known.applied].into_iter().flatten().find(|fresh| fresh.index <= applied)
    }

    /// When the group last asked, unless that is confirmed.
    pub(crate) fn asked_at(&self, slot: u32) -> Option<Moment> {
        Some(self.0.get(&slot)?.asked[1]?.1)
    }

    /// The slot has a new replica, which numbers its rounds anew.
    pub(crate) fn forget(&mut self, slot: u32) {
        self.0.remove(&slot);
    }
}
