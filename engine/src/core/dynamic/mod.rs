//! Groups that are created, moved, split and removed at run time. `docs/groups.md` describes the design.
//!
//! [`Dynamic`] owns the state. The procedures that drive it are methods of `Core`:
//!
//! | file | |
//! |---|---|
//! | `slots` | giving a group a slot, and taking it back |
//! | `sharing` | telling peers the slots of the groups that they have in common |
//! | `inquiry` | asking nodes what they know about an id |
//! | `operations` | a client's request, from its checks to its answer |
//! | `intents` | carrying out what a configuration declares, whoever asked for it |
//! | `room` | making sure that nodes have room for a split or a move |
//! | `seeds` | giving the child of a split its state |
//! | `search` | finding the group of a replica whose peers are gone |
//! | `damage` | starting a group whose disk lost data |
//! | `observe` | events and per-group counters |

#[path = "procedures/damage.rs"]
mod damage;
#[path = "procedures/inquiry.rs"]
mod inquiry;
#[path = "procedures/intents.rs"]
mod intents;
#[path = "procedures/observe.rs"]
mod observe;
#[path = "procedures/operations.rs"]
mod operations;
#[path = "procedures/room.rs"]
mod room;
#[path = "procedures/search.rs"]
mod search;
#[path = "procedures/seeds.rs"]
mod seeds;
#[path = "procedures/sharing.rs"]
mod sharing;
#[path = "procedures/slots.rs"]
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, Moment};
use logdrive_wal::{Disk, Ticket};

use self::damage::UntouchedLog;
use self::inquiry::Inquiry;
use self::operations::Pending;
use self::room::Claims;
use self::search::Search;
use super::base::registry::GroupRegistry;
use super::machine::split::Seed;
use super::state::Core;
use crate::api::{GroupCounters, GroupEvent, StateMachine};
use crate::wire::groups::GroupOrigin;

/// The pause between two polls, for each request, intent and seed that a poll visits.
const REST_PER_ITEM: Duration = Duration::from_micros(10);

/// The work on whole groups that a core has in progress. While there is any, it is checked a few times per heartbeat interval.
pub(super) struct Dynamic {
    registry: Arc<GroupRegistry>,
    /// The log may have lost every record of some group, so no id is known to be new to this core.
    has_unknown_losses: bool,
    next_poll: Moment,
    /// The earliest time for the next poll. The more work there is, the more news one poll handles.
    rests_until: Moment,
    untouched: BTreeMap<u32, UntouchedLog>,
    operations: Vec<Pending>,
    inquiries: BTreeMap<GroupId, Inquiry>,
    /// Slots whose configuration has an intent.
    intents: BTreeSet<u32>,
    /// The children of splits that were called off. This node has yet to bind and discard them.
    cancelled: Vec<(GroupId, GroupOrigin)>,
    /// By parent and index of the split.
    seeds: BTreeMap<(GroupId, LogIndex), Seed>,
    claims: Claims,
    search: Search,
    /// Slots whose first state record is not durable yet, with its ticket once the log has accepted it.
    binding: BTreeMap<u32, Option<Ticket>>,
    /// Slots without a replica: when each may be released, and the ticket that covers its last write.
    vacant: BTreeMap<u32, (Moment, Ticket)>,
    /// `None` until somebody collects them.
    events: Option<Vec<GroupEvent>>,
    /// By slot; empty until somebody asks.
    counters: Vec<GroupCounters>,
}

impl Dynamic {
    pub(super) fn new(configured: &[GroupId], has_unknown_losses: bool) -> Dynamic {
        Dynamic {
            registry: Arc::new(GroupRegistry::new(1, configured.iter().max().map_or(0, |last| last.0))),
            has_unknown_losses,
            next_poll: Moment::NEVER,
            rests_until: Moment(0),
            untouched: BTreeMap::new(),
            operations: Vec::new(),
            inquiries: BTreeMap::new(),
            intents: BTreeSet::new(),
            cancelled: Vec::new(),
            seeds: BTreeMap::new(),
            claims: Claims::default(),
            search: Search::NONE,
            binding: BTreeMap::new(),
            vacant: BTreeMap::new(),
            events: None,
            counters: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn next_poll(&self) -> Moment {
        self.next_poll
    }

    #[inline]
    pub(super) fn has_intents(&self) -> bool {
        !self.intents.is_empty()
    }

    #[inline]
    pub(super) fn has_untouched_logs(&self) -> bool {
        !self.untouched.is_empty()
    }

    pub(super) fn is_log_untouched(&self, slot: u32) -> bool {
        self.untouched.contains_key(&slot)
    }

    fn is_idle(&self) -> bool {
        self.operations.is_empty()
            && self.inquiries.is_empty()
            && self.intents.is_empty()
            && self.cancelled.is_empty()
            && self.seeds.is_empty()
            && self.claims.is_empty()
            && self.binding.is_empty()
            && self.vacant.is_empty()
            && self.untouched.is_empty()
    }
}

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Advances all work on whole groups. Call it after the log's completions were handled, and before groups are flushed.
    #[cold]
    pub(super) fn poll_dynamic(&mut self) {
        let items = self.dynamic.operations.len() + self.dynamic.intents.len() + self.dynamic.seeds.len();
        self.dynamic.rests_until = self.parts.now.after(REST_PER_ITEM * items as u32);
        self.dynamic.next_poll = self.parts.now.after(self.poll_interval());
        self.poll_bindings();
        self.poll_untouched_logs();
        self.bury_cancelled();
        self.poll_claims();
        self.poll_seeds();
        self.poll_intents();
        self.poll_operations();
        self.end_inquiries();
        self.release_vacant_slots();
        self.search_when_due();
        if self.dynamic.is_idle() {
            self.dynamic.next_poll = self.dynamic.search.due;
        }
    }

    fn poll_dynamic_soon(&mut self) {
        self.dynamic.next_poll = self.dynamic.next_poll.min(self.parts.now.max(self.dynamic.rests_until));
    }

    fn poll_interval(&self) -> Duration {
        (self.config.heartbeat_interval / 4).max(Duration::from_millis(1))
    }

    /// The time after `count` of the longest election timeouts.
    fn after_elections(&self, count: u32) -> Moment {
        self.parts.now.after((self.config.election_base + self.config.election_spread) * count)
    }
}
