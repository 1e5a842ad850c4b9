//! Which appends a link takes, and the queue of the groups that it holds back. `window` has the policy.

use std::time::Duration;

use super::{BULK_BYTES_MAX, Link};
use crate::base::flow::SMALL_BYTES;
use crate::wire::{APPEND_BYTES_MAX, FRAME_MESSAGES_BYTES, Grant};

impl Link {
    /// Whether both ends grant each other bytes, so that neither needs to stop reading.
    pub(crate) fn is_paced(&self) -> bool {
        self.window.is_paced()
    }

    /// The size of the frames being built.
    #[inline]
    fn queued_bytes(&self) -> u64 {
        let bulk = if self.bulk.is_empty() { 0 } else { self.bulk.bytes() };
        (self.builder.bytes() + bulk) as u64
    }

    #[inline]
    fn is_outbox_full(&self) -> bool {
        self.builder.bytes() as u64 >= self.limits.outbox_bytes_max
    }

    #[inline]
    pub(super) fn is_window_full(&self) -> bool {
        self.window.is_full(self.queued_bytes())
    }

    /// Whether appends are held back: too much waits to be sent, or was sent and has not arrived.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.window.is_frame_full() || self.is_outbox_full() || self.is_window_full()
    }

    /// Whether the frame being built has room for an append with this much payload.
    #[inline]
    pub(crate) fn has_room_for(&self, payload_bytes: u32) -> bool {
        self.builder.bytes() + payload_bytes as usize <= APPEND_BYTES_MAX as usize + FRAME_MESSAGES_BYTES
    }

    /// Lowers the limit of an append's payload to what suits the window.
    #[inline]
    pub(crate) fn append_bytes_max(&self, wanted: u32) -> u32 {
        self.window.append_bytes_max().min(wanted.into()) as u32
    }

    #[inline]
    pub(crate) fn on_append(&mut self, payload_bytes: u32) {
        self.window.on_append(payload_bytes);
    }

    /// What is left for small appends while the link is full.
    pub(crate) fn reserve_left(&self) -> u64 {
        if self.is_outbox_full() { 0 } else { self.window.reserve_left() }
    }

    /// Whether the peer grants nothing but the reserve, and some of that is left. A throttled log can do so for seconds.
    pub(crate) fn has_only_reserve(&self) -> bool {
        self.window.is_shut() && self.reserve_left() > 0
    }

    pub(crate) fn use_reserve(&mut self, bytes: u64) {
        self.window.on_small_append(bytes);
    }

    /// Whether snapshot parts may be added: the previous ones were sent, and their window has room.
    pub(crate) fn takes_bulk(&self) -> bool {
        let bulk = self.bulk.bytes();
        self.up && bulk < BULK_BYTES_MAX && self.window.takes_bulk(self.queued_bytes(), bulk as u64)
    }

    // -- entries that are read from the disk --------------------------------------------------------------------------------

    /// A group has begun to read entries for this link.
    pub(crate) fn on_read_begun(&mut self) {
        self.window.on_read_begun();
    }

    /// Takes the reserve for a read of about `bytes` before it begins, or cached groups would use it up meanwhile. Sizes are known only
    /// after a read, so a group whose entries proved too large does not read again until the window opens.
    pub(crate) fn claim_reserve(&mut self, slot: u32, bytes: u64) -> bool {
        let may_read = self.has_only_reserve() && !self.exceeds_reserve.has(slot);
        if may_read {
            self.use_reserve(bytes.min(SMALL_BYTES.into()));
            self.has_claim.set(slot, true);
        }
        may_read
    }

    /// A read of `bytes` has ended. Returns whether they may be sent. They may even if the frame has its part of the window, and
    /// a few pass a shut window through its reserve. The read may have been for another peer, and so have no claim here.
    pub(crate) fn on_read(&mut self, slot: u32, bytes: u32) -> bool {
        self.window.on_read(bytes.into());
        let has_reserve = self.has_claim.has(slot) || self.reserve_left() > 0;
        self.has_claim.set(slot, false);
        if self.is_outbox_full() || !self.window.is_shut() {
            return !self.is_outbox_full() && !self.is_window_full();
        }
        let is_small = bytes <= SMALL_BYTES;
        self.exceeds_reserve.set(slot, !is_small);
        if is_small && has_reserve {
            self.use_reserve(bytes.into());
        }
        is_small && has_reserve
    }

    pub(crate) fn forget_reads(&mut self) {
        self.window.forget_reads();
    }

    // -- the groups that wait -----------------------------------------------------------------------------------------------

    /// `slot` has something for this peer and waits until there is room.
    pub(crate) fn wait(&mut self, slot: u32) {
        if self.is_waiting.insert(slot) {
            self.waiting.push_back(slot);
        }
    }

    /// `slot` has an append for this peer that needs an emptier frame.
    pub(crate) fn wait_for_frame(&mut self, slot: u32) {
        self.waits_for_frame = true;
        self.wait(slot);
    }

    /// Whether slots wait and there is room again.
    #[inline]
    pub(crate) fn has_drained(&self) -> bool {
        !self.waiting.is_empty()
            && self.builder.bytes() as u64 <= self.limits.outbox_bytes_max / 2
            && (!self.waits_for_frame || self.has_room_for(APPEND_BYTES_MAX))
            && self.has_spare_room()
    }

    /// Whether there is room beside the entries that are being read for this link.
    pub(crate) fn has_spare_room(&self) -> bool {
        !self.is_full() && self.window.has_spare_room(self.queued_bytes())
    }

    /// Call before slots are resumed. Returns the number of those that wait.
    pub(crate) fn begin_resuming(&mut self) -> usize {
        self.waits_for_frame = false;
        self.waiting.len()
    }

    /// The slot that has waited longest, while there is room or a shut window has its reserve. One that fills the link again goes to
    /// the back, so all take turns.
    pub(crate) fn pop_waiting(&mut self) -> Option<u32> {
        let slot = (self.has_spare_room() || self.has_only_reserve()).then(|| self.waiting.pop_front())??;
        self.is_waiting.set(slot, false);
        if !self.window.is_shut() {
            self.exceeds_reserve.set(slot, false);
        }
        Some(slot)
    }

    /// Call after a slot from [`Link::pop_waiting`] has had its step.
    pub(crate) fn on_resumed(&mut self, slot: u32) {
        if !self.is_waiting.has(slot) {
            self.exceeds_reserve.set(slot, false);
        }
    }

    // -- new proposals ------------------------------------------------------------------------------------------------------

    /// The bytes that one turn may propose for this link: none while groups wait for it.
    #[inline]
    pub(crate) fn proposal_bytes(&self) -> u64 {
        match (self.is_paced(), self.waiting.is_empty()) {
            (false, _) => u64::MAX,
            (true, true) => self.window.proposal_bytes(),
            (true, false) => 0,
        }
    }

    /// Whether new proposals have not used up their share of a link that groups wait for.
    pub(crate) fn has_share(&self) -> bool {
        self.window.share.left() > 0
    }

    pub(crate) fn spend_share(&mut self, bytes: u64) {
        self.window.share.spend(bytes);
    }

    // -- what this end grants -----------------------------------------------------------------------------------------------

    /// The round trip that a grant to this peer must cover.
    pub(crate) fn peer_round_trip(&self) -> Duration {
        self.window.peer_round_trip()
    }

    /// Whether the last grant was made while the log was behind.
    #[inline]
    pub(crate) fn has_short_grant(&self) -> bool {
        self.short_grant.is_some()
    }

    /// Whether `grant` is so much more than the last one that it is worth a pulse.
    pub(crate) fn is_worth_granting(&self, grant: Grant) -> bool {
        self.short_grant.is_some_and(|last| grant.bytes / 2 > last.bytes || grant.reserve / 2 > last.reserve)
    }
}
