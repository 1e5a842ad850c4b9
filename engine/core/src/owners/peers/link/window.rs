//! A link's window: how many bytes may be on their way to the peer, over all groups.
//!
//! Pulses, votes and replies are never held back, but they travel behind the appends that were sent before them. So the window is the lesser of:
//!
//! - **What the path carries** in two round trips plus [`QUEUE_TIME`], the *target*. That exceeds one round trip by at most a quarter of the timeout.
//!   After each quarter of the window, a pulse asks to be echoed at once: a *probe*. An echo within the target shows a rate that the path can
//!   carry, and only ever widens the window. Late echoes narrow it.
//! - **What the peer's log grants** with each pulse. A grant counts from the pulse that it echoes, so a lost one needs no repair.
//!
//! Small appends have a *reserve* beyond the window. Snapshots have a window of their own, of the path's size, so neither they nor appends starve.
//! A peer that grants nothing, because its build is older, has a window of fixed size.

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::Moment;

use crate::base::flow::{Share, scale};
use crate::wire::{Credit, Grant};

/// The path's window on a new connection, and its lowest value.
const FIRST_BYTES: u64 = 256 << 10;
const BYTES_MIN: u64 = 32 << 10;
/// How long data may queue on the path, unless an eighth of the timeout is shorter.
const QUEUE_TIME: Duration = Duration::from_millis(20);
/// The least traffic between probes. It is far more than an echo, or two ends would probe each other for ever.
const PROBE_BYTES_MIN: u64 = 2 << 10;
const PROBES_MAX: usize = 16;
/// This many late echoes in a row show a queue. Fewer may come from a core that was put aside.
const LATE_FOR_QUEUE: u32 = 3;
/// This many show that the round trip itself has grown, because a queue would have drained by then.
const LATE_FOR_PATH: u32 = 12;

/// Bytes in total: of all frames, of appends that used the reserve, and of snapshot frames.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    all: u64,
    reserve: u64,
    bulk: u64,
}

/// A pulse that asked for an echo.
#[derive(Clone, Copy, Debug)]
struct Probe {
    seq: u64,
    at: Moment,
    sent: Totals,
    /// The bytes that were on their way with it.
    flight: u64,
    /// The path's window at the time.
    path: u64,
}

/// The flow control of one connection.
#[derive(Debug)]
pub(super) struct Window {
    /// The peer grants bytes and answers probes.
    is_paced: bool,
    bytes_max: u64,
    timeout: Duration,
    path: u64,
    /// The shortest round trip that was seen.
    round_trip: Option<Duration>,
    late_echoes: u32,
    probes: VecDeque<Probe>,
    /// The total up to which an echo was asked for.
    probed: u64,
    /// The peer's last pulse.
    peer: Credit,
    sent: Totals,
    arrived: Totals,
    /// The window in force, and the payload at which a frame is full. A frame is acknowledged whole, so several must fit.
    bytes: u64,
    frame_payload_max: u64,
    frame_payload: u64,
    /// Groups that are reading entries for this link from the disk, and the size of the last such read.
    reads: u64,
    read_bytes: u64,
    /// For new proposals, while groups that catch up keep the window full.
    pub(super) share: Share,
}

impl Window {
    pub(super) fn new(bytes_max: u64, timeout: Duration) -> Window {
        let mut window = Window {
            is_paced: false,
            bytes_max,
            timeout,
            path: FIRST_BYTES,
            round_trip: None,
            late_echoes: 0,
            probes: VecDeque::with_capacity(PROBES_MAX),
            probed: 0,
            peer: Credit::UNLIMITED,
            sent: Totals::default(),
            arrived: Totals::default(),
            bytes: 0,
            frame_payload_max: 0,
            frame_payload: 0,
            reads: 0,
            read_bytes: BYTES_MIN,
            share: Share::default(),
        };
        window.update();
        window
    }

    pub(super) fn is_paced(&self) -> bool {
        self.is_paced
    }

