//! Finds memory for a request's reply before the engine builds it.
//!
//! A write reserves the most that it can return. A read gets an [`Allowance`]; if its reply is larger, it comes back with the size
//! and is sent again. A request without memory, or whose client has not read enough yet, is *deferred*. Its queue counts it as in
//! flight, and the connection sends nothing later until it is sent.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive::kv::Growth;
use logdrive_shard::{GroupId, LogIndex, Moment};

use super::request_order::QUEUES;
use super::{Closing, Connection};
use crate::allowance::{Allowance, ReplySize, write_reply_bytes_max};
use crate::backend::Backend;
use crate::budget::{Need, REPLY_COPIES, SMALL_BYTES, Turn};
use crate::context::CoreContext;
use crate::pipeline::{RequestKind, RequestState, RetryReason, Seq};
use crate::resp::shape::ReplyShape;

/// The allowance that a read gets without evidence that it needs one: this much divided by its position in the pipeline, and a small
/// share of the spare memory at most.
const PIPELINE_ALLOWANCE: u64 = 4 << 20;
const SPARE_SHARE: u64 = 4_096;
const FREE_ALLOWANCE_MIN: u64 = 1 << 10;
const FREE_ALLOWANCE_MAX: u64 = 1 << 20;

/// No reply is larger.
const ALLOWANCE_MAX: u64 = 256 << 20;

pub(crate) const NO_MEMORY: &str = "BUSY clients are using all the memory that the node can spare (clients.memory_bytes_max); the request was not executed, try again later";
const TOO_LARGE: &str = "OOM the reply or the new value does not fit into the memory that the node has left (clients.memory_bytes_max); ask for less at a time";

