//! Pulses: one heartbeat for all groups on a link. Their echoes prove contact, confirm reads, carry lease promises, and acknowledge bytes for flow control.

use std::time::Duration;

use logdrive_shard::{Moment, Support};

use super::{Link, PULSES, SentPulse};
use crate::ids::CoreId;
use crate::mutant;
use crate::owners::peers::round_trips::RoundTrip;
use crate::wire::{ClockState, FrameView, Grant, Pulse, VERSION_WITH_CLOCK_STATE, VERSION_WITH_WAIVER};

/// How many pulses are remembered per timeout, unless traffic calls for more.
const PULSES_PER_TIMEOUT: u32 = 16;
/// For this many timeouts after an echo that came in good time, a late one is put down to load.
const TIMELY_TIMEOUTS: u32 = 10;

/// What a core reports about itself in a pulse.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PulseStatus {
    pub(crate) healthy: bool,
    /// Its log takes no more proposals.
    pub(crate) full: bool,
    /// It wants no leadership.
    pub(crate) drained: bool,
    pub(crate) durable_end: u64,
    /// How long its promises last.
    pub(crate) promise: Duration,
    /// What the peer may send, and whether that is less than usual.
    pub(crate) grant: Grant,
    pub(crate) is_grant_short: bool,
}

impl Link {
    /// Accounts for a received frame of `bytes`, and reads its pulse. Returns whether it had one.
    pub(in crate::owners::peers) fn receive(
        &mut self,
        now: Moment,
        frame: &FrameView<'_>,
        bytes: usize,
        heartbeat: Duration,
    ) -> bool {
        self.wants_answer |= self.on_frame(bytes);
        let Some(pulse) = frame.pulse() else { return false };
        self.wants_answer |= self.on_pulse(now, pulse);
        let needs_promises = self.version < VERSION_WITH_WAIVER || !frame.pulse_waives_promises();
        if needs_promises && !self.peer_needs_promises {
            // Its leaders have no lease until they get the echo.
            (self.peer_needs_promises, self.wants_answer) = (true, true);
        }
        let credit = frame.pulse_credit();
        self.wants_answer |= credit.wants_echo;
        self.window.on_credit(now, pulse.echo, credit);
        self.peer_behind = frame.pulse_is_behind();
        self.peer_shortage = frame.pulse_shortage();
        self.reported_time = frame.pulse_time();
        self.clock_state = frame.pulse_clock_state();
        if let Some(vitals) = frame.pulse_vitals() {
            self.delays.on_vitals(vitals);
        }
        // A quiet peer may hold an echo for longer than it can report.
        if frame.pulse_echo_delay().is_some() || self.grace(now).is_zero() {
            self.time_echo(now, pulse.echo, frame.pulse_echo_delay(), heartbeat);
        }
        true
    }

    /// Call once the turn has read the clock. Returns the time that the peer reported (0 if none), and whether it needs a pulse now.
    #[inline]
    pub(crate) fn begin_turn(&mut self, now: Moment) -> (u64, bool) {
        self.promise(now);
        (std::mem::take(&mut self.reported_time), std::mem::take(&mut self.wants_answer))
    }

    /// What the peer's last pulse said about its clock; `None` from an older build.
    pub(crate) fn clock_state(&self) -> Option<ClockState> {
        (self.version >= VERSION_WITH_CLOCK_STATE).then_some(self.clock_state)
    }

    /// Decides whether the peer is in contact; it never is unless this core is `healthy`. Returns the new state if it changed.
    pub(crate) fn update_contact(&mut self, now: Moment, healthy: bool) -> Option<bool> {
        let alive = healthy && self.is_alive(now);
        if alive == self.contact {
            return None;
        }
        self.contact = alive;
        if !alive {
            self.count_loss();
        }
        Some(alive)
    }

    pub(super) fn count_loss(&mut self) {
        (self.contact_losses, self.lost_at) = (self.contact_losses + 1, self.heard_at());
    }

    /// Since when the peer is out of contact, if it is and has ever been in contact.
    pub(crate) fn lost_at(&self) -> Option<Moment> {
        self.lost_at.filter(|_| !self.contact && !self.is_parked)
    }

    /// Says in the log why contact was lost. This core had just been `late` for its pulses by that much.
    #[cold]
    pub(crate) fn report_lost_contact(&self, now: Moment, core: CoreId, healthy: bool, late: Duration) {
        let (timeout, silent) = (self.limits.timeout, now.since(self.noticed_at.max(self.heard_at)));
        let why = match () {
            () if !healthy => "this core's disk has stalled",
            // A node that stops is the common case, and no fault.
            () if !self.peer_healthy => {
                let (core, peer, peer_core) = (core.0, self.node().0, self.core().0);
                return tracing::info!(
                    core,
                    peer,
                    peer_core,
                    "lost contact: the peer is stopping, or its disk has stalled"
                );
            }
            () if late >= timeout => "this core did not run. Check for a lack of CPU or memory",
            () if silent >= timeout => "the peer is silent. Check that node and the network",
            () => "the peer answers too late. Check the load of both nodes and of the network",
        };
        tracing::warn!(
            core = core.0,
            peer = self.node().0,
            peer_core = self.core().0,
            silent_ms = silent.as_millis(),
            unanswered_ms = now.since(self.echoed_sent_at).as_millis(),
            own_delay_ms = late.as_millis(),
            "lost contact: {why}"
        );
    }

