//! Proposals that wait to be appended, because the log or the links to a quorum are behind, or a backup takes its cut.
//!
//! Here they delay nobody else, and can still be refused. Each group has its own line, and the groups take turns. The queue takes as
//! much as it has lately passed on in [`WAIT`], and refuses the rest at once. Only what can delay a proposal counts against it.

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, SessionOp};

use crate::api::{Busy, Error};
use crate::base::flow::{DrainRate, Load, SMALL_BYTES};
use crate::ids::PortId;
use crate::owners::log::record::RECORD_BYTES;

/// How long a proposal is expected to wait in a full queue.
const WAIT: Duration = Duration::from_millis(250);
/// A proposal that has waited this long is refused.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// A queue that was empty for this long forgets its rate. Only waiting proposals could correct what a stall left behind.
const RATE_LIFETIME: Duration = Duration::from_secs(1);
/// A group's turn ends when it has passed on this much.
const TURN_BYTES: u64 = SMALL_BYTES as u64;
/// The bounds of the pause that a refusal asks for. Clients return before the queue runs empty.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(200);
/// The least time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A proposal or session call. It gets its timestamps only when it is appended.
#[derive(Debug)]
pub(crate) struct WaitingProposal {
    pub(crate) from: (PortId, u64),
    pub(crate) slot: u32,
    /// The slot may have another group by the time that the proposal leaves the queue.
    pub(crate) group: GroupId,
    /// A session call, whose command is in `payload`.
    pub(crate) op: Option<SessionOp<'static>>,
    pub(crate) payload: Vec<u8>,
    pub(crate) arrived: Moment,
}

/// What an entry with this payload counts for.
#[inline]
pub(crate) fn cost(payload_bytes: usize) -> u64 {
    payload_bytes as u64 + RECORD_BYTES
}

/// The waiting proposals of one slot.
#[derive(Debug, Default)]
struct Line {
    /// With their deadlines, in the order of arrival.
    proposals: VecDeque<(Moment, WaitingProposal)>,
    bytes: u64,
    /// What it has passed on since its turn began.
    served: u64,
}

/// What waited at the end of the last turn.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The bytes of groups whose writes are not small.
    pub(crate) large: u64,
    /// The bytes of groups whose links to a quorum are backed up.
    pub(crate) blocked: u64,
    /// A small write can be appended.
    pub(crate) has_small_ready: bool,
}

/// What a new proposal would wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Obstacles {
    pub(crate) log: bool,
    pub(crate) links: bool,
    /// It passes large writes.
    pub(crate) is_small: bool,
}

/// The queue, and what the current turn has admitted.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// By slot.
    lines: Vec<Line>,
    /// The slots whose lines are not empty, in the order of their turns. A *position* is an index into this.
    order: VecDeque<u32>,
    bytes: u64,
    survey: Survey,
    /// No proposal expires before this.
    next_deadline: Moment,
    rate: DrainRate,
    /// When the last turn ended with proposals in the queue.
    used_at: Moment,
    /// What the log and all links can take in this turn; 0 while proposals wait.
    free: u64,
    /// The bytes admitted in this turn; of those, small ones beyond `free`, and those from the queue.
    pub(crate) admitted: u64,
    pub(crate) admitted_small: u64,
    drained: u64,
    /// The log holds up the queue, rather than a link.
    pub(crate) waits_for_log: bool,
    /// No proposal is appended, whatever the log and the links can take.
    is_held: bool,
    /// Another turn could append some.
    is_due: bool,
    /// When the last client that was refused is expected back.
    last_retry: Moment,
    next_warning: Moment,
    /// Since the core opened: proposals that had to wait, and those that were refused for overload.
    pub(crate) delayed: u64,
    pub(crate) refused: u64,
}

impl Waiting {
    /// Admits a proposal if no queue on its way is near its limit. This is all that flow control usually costs an entry.
    #[inline(always)]
    pub(crate) fn admit_freely(&mut self, payload_bytes: usize) -> bool {
        let is_free = self.admitted < self.free;
        if is_free {
            self.admitted += cost(payload_bytes);
        }
        is_free
    }

    /// Makes all proposals wait until [`Waiting::release`].
    pub(crate) fn hold(&mut self) {
        (self.is_held, self.free) = (true, 0);
    }

    /// Ends a hold. Returns false if there was none.
    pub(crate) fn release(&mut self) -> bool {
        std::mem::take(&mut self.is_held)
    }

    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The bytes that a group has here. Its later proposals must not overtake them.
    pub(crate) fn bytes_of(&self, slot: u32) -> u64 {
        self.lines.get(slot as usize).map_or(0, |line| line.bytes)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether one more proposal would wait too long, or its group has as much as is left of `bytes_max`.
    pub(crate) fn is_full(&self, slot: u32, obstacles: Obstacles, log: &DrainRate, bytes_max: u64) -> bool {
        // Groups that are stuck drag the queue's own rate down, which says nothing about one that waits only for the log.
        let rate = if !obstacles.links && self.survey.blocked > 0 { log } else { &self.rate };
        let passed = match obstacles {
            Obstacles { log: false, links: false, .. } => self.bytes,
            Obstacles { is_small: true, links: false, .. } => self.survey.large.max(self.survey.blocked),
            Obstacles { is_small: true, .. } => self.survey.large,
            Obstacles { links: false, .. } => self.survey.blocked,
            Obstacles { links: true, .. } => 0,
        };
        (!self.is_held && self.bytes.saturating_sub(passed) > rate.bytes_in(WAIT))
            || self.bytes + self.bytes_of(slot) > bytes_max
    }

    /// The oldest proposal of the group at `position`.
    pub(crate) fn head(&self, position: usize) -> Option<&WaitingProposal> {
        self.lines[*self.order.get(position)? as usize].proposals.front().map(|(_, proposal)| proposal)
    }

    /// Sends the first `count` groups to the back.
    pub(crate) fn rotate(&mut self, count: usize) {
        self.order.rotate_left(count.min(self.order.len()));
    }

    pub(crate) fn position_of(&self, slot: u32) -> Option<usize> {
        (self.bytes_of(slot) > 0).then(|| self.order.iter().position(|other| *other == slot))?
    }

    /// When to look for proposals that have waited too long.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Moment {
        if self.is_empty() { Moment::NEVER } else { self.next_deadline }
    }

