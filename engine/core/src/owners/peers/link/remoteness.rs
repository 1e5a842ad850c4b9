//! Links that automatic timing leaves out.
//!
//! A link is **remote** if its two ends vote together in no group of data. No failover of such a group waits for it, so it gets a timeout
//! of its own. The catalog may have voters at both ends, and then takes that timeout too.

use std::time::Duration;

use logdrive_shard::{Group, Moment, NodeId};

use super::{Link, Remoteness};

impl Link {
    pub(crate) fn is_remote(&self) -> bool {
        self.remoteness.is_remote == Some(true)
    }

    pub(crate) fn remote_round_trip(&self) -> Option<Duration> {
        self.is_remote().then(|| self.round_trips.shortest().unwrap_or_default())
    }

    pub(crate) fn remote_system_slots(&self) -> &[u32] {
        if self.is_remote() { &self.remoteness.system_slots } else { &[] }
    }

    pub(crate) fn on_members_changed(&mut self) {
        self.remoteness.is_current = false;
    }

    /// Returns whether a link that has counted so far has become remote.
    pub(crate) fn review_remoteness(
        &mut self,
        (now, next_review): (Moment, Moment),
        (me, rafts): (NodeId, &[Group]),
        is_system: impl Fn(u32) -> bool,
    ) -> bool {
        if self.remoteness.is_current || now < self.remoteness.next_review {
            return false;
        }
        let (mut system_slots, mut is_remote) = (Vec::new(), true);
        for &slot in self.slots() {
            let group = &rafts[slot as usize];
            if group.is_member() && [me, self.node].iter().all(|node| group.membership().is_voter(*node)) {
                is_remote = is_system(slot);
                if !is_remote {
                    break;
                }
                system_slots.push(slot);
            }
        }
        let next = Remoteness { is_remote: Some(is_remote), is_current: true, next_review, system_slots };
        std::mem::replace(&mut self.remoteness, next).is_remote == Some(false) && is_remote
    }
}
