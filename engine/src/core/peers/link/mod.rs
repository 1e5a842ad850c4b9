//! A link to a peer core: its connection, the frames being built for it, and flow control.
//!
//! `liveness` has the pulses, and `replicas` what is known about the peer's replicas.

pub(crate) mod liveness;
mod replicas;

use std::time::Duration;

use logdrive_shard::{Moment, NodeId, ReplicaNumber};

use super::round_trips::RoundTrips;
use super::slot_set::SlotSet;
use crate::ids::CoreId;
use crate::wire::{
    APPEND_BYTES_MAX, FRAME_BYTES_MAX, FRAME_MESSAGES_BYTES, FRAME_RESERVE_BYTES, FrameBuilder, VERSION_MAX,
};

/// Pulses remembered until they are echoed. Of pulses in quick succession only the first is: [`PULSES_PER_TIMEOUT`].
const PULSES: usize = 64;
/// Offers and parts of snapshots that wait for one frame; one part more may come on top.
const BULK_BYTES_MAX: usize = 256 << 10;
/// A replica that is told of (`wire/replicas.rs`).
const REPLICA_NEWS_BYTES: usize = 12;

/// A pulse that was sent.
#[derive(Clone, Copy, Debug, Default)]
struct SentPulse {
    seq: u64,
    at: Moment,
    /// Bytes sent on the link up to this pulse.
    bytes: u64,
}

/// Bounds of a link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkLimits {
    /// A peer that was not heard for so long, or did not echo, is out of contact.
    pub(super) timeout: Duration,
    /// How long a promise to the peer's leaders lasts; zero if none is made.
    pub(super) promise: Duration,
    /// Bytes that wait to be sent before appends are held back.
    pub(super) outbox_bytes_max: u64,
    /// Bytes sent and not known to have arrived before appends are held back.
    pub(super) inflight_bytes_max: u64,
}

/// A connection to a core of another node, and the next one after it ended.
#[derive(Debug)]
pub(crate) struct Link {
    pub(super) node: NodeId,
    pub(super) core: CoreId,
    limits: LinkLimits,
    /// The peer's boot: frames for an earlier one do not reach it.
    boot: u64,
    /// Of the frames, both ways.
    version: u16,
    pub(super) up: bool,
    /// Counts connections: what was parked for an earlier one is dropped.
    pub(super) connection: u32,
    pub(super) builder: FrameBuilder,
    /// Snapshots: a frame of its own, which leaves behind that of everything else.
    bulk: FrameBuilder,
    /// Our slots of the groups that both ends host.
    slots: Vec<u32>,
    pub(super) shared: SlotSet,
    /// By our slot: the peer's slot of the same group, if it is in `shared`.
    remotes: Vec<u32>,
    /// By our slot: which replica of the group the peer has. Empty as long as all are first ones.
    numbers: Vec<ReplicaNumber>,
    /// Slots in which the configuration names another replica of the peer's node than it has: a later one, or an earlier one.
    is_superseded: SlotSet,
    is_later: SlotSet,
    /// Slots that the peer leads, which has told so because there is no replica here; and those of which it was told the same.
    leads: SlotSet,
    announced_leader: SlotSet,
    /// Slots whose members the peer was told lately.
    informed: SlotSet,
    /// What time the peer told in the last pulse, until the turn has read the clock; 0 if nothing.
    reported_time: u64,
    /// In contact: it hears us, we hear it, and it is well.
    pub(super) contact: bool,
    /// Highest end of a durable log that the peer has told.
    peer_durable_end: u64,
    /// Slots that wait for the way to drain.
    waiting: Vec<u32>,
    is_waiting: SlotSet,
    /// One of them waits for an emptier frame, whatever the bounds of the way say.
    waits_for_frame: bool,

    pulse_seq: u64,
    pulses: [SentPulse; PULSES],
    /// Place of the latest in `pulses`.
    latest: usize,
    /// Highest pulse of the peer that came.
    received_seq: u64,
    /// Highest pulse of the peer that is echoed. It follows `came` when the turn has read the clock: an echo is a promise that
    /// lasts for a time ([`Link::promise`]), and what a pause delayed must not have been heard before the pause.
    seen: u64,
    /// Until when this core stands by what it has promised to the peer. Outlives connections, as promises do.
    promised_until: Moment,
    /// The epoch of our support for the peer's leaders, and whether a pulse told it.
    support_epoch: u32,
    epoch_is_sent: bool,
    /// The same of the peer's support for ours, and how long its promise lasts; zero if it makes none.
    peer_epoch: u32,
    peer_promise: Duration,
    /// The peer should be answered in this turn.
    wants_answer: bool,
    heard_at: Moment,
    peer_healthy: bool,
    /// Its log is about to take no more entries.
    pub(super) peer_full: bool,
    /// It wants no leadership.
    peer_drained: bool,
    /// It is not level with its groups, or has just started: it is given no leaders for the sake of balance.
    pub(super) peer_behind: bool,
    /// When the latest of our pulses that the peer has echoed was sent.
    echoed_sent_at: Moment,
    /// For monitoring only.
    round_trips: RoundTrips,
    contact_losses: u64,
    sends_echo_delay: bool,

