use super::liveness::PulseStatus;
use super::*;
use crate::wire::{Credit, FrameView, Grant, Pulse, VERSION_MAX};

const MS: u64 = 1_000_000;

/// Two ends of one connection; frames are handed over by hand.
struct Pair {
    ends: [Link; 2],
    now: u64,
}

impl Pair {
    fn new() -> Pair {
        let limits = LinkLimits {
            timeout: Duration::from_millis(1000),
            outbox_bytes_max: 10_000,
            inflight_bytes_max: 100_000,
            promise: Duration::from_millis(1000),
        };
        let mut ends = [1, 2].map(|node| Link::new(NodeId(node), CoreId(0), 100, limits));
        ends.iter_mut().for_each(|end| end.begin(1));
        Pair { ends, now: 5_000 * MS }
    }

    /// One end sends a pulse, and it arrives `delay` ms later.
    fn pulse(&mut self, from: usize, healthy: bool, delay: u64) {
        let seq = self.ends[from].pulse_seq + 1;
        self.ends[from].pulse(Moment(self.now), seq, PulseStatus { healthy, ..PulseStatus::default() });
        self.hand_over(from, delay);
    }

    fn hand_over(&mut self, from: usize, delay: u64) {
        let mut bytes = Vec::new();
        self.ends[from].finish(&mut bytes, None);
        self.now += delay * MS;
        let pulse = FrameView::parse(&bytes, VERSION_MAX).expect("sound").pulse();
        let to = &mut self.ends[1 - from];
        to.on_frame(bytes.len());
        if let Some(pulse) = pulse {
            to.on_pulse(Moment(self.now), pulse);
            to.promise(Moment(self.now));
        }
    }

    fn is_alive(&self, end: usize) -> bool {
        self.ends[end].is_alive(Moment(self.now))
    }
}

#[test]
fn contact_requires_echoed_pulse() {
    let mut pair = Pair::new();
    pair.pulse(0, true, 1);
    assert!(!pair.is_alive(1), "it is heard, but has not said that it hears");
    pair.pulse(1, true, 1);
    assert!(pair.is_alive(0), "it echoed the first pulse");
    assert!(!pair.is_alive(1));
    pair.pulse(0, true, 1);
    assert!(pair.is_alive(1));
}

#[test]
fn silent_deaf_or_unhealthy_peer_loses_contact() {
    let mut silent = Pair::new();
    for _ in 0..3 {
        silent.pulse(0, true, 1);
        silent.pulse(1, true, 1);
    }
    assert!(silent.is_alive(0));
    silent.now += 1_001 * MS;
    assert!(!silent.is_alive(0));

    // The peer's pulses arrive but ours do not, so its echo grows stale.
    let mut deaf = Pair::new();
    deaf.pulse(0, true, 1);
    for _ in 0..19 {
        deaf.pulse(1, true, 100);
        assert!(deaf.is_alive(0));
        let seq = deaf.ends[0].pulse_seq + 1;
        deaf.ends[0].pulse(Moment(deaf.now), seq, PulseStatus { healthy: true, ..PulseStatus::default() });
        deaf.ends[0].builder.clear();
    }
    deaf.pulse(1, true, 100);
    assert!(!deaf.is_alive(0));

    let mut ill = Pair::new();
    ill.pulse(0, true, 1);
    ill.pulse(1, false, 1);
    assert!(!ill.is_alive(0));
    ill.pulse(1, true, 1);
    assert!(ill.is_alive(0));
}

/// Pulses are remembered sparsely, so that a slow path with many pulses in flight stays in contact.
#[test]
fn many_pulses_in_flight_keep_contact() {
    let mut pair = Pair::new();
    let mut on_the_way = std::collections::VecDeque::new();
    for n in 0..2_000_u64 {
        pair.now += MS;
        pair.pulse(0, true, 0);
        on_the_way.push_back(pair.ends[1].seen);
        if on_the_way.len() > 900 {
            let echo = on_the_way.pop_front().expect("just filled");
            let pulse = Pulse {
                seq: n,
                echo,
                healthy: true,
                full: false,
                drained: false,
                support_epoch: 1,
                promise_ms: 0,
                durable_end: 0,
            };
            pair.ends[0].on_pulse(Moment(pair.now), pulse);
            assert!(pair.is_alive(0), "an echo of 900 ms ago is recent: pulse {n}");
        }
    }
}

#[test]
fn shut_window_takes_small_reads_and_remembers_large_ones() {
    let link = &mut Pair::new().ends[0];
    let grant = |link: &mut Link, bytes| {
        let grant = Grant { bytes, reserve: 4096 };
        link.window.on_credit(Moment(0), 0, Credit { grant, ..Credit::UNLIMITED });
    };
    link.window.set_paced(true);
    grant(link, 0);
    assert!(link.claim_reserve(7, 100) && !link.on_read(7, 1 << 20));
    link.wait(7);
    assert!(!link.has_drained());
    assert_eq!(link.pop_waiting(), Some(7));
    assert!(!link.claim_reserve(7, 100) && link.claim_reserve(9, 100));
    link.wait(7);
    link.on_resumed(7);
    assert!(!link.claim_reserve(7, 100));
    grant(link, 1 << 20);
    assert_eq!(link.pop_waiting(), Some(7));
    grant(link, 0);
    assert!(link.claim_reserve(7, 4096) && !link.claim_reserve(8, 100));
    assert!(link.on_read(7, 100), "it has claimed the reserve before its read");
    assert!(!link.on_read(7, 100), "this read was for another peer");
}