    /// The first position from `from` on with a proposal that has waited too long. Call it until there is none.
    pub(crate) fn find_expired(&mut self, now: Moment, from: usize) -> Option<usize> {
        let deadline = |slot: &u32| self.lines[*slot as usize].proposals.front().map(|(at, _)| *at);
        let found = self.order.range(from..).position(|slot| deadline(slot).is_some_and(|at| at <= now));
        if found.is_none() {
            self.next_deadline = self.order.iter().filter_map(deadline).min().unwrap_or(Moment::NEVER);
        }
        found.map(|offset| from + offset)
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Counts a proposal that has left the line at `position` for the log. A group that has had its turn goes to the back.
    pub(super) fn on_drained(&mut self, position: usize, slot: u32, cost: u64) {
        self.drained += cost;
        let line = &mut self.lines[slot as usize];
        if line.proposals.is_empty() {
            return;
        }
        line.served += cost;
        if line.served >= TURN_BYTES {
            line.served = 0;
            self.order.remove(position);
            self.order.push_back(slot);
        }
    }

    /// Begins the next turn's count, in which the log and the links can take `free` bytes.
    #[inline]
    pub(crate) fn end_turn(&mut self, now: Moment, free: u64, log_takes_more: bool, survey: Survey) {
        let load = if self.is_empty() || self.is_held { Load::Idle } else { Load::Saturated };
        self.rate.update(now, std::mem::take(&mut self.drained), load);
        if !self.is_empty() {
            self.used_at = now;
        }
        self.waits_for_log &= !self.is_empty();
        self.is_due = survey.has_small_ready
            || (!self.is_empty() && log_takes_more && (self.waits_for_log || self.admitted > 0));
        self.is_due &= !self.is_held;
        self.survey = survey;
        self.free = if self.is_empty() && !self.is_held { free } else { 0 };
        (self.admitted, self.admitted_small) = (0, 0);
    }

    /// Counts a refusal and returns its error. The clients are asked to return one by one, as fast as the queue drains.
    pub(crate) fn refusal(&mut self, now: Moment, core: u16, cost: u64, is_throttled: bool) -> Error {
        self.refused += 1;
        if now >= self.next_warning {
            self.next_warning = now.after(WARNING_INTERVAL);
            tracing::warn!(
                core,
                behind = match (self.waits_for_log, is_throttled) {
                    (true, true) => "the snapshots that free its log",
                    (true, false) => "its log",
                    (false, _) => "its followers, or the network",
                },
                bytes_per_s = self.rate.bytes_in(Duration::from_secs(1)),
                refused_total = self.refused,
                "the core is overloaded: writes arrive faster than they can be stored, and some are refused"
            );
        }
        let pause =
            self.last_retry.max(now).since(now).saturating_add(self.rate.time_for(cost)).min(RETRY_MAX);
        self.last_retry = now.after(pause);
        Error::Busy { why: Busy::LogBacklog, retry_after: pause.max(RETRY_MIN) }
    }

    /// Adds a proposal to the end of its group's line.
    pub(super) fn push(&mut self, now: Moment, proposal: WaitingProposal) {
        if self.is_empty() {
            self.next_deadline = now.after(WAIT_MAX);
            if now.since(self.used_at) >= RATE_LIFETIME {
                self.rate = DrainRate::default();
            }
        }
        let (slot, cost) = (proposal.slot, cost(proposal.payload.len()));
        self.lines.resize_with(self.lines.len().max(slot as usize + 1), Line::default);
        let line = &mut self.lines[slot as usize];
        if line.proposals.is_empty() {
            self.order.push_back(slot);
        }
        line.proposals.push_back((now.after(WAIT_MAX), proposal));
        line.bytes += cost;
        self.bytes += cost;
        self.free = 0;
        self.delayed += 1;
    }

    /// Takes out the oldest proposal of the group at `position`.
    pub(super) fn pop(&mut self, position: usize) -> Option<WaitingProposal> {
        let line = &mut self.lines[*self.order.get(position)? as usize];
        let (_, proposal) = line.proposals.pop_front()?;
        line.bytes -= cost(proposal.payload.len());
        self.bytes -= cost(proposal.payload.len());
        if line.proposals.is_empty() {
            *line = Line::default();
            self.order.remove(position);
        }
        Some(proposal)
    }
}
