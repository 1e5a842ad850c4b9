//! Groups that are created, moved, split, merged and removed at run time. `docs/internals/placement.md` describes the design.
//!
//! [`Dynamic`] owns the state. The activities `dynamic`, `splits`, `merges` and `lifecycle` drive it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use logdrive_shard::{GroupId, LogIndex, MembershipChange, Moment, NodeId, Term};
use logdrive_wal::Ticket;

use crate::api::{Busy, Error, GroupCounters, GroupEvent, GroupOperation};
use crate::base::board::Pair;
use crate::base::errors::busy;
use crate::base::registry::GroupRegistry;
use crate::base::room::{Claimed, Need};
use crate::ids::{CoreId, PortId, Slot};
use crate::owners::feeds::ChangeBatch;
use crate::owners::lifecycle::forgetting::Forgetting;
use crate::owners::machine::split::Seed;
use crate::wire::groups::{GroupOrigin, IdStatus, RoomAnswer};

/// Election timeouts from a change of links to the first search. The pause then doubles.
pub(crate) const FIRST_ELECTIONS: u32 = 2;

/// The work on whole groups that a core has in progress. While there is any, it is checked a few times per heartbeat interval.
pub(crate) struct Dynamic {
    me: NodeId,
    pub(crate) registry: Arc<GroupRegistry>,
    /// The log may have lost every record of some group, so no id is known to be new to this core.
    pub(crate) has_unknown_losses: bool,
    /// Until then no operation begins, so that a backup finds a cut.
    pub(crate) calm_until: Moment,
    pub(crate) next_poll: Moment,
    /// The earliest time for the next poll. The more work there is, the more news one poll handles.
    pub(crate) rests_until: Moment,
    pub(crate) untouched: BTreeMap<u32, UntouchedLog>,
    pub(crate) operations: Vec<Pending>,
    pub(crate) additions: Vec<Addition>,
    pub(crate) inquiries: BTreeMap<GroupId, Inquiry>,
    /// Slots whose configuration has an intent.
    pub(crate) intents: BTreeSet<u32>,
    pub(crate) cancellations: Vec<Cancellation>,
    /// The children of splits that were called off. This node has yet to bind and discard them.
    pub(crate) cancelled: Vec<(GroupId, GroupOrigin)>,
    /// Children that were offered before this node knew their parents.
    pub(crate) orphans: BTreeMap<GroupId, Orphan>,
    /// By parent and index of the split.
    pub(crate) seeds: BTreeMap<(GroupId, LogIndex), Seed>,
    pub(crate) claims: Claims,
    pub(crate) merges: Merges,
    /// By slot, for the moving groups that are led here and have consumers.
    pub(crate) moves: BTreeMap<u32, HeldMove>,
    /// Set by any core that has news for this one on the board.
    pub(crate) bell: Arc<AtomicBool>,
    pub(crate) search: Search,
    pub(crate) forgetting: Forgetting,
    /// Slots whose first state record, or inherited term, is not durable yet, with its ticket once the log has accepted it.
    pub(crate) binding: BTreeMap<u32, Option<Ticket>>,
    /// Slots without a replica: when each may be released, and the ticket that covers its last write.
    pub(crate) vacant: BTreeMap<u32, (Moment, Ticket)>,
    /// `None` until somebody collects them.
    pub(crate) events: Option<Vec<GroupEvent>>,
    /// By slot; empty until somebody asks.
    pub(crate) counters: Vec<GroupCounters>,
    /// By slot and node, for the copies that a survey has found behind: the commit index then, and that time.
    pub(crate) copy_marks: RefCell<BTreeMap<(u32, NodeId), (LogIndex, Moment)>>,
    /// By slot, for the copies here that have lagged: the group, and the highest commit index that its leaders have named.
    pub(crate) heard_commits: BTreeMap<u32, (GroupId, LogIndex)>,
}

pub(crate) struct Orphan {
    pub(crate) parent: GroupId,
    /// From then on it is bound without its parent.
    pub(crate) waits_until: Moment,
    /// The links whose offers have no answer yet.
    pub(crate) links: BTreeSet<usize>,
}