    pub(super) fn set_paced(&mut self, is_paced: bool) {
        self.is_paced = is_paced;
        self.update();
    }

    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Whether so much is on its way that it may queue on the path.
    pub(super) fn may_queue(&self, queued: u64) -> bool {
        (self.sent.all + queued).saturating_sub(self.arrived.all) >= BYTES_MIN / 2
    }

    fn update(&mut self) {
        self.path = self.path.max(BYTES_MIN).min(self.bytes_max);
        (self.bytes, self.frame_payload_max) = match self.is_paced {
            true => (self.path.min(self.peer.grant.bytes.into()), (self.path / 4).max(BYTES_MIN)),
            false => (self.bytes_max, u64::MAX),
        };
    }

    // -- what may be sent; `queued` is the size of the frames being built ---------------------------------------------------

    /// The bytes that were handed to the socket.
    #[inline]
    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent.all
    }

    #[inline]
    fn used(&self, queued: u64) -> u64 {
        (self.sent.all + queued).saturating_sub(self.arrived.all + (self.sent.bulk - self.arrived.bulk))
    }

    #[inline]
    pub(super) fn is_full(&self, queued: u64) -> bool {
        self.used(queued) >= self.bytes
    }

    pub(super) fn is_shut(&self) -> bool {
        self.bytes == 0
    }

    /// Whether there is room beside the entries that are being read. Those would be dropped and read again if they did not fit.
    pub(super) fn has_spare_room(&self, queued: u64) -> bool {
        self.used(queued) + self.reads * self.read_bytes < self.bytes
    }

    #[inline]
    pub(super) fn is_frame_full(&self) -> bool {
        self.frame_payload >= self.frame_payload_max
    }

    /// The most payload in one append of several entries.
    #[inline]
    pub(super) fn append_bytes_max(&self) -> u64 {
        self.frame_payload_max
    }

    /// What is left of the reserve for small appends.
    pub(super) fn reserve_left(&self) -> u64 {
        let reserve =
            if self.is_paced { self.frame_payload_max.min(self.peer.grant.reserve.into()) } else { 0 };
        reserve.saturating_sub(self.sent.reserve - self.arrived.reserve)
    }

    /// Whether snapshot parts may be added to the `bulk` bytes of them that are queued.
    pub(super) fn takes_bulk(&self, queued: u64, bulk: u64) -> bool {
        (self.sent.all + queued).saturating_sub(self.arrived.all) < self.bytes_max / 2
            && (!self.is_paced || self.sent.bulk - self.arrived.bulk + bulk < self.path)
    }

    /// The bytes that one turn may propose, if no group waits for this link.
    pub(super) fn proposal_bytes(&self) -> u64 {
        self.bytes.max(BYTES_MIN)
    }

    // -- what was sent ------------------------------------------------------------------------------------------------------

    #[inline]
    pub(super) fn on_append(&mut self, payload_bytes: u32) {
        self.frame_payload += u64::from(payload_bytes);
    }

    pub(super) fn on_small_append(&mut self, bytes: u64) {
        self.sent.reserve += bytes;
    }

    pub(super) fn on_frame_sent(&mut self, bytes: u64, is_bulk: bool) {
        self.sent.all += bytes;
        match is_bulk {
            true if self.is_paced => self.sent.bulk += bytes,
            true => {}
            false => self.frame_payload = 0,
        }
    }

    pub(super) fn on_read_begun(&mut self) {
        self.reads += 1;
    }

    pub(super) fn on_read(&mut self, bytes: u64) {
        (self.reads, self.read_bytes) = (self.reads.saturating_sub(1), bytes);
    }

    /// Stops waiting for reads, which may have failed or served another link.
    pub(super) fn forget_reads(&mut self) {
        self.reads = 0;
    }

    // -- pulses -------------------------------------------------------------------------------------------------------------

    #[inline]
    fn probe_bytes(&self) -> u64 {
        (self.bytes / 4).max(PROBE_BYTES_MIN)
    }

    /// Whether a probe is due, with a main frame of `queued` bytes.
    #[inline]
    pub(super) fn wants_probe(&self, queued: u64) -> bool {
        self.sent.all + queued >= self.probed + self.probe_bytes()
            && self.is_paced
            && self.probes.len() < PROBES_MAX
    }

    /// What pulse `seq` says about flow control. It ends a main frame of `queued` bytes.
    pub(super) fn credit(&mut self, now: Moment, seq: u64, queued: u64, grant: Grant) -> Credit {
        let wants_echo = self.wants_probe(queued);
        if wants_echo {
            self.probed = self.sent.all + queued;
            // The oldest bytes may have arrived long ago, without being acknowledged.
            let flight = self.probed.saturating_sub(self.arrived.all + self.probe_bytes()).max(queued);
            let sent = Totals { all: self.probed, ..self.sent };
            self.probes.push_back(Probe { seq, at: now, sent, flight, path: self.path });
        }
        Credit { grant, round_trip: self.round_trip.unwrap_or_default(), wants_echo }
    }

    /// The round trip that the peer's window is sized for.
    pub(super) fn peer_round_trip(&self) -> Duration {
        self.peer.round_trip
    }

    pub(super) fn on_round_trip(&mut self, took: Duration) {
        self.round_trip = Some(self.round_trip.map_or(took, |shortest| shortest.min(took)));
    }

    /// The first `bytes` of this connection have arrived.
    pub(super) fn on_arrived(&mut self, bytes: u64) {
        self.share.earn(bytes.saturating_sub(self.arrived.all), BYTES_MIN);
        self.arrived.all = self.arrived.all.max(bytes);
        self.probed = self.probed.max(bytes);
        // What no probe has covered cannot exceed the rest.
        let rest = self.sent.all.saturating_sub(self.arrived.all);
        self.arrived.bulk = self.arrived.bulk.max(self.sent.bulk.saturating_sub(rest));
        self.arrived.reserve = self.arrived.reserve.max(self.sent.reserve.saturating_sub(rest));
    }

    /// Handles a pulse of the peer, which echoes ours up to `echo`.
    pub(super) fn on_credit(&mut self, now: Moment, echo: u64, credit: Credit) {
        self.peer = credit;
        let echoed = self.probes.partition_point(|probe| probe.seq <= echo);
        let latest = self.probes.drain(..echoed).next_back();
        if let Some(probe) = latest {
            self.arrived.bulk = self.arrived.bulk.max(probe.sent.bulk);
            self.arrived.reserve = self.arrived.reserve.max(probe.sent.reserve);
            self.on_arrived(probe.sent.all);
            self.resize(&probe, now.since(probe.at));
        }
        self.update();
    }

    fn resize(&mut self, probe: &Probe, took: Duration) {
        self.on_round_trip(took);
        let round_trip = self.round_trip.unwrap_or(took);
        // Only the time in queues is capped: no window can shorten the round trip itself.
        let target_max = round_trip + (self.timeout / 4).min(self.timeout.saturating_sub(round_trip) / 2);
        let target = (round_trip * 2 + QUEUE_TIME.min(self.timeout / 8)).min(target_max);
        let in_target = |bytes| scale(bytes, target.as_nanos() as u64, took.as_nanos() as u64);
        if took <= target {
            // The constant step evens out the two directions, which delay each other's echoes.
            self.path = in_target(probe.flight)
                .saturating_add(BYTES_MIN / 4)
                .clamp(self.path, self.path.saturating_mul(2));
            self.late_echoes = 0;
            return;
        }
        self.late_echoes += 1;
        if self.late_echoes >= LATE_FOR_QUEUE || took > target_max {
            self.path = (in_target(probe.path) / 8 * 7).clamp(self.path / 2, self.path);
        }
        if self.late_echoes >= LATE_FOR_PATH {
            (self.round_trip, self.late_echoes) = (Some(took), 0);
        }
    }
}