    sent_bytes: u64,
    arrived_bytes: u64,
    received_since_pulse: u64,
    /// Sent up to the last pulse.
    bytes_at_pulse: u64,
}

impl Link {
    pub(super) fn new(node: NodeId, core: CoreId, slots: usize, limits: LinkLimits) -> Link {
        Link {
            node,
            core,
            limits,
            boot: 0,
            version: VERSION_MAX,
            up: false,
            connection: 0,
            builder: FrameBuilder::new(),
            bulk: FrameBuilder::new(),
            slots: Vec::new(),
            shared: SlotSet::new(slots),
            remotes: vec![0; slots],
            numbers: Vec::new(),
            is_superseded: SlotSet::new(slots),
            is_later: SlotSet::new(slots),
            leads: SlotSet::new(slots),
            announced_leader: SlotSet::new(slots),
            informed: SlotSet::new(slots),
            reported_time: 0,
            contact: false,
            peer_durable_end: 0,
            waiting: Vec::new(),
            is_waiting: SlotSet::new(slots),
            waits_for_frame: false,
            pulse_seq: 0,
            pulses: [SentPulse::default(); PULSES],
            latest: 0,
            received_seq: 0,
            seen: 0,
            promised_until: Moment(0),
            support_epoch: 1,
            epoch_is_sent: false,
            peer_epoch: 0,
            peer_promise: Duration::ZERO,
            wants_answer: false,
            heard_at: Moment(0),
            peer_healthy: false,
            peer_full: false,
            peer_drained: false,
            peer_behind: false,
            echoed_sent_at: Moment(0),
            round_trips: RoundTrips::default(),
            contact_losses: 0,
            sends_echo_delay: false,
            sent_bytes: 0,
            arrived_bytes: 0,
            received_since_pulse: 0,
            bytes_at_pulse: 0,
        }
    }

    /// A new connection: nothing of the last one counts.
    pub(super) fn begin(&mut self, boot: u64) {
        self.reset();
        self.boot = boot;
        self.version = VERSION_MAX;
        self.up = true;
    }

    /// Ends the connection. Returns the slots that were shared on it.
    pub(super) fn end(&mut self) -> Vec<u32> {
        let slots = self.take_slots();
        self.reset();
        slots
    }

    fn reset(&mut self) {
        self.up = false;
        self.contact_losses += u64::from(self.contact);
        self.sends_echo_delay = false;
        self.contact = false;
        self.connection = self.connection.wrapping_add(1);
        self.builder.clear();
        self.bulk.clear();
        self.slots.clear();
        self.shared.clear();
        self.numbers.clear();
        self.is_superseded.clear();
        self.is_later.clear();
        self.leads.clear();
        self.announced_leader.clear();
        self.informed.clear();
        self.waiting.clear();
        self.is_waiting.clear();
        self.waits_for_frame = false;
        self.pulse_seq = 0;
        self.pulses = [SentPulse::default(); PULSES];
        self.received_seq = 0;
        self.seen = 0;
        self.support_epoch = 1;
        self.epoch_is_sent = false;
        self.peer_epoch = 0;
        self.peer_promise = Duration::ZERO;
        self.wants_answer = false;
        self.peer_healthy = false;
        self.peer_full = false;
        self.peer_drained = false;
        self.peer_behind = false;
        self.heard_at = Moment(0);
        self.echoed_sent_at = Moment(0);
        self.sent_bytes = 0;
        self.arrived_bytes = 0;
        self.received_since_pulse = 0;
        self.bytes_at_pulse = 0;
    }

    #[inline]
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn boot(&self) -> u64 {
        self.boot
    }

    #[inline]
    pub(crate) fn is_up(&self) -> bool {
        self.up
    }

    /// Identifies the current connection.
    #[inline]
    pub(crate) fn connection(&self) -> u32 {
        self.connection
    }

    #[inline]
    pub(crate) fn version(&self) -> u16 {
        self.version
    }

    pub(crate) fn set_version(&mut self, version: u16) {
        self.version = version;
    }

    /// The frame being built. Check [`Link::has_room`] before adding to it.
    #[inline]
    pub(crate) fn frame(&mut self) -> &mut FrameBuilder {
        &mut self.builder
    }

