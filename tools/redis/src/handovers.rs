//! When this node last gained or lost the leadership of each range of slots.

use std::time::Duration;

use logdrive_shard::{Moment, NodeId};

use crate::backend::{Backend, Topology};
use crate::slots::SLOTS;

/// How often the leaders are examined unless a command needs them. A change counts from when it is noticed.
const INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, Default)]
struct Range {
    /// Whether the last known leader is this node.
    is_here: Option<bool>,
    changed_at: Option<Moment>,
}

/// One core's record of the handovers.
#[derive(Debug, Default)]
pub(crate) struct Handovers {
    /// By the first slot of a group. Empty before the first look.
    ranges: Vec<Range>,
    /// The leadership epoch and the version of the slot map at the last look.
    seen: Option<(u64, u64)>,
    looked_at: Moment,
}

impl Handovers {
    pub(crate) fn is_due(&self, now: Moment) -> bool {
        now >= self.looked_at.after(INTERVAL)
    }

    /// Notes the changes since the last call.
    pub(crate) fn follow(&mut self, now: Moment, topology: &Topology, backend: &impl Backend) {
        self.looked_at = now;
        let seen = Some((backend.leadership_epoch(), topology.slots().version()));
        let before = std::mem::replace(&mut self.seen, seen);
        if before == seen {
            return;
        }
        self.ranges.resize(SLOTS as usize, Range::default());
        if before.is_some_and(|(_, version)| version != topology.slots().version()) {
            self.follow_merges(now, topology);
        }
        let mut previous = Range::default();
        for (slots, group) in topology.slots().runs() {
            let range = &mut self.ranges[slots.start as usize];
            if range.is_here.is_none() && group.0 > topology.slots().configured().into() {
                // Its keys were split off the range before it.
                *range = previous;
            }
            previous = *range;
            let leader = backend.leader_of(group);
            let is_here = leader == topology.my_id();
            if leader != NodeId::NONE && range.is_here.replace(is_here) == Some(!is_here) {
                range.changed_at = Some(now);
            }
        }
    }

    /// Keys that a merge has given to another leader have changed hands too.
    fn follow_merges(&mut self, now: Moment, topology: &Topology) {
        for (slots, _) in topology.slots().runs() {
            let Some((heir, inside)) =
                self.ranges[slots.start as usize..slots.end as usize].split_first_mut()
            else {
                continue;
            };
            for merged in inside.iter_mut().filter(|range| range.is_here.is_some()).map(std::mem::take) {
                let changed_at = if merged.is_here == heir.is_here { merged.changed_at } else { Some(now) };
                heir.changed_at = heir.changed_at.max(changed_at);
            }
        }
    }

    /// Whether the group that begins at `slot` came here or left within the last `time`.
    pub(crate) fn has_changed(&self, now: Moment, slot: u32, time: Duration) -> bool {
        self.ranges
            .get(slot as usize)
            .and_then(|range| range.changed_at)
            .is_some_and(|at| now <= at.after(time))
    }
}