impl Dynamic {
    pub(crate) fn new(me: NodeId, configured: &[GroupId], has_unknown_losses: bool) -> Dynamic {
        let registry = Arc::new(GroupRegistry::new(1, configured.iter().max().map_or(0, |last| last.0)));
        Dynamic {
            bell: Arc::clone(registry.board.bell(CoreId(0))),
            me,
            registry,
            merges: Merges::default(),
            moves: BTreeMap::new(),
            has_unknown_losses,
            calm_until: Moment(0),
            next_poll: Moment::NEVER,
            rests_until: Moment(0),
            untouched: BTreeMap::new(),
            operations: Vec::new(),
            additions: Vec::new(),
            inquiries: BTreeMap::new(),
            intents: BTreeSet::new(),
            cancellations: Vec::new(),
            cancelled: Vec::new(),
            orphans: BTreeMap::new(),
            seeds: BTreeMap::new(),
            claims: Claims::default(),
            search: Search::NONE,
            forgetting: Forgetting::default(),
            binding: BTreeMap::new(),
            vacant: BTreeMap::new(),
            events: None,
            counters: Vec::new(),
            copy_marks: RefCell::default(),
            heard_commits: BTreeMap::new(),
        }
    }

    /// This node's number of cores.
    pub(crate) fn cores(&self) -> u16 {
        self.registry.cores
    }

    /// The number of configured groups on this node.
    pub(crate) fn configured_groups(&self) -> u64 {
        self.registry.configured
    }

    #[inline]
    pub(crate) fn next_poll(&self) -> Moment {
        if self.bell.load(Ordering::Relaxed) { self.next_poll.min(self.rests_until) } else { self.next_poll }
    }

    /// The error for a read or write whose slot is out of range.
    #[cold]
    pub(crate) fn absence(&self, slot: Slot) -> Error {
        let Some(group) = slot.id() else { return Error::NoSuchGroup };
        match self.registry.get(group).filter(|known| known.is_hosted && self.registry.has_moves()) {
            // The replica is between two cores, or has left this one since the request set out.
            Some(known) if known.leader.is_some() && known.leader != self.me => {
                Error::NotLeader { leader: known.leader }
            }
            Some(_) => busy(Busy::Transferring),
            None => self.registry.absence(group),
        }
    }

    #[inline]
    pub(crate) fn has_intents(&self) -> bool {
        !self.intents.is_empty()
    }

    #[inline]
    pub(crate) fn has_untouched_logs(&self) -> bool {
        !self.untouched.is_empty()
    }

    pub(crate) fn is_log_untouched(&self, slot: u32) -> bool {
        self.untouched.contains_key(&slot)
    }

    pub(crate) fn emit(&mut self, event: impl FnOnce() -> GroupEvent) {
        if let Some(events) = &mut self.events {
            events.push(event());
        }
    }

    /// A group's counters, if they are being kept.
    #[inline(always)]
    pub(crate) fn counters(&mut self, slot: u32) -> Option<&mut GroupCounters> {
        self.counters.get_mut(slot as usize)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.operations.is_empty()
            && self.additions.is_empty()
            && self.inquiries.is_empty()
            && self.intents.is_empty()
            && self.cancellations.is_empty()
            && self.cancelled.is_empty()
            && self.orphans.is_empty()
            && self.seeds.is_empty()
            && self.claims.is_empty()
            && self.merges.is_idle()
            && self.moves.is_empty()
            && self.binding.is_empty()
            && self.vacant.is_empty()
            && self.untouched.is_empty()
            && self.forgetting.unpublished.is_empty()
    }
}

/// An entry that calls off a split. This node has appended it as leader, and has not seen it committed yet.
pub(crate) struct Cancellation {
    pub(crate) parent: GroupId,
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) child: GroupId,
    pub(crate) origin: GroupOrigin,
}

/// A log that does not match its snapshot. It may be the only copy, which restoring the snapshot would bring back.
pub(crate) struct UntouchedLog {
    pub(crate) last: LogIndex,
    /// A leader has appeared, but there was no room to restart the log.
    pub(crate) is_given_up: bool,
}

/// The open questions about one id.
#[derive(Default)]
pub(crate) struct Inquiry {
    /// When to ask again, by link and by the kind of question.
    pub(crate) ask_at: BTreeMap<(usize, Question), Moment>,
    /// By link.
    pub(crate) reports: BTreeMap<usize, IdStatus>,
    pub(crate) room: BTreeMap<usize, RoomAnswer>,
    /// The core of each node that has the id, if another of its cores has said so.
    pub(crate) owners: BTreeMap<NodeId, CoreId>,
    /// When to stop waiting for each core that is needed and out of contact.
    pub(crate) deadlines: BTreeMap<(NodeId, CoreId), Moment>,
    pub(crate) is_needed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Question {
    Status,
    Bind,
    Room,
}

/// A request that waits.
pub(crate) struct Pending {
    pub(crate) from: (PortId, u64),
    pub(crate) group: GroupId,
    pub(crate) operation: GroupOperation,
    pub(crate) progress: Progress,
    pub(crate) ends_at: Moment,
}

/// A membership change that waits until the nodes that it adds have room, and keeps that room for them.
pub(crate) struct Addition {
    pub(crate) from: (PortId, u64),
    pub(crate) group: GroupId,
    pub(crate) change: MembershipChange,
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) ends_at: Moment,
    /// The change's entry. From then on, `nodes` are those that have not caught up, and `ends_at` limits their silence.
    pub(crate) appended: Option<LogIndex>,
}

