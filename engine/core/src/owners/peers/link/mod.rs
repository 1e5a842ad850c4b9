//! A link to a peer core: its connection, the frames being built for it, and flow control.
//!
//! `flow` and `window` decide what may be sent, `liveness` has the pulses, `delays` how late they are, `timeouts` what follows from
//! that, `echoes` the reads that wait for them, `quiet` the rules for unused links, and `replicas` what is known about the peer's replicas.

mod backlog;
mod delays;
mod echoes;
mod flow;
mod groups;
pub(crate) mod liveness;
pub(crate) mod quiet;
mod remoteness;
mod replicas;
mod timeouts;
mod window;

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::{Moment, NodeId, ReplicaNumber};

use self::backlog::Backlog;
use self::delays::Delays;
use self::window::Window;
use super::round_trips::RoundTrips;
use super::slot_set::SlotSet;
use crate::ids::CoreId;
use crate::mutant;
use crate::wire::{
    ClockState, FRAME_BYTES_MAX, FRAME_RESERVE_BYTES, FrameBuilder, Grant, Splice, VERSION_MAX,
    VERSION_WITH_CREDIT,
};

/// The number of sent pulses that are remembered. Of several in quick succession, only the first is.
const PULSES: usize = 64;
/// The most bytes of snapshot offers and parts in one frame. The last part may exceed it.
const BULK_BYTES_MAX: usize = 256 << 10;
/// The size of one replica announcement (`wire/replicas.rs`).
const REPLICA_NEWS_BYTES: usize = 12;

/// What a core needs of a link's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkDemand {
    /// One of its ends uses it.
    Active,
    /// It only keeps the two ends in touch.
    Quiet,
    /// It may be closed until it is needed again.
    Spare,
    /// Too many messages waited for the peer, and some were dropped. Close the connection; the next one starts afresh.
    Overrun,
}

/// How far one connection has gone quiet.
#[derive(Debug, Default)]
struct Quiet {
    /// When to check whether the link is needed; `None` if it must stay active.
    check_at: Option<Moment>,
    may_close: bool,
    /// A message about a group was sent since the last check.
    has_sent: bool,
    /// The last check that found such a message.
    sent_by: Moment,
    is_idle: bool,
    is_announced_idle: bool,
    is_peer_idle: bool,
    /// The timeout stays extended until then.
    waking_until: Moment,
}

/// A pulse that was sent.
#[derive(Clone, Copy, Debug, Default)]
struct SentPulse {
    seq: u64,
    at: Moment,
    /// Bytes sent on the link up to this pulse.
    bytes: u64,
    /// Enough of them were still on their way to delay it.
    is_queued: bool,
}

/// Bounds of a link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkLimits {
    /// A peer that is silent or echoes nothing for this long is out of contact.
    pub(super) timeout: Duration,
    /// How long a promise to the peer's leaders lasts; zero if none is made.
    pub(super) promise: Duration,
    /// Appends are held back while this many bytes wait to be sent.
    pub(super) outbox_bytes_max: u64,
    /// The largest window.
    pub(super) inflight_bytes_max: u64,
}

/// See `remoteness.rs`.
#[derive(Debug, Default)]
struct Remoteness {
    /// `None` until the link has called for a longer timeout.
    is_remote: Option<bool>,
    /// No group on the link has changed its members since.
    is_current: bool,
    /// A review may visit every group, so there is none before this.
    next_review: Moment,
    /// The system groups in which both ends vote, if the link is remote.
    system_slots: Vec<u32>,
}

/// The link to a core of another node. It is reused for each new connection to that core.
#[derive(Debug)]
pub(crate) struct Link {
    pub(super) node: NodeId,
    pub(super) core: CoreId,
    limits: LinkLimits,
    /// The peer's boot. It ignores frames for an earlier one.
    boot: u64,
    /// The frame version, in both directions.
    version: u16,
    pub(super) up: bool,
    /// Identifies the connection among those of all links. Messages that were deferred for an earlier one are dropped.
    pub(super) connection: u32,
    pub(super) builder: FrameBuilder,
    /// A separate frame for snapshots, sent after the main one.
    bulk: FrameBuilder,
    /// Our slots of the groups that both ends host.
    slots: Vec<u32>,
    pub(super) shared: SlotSet,
    /// By our slot: the peer's slot of the same group, if it is in `shared`.
    remotes: Vec<u32>,
    /// By our slot: the peer's replica number. Empty while all its replicas are first ones.
    numbers: Vec<ReplicaNumber>,
    /// Slots in which the peer's replica is older than the one that the configuration names; in `is_later`, newer.
    is_superseded: SlotSet,
    is_later: SlotSet,
    /// Slots that the peer has announced it leads, because this node has no replica; in `announced_leader`, the reverse.
    leads: SlotSet,
    announced_leader: SlotSet,
    /// Slots whose members were sent to the peer since the last pulse.
    informed: SlotSet,
    /// The number of configured groups. Later slots belong to dynamic groups.
    configured: u32,
    /// Messages about dynamic groups that wait for room in a frame.
    group_backlog: Backlog,
    quiet: Quiet,
    is_parked: bool,
    /// The time in the peer's last pulse, kept until the turn has read the clock; 0 if none.
    reported_time: u64,
    clock_state: ClockState,
    /// Both ends hear each other, and the peer is healthy.
    pub(super) contact: bool,
    /// The highest durable end of its log that the peer has reported.
    peer_durable_end: u64,
    /// Slots that wait for the link to drain, in turn.
    waiting: VecDeque<u32>,
    is_waiting: SlotSet,
    /// Those of them that have read more than the reserve takes.
    exceeds_reserve: SlotSet,
    /// Slots with a read under way that has taken from the reserve.
    has_claim: SlotSet,
    /// One of them needs an emptier frame, regardless of the link's limits.
    waits_for_frame: bool,