    pub(crate) fn in_contact(&self) -> bool {
        self.contact
    }

    pub(crate) fn contact_losses(&self) -> u64 {
        self.contact_losses
    }

    pub(crate) fn round_trip(&self) -> Option<RoundTrip> {
        self.round_trips.estimate()
    }

    pub(crate) fn peer_durable_end(&self) -> u64 {
        self.peer_durable_end
    }

    /// Includes echo delays in the pulses of this connection.
    pub(crate) fn send_echo_delays(&mut self) {
        self.sends_echo_delay = true;
    }

    /// Adds a pulse to the frame under construction. `seq` must be higher than any before it.
    pub(crate) fn pulse(&mut self, now: Moment, seq: u64, news: PulseStatus) {
        let PulseStatus { healthy, full, drained, durable_end, promise, grant, is_grant_short } = news;
        self.informed.clear();
        self.pulse_seq = seq;
        self.first_pulse_at.get_or_insert(now);
        self.received_since_pulse = 0;
        // Snapshot data is sent after this frame, so the echo does not acknowledge it.
        let queued = self.builder.bytes() as u64;
        self.bytes_at_pulse = self.window.sent_bytes() + queued;
        let echo = self.seen;
        let support_epoch = self.support_epoch;
        let promise_ms = u32::try_from(promise.as_millis()).unwrap_or(u32::MAX);
        self.epoch_is_sent = true;
        self.builder.pulse(Pulse {
            seq,
            echo,
            healthy,
            full,
            drained,
            support_epoch,
            promise_ms,
            durable_end,
        });
        let mut credit = self.window.credit(now, seq, queued, grant);
        credit.wants_echo |= std::mem::take(&mut self.wants_echo);
        self.builder.pulse_credit(credit);
        self.short_grant = (is_grant_short && self.is_paced()).then_some(grant);
        if self.sends_echo_delay && echo == self.received_seq {
            self.builder.pulse_echo_delay(now.since(self.heard_at));
        }
        let latest = self.pulses[self.latest];
        let is_later = now.since(latest.at) >= self.limits.timeout / PULSES_PER_TIMEOUT;
        let has_more = self.bytes_at_pulse >= latest.bytes + self.pulse_bytes();
        if latest.seq == 0 || is_later || has_more {
            self.latest = (self.latest + 1) % PULSES;
            let (bytes, is_queued) = (self.bytes_at_pulse, self.window.may_queue(queued));
            self.pulses[self.latest] = SentPulse { seq, at: now, bytes, is_queued };
        }
    }

    /// Tells the peer that no lease will rest on its echo of the pulse that was just added, or of any earlier one.
    pub(crate) fn waive_promises(&mut self) {
        self.builder.pulse_waives_promises();
        (self.waived_seq, self.is_promised) = (self.pulse_seq, false);
    }

    /// Handles the peer's pulse. Returns whether it is the first, which must be answered at once.
    pub(super) fn on_pulse(&mut self, now: Moment, pulse: Pulse) -> bool {
        let first = self.received_seq == 0;
        // A pulse that was overtaken must not bring back its epoch or its promise, which would then count with the later echo.
        if pulse.seq >= self.received_seq || mutant::OVERTAKEN_PULSE_COUNTS.on() {
            self.received_seq = self.received_seq.max(pulse.seq);
            self.peer_epoch = pulse.support_epoch;
            self.echoed = self.echoed.max(pulse.echo.min(self.pulse_seq));
            self.peer_promise = Duration::from_millis(u64::from(pulse.promise_ms));
        }
        self.is_promised |= pulse.echo > self.waived_seq;
        self.heard_at = now;
        // The first echo decides about contact, which an unhealthy peer does not get.
        self.is_parked &= pulse.echo == 0;
        self.peer_healthy = pulse.healthy;
        self.peer_full = pulse.full;
        self.peer_drained = pulse.drained;
        self.peer_durable_end = self.peer_durable_end.max(pulse.durable_end);
        // Find the latest remembered pulse that is not later than the echoed one.
        let seen = self.pulses.iter().filter(|sent| sent.seq != 0 && sent.seq <= pulse.echo);
        if let Some(sent) = seen.max_by_key(|sent| sent.seq) {
            self.echoed_sent_at = self.echoed_sent_at.max(sent.at);
            if now.since(sent.at) < self.limits.timeout * 3 / 4 {
                self.timely_at = now;
            }
            self.window.on_arrived(sent.bytes);
        }
        first
    }