pub(crate) struct Progress {
    /// Set once the operation may take effect: the index of its first entry, or 0 for a creation.
    pub(crate) started: Option<LogIndex>,
    pub(crate) stalls_at: Moment,
    /// Until then, a move waits for a node that this core has never reached.
    pub(crate) links_due: Moment,
    /// For a split or a merge that this node has seen end: whether it changed the state.
    pub(crate) took_effect: Option<bool>,
    /// For a move or a merge that this node has called off: why.
    pub(crate) refusal: Option<Error>,
}

/// A core's part in merges.
#[derive(Default)]
pub(crate) struct Merges {
    /// The keys of its watches on the board, each with whether this poll has needed it.
    pub(crate) watches: BTreeMap<Pair, bool>,
    /// A group of this core is being watched.
    pub(crate) is_watched: bool,
    /// By slot.
    pub(crate) steps: BTreeMap<u32, MergeStep>,
    /// By slot, for the groups that jump.
    pub(crate) carries: BTreeMap<u32, Carry>,
}

impl Merges {
    pub(crate) fn is_idle(&self) -> bool {
        self.watches.is_empty() && !self.is_watched && self.steps.is_empty() && self.carries.is_empty()
    }

    /// What a replica carries over its jump to `index`, once it has read all of that.
    pub(crate) fn carried(&self, slot: u32, index: LogIndex) -> Option<&[u8]> {
        self.carries.get(&slot).filter(|carry| carry.to == Some(index))?.encoded.as_deref()
    }
}

/// A replica reads its latest changes before a jump or for a move, as a feed would.
#[derive(Default)]
pub(crate) struct Carry {
    /// The index of the jump; `None` in a trial or a move.
    pub(crate) to: Option<LogIndex>,
    /// It has all changes in `from..next`, and is complete when `next` reaches `end`.
    pub(crate) from: LogIndex,
    pub(crate) next: LogIndex,
    pub(crate) end: LogIndex,
    /// Where it began, and why `from` is later.
    pub(crate) wanted: LogIndex,
    pub(crate) dropped_because: Option<&'static str>,
    /// When it last made progress.
    pub(crate) since: Moment,
    /// Encoded, each with its index.
    pub(crate) changes: VecDeque<(LogIndex, Vec<u8>)>,
    pub(crate) bytes: u64,
    /// Gets the batch that was asked for.
    pub(crate) batch: Option<Arc<OnceLock<ChangeBatch>>>,
    pub(crate) request: u64,
    pub(crate) encoded: Option<Vec<u8>>,
}

impl Carry {
    pub(crate) fn new(from: LogIndex, now: Moment) -> Carry {
        Carry { from, next: from, wanted: from, since: now, ..Carry::default() }
    }

    /// Begins again after entries that cannot be read.
    pub(crate) fn skip_to(&mut self, index: LogIndex, why: &'static str) {
        let from = index.max(self.next.next()).min(self.end);
        let (to, end, wanted, dropped_because) = (self.to, self.end, self.wanted, Some(why));
        *self = Carry { to, end, wanted, dropped_because, ..Carry::new(from, self.since) };
    }

    /// The changes before `end`, as a snapshot carries them.
    pub(crate) fn encode(&self, end: LogIndex) -> Vec<u8> {
        let mut bytes = self.from.0.to_le_bytes().to_vec();
        self.changes.iter().filter(|(index, _)| *index < end).for_each(|(_, change)| bytes.extend(change));
        bytes
    }
}

/// What a leader keeps about a move of a group with consumers. See `feeds/moves.rs`.
#[derive(Default)]
pub(crate) struct HeldMove {
    /// The leader's term, and the index of the move's configuration.
    pub(crate) id: (Term, LogIndex),
    /// It follows the log. `None` if nothing is held, or too much.
    pub(crate) carry: Option<Carry>,
    /// The leader cannot read earlier changes, so a hold on them is lost already.
    pub(crate) readable_from: LogIndex,
    /// The first index after the carry had caught up. Snapshots from there on can have it.
    pub(crate) carries_from: Option<LogIndex>,
    /// The latest snapshots that have it, each with the first index that it covers.
    pub(crate) snapshots: BTreeMap<LogIndex, LogIndex>,
    /// The first index that the feeds of each new member reach.
    pub(crate) first_fed: BTreeMap<NodeId, LogIndex>,
    pub(crate) waits_since: Option<Moment>,
    /// The consumer that it waits for. The registry shows the name for as long as it is here.
    pub(crate) waits_for: Option<Arc<str>>,
    /// As of the last poll.
    pub(crate) is_repair: bool,
}