#[test]
fn full_link_applies_backpressure_and_wakes_waiters_on_drain() {
    let mut pair = Pair::new();
    let link = &mut pair.ends[0];
    assert!(!link.is_full());
    let heartbeat = logdrive_shard::Heartbeat {
        term: logdrive_shard::Term(1),
        commit: logdrive_shard::LogIndex(0),
        round: 0,
    };
    while !link.is_full() {
        link.builder.heartbeat(crate::wire::Address { slot: 0, history: 0 }, &heartbeat);
    }
    link.wait(7);
    link.wait(9);
    link.wait(7);
    assert!(!link.has_drained());
    pair.hand_over(0, 1);
    assert!(pair.ends[0].has_drained());
    let slots: Vec<u32> = std::iter::from_fn(|| pair.ends[0].pop_waiting()).collect();
    assert_eq!(slots, [7, 9]);
    // Sent and not known to have arrived: after ten times as much the window is full, until a pulse is echoed.
    while !pair.ends[0].is_window_full() {
        while !pair.ends[0].is_full() {
            pair.ends[0].builder.heartbeat(crate::wire::Address { slot: 0, history: 0 }, &heartbeat);
        }
        if pair.ends[0].wants_pulse() {
            let now = Moment(pair.now);
            let seq = pair.ends[0].pulse_seq + 1;
            pair.ends[0].pulse(now, seq, PulseStatus { healthy: true, ..PulseStatus::default() });
        }
        pair.hand_over(0, 0);
    }
    pair.ends[0].wait(3);
    assert!(!pair.ends[0].has_drained());
    pair.pulse(1, true, 1);
    assert!(pair.ends[0].has_drained());
}

#[test]
fn new_connection_ignores_state_of_old_one() {
    let mut pair = Pair::new();
    pair.pulse(0, true, 1);
    pair.pulse(1, true, 1);
    pair.ends[0].share(5, 6);
    pair.ends[0].wait(5);
    assert!(pair.is_alive(0) && pair.ends[0].shared.has(5));
    let connection = pair.ends[0].connection;
    pair.ends[0].end();
    assert!(!pair.is_alive(0) && !pair.ends[0].has_room());
    pair.ends[0].begin(2);
    assert!(!pair.is_alive(0) && !pair.ends[0].shared.has(5) && !pair.ends[0].has_drained());
    assert_ne!(pair.ends[0].connection, connection);
    assert!(pair.ends[0].builder.is_empty());
}

#[test]
fn reopened_link_to_unhealthy_core_is_not_awaited() {
    let mut pair = Pair::new();
    for end in &mut pair.ends {
        end.allow_quiet(Moment(pair.now), true);
        end.become_idle();
        end.announce_idle();
        end.set_peer_idle(true);
        end.end();
        end.begin(1);
    }
    pair.pulse(0, false, 1);
    assert!(pair.ends[1].is_parked(), "contact is not decided yet");
    pair.pulse(1, true, 1);
    pair.pulse(0, false, 1);
    assert_eq!(pair.ends[1].update_contact(Moment(pair.now), true), None);
    assert!(!pair.ends[1].is_parked() && !pair.ends[1].in_contact());
}

#[test]
fn longer_promise_covers_the_echo_that_was_already_sent() {
    let (mut pair, second) = (Pair::new(), Duration::from_secs(1));
    pair.ends[1].set_timing(second, second / 5);
    pair.pulse(0, true, 1);
    let heard = Moment(pair.now);
    assert_eq!(pair.ends[1].promised(), heard.after(second / 5));
    pair.ends[1].set_timing(second, second);
    assert_eq!(pair.ends[1].promised(), heard.after(second));
    pair.ends[1].set_timing(second, second / 5);
    pair.pulse(0, true, 1);
    assert_eq!(pair.ends[1].promised(), heard.after(second), "a promise is never taken back");
}

#[test]
fn overtaken_pulse_does_not_lengthen_the_promise() {
    let mut pair = Pair::new();
    pair.pulse(0, true, 1);
    for (seq, promise_ms) in [(2, 200), (1, 1_000)] {
        let (healthy, full, drained) = (true, false, false);
        let pulse =
            Pulse { seq, echo: 1, healthy, full, drained, support_epoch: 1, promise_ms, durable_end: 0 };
        pair.ends[0].on_pulse(Moment(pair.now), pulse);
    }
    assert_eq!(pair.ends[0].support().map(|support| support.promised), Some(Duration::from_millis(200)));
}