impl Connection {
    /// Gives a request to the engine, or defers it.
    #[inline]
    pub(super) fn send<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, seq: Seq) {
        let pending = self.pipeline.expect(seq);
        // A stale read needs no ordering: the connection's writes are redirected, and the client accepts stale data.
        if pending.kind != RequestKind::StaleRead {
            let queue = &mut self.queues[usize::from(pending.queue)];
            queue.in_flight += 1;
            queue.kind = pending.kind;
        }
        if self.deferred > 0 || !self.transmit(context, now, seq) {
            let pending = self.pipeline.expect(seq);
            pending.state = RequestState::Deferred;
            self.deferred += 1;
            if let (Some(script), ReplyShape::Script | ReplyShape::ScriptWrites) =
                (&mut self.script, pending.shape)
            {
                // Other scripts must not wait until this client has read its replies.
                script.turn = None;
            }
        }
    }

    /// Returns false if the request must wait for memory.
    #[inline]
    fn transmit<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, seq: Seq) -> bool {
        let Some(reserved) = self.reserve_reply(context, now, seq) else { return false };
        let token = self.token(seq);
        self.note_sent(seq, reserved);
        let Some(pending) = self.pipeline.get(seq) else { return true };
        let (group, body) = (pending.group, self.pipeline.body(pending));
        match pending.kind {
            RequestKind::Write => {
                self.propose(context, seq, (token, group));
                self.hold_back_if_tentative(seq);
            }
            RequestKind::StaleRead => {
                // The replica of a new half is empty until it has applied something.
                let min_index = LogIndex(context.is_dynamic(group).into());
                let policy = ReadPolicy::Local { min_index, max_wait: Duration::ZERO };
                context.read_within(reserved, (token, group, policy), body);
            }
            _ => context.read_within(reserved, (token, group, ReadPolicy::Linearizable), body),
        }
        true
    }

    /// Records that the engine has a request, and that `reserved` bytes of the budget are its own.
    #[inline]
    pub(crate) fn note_sent(&mut self, seq: Seq, reserved: u64) {
        let pending = self.pipeline.expect(seq);
        (pending.state, pending.reserved) = (RequestState::InFlight, reserved as u32);
        self.outstanding += 1;
        self.reserved += reserved;
    }

    /// Returns the bytes reserved, or `None` if the connection is now in line for them.
    #[inline]
    fn reserve_reply<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
    ) -> Option<u64> {
        let pending = self.pipeline.get(seq)?;
        if pending.kind == RequestKind::Write {
            let (body, element_bytes_max) =
                (self.pipeline.body(pending), context.request_limits.argument_bytes_max.into());
            let has_values = pending.values > 0 || pending.shape == ReplyShape::ScriptWrites;
            let bytes =
                if has_values { REPLY_COPIES * write_reply_bytes_max(body, element_bytes_max) } else { 0 };
            return match (Growth::of(body), bytes) {
                (growth, 0) if growth == Growth::default() => Some(0),
                needs => self.reserve_growth(context, now, seq, needs),
            };
        }
        let by_position = PIPELINE_ALLOWANCE >> self.pipeline.len().ilog2();
        let free = by_position
            .min(context.budget.spare() / SPARE_SHARE)
            .clamp(FREE_ALLOWANCE_MIN, FREE_ALLOWANCE_MAX);
        if pending.size.bytes_wanted() > free {
            return self.reserve(context, now, seq, pending.size.need());
        }
        let expected = (2 * u64::from(pending.values) * self.value_bytes).min(ALLOWANCE_MAX);
        let small = free.max(expected.min(SMALL_BYTES as u64));
        if expected > small && context.budget.try_reserve(REPLY_COPIES * expected) {
            return Some(REPLY_COPIES * expected);
        }
        // A guess is no reason to wait.
        context.budget.overdraw(REPLY_COPIES * small);
        Some(REPLY_COPIES * small)
    }

    pub(super) fn reserve<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        need: Need,
    ) -> Option<u64> {
        let bytes = context.budget.amount(need);
        let is_small = need.bytes_min <= REPLY_COPIES * SMALL_BYTES as u64
            && bytes <= 2 * REPLY_COPIES * SMALL_BYTES as u64;
        if self.granted >= need.bytes_min.max(1) {
            let granted = self.granted.min(bytes);
            self.granted -= granted;
            return Some(granted);
        }
        let has_room = context.budget.has_room_for(need);
        if has_room && is_small && (seq == self.pipeline.first() || !context.budget.is_short()) {
            context.budget.overdraw(bytes);
        } else if !(has_room && context.budget.try_reserve(bytes)) {
            if !std::mem::replace(&mut self.is_in_line, true) {
                context.counters().memory_waits.add(1);
                context.budget.wait(now, self.key, need);
            }
            return None;
        }
        Some(bytes)
    }

    /// Ends a request's reservation, now that its reply has arrived.
    #[inline]
    pub(super) fn release_reply<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        let pending = self.pipeline.expect(seq);
        let [bytes, disk] =
            [&mut pending.reserved, &mut pending.growth_reserved].map(std::mem::take).map(u64::from);
        (self.reserved, self.growth_reserved) = (self.reserved - bytes, self.growth_reserved - disk);
        context.budget.release(bytes);
        context.budget.release_growth(disk);
    }

    /// Defers a read that the engine has answered, if that answer cannot be used. Returns whether it did.
    #[inline]
    pub(super) fn maybe_defer(&mut self, seq: Seq, result: Result<LogIndex, Error>, reply: &[u8]) -> bool {
        let pending = self.pipeline.expect(seq);
        let oversized = ReplySize::decode(reply).filter(|_| result.is_ok());
        let is_superseded = pending.state == RequestState::Superseded;
        if oversized.is_none() && !is_superseded {
            return false;
        }
        let size = oversized
            .unwrap_or(ReplySize { bytes_min: reply.len() as u32, bytes_likely: reply.len() as u32 });
        (pending.state, pending.size) = (RequestState::Deferred, size);
        let (kind, group, slot, values) = (pending.kind, pending.group, pending.slot, pending.values);
        self.on_values(values, size.bytes_likely as usize);
        self.deferred += u32::from(!is_superseded);
        if !is_superseded && (kind == RequestKind::Read || !self.has_later_request(seq)) {
            self.supersede_reads_after(seq, kind, (group, slot));
        }
        true
    }

    /// A read that is sent again may see later writes. So must the reads behind it. After READONLY, a repetition can fail, so
    /// only the reads of its slot are repeated.
    fn supersede_reads_after(&mut self, seq: Seq, kind: RequestKind, (group, slot): (GroupId, u16)) {
        let earlier = seq.wrapping_sub(self.pipeline.first()) as usize;
        for later in self.pipeline.iter_mut().skip(earlier) {
            if (later.kind, later.state, later.group) == (kind, RequestState::InFlight, group)
                && (kind == RequestKind::Read || later.slot == slot)
            {
                later.state = RequestState::Superseded;
                self.deferred += 1;
            }
        }
    }

    /// Sends the deferred requests that have room, in order.
    pub(crate) fn resume_deferred<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        if self.probe_deadline.is_some() || matches!(self.closing, Closing::Now | Closing::Gone) {
            return;
        }
        self.review_deferred(context, now);
        while let Some(seq) = self.next_deferred() {
            let kind = self.pipeline.expect(seq).kind;
            if kind == RequestKind::StaleRead && self.has_later_request(seq) {
                // A second attempt could see the connection's later writes.
                self.refuse_deferred(context, now, seq, NO_MEMORY);
            } else if kind == RequestKind::Write && self.has_hung_up && self.granted > 0 {
                // Its client may have retried it meanwhile.
                self.refuse_deferred(context, now, seq, NO_MEMORY);
            } else if self.transmit(context, now, seq) {
                self.deferred -= 1;
                // What is left of a grant is too little to judge the next request by.
                context.budget.release(std::mem::take(&mut self.granted));
            } else if kind == RequestKind::Write && self.has_hung_up {
                self.refuse_deferred(context, now, seq, NO_MEMORY);
            } else {
                return;
            }
        }
    }

    /// Handles the end of the connection's wait for memory. After a grant, call [`Connection::resume_deferred`].
    pub(crate) fn on_turn<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment, turn: Turn) {
        self.is_in_line = false;
        match (turn, self.next_deferred()) {
            (Turn::Granted(bytes), _) => self.granted = bytes,
            (Turn::TooLarge, Some(seq)) => self.refuse_deferred(context, now, seq, TOO_LARGE),
            (Turn::TimedOut, Some(seq)) => self.refuse_deferred(context, now, seq, NO_MEMORY),
            (_, None) => {}
        }
    }

    /// Keeps this wait from using up the time that requests have to find a leader. Returns deferred requests to their queue if they
    /// could overtake earlier ones: those that the engine has returned, or may return after a split.
    fn review_deferred<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let (deadline, mut has_returned) = (now.after(context.limits.park()), [false; QUEUES]);
        for pending in self.pipeline.iter_mut() {
            let queue = &mut self.queues[usize::from(pending.queue)];
            if !queue.blocked && matches!(pending.state, RequestState::Held | RequestState::Deferred) {
                pending.deadline = deadline;
            }
            let is_ordered =
                pending.state == RequestState::Deferred && pending.kind != RequestKind::StaleRead;
            if is_ordered && (queue.returned > 0 || queue.kind != pending.kind) {
                (pending.state, pending.reason) = (RequestState::Returned, RetryReason::Split);
                (queue.returned, queue.in_flight) = (queue.returned + 1, queue.in_flight - 1);
                self.deferred -= 1;
                has_returned[usize::from(pending.queue)] = true;
            }
        }
        (0..QUEUES)
            .filter(|queue| has_returned[*queue])
            .for_each(|queue| self.maybe_continue(context, now, queue));
        self.advance(context);
    }

    /// The first deferred request, unless the client should read earlier replies first.
    fn next_deferred(&self) -> Option<Seq> {
        let mut ahead = 0;
        for (seq, pending) in self.pipeline.newest_first().rev() {
            match pending.state {
                RequestState::Superseded | RequestState::Tentative => return None,
                RequestState::Deferred => {
                    let is_stuck = || {
                        self.outstanding == 0
                            && self.output.bytes().is_empty()
                            && !self.queues.iter().any(|queue| queue.blocked)
                    };
                    return (pending.size.bytes_min == 0 || !self.output.is_full(ahead) || is_stuck())
                        .then_some(seq);
                }
                RequestState::InFlight => ahead += u64::from(pending.size.bytes_likely),
                _ => ahead += pending.answer.len() as u64,
            }
        }
        None
    }

    fn refuse_deferred<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        text: &str,
    ) {
        let pending = self.pipeline.expect(seq);
        let (kind, queue, counters) = (pending.kind, usize::from(pending.queue), context.counters());
        let counter = if text == TOO_LARGE { &counters.out_of_memory } else { &counters.busy };
        counter.add(1);
        self.deferred -= 1;
        self.answer(context, seq, false, |writer| writer.error(text));
        if kind != RequestKind::StaleRead {
            self.queues[queue].in_flight -= 1;
            self.maybe_continue(context, now, queue);
        }
        self.advance(context);
    }
}

impl ReplySize {
    pub(crate) fn need(self) -> Need {
        Need {
            bytes_min: REPLY_COPIES * u64::from(self.bytes_min),
            bytes_wanted: REPLY_COPIES * self.bytes_wanted(),
            ..Need::default()
        }
    }
}

impl<B: Backend> CoreContext<B> {
    /// Submits a query whose reply must fit into `reserved` bytes of the budget.
    #[inline]
    pub(crate) fn read_within(
        &mut self,
        reserved: u64,
        (token, group, policy): (u64, GroupId, ReadPolicy),
        query: &[u8],
    ) {
        if !self.shared.limits_replies {
            return self.backend.read(token, group, policy, query);
        }
        let workspace_mib = u32::try_from((self.budget.size() / 2) >> 20).unwrap_or(u32::MAX);
        let mut request = self.take_buffer();
        Allowance { reply_bytes: (reserved / REPLY_COPIES) as u32, workspace_mib }
            .encode(query, &mut request);
        self.backend.read(token, group, policy, &request);
        self.recycle(request);
    }
}