    pulse_seq: u64,
    pulses: [SentPulse; PULSES],
    /// The index of the latest pulse in `pulses`.
    latest: usize,
    /// The highest pulse received from the peer.
    received_seq: u64,
    /// The highest pulse of the peer that is echoed. It catches up with `received_seq` only after the turn has read the clock. An
    /// echo is a timed promise ([`Link::promise`]), so a pulse that a pause delayed must not count as heard before the pause.
    seen: u64,
    /// When this core's promise to the peer expires. Like the promise, it outlives the connection.
    promised_until: Moment,
    /// Likewise, without the promises that the peer has waived.
    needed_until: Moment,
    /// A pulse on this connection has not waived our promise.
    peer_needs_promises: bool,
    /// Our latest pulse that waived the peer's promise, and whether the peer has echoed a later one.
    waived_seq: u64,
    is_promised: bool,
    /// The epoch of our support for the peer's leaders, and whether a pulse has carried it.
    support_epoch: u32,
    epoch_is_sent: bool,
    /// The epoch of the peer's support for our leaders, and the duration of its promise (zero if it makes none).
    peer_epoch: u32,
    peer_promise: Duration,
    /// The highest of our pulses that the peer's newest one echoes.
    echoed: u64,
    /// Slots with reads that wait for an echo, each after the number of the pulse, ascending. They outlive the connection by a turn.
    awaited: VecDeque<(u64, u32)>,
    /// The next pulse is due now, and asks for an echo.
    wants_echo: bool,
    /// The peer should be answered in this turn.
    wants_answer: bool,
    heard_at: Moment,
    /// The first reading of the clock after that. `heard_at` is the one before, which is old if this core's last turn was long.
    noticed_at: Moment,
    /// When this core sent its first pulse on the connection.
    first_pulse_at: Option<Moment>,
    peer_healthy: bool,
    /// Its log is nearly full.
    pub(super) peer_full: bool,
    pub(super) peer_shortage: Option<crate::api::Shortage>,
    /// It wants no leadership.
    peer_drained: bool,
    /// Until then, no quorum is taken to need this drained peer.
    pub(super) spare_until: Moment,
    remoteness: Remoteness,
    /// It is catching up or has just started, so balancing gives it no leaders.
    pub(super) peer_behind: bool,
    /// When the latest of our pulses that the peer has echoed was sent.
    echoed_sent_at: Moment,
    /// When an echo last came in good time.
    timely_at: Moment,
    round_trips: RoundTrips,
    delays: Delays,
    contact_losses: u64,
    /// When the peer was heard before the latest of them.
    lost_at: Option<Moment>,
    sends_echo_delay: bool,

