//! Groups that are created, moved, split and removed at run time. `docs/groups.md` describes the design.
//!
//! [`Dynamic`] owns the state, and `procedures` drives it.

pub(super) mod procedures;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logdrive_shard::{GroupId, LogIndex, MembershipChange, Moment, NodeId};
use logdrive_wal::Ticket;

use super::base::registry::GroupRegistry;
use super::base::room::{Claimed, Need};
use super::machine::split::Seed;
use crate::api::{Error, GroupCounters, GroupEvent, GroupOperation};
use crate::ids::{CoreId, PortId};
use crate::wire::groups::{GroupOrigin, IdStatus, RoomAnswer};

/// Election timeouts from a change of links to the first search. The pause then doubles.
const FIRST_ELECTIONS: u32 = 2;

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
    additions: Vec<Addition>,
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
            additions: Vec::new(),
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

    /// This node's number of cores.
    pub(super) fn cores(&self) -> u16 {
        self.registry.cores
    }

    /// The number of configured groups on this node.
    pub(super) fn configured_groups(&self) -> u64 {
        self.registry.configured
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

    pub(super) fn emit(&mut self, event: impl FnOnce() -> GroupEvent) {
        if let Some(events) = &mut self.events {
            events.push(event());
        }
    }

    /// A group's counters, if they are being kept.
    #[inline(always)]
    pub(super) fn counters(&mut self, slot: u32) -> Option<&mut GroupCounters> {
        self.counters.get_mut(slot as usize)
    }

    fn is_idle(&self) -> bool {
        self.operations.is_empty()
            && self.additions.is_empty()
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

/// A log that does not match its snapshot. It may be the only copy, which restoring the snapshot would bring back.
struct UntouchedLog {
    last: LogIndex,
    /// A leader has appeared, but there was no room to restart the log.
    is_given_up: bool,
}

/// The open questions about one id.
#[derive(Default)]
struct Inquiry {
    /// When to ask again, by link and by the kind of question.
    ask_at: BTreeMap<(usize, Question), Moment>,
    /// By link.
    reports: BTreeMap<usize, IdStatus>,
    room: BTreeMap<usize, RoomAnswer>,
    /// The core of each node that has the id, if another of its cores has said so.
    owners: BTreeMap<NodeId, CoreId>,
    /// When to stop waiting for each core that is needed and out of contact.
    deadlines: BTreeMap<(NodeId, CoreId), Moment>,
    is_needed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Question {
    Status,
    Bind,
    Room,
}

/// A request that waits.
struct Pending {
    from: (PortId, u64),
    group: GroupId,
    operation: GroupOperation,
    progress: Progress,
    ends_at: Moment,
}

/// A membership change that waits until the nodes that it adds have room, and keeps that room for them.
struct Addition {
    from: (PortId, u64),
    group: GroupId,
    change: MembershipChange,
    nodes: Vec<NodeId>,
    ends_at: Moment,
    /// The change's entry. From then on, `nodes` are those that have not caught up, and `ends_at` limits their silence.
    appended: Option<LogIndex>,
}

struct Progress {
    /// Set once the operation may take effect: the index of its first entry, or 0 for a creation.
    started: Option<LogIndex>,
    stalls_at: Moment,
    /// For a split that this node has seen end: whether the state was cut.
    was_cut: Option<bool>,
    /// For a move that this node has called off: why.
    refusal: Option<Error>,
}

/// What one core has promised.
#[derive(Default)]
struct Claims {
    /// With the time when each ends.
    leases: BTreeMap<GroupId, (Need, Moment)>,
    /// By the parent's slot and the index of its split.
    debts: BTreeMap<(u32, LogIndex), u64>,
    total: Claimed,
}

impl Claims {
    fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.debts.is_empty()
    }

    fn lease(&mut self, group: GroupId, need: Need, until: Moment) {
        let before = self.leases.insert(group, (need, until));
        assert!(before.is_none(), "group {group}: a lease is released before it is renewed");
        self.total.leased.state += need.state;
        self.total.leased.files += need.files;
    }

    /// Returns whether the group had a lease.
    fn release(&mut self, group: GroupId) -> bool {
        let Some((need, _)) = self.leases.remove(&group) else { return false };
        self.total.leased.state -= need.state;
        self.total.leased.files -= need.files;
        true
    }
}

struct Search {
    due: Moment,
    pause_elections: u32,
    next_slot: usize,
    /// Some slot before `next_slot` had no leader.
    has_found: bool,
}

impl Search {
    const NONE: Search =
        Search { due: Moment::NEVER, pause_elections: FIRST_ELECTIONS, next_slot: 0, has_found: false };
}
