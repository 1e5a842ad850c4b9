//! Explicitly requested campaigns whose callers are waiting for the result.

use logdrive_shard::{Moment, NodeId};

use crate::api::{Busy, Error};
use crate::core::{ErasedCore, Event};
use crate::ids::Slot;
use crate::runtime::executor::reply::ReplySender;

struct Campaign {
    slot: Slot,
    me: NodeId,
    give_up: Moment,
    reply: ReplySender<Result<(), Error>>,
}

/// The campaigns in progress on one core.
#[derive(Default)]
pub(crate) struct Campaigns {
    waiting: Vec<Campaign>,
}

/// The maximum number of pending campaigns per core.
const CAMPAIGNS_MAX: usize = 4096;

impl Campaigns {
    /// Starts a campaign by this node, `me`. Replies when it becomes leader, or with a timeout at `give_up`.
    pub(crate) fn begin(
        &mut self,
        now: Moment,
        core: &mut ErasedCore,
        give_up: Moment,
        (slot, me): (Slot, NodeId),
        reply: ReplySender<Result<(), Error>>,
    ) {
        if self.waiting.len() >= CAMPAIGNS_MAX {
            return reply.send(Err(Error::Busy {
                why: Busy::Queue,
                retry_after: std::time::Duration::from_millis(10),
            }));
        }
        let taken = core.handle(now, Event::Campaign { slot });
        debug_assert!(taken.is_ok(), "only frames are refused");
        self.waiting.push(Campaign { slot, me, give_up, reply });
    }

    /// Answers the campaigns that have been won or have timed out.
    pub(crate) fn check(&mut self, now: Moment, core: &ErasedCore) {
        let mut next = 0;
        while let Some(campaign) = self.waiting.get(next) {
            let leader = core.resolve(campaign.slot).map(|slot| core.leader_of(slot));
            let result = if leader == Some(campaign.me) {
                Ok(())
            } else if leader.is_none() {
                Err(Error::NoSuchGroup)
            } else if now >= campaign.give_up {
                Err(Error::Timeout)
            } else {
                next += 1;
                continue;
            };
            self.waiting.swap_remove(next).reply.send(result);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}