    window: Window,
    /// The last grant to the peer, if the log was behind when it was made.
    short_grant: Option<Grant>,
    received_since_pulse: u64,
    /// Bytes sent up to the last pulse.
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
            configured: slots as u32,
            group_backlog: Backlog::default(),
            quiet: Quiet::default(),
            is_parked: false,
            reported_time: 0,
            clock_state: ClockState::default(),
            contact: false,
            peer_durable_end: 0,
            waiting: VecDeque::new(),
            is_waiting: SlotSet::new(slots),
            exceeds_reserve: SlotSet::new(slots),
            has_claim: SlotSet::new(slots),
            waits_for_frame: false,
            pulse_seq: 0,
            pulses: [SentPulse::default(); PULSES],
            latest: 0,
            received_seq: 0,
            seen: 0,
            promised_until: Moment(0),
            needed_until: Moment(0),
            peer_needs_promises: false,
            waived_seq: 0,
            is_promised: false,
            support_epoch: 1,
            epoch_is_sent: false,
            peer_epoch: 0,
            peer_promise: Duration::ZERO,
            echoed: 0,
            awaited: VecDeque::new(),
            wants_echo: false,
            wants_answer: false,
            heard_at: Moment(0),
            first_pulse_at: None,
            noticed_at: Moment(0),
            peer_healthy: false,
            peer_full: false,
            peer_shortage: None,
            peer_drained: false,
            spare_until: Moment(0),
            remoteness: Remoteness::default(),
            peer_behind: false,
            echoed_sent_at: Moment(0),
            timely_at: Moment(0),
            round_trips: RoundTrips::default(),
            delays: Delays::default(),
            contact_losses: 0,
            lost_at: None,
            sends_echo_delay: false,
            window: Window::new(limits.inflight_bytes_max, limits.timeout),
            short_grant: None,
            received_since_pulse: 0,
            bytes_at_pulse: 0,
        }
    }

    /// Begins a new connection, and forgets the state of the previous one.
    pub(super) fn begin(&mut self, boot: u64) {
        self.reset();
        self.boot = boot;
        self.set_version(VERSION_MAX);
        self.up = true;
    }

    /// Ends the connection. Returns the slots that were shared on it.
    pub(super) fn end(&mut self) -> Vec<u32> {
        if self.demand() == LinkDemand::Spare {
            // This does not count as a loss of contact.
            (self.is_parked, self.contact) = (true, false);
            (self.builder, self.bulk) = (FrameBuilder::new(), FrameBuilder::new());
        }
        let slots = self.take_slots();
        self.reset();
        slots
    }

    fn reset(&mut self) {
        self.up = false;
        if self.contact {
            self.count_loss();
        }
        self.sends_echo_delay = false;
        self.delays = Delays::default();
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
        self.group_backlog = Backlog::default();
        self.quiet = Quiet::default();
        self.waiting.clear();
        self.is_waiting.clear();
        self.exceeds_reserve.clear();
        self.has_claim.clear();
        self.waits_for_frame = false;
        (self.pulse_seq, self.first_pulse_at) = (0, None);
        self.pulses = [SentPulse::default(); PULSES];
        self.received_seq = 0;
        self.seen = 0;
        self.peer_needs_promises = false;
        self.waived_seq = 0;
        self.is_promised = false;
        self.support_epoch = 1;
        self.epoch_is_sent = false;
        self.peer_epoch = 0;
        self.peer_promise = Duration::ZERO;
        self.echoed = 0;
        self.wants_echo = false;
        self.wants_answer = false;
        self.peer_healthy = false;
        self.peer_full = false;
        self.peer_shortage = None;
        self.peer_drained = false;
        self.peer_behind = false;
        (self.heard_at, self.noticed_at) = (Moment(0), Moment(0));
        (self.echoed_sent_at, self.timely_at) = (Moment(0), Moment(0));
        self.window = Window::new(self.limits.inflight_bytes_max, self.limits.timeout);
        self.short_grant = None;
        self.received_since_pulse = 0;
        self.bytes_at_pulse = 0;
    }

    #[inline]
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn core(&self) -> CoreId {
        self.core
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
        self.window.set_paced(version >= VERSION_WITH_CREDIT && !mutant::PULSES_UNREAD.on());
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

    pub(crate) fn shrink_frames(&mut self) {
        self.builder.shrink();
        self.bulk.shrink();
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
        self.remotes.resize(self.remotes.len().max(slot as usize + 1), 0);
        self.remotes[slot as usize] = remote;
    }

    /// The peer's slot of the group in our `slot`, if both ends host it.
    pub(crate) fn remote(&self, slot: u32) -> Option<u32> {
        self.shared.has(slot).then(|| self.remotes[slot as usize])
    }

    /// Whether a message without payload still has room.
    #[inline]
    pub(crate) fn has_room(&self) -> bool {
        // Leave room to announce the replicas of all groups at once.
        let news = self.slots.len().min(self.configured as usize) * REPLICA_NEWS_BYTES;
        self.up && self.builder.bytes() + news < FRAME_BYTES_MAX - FRAME_RESERVE_BYTES
    }

    /// Whether there is anything to send, if only a pulse that asks for an echo.
    #[inline]
    pub(crate) fn has_frames(&self) -> bool {
        self.up
            && (!self.builder.is_empty()
                || !self.bulk.is_empty()
                || self.wants_echo
                || self.window.wants_probe(0))
    }

    /// Appends the finished main frame to `out`, or the snapshot frame if the main one is empty. Large payloads go to
    /// `splices`, if given.
    pub(crate) fn finish(&mut self, out: &mut Vec<u8>, splices: Option<&mut Vec<Splice>>) {
        let is_bulk = self.builder.is_empty();
        let builder = if is_bulk { &mut self.bulk } else { &mut self.builder };
        self.window.on_frame_sent(builder.bytes() as u64, is_bulk);
        builder.finish_into(self.boot, self.version, out, splices);
        if !self.group_backlog.is_empty() {
            self.drain_group_backlog();
        }
    }
}

#[cfg(test)]
mod tests;