    /// The frame being built for snapshots. Check [`Link::takes_bulk`] before adding to it.
    pub(crate) fn bulk_frame(&mut self) -> &mut FrameBuilder {
        &mut self.bulk
    }

    /// Whether both ends host the group in `slot`.
    #[inline]
    pub(crate) fn shares(&self, slot: u32) -> bool {
        self.shared.has(slot)
    }

    /// The slots of the groups that both ends host.
    pub(crate) fn slots(&self) -> &[u32] {
        &self.slots
    }

    /// Lends out the list of slots, so that the caller can step each group. Return it with [`Link::restore_slots`].
    pub(crate) fn take_slots(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.slots)
    }

    pub(crate) fn restore_slots(&mut self, slots: Vec<u32>) {
        self.slots = slots;
    }

    /// Both ends host the group in `slot`, the peer in its slot `remote`.
    pub(crate) fn share(&mut self, slot: u32, remote: u32) {
        if self.shared.insert(slot) {
            self.slots.push(slot);
        }
        self.remotes[slot as usize] = remote;
    }

    /// The peer's slot of the group in our `slot`, if both ends host it.
    pub(crate) fn remote(&self, slot: u32) -> Option<u32> {
        self.shared.has(slot).then(|| self.remotes[slot as usize])
    }

    /// Whether a message without payload still has room.
    pub(crate) fn has_room(&self) -> bool {
        // Replicas of all groups may have to be told of at once.
        let news = self.slots.len() * REPLICA_NEWS_BYTES;
        self.up && self.builder.bytes() + news < FRAME_BYTES_MAX - FRAME_RESERVE_BYTES
    }

    /// Whether appends are held back: too much waits to be sent, or was sent and has not arrived.
    pub(crate) fn is_full(&self) -> bool {
        self.builder.bytes() as u64 >= self.limits.outbox_bytes_max || self.is_window_full()
    }

    /// Whether the frame under construction has room for an append with so many payload bytes.
    pub(crate) fn has_room_for(&self, payload_bytes: u32) -> bool {
        self.builder.bytes() + payload_bytes as usize <= APPEND_BYTES_MAX as usize + FRAME_MESSAGES_BYTES
    }

    /// `slot` has an append for this peer that needs an emptier frame.
    pub(crate) fn wait_for_frame(&mut self, slot: u32) {
        self.waits_for_frame = true;
        self.wait(slot);
    }

    /// Whether there is anything to send.
    pub(crate) fn has_frames(&self) -> bool {
        self.up && !(self.builder.is_empty() && self.bulk.is_empty())
    }

    /// Whether parts of snapshots may be sent: the last ones have left, and appends have half of the window to themselves.
    pub(crate) fn takes_bulk(&self) -> bool {
        self.up
            && self.bulk.bytes() < BULK_BYTES_MAX
            && self.bytes() - self.arrived_bytes < self.limits.inflight_bytes_max / 2
    }

    /// Bytes sent, and those that wait to be.
    fn bytes(&self) -> u64 {
        let bulk = if self.bulk.is_empty() { 0 } else { self.bulk.bytes() };
        self.sent_bytes + (self.builder.bytes() + bulk) as u64
    }

    fn is_window_full(&self) -> bool {
        self.bytes() - self.arrived_bytes >= self.limits.inflight_bytes_max
    }

    /// `slot` has something for this peer and waits until there is room.
    pub(crate) fn wait(&mut self, slot: u32) {
        if self.is_waiting.insert(slot) {
            self.waiting.push(slot);
        }
    }

    /// Whether slots wait and there is room again.
    pub(crate) fn has_drained(&self) -> bool {
        !self.waiting.is_empty()
            && self.builder.bytes() as u64 <= self.limits.outbox_bytes_max / 2
            && (!self.waits_for_frame || self.has_room_for(APPEND_BYTES_MAX))
            && !self.is_window_full()
    }

    /// The slots that wait, swapped into `slots` (empty).
    pub(crate) fn take_waiting(&mut self, slots: &mut Vec<u32>) {
        self.waits_for_frame = false;
        std::mem::swap(&mut self.waiting, slots);
        self.is_waiting.clear();
    }

    /// Ends the frame under construction and appends it to `out`; if there is none, that of snapshots.
    pub(crate) fn finish(&mut self, out: &mut Vec<u8>) {
        let builder = if self.builder.is_empty() { &mut self.bulk } else { &mut self.builder };
        self.sent_bytes += builder.bytes() as u64;
        builder.finish(self.boot, self.version, out);
    }
}

#[cfg(test)]
mod tests;