    /// Measures the round trip of the pulse that the peer echoes.
    pub(super) fn time_echo(&mut self, now: Moment, echo: u64, delay: Option<Duration>, heartbeat: Duration) {
        if let Some(sent) = self.pulses.iter().find(|sent| sent.seq == echo && echo != 0) {
            if let Some(took) = self.round_trips.on_echo(now, sent.at, delay, heartbeat) {
                self.delays.on_round_trip(took, sent.is_queued);
            }
            self.window.on_round_trip(now.since(sent.at).saturating_sub(delay.unwrap_or_default()));
        }
    }

    /// Starts to echo the pulses received so far. Each echo is a promise that runs from `now`, which was read after they arrived.
    pub(super) fn promise(&mut self, now: Moment) {
        if self.received_seq > self.seen {
            let is_punctual = self.seen > 0 && self.grace(self.noticed_at).is_zero();
            self.delays.on_pulse(is_punctual.then(|| now.since(self.noticed_at)));
            (self.seen, self.noticed_at) = (self.received_seq, now);
            self.extend_promise();
        }
    }

    pub(super) fn extend_promise(&mut self) {
        self.promised_until = self.promised_until.max(self.noticed_at.after(self.limits.promise));
        if self.peer_needs_promises && !mutant::CLOSED_ENDS_PROMISE.on() {
            self.needed_until = self.promised_until;
        }
    }

    /// Whether the peer is in contact, and leadership may be handed to it.
    pub(crate) fn takes_leaders(&self) -> bool {
        self.contact && !self.peer_drained && !self.peer_full
    }

    /// Whether the peer's log is nearly full.
    pub(crate) fn is_peer_full(&self) -> bool {
        self.peer_full
    }

    /// When this core's promise to the peer expires.
    pub(crate) fn promised(&self) -> Moment {
        self.promised_until
    }

    /// Keeps only the promises that a lease may rest on.
    pub(in crate::owners::peers) fn drop_waived_promises(&mut self) {
        self.promised_until = self.needed_until;
    }

    /// A group stopped following its leader on this peer, so later pulses carry a new epoch.
    pub(crate) fn withdraw_support(&mut self) {
        if std::mem::take(&mut self.epoch_is_sent) {
            self.support_epoch = self.support_epoch.wrapping_add(1);
        }
    }

    /// Our latest pulse that the peer has echoed on this connection, with its promise.
    pub(crate) fn support(&self) -> Option<Support> {
        // The epoch holds even without a promise. Echoes confirm reads by it, and the round of the first lease read is not wasted.
        let epoch = self.peer_support_epoch()?;
        let promised = if self.is_promised { self.peer_promise } else { Duration::ZERO };
        Some(Support { epoch, sent_at: self.echoed_sent_at, promised })
    }

    /// Whether the peer is healthy, and both ends have heard each other recently.
    pub(super) fn is_alive(&self, now: Moment) -> bool {
        let within = |at: Moment, limit| at != Moment(0) && now.since(at) < limit + self.grace(now);
        // An echo waits for both loops, whose pauses add up. But a path that is always this slow cannot carry an election.
        let timeouts = if within(self.timely_at, self.limits.timeout * TIMELY_TIMEOUTS) { 2 } else { 1 };
        self.up
            && self.peer_healthy
            && within(self.noticed_at.max(self.heard_at), self.limits.timeout)
            && within(self.echoed_sent_at, self.limits.timeout * timeouts)
    }

    /// Whether the link is up and the peer, healthy or not, has not gone silent. One that freezes before its first pulse counts as silent
    /// from ours.
    pub(crate) fn is_heard(&self, now: Moment) -> bool {
        let since = self.heard_at().or(self.first_pulse_at);
        self.up && since.is_none_or(|at| now.since(at) < self.limits.timeout + self.grace(now))
    }

    /// When the peer was last heard on this connection, if at all.
    pub(crate) fn heard_at(&self) -> Option<Moment> {
        (self.heard_at != Moment(0)).then_some(self.heard_at)
    }

    /// Counts a received frame. Returns whether enough has arrived since our last pulse to acknowledge it.
    pub(super) fn on_frame(&mut self, bytes: usize) -> bool {
        self.received_since_pulse += bytes as u64;
        self.received_since_pulse >= self.pulse_bytes()
    }

    /// Whether reads need an echo, or enough was sent since the last pulse to ask for an acknowledgement.
    pub(crate) fn wants_pulse(&self) -> bool {
        let queued = self.builder.bytes() as u64;
        self.wants_echo
            || self.window.wants_probe(queued)
            || (self.window.sent_bytes() + queued).saturating_sub(self.bytes_at_pulse) >= self.pulse_bytes()
    }

    /// The traffic in either direction that triggers a pulse, whether or not the peer sends probes.
    fn pulse_bytes(&self) -> u64 {
        self.limits.inflight_bytes_max.div_ceil(8)
    }
}
