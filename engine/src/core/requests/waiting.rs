//! Proposals that wait to be appended, because the log or the links to a quorum are behind.
//!
//! Here they delay nobody else, and can still be refused. The queue takes as much as it has lately passed on in [`WAIT`], and
//! refuses the rest at once.

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, SessionOp};

use super::Requests;
use crate::api::{Busy, Error};
use crate::core::base::flow::{DrainRate, Load};
use crate::core::log::record::RECORD_BYTES;
use crate::ids::PortId;

/// How long a proposal is expected to wait in a full queue.
const WAIT: Duration = Duration::from_millis(250);
/// A proposal that has waited this long is refused.
const WAIT_MAX: Duration = Duration::from_secs(1);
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
}

/// What an entry with this payload counts for.
#[inline]
pub(crate) fn cost(payload_bytes: usize) -> u64 {
    payload_bytes as u64 + RECORD_BYTES
}

/// The queue, and what the current turn has admitted.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// With their deadlines, in the order of arrival.
    queue: VecDeque<(Moment, WaitingProposal)>,
    /// By slot: how many are in the queue.
    counts: Vec<u32>,
    bytes: u64,
    rate: DrainRate,
    /// What the log and all links can take in this turn; 0 while proposals wait.
    free: u64,
    /// The bytes admitted in this turn; of those, small ones beyond `free`, and those from the queue.
    pub(crate) admitted: u64,
    pub(crate) admitted_small: u64,
    drained: u64,
    /// The log holds up the queue, rather than a link.
    pub(crate) waits_for_log: bool,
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

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether a group has proposals here, which later ones must not overtake.
    pub(crate) fn has(&self, slot: u32) -> bool {
        self.counts.get(slot as usize).is_some_and(|count| *count > 0)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether one more proposal would wait too long, or the queue has `bytes_max`.
    pub(crate) fn is_full(&self, bytes_max: u64) -> bool {
        !self.is_empty() && self.bytes >= self.rate.bytes_in(WAIT).min(bytes_max)
    }

    pub(crate) fn get(&self, position: usize) -> Option<&WaitingProposal> {
        self.queue.get(position).map(|(_, proposal)| proposal)
    }

    /// When the oldest proposal must be refused.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Moment {
        self.queue.front().map_or(Moment::NEVER, |(deadline, _)| *deadline)
    }

    #[inline]
    pub(crate) fn is_due(&self) -> bool {
        self.is_due
    }

    /// Counts a proposal that has left the queue for the log.
    pub(crate) fn on_drained(&mut self, cost: u64) {
        self.drained += cost;
    }

    /// Begins the next turn's count, in which the log and the links can take `free` bytes.
    #[inline]
    pub(crate) fn end_turn(&mut self, now: Moment, free: u64, log_takes_more: bool) {
        let load = if self.is_empty() { Load::Idle } else { Load::Saturated };
        self.rate.update(now, std::mem::take(&mut self.drained), load);
        self.waits_for_log &= !self.is_empty();
        self.is_due = !self.is_empty() && log_takes_more && (self.waits_for_log || self.admitted > 0);
        self.free = if self.is_empty() { free } else { 0 };
        (self.admitted, self.admitted_small) = (0, 0);
    }

    /// Counts a refusal and returns its error. The clients are asked to return one by one, as fast as the queue drains.
    pub(crate) fn refusal(&mut self, now: Moment, core: u16, cost: u64) -> Error {
        self.refused += 1;
        if now >= self.next_warning {
            self.next_warning = now.after(WARNING_INTERVAL);
            tracing::warn!(
                core,
                behind = if self.waits_for_log { "its log" } else { "its followers, or the network" },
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
}

impl Requests {
    /// Queues a proposal. It counts as a request, but its bytes are not yet among those on their way to the log.
    pub(crate) fn add_waiting(&mut self, now: Moment, proposal: WaitingProposal) {
        let waiting = &mut self.waiting;
        self.admission.begin(proposal.from.0, 0);
        waiting.counts.resize(waiting.counts.len().max(proposal.slot as usize + 1), 0);
        waiting.counts[proposal.slot as usize] += 1;
        waiting.bytes += cost(proposal.payload.len());
        waiting.queue.push_back((now.after(WAIT_MAX), proposal));
        waiting.free = 0;
        waiting.delayed += 1;
    }

    /// Takes the proposal at `position` out of the queue, as if it had just arrived. `None` if its port has closed.
    pub(crate) fn take_waiting(&mut self, position: usize) -> Option<WaitingProposal> {
        let (_, proposal) = self.waiting.queue.remove(position)?;
        self.waiting.counts[proposal.slot as usize] -= 1;
        self.waiting.bytes -= cost(proposal.payload.len());
        self.admission.withdraw(proposal.from.0);
        self.is_open(proposal.from.0).then_some(proposal)
    }
}