impl HeldMove {
    /// Only the newest complete snapshot is sent, and one more may be in progress.
    const SNAPSHOTS_MAX: usize = 4;

    /// What a snapshot at `index` carries, if anything.
    pub(crate) fn pack(&mut self, index: LogIndex) -> Option<Vec<u8>> {
        self.snapshots.remove(&index);
        let carry = self.carry.as_ref().filter(|carry| (carry.from..carry.next).contains(&index))?;
        self.snapshots.insert(index, carry.from);
        if self.snapshots.len() > HeldMove::SNAPSHOTS_MAX {
            self.snapshots.pop_first();
        }
        Some(carry.encode(index.next()))
    }

    /// The snapshot at `index` is on its way to `node`.
    pub(crate) fn on_sent(&mut self, node: NodeId, index: LogIndex) {
        self.first_fed.insert(node, self.snapshots.get(&index).copied().unwrap_or(index.next()));
    }
}

/// How far a leader has come that wants its group to jump.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum JumpPlan {
    /// It reads what the group's holds keep.
    OnTrial,
    Ready,
    /// They keep more than a jump carries.
    Barred,
}

/// What a leader keeps about the step of a merge that it is in. The next leader starts that step again.
pub(crate) struct MergeStep {
    /// The leader's term, and the index of the step's configuration.
    pub(crate) term: Term,
    pub(crate) declared_at: LogIndex,
    pub(crate) began: Moment,
    /// When the step began, or last made progress.
    pub(crate) since: Moment,
    /// Once the state machine has accepted the parcel.
    pub(crate) delivery: Option<Delivery>,
    pub(crate) jump: Option<JumpPlan>,
    pub(crate) confirmations: Confirmations,
    /// A merged group is overdue, and the log has said which consumer it waits for.
    pub(crate) awaits_consumer: bool,
    /// The absorbing group has answered that no consumer holds the place of the merge.
    pub(crate) is_released: bool,
}

/// The members that could merge in place. See `merges/in_place.rs`.
#[derive(Default)]
pub(crate) struct Confirmations {
    /// Of the frozen state that each has.
    pub(crate) checksums: BTreeMap<NodeId, u32>,
    /// When the leader had its own.
    pub(crate) since: Option<Moment>,
    /// Some are missing, so the whole state goes through the log.
    pub(crate) is_given_up: bool,
}

/// A parcel on its way into the log.
pub(crate) struct Delivery {
    pub(crate) parcel: Arc<Vec<u8>>,
    /// The log must reach this index first.
    pub(crate) from: LogIndex,
    pub(crate) appended_bytes: usize,
}

/// What one core has promised.
#[derive(Default)]
pub(crate) struct Claims {
    /// With the time when each ends.
    pub(crate) leases: BTreeMap<GroupId, (Need, Moment)>,
    /// By the parent's slot and the index of its split.
    pub(crate) debts: BTreeMap<(u32, LogIndex), u64>,
    pub(crate) total: Claimed,
}

impl Claims {
    pub(crate) fn is_empty(&self) -> bool {
        self.leases.is_empty() && self.debts.is_empty()
    }

    pub(crate) fn lease(&mut self, group: GroupId, need: Need, until: Moment) {
        let before = self.leases.insert(group, (need, until));
        assert!(before.is_none(), "group {group}: a lease is released before it is renewed");
        self.total.leased.state += need.state;
        self.total.leased.files += need.files;
    }

    /// Returns whether the group had a lease.
    pub(crate) fn release(&mut self, group: GroupId) -> bool {
        let Some((need, _)) = self.leases.remove(&group) else { return false };
        self.total.leased.state -= need.state;
        self.total.leased.files -= need.files;
        true
    }
}

pub(crate) struct Search {
    pub(crate) due: Moment,
    pub(crate) pause_elections: u32,
    pub(crate) next_slot: usize,
    /// Some slot before `next_slot` had no leader.
    pub(crate) has_found: bool,
}

impl Search {
    pub(crate) const NONE: Search =
        Search { due: Moment::NEVER, pause_elections: FIRST_ELECTIONS, next_slot: 0, has_found: false };
}
